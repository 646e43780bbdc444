//! A program that uses only what `docs/embedding.md` shows comes back from a lost majority, and from a backup.

#[path = "../../examples/backup.rs"]
mod backup;

use std::collections::BTreeSet;
use std::time::{Duration, Instant};
use std::{fs, thread};

use raft_core::node::NewClusterError;
use raft_core::prelude::*;
use raft_core::storage::disk::{Disk, FileDisk};

const TIMEOUT: Duration = Duration::from_secs(60);
const ADDRESSES: [&str; 3] = ["a:1", "b:1", "c:1"];

#[derive(Default, serde::Serialize, serde::Deserialize)]
struct Numbers(BTreeSet<u32>);

impl TypedState for Numbers {
    type Command = u32;
    type Reply = ();

    fn apply(&mut self, number: u32) {
        self.0.insert(number);
    }
}

type Member = Node<Typed<Numbers>>;

fn empty() -> Typed<Numbers> {
    Typed::new(Numbers::default())
}

/// Repeats a request that an election has interrupted.
fn answer<T, E: std::fmt::Debug>(request: impl Fn() -> Result<T, E>) -> T {
    let deadline = Instant::now() + TIMEOUT;
    loop {
        match request() {
            Ok(answer) => return answer,
            Err(error) => assert!(Instant::now() < deadline, "{error:?}"),
        }
    }
}

fn add(node: &Member, number: u32) {
    answer(|| node.submit(number).wait());
}

fn numbers(node: &Member) -> Vec<u32> {
    answer(|| node.read(|it| it.0.iter().copied().collect()).wait())
}

/// Lets two nodes join `first`, and returns what they hold once they have added 9 without it.
fn grow(first: Member, start: impl Fn(&str, &str, MemberOptions) -> Member) -> Vec<u32> {
    let join = |address| start(&format!("new-{address}"), address, MemberOptions::join(["a:1"]));
    let others = ["b:1", "c:1"].map(join);
    others.iter().for_each(|it| it.wait_until_voter(TIMEOUT).unwrap());
    first.stop().unwrap();
    add(&others[0], 9);
    numbers(&others[1])
}

#[test]
fn one_of_three_directories_becomes_three_nodes_that_ignore_old_members() {
    let (root, network) = (tempfile::tempdir().unwrap(), InMemoryNetwork::new());
    let path = |dir: &str| root.path().join(dir);
    let start = |dir: &str, address: &str, options| {
        Node::open_member(path(dir), options, empty(), network.bind(address)).unwrap()
    };
    let start_old = |address| start(address, address, MemberOptions::form(ADDRESSES));
    let old = thread::scope(|scope| {
        ADDRESSES.map(|it| scope.spawn(move || start_old(it))).map(|it| it.join().unwrap())
    });
    add(&old[0], 1);
    old.iter().for_each(|it| assert_eq!(numbers(it), [1]));
    old.into_iter().for_each(|it| it.stop().unwrap());

    let report = Node::recover([path("a:1")], path("new"), empty()).unwrap();
    let missing = BTreeSet::from_iter(report.missing_voters.iter().map(|it| &*it.address));
    assert_eq!(missing, ["b:1", "c:1"].into());
    assert!(report.warnings.is_empty() && report.name.is_none(), "{report:?}");
    let first = start("new", "a:1", MemberOptions::form(ADDRESSES));

    // Even an old majority, which expects a member at this address, changes nothing here.
    let returned = ["b:1", "c:1"].map(start_old);
    add(&returned[0], 2);
    add(&first, 3);
    assert_eq!((numbers(&returned[0]), numbers(&first)), (vec![1, 2], vec![1, 3]));
    drop(returned);

    // This one calls the addresses of the nodes that join.
    let _stray = start("a:1", "d:1", MemberOptions::join(["a:1"]));
    assert_eq!(grow(first, start), [1, 3, 9]);
}

#[test]
fn a_saved_state_becomes_three_nodes() {
    let (root, network) = (tempfile::tempdir().unwrap(), InMemoryNetwork::new());
    let start = |dir: &str, address: &str, options| {
        Node::open_member(root.path().join(dir), options, empty(), network.bind(address)).unwrap()
    };
    let restore =
        |name| Node::restore(root.path().join("new"), Some(name), Typed::new(Numbers([1].into())));
    restore("").unwrap_err();
    restore("one").unwrap();
    assert!(matches!(restore("one"), Err(NewClusterError::UsedTarget(_))));
    let options = MemberOptions { name: Some("one".to_owned()), ..MemberOptions::form(ADDRESSES) };
    assert_eq!(grow(start("new", "a:1", options), start), [1, 9]);
}

#[test]
fn the_example_restores_its_backup() {
    backup::main().unwrap();
}

#[test]
fn wrong_directories_are_refused_and_nothing_is_created() {
    let root = tempfile::tempdir().unwrap();
    let path = |dir: &str| root.path().join(dir);
    let [a, b, _running] = ["a", "b", "running"].map(|it| Node::open(path(it), empty()).unwrap());
    drop((a, b));
    let counts = || ["", "a", "b"].map(|it| fs::read_dir(path(it)).unwrap().count());
    let counts_before = counts();
    for (old, new, expected) in [
        (&["a"][..], "a", "must be empty"),
        (&["a"], "b", "must be empty"),
        (&["running"], "b", "must be empty"),
        (&["a"], "b/../a/inner/new", "outside of other data directories"),
        (&["a", "b"], "new", "belongs to cluster"),
        (&["a", "b/../a"], "new", "named twice"),
        (&["a", "missing"], "new", "missing: this directory has no data"),
        (&["running"], "new", "stop all old members first"),
        (&[], "new", "no directory has any data"),
    ] {
        let error = Node::recover(old.iter().copied().map(path), path(new), empty()).unwrap_err();
        assert!(error.to_string().contains(expected), "{old:?} to {new}: {error}");
        assert_eq!(counts(), counts_before, "{old:?} to {new}");
    }
}

#[test]
fn a_directory_is_in_use_even_if_its_lock_file_was_deleted() {
    let (old, new) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    add(&Node::open(old.path(), empty()).unwrap(), 1);
    let lock = FileDisk::open(old.path()).unwrap().lock("LOCK", "").unwrap();
    fs::remove_file(old.path().join("LOCK")).unwrap();
    let error = Node::recover([&old], &new, empty()).unwrap_err();
    assert!(error.to_string().contains("in use"), "{error}");
    drop(lock);
    Node::recover([&old], &new, empty()).unwrap();
}
