//! The handle for one term of leadership, and waiting for a change of the state.

use std::time::{Duration, Instant};

use raft_core::Leadership;
use raft_core::prelude::*;

use crate::node_support::{CommandList, TIMEOUT, applied_commands, options, start_members};

const TERM_ENDED: Result<usize, SubmitError> =
    Err(SubmitError::NotApplied(ProposalRefusal::NotLeader { leader: None }));

fn start_cluster(network: &InMemoryNetwork) -> Vec<Node<CommandList>> {
    let options = NodeOptions { request_timeout: TIMEOUT, ..options() };
    start_members(network, &options, CommandList::default)
}

/// Makes `node` the leader, whichever of `nodes` leads now.
fn give_lead(nodes: &[Node<CommandList>], node: &Node<CommandList>) -> Leadership<CommandList> {
    let (mut ticket, deadline) = (node.leadership(), Instant::now() + TIMEOUT);
    loop {
        if let Some(lead) = ticket.wait_timeout(Duration::from_millis(100)) {
            return lead.expect("the node runs");
        }
        assert!(Instant::now() < deadline, "{:?}", node.status());
        for leader in nodes.iter().filter(|it| it.status().is_leader()) {
            let _ = leader.transfer_leadership(Some(node.id())).wait();
        }
    }
}

/// Like [`give_lead`], and applies the command in that term.
fn apply_as_leader(
    nodes: &[Node<CommandList>],
    node: &Node<CommandList>,
    command: &'static str,
) -> Leadership<CommandList> {
    loop {
        let lead = give_lead(nodes, node);
        let mut submission = lead.submit_bytes(command);
        let result = submission.wait_timeout(2 * TIMEOUT).expect("a submission has a deadline");
        if let SubmissionStage::Applied(at) = submission.stage() {
            assert_eq!(at.term.0, lead.term());
            return lead;
        }
        assert_eq!(result, TERM_ENDED);
    }
}

#[test]
fn a_handle_is_refused_after_its_term_even_if_its_node_leads_again() {
    let nodes = start_cluster(&InMemoryNetwork::new());
    let first = apply_as_leader(&nodes, &nodes[0], "first");
    let (mut ended, changes) = (first.ended(), first.changes());

    let second = apply_as_leader(&nodes, &nodes[1], "second");
    assert_eq!(ended.wait_timeout(TIMEOUT), Some(()));
    assert!(first.has_ended() && std::iter::from_fn(|| changes.recv()).count() <= 1);
    assert_eq!(first.submit_bytes("late").wait(), TERM_ENDED);

    let third = apply_as_leader(&nodes, &nodes[0], "third");
    assert!(first.term() < second.term() && second.term() < third.term());
    let refusal = first.submit_bytes("later").wait().unwrap_err().to_string();
    assert!(refusal.contains("its term has ended"), "{refusal}");
    assert_eq!(first.ended().wait_timeout(Duration::ZERO), Some(()));
    assert!(first.has_ended() && first.changes().recv().is_none());
    assert_eq!(applied_commands(&nodes[2]), "first second third");
}

/// `Handle::submit` would take this command to the successor.
#[test]
fn the_command_of_a_leader_that_was_cut_off_does_not_follow_its_successors() {
    let network = InMemoryNetwork::new();
    let nodes = start_cluster(&network);
    let old = give_lead(&nodes, &nodes[0]);
    network.isolate(nodes[0].id());
    let stale = old.submit_bytes("stale");
    old.ended().wait();
    apply_as_leader(&nodes[1..], &nodes[1], "fresh");
    network.heal();
    assert_eq!(stale.wait(), TERM_ENDED);
    assert_eq!(applied_commands(&nodes[0]), "fresh");
}

#[test]
fn a_follower_sees_changes_and_a_slow_receiver_only_the_last() {
    let nodes = start_cluster(&InMemoryNetwork::new());
    let (changes, unread) = (nodes[2].changes(), nodes[2].changes());
    for count in 1..=20 {
        apply_as_leader(&nodes, &nodes[0], "word");
        while nodes[2].read_stale(|list| list.commands.len()).wait().unwrap() < count {
            changes.recv_timeout(TIMEOUT).expect("a change is announced");
        }
    }
    let follower = nodes[2].handle();
    drop(nodes);
    assert_eq!([unread.recv(), unread.recv()], [Some(follower.status().core.applied), None]);
}

#[test]
fn every_wait_ends_with_the_node() {
    for has_failed in [false, true] {
        let dir = tempfile::tempdir().unwrap();
        let node = Node::open(dir.path(), CommandList::default()).unwrap();
        let lead = node.leadership().wait().unwrap();
        let (mut ended, receivers) = (lead.ended(), [node.changes(), lead.changes()]);
        assert!(!lead.has_ended() && ended.wait_timeout(Duration::ZERO).is_none());
        match has_failed {
            true => assert!(lead.submit_bytes("panic").wait().is_err()),
            false => node.handle().stop(),
        }
        assert_eq!(ended.wait_timeout(TIMEOUT), Some(()));
        assert!(lead.has_ended() && node.leadership().wait().is_none());
        assert!(receivers.iter().all(|it| it.recv().is_none()));
        assert!(matches!(lead.submit_bytes("late").wait(), Err(SubmitError::NotApplied(_))));
    }
}
