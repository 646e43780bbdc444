//! The answers that clients of a replica get. Each test provokes one outcome of a proposal or a
//! read, and checks that the reported outcome matches what happened. `set_held` postpones a kind of
//! work on a node, and `settle` runs all other work without letting time pass.
//!
//! "pitfall N" refers to the table of known Raft bugs in `docs/raft.md`.

use std::time::Duration;

use crate::support::node::Hold;
use crate::support::script::{new_cluster, new_cluster_with};
use crate::support::words::n;
use raft_core::consensus::event::{ProposalRefusal, ReadRefusal, TransferFailure};
use raft_core::proposals::{Outcome, UnknownCause};
use raft_core::replica::Input;
use raft_core::types::{Index, ReadId, Time};

const SECOND: Duration = Duration::from_secs(1);

#[test]
fn an_applied_proposal_gets_the_reply_of_the_state_machine() {
    let mut cluster = new_cluster(3);
    let leader = cluster.wait_for_leader();
    let first = cluster.propose(leader, "a", Time::NEVER);
    let second = cluster.propose(leader, "b", Time::NEVER);
    cluster.settle();
    assert!(matches!(cluster.outcomes[&first], Outcome::Applied { reply: 1, .. }));
    assert!(matches!(cluster.outcomes[&second], Outcome::Applied { reply: 2, .. }));
    cluster.run(SECOND);
    for id in 1..=3 {
        assert_eq!(cluster.applied(n(id)), "a b");
    }
}

/// pitfall 32: a single node applies a command only after its own sync.
#[test]
fn pitfall_32_a_single_node_applies_nothing_before_its_sync() {
    let mut cluster = new_cluster(1);
    let leader = cluster.wait_for_leader();
    cluster.node(leader).set_held(&[Hold::Sync], true);
    let id = cluster.propose(leader, "a", Time::NEVER);
    cluster.run(SECOND);
    assert_eq!(cluster.outcomes.get(&id), None);
    assert_eq!(cluster.applied(leader), "");
    cluster.node(leader).set_held(&[Hold::Sync], false);
    cluster.settle();
    assert!(matches!(cluster.outcomes[&id], Outcome::Applied { reply: 1, .. }));
}

/// pitfall 37: a restarted single node commits and applies its log again, although no answer from a
/// peer ever triggers that.
#[test]
fn pitfall_37_a_restarted_single_node_applies_its_log_again() {
    let mut cluster = new_cluster(1);
    let leader = cluster.wait_for_leader();
    cluster.propose(leader, "a", Time::NEVER);
    cluster.propose(leader, "b", Time::NEVER);
    cluster.settle();
    cluster.crash(leader);
    cluster.start(leader);
    assert_eq!(cluster.wait_for_leader(), leader);
    assert_eq!(cluster.applied(leader), "a b");
}

#[test]
fn a_follower_refuses_and_names_the_leader() {
    let mut cluster = new_cluster(3);
    let leader = cluster.wait_for_leader();
    cluster.run(SECOND);
    let follower = (1..=3).map(n).find(|id| *id != leader).unwrap();
    let id = cluster.propose(follower, "a", Time::NEVER);
    cluster.settle();
    let refusal = ProposalRefusal::NotLeader { leader: Some(leader) };
    assert_eq!(cluster.outcomes[&id], Outcome::Refused(refusal));
}

#[test]
fn an_expired_proposal_is_refused_if_not_yet_appended_and_unknown_otherwise() {
    let mut cluster = new_cluster(3);
    let leader = cluster.wait_for_leader();
    let late = cluster.propose(leader, "late", cluster.now);
    cluster.isolate(leader);
    let deadline = cluster.now + Duration::from_millis(50);
    let in_the_log = cluster.propose(leader, "in", deadline);
    cluster.settle();
    assert_eq!(cluster.outcomes[&late], Outcome::Refused(ProposalRefusal::Deadline));
    assert_eq!(cluster.outcomes.get(&in_the_log), None);
    assert!(cluster.replica(leader).deadline() <= deadline, "the leader must wake up in time");
    cluster.run(Duration::from_millis(60));
    assert_eq!(cluster.outcomes[&in_the_log], Outcome::Unknown(UnknownCause::Deadline));
    cluster.run(SECOND);
    assert!(!(1..=3).any(|id| cluster.applied(n(id)).contains("late")));
}

/// When a leader steps down, its proposals stay pending, because the next leader may commit them.
#[test]
fn a_proposal_of_a_deposed_leader_is_committed_by_the_next_leader() {
    let mut cluster = new_cluster(3);
    let leader = cluster.wait_for_leader();
    let others: Vec<_> = (1..=3).map(n).filter(|id| *id != leader).collect();
    // The followers get the entry, but their answers are lost.
    for other in &others {
        cluster.cut.insert((*other, leader));
    }
    let id = cluster.propose(leader, "a", Time::NEVER);
    cluster.settle();
    cluster.isolate(leader);
    let next_leader = cluster.wait_for_leader();
    assert_ne!(next_leader, leader);
    cluster.run(SECOND);
    assert_eq!(cluster.outcomes.get(&id), None, "the outcome must still be open");
    cluster.cut.clear();
    cluster.run(SECOND);
    assert!(matches!(cluster.outcomes[&id], Outcome::Applied { reply: 1, .. }));
    assert_eq!(cluster.applied(leader), "a");
}

/// A proposal is reported as `NotApplied` when another entry is committed at its index.
#[test]
fn an_overwritten_proposal_is_reported_as_not_applied() {
    let mut cluster = new_cluster(3);
    let leader = cluster.wait_for_leader();
    cluster.run(SECOND);
    cluster.isolate(leader);
    let lost = cluster.propose(leader, "lost", Time::NEVER);
    cluster.settle();
    let next_leader = cluster.wait_for_leader();
    let kept = cluster.propose(next_leader, "kept", Time::NEVER);
    cluster.run(SECOND);
    assert!(matches!(cluster.outcomes[&kept], Outcome::Applied { .. }));
    assert_eq!(cluster.outcomes.get(&lost), None, "the old leader cannot know this yet");
    cluster.cut.clear();
    cluster.run(SECOND);
    assert_eq!(cluster.outcomes[&lost], Outcome::NotApplied);
    assert_eq!(cluster.applied(leader), "kept");
}

/// If the old leader gets a snapshot instead of the entries, it cannot know whether its own entry
/// was the one that was committed at that index.
#[test]
fn a_proposal_covered_by_a_received_snapshot_is_unknown() {
    let mut cluster = new_cluster_with(3, |config| config.retained_bytes_min = 0);
    let leader = cluster.wait_for_leader();
    cluster.run(SECOND);
    cluster.isolate(leader);
    let lost = cluster.propose(leader, "lost", Time::NEVER);
    cluster.settle();
    let next_leader = cluster.wait_for_leader();
    for command in ["a", "b", "c"] {
        cluster.propose(next_leader, command, Time::NEVER);
    }
    cluster.run(SECOND);
    let request = cluster.admin_request(next_leader, |id| Input::SnapshotNow { id });
    cluster.settle();
    assert!(cluster.snapshots_taken[&request].is_ok());
    assert_eq!(cluster.outcomes.get(&lost), None);
    cluster.cut.clear();
    cluster.run(SECOND);
    assert_eq!(cluster.outcomes[&lost], Outcome::Unknown(UnknownCause::CoveredBySnapshot));
    assert_eq!(cluster.applied(leader), "a b c");
}

/// The old leader receives a snapshot that ends with an entry of a later term, so the old leader's
/// proposals at indexes above the snapshot can never be committed. Regression: they used to stay
/// pending until the next entry arrived, which might never happen.
#[test]
fn a_proposal_above_a_received_snapshot_was_not_applied() {
    let mut cluster = new_cluster_with(3, |config| config.retained_bytes_min = 0);
    let leader = cluster.wait_for_leader();
    cluster.run(SECOND);
    cluster.isolate(leader);
    let lost = [(); 9].map(|()| cluster.propose(leader, "lost", Time::NEVER));
    cluster.settle();
    let next_leader = cluster.wait_for_leader();
    cluster.propose(next_leader, "a", Time::NEVER);
    cluster.run(SECOND);
    cluster.admin_request(next_leader, |id| Input::SnapshotNow { id });
    cluster.settle();
    cluster.cut.clear();
    cluster.run(SECOND);
    let covered = Outcome::Unknown(UnknownCause::CoveredBySnapshot);
    assert_eq!(cluster.outcomes.get(&lost[0]), Some(&covered));
    assert_eq!(cluster.outcomes.get(&lost[8]), Some(&Outcome::NotApplied));
}

/// pitfall 50: after a disk failure, a replica acknowledges nothing and sends no messages.
#[test]
fn pitfall_50_a_failed_disk_ends_the_replica() {
    let mut cluster = new_cluster(3);
    let leader = cluster.wait_for_leader();
    cluster.node(leader).set_held(&[Hold::Sync], true);
    let id = cluster.propose(leader, "a", Time::NEVER);
    let read = cluster.read(leader, Time::NEVER);
    // Output that `take_work` has not collected before the failure is dropped as well.
    cluster.node(leader).set_held(&[Hold::Effects], true);
    cluster.propose(leader, "not taken", Time::NEVER);
    cluster.step(leader, Input::Failed);
    let now = cluster.now + SECOND;
    let replica = cluster.node(leader).replica.as_mut().unwrap();
    let work = replica.take_work();
    assert_eq!(work.answers.len(), 2);
    let unknown = Outcome::Unknown(UnknownCause::Failed);
    assert!(work.answers.iter().all(|(_, outcome)| *outcome == unknown));
    assert!(work.answers.iter().any(|(proposal, _)| proposal.0 == id));
    assert_eq!(work.reads, [(ReadId(read), Err(ReadRefusal::Stopped))]);
    assert!(
        work.send.is_empty() && work.write.is_none(),
        "a failed replica must not send or write"
    );
    replica.step(now, Input::Wake);
    let later = replica.take_work();
    assert!(later.send.is_empty() && later.write.is_none() && replica.has_ended());
    assert_eq!(replica.deadline(), Time::NEVER);
    cluster.node(leader).set_held(&[Hold::Effects], false);
    let after = cluster.propose(leader, "b", Time::NEVER);
    cluster.settle();
    assert_eq!(cluster.outcomes[&after], Outcome::Refused(ProposalRefusal::Stopped));
}

#[test]
fn with_a_full_disk_proposals_are_refused_and_reads_work() {
    let mut cluster = new_cluster(1);
    let leader = cluster.wait_for_leader();
    cluster.step(leader, Input::DiskHasRoom(false));
    let refused = cluster.propose(leader, "a", Time::NEVER);
    let read = cluster.read(leader, Time::NEVER);
    cluster.settle();
    assert_eq!(cluster.outcomes[&refused], Outcome::Refused(ProposalRefusal::NoSpace));
    assert!(cluster.reads[&read].is_ok());
    cluster.step(leader, Input::DiskHasRoom(true));
    let accepted = cluster.propose(leader, "b", Time::NEVER);
    cluster.settle();
    assert!(matches!(cluster.outcomes[&accepted], Outcome::Applied { .. }));
}

/// pitfall 38: the number of pending proposals is limited (here to 1000), so they cannot pile up on
/// a leader that reaches no majority.
#[test]
fn pitfall_38_waiting_proposals_are_bounded() {
    let mut cluster = new_cluster(3);
    let leader = cluster.wait_for_leader();
    cluster.isolate(leader);
    let ids: Vec<u64> = (0..1001).map(|_| cluster.propose(leader, "a", Time::NEVER)).collect();
    cluster.settle();
    assert_eq!(cluster.outcomes[&ids[1000]], Outcome::Refused(ProposalRefusal::Busy));
    assert_eq!(cluster.outcomes.len(), 1);
    assert_eq!(cluster.replica(leader).pending_counts().0, 1000);
}

#[test]
fn a_stop_makes_pending_proposals_unknown() {
    let mut cluster = new_cluster(3);
    let leader = cluster.wait_for_leader();
    cluster.isolate(leader);
    let id = cluster.propose(leader, "a", Time::NEVER);
    let read = cluster.read(leader, Time::NEVER);
    cluster.settle();
    cluster.step(leader, Input::Stop);
    cluster.settle();
    assert_eq!(cluster.outcomes[&id], Outcome::Unknown(UnknownCause::Stopped));
    assert_eq!(cluster.reads[&read], Err(ReadRefusal::Stopped));
}

#[test]
fn a_read_sees_every_write_acknowledged_before_it_on_any_node() {
    let mut cluster = new_cluster(3);
    let leader = cluster.wait_for_leader();
    cluster.run(SECOND);
    for (round, command) in ["a", "b", "c"].into_iter().enumerate() {
        let write = cluster.propose(leader, command, Time::NEVER);
        cluster.settle();
        assert!(matches!(cluster.outcomes[&write], Outcome::Applied { .. }));
        for id in 1..=3 {
            let read = cluster.read(n(id), Time::NEVER);
            cluster.settle();
            assert!(cluster.reads[&read].is_ok_and(|index| index > Index(round as u64 + 1)));
            assert!(round < cluster.commands_seen[&read], "n{id} answered from an old state");
        }
    }
}

/// pitfall 53: a leader without a majority does not answer reads. The reads fail at their deadline
/// or when the leader steps down.
#[test]
fn pitfall_53_a_read_without_a_quorum_is_never_answered_from_the_state() {
    let mut cluster = new_cluster(3);
    let leader = cluster.wait_for_leader();
    cluster.isolate(leader);
    let deadline = cluster.now + Duration::from_millis(100);
    let read = cluster.read(leader, deadline);
    let without_deadline = cluster.read(leader, Time::NEVER);
    cluster.run(Duration::from_millis(90));
    assert_eq!(cluster.reads.get(&read), None);
    cluster.run(Duration::from_millis(20));
    assert_eq!(cluster.reads[&read], Err(ReadRefusal::Deadline));
    cluster.run(SECOND * 2);
    assert_eq!(cluster.reads[&without_deadline], Err(ReadRefusal::NotLeader { leader: None }));
}

#[test]
fn a_read_past_its_deadline_is_refused() {
    let mut cluster = new_cluster(1);
    let leader = cluster.wait_for_leader();
    let late = cluster.read(leader, cluster.now);
    cluster.settle();
    assert_eq!(cluster.reads[&late], Err(ReadRefusal::Deadline));
}

/// pitfall 57: only one leadership transfer can be in progress, and it ends after a timeout.
#[test]
fn pitfall_57_only_one_transfer_runs_and_it_times_out() {
    let mut cluster = new_cluster(3);
    let leader = cluster.wait_for_leader();
    cluster.run(SECOND);
    let to = (1..=3).map(n).find(|id| *id != leader).unwrap();
    cluster.cut.insert((leader, to));
    let first = cluster.admin_request(leader, |id| Input::Transfer { id, to: Some(to) });
    let second = cluster.admin_request(leader, |id| Input::Transfer { id, to: None });
    cluster.settle();
    assert_eq!(cluster.transfers[&second], Err(TransferFailure::InProgress));
    assert_eq!(cluster.transfers.get(&first), None);
    cluster.run(SECOND);
    assert_eq!(cluster.transfers[&first], Err(TransferFailure::TimedOut));
    cluster.cut.clear();
    cluster.run(SECOND);
    let leader = cluster.wait_for_leader();
    let to = (1..=3).map(n).find(|id| *id != leader).unwrap();
    let third = cluster.admin_request(leader, |id| Input::Transfer { id, to: Some(to) });
    cluster.run(SECOND);
    assert_eq!(cluster.transfers[&third], Ok(to));
    assert_eq!(cluster.wait_for_leader(), to);
}
