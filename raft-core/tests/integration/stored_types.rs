//! A program whose types would give stored bytes another meaning does not start, and no accepted
//! command keeps a node from starting.

use std::collections::{BTreeMap, BTreeSet};
use std::marker::PhantomData;
use std::net::IpAddr;
use std::num::NonZeroU8;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use raft_core::internal::StoredTypes;
use raft_core::node::StoppedNode;
use raft_core::prelude::*;
use raft_core::storage::disk::FileDisk;
use raft_core::storage::simulated_disk::SimulatedDisk;
use raft_core::typed::from_bincode;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::node_support::{ADDRESSES, stable_leader_options, start_members};

trait Data: Serialize + DeserializeOwned + Send + 'static {}
impl<T: Serialize + DeserializeOwned + Send + 'static> Data for T {}

/// Counts commands of the type `C`, and has room for a value of the type `V`.
#[derive(Serialize, Deserialize)]
struct Program<C, V = ()>(u32, Option<V>, #[serde(skip)] PhantomData<C>);

impl<C: Data, V: Data> TypedState for Program<C, V> {
    type Command = C;
    type Reply = u32;

    fn apply(&mut self, _command: C) -> u32 {
        self.0 += 1;
        self.0
    }
}

fn program<C: Data, V: Data>() -> Typed<Program<C, V>> {
    Typed::new(Program(0, None, PhantomData))
}

fn open<C: Data>(dir: &Path) -> Result<Node<Typed<Program<C>>>, String> {
    Node::open(dir, program()).map_err(|error| error.to_string())
}

/// Claims the types of another program. A node for each of them would take minutes to compile.
struct Claiming(Option<StoredTypes>, Typed<Program<()>>);

impl StateMachine for Claiming {
    type Reply = Result<u32, Malformed>;

    fn apply(&mut self, at: LogPosition, command: &Bytes) -> Self::Reply {
        self.1.apply(at, command)
    }

    fn snapshot(&self) -> Box<dyn SnapshotSource> {
        self.1.snapshot()
    }

    fn restore(&mut self, step: RestoreStep) -> Result<(), Malformed> {
        self.1.restore(step)
    }

    fn stored_types(&self) -> Option<StoredTypes> {
        self.0.clone()
    }
}

/// Starts and stops a node that has the types of a program with the commands `C`.
fn start<C: Data>(dir: &Path) -> Result<(), String> {
    let state = Claiming(program::<C, ()>().stored_types(), program());
    Node::open(dir, state).map(drop).map_err(|error| error.to_string())
}

/// Why a program with the commands `New` does not open the directory of one with `Old`.
fn refusal<Old: Data, New: Data>() -> Option<String> {
    let dir = tempfile::tempdir().unwrap();
    start::<Old>(dir.path()).unwrap();
    let refusal = start::<New>(dir.path()).err();
    assert!(start::<Old>(dir.path()).is_ok(), "the old program can come back");
    refusal
}

#[track_caller]
fn assert_refused<Old: Data, New: Data>(name: &str) {
    let refusal = refusal::<Old, New>().expect("the start is refused");
    assert!(refusal.contains(name), "{refusal}");
}

macro_rules! types {
    ($($item:item)*) => { $(#[derive(Serialize, Deserialize)] $item)* };
}

types! {
    enum Original { Add(u32), Pin(u32) }
    enum Inserted { Add(u32), Delete(u32), Pin(u32) }
    enum Swapped { Pin(u32), Add(u32) }
    enum Removed { Pin(u32) }
    enum Signed { Add(u32), Pin(i32) }
    enum Appended { Add(u32), Pin(u32), Delete(u32) }
    enum AppendedTwice { Add(u32), Pin(u32), Clear(u32), Delete(u32) }
    enum Renamed { Add(u32), Keep { id: Id } }
    enum Aliased { #[serde(alias = "Add", alias = "Aaa")] Insert(u32), Pin(u32) }
    struct Id(u32);
    struct Transfer { from: u32, to: u32 }
    struct Reversed { to: u32, from: u32 }
    struct Relabelled { source: u32, to: u32 }
    struct Wrapper<T> { #[serde(alias = "a")] validated: Answer, inner: T }
    enum Tree<T> { Branch(Vec<Tree<T>>, Box<Tree<T>>), Leaf(T) }
    enum Nested { Level(Box<Nested>), End }
}

/// Refuses most values.
#[derive(Serialize, Deserialize)]
#[serde(try_from = "u8")]
struct Answer(u8);

impl TryFrom<u8> for Answer {
    type Error = &'static str;

    fn try_from(number: u8) -> Result<Answer, &'static str> {
        if number == 42 { Ok(Answer(number)) } else { Err("not the answer") }
    }
}

#[test]
fn a_variant_or_field_that_has_moved_or_changed_is_named() {
    assert_refused::<Original, Inserted>("Pin");
    assert_refused::<Original, Swapped>("Add");
    assert_refused::<Original, Removed>("Pin");
    assert_refused::<Original, Signed>("Pin");
    assert_refused::<Transfer, Reversed>("from");
    assert_refused::<u64, f64>("f64");
}

#[test]
fn a_change_is_found_at_any_depth() {
    type Deep<T> = Wrapper<BTreeMap<u8, (IpAddr, NonZeroU8, String, Option<Tree<T>>)>>;
    assert_refused::<Deep<Original>, Deep<Inserted>>("Pin");
    assert_refused::<(Tree<u8>, Tree<Original>), (Tree<u8>, Tree<Inserted>)>("Pin");
    assert_eq!(refusal::<Deep<Original>, Deep<Appended>>(), None);
}

#[test]
fn changes_that_keep_the_meaning_are_accepted() {
    assert_eq!(refusal::<Original, Appended>(), None);
    assert_eq!(refusal::<Original, Renamed>(), None);
    assert_eq!(refusal::<Original, Aliased>(), None);
    assert_eq!(refusal::<BTreeMap<u8, Id>, Vec<(u8, u32)>>(), None);
    assert_eq!(refusal::<Transfer, Relabelled>(), None);
    assert_eq!(refusal::<Transfer, (u32, Id)>(), None);
    assert_eq!(refusal::<Vec<Box<u8>>, BTreeSet<u8>>(), None);
    assert_eq!(refusal::<String, Bytes>(), None);
}

#[test]
fn an_older_program_does_not_make_a_directory_forget_a_variant() {
    let dir = tempfile::tempdir().unwrap();
    start::<Appended>(dir.path()).unwrap();
    open::<Original>(dir.path()).unwrap();
    assert!(start::<AppendedTwice>(dir.path()).err().unwrap().contains("Delete"));
}

#[test]
fn the_type_of_the_state_matters_from_the_first_start() {
    let dir = tempfile::tempdir().unwrap();
    Node::open(dir.path(), program::<(), Original>()).unwrap();
    let refusal = Node::open(dir.path(), program::<(), Inserted>()).err().unwrap().to_string();
    assert!(refusal.contains("Pin"), "{refusal}");
    Node::open(dir.path(), program::<(), Appended>()).unwrap();
}

/// Why a program with the state `New` does not open the snapshot of one with `Old`.
fn refusal_of_state<Old: Data, New: Data>() -> String {
    let dir = tempfile::tempdir().unwrap();
    let open = |types| Node::open(dir.path(), Claiming(types, program()));
    open(program::<(), Old>().stored_types()).unwrap().snapshot_now().wait().unwrap();
    open(program::<(), New>().stored_types()).err().expect("the start is refused").to_string()
}

/// Every refusal once advised putting variants at the end of their enum.
#[test]
fn a_refusal_names_the_kind_of_change_and_the_way_through() {
    types! {
        struct Dated { from: u32, to: u32, day: u32 }
        struct Prefixed { day: u32, from: u32, to: u32 }
        struct Single { from: u32 }
        struct Last { last: Transfer }
        struct Counted { last: Transfer, count: u32 }
        struct Wide { from: u32, to: u64 }
    }
    for (refusal, change) in [
        (refusal_of_state::<Transfer, Dated>(), "the field `day` was added to `Dated`"),
        (refusal_of_state::<Transfer, Prefixed>(), "the field `day` was added to `Prefixed`"),
        (refusal_of_state::<Single, Transfer>(), "the field `to` was added to `Transfer`"),
        (refusal_of_state::<Last, Counted>(), "the field `count` was added to `Counted`"),
        (refusal_of_state::<Dated, Transfer>(), "the field `day` was removed from `Dated`"),
        (refusal_of_state::<(u8, u8), (u8, u8, u8)>(), "was 2 fields and is 3 fields"),
        (refusal_of_state::<Transfer, Reversed>(), "the field `from` of `Transfer` has moved"),
        (refusal_of_state::<Transfer, Wide>(), "was `u32` and is `u64`"),
    ] {
        assert!(refusal.contains(change) && refusal.contains("`save` and `load`"), "{refusal}");
        assert!(!refusal.contains("variant"), "{refusal}");
    }
    assert!(refusal_of_state::<Original, Inserted>().contains("at the end of their enum"));
    assert_refused::<Transfer, Dated>("the field `day` was added to `Dated`");
    assert_refused::<Transfer, Dated>("`encode_command` and `decode_command`");
}

#[test]
fn a_recovery_and_a_new_member_are_refused_too() {
    let dir = tempfile::tempdir().unwrap();
    open::<Original>(dir.path()).unwrap().submit(Original::Pin(1)).wait().unwrap();
    let stopped = StoppedNode::open(Arc::new(FileDisk::open(dir.path()).unwrap())).unwrap();
    assert!(
        stopped.restore(&mut program::<Inserted, ()>()).unwrap_err().to_string().contains("Pin")
    );

    let (network, disk) = (InMemoryNetwork::new(), Arc::new(SimulatedDisk::default()));
    let nodes = start_members(&network, &stable_leader_options(), program::<Original, ()>);
    nodes[0].submit(Original::Pin(1)).wait().unwrap();
    let (options, bind) = (MemberOptions::join([ADDRESSES[0]]), || network.bind("d:1"));
    let result =
        Node::open_member_on(disk.clone(), options.clone(), program::<Inserted, ()>(), bind());
    assert!(result.err().unwrap().to_string().contains("Pin"));
    assert_eq!(nodes[0].status().core.membership.members().len(), 3);
    let node = Node::open_member_on(disk, options, program::<Appended, ()>(), bind()).unwrap();
    assert_eq!(node.read(|it| it.0).wait(), Ok(1));
}

#[test]
fn a_damaged_or_missing_record_of_the_types_is_written_again() {
    for contents in [None, Some(""), Some("neither bincode nor a checksum")] {
        let dir = tempfile::tempdir().unwrap();
        open::<Original>(dir.path()).unwrap();
        let file = dir.path().join("TYPES");
        std::fs::remove_file(&file).unwrap();
        contents.inspect(|text| std::fs::write(&file, text).unwrap());
        open::<Original>(dir.path()).unwrap();
        let result = Node::open(dir.path(), program::<Inserted, ()>());
        assert!(matches!(result, Err(OpenError::WrongState(_))));
    }
}

#[test]
fn an_unreadable_record_of_the_types_is_written_again() {
    let (network, disk) = (InMemoryNetwork::new(), SimulatedDisk::default());
    let open = || {
        let (options, transport) = (MemberOptions::form(["d:1"]), network.bind("d:1"));
        Node::open_member_on(disk.start_process(), options, program::<Original, ()>(), transport)
    };
    drop(open().unwrap());
    disk.set_unreadable_pages("TYPES", [0]);
    drop(open().unwrap());
    disk.start_process().open("TYPES").unwrap().read_at(0, &mut [0]).unwrap();
}

/// Stores its commands as JSON, and still reads those of `Program<Original>`.
#[derive(Default, Serialize, Deserialize)]
struct JsonProgram(u32, Option<()>);

#[derive(Serialize, Deserialize)]
#[serde(tag = "kind")]
enum Tagged {
    Note {
        #[serde(flatten)]
        fields: serde_json::Value,
    },
    Pin {
        #[serde(default)]
        id: u32,
    },
}

impl TypedState for JsonProgram {
    type Command = Tagged;
    type Reply = u32;

    fn apply(&mut self, command: Tagged) -> u32 {
        self.0 += match command {
            Tagged::Note { fields } => fields["weight"].as_u64().unwrap() as u32,
            Tagged::Pin { id } => id,
        };
        self.0
    }

    fn encode_command(command: &Tagged) -> Result<Vec<u8>, Malformed> {
        Ok([&b"json"[..], &serde_json::to_vec(command).unwrap()].concat())
    }

    fn decode_command(bytes: &[u8]) -> Result<Tagged, Malformed> {
        match bytes.strip_prefix(b"json") {
            Some(json) => serde_json::from_slice(json).map_err(|why| Malformed(why.to_string())),
            None => from_bincode(bytes)
                .map(|(Original::Add(id) | Original::Pin(id))| Tagged::Pin { id }),
        }
    }
}

#[test]
fn a_log_moves_to_an_encoding_with_names() {
    let dir = tempfile::tempdir().unwrap();
    open::<Original>(dir.path()).unwrap().submit(Original::Pin(7)).wait().unwrap();
    for sum in [107, 207] {
        let node = Node::open(dir.path(), Typed::<JsonProgram>::default()).unwrap();
        let note = Tagged::Note { fields: serde_json::json!({ "weight": 100, "tags": [null] }) };
        assert_eq!(node.submit(note).wait(), Ok(sum));
    }
    let failure = open::<Original>(dir.path()).err().expect("the old program skips no command");
    assert!(failure.contains("cannot be decoded"), "{failure}");
}

#[test]
fn a_value_that_would_be_read_as_another_variant_is_not_stored() {
    #[derive(Serialize, Deserialize)]
    #[expect(dead_code, reason = "only its place matters")]
    enum Shifted {
        #[serde(skip)]
        Local,
        Deposit(u32),
        Withdraw(u32),
    }
    assert!(Typed::<Program<Shifted>>::encode(&Shifted::Deposit(5)).is_err());
    let state = Typed::new(Program::<(), _>(0, Some(Shifted::Deposit(5)), PhantomData));
    assert!(state.snapshot().try_next_piece().unwrap_err().0.contains("other variants"));
}

#[test]
fn founders_with_different_types_form_no_cluster() {
    let network = InMemoryNetwork::new();
    let options = MemberOptions {
        join_timeout: Duration::from_secs(5),
        ..MemberOptions::form(&ADDRESSES[..2])
    };
    let (disk, [a, b, _]) =
        (|| Arc::new(SimulatedDisk::default()), ADDRESSES.map(|it| network.bind(it)));
    let errors = std::thread::scope(|scope| {
        let first = scope.spawn(|| {
            Node::open_member_on(disk(), options.clone(), program::<Original, ()>(), a).err()
        });
        [
            Node::open_member_on(disk(), options.clone(), program::<Swapped, ()>(), b).err(),
            first.join().unwrap(),
        ]
    });
    assert!(errors.iter().any(|it| matches!(it, Some(OpenError::WrongState(_)))), "{errors:?}");
}

fn nested(depth: usize) -> Nested {
    (1..depth).fold(Nested::End, |inner, _| Nested::Level(Box::new(inner)))
}

#[test]
fn a_new_command_that_is_nested_too_deeply_is_invalid() {
    let dir = tempfile::tempdir().unwrap();
    let node = open::<Nested>(dir.path()).unwrap();
    assert_eq!(node.submit(nested(512)).wait(), Ok(1));
    for depth in [514, 8000] {
        let result = node.submit(nested(depth)).wait();
        assert!(matches!(&result, Err(SubmitError::Invalid(why)) if why.0.contains("512 levels")));
    }
}

#[test]
fn a_deep_command_of_an_earlier_release_is_applied() {
    let dir = tempfile::tempdir().unwrap();
    let command = [&b"\xfftyp"[..], &[0; 4 * 30_000], &1u32.to_le_bytes()].concat();
    open::<Nested>(dir.path()).unwrap().submit_bytes(command).wait().unwrap().unwrap();
    assert_eq!(open::<Nested>(dir.path()).unwrap().read(|it| it.0).wait(), Ok(1));
}
