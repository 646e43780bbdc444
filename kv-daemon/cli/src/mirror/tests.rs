//! Runs a pair of mirrors between two real stores, in random interleavings with clients and faults.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use bytes::Bytes;
use kv_client::transaction::{Command, ListQuery, Operation, TransactionResult};
use kv_client::{Event, EventId, Expiry, KeyRange, Record};
use kv_service::store::Store;
use kv_service::store::command::{CommandEncoding, CommandRules, Reply};
use kv_service::store::level::{LEVEL_MAX, encode_raise};
use kv_service::store::shared::SharedStore;
use proptest::collection::vec;
use proptest::prelude::*;
use raft_core::state_machine::StateMachine;
use raft_core::types::LogPosition;

use super::cluster::{Cluster, NewSize};
use super::merge::Hints;
use super::pair::Pair;
use super::{Stop, is_mark};
use crate::batch::{put_operations, write_if};

const KEY_COUNT: usize = 4;
type Contents = BTreeMap<Bytes, Bytes>;

#[derive(Default)]
struct FakeCluster {
    id: String,
    store: RefCell<Store>,
    /// Whether the next write times out. It is then in `late_writes`, and may still arrive.
    delays_write: Cell<bool>,
    late_writes: RefCell<Vec<Command>>,
    /// How many times a quota still refuses a write of keys, or leaves no order for them.
    refusal_count: Cell<u32>,
    puts_free_room: Cell<bool>,
    /// Whether watches deliver nothing for now.
    is_lagging: Cell<bool>,
    /// What the mirror from this cluster has warned of.
    warnings: RefCell<String>,
}

impl FakeCluster {
    fn apply(&self, command: &Command) -> TransactionResult {
        command.validate(command.encode().len()).unwrap();
        match self.store.borrow_mut().apply(&command.encode()) {
            Reply::Transaction(result) => result,
            reply => panic!("{reply:?}"),
        }
    }

    fn refuses(&self) -> bool {
        self.refusal_count.replace(self.refusal_count.get().saturating_sub(1)) != 0
    }

    fn expires(&self, key: &[u8]) -> bool {
        self.store.borrow().lease_of(key).is_some()
    }

    /// Without the keys that expire.
    fn contents(&self) -> Contents {
        let page = self.store.borrow().list(&ListQuery { limit: 100, ..ListQuery::default() });
        let items = page.items.into_iter().map(|(key, record)| (key, record.value));
        items.filter(|(key, value)| !is_mark(key, value) && !self.expires(key)).collect()
    }
}

/// Ends the mirror's step.
async fn pause() {
    let mut poll = Poll::Pending;
    std::future::poll_fn(|_| std::mem::replace(&mut poll, Poll::Ready(()))).await;
}

impl Cluster for FakeCluster {
    type Watch = EventId;

    fn id(&self) -> &str {
        &self.id
    }

    async fn check_id(&self) -> Result<(), Stop> {
        Ok(())
    }

    async fn execute(&self, mut command: Command) -> Result<TransactionResult, Stop> {
        pause().await;
        if 1 < command.then.len() && self.refuses() {
            return Err(Stop::Full);
        }
        if !command.only_reads() && self.delays_write.take() {
            self.late_writes.borrow_mut().push(command);
            return Err(Stop::Restart);
        }
        if let [Operation::List(query)] = &mut command.then[..] {
            query.limit = 2;
        }
        Ok(self.apply(&command))
    }

    async fn oldest_revision(&self, _: &[u8]) -> Result<u64, Stop> {
        Ok(self.store.borrow().oldest_revision())
    }

    async fn watch(&self, _: &[u8], from: EventId) -> EventId {
        from
    }

    async fn next_event(&self, position: &mut EventId) -> Result<Event, Stop> {
        loop {
            pause().await;
            if !self.is_lagging.get() {
                let changes = self.store.borrow().changes(&KeyRange::default(), *position, 1, 0);
                let (mut events, next) = changes.map_err(|_| Stop::Gap)?;
                *position = next;
                if let Some(mut event) = events.pop() {
                    event.record.take_if(|it| {
                        self.store.borrow().ttl_ms_of(&event.key, it, next).is_some()
                    });
                    return Ok(event);
                }
            }
        }
    }

    async fn left_out(&self, page: &[(Bytes, Record)]) -> Result<BTreeSet<Bytes>, Stop> {
        pause().await;
        Ok(page.iter().map(|it| it.0.clone()).filter(|key| self.expires(key)).collect())
    }

    async fn sleep(&self, _: Duration) {
        pause().await;
    }

    async fn early_changes(&self, changes: &[NewSize]) -> Option<BTreeMap<usize, Vec<usize>>> {
        pause().await;
        let frees = |it: &usize| changes[*it].1.is_none() || self.puts_free_room.get();
        let later = |index: usize| (index, (index + 1..changes.len()).filter(frees).collect());
        (!self.refuses()).then(|| (0..changes.len()).map(later).collect())
    }
}

/// What happens to one cluster, or to the mirror from it.
#[derive(Clone, Debug)]
enum Action {
    /// One transaction, which puts (true) or deletes each of these keys.
    Write(BTreeMap<usize, bool>),
    /// Whether a put with a time to live takes the place of each delete from now on.
    Expire(bool),
    Run {
        steps: usize,
    },
    Restart,
    DelayWrite,
    Refuse(u32),
    DeliverLateWrite,
    Lag(bool),
    Compact,
    Backup,
    Restore,
    DeleteMark,
}

const RESTARTS: &[Action] = &[Action::Restart];
const GAPS: &[Action] = &[Action::Restart, Action::Compact, Action::Compact];
const DISASTERS: &[Action] =
    &[Action::Compact, Action::Backup, Action::Restore, Action::DeleteMark];

fn actions(faults: &'static [Action]) -> impl Strategy<Value = Vec<(usize, Action)>> {
    let writes = prop::collection::btree_map(0..KEY_COUNT, any::<bool>(), 1..3);
    let action = prop_oneof![
        60 => (1..12usize).prop_map(|steps| Action::Run { steps }),
        30 => writes.prop_map(Action::Write),
        3 => Just(Action::Restart),
        3 => Just(Action::DelayWrite),
        5 => any::<bool>().prop_map(Action::Expire),
        8 => (1..4u32).prop_map(Action::Refuse),
        3 => Just(Action::DeliverLateWrite),
        12 => prop::bool::weighted(0.2).prop_map(Action::Lag),
        10 => prop::sample::select(faults),
    ];
    vec((0..2usize, action), 0..150)
}

struct World {
    /// The second one is the primary.
    clusters: [Rc<FakeCluster>; 2],
    mirrors: [Option<Pin<Box<dyn Future<Output = ()>>>>; 2],
    backups: [Store; 2],
    /// The last write of each key, on either side.
    expected: Contents,
    counter: u64,
    undecided_count: usize,
    expires: bool,
}

fn key_name(key: usize) -> Bytes {
    format!("k{key}").into()
}

async fn run_mirror(source: Rc<FakeCluster>, target: Rc<FakeCluster>) {
    let (prefix, is_paired, mut hints) = (&Bytes::new(), &Cell::new(true), Hints::default());
    let warn = &|text: String| source.warnings.borrow_mut().push_str(&text);
    let pair = Pair { source: &*source, target: &*target, prefix, is_paired, note: &drop, warn };
    loop {
        let Err(stop) = pair.run(&mut hints).await;
        assert!(!matches!(stop, Stop::Fatal(_)), "{stop:?}");
        hints.has_gap |= matches!(stop, Stop::Gap);
    }
}

impl World {
    fn paired() -> World {
        let mut empty = SharedStore::new();
        empty.apply(LogPosition::ORIGIN, &encode_raise(LEVEL_MAX));
        let cluster = |id: &str| {
            Rc::new(FakeCluster { id: id.into(), store: empty.view().into(), ..Default::default() })
        };
        let mut world = World {
            clusters: ["a", "b"].map(cluster),
            mirrors: [None, None],
            backups: Default::default(),
            expected: Contents::new(),
            counter: 0,
            undecided_count: 0,
            expires: false,
        };
        world.settle();
        world
    }

    fn act(&mut self, side: usize, action: Action) {
        let [cluster, other] = [side, 1 - side].map(|side| Rc::clone(&self.clusters[side]));
        self.counter += 1;
        match action {
            Action::Write(writes) => {
                let write = |(key, is_put): (usize, bool)| {
                    let value = is_put.then(|| Bytes::from(self.counter.to_string()));
                    self.expected.remove(&key_name(key));
                    self.expected.extend(value.clone().map(|value| (key_name(key), value)));
                    match value {
                        None if self.expires => put_operations(
                            &key_name(key),
                            "session".into(),
                            Some(Expiry::After { ttl_ms: 1000 }),
                        ),
                        value => vec![write_if(Vec::new(), key_name(key), value)],
                    }
                };
                let then = writes.into_iter().flat_map(write).collect();
                cluster.apply(&Command { then, ..Command::default() });
            }
            Action::Run { steps } => {
                let mirror =
                    self.mirrors[side].get_or_insert_with(|| Box::pin(run_mirror(cluster, other)));
                for _ in 0..steps {
                    let _ = mirror.as_mut().poll(&mut Context::from_waker(Waker::noop()));
                }
            }
            Action::Expire(expires) => self.expires = expires,
            Action::Restart => self.mirrors[side] = None,
            Action::Refuse(count) => cluster.refusal_count.set(count),
            Action::DelayWrite => cluster.delays_write.set(true),
            Action::DeliverLateWrite => {
                if let Some(command) = cluster.late_writes.borrow_mut().pop() {
                    cluster.apply(&command);
                }
            }
            Action::Lag(is_lagging) => cluster.is_lagging.set(is_lagging),
            Action::Compact => {
                cluster.store.replace_with(|store| store.with_revisions_raised(0));
            }
            Action::Backup => self.backups[side] = cluster.store.borrow().clone(),
            Action::Restore => {
                let store = self.backups[side].with_revisions_raised(self.counter << 32).into();
                let id = format!("{}{}", ["0", "z"][self.counter as usize % 2], self.counter);
                let warnings = cluster.warnings.clone();
                let restored = FakeCluster { id, store, warnings, ..Default::default() };
                self.clusters[side] = Rc::new(restored);
                self.mirrors = [None, None];
            }
            Action::DeleteMark => {
                let then = vec![write_if(Vec::new(), super::mark::mark_key(b"", &other.id), None)];
                cluster.apply(&Command { then, ..Command::default() });
            }
        }
    }

    /// Runs the mirrors until they write no more.
    fn rest(&mut self) {
        let revisions = |it: &World| it.clusters.each_ref().map(|it| it.store.borrow().revision());
        let is_quiet = (0..30).any(|_| {
            let before = revisions(self);
            (0..2).for_each(|side| self.act(side, Action::Lag(false)));
            (0..2).for_each(|side| self.act(side, Action::Run { steps: 400 }));
            (0..2).for_each(|side| self.act(side, Action::DeliverLateWrite));
            revisions(self) == before
        });
        assert!(is_quiet, "the mirrors keep writing");
    }

    /// Lets the mirrors rest, and returns what both clusters have then. Each key that differs must be
    /// named. It is decided as the warning says, for the side that owns it in `act_on_own_keys`.
    fn settle(&mut self) -> Contents {
        self.rest();
        let contents = self.clusters.each_ref().map(|it| it.contents());
        for key in 0..=KEY_COUNT {
            let (name, owner) = (key_name(key), key % 2);
            let values = contents.each_ref().map(|it| it.get(&name).cloned());
            if values[0] != values[1] {
                let is_named = self
                    .clusters
                    .iter()
                    .any(|it| it.warnings.borrow().contains(&format!("`k{key}`")));
                assert!(is_named, "k{key} differs: {values:?}");
                self.undecided_count += 1;
                let side = if values[owner].is_some() { owner } else { 1 - owner };
                let then = vec![write_if(Vec::new(), name, values[owner].clone())];
                self.clusters[side].apply(&Command { then, ..Command::default() });
            }
        }
        self.rest();
        assert_eq!(self.clusters[0].contents(), self.clusters[1].contents());
        self.clusters[0].contents()
    }

    /// Acts, but lets each side write only its half of the keys.
    fn act_on_own_keys(&mut self, actions: Vec<(usize, Action)>) {
        for (side, mut action) in actions {
            if let Action::Write(writes) = &mut action {
                writes.retain(|key, _| key % 2 == side);
            }
            self.act(side, action);
        }
    }
}

/// Regression: a copy that the mark no longer listed was taken for a new key, and so came back.
#[test]
fn a_key_stays_undecided_through_further_merges_until_the_user_decides() {
    let mut world = World::paired();
    for key in [0, 2, 2, 2, 2] {
        world.act(0, Action::Write([(key, true)].into()));
        world.act(1, Action::Write([(1, true)].into()));
        world.act(0, Action::Run { steps: 400 });
    }
    world.act(0, Action::Write([(0, false)].into()));
    for _ in 0..3 {
        world.act(0, Action::Write([(2, true)].into()));
        world.act(1, Action::Write([(3, true)].into()));
        (0..2).for_each(|side| world.act(side, Action::Compact));
        world.rest();
        let has_key = world.clusters.each_ref().map(|it| it.contents().contains_key(&key_name(0)));
        assert_eq!(has_key, [false, true]);
    }
    assert_eq!(world.settle(), world.expected);
    assert_eq!(world.undecided_count, 1);
}

/// Regression: the key was the last one to be copied before the backup, and so counted as newer.
#[test]
fn a_delete_right_after_a_restore_is_not_undone() {
    for side in 0..2 {
        let mut world = World::paired();
        for action in [Action::Backup, Action::Restore] {
            world.act(side, Action::Write([(side, true)].into()));
            world.settle();
            world.act(side, action);
        }
        world.act(side, Action::Write([(side, false)].into()));
        assert_eq!(world.settle(), world.expected);
    }
}

#[test]
fn each_cluster_keeps_its_own_expiring_key_of_a_name() {
    let mut world = World::paired();
    world.act(0, Action::Write([(0, true)].into()));
    world.settle();
    world.act(0, Action::Expire(true));
    for then in [Action::Restart, Action::Compact] {
        for side in 0..2 {
            world.act(side, Action::Write([(0, false)].into()));
            world.act(side, then.clone());
            assert_eq!(world.settle(), Contents::new());
        }
        assert!(world.clusters.iter().all(|it| it.expires(&key_name(0))));
    }
}

/// How many of its cases a long random test tries.
fn case_count(all: u32) -> u32 {
    if std::env::var_os("ALL_CASES").is_some() { all } else { all / 8 }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(case_count(256)))]

    #[test]
    fn the_clusters_become_equal_whatever_happens(
        actions in prop_oneof![actions(RESTARTS), actions(GAPS), actions(DISASTERS)],
        puts_free_room: bool,
    ) {
        let mut world = World::paired();
        world.clusters.iter().for_each(|it| it.puts_free_room.set(puts_free_room));
        for (side, action) in actions {
            world.act(side, action);
        }
        world.settle();
    }

    /// A side writes a key if it has written it last, or once it has read the last value.
    #[test]
    fn the_last_write_stays(actions in actions(RESTARTS)) {
        let (mut world, mut writers) = (World::paired(), [0, 1, 0, 1]);
        for (side, mut action) in actions {
            if let Action::Write(writes) = &mut action {
                let contents = world.clusters[side].contents();
                writes.retain(|key, _| {
                    let value = contents.get(&key_name(*key));
                    if value.is_some() && value == world.expected.get(&key_name(*key)) {
                        writers[*key] = side;
                    }
                    writers[*key] == side
                });
            }
            world.act(side, action);
        }
        prop_assert_eq!(world.settle(), world.expected);
        prop_assert_eq!(world.undecided_count, 0);
    }

    #[test]
    fn the_last_write_stays_without_a_history(actions in actions(GAPS)) {
        let mut world = World::paired();
        world.act_on_own_keys(actions);
        prop_assert_eq!(world.settle(), world.expected);
    }

    #[test]
    fn the_primary_wins_a_conflict(is_put: [bool; 2], actions in actions(RESTARTS)) {
        let mut world = World::paired();
        world.act(0, Action::Write([(KEY_COUNT, true)].into()));
        world.settle();
        for (side, is_put) in is_put.into_iter().enumerate() {
            world.act(side, Action::Write([(KEY_COUNT, is_put)].into()));
        }
        world.act_on_own_keys(actions);
        prop_assert_eq!(world.settle(), world.expected);
    }

    #[test]
    fn a_restored_cluster_catches_up(
        side in 0..2usize,
        before in actions(GAPS),
        after in actions(GAPS),
    ) {
        let mut world = World::paired();
        for (actions, then) in [(before, Action::Backup), (after, Action::Restore)] {
            world.act_on_own_keys(actions);
            world.settle();
            world.act(side, then);
        }
        prop_assert_eq!(&world.settle(), &world.expected);
        let store = world.clusters[1 - side].store.borrow();
        let key_count = store.key_count() - store.lease_count();
        prop_assert_eq!(key_count, world.expected.len() as u64 + 1, "the old mark is left");
    }
}
