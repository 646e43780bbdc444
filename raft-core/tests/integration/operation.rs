//! What a `Handle` tells an operator, and does for one.

use std::sync::{Arc, Barrier};

use raft_core::prelude::*;

use crate::node_support::{CommandList, answer, options, start_members, wait_until};

/// Meets the test twice in its first `apply`, if it has a barrier.
struct Held(Option<Arc<Barrier>>);

impl StateMachine for Held {
    type Reply = ();

    fn apply(&mut self, _: LogPosition, _: &Bytes) {
        self.0.take().inspect(|barrier| (0..2).for_each(|_| _ = barrier.wait()));
    }
    fn snapshot(&self) -> Box<dyn SnapshotSource> {
        Box::new(std::iter::empty())
    }
    fn restore(&mut self, _: RestoreStep) -> Result<(), Malformed> {
        Ok(())
    }
}

#[test]
fn a_node_is_not_ready_while_it_replays_its_log_or_has_stopped() {
    let (dir, barrier) = (tempfile::tempdir().unwrap(), Arc::new(Barrier::new(2)));
    Node::open(dir.path(), Held(None)).unwrap().submit_bytes("old").wait().unwrap();
    let (state, transport) = (Held(Some(Arc::clone(&barrier))), InMemoryNetwork::new().bind("a:1"));
    let node =
        Node::open_member(dir.path(), MemberOptions::form(["a:1"]), state, transport).unwrap();
    let handle = node.handle();
    barrier.wait();
    wait_until(&handle, |it| it.is_leader());
    let was_ready = handle.is_ready();
    barrier.wait();
    assert!(!was_ready);
    wait_until(&handle, |_| handle.is_ready());
    node.stop().unwrap();
    assert!(!handle.is_ready());
}

#[test]
fn a_handle_reports_and_changes_the_cluster() {
    let network = InMemoryNetwork::new();
    let nodes = start_members(&network, &options(), CommandList::default);
    let [handle, cut_off] = [1, 2].map(|it| nodes[it].handle());
    answer(|| handle.submit_bytes("a").wait());
    wait_until(&handle, |_| handle.is_ready());
    let metrics = handle.prometheus_metrics();
    for line in
        ["# TYPE raft_reads_total counter", "raft_voters 3", "# TYPE raft_sync_seconds histogram"]
    {
        assert!(metrics.lines().any(|it| it == line), "{metrics}");
    }
    network.isolate(cut_off.id());
    wait_until(&cut_off, |_| !cut_off.is_ready());
    answer(|| handle.remove_member(cut_off.id()));
    assert_eq!((handle.standing(), handle.rivalry()), (Standing::Voter, None));
    assert_eq!(answer(|| handle.finish_upgrade()), 0);
}
