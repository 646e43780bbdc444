//! The answers that clients of a replica get. Each test provokes one outcome of a proposal or a
//! read, and checks that the reported outcome matches what happened. `set_held` postpones a kind of
//! work on a node, and `settle` runs all other work without letting time pass. `n(1)` is the id of
//! node 1. The state machine replies to each command with the number of commands applied so far.
//!
//! "pitfall N" refers to the table of known Raft bugs in `docs/raft.md`.

use std::time::Duration;

use crate::support::node::Hold;
use crate::support::parse::n;
use crate::support::story::{new_cluster, new_cluster_with};
use raft_core::consensus::event::{ProposalRefusal, ReadRefusal, TransferFailure};
use raft_core::proposals::{Outcome, UnknownOutcomeCause};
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
    assert!(matches!(cluster.proposal_outcomes[&first], Outcome::Applied { reply: 1, .. }));
    assert!(matches!(cluster.proposal_outcomes[&second], Outcome::Applied { reply: 2, .. }));
    cluster.run(SECOND);
    for id in 1..=3 {
        assert_eq!(cluster.applied_commands_text(n(id)), "a b");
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
    assert_eq!(cluster.proposal_outcomes.get(&id), None);
    assert_eq!(cluster.applied_commands_text(leader), "");
    cluster.node(leader).set_held(&[Hold::Sync], false);
    cluster.settle();
    assert!(matches!(cluster.proposal_outcomes[&id], Outcome::Applied { reply: 1, .. }));
}

/// pitfall 37: a restarted single node commits and applies its log again. It must do so on its own,
/// because it has no peers whose answers could advance the commit index.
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
    assert_eq!(cluster.applied_commands_text(leader), "a b");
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
    assert_eq!(cluster.proposal_outcomes[&id], Outcome::Refused(refusal));
}

#[test]
fn an_expired_proposal_is_refused_if_not_yet_appended_and_unknown_otherwise() {
    let mut cluster = new_cluster(3);
    let leader = cluster.wait_for_leader();
    let expired_proposal = cluster.propose(leader, "late", cluster.now);
    cluster.isolate(leader);
    let deadline = cluster.now + Duration::from_millis(50);
    let appended_proposal = cluster.propose(leader, "in", deadline);
    cluster.settle();
    assert_eq!(
        cluster.proposal_outcomes[&expired_proposal],
        Outcome::Refused(ProposalRefusal::Deadline)
    );
    assert_eq!(cluster.proposal_outcomes.get(&appended_proposal), None);
    assert!(cluster.replica(leader).deadline() <= deadline, "the leader must wake up in time");
    cluster.run(Duration::from_millis(60));
    assert_eq!(
        cluster.proposal_outcomes[&appended_proposal],
        Outcome::Unknown(UnknownOutcomeCause::Deadline)
    );
    cluster.run(SECOND);
    assert!(!(1..=3).any(|id| cluster.applied_commands_text(n(id)).contains("late")));
}

/// When a leader steps down, its proposals stay pending, because the next leader may commit them.
#[test]
fn a_proposal_of_a_deposed_leader_is_committed_by_the_next_leader() {
    let mut cluster = new_cluster(3);
    let leader = cluster.wait_for_leader();
    let others: Vec<_> = (1..=3).map(n).filter(|id| *id != leader).collect();
    // The followers get the entry, but their answers are lost.
    for other in &others {
        cluster.cut_links.insert((*other, leader));
    }
    let id = cluster.propose(leader, "a", Time::NEVER);
    cluster.settle();
    cluster.isolate(leader);
    let next_leader = cluster.wait_for_leader();
    assert_ne!(next_leader, leader);
    cluster.run(SECOND);
    assert_eq!(cluster.proposal_outcomes.get(&id), None, "the outcome must still be open");
    cluster.cut_links.clear();
    cluster.run(SECOND);
    assert!(matches!(cluster.proposal_outcomes[&id], Outcome::Applied { reply: 1, .. }));
    assert_eq!(cluster.applied_commands_text(leader), "a");
}

/// A proposal is reported as `NotApplied` when another entry is committed at its index.
#[test]
fn an_overwritten_proposal_is_reported_as_not_applied() {
    let mut cluster = new_cluster(3);
    let leader = cluster.wait_for_leader();
    cluster.run(SECOND);
    cluster.isolate(leader);
    let lost_proposal = cluster.propose(leader, "lost", Time::NEVER);
    cluster.settle();
    let next_leader = cluster.wait_for_leader();
    let kept_proposal = cluster.propose(next_leader, "kept", Time::NEVER);
    cluster.run(SECOND);
    assert!(matches!(cluster.proposal_outcomes[&kept_proposal], Outcome::Applied { .. }));
    assert_eq!(
        cluster.proposal_outcomes.get(&lost_proposal),
        None,
        "the old leader cannot know the outcome yet"
    );
    cluster.cut_links.clear();
    cluster.run(SECOND);
    assert_eq!(cluster.proposal_outcomes[&lost_proposal], Outcome::NotApplied);
    assert_eq!(cluster.applied_commands_text(leader), "kept");
}

/// If the old leader gets a snapshot instead of the entries, it cannot know whether its own entry
/// or another leader's entry was committed at the proposal's index.
#[test]
fn a_proposal_covered_by_a_received_snapshot_is_unknown() {
    let mut cluster = new_cluster_with(3, |config| config.retained_bytes_min = 0);
    let leader = cluster.wait_for_leader();
    cluster.run(SECOND);
    cluster.isolate(leader);
    let lost_proposal = cluster.propose(leader, "lost", Time::NEVER);
    cluster.settle();
    let next_leader = cluster.wait_for_leader();
    for command in ["a", "b", "c"] {
        cluster.propose(next_leader, command, Time::NEVER);
    }
    cluster.run(SECOND);
    let request = cluster.admin_request(next_leader, |id| Input::SnapshotNow { id });
    cluster.settle();
    assert!(cluster.snapshot_results[&request].is_ok());
    assert_eq!(cluster.proposal_outcomes.get(&lost_proposal), None);
    cluster.cut_links.clear();
    cluster.run(SECOND);
    assert_eq!(
        cluster.proposal_outcomes[&lost_proposal],
        Outcome::Unknown(UnknownOutcomeCause::CoveredBySnapshot)
    );
    assert_eq!(cluster.applied_commands_text(leader), "a b c");
}

/// An old leader receives a snapshot that ends with an entry of a later term. Its own proposals at
/// indexes above the snapshot must be reported as `NotApplied`. They can never be committed,
/// because they have an older term, and terms never decrease along a log.
///
/// Regression: those proposals used to stay pending until the next entry arrived, which might never
/// happen.
#[test]
fn a_proposal_above_a_received_snapshot_was_not_applied() {
    let mut cluster = new_cluster_with(3, |config| config.retained_bytes_min = 0);
    let leader = cluster.wait_for_leader();
    cluster.run(SECOND);
    cluster.isolate(leader);
    let lost_proposals = [(); 9].map(|()| cluster.propose(leader, "lost", Time::NEVER));
    cluster.settle();
    let next_leader = cluster.wait_for_leader();
    cluster.propose(next_leader, "a", Time::NEVER);
    cluster.run(SECOND);
    cluster.admin_request(next_leader, |id| Input::SnapshotNow { id });
    cluster.settle();
    cluster.cut_links.clear();
    cluster.run(SECOND);
    let covered_by_snapshot = Outcome::Unknown(UnknownOutcomeCause::CoveredBySnapshot);
    assert_eq!(cluster.proposal_outcomes.get(&lost_proposals[0]), Some(&covered_by_snapshot));
    assert_eq!(cluster.proposal_outcomes.get(&lost_proposals[8]), Some(&Outcome::NotApplied));
}

/// pitfall 50: after a disk failure, a replica acknowledges nothing and sends no messages.
#[test]
fn pitfall_50_a_failed_disk_ends_the_replica() {
    let mut cluster = new_cluster(3);
    let leader = cluster.wait_for_leader();
    cluster.node(leader).set_held(&[Hold::Sync], true);
    let id = cluster.propose(leader, "a", Time::NEVER);
    let read = cluster.read(leader, Time::NEVER);
    // Queue up messages and a write that `take_work` has not collected yet. The failure must drop
    // these too.
    cluster.node(leader).set_held(&[Hold::Effects], true);
    cluster.propose(leader, "not taken", Time::NEVER);
    cluster.step(leader, Input::Failed);
    let now = cluster.now + SECOND;
    let replica = cluster.node(leader).replica.as_mut().unwrap();
    let work = replica.take_work();
    assert_eq!(work.proposal_outcomes.len(), 2);
    let unknown = Outcome::Unknown(UnknownOutcomeCause::Failed);
    assert!(work.proposal_outcomes.iter().all(|(_, outcome)| *outcome == unknown));
    assert!(work.proposal_outcomes.iter().any(|(proposal, _)| proposal.0 == id));
    assert_eq!(work.read_results, [(ReadId(read), Err(ReadRefusal::Stopped))]);
    assert!(
        work.send.is_empty() && work.write.is_none(),
        "a failed replica must not send or write"
    );
    replica.step(now, Input::Wake);
    let later_work = replica.take_work();
    assert!(later_work.send.is_empty() && later_work.write.is_none() && replica.has_ended());
    assert_eq!(replica.deadline(), Time::NEVER);
    cluster.node(leader).set_held(&[Hold::Effects], false);
    let proposal_after_failure = cluster.propose(leader, "b", Time::NEVER);
    cluster.settle();
    assert_eq!(
        cluster.proposal_outcomes[&proposal_after_failure],
        Outcome::Refused(ProposalRefusal::Stopped)
    );
}

#[test]
fn with_a_full_disk_proposals_are_refused_and_reads_work() {
    let mut cluster = new_cluster(1);
    let leader = cluster.wait_for_leader();
    cluster.step(leader, Input::DiskHasRoom(false));
    let refused_proposal = cluster.propose(leader, "a", Time::NEVER);
    let read = cluster.read(leader, Time::NEVER);
    cluster.settle();
    assert_eq!(
        cluster.proposal_outcomes[&refused_proposal],
        Outcome::Refused(ProposalRefusal::NoSpace)
    );
    assert!(cluster.read_results[&read].is_ok());
    cluster.step(leader, Input::DiskHasRoom(true));
    let accepted_proposal = cluster.propose(leader, "b", Time::NEVER);
    cluster.settle();
    assert!(matches!(cluster.proposal_outcomes[&accepted_proposal], Outcome::Applied { .. }));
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
    assert_eq!(cluster.proposal_outcomes[&ids[1000]], Outcome::Refused(ProposalRefusal::Busy));
    assert_eq!(cluster.proposal_outcomes.len(), 1);
    assert_eq!(cluster.replica(leader).pending_counts().0, 1000);
}

#[test]
fn pending_proposals_have_an_unknown_outcome_after_a_stop() {
    let mut cluster = new_cluster(3);
    let leader = cluster.wait_for_leader();
    cluster.isolate(leader);
    let id = cluster.propose(leader, "a", Time::NEVER);
    let read = cluster.read(leader, Time::NEVER);
    cluster.settle();
    cluster.step(leader, Input::Stop);
    cluster.settle();
    assert_eq!(cluster.proposal_outcomes[&id], Outcome::Unknown(UnknownOutcomeCause::Stopped));
    assert_eq!(cluster.read_results[&read], Err(ReadRefusal::Stopped));
}

#[test]
fn a_read_sees_every_write_acknowledged_before_it_on_any_node() {
    let mut cluster = new_cluster(3);
    let leader = cluster.wait_for_leader();
    cluster.run(SECOND);
    for (round, command) in ["a", "b", "c"].into_iter().enumerate() {
        let write = cluster.propose(leader, command, Time::NEVER);
        cluster.settle();
        assert!(matches!(cluster.proposal_outcomes[&write], Outcome::Applied { .. }));
        for id in 1..=3 {
            let read = cluster.read(n(id), Time::NEVER);
            cluster.settle();
            assert!(cluster.read_results[&read].is_ok_and(|index| index > Index(round as u64 + 1)));
            assert!(
                round < cluster.command_count_at_read[&read],
                "n{id} answered from an old state"
            );
        }
    }
}

/// pitfall 53: a leader without a majority does not answer reads. The reads fail at their deadline
/// or when the leader steps down.
#[test]
fn pitfall_53_a_leader_without_a_quorum_refuses_reads() {
    let mut cluster = new_cluster(3);
    let leader = cluster.wait_for_leader();
    cluster.isolate(leader);
    let deadline = cluster.now + Duration::from_millis(100);
    let read = cluster.read(leader, deadline);
    let read_without_deadline = cluster.read(leader, Time::NEVER);
    cluster.run(Duration::from_millis(90));
    assert_eq!(cluster.read_results.get(&read), None);
    cluster.run(Duration::from_millis(20));
    assert_eq!(cluster.read_results[&read], Err(ReadRefusal::Deadline));
    cluster.run(SECOND * 2);
    assert_eq!(
        cluster.read_results[&read_without_deadline],
        Err(ReadRefusal::NotLeader { leader: None })
    );
}

#[test]
fn a_read_past_its_deadline_is_refused() {
    let mut cluster = new_cluster(1);
    let leader = cluster.wait_for_leader();
    let expired_read = cluster.read(leader, cluster.now);
    cluster.settle();
    assert_eq!(cluster.read_results[&expired_read], Err(ReadRefusal::Deadline));
}

/// pitfall 57: only one leadership transfer can be in progress, and it ends after a timeout.
#[test]
fn pitfall_57_only_one_transfer_runs_and_it_times_out() {
    let mut cluster = new_cluster(3);
    let leader = cluster.wait_for_leader();
    cluster.run(SECOND);
    let target = (1..=3).map(n).find(|id| *id != leader).unwrap();
    cluster.cut_links.insert((leader, target));
    let first = cluster.admin_request(leader, |id| Input::Transfer { id, to: Some(target) });
    let second = cluster.admin_request(leader, |id| Input::Transfer { id, to: None });
    cluster.settle();
    assert_eq!(cluster.transfer_results[&second], Err(TransferFailure::InProgress));
    assert_eq!(cluster.transfer_results.get(&first), None);
    cluster.run(SECOND);
    assert_eq!(cluster.transfer_results[&first], Err(TransferFailure::TimedOut));
    cluster.cut_links.clear();
    cluster.run(SECOND);
    let leader = cluster.wait_for_leader();
    let target = (1..=3).map(n).find(|id| *id != leader).unwrap();
    let third = cluster.admin_request(leader, |id| Input::Transfer { id, to: Some(target) });
    cluster.run(SECOND);
    assert_eq!(cluster.transfer_results[&third], Ok(target));
    assert_eq!(cluster.wait_for_leader(), target);
}
