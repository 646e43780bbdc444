//! A replica keeps its log within a limit, however long a snapshot takes, and however often it fails.

use std::time::Duration;

use crate::support::cluster::Cluster;
use crate::support::node::Hold;
use crate::support::story::new_cluster_with;
use raft_core::consensus::event::ProposalRefusal;
use raft_core::proposals::Outcome;
use raft_core::replica::Input;
use raft_core::types::{NodeId, Time};

const SECOND: Duration = Duration::from_secs(1);
const LIMIT: u64 = 8000;
/// More than the memory of one entry of [`write`].
const ENTRY_BYTES: u64 = 250;

fn limited_cluster() -> (Cluster, NodeId) {
    let mut cluster = new_cluster_with(3, |config| config.entry_bytes_max = 1 << 20);
    let leader = cluster.wait_for_leader();
    cluster.nodes.values_mut().for_each(|node| node.replica.as_mut().unwrap().limit_log(LIMIT));
    (cluster, leader)
}

/// Proposes commands of about one and a half times the limit.
fn write(cluster: &mut Cluster, leader: NodeId) -> Vec<u64> {
    let propose = |_| {
        let id = cluster.propose(leader, "x".repeat(100), Time::NEVER);
        cluster.run(SECOND / 10);
        id
    };
    (0..60).map(propose).collect()
}

fn are_applied(cluster: &Cluster, ids: &[u64]) -> bool {
    ids.iter().all(|id| matches!(cluster.proposal_outcomes.get(id), Some(Outcome::Applied { .. })))
}

#[test]
fn proposals_wait_for_the_snapshot_of_the_leader() {
    let (mut cluster, leader) = limited_cluster();
    cluster.node(leader).set_held(&[Hold::Snapshot], true);
    let ids = write(&mut cluster, leader);
    let impatient = cluster.propose(leader, "y", cluster.now + SECOND);
    cluster.run(2 * SECOND);
    assert!(cluster.replica(leader).log_bytes() < LIMIT + ENTRY_BYTES);
    assert_eq!(cluster.proposal_outcomes[&impatient], Outcome::Refused(ProposalRefusal::Busy));

    cluster.node(leader).set_held(&[Hold::Snapshot], false);
    cluster.run(10 * SECOND);
    assert!(are_applied(&cluster, &ids));
}

#[test]
fn waiting_proposals_are_refused_when_the_leader_steps_down() {
    let (mut cluster, leader) = limited_cluster();
    cluster.node(leader).set_held(&[Hold::Snapshot], true);
    let last = write(&mut cluster, leader).pop().unwrap();
    cluster.isolate(leader);
    cluster.run(2 * SECOND);
    let outcome = &cluster.proposal_outcomes[&last];
    assert!(matches!(outcome, Outcome::Refused(ProposalRefusal::NotLeader { .. })), "{outcome:?}");
}

#[test]
fn a_follower_without_room_delays_nobody_and_catches_up() {
    let (mut cluster, leader) = limited_cluster();
    let follower = cluster.ids().into_iter().find(|id| *id != leader).unwrap();
    cluster.node(follower).set_held(&[Hold::Snapshot], true);
    let ids = write(&mut cluster, leader);
    assert!(are_applied(&cluster, &ids));
    assert!(cluster.replica(follower).applied() < cluster.replica(leader).applied());

    cluster.node(follower).set_held(&[Hold::Snapshot], false);
    cluster.run(10 * SECOND);
    assert_eq!(cluster.replica(follower).applied(), cluster.replica(leader).applied());
}

#[test]
fn entries_above_the_limit_get_through() {
    let (mut cluster, leader) = limited_cluster();
    let ids =
        [20_000, 20_000, 1].map(|bytes| cluster.propose(leader, "x".repeat(bytes), Time::NEVER));
    cluster.run(5 * SECOND);
    assert!(are_applied(&cluster, &ids));
    assert!(cluster.replica(leader).log_bytes() < LIMIT);
}

#[test]
fn an_idle_node_replaces_its_log_by_a_snapshot() {
    let (mut cluster, leader) = limited_cluster();
    cluster.propose(leader, "x".repeat(LIMIT as usize / 8), Time::NEVER);
    for (time, is_covered) in [(5 * SECOND, false), (10 * SECOND, true)] {
        cluster.run(time);
        for replica in cluster.ids().into_iter().map(|id| cluster.replica(id)) {
            assert_eq!(replica.raft().newest_snapshot().index == replica.applied(), is_covered);
        }
    }
}

#[test]
fn a_restore_waits_for_the_snapshot_that_holds_the_old_state() {
    let (mut cluster, leader) = limited_cluster();
    let follower = cluster.ids().into_iter().find(|id| *id != leader).unwrap();
    cluster.node(follower).set_held(&[Hold::Snapshot], true);
    (0..3).for_each(|_| drop(write(&mut cluster, leader)));
    cluster.run(5 * SECOND);
    assert!(cluster.replica(follower).is_restoring());

    cluster.node(follower).set_held(&[Hold::Snapshot], false);
    cluster.run(10 * SECOND);
    assert_eq!(cluster.replica(follower).applied(), cluster.replica(leader).applied());
}

/// Proposes a command, while each snapshot of these nodes fails. Returns whether it is applied.
fn write_without_snapshots(cluster: &mut Cluster, failing: &[NodeId], command: &str) -> bool {
    let leader = cluster.wait_for_leader();
    // The checks tell commands apart by their text.
    let command = format!("{command} {}", cluster.proposal_outcomes.len());
    let id = cluster.propose(leader, command, cluster.now + SECOND);
    for node in failing {
        cluster.node(*node).set_held(&[Hold::Snapshot], true);
        if cluster.node(*node).is_writing_snapshot() {
            cluster.node(*node).jobs.clear();
            cluster.step(*node, Input::SnapshotFailed("no such folder".to_owned()));
        }
    }
    cluster.run(SECOND / 2);
    are_applied(cluster, &[id])
}

#[test]
fn while_snapshots_fail_writes_stop_and_deletes_have_a_bounded_reserve() {
    let (mut cluster, leader) = limited_cluster();
    let (all, put, delete) = (cluster.ids(), "x".repeat(100), "delete".repeat(10_000));
    let mut count_applied = |command: &str, count| {
        (0..count).filter(|_| write_without_snapshots(&mut cluster, &all, command)).count()
    };
    let put_count = count_applied(&put, 60);
    assert!(20 < put_count && put_count < 45, "{put_count} puts");
    assert_eq!(count_applied(&delete, 20), 15, "the reserve has 1 MiB");
    assert!(all.iter().all(|id| cluster.replica(*id).log_bytes() < 1 << 20));

    cluster.crash(leader);
    let others = Vec::from_iter(all.iter().copied().filter(|id| *id != leader));
    cluster.run(5 * SECOND);
    assert!(write_without_snapshots(&mut cluster, &others, "delete"));
    others.iter().for_each(|id| cluster.node(*id).set_held(&[Hold::Snapshot], false));
    cluster.run(15 * SECOND);
    assert!(write_without_snapshots(&mut cluster, &[], &put));
}

#[test]
fn a_follower_whose_snapshots_fail_keeps_its_limit_and_delays_nobody() {
    let (mut cluster, leader) = limited_cluster();
    let follower = cluster.ids().into_iter().find(|id| *id != leader).unwrap();
    for _ in 0..60 {
        assert!(write_without_snapshots(&mut cluster, &[follower], &"x".repeat(100)));
        assert!(cluster.replica(follower).log_bytes() < LIMIT + ENTRY_BYTES);
    }
}

#[test]
fn a_leader_stays_although_no_follower_has_room_for_its_entries() {
    let (mut cluster, leader) = limited_cluster();
    let term = cluster.status(leader).term;
    for follower in cluster.ids().into_iter().filter(|id| *id != leader) {
        cluster.node(follower).set_held(&[Hold::Snapshot], true);
    }
    let ids = write(&mut cluster, leader);
    cluster.run(60 * SECOND);
    assert!(!are_applied(&cluster, &ids));
    assert_eq!((cluster.leader(), cluster.status(leader).term), (Some(leader), term));
}
