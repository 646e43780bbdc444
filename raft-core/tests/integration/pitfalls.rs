//! Tests for bugs that other Raft systems had. Each test fails if our protection against the bug is
//! removed. The numbers are those of the table in `docs/raft.md`. Tests in other files have them in
//! their names too.
//!
//! A `Story` is a scripted test of a simulated cluster; `support/story.rs` lists its commands.
//! `story.deliver_forged(from, to, term, body)` delivers a hand-made message. `5@2` is the entry at
//! index 5 with term 2, and `at(5, 2)` is its position. `n1@2` is node 1 in term 2.
//!
//! The most common commands are:
//! - `node 1 log=1,1,2 at 3 voters 1 2` creates node 1 with three entries, of the terms 1, 1 and 2.
//!   Entry 3 is a membership with the voters 1 and 2.
//! - `lead 1` elects node 1. `put 1 a` proposes the command `a` to node 1. `remove 1 3` asks node 1
//!   to remove node 3.
//! - `settle` delivers all messages and syncs all writes. `run 1s` also lets time pass.
//! - `hold append` keeps appends in transit until `free`. `hold-sync 1` delays the syncs of node 1.
//! - `cut 1` isolates node 1 until `heal`. `cut 1 2` cuts only the link between two nodes.
//! - `deliver append` delivers the appends in transit, and `drop append` loses them. `copy append`
//!   delivers duplicates of them. `wire` prints all messages in transit.
//! - `campaign 1` makes node 1 start an election. `tick 1s` lets time pass, but delivers nothing.
//! - `sync 1` syncs all waiting writes of node 1, and `sync 1 one` only the oldest.
//! - Syncs and background jobs (such as restoring a snapshot) normally run after each command.
//!   `slow` turns that off. `work 1` then runs the oldest job of node 1.
//!
//! `voters(&[1, 2], &[], &[])` builds a membership with the voters 1 and 2. `story.voters(1)` lists
//! the voters in the membership of node 1.

use std::fs;
use std::path::Path;

use crate::support::cluster::Cluster;
use crate::support::parse::{at, membership_of};
use crate::support::story::Story;
use bytes::Bytes;
use raft_core::consensus::event::{MembershipRefusal, ProposalRefusal, RoleName, TransferFailure};
use raft_core::membership::Membership;
use raft_core::message::{AppendResult, Body};
use raft_core::proposals::Outcome;
use raft_core::replica::MembershipFailure;
use raft_core::types::{Entry, Index, LogPosition, NodeId, Payload, Term};
use raft_core::write::SnapshotMeta;

/// The same entry that the story command `node .. log=` creates at this position.
fn entry(index: u64, term: u64) -> Entry {
    let payload = Payload::Command(Bytes::from(format!("c{index}.{term}")));
    Entry { position: at(index, term), payload }
}

fn append(prev: (u64, u64), entries: Vec<Entry>, commit: u64) -> Body {
    Body::Append { prev: at(prev.0, prev.1), entries, commit: Index(commit) }
}

/// A story with only node 1, created by the story command `node 1 <arguments>`. The tests forge the
/// messages of its peers.
fn follower_story(arguments: &str) -> Story {
    Story::from_commands(&format!("node 1 {arguments}"))
}

/// pitfall 1: a new leader changes the membership only after an entry of its own term is committed.
/// Otherwise two successive leaders could each start a change, and the two new memberships could
/// have disjoint majorities that commit different entries.
#[test]
fn pitfall_1_a_leader_first_commits_an_entry_of_its_own() {
    let mut story =
        Story::from_commands("cluster 4\nlead 1\nsettle\nhold append\nlead 2\nremove 2 1");
    let refused = MembershipFailure::Refused(MembershipRefusal::NotReady);
    assert!(story.cluster.membership_results.values().eq([&Err(refused)]));
    story.run("free\nsettle\nremove 2 1\nrun 1s");
    assert_eq!(story.voters(2), [2, 3, 4]);
}

/// pitfall 7: if the leader crashes during a joint membership (old and new voters together), the
/// next leader completes the change.
#[test]
fn pitfall_7_the_next_leader_leaves_a_joint_membership() {
    let mut story = Story::from_commands("cluster 4\nlead 1\nhold append\nremove 1 4");
    story.run("deliver append\nsettle\ndrop append\ncrash 1\nfree");
    assert!(story.status(2).membership.is_joint());
    story.run("run 2s\nrestart 1\nrun 1s");
    for node in [1, 2, 3] {
        assert!(!story.status(node).membership.is_joint());
        assert_eq!(story.voters(node), [1, 2, 3]);
    }
}

/// pitfall 8: the leader appends only one entry to end a joint membership, however long that entry
/// takes to commit.
#[test]
fn pitfall_8_only_one_entry_ends_a_joint_membership() {
    let mut story =
        Story::from_commands("cluster 3\nlead 1\nhold append\nremove 1 3\ndeliver append\nsettle");
    let last = story.status(1).last_entry;
    assert!(!story.status(1).membership.is_joint());
    story.run("run 300ms");
    assert_eq!(story.status(1).last_entry, last);
    story.run("free\nrun 300ms");
    assert_eq!((story.status(1).last_entry, story.voters(2)), (last, vec![1, 2]));
}

/// pitfall 10: a removed leader stops sending heartbeats, and another one is elected.
#[test]
fn pitfall_10_a_removed_leader_stops_leading() {
    let story = Story::from_commands("cluster 3\nlead 1\nremove 1 1\nrun 800ms");
    assert!(!story.leads(1) && story.status(1).is_removed);
    assert!(story.leads(2) || story.leads(3));
    // Even if it cannot reach a successor, the removed leader eventually steps down.
    let mut story = Story::from_commands("cluster 3\nlead 1\nremove 1 1\nsettle\ncut 1\nrun 1s");
    assert!(!story.leads(1));
    story.run("heal\nrun 1s");
    assert!(story.leads(2) || story.leads(3));
}

/// pitfall 11: a leader that is not a voter in the new membership keeps leading until that
/// membership is committed.
#[test]
fn pitfall_11_a_removed_leader_commits_its_removal() {
    let mut story =
        Story::from_commands("cluster 3\nlead 1\nhold append\nremove 1 1\ndeliver append\nsettle");
    assert_eq!(story.voters(1), [2, 3]);
    assert!(story.leads(1), "n1 must lead until its removal is committed");
    story.run("run 300ms");
    assert!(story.leads(1));
    story.run("free\nrun 1s");
    assert_eq!(story.voters(2), [2, 3]);
    assert!(!story.leads(1) && (story.leads(2) || story.leads(3)));
}

/// pitfall 2: a node uses the newest membership in its log, even if it is not applied.
#[test]
fn pitfall_2_an_unapplied_membership_is_in_force() {
    let mut story = Story::from_commands(
        "voters 1 2 3\nnode 1 log=1,1 at 2 voters 1 2 3 4 5\nnode 2 log=1,1 at 2 voters 1 2 3 4 5",
    );
    story.run("campaign 1\nsettle");
    assert_eq!(story.status(1).applied, Index(0));
    assert!(
        !story.leads(1),
        "two votes are a majority of the old three voters, but not of the new five"
    );
}

/// pitfall 3: if a membership is removed from the log, the previous membership is in force again.
#[test]
fn pitfall_3_truncation_reverts_the_membership() {
    let mut story = follower_story("log=1,2 at 2 voters 1 2 3 4 5");
    assert_eq!(story.voters(1), [1, 2, 3, 4, 5]);
    story.deliver_forged(2, 1, 3, append((1, 1), vec![entry(2, 3)], 0));
    assert_eq!(story.voters(1), [1, 2, 3]);
}

/// pitfall 4: if a truncation removes two memberships from the log, the node goes back to the
/// membership before those two. This also works after a restart.
#[test]
fn pitfall_4_two_memberships_are_truncated_at_once() {
    let mut story =
        follower_story("log=1,2,2 at 2 voters 1 2 3 4 outgoing 1 2 3 at 3 voters 1 2 3 4");
    story.run("crash 1\nrestart 1");
    assert_eq!(story.voters(1), [1, 2, 3, 4]);
    story.deliver_forged(2, 1, 3, append((1, 1), vec![entry(2, 3)], 0));
    assert_eq!(story.voters(1), [1, 2, 3]);
    assert!(!story.status(1).membership.is_joint());
}

/// pitfall 5: a snapshot stores the membership that was in force at its last entry, not a newer,
/// uncommitted one.
#[test]
fn pitfall_5_snapshot_holds_the_membership_of_its_index() {
    let mut story = follower_story("log=1,1,1 at 3 voters 1 2 3 4 5");
    let expected_position = at(2, 1);
    assume_committed(&mut story, 2);
    story.deliver_forged(2, 1, 1, append((1, 1), vec![entry(2, 1)], 2));
    assert_eq!(story.voters(1), [1, 2, 3, 4, 5], "the newest membership must be in force");
    let raft = story.cluster.replica(NodeId(1)).raft();
    let (position, membership) = raft.snapshot_point().expect("two entries are applied");
    assert_eq!(position, expected_position);
    assert_eq!(membership, membership_of(&[1, 2, 3], &[], &[]));
}

/// pitfall 6: an uncommitted membership in the log is still in force after a restart.
#[test]
fn pitfall_6_restart_keeps_an_uncommitted_membership() {
    let mut story = follower_story("log=1,1 at 2 voters 1 2 3 4 5");
    story.run("crash 1\nrestart 1");
    assert_eq!(story.voters(1), [1, 2, 3, 4, 5]);
}

/// pitfall 12: a node votes even if it is not a member of the newest membership in its log, because
/// the candidate may have a newer membership that includes the node.
#[test]
fn pitfall_12_a_node_outside_its_own_membership_votes() {
    let mut story = Story::from_commands("voters 2 3\nnode 1 log=1 term=1");
    let output =
        story.deliver_forged(2, 1, 2, Body::RequestVote { last: at(1, 1), is_transfer: false });
    assert!(output.contains("n1@2 -> n2 vote granted"), "{output}");
}

/// pitfall 13: a candidate needs a majority of its newest membership, even if that membership is
/// not committed.
#[test]
fn pitfall_13_an_election_uses_an_uncommitted_membership() {
    let mut story = Story::from_commands(
        "node 1 log=1,1 at 2 voters 1 2 3 4 5\nnode 2\nnode 3\nnode 4 empty\nnode 5 empty\n\
         cut 3\ncut 4\ncut 5\ncampaign 1\nsettle",
    );
    assert!(!story.leads(1), "n1 has only two votes of five");
    story.run("heal\ncut 4\ncut 5\ncampaign 1\nsettle");
    assert!(story.leads(1), "n1 has three votes of five");
}

/// pitfall 14: a node accepts a snapshot even if it is not in the membership of that snapshot.
#[test]
fn pitfall_14_a_node_accepts_a_snapshot_that_does_not_list_it() {
    let mut story = Story::from_commands("node 3 empty");
    assume_committed(&mut story, 4);
    let (meta, body) = empty_snapshot(at(4, 1), membership_of(&[1, 2], &[], &[]));
    story.deliver_forged(1, 3, 1, Body::InstallSnapshot { meta, offset: 0, data: body });
    assert_eq!(story.status(3).snapshot, at(4, 1));
    assert_eq!(story.voters(3), [1, 2]);
}

/// Tells the safety checker that the entries of term 1 up to `last` are committed. The checker
/// normally learns of commits from the leader, but a test that forges messages has no real leader.
fn assume_committed(story: &mut Story, last: u64) {
    let positions: Vec<LogPosition> = (1..=last).map(|index| at(index, 1)).collect();
    story.cluster.safety.assume_committed(&positions);
}

/// The snapshot of an empty state that ends at this position.
fn empty_snapshot(position: LogPosition, membership: Membership) -> (SnapshotMeta, Bytes) {
    crate::support::storage::snapshot(position, &membership, &[])
}

/// pitfall 16: if the node with the longest log is in a low term, it learns the current term from a
/// refused pre-vote and is then elected.
#[test]
fn pitfall_16_the_node_with_the_longest_log_is_elected_despite_a_low_term() {
    let mut story = Story::from_commands(
        "node 1 log=1,1,1 term=1\nnode 2 log=1,1 term=9\nnode 3 log=1,1 term=9",
    );
    story.run("cut 2 3\nrun 10s");
    assert_eq!(story.cluster.leader(), Some(NodeId(1)));
}

/// pitfall 17: the followers of an isolated leader elect another one.
#[test]
fn pitfall_17_an_isolated_leader_is_replaced() {
    let mut story = Story::from_commands("cluster 3\nlead 1\ncut 1\nrun 3s");
    let leader = story.cluster.leader().expect("the other two elect a leader");
    assert!(leader != NodeId(1) && !story.leads(1), "the isolated leader must step down");
    story.run("heal\nrun 1s");
    assert_eq!(story.status(1).leader, Some(leader));
}

/// pitfall 18: a pre-vote changes no persistent state on any node, and its answers do not count as
/// votes.
#[test]
fn pitfall_18_pre_vote_is_no_vote() {
    let mut story = Story::from_commands("cluster 3\nshow writes");
    let output = story.run("campaign 1\ndeliver pre-vote\ndrop");
    assert!(output.contains("pre-vote") && !output.contains("writes"), "{output}");
    assert!((1..=3).all(|node| story.status(node).term == Term(1)));

    // An answer to a pre-vote of another term is ignored.
    story.run("campaign 2");
    story.deliver_forged(
        1,
        2,
        1,
        Body::PreVoteReply { granted: true, request_term: Term(0), removal_position: None },
    );
    assert_eq!(story.status(2).role, RoleName::PreCandidate);

    story.run("deliver pre-vote\ncopy pre-vote-reply\ndeliver pre-vote-reply");
    story.deliver_forged(
        1,
        2,
        2,
        Body::PreVoteReply { granted: true, request_term: Term(2), removal_position: None },
    );
    assert_eq!(story.status(2).role, RoleName::Candidate, "a pre-vote must not count as a vote");
}

/// pitfall 19: nodes normally refuse to elect a new leader while they hear from the current one.
/// A leadership transfer must bypass this rule and the pre-vote.
#[test]
fn pitfall_19_pre_vote_does_not_stop_a_transfer() {
    let story = Story::from_commands("cluster 3\nlead 1\nrun 75ms\ntransfer 1 2\nsettle");
    assert!(story.leads(2));
    assert_eq!(story.cluster.transfer_results.into_values().collect::<Vec<_>>(), [Ok(NodeId(2))]);
}

/// pitfall 20: pre-vote grants that arrive late do not make a leader campaign again.
#[test]
fn pitfall_20_late_pre_votes_do_not_make_a_leader_campaign() {
    let mut story = Story::from_commands(
        "cluster 3\ncampaign 1\ndeliver pre-vote\ncopy pre-vote-reply\nsettle",
    );
    let term = story.status(1).term;
    for request_term in [1, 2] {
        story.deliver_forged(
            3,
            1,
            1,
            Body::PreVoteReply {
                granted: true,
                request_term: Term(request_term),
                removal_position: None,
            },
        );
        story.deliver_forged(
            3,
            1,
            2,
            Body::PreVoteReply {
                granted: true,
                request_term: Term(request_term),
                removal_position: None,
            },
        );
    }
    assert!(story.leads(1));
    assert_eq!(story.status(1).term, term);
}

/// pitfall 21: term and vote are written together, so no crash can separate them.
#[test]
fn pitfall_21_term_and_vote_are_one_write() {
    let mut story = follower_story("term=1");
    story.run("hold-sync 1");
    story.deliver_forged(2, 1, 5, Body::RequestVote { last: at(1, 1), is_transfer: false });
    let writes = &story.cluster.nodes[&NodeId(1)].unsynced_writes;
    let hard_states: Vec<_> = writes.iter().filter_map(|write| write.hard_state).collect();
    assert_eq!(hard_states.len(), 1);
    assert_eq!((hard_states[0].term, hard_states[0].vote), (Term(5), Some(NodeId(2))));
}

/// pitfall 22: a node that refuses a vote still adopts the higher term. It can then vote for
/// another candidate of that term.
#[test]
fn pitfall_22_a_refused_vote_leaves_the_vote_of_that_term_free() {
    let mut story = follower_story("log=1,1,2 term=2");
    let outdated_request = Body::RequestVote { last: at(2, 1), is_transfer: false };
    let output = story.deliver_forged(2, 1, 3, outdated_request);
    assert!(output.contains("n1@3 -> n2 vote refused"), "{output}");
    let up_to_date_request = Body::RequestVote { last: at(3, 2), is_transfer: false };
    let output = story.deliver_forged(3, 1, 3, up_to_date_request);
    assert!(output.contains("n1@3 -> n3 vote granted"), "{output}");
}

/// pitfall 23: five nodes that are only partially connected keep the same leader and term.
#[test]
fn pitfall_23_partial_connectivity_keeps_the_leader() {
    let cut_commands = "cut 1 2\ncut 1 3\ncut 1 5\ncut 2 3\ncut 2 5\ncut 4 5";
    let mut story = Story::from_commands(&format!("cluster 5\nlead 4\n{cut_commands}"));
    let term = story.status(4).term;
    story.run("run 20s\nput 4 a\nrun 1s");
    assert!(story.leads(4) && story.status(4).term == term);
    assert_eq!(story.applied(4), ["a"]);
}

/// pitfall 25: being stored on a majority is not enough to commit an entry of an older term.
#[test]
fn pitfall_25_a_majority_does_not_commit_an_entry_of_an_older_term() {
    let mut story = Story::from_commands(
        "config append_bytes_max=1\nvoters 1 2 3 4 5\nnode 1 log=1,2 term=3\nnode 2 log=1,2 term=3\n\
         node 3 term=3\nnode 4 term=3\nnode 5 log=1,3 term=3\ncut 5\ncut 2\nhold append\nlead 1\n\
         deliver append\ndeliver ack\ndeliver append\ndeliver ack",
    );
    assert_eq!((story.log(3), story.log(4)), (vec![(1, 1), (2, 2)], vec![(1, 1), (2, 2)]));
    assert_eq!(
        story.status(1).committed,
        Index(0),
        "2@2 is on n1, n3 and n4, but is of an older term"
    );
    // As in figure 8 of the Raft paper, a node without this entry can still be elected and
    // overwrite the entry.
    story.run("crash 1\ntick 1s\ndrop\nheal\nfree\ncampaign 5\nsettle\nlead 5\nrun 1s");
    assert_eq!(story.log(3)[1], (2, 3));
}

/// pitfall 26: acknowledged entries are never removed by a heartbeat, a probe (an empty append), an
/// old append or a new term.
#[test]
fn pitfall_26_only_a_conflict_truncates_the_log() {
    let mut story = follower_story("log=1,2,2 term=2");
    let log_before = story.log(1);
    assume_committed(&mut story, 1);
    story.deliver_forged(2, 1, 2, append((1, 1), Vec::new(), 1));
    story.deliver_forged(2, 1, 2, append((1, 1), vec![entry(2, 2)], 1));
    story.deliver_forged(
        2,
        1,
        2,
        Body::Heartbeat { round: 1, commit_up_to: Index(0), leader_commit: Index(0) },
    );
    story.deliver_forged(3, 1, 4, Body::RequestVote { last: at(9, 3), is_transfer: true });
    assert_eq!(story.log(1), log_before);

    let mut story = Story::from_commands("cluster 3\nlead 1\nhold 1->*\nput 1 a b");
    let before = story.log(1);
    story.deliver_forged(
        2,
        1,
        7,
        Body::Heartbeat { round: 1, commit_up_to: Index(0), leader_commit: Index(0) },
    );
    assert_eq!(story.status(1).role, RoleName::Follower);
    assert_eq!(story.log(1), before, "a leader that steps down must keep its entries");
}

/// pitfall 27: a follower acknowledges only up to the last entry of the append. Later entries in
/// its log may differ from the leader's.
#[test]
fn pitfall_27_a_follower_acknowledges_only_up_to_the_end_of_the_append() {
    let mut story = follower_story("log=1,1,1,1,1 term=1");
    let output = story.deliver_forged(2, 1, 2, append((2, 1), vec![entry(3, 1)], 0));
    assert!(output.contains("n1@2 -> n2 ack 3"), "{output}");
    let output = story.deliver_forged(
        2,
        1,
        2,
        Body::Heartbeat { round: 1, commit_up_to: Index(0), leader_commit: Index(0) },
    );
    assert!(output.contains("matched 3, received 3"), "{output}");
}

/// pitfall 28: late refusals, and acknowledgements of an earlier term, do not change what the
/// leader knows about a follower's progress.
#[test]
fn pitfall_28_late_answers_do_not_move_progress_back() {
    let mut story = Story::from_commands("cluster 3\nlead 1\nput 1 a b c\nsettle");
    let next_index_of_n2 = |story: &Story| story.status(1).peers[0].next;
    assert_eq!(next_index_of_n2(&story), Index(6));
    for prev in [1, 3, 5] {
        let result = AppendResult::Conflict { prev_index: Index(prev), hint: at(1, 1) };
        story.deliver_forged(2, 1, 2, Body::AppendReply { result });
    }
    assert_eq!(next_index_of_n2(&story), Index(6));
    // While the leader probes for the point where a follower's log matches, it reacts only to the
    // refusal of its latest probe.
    let mut probing_story = Story::from_commands(
        "node 1 log=1,1,1,1,1,1\nnode 2 log=1\nnode 3 log=1\nhold append\nlead 1",
    );
    let result = AppendResult::Conflict { prev_index: Index(3), hint: at(1, 1) };
    probing_story.deliver_forged(2, 1, 2, Body::AppendReply { result });
    assert_eq!(next_index_of_n2(&probing_story), Index(7));
    // The leader ignores an acknowledgement of an earlier term.
    story.run("cut 1 2\nput 1 d");
    let result = AppendResult::Matched(Index(6));
    story.deliver_forged(2, 1, 1, Body::AppendReply { result });
    assert_eq!(story.status(1).peers[0].matched, Index(5));
}

/// pitfall 30: an entry above the size limit of a message is sent alone, and not skipped.
#[test]
fn pitfall_30_a_large_entry_leaves_no_gap() {
    let mut story = Story::from_commands(
        "config append_bytes_max=200\ncluster 3\nlead 1\ncut 3\nput 1 a b size=1000 c d\nsettle\nheal\nrun 500ms",
    );
    assert_eq!(story.log(3), story.log(1));
    assert_eq!(story.applied(3).len(), 5);
    assert_eq!(story.run("wire"), "");
}

/// pitfall 32: a leader counts its own copy of an entry only after its own sync.
#[test]
fn pitfall_32_a_leader_counts_itself_after_its_sync() {
    let mut story = Story::from_commands("cluster 1\nrun 1ms\nhold-sync 1\nput 1 a\nsettle");
    assert_eq!(story.applied(1), Vec::<String>::new());
    story.run("sync 1");
    assert_eq!(story.applied(1), ["a"]);

    let mut story =
        Story::from_commands("cluster 3\nlead 1\nhold-sync 1\nhold-sync 3\nput 1 a\nsettle");
    assert_eq!(story.status(1).committed, Index(2), "only n2 has synced the entry");
    story.run("sync 1");
    assert_eq!(story.status(1).committed, Index(3));

    let mut story = Story::from_commands("cluster 3\nhold-sync 1\ncampaign 1\nsettle");
    assert!(!story.leads(1), "n1 must not count its own vote before the sync");
    story.run("sync 1");
    assert!(story.leads(1));
}

/// pitfall 33: a new leader can replace entries while the sync of the old entries still runs. When
/// that sync returns, the node must not report the new entries at the same indexes as durable.
#[test]
fn pitfall_33_an_old_sync_does_not_make_new_entries_durable() {
    let mut story = follower_story("term=1");
    story.run("hold-sync 1");
    story.deliver_forged(2, 1, 2, append((1, 1), vec![entry(2, 2), entry(3, 2)], 0));
    story.deliver_forged(3, 1, 3, append((1, 1), vec![entry(2, 3), entry(3, 3)], 0));
    let output = story.run("sync 1 one");
    assert!(!output.contains("ack"), "2@3 and 3@3 are not synced: {output}");
    assert_eq!(story.status(1).durable, Index(1));
    let output = story.run("sync 1 one");
    assert!(output.contains("n1@3 -> n3 ack 3"), "{output}");
}

/// pitfall 33, for snapshots: a node begins to write the entries 2 to 9. A snapshot up to index 5
/// then replaces its log, and new entries 6 and 7 arrive. The old write covered the same indexes,
/// but its sync must not make the new entries count as durable.
#[test]
fn pitfall_33_an_old_sync_does_not_make_entries_above_a_snapshot_durable() {
    let mut story = follower_story("term=1");
    story.run("hold-sync 1\nslow");
    let entries = (2..=9).map(|index| entry(index, 1)).collect();
    story.deliver_forged(2, 1, 1, append((1, 1), entries, 0));
    let (meta, body) = empty_snapshot(at(5, 2), membership_of(&[1, 2, 3], &[], &[]));
    assume_committed(&mut story, 4);
    story.cluster.safety.assume_committed(&[at(5, 2)]);
    story.deliver_forged(3, 1, 3, Body::InstallSnapshot { meta, offset: 0, data: body });
    story.deliver_forged(3, 1, 4, Body::RequestVote { last: at(20, 3), is_transfer: true });
    story.run("sync 1 one\nsync 1 one\nwork 1");
    assert_eq!(story.status(1).snapshot, at(5, 2));
    story.deliver_forged(3, 1, 4, append((5, 2), vec![entry(6, 4), entry(7, 4)], 5));
    story.run("sync 1 one");
    assert_eq!(story.status(1).durable, Index(5), "6@4 and 7@4 are not synced");
}

/// pitfall 33, for votes: an answer that waits for a sync is dropped if the term changes.
#[test]
fn pitfall_33_a_withheld_answer_is_dropped_when_the_term_changes() {
    let mut story = follower_story("term=1");
    story.run("hold-sync 1");
    story.deliver_forged(2, 1, 2, Body::RequestVote { last: at(1, 1), is_transfer: false });
    story.deliver_forged(3, 1, 3, Body::RequestVote { last: at(1, 1), is_transfer: false });
    let output = story.run("sync 1 one\nsync 1");
    assert!(output.contains("n1@3 -> n3 vote granted"), "{output}");
    assert!(!output.contains("-> n2 vote granted"), "{output}");
}

/// pitfall 34: a new term is written before or together with the entries of that term.
#[test]
fn pitfall_34_the_term_is_written_with_its_entry() {
    let mut story = follower_story("term=1");
    story.run("hold-sync 1");
    story.deliver_forged(2, 1, 6, append((1, 1), vec![entry(2, 6)], 0));
    let write = story.cluster.nodes[&NodeId(1)].unsynced_writes.front().expect("a write").clone();
    assert_eq!(write.hard_state.map(|state| state.term), Some(Term(6)));
    assert_eq!(write.entries, [entry(2, 6)]);
}

/// pitfall 35: a follower commits only entries that are known to match the log of the current
/// leader.
#[test]
fn pitfall_35_a_follower_commits_only_entries_known_to_match() {
    let mut story = follower_story("log=1,1,1,1 term=1");
    assume_committed(&mut story, 2);
    story.deliver_forged(
        2,
        1,
        2,
        Body::Heartbeat { round: 1, commit_up_to: Index(4), leader_commit: Index(100) },
    );
    assert_eq!(story.status(1).committed, Index(0), "no entry is known to match yet");
    story.deliver_forged(2, 1, 2, append((1, 1), vec![entry(2, 1)], 100));
    assert_eq!(story.status(1).committed, Index(2), "3@1 and 4@1 are not known to match");
}

/// pitfall 36: after a restart, the commit index can be lower than the index that the node had
/// applied before. The node must apply those entries again.
#[test]
fn pitfall_36_a_restarted_node_applies_its_entries_again() {
    let mut story = Story::from_commands("cluster 3\nlead 1\nput 1 a\nsettle\nrun 75ms");
    assert_eq!(story.applied(3), ["a"]);
    story.run("crash 3\nrestart 3");
    assert_eq!(story.status(3).committed, Index(0));
    story.run("run 300ms");
    assert_eq!(story.applied(3), ["a"]);
}

/// pitfall 37: a single node commits and applies its whole log after a restart.
#[test]
fn pitfall_37_a_single_node_applies_again() {
    let story =
        Story::from_commands("cluster 1\nrun 1ms\nput 1 a b\ncrash 1\nrestart 1\nrun 1ms\nread 1");
    assert_eq!(story.applied(1), ["a", "b"]);
    assert_eq!(story.cluster.read_results.values().copied().collect::<Vec<_>>(), [Ok(Index(5))]);
}

/// pitfall 38: uncommitted entries of earlier terms count against a new leader's
/// `uncommitted_bytes_max`.
#[test]
fn pitfall_38_the_limit_of_uncommitted_bytes_spans_terms() {
    let mut story = Story::from_commands(
        "config uncommitted_bytes_max=400\nnode 1 log=1,1,1,1,1,1,1,1,1\nnode 2\nnode 3\n\
         hold append\nlead 1",
    );
    let refused_proposal = story.propose(1, "one more");
    assert_eq!(
        story.cluster.proposal_outcomes[&refused_proposal],
        Outcome::Refused(ProposalRefusal::Busy)
    );
    story.run("free\nsettle");
    let accepted_proposal = story.propose(1, "now");
    story.run("settle");
    assert!(matches!(story.cluster.proposal_outcomes[&accepted_proposal], Outcome::Applied { .. }));
}

/// pitfall 39: a received snapshot that ends inside the log does not remove the entries after it.
#[test]
fn pitfall_39_an_old_snapshot_keeps_the_newer_suffix() {
    let mut story = follower_story("log=1,1,1,1,1 term=1");
    let log_before = story.log(1);
    assume_committed(&mut story, 3);
    let (meta, data) = empty_snapshot(at(3, 1), membership_of(&[1, 2, 3], &[], &[]));
    let output = story.deliver_forged(2, 1, 1, Body::InstallSnapshot { meta, offset: 0, data });
    assert!(output.contains("n1@1 -> n2 holds snapshot 3@1"), "{output}");
    assert_eq!(story.log(1), log_before);
    assert_eq!(story.status(1).last_entry, at(5, 1));
    assert_eq!(story.status(1).committed, Index(3), "entries in a snapshot are committed");
}

/// pitfall 40: if the log conflicts with the last entry of a received snapshot, installing the
/// snapshot removes the whole log. So the leader need not send a second snapshot.
#[test]
fn pitfall_40_a_divergent_tail_does_not_survive_a_snapshot() {
    let mut story = Story::from_commands(
        "config chunk_bytes=1000\nnode 1 log=1,1,3,3 term=3\nnode 2 log=1,1,3,3 term=3\n\
         node 3 log=1,2,2,2,2,2,2,2,2 term=2\ncut 3\nlead 1\nput 1 a\nsettle\nsnapshot 1\nheal\nrun 2s",
    );
    assert_eq!(story.status(3).snapshot, story.status(1).snapshot);
    assert_eq!(story.cluster.node(NodeId(1)).chunks_read, 1, "the snapshot must be sent only once");
    story.run("put 1 b\nrun 1s");
    assert_eq!(story.applied(3), story.applied(1));
}

/// pitfall 41: a follower catches up even if its answers to snapshot chunks are lost.
#[test]
fn pitfall_41_lost_answers_do_not_end_a_snapshot_transfer() {
    let mut story = Story::from_commands(
        "config chunk_bytes=40\ncluster 3\nlead 1\ncut 3\nput 1 a b c\nsettle\nsnapshot 1\n\
         hold snapshot-reply\nheal",
    );
    for _ in 0..40 {
        story.run("run 100ms\ndrop snapshot-reply nth=1\ndeliver snapshot-reply\nput 1 x\nsettle");
    }
    story.run("free\nrun 2s");
    assert_eq!(story.applied(3), story.applied(1));
    assert_eq!(story.status(1).peers[1].replication_state, "replicate");
}

/// pitfall 42: a candidate accepts a snapshot of its own term, because the sender must be the
/// leader.
#[test]
fn pitfall_42_a_candidate_accepts_a_snapshot() {
    let mut story = Story::from_commands(
        "cluster 3\ncrash 2\ndrop\ncampaign 1\ndeliver pre-vote\ndeliver pre-vote-reply",
    );
    assert_eq!(story.status(1).role, RoleName::Candidate);
    assume_committed(&mut story, 7);
    let (meta, data) = empty_snapshot(at(7, 1), membership_of(&[1, 2, 3], &[], &[]));
    story.deliver_forged(2, 1, 2, Body::InstallSnapshot { meta, offset: 0, data });
    let status = story.status(1);
    assert_eq!((status.role, status.leader), (RoleName::Follower, Some(NodeId(2))));
    assert_eq!(status.snapshot, at(7, 1));
}

/// pitfall 43: if a newer snapshot arrives while an older one is still being installed or restored,
/// the node ends up with the newer one.
#[test]
fn pitfall_43_two_snapshots_in_quick_succession() {
    let mut story = follower_story("term=1");
    story.run("hold-sync 1\nhold-restore 1");
    assume_committed(&mut story, 9);
    let membership = || membership_of(&[1, 2, 3], &[], &[]);
    let (first, data) = empty_snapshot(at(5, 1), membership());
    story.deliver_forged(2, 1, 1, Body::InstallSnapshot { meta: first, offset: 0, data });
    let (second, data) = empty_snapshot(at(9, 1), membership());
    let install_second = Body::InstallSnapshot { meta: second, offset: 0, data };
    story.deliver_forged(2, 1, 1, install_second.clone());
    story.run("free-sync 1");
    assert_eq!(story.status(1).snapshot, at(5, 1));
    story.deliver_forged(2, 1, 1, install_second.clone());
    story.run("free-restore 1");
    story.deliver_forged(2, 1, 1, install_second);
    assert_eq!(story.status(1).snapshot, at(9, 1));
    assert_eq!(story.cluster.replica(NodeId(1)).applied(), Index(9));
}

/// pitfall 45: a leader that compacted its whole log can still bring a follower up to date.
#[test]
fn pitfall_45_a_fully_compacted_leader_still_updates_a_follower() {
    let story = Story::from_commands(
        "cluster 3\nlead 1\ncut 3\nput 1 a b\nsettle\nsnapshot 1\ncrash 3\nrestart 3\nheal\nrun 2s",
    );
    assert_eq!(story.applied(3), ["a", "b"]);
}

/// pitfall 45: a snapshot that becomes due while another is being written is taken later. No
/// snapshot is taken twice at the same position.
#[test]
fn pitfall_45_a_snapshot_in_progress_does_not_prevent_the_next() {
    let mut story = Story::from_commands(
        "config snapshot_entries=3\ncluster 1\nrun 1ms\nhold-snapshot 1\nput 1 a b c\nput 1 d e f g",
    );
    story.run("hold-sync 1\nfree-snapshot 1");
    let raft = story.cluster.replica(NodeId(1)).raft();
    let next_snapshot = raft.snapshot_due().map(|(position, _)| position);
    assert!(
        next_snapshot.is_none_or(|position| at(5, 2) < position),
        "the snapshot at 5@2 must not be taken again"
    );
    story.run("free-sync 1\nsettle\nput 1 h\nsettle");
    assert!(at(5, 2) < story.status(1).snapshot);
}

/// pitfall 47: a snapshot that was damaged on its way is refused and requested again.
#[test]
fn pitfall_47_a_damaged_snapshot_is_refused_and_fetched_again() {
    let mut story = follower_story("term=1");
    let (meta, body) = empty_snapshot(at(5, 1), membership_of(&[1, 2, 3], &[], &[]));
    assume_committed(&mut story, 5);
    let mut damaged = body.to_vec();
    damaged[0] ^= 1;
    let (offset, data) = (0, Bytes::from(damaged));
    let output =
        story.deliver_forged(2, 1, 1, Body::InstallSnapshot { meta: meta.clone(), offset, data });
    assert!(output.contains("n1@1 -> n2 snapshot 5@1 wants byte 0"), "{output}");
    assert_eq!(story.status(1).snapshot, at(0, 0));
    story.deliver_forged(2, 1, 1, Body::InstallSnapshot { meta, offset, data: body });
    assert_eq!(story.status(1).snapshot, at(5, 1));
}

/// pitfall 53: a leader answers reads only after it has committed an entry of its own term.
#[test]
fn pitfall_53_reads_wait_for_a_commit_in_the_leaders_term() {
    let mut story = Story::from_commands("cluster 3\nhold append\nlead 1\nread 1\nrun 300ms");
    assert!(!story.status(1).is_ready_leader);
    assert!(story.cluster.read_results.is_empty());
    story.run("free\nrun 300ms");
    let reads: Vec<_> = story.cluster.read_results.values().copied().collect();
    assert_eq!(reads, [Ok(Index(2))]);
}

/// pitfall 54: a read is not confirmed by an answer to an older heartbeat round, or by an answer to
/// another request.
#[test]
fn pitfall_54_old_answers_confirm_no_read() {
    let mut story = Story::from_commands("cluster 3\nlead 1\nrun 75ms\nhold 1->*");
    story.run("read 1");
    let answered_read_count = |story: &Story| story.cluster.read_results.len();
    let reply_to_round = |round| Body::HeartbeatReply {
        round,
        matched: Index(2),
        received: Index(2),
        applied: Index(2),
    };
    for round in 0..=1 {
        story.deliver_forged(2, 1, 2, reply_to_round(round));
    }
    assert_eq!(answered_read_count(&story), 0, "rounds before the read must not confirm it");
    story.deliver_forged(2, 1, 2, reply_to_round(99));
    assert_eq!(answered_read_count(&story), 0, "a round that was never sent must not confirm it");

    let mut story = Story::from_commands("cluster 3\nlead 1\nread 2");
    story.deliver_forged(1, 2, 2, Body::ReadIndexReply { index: Some(Index(1)) });
    assert!(story.cluster.read_results.is_empty(), "the answer to another request must be ignored");
}

/// pitfall 54: a restarted node does not use the same message ids again. Otherwise a late answer to
/// a request from before the restart could confirm a new read.
#[test]
fn pitfall_54_ids_differ_across_a_restart() {
    let mut story = Story::from_commands("cluster 3\nlead 1\nread 2");
    let read_request_id = |story: &Story| {
        let is_read = |in_transit: &&crate::support::wire::InTransit| {
            in_transit.message.body == Body::ReadIndex
        };
        story
            .cluster
            .in_transit
            .iter()
            .find(is_read)
            .map(|in_transit| in_transit.message.id)
            .expect("a request")
    };
    let id_before_restart = read_request_id(&story);
    story.run("drop\ncrash 2\nrestart 2\nrun 75ms\nread 2");
    assert!(id_before_restart.abs_diff(read_request_id(&story)) > 1000);
}

#[test]
fn unanswered_reads_cause_a_bounded_number_of_messages() {
    for (node, message_count) in [(1, 2 * 32), (2, 32)] {
        let mut story = Story::from_commands("config reads_max=50\ncluster 3\nlead 1");
        story.run(&format!("read {node}\n").repeat(50));
        assert_eq!(story.cluster.in_transit.len(), message_count);
        story.run("settle");
        assert_eq!(story.cluster.read_results.values().flatten().count(), 50);
    }
}

/// pitfall 55: a node ignores an outdated request to start an election.
#[test]
fn pitfall_55_a_late_order_to_campaign_is_ignored() {
    let mut story = Story::from_commands("cluster 3\nlead 1\nput 1 a\nsettle");
    story.deliver_forged(1, 2, 2, Body::TimeoutNow { last: at(2, 2) });
    assert_eq!(story.status(2).term, Term(2), "the request names an outdated last entry");
    story.deliver_forged(1, 2, 2, Body::TimeoutNow { last: at(9, 2) });
    assert_eq!(story.status(2).term, Term(2), "the node lacks entries of the leader");
    story.deliver_forged(1, 2, 1, Body::TimeoutNow { last: at(3, 2) });
    assert_eq!(story.status(2).term, Term(2), "the request is of an older term");
    story.deliver_forged(1, 2, 2, Body::TimeoutNow { last: at(3, 2) });
    assert_eq!(story.status(2).term, Term(3), "a valid request must start an election");
}

/// pitfall 57: a leadership transfer to a node that does not answer ends after one election
/// timeout.
#[test]
fn pitfall_57_a_transfer_times_out() {
    let mut story = Story::from_commands("cluster 3\nlead 1\ncut 2\ntransfer 1 2");
    let during_transfer = story.propose(1, "during");
    story.run("run 400ms");
    let after_transfer = story.propose(1, "after");
    story.run("settle");
    let Cluster { proposal_outcomes, transfer_results, .. } = story.cluster;
    assert_eq!(
        proposal_outcomes[&during_transfer],
        Outcome::Refused(ProposalRefusal::Transferring { to: NodeId(2) })
    );
    assert!(matches!(proposal_outcomes[&after_transfer], Outcome::Applied { .. }));
    assert!(transfer_results.into_values().eq([Err(TransferFailure::TimedOut)]));
}

/// pitfall 58: the disk of a follower is blocked, but the follower still answers heartbeats. When
/// the disk works again, replication resumes.
#[test]
fn pitfall_58_a_stalled_disk_does_not_block_the_pipeline() {
    let mut story =
        Story::from_commands("config inflight_bytes_max=150\ncluster 3\nlead 1\nhold-sync 2");
    for _ in 0..20 {
        story.run("put 1 a b c\nrun 300ms");
    }
    let status = story.status(1);
    assert!(status.peers[0].matched < Index(10), "the disk of n2 must be blocked");
    assert!(story.leads(1), "the leader must not change");
    story.run("free-sync 2\nrun 1s");
    assert_eq!(story.status(2).durable, story.status(1).last_entry.index);
    assert_eq!(story.applied(2), story.applied(1));
}

/// The table in `docs/raft.md` has a row for each pitfall, names only tests that exist, and names
/// every pitfall test in this file.
#[test]
fn the_table_of_pitfalls_names_the_tests() {
    let library_dir = Path::new(env!("CARGO_MANIFEST_DIR")).join("..");
    let page = fs::read_to_string(library_dir.join("../docs/raft.md")).expect("the page");
    let rows: Vec<&str> = page.lines().filter(|line| line.starts_with("| ")).collect();
    for row in 1..=58 {
        assert!(rows.iter().any(|line| line.starts_with(&format!("| {row} |"))), "no row {row}");
    }
    let mut test_count = 0;
    for row in &rows {
        let mut test_source = String::new();
        for code_span in row.split('`').skip(1).step_by(2) {
            if code_span.ends_with(".rs") {
                let folder = if code_span.starts_with("src/") { "" } else { "tests/integration/" };
                test_source = fs::read_to_string(library_dir.join(folder).join(code_span))
                    .unwrap_or_default();
            } else if code_span.starts_with("pitfall_") && !test_source.is_empty() {
                assert!(
                    test_source.contains(&format!("fn {code_span}()")),
                    "{code_span} is not in the file that the page names"
                );
                test_count += 1;
            }
        }
    }
    assert!(50 <= test_count, "only {test_count} tests found");
    let functions = include_str!("pitfalls.rs").lines().filter_map(|line| line.strip_prefix("fn "));
    for test in functions.filter(|line| line.starts_with("pitfall_")) {
        let name = test.split('(').next().unwrap_or_default();
        assert!(page.contains(&format!("`{name}`")), "{name} is not on the page");
    }
}

/// Regression: nodes used to adopt the absurdly high term of a forged vote request. The next term
/// could not be encoded, so the cluster never had a leader again.
#[test]
fn an_absurdly_high_term_is_not_adopted() {
    let mut story = Story::from_commands("cluster 3\nlead 1\nput 1 a\nsettle");
    let last = at(9, 9);
    for body in [
        Body::RequestVote { last, is_transfer: true },
        Body::PreVote { last },
        Body::VoteReply { granted: false },
        Body::Heartbeat { round: 1, commit_up_to: Index(1), leader_commit: Index(1) },
    ] {
        let output = story.deliver_forged(2, 3, (1 << 63) - 1, body);
        assert!(output.contains("no cluster reaches such a term"), "{output}");
    }
    story.run("cut 1\nrun 2s");
    assert!(story.leads(2) || story.leads(3));
    assert!(story.status(3).term < Term(10));
}

/// Node 1 counts the learner as a voter, and node 2 is behind both. Node 3 led in term 3, and is gone.
#[test]
fn a_learner_that_blocks_the_election_leads_and_hands_over() {
    let story = Story::from_commands(
        "voters 1 2 3 learners 4\n\
         node 1 term=3 log=1,2,2 at 3 voters 1 2 3 4 outgoing 1 2 3\n\
         node 2 term=3 log=1\n\
         node 3 term=3 log=1,2,3\n\
         node 4 term=3 log=1,2,3\n\
         cut 3\n\
         run 4s",
    );
    assert!(story.leads(1) || story.leads(2));
    assert_eq!(story.log(1), story.log(4));
}

/// pitfall 23: the leader reaches only one follower, which alone reaches all nodes. That follower
/// takes over and stays. This is the quorum loss of the OmniPaxos paper (EuroSys 2023).
#[test]
fn pitfall_23_the_only_node_that_reaches_all_others_takes_over() {
    let cut_commands = "cut 1 3\ncut 1 4\ncut 1 5\ncut 3 4\ncut 3 5\ncut 4 5";
    let mut story = Story::from_commands(&format!("cluster 5\nlead 1\n{cut_commands}\nrun 5s"));
    let term = story.status(2).term;
    story.run("run 20s\nput 2 a\nrun 1s");
    assert!(story.leads(2) && story.status(2).term == term);
    assert_eq!(story.applied(2), ["a"]);
}
