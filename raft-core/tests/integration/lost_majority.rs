//! A program that uses only what `docs/embedding.md` shows comes back from a lost majority, and from a backup.

use raft_core::node::OpenError;
use std::collections::BTreeSet;
use std::time::Duration;
use std::{fs, thread};

use raft_core::node::NewClusterError;
use raft_core::prelude::*;
use raft_core::storage::disk::{Disk, FileDisk};

use crate::node_support::answer;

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

/// The new node was once only told to start a majority, or that a lost member does not answer.
#[test]
fn a_node_that_cannot_join_learns_who_is_missing_and_the_last_resort() {
    let (root, network) = (tempfile::tempdir().unwrap(), InMemoryNetwork::new());
    let form = |address: &str| {
        let (dir, options) = (root.path().join(address), MemberOptions::form(ADDRESSES));
        Node::open_member(dir, options, empty(), network.bind(address)).unwrap()
    };
    let [survivor, b, c] = thread::scope(|scope| {
        ADDRESSES.map(|it| scope.spawn(move || form(it))).map(|it| it.join().unwrap())
    });
    add(&survivor, 1);
    drop((b, c));

    // One node is new, and one takes the place of a lost member.
    for (address, options) in
        [("d:1", MemberOptions::join(["a:1"])), ("b:1", MemberOptions::form(ADDRESSES))]
    {
        let dir = tempfile::tempdir().unwrap();
        let options = MemberOptions { join_timeout: Duration::from_secs(2), ..options };
        let is_helpful = |why: &String| {
            let advice = why.split("these voters: ").nth(1).unwrap_or_default();
            ["(b:1)", "(c:1)", "Node::recover", "acknowledged"].iter().all(|it| advice.contains(it))
                && !advice.contains("(a:1)")
        };
        let reasons = answer(|| {
            let mut reasons = Vec::new();
            let report = |standing: &Standing| reasons.push(standing.to_string());
            let (options, transport) = (options.clone(), network.bind(address));
            let result = Node::open_member_with_progress(&dir, options, empty(), transport, report);
            let error = result.err().expect("nobody can add it").to_string();
            if is_helpful(&error) { Ok(reasons) } else { Err(error) }
        });
        // The node also asks the lost members, whose silence must not hide the advice.
        let refusals = reasons.iter().filter(|it| it.contains("not added yet"));
        assert!(refusals.skip_while(|it| !is_helpful(it)).all(is_helpful), "{reasons:#?}");
    }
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

#[test]
fn a_state_that_is_restored_on_every_machine_does_not_become_three_clusters() {
    let (root, network) = (tempfile::tempdir().unwrap(), InMemoryNetwork::new());
    let open = |dir: &str, address: &str, options| {
        Node::open_member(root.path().join(dir), options, empty(), network.bind(address))
    };
    for dir in ["a", "b", "c"] {
        Node::restore(root.path().join(dir), None, Typed::new(Numbers([1].into()))).unwrap();
    }
    let results = thread::scope(|scope| {
        let threads = ADDRESSES
            .map(|it| scope.spawn(move || open(&it[..1], it, MemberOptions::form(ADDRESSES))));
        threads.map(|it| it.join().unwrap())
    });
    assert!(results.iter().filter(|it| it.is_ok()).count() <= 1);
    for error in results.iter().filter_map(|it| it.as_ref().err()) {
        assert!(
            matches!(error, OpenError::Rivalry(_))
                && error.to_string().contains("MemberOptions::join"),
            "{error}"
        );
    }
    drop(results);

    let start = |dir: &str, address: &str, options| open(dir, address, options).unwrap();
    assert_eq!(grow(start("a", "a:1", MemberOptions::form(ADDRESSES)), start), [1, 9]);
}

#[test]
fn clusters_that_have_served_go_on_and_report_each_other() {
    let (root, network) = (tempfile::tempdir().unwrap(), InMemoryNetwork::new());
    let open = |address: &str, options| {
        Node::open_member(root.path().join(&address[..1]), options, empty(), network.bind(address))
            .unwrap()
    };
    let listed = ["a:1", "b:1"];
    listed.iter().for_each(|it| drop(open(it, MemberOptions::form([*it]))));
    let nodes = listed.map(|it| open(it, MemberOptions::form(listed)));
    let [a, b] = nodes.each_ref().map(|node| {
        let mut attempts = (0..6000).map(|_| thread::sleep(Duration::from_millis(10)));
        attempts.find_map(|()| node.rivalry()).unwrap()
    });
    assert!(a.is_mutual && b.is_mutual && a.cluster_to_keep == b.cluster_to_keep);
}
