//! Commands that apply once, and the context of `apply_with`.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use raft_core::prelude::*;
use raft_core::typed::Stamp;
use raft_core::types::{Index, Term};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::node_support::{answer, options, start_members};

const MINUTE_MS: u64 = 60_000;
const NO_SESSIONS: u32 = u32::MAX;

/// Counts its commands. It has the levels up to `LEVEL_MAX`, and sessions from the level `FROM`.
#[derive(Default, Serialize, Deserialize)]
struct Tally<const FROM: u32, const LEVEL_MAX: u32> {
    count: u64,
    level: u32,
    last: Option<(LogPosition, SystemTime)>,
}

#[derive(Serialize, Deserialize)]
enum Command {
    /// With the size of the reply.
    Count(usize),
    RaiseLevel(u32),
}

impl<const FROM: u32, const LEVEL_MAX: u32> TypedState for Tally<FROM, LEVEL_MAX> {
    type Command = Command;
    type Reply = (u64, String);
    const CLUSTER_LEVEL_MAX: u32 = LEVEL_MAX;
    const SESSIONS: Option<Sessions<(u64, String)>> =
        if FROM == NO_SESSIONS { None } else { Some(Sessions::from_level(FROM)) };

    fn apply_with(&mut self, command: Command, context: ApplyContext) -> (u64, String) {
        self.last = (FROM != NO_SESSIONS).then(|| (context.position(), context.time()));
        match command {
            Command::Count(bytes) => {
                self.count += 1;
                (self.count, " ".repeat(bytes))
            }
            Command::RaiseLevel(level) => {
                self.level = self.level.max(level);
                (0, String::new())
            }
        }
    }
    fn cluster_level(&self) -> u32 {
        self.level
    }
    fn cluster_level_command(level: u32) -> Option<Command> {
        Some(Command::RaiseLevel(level))
    }
}

type New = Tally<0, 0>;
type Plain = Tally<NO_SESSIONS, 0>;

fn count_once<T: TypedState<Command = Command, Reply = (u64, String)>>(
    node: &Handle<Typed<T>>,
    id: &CommandId,
) -> Result<u64, OnceError> {
    node.submit_once_with_deadline(None, id, Command::Count(0)).wait().map(|it| it.0)
}

/// Applies a command with the id `ISSUED-NAME`, from a node whose clock shows `time_ms`. `None` is a refusal.
fn apply(state: &mut Typed<New>, time_ms: u64, id: &str, reply_bytes: usize) -> Option<u64> {
    let command = Typed::<New>::encode_plain(&Command::Count(reply_bytes)).unwrap();
    let entry = Stamp { level: 0, time_ms, id: Some(id.parse().unwrap()) }.encode(&command);
    state.apply(LogPosition::new(Index(2), Term(2)), &entry).ok().map(|it| it.0)
}

#[test]
fn a_repeat_gets_the_first_reply_after_a_restart_a_snapshot_and_a_backup() {
    let (dir, id) = (tempfile::tempdir().unwrap(), CommandId::random());
    let path = |name| dir.path().join(name);
    for round in 0..3 {
        let node = Node::open(path("old"), Typed::<New>::default()).unwrap();
        assert_eq!(count_once(&node, &id), Ok(1));
        assert_eq!(count_once(&node, &CommandId::random()), Ok(2 + round));
        if round == 1 {
            node.snapshot_now().wait().unwrap();
            node.back_up(path("backup")).unwrap();
        }
    }
    Node::restore_backup(path("backup"), path("new"), None, Typed::<New>::default()).unwrap();
    let node = Node::open(path("new"), Typed::<New>::default()).unwrap();
    assert_eq!(count_once(&node, &id), Ok(1));
}

#[test]
fn the_node_repeats_a_command_whose_leader_is_cut_off() {
    let network = InMemoryNetwork::new();
    let nodes = start_members(&network, &options(), Typed::<New>::default);
    let id = CommandId::random();
    // The leader gets the command, but its answer is lost.
    network.cut(nodes[0].id(), nodes[1].id());
    let submission = nodes[1].submit_once_with_deadline(None, &id, Command::Count(0));
    assert_eq!(count_once(&nodes[2], &id), Ok(1));
    network.isolate(nodes[0].id());
    assert_eq!(submission.wait().unwrap().0, 1);
    assert_eq!(answer(|| nodes[1].read(|it| it.count).wait()), 1);
}

#[test]
fn no_error_says_that_a_command_was_not_applied() {
    let dir = tempfile::tempdir().unwrap();
    let node = Node::open(dir.path(), Typed::<New>::default()).unwrap();
    assert_eq!(count_once(&node, &"1000-old".parse().unwrap()), Err(OnceError::TooOld));
    let early = count_once(&node, &"9000000000000-early".parse().unwrap());
    assert!(matches!(early, Err(OnceError::Invalid(_))), "{early:?}");
    let handle = node.handle();
    node.stop().unwrap();
    assert!(matches!(count_once(&handle, &CommandId::random()), Err(OnceError::Unknown(_))));
}

#[test]
fn after_ten_minutes_only_a_known_id_is_answered() {
    let state = &mut Typed::default();
    assert_eq!(apply(state, 10 * MINUTE_MS, "0-a", 0), Some(1));
    assert_eq!(apply(state, 10 * MINUTE_MS + 1, "0-a", 0), Some(1));
    assert_eq!(apply(state, 10 * MINUTE_MS + 1, "0-b", 0), None);
    assert_eq!(state.count, 1);
}

#[test]
fn the_oldest_replies_are_forgotten_when_they_take_too_much() {
    let state = &mut Typed::default();
    for number in 1..=40 {
        assert_eq!(apply(state, 0, &format!("{number}-a"), 1 << 20), Some(number));
    }
    assert_eq!([apply(state, 0, "1-a", 0), apply(state, 0, "39-a", 0)], [None, Some(39)]);
    let mut source = state.snapshot();
    assert!(std::iter::from_fn(|| source.next_piece()).count() <= 34);
}

#[test]
fn the_time_never_goes_back_and_one_wrong_clock_does_not_end_the_sessions() {
    let (state, far) = (&mut Typed::default(), 1 << 42);
    assert_eq!(apply(state, far, &format!("{far}-a"), 0), Some(1));
    let later = far + 60 * MINUTE_MS;
    assert_eq!(apply(state, later, &format!("{later}-a"), 0), Some(2));
    assert_eq!(apply(state, 5, "5-b", 0), Some(3));
    assert_eq!(state.last.unwrap().1, UNIX_EPOCH + Duration::from_millis(later));
}

#[test]
fn a_plain_submit_has_its_position_and_the_time() {
    let dir = tempfile::tempdir().unwrap();
    let node = Node::open(dir.path(), Typed::<New>::default()).unwrap();
    let submission = node.submit(Command::Count(0));
    let position = submission.wait_until_appended();
    submission.wait().unwrap();
    let (at, time) = node.read(|it| it.last.unwrap()).wait().unwrap();
    assert_eq!((Some(at), UNIX_EPOCH < time), (position, true));
}

#[test]
fn an_existing_cluster_turns_sessions_on_at_a_new_level() {
    let (dir, id) = (tempfile::tempdir().unwrap(), CommandId::random());
    let node = Node::open(dir.path(), Typed::<Plain>::default()).unwrap();
    assert!(matches!(count_once(&node, &id), Err(OnceError::Invalid(_))));
    node.submit(Command::Count(0)).wait().unwrap();
    drop(node);
    let refusal = Node::open(dir.path(), Typed::<New>::default()).err().unwrap().to_string();
    assert!(refusal.contains("give `SESSIONS` a new level"), "{refusal}");

    assert!(Typed::<Tally<2, 1>>::default().failure().is_some());

    // Until the level rises, the old program can come back.
    let node = Node::open(dir.path(), Typed::<Tally<1, 1>>::default()).unwrap();
    assert!(count_once(&node, &id).unwrap_err().to_string().contains("finish_upgrade"));
    node.submit(Command::Count(0)).wait().unwrap();
    node.snapshot_now().wait().unwrap();
    drop(node);
    drop(Node::open(dir.path(), Typed::<Plain>::default()).unwrap());

    let node = Node::open(dir.path(), Typed::<Tally<1, 1>>::default()).unwrap();
    let late = Typed::<Tally<1, 1>>::encode(&Command::Count(0)).unwrap();
    node.finish_upgrade().unwrap();
    node.submit_bytes(late).wait().unwrap().unwrap();
    assert!(UNIX_EPOCH < node.read(|it| it.last.unwrap().1).wait().unwrap());
    assert_eq!([count_once(&node, &id), count_once(&node, &id)], [Ok(4), Ok(4)]);
    drop(node);
    // This returns before the node has replayed its log up to the level.
    let (state, transport) = (Typed::<Tally<1, 1>>::default(), InMemoryNetwork::new().bind("a:1"));
    let node =
        Node::open_member(dir.path(), MemberOptions::form(["a:1"]), state, transport).unwrap();
    assert_eq!(count_once(&node, &id), Ok(4));
    drop(node);
    let refusal = Node::open(dir.path(), Typed::<Tally<NO_SESSIONS, 1>>::default()).err().unwrap();
    assert!(refusal.to_string().contains("keep `SESSIONS` as it was"), "{refusal}");
}

#[test]
fn a_reply_is_never_read_as_another_type() {
    #[derive(Default, Serialize, Deserialize)]
    struct One<R>(std::marker::PhantomData<R>);

    impl<R: From<u8> + Serialize + DeserializeOwned + Send + 'static> TypedState for One<R> {
        type Command = ();
        type Reply = R;
        const SESSIONS: Option<Sessions<R>> = Some(Sessions::from_level(0));

        fn apply(&mut self, (): ()) -> R {
            R::from(1)
        }
    }

    let (dir, id) = (tempfile::tempdir().unwrap(), CommandId::random());
    let node = Node::open(dir.path(), Typed::<One<u64>>::default()).unwrap();
    assert_eq!(node.submit_once(&id, ()).wait(), Ok(1));
    node.snapshot_now().wait().unwrap();
    drop(node);
    let node = Node::open(dir.path(), Typed::<One<f64>>::default()).unwrap();
    assert_eq!(node.submit_once(&id, ()).wait(), Err(OnceError::TooOld));
}

#[test]
fn a_member_that_has_sessions_by_mistake_does_not_stop_the_others() {
    let mut state = Typed::<Plain>::default();
    let command = Typed::<New>::encode(&Command::Count(0)).unwrap();
    assert!(state.apply(LogPosition::new(Index(2), Term(2)), &command).is_err());
    assert_eq!((state.count, state.failure()), (0, None));
}

#[test]
fn a_state_without_sessions_keeps_its_formats() {
    let state = Typed::<Plain>::default();
    assert_eq!(state.snapshot().next_piece().unwrap(), Plain::default().save().unwrap());
    assert_eq!(
        Typed::<Plain>::encode(&Command::RaiseLevel(7)).unwrap(),
        &b"\xfftyp\x01\0\0\0\x07\0\0\0"[..]
    );
}

#[test]
fn an_id_is_also_text() {
    let id = CommandId::random();
    assert_eq!(id.to_string().parse(), Ok(id));
    for text in ["", "17", "17-", "-a", "order-17", &format!("17-{}", "a".repeat(129))] {
        assert!(text.parse::<CommandId>().is_err(), "{text}");
    }
}
