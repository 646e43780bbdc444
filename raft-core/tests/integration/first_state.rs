//! A cluster has one first state, whatever its members pass at their starts.

use std::path::Path;
use std::sync::Arc;
use std::thread;

use raft_core::membership::{Member, Membership};
use raft_core::node::form;
use raft_core::prelude::*;
use raft_core::storage::disk::FileDisk;
use raft_core::storage::meta::DataDir;

use crate::node_support::{ADDRESSES, answer, member_options, options};

#[derive(serde::Serialize, serde::Deserialize)]
struct Seats {
    free: u32,
    sold: u32,
}

impl TypedState for Seats {
    type Command = u32;
    type Reply = ();

    fn apply(&mut self, wanted: u32) {
        if wanted <= self.free {
            (self.free, self.sold) = (self.free - wanted, self.sold + wanted);
        }
    }
}

fn seats(free: u32) -> Typed<Seats> {
    Typed::new(Seats { free, sold: 0 })
}

fn free_and_sold(node: &Node<Typed<Seats>>) -> (u32, u32) {
    answer(|| node.read(|it| (it.free, it.sold)).wait())
}

/// Sells 80 of 100 seats, restarts with 50, and lets a node with none join.
fn sell_restart_and_grow(dir: &Path) {
    let node = Node::open(dir.join("a"), seats(100)).unwrap();
    node.submit(80).wait().unwrap();
    node.stop().unwrap();

    let network = InMemoryNetwork::new();
    let start = |name: &str, options, free| {
        let transport = network.bind(&format!("{name}:1"));
        Node::open_member(dir.join(name), options, seats(free), transport).unwrap()
    };
    let first = start("a", MemberOptions::form(["a:1"]), 50);
    assert_eq!(free_and_sold(&first), (20, 80));
    assert_eq!(free_and_sold(&start("b", MemberOptions::join(["a:1"]), 0)), (20, 80));
}

/// Regression: the log was replayed on 50 seats, and so none was sold.
#[test]
fn the_state_of_a_later_start_changes_nothing() {
    sell_restart_and_grow(tempfile::tempdir().unwrap().path());
}

/// Forms a cluster as 0.7.0 did.
fn form_without_first_state(dir: &Path) {
    let mut old = DataDir::open(Arc::new(FileDisk::open(dir).unwrap()), Some("a"), 1).unwrap();
    let me = (old.meta().node_id, Member { name: "a".to_owned(), address: "a:1".to_owned() });
    form(&mut old, &Membership::of_voters([me]), &options().storage).unwrap();
}

#[test]
fn a_directory_without_a_first_state_stores_that_of_its_next_start() {
    let dir = tempfile::tempdir().unwrap();
    form_without_first_state(&dir.path().join("a"));
    sell_restart_and_grow(dir.path());
}

#[test]
fn a_log_is_not_replayed_on_another_state_when_the_first_one_is_lost() {
    let dir = tempfile::tempdir().unwrap();
    let [old, new] = ["old", "new"].map(|it| dir.path().join(it));
    form_without_first_state(&old);
    Node::open(&old, seats(100)).unwrap().submit(80).wait().unwrap();
    for snapshot in std::fs::read_dir(old.join("snap")).unwrap() {
        std::fs::write(snapshot.unwrap().path(), "damaged").unwrap();
    }
    let refusal = Node::recover([&old], &new, seats(0)).unwrap_err().to_string();
    assert!(refusal.contains("first state"), "{refusal}");
    let refusal = Node::open(&old, seats(50)).err().unwrap().to_string();
    assert!(refusal.contains("first state") && refusal.ends_with("FIRST"), "{refusal}");
    std::fs::remove_file(old.join("FIRST")).unwrap();
    assert_eq!(free_and_sold(&Node::open(&old, seats(100)).unwrap()), (20, 80));
}

/// Regression: their linearizable reads differed.
#[test]
fn founders_with_different_states_all_take_one() {
    let (dir, network) = (tempfile::tempdir().unwrap(), InMemoryNetwork::new());
    let start = |at: usize| {
        let (dir, transport) = (dir.path().join(at.to_string()), network.bind(ADDRESSES[at]));
        Node::open_member(dir, member_options(options()), seats(10 + at as u32), transport).unwrap()
    };
    let nodes = thread::scope(|scope| {
        [0, 1, 2].map(|at| scope.spawn(move || start(at))).map(|it| it.join().unwrap())
    });
    let states = nodes.each_ref().map(free_and_sold);
    assert_eq!(states, [states[0]; 3]);
}
