//! Tests of a replica's snapshots. A replica never takes two snapshots at the same time. It
//! restores a received snapshot in *pieces*, the byte strings that the state machine wrote.
//!
//! The "mark" of a snapshot is the record in the log that says that the snapshot file is durable.
//! "pitfall N" refers to the table of known Raft bugs in `docs/raft.md`.
//!
//! `set_held(kinds, true)` pauses these kinds of work on a node, and `set_held(kinds, false)`
//! resumes them. `SNAPSHOT_WORK` stands for both writing and restoring snapshots.

use std::time::Duration;

use crate::support::cluster::Cluster;
use crate::support::node::{Hold, SNAPSHOT_WORK};
use crate::support::parse::n;
use crate::support::story::{new_cluster, new_cluster_with};
use bytes::Bytes;
use raft_core::consensus::event::{MembershipChange, ProposalRefusal, ReadRefusal};
use raft_core::proposals::Outcome;
use raft_core::replica::{Input, SnapshotFailure};
use raft_core::types::{Index, NodeId, Time};

const SECOND: Duration = Duration::from_secs(1);

/// Returns a cluster, its leader and a follower that is down. The leader has a snapshot of the
/// commands `a b c`, and `d` in its log. The follower has none of these commands.
fn cluster_with_outdated_follower() -> (Cluster, NodeId, NodeId) {
    let mut cluster = new_cluster_with(3, |config| config.retained_bytes_min = 0);
    let leader = cluster.wait_for_leader();
    cluster.run(SECOND);
    let follower = (1..=3).map(n).find(|id| *id != leader).unwrap();
    cluster.crash(follower);
    for command in ["a", "b", "c"] {
        cluster.propose(leader, command, Time::NEVER);
    }
    cluster.settle();
    let request = cluster.admin_request(leader, |id| Input::SnapshotNow { id });
    cluster.settle();
    assert!(cluster.snapshot_results[&request].is_ok());
    cluster.propose(leader, "d", Time::NEVER);
    cluster.settle();
    (cluster, leader, follower)
}

/// pitfall 36: a node crashes after it applied an entry that it had not synced. After the restart,
/// it gets the entry again from the new leader.
#[test]
fn pitfall_36_a_node_restarts_after_applying_unsynced_entries() {
    let mut cluster = new_cluster(3);
    let leader = cluster.wait_for_leader();
    let proposal = cluster.propose(leader, "a", Time::NEVER);
    // The followers sync the entry, so the leader applies it although its own disk is blocked.
    cluster.node(leader).set_held(&[Hold::Sync], true);
    cluster.settle();
    assert!(matches!(cluster.proposal_outcomes[&proposal], Outcome::Applied { .. }));
    cluster.crash(leader);
    cluster.start(leader);
    cluster.wait_for_leader();
    cluster.run(SECOND);
    assert_eq!(cluster.applied_commands_text(leader), "a");
}

#[test]
fn a_restarted_replica_restores_its_snapshot_and_then_its_log() {
    let (mut cluster, leader, _) = cluster_with_outdated_follower();
    cluster.crash(leader);
    cluster.node(leader).set_held(&SNAPSHOT_WORK, true);
    cluster.start(leader);
    cluster.settle();
    assert!(cluster.replica(leader).is_restoring());
    let request = cluster.admin_request(leader, |id| Input::SnapshotNow { id });
    cluster.settle();
    assert_eq!(cluster.snapshot_results[&request], Err(SnapshotFailure::Restoring));
    // A piece that was not requested must be ignored.
    let snapshot = cluster.replica(leader).raft().status().snapshot;
    let piece = Ok(Some(Bytes::from_static(b"x")));
    cluster.step(leader, Input::RestorePiece { snapshot, number: 7, piece });
    cluster.node(leader).set_held(&SNAPSHOT_WORK, false);
    cluster.wait_for_leader();
    cluster.run(SECOND);
    assert!(!cluster.replica(leader).is_restoring());
    assert_eq!(cluster.applied_commands_text(leader), "a b c d");
}

/// pitfall 41: a follower that restores a snapshot answers reads only when its state is complete.
#[test]
fn pitfall_41_a_restoring_follower_answers_reads_only_when_complete() {
    let (mut cluster, leader, follower) = cluster_with_outdated_follower();
    cluster.node(follower).set_held(&SNAPSHOT_WORK, true);
    cluster.start(follower);
    cluster.run(SECOND);
    assert!(cluster.replica(follower).is_restoring());
    let deadline = cluster.now + SECOND;
    let read_with_deadline = cluster.read(follower, deadline);
    let read_without_deadline = cluster.read(follower, Time::NEVER);
    cluster.run(SECOND * 2);
    assert_eq!(cluster.read_results[&read_with_deadline], Err(ReadRefusal::Deadline));
    assert_eq!(
        cluster.read_results.get(&read_without_deadline),
        None,
        "answered from an incomplete state"
    );
    cluster.node(follower).set_held(&SNAPSHOT_WORK, false);
    cluster.settle();
    assert!(cluster.read_results[&read_without_deadline].is_ok());
    assert_eq!(cluster.command_count_at_read[&read_without_deadline], 4);
    assert_eq!(cluster.applied_commands_text(follower), cluster.applied_commands_text(leader));
}

/// pitfall 43: a follower receives two snapshots in quick succession, and ends up with the state of
/// the second.
#[test]
fn pitfall_43_two_snapshots_in_quick_succession() {
    let (mut cluster, leader, follower) = cluster_with_outdated_follower();
    cluster.node(follower).set_held(&[Hold::Sync], true);
    cluster.start(follower);
    cluster.run(SECOND);
    let request = cluster.admin_request(leader, |id| Input::SnapshotNow { id });
    cluster.settle();
    assert!(cluster.snapshot_results[&request].is_ok());
    cluster.propose(leader, "e", Time::NEVER);
    cluster.settle();
    cluster.node(follower).set_held(&[Hold::Sync], false);
    cluster.run(SECOND * 3);
    assert_eq!(cluster.applied_commands_text(follower), "a b c d e");
}

#[test]
fn the_replica_stops_if_the_state_machine_refuses_a_snapshot() {
    let mut cluster = new_cluster(1);
    let leader = cluster.wait_for_leader();
    // The test's state machine refuses to restore a snapshot that contains the command `bad`.
    cluster.propose(leader, "bad", Time::NEVER);
    cluster.settle();
    cluster.admin_request(leader, |id| Input::SnapshotNow { id });
    cluster.settle();
    cluster.crash(leader);
    cluster.start(leader);
    let read_during_restore = cluster.read(leader, Time::NEVER);
    cluster.settle();
    assert_eq!(cluster.nodes[&leader].restore_error.as_deref(), Some("snapshot 3@2: a bad piece"));
    assert!(cluster.replica(leader).has_ended());
    assert!(cluster.read_results[&read_during_restore].is_err());
    let later_proposal = cluster.propose(leader, "a", Time::NEVER);
    cluster.settle();
    assert_eq!(
        cluster.proposal_outcomes[&later_proposal],
        Outcome::Refused(ProposalRefusal::Stopped)
    );
}

#[test]
fn an_unreadable_piece_stops_the_replica_and_an_unrequested_one_is_ignored() {
    let (mut cluster, leader, _) = cluster_with_outdated_follower();
    cluster.crash(leader);
    cluster.node(leader).set_held(&SNAPSHOT_WORK, true);
    cluster.start(leader);
    cluster.settle();
    let snapshot = cluster.replica(leader).raft().status().snapshot;
    let piece = Ok(Some(Bytes::from_static(b"x")));
    cluster.step(leader, Input::RestorePiece { snapshot, number: 7, piece });
    cluster.settle();
    assert!(cluster.replica(leader).is_restoring(), "an unrequested piece must be ignored");
    let piece = Err("the disk failed".to_owned());
    cluster.step(leader, Input::RestorePiece { snapshot, number: 0, piece });
    cluster.settle();
    assert!(cluster.nodes[&leader].restore_error.as_deref().unwrap().ends_with("the disk failed"));
}

/// pitfall 45: if a snapshot becomes due while another is being written, it is taken afterwards.
#[test]
fn pitfall_45_a_trigger_during_a_snapshot_is_not_lost() {
    let mut cluster = new_cluster_with(1, |config| config.snapshot_entries = 4);
    let leader = cluster.wait_for_leader();
    cluster.node(leader).set_held(&SNAPSHOT_WORK, true);
    for _ in 0..10 {
        cluster.propose(leader, "a", Time::NEVER);
        cluster.settle();
    }
    let snapshot_index = |cluster: &Cluster| cluster.replica(leader).raft().status().snapshot.index;
    assert_eq!(snapshot_index(&cluster), Index(0), "the first snapshot is still being written");
    let request = cluster.admin_request(leader, |id| Input::SnapshotNow { id });
    cluster.settle();
    assert_eq!(cluster.snapshot_results[&request], Err(SnapshotFailure::InProgress));
    cluster.node(leader).set_held(&SNAPSHOT_WORK, false);
    cluster.settle();
    let applied = cluster.replica(leader).applied();
    assert!(
        applied.0 - snapshot_index(&cluster).0 < 4,
        "the second snapshot must follow immediately"
    );
    cluster.admin_request(leader, |id| Input::SnapshotNow { id });
    cluster.settle();
    assert_eq!(snapshot_index(&cluster), applied);
    let repeated_request = cluster.admin_request(leader, |id| Input::SnapshotNow { id });
    cluster.settle();
    assert_eq!(cluster.snapshot_results[&repeated_request], Err(SnapshotFailure::NothingNew));
}

/// A snapshot is taken only when the entries that it covers are durable. Otherwise there would be a
/// gap in the log after a crash.
#[test]
fn a_snapshot_waits_for_the_disk() {
    let mut cluster = new_cluster(3);
    let leader = cluster.wait_for_leader();
    cluster.node(leader).set_held(&[Hold::Sync], true);
    let proposal = cluster.propose(leader, "a", Time::NEVER);
    cluster.settle();
    assert!(matches!(cluster.proposal_outcomes[&proposal], Outcome::Applied { .. }));
    let request = cluster.admin_request(leader, |id| Input::SnapshotNow { id });
    cluster.settle();
    assert_eq!(cluster.snapshot_results.get(&request), None);
    cluster.node(leader).set_held(&[Hold::Sync], false);
    cluster.settle();
    let snapshot = cluster.snapshot_results[&request].as_ref().unwrap();
    assert_eq!(snapshot.position.index, cluster.replica(leader).applied());
}

/// The request for a snapshot is answered when the mark of the snapshot is durable in the log.
/// Until then, no other snapshot starts.
#[test]
fn a_snapshot_request_is_answered_when_the_mark_is_durable() {
    let mut cluster = new_cluster_with(1, |config| config.snapshot_entries = 1000);
    let leader = cluster.wait_for_leader();
    cluster.propose(leader, "a", Time::NEVER);
    cluster.settle();
    cluster.node(leader).set_held(&SNAPSHOT_WORK, true);
    let request = cluster.admin_request(leader, |id| Input::SnapshotNow { id });
    cluster.settle();
    assert!(cluster.node(leader).is_writing_snapshot());
    cluster.node(leader).set_held(&[Hold::Sync], true);
    cluster.node(leader).set_held(&SNAPSHOT_WORK, false);
    cluster.settle();
    assert_eq!(
        cluster.snapshot_results.get(&request),
        None,
        "answered before the mark was durable"
    );
    let second_request = cluster.admin_request(leader, |id| Input::SnapshotNow { id });
    cluster.settle();
    assert_eq!(cluster.snapshot_results[&second_request], Err(SnapshotFailure::InProgress));
    cluster.node(leader).set_held(&[Hold::Sync], false);
    cluster.settle();
    let snapshot_position = cluster.snapshot_results[&request].as_ref().unwrap().position;
    assert_eq!(cluster.replica(leader).raft().log().snapshot().position, snapshot_position);
}

/// Regression: a snapshot request used to get no answer if a second snapshot was written before the
/// mark of the requested snapshot was synced.
#[test]
fn a_snapshot_request_is_answered_even_if_another_snapshot_follows_soon() {
    let mut cluster = new_cluster_with(1, |config| config.snapshot_entries = 4);
    let leader = cluster.wait_for_leader();
    cluster.propose(leader, "a", Time::NEVER);
    cluster.settle();
    cluster.node(leader).set_held(&SNAPSHOT_WORK, true);
    let request = cluster.admin_request(leader, |id| Input::SnapshotNow { id });
    cluster.settle();
    for _ in 0..4 {
        cluster.propose(leader, "b", Time::NEVER);
        cluster.settle();
    }
    cluster.node(leader).set_held(&[Hold::Sync], true);
    cluster.node(leader).set_held(&SNAPSHOT_WORK, false);
    cluster.settle();
    cluster.node(leader).set_held(&[Hold::Sync], false);
    cluster.settle();
    assert!(cluster.snapshot_results[&request].is_ok());
}

/// A membership change that is already in effect must succeed. Here the test promotes a node that
/// is already a voter, while that node is still restoring the snapshot that holds the membership.
/// Regression: the answer used to be `NotApplied` as soon as the first entry of the new term was
/// applied.
#[test]
fn a_repeated_change_of_the_membership_is_confirmed_while_a_snapshot_is_restored() {
    let mut cluster = new_cluster(1);
    let leader = cluster.wait_for_leader();
    cluster.propose(leader, "a", Time::NEVER);
    cluster.admin_request(leader, |id| Input::SnapshotNow { id });
    cluster.settle();
    cluster.crash(leader);
    cluster.node(leader).set_held(&SNAPSHOT_WORK, true);
    cluster.start(leader);
    cluster.wait_for_leader();
    assert!(cluster.replica(leader).is_restoring());
    let request = cluster.admin_request(leader, |id| Input::ChangeMembership {
        id,
        change: MembershipChange::Promote(leader),
        deadline: Time::NEVER,
    });
    cluster.settle();
    cluster.node(leader).set_held(&SNAPSHOT_WORK, false);
    cluster.settle();
    let snapshot = cluster.replica(leader).raft().status().snapshot;
    assert_eq!(cluster.membership_results[&request], Ok(snapshot));
}

/// A snapshot is not written a second time, even if its mark in the log is synced late.
#[test]
fn a_snapshot_is_not_written_again_while_its_mark_waits_for_the_disk() {
    let mut cluster = new_cluster_with(1, |config| config.snapshot_entries = 4);
    let leader = cluster.wait_for_leader();
    cluster.node(leader).set_held(&SNAPSHOT_WORK, true);
    while !cluster.node(leader).is_writing_snapshot() {
        cluster.propose(leader, "a", Time::NEVER);
        cluster.settle();
    }
    cluster.node(leader).set_held(&[Hold::Sync], true);
    cluster.node(leader).set_held(&SNAPSHOT_WORK, false);
    cluster.settle();
    cluster.node(leader).set_held(&SNAPSHOT_WORK, true);
    cluster.run(SECOND);
    assert!(!cluster.node(leader).is_writing_snapshot());
    let request = cluster.admin_request(leader, |id| Input::SnapshotNow { id });
    cluster.settle();
    assert_eq!(cluster.snapshot_results[&request], Err(SnapshotFailure::NothingNew));
}

#[test]
fn a_failed_snapshot_is_tried_again_later() {
    let mut cluster = new_cluster_with(1, |config| config.snapshot_entries = 4);
    let leader = cluster.wait_for_leader();
    cluster.node(leader).set_held(&SNAPSHOT_WORK, true);
    for _ in 0..4 {
        cluster.propose(leader, "a", Time::NEVER);
        cluster.settle();
    }
    cluster.node(leader).jobs.clear();
    cluster.step(leader, Input::SnapshotFailed("no room".to_owned()));
    cluster.propose(leader, "a", Time::NEVER);
    cluster.settle();
    assert!(!cluster.node(leader).is_writing_snapshot(), "the retry must not be immediate");
    cluster.now = cluster.now + SECOND * 60;
    cluster.propose(leader, "a", Time::NEVER);
    cluster.settle();
    assert!(cluster.node(leader).is_writing_snapshot());
}
