//! One test for each rule of Ongaro's thesis ("Consensus: Bridging Theory and Practice", 2014). The
//! comment above a test names the section of the thesis. The tests drive a simulated cluster with a
//! `Story`: `from_commands` and `run` execute script commands, and
//! `deliver_forged(from, to, term, body)` delivers a made-up message.
//! `3@2` means the entry at index 3 with term 2; `n1@5` means node 1 in term 5.
//!
//! `COMMANDS` in `support/story.rs` explains all script commands. The most common ones are:
//! - `cluster 3` creates three nodes. `node 1 log=1,1,2` creates one, with entries of these terms.
//! - `lead 1` elects node 1, and `put 1 a b` proposes the commands `a` and `b` to it.
//! - `cut 1` disconnects node 1, and `heal` restores all links.
//! - `hold append` delays all appends until `free`.
//! - `hold-effects 1` delays node 1's effects, such as messages and writes, until `free-effects 1`.
//! - `settle` delivers all messages and syncs all writes, without time passing.

use crate::support::parse::{at, membership_of};
use crate::support::storage::snapshot;
use crate::support::story::Story;
use bytes::Bytes;
use raft_core::consensus::event::{ProposalRefusal, RoleName};
use raft_core::message::{AppendResult, Body};
use raft_core::proposals::Outcome;
use raft_core::types::{Entry, Index, NodeId, Payload, Term};

fn entry(index: u64, term: u64) -> Entry {
    let payload = Payload::Command(Bytes::from(format!("c{index}.{term}")));
    Entry { position: at(index, term), payload }
}

fn append(prev: (u64, u64), entries: Vec<Entry>, commit: u64) -> Body {
    Body::Append { prev: at(prev.0, prev.1), entries, commit: Index(commit) }
}

fn vote_request(last_index: u64, last_term: u64) -> Body {
    Body::RequestVote { last: at(last_index, last_term), is_transfer: false }
}

/// 3.3: a node that sees a higher term adopts it and becomes a follower.
#[test]
fn a_higher_term_makes_any_node_a_follower() {
    for setup_script in ["cluster 3", "cluster 3\nlead 1", "cluster 3\ncut 1\ncampaign 1"] {
        // given a follower, a leader, a pre-candidate
        let mut story = Story::from_commands(&format!("{setup_script}\nheal"));
        // when it receives an answer of a higher term
        story.deliver_forged(2, 1, 9, Body::VoteReply { granted: false });
        // then it is a follower in that term
        let status = story.status(1);
        assert_eq!((status.role, status.term), (RoleName::Follower, Term(9)), "{setup_script}");
    }
}

/// 3.3: a request of an older term changes nothing, and the answer has the receiver's term.
#[test]
fn an_older_term_is_refused() {
    // given a node in term 5
    let mut story = Story::from_commands("node 1 term=5");
    for body in [vote_request(9, 4), append((1, 1), vec![entry(2, 4)], 2)] {
        // when it receives a request of term 4
        let output = story.deliver_forged(2, 1, 4, body);
        // then it answers with term 5, and its log does not change
        assert!(output.contains("n1@5 -> n2"), "{output}");
        assert_eq!(story.log(1), [(1, 1)]);
        assert_eq!(story.status(1).leader, None);
    }
}

/// 3.4: heartbeats keep followers from campaigning.
#[test]
fn heartbeats_prevent_elections() {
    // given a leader
    let mut story = Story::from_commands("cluster 5\nlead 2");
    let term = story.status(2).term;
    // when a minute passes
    story.run("run 60s");
    // then it is still the leader in the same term
    assert!(story.leads(2) && story.status(2).term == term);
}

/// 3.4: a node without a leader starts an election after a random time, between the minimum
/// election timeout and twice that.
#[test]
fn the_election_timeout_is_random_between_the_minimum_and_twice_that() {
    let mut timeouts_ms = Vec::new();
    // given seven nodes without a leader
    let story = Story::from_commands("cluster 7");
    for node in story.cluster.nodes.values() {
        // when each has set its deadline
        timeouts_ms.push(node.replica.as_ref().expect("the node is up").deadline().0 / 1_000_000);
    }
    // then all deadlines are between 400 and 800 ms, and most of them differ
    assert!(
        timeouts_ms.iter().all(|timeout_ms| (400..=800).contains(timeout_ms)),
        "{timeouts_ms:?}"
    );
    timeouts_ms.sort_unstable();
    timeouts_ms.dedup();
    assert!(4 <= timeouts_ms.len(), "{timeouts_ms:?}");
}

/// 3.4: a candidate follows the leader of its own term.
#[test]
fn a_candidate_yields_to_the_leader_of_its_term() {
    // given a candidate in term 2
    let mut story =
        Story::from_commands("cluster 3\ncampaign 1\ndeliver pre-vote\ndeliver pre-vote-reply");
    assert_eq!(story.status(1).role, RoleName::Candidate);
    // when it receives an append from the leader of that term
    story.deliver_forged(3, 1, 2, append((1, 1), vec![entry(2, 2)], 0));
    // then it follows that leader
    assert_eq!(story.status(1).leader, Some(NodeId(3)));
}

/// 3.4: a candidate needs the votes of a majority, including its own.
#[test]
fn a_candidate_needs_the_votes_of_a_majority() {
    // given a node that campaigns, but reaches only one of its four peers
    let mut story = Story::from_commands("cluster 5\ncut 4\ncut 5\ncut 1 3\ncampaign 1\nsettle");
    // then two votes are not enough, but three are
    assert!(!story.leads(1));
    story.run("heal\ncut 4\ncut 5\ncampaign 1\nsettle");
    assert!(story.leads(1));
}

/// 3.4: a node votes for the first candidate of a term, and repeats this vote if asked again.
#[test]
fn a_node_has_one_vote_in_a_term() {
    // given a node that voted for n2 in term 3
    let mut story = Story::from_commands("node 1 term=1");
    assert!(story.deliver_forged(2, 1, 3, vote_request(1, 1)).contains("n1@3 -> n2 vote granted"));
    // when n3 and n2 ask for its vote in that term
    let reply_to_n3 = story.deliver_forged(3, 1, 3, vote_request(9, 2));
    let reply_to_n2 = story.deliver_forged(2, 1, 3, vote_request(1, 1));
    // then n3 is refused, and n2 gets the vote again
    assert!(reply_to_n3.contains("n1@3 -> n3 vote refused"), "{reply_to_n3}");
    assert!(reply_to_n2.contains("n1@3 -> n2 vote granted"), "{reply_to_n2}");
}

/// 3.5: a leader only appends to its log, and never changes or removes entries.
#[test]
fn a_leader_only_appends() {
    // given a leader with entries
    let mut story = Story::from_commands("cluster 3\nlead 1\nput 1 a b\nsettle");
    let log_before = story.log(1);
    // when its followers send wrong refusals, acknowledgements and appends in its own term
    let conflict = AppendResult::Conflict { prev_index: Index(2), hint: at(1, 1) };
    for result in [conflict, AppendResult::Matched(Index(1)), AppendResult::Matched(Index(77))] {
        story.deliver_forged(2, 1, 2, Body::AppendReply { result });
    }
    story.deliver_forged(3, 1, 2, append((1, 1), vec![entry(2, 2)], 2));
    story.run("put 1 c\nsettle");
    // then its log has only grown
    assert_eq!(story.log(1)[..log_before.len()], log_before);
    assert_eq!(story.log(1).len(), log_before.len() + 1);
}

/// 3.5: a follower drops an append or a snapshot that contradicts what the same leader has sent
/// before. Regression: the follower used to replace its entries, and then panicked when it
/// committed the removed entries.
#[test]
fn a_leader_that_changes_its_entries_is_ignored() {
    // given a follower with two entries that the leader of term 3 has sent
    let mut story = Story::from_commands("node 1 term=3");
    story.deliver_forged(2, 1, 3, append((1, 1), vec![entry(2, 2), entry(3, 2)], 0));
    // when that leader sends a different entry for index 2, in an append or in a snapshot
    story.deliver_forged(2, 1, 3, append((1, 1), vec![entry(2, 3)], 3));
    let (meta, data) = snapshot(at(2, 3), &membership_of(&[1, 2, 3], &[], &[]), &[]);
    story.deliver_forged(2, 1, 3, Body::InstallSnapshot { meta, offset: 0, data });
    // then the follower keeps its log
    assert_eq!(story.log(1), [(1, 1), (2, 2), (3, 2)]);
}

/// 3.5: a follower refuses entries if it lacks the entry before them.
#[test]
fn an_append_without_its_predecessor_is_refused() {
    for prev in [(4, 1), (3, 2), (9, 1)] {
        // given a log of 1@1 2@1 3@1
        let mut story = Story::from_commands("node 1 log=1,1,1 term=2");
        // when the node receives entries whose predecessor is not in its log, or has another term
        let output = story.deliver_forged(2, 1, 2, append(prev, vec![entry(prev.0 + 1, 2)], 0));
        // then they are refused
        assert!(output.contains(&format!("refuse {}", prev.0)), "{output}");
        assert_eq!(story.log(1), [(1, 1), (2, 1), (3, 1)]);
    }
}

/// 3.5: a follower removes an entry that conflicts with the leader's, and all entries after it.
#[test]
fn conflicting_entries_are_deleted() {
    // given a follower whose last three entries are of term 2
    let mut story = Story::from_commands("node 1 log=1,1,2,2,2 term=3");
    // when the leader of term 3 sends a different entry for index 3
    story.deliver_forged(2, 1, 3, append((2, 1), vec![entry(3, 3)], 0));
    // then all entries of term 2 are removed
    assert_eq!(story.log(1), [(1, 1), (2, 1), (3, 3)]);
}

/// 3.5: the six followers of figure 3.6 all get the log of the leader.
#[test]
fn figure_3_6_every_follower_is_repaired() {
    // given the logs of the figure: the leader's, and those of the followers a to f
    let logs = [
        "1,1,1,4,4,5,5,6,6,6",
        "1,1,1,4,4,5,5,6,6",
        "1,1,1,4",
        "1,1,1,4,4,5,5,6,6,6,6",
        "1,1,1,4,4,5,5,6,6,6,7,7",
        "1,1,1,4,4,4,4",
        "1,1,1,2,2,2,3,3,3,3,3",
    ];
    let mut story = Story::from_commands("voters 1 2 3 4 5 6 7");
    for (offset, log) in logs.iter().enumerate() {
        story.run(&format!("node {} log={log} term=7", offset + 1));
    }
    // when the leader of the figure is elected in term 8 (a, b, e and f can vote for it)
    story.run("lead 1\nrun 1s");
    // then every follower's log equals the leader's
    for follower in 2..=7 {
        assert_eq!(story.log(follower), story.log(1), "n{follower}");
    }
}

/// 3.5: an entry, and with it all earlier entries, is committed when a majority has stored it. All
/// nodes apply entries in log order.
#[test]
fn entries_commit_on_a_majority_and_are_applied_in_order() {
    // given a leader of five nodes, two of which are disconnected
    let mut story = Story::from_commands("cluster 5\nlead 1\ncut 4\ncut 5");
    // when commands are proposed
    story.run("put 1 a b c\nsettle\nrun 75ms");
    // then the connected nodes commit them and apply them in order
    for node in 1..=3 {
        assert_eq!(story.applied(node), ["a", "b", "c"], "n{node}");
    }
    // when a third node is disconnected
    story.run("cut 3\nput 1 d\nrun 300ms");
    // then nothing more is committed
    assert_eq!(story.applied(1), ["a", "b", "c"]);
}

/// 3.6.1: a node votes only for a candidate whose log is at least as up-to-date: its last entry has
/// a higher term, or the same term and at least the same index.
#[test]
fn votes_go_to_logs_at_least_as_up_to_date() {
    let cases = [((3, 2), true), ((4, 2), true), ((1, 3), true), ((2, 2), false), ((9, 1), false)];
    for ((index, term), is_granted) in cases {
        // given a log that ends with 3@2
        let mut story = Story::from_commands("node 1 log=1,1,2 term=4");
        // when a candidate whose log ends at this position asks for its vote
        let output = story.deliver_forged(2, 1, 5, vote_request(index, term));
        // then the candidate gets the vote only if its log is at least as up-to-date
        let verdict = if is_granted { "vote granted" } else { "vote refused" };
        assert!(output.contains(verdict), "{index}@{term}: {output}");
    }
}

/// 3.6.2: a leader commits an entry that a majority has stored only if the entry is of the leader's
/// own term. Entries of earlier terms are committed together with such an entry.
#[test]
fn earlier_terms_are_committed_indirectly() {
    // given a new leader, and an entry of an earlier term on all nodes
    let mut story =
        Story::from_commands("node 1 log=1,2 term=2\nnode 2 log=1,2 term=2\nnode 3 log=1,2 term=2");
    story.run("hold append\nlead 1\nrun 300ms");
    // when a follower acknowledges that entry, but not yet one of the new term
    story.deliver_forged(2, 1, 3, Body::AppendReply { result: AppendResult::Matched(Index(2)) });
    assert_eq!(story.status(1).committed, Index(0));
    // then nothing is committed until an entry of the new term is acknowledged
    story.run("free\nsettle");
    assert_eq!(story.status(1).committed, Index(3));
}

/// 3.7: requests are idempotent. A repeated append changes nothing.
#[test]
fn appends_are_idempotent() {
    // given a follower that has received an append
    let mut story = Story::from_commands("node 1 term=1\nshow writes");
    let body = append((1, 1), vec![entry(2, 2), entry(3, 2)], 0);
    story.deliver_forged(2, 1, 2, body.clone());
    // when it receives the same append again
    let output = story.deliver_forged(2, 1, 2, body);
    // then it acknowledges the entries, and writes nothing
    assert!(output.contains("ack 3") && !output.contains("writes"), "{output}");
}

/// 3.8: a node writes its term, vote and entries to stable storage before it answers.
#[test]
fn answers_wait_for_stable_storage() {
    // given a node whose disk does not sync
    let mut story = Story::from_commands("node 1 term=1\nhold-sync 1");
    // when it grants a vote and receives entries
    let vote_output = story.deliver_forged(2, 1, 2, vote_request(1, 1));
    let append_output = story.deliver_forged(2, 1, 2, append((1, 1), vec![entry(2, 2)], 0));
    // then it sends neither answer
    assert!(!vote_output.contains("-> n2 vote granted"), "{vote_output}");
    assert!(!append_output.contains("ack"), "{append_output}");
    // until the disk syncs
    let sync_output = story.run("sync 1");
    assert!(
        sync_output.contains("-> n2 vote granted") && sync_output.contains("ack 2"),
        "{sync_output}"
    );
}

/// 3.10: leadership can be transferred to a chosen node. The leader first brings that node up to
/// date, and refuses proposals meanwhile.
#[test]
fn leadership_is_transferred() {
    // given a follower that has not synced the last entry
    let mut story = Story::from_commands("cluster 3\nlead 1\nhold-sync 3\nput 1 a\nsettle");
    // when the leadership is to be transferred to it
    story.run("transfer 1 3");
    let proposal = story.propose(1, "b");
    // then proposals are refused, and the follower becomes the leader once it has synced the entry
    let refusal = ProposalRefusal::Transferring { to: NodeId(3) };
    assert_eq!(story.cluster.proposal_outcomes[&proposal], Outcome::Refused(refusal));
    assert!(story.leads(1));
    story.run("free-sync 3\nsettle");
    assert!(story.leads(3) && !story.leads(1));
}

/// 4.1: a membership is in force when it is appended, not when it is committed.
#[test]
fn a_membership_is_in_force_when_appended() {
    // given a follower in a cluster of three
    let mut story = Story::from_commands("node 1 term=1");
    // when an entry with five voters is appended
    let payload = Payload::Membership(membership_of(&[1, 2, 3, 4, 5], &[], &[]));
    let change = Entry { position: at(2, 2), payload };
    story.deliver_forged(2, 1, 2, append((1, 1), vec![change], 0));
    // then the new voters are in force, although the entry is not committed
    assert_eq!(story.voters(1), [1, 2, 3, 4, 5]);
    assert_eq!(story.status(1).committed, Index(0));
}

/// 4.2.1: learners do not count for elections and commits.
#[test]
fn learners_do_not_count_for_elections_or_commits() {
    // given two voters and two learners, with one voter disconnected
    let mut story = Story::from_commands(
        "voters 1 2 learners 3 4\nnode 1\nnode 2\nnode 3\nnode 4\nlead 1\ncut 2\nput 1 a\nsettle",
    );
    // then an entry on one voter and two learners is not committed
    assert_eq!(story.status(1).committed, Index(2));
    // and without a leader, no learner starts an election
    story.run("crash 1\ncrash 2\nrun 10s");
    assert_eq!(story.status(3).term, Term(2));
}

/// 4.2.3: a node that has just heard from its leader ignores vote requests, even of a higher term.
#[test]
fn vote_requests_of_disruptive_servers_are_ignored() {
    // given a follower that has just heard from its leader
    let mut story = Story::from_commands("cluster 3\nlead 1\nrun 75ms");
    // when a node asks for its vote in a much higher term
    story.deliver_forged(3, 2, 50, vote_request(9, 9));
    // then the follower keeps its term, unless the request belongs to a leadership transfer (3.10)
    assert_eq!(story.status(2).term, Term(2));
    story.deliver_forged(3, 2, 50, Body::RequestVote { last: at(9, 9), is_transfer: true });
    assert_eq!(story.status(2).term, Term(50));
}

/// 4.3: during a membership change, elections and commits need a majority of both the old and the
/// new voters.
#[test]
fn joint_consensus_needs_both_majorities() {
    for disconnected in [[2, 3], [4, 5]] {
        // given a joint membership in entry 2, with the old voters 1 2 3 and the new voters 1 4 5
        let mut story = Story::new();
        for node in 1..=5 {
            story.run(&format!("node {node} log=1,1 at 2 voters 1 4 5 outgoing 1 2 3"));
        }
        // when two of the old voters, or two of the new ones, are disconnected
        let cut_commands = disconnected.map(|node| format!("cut {node}")).join("\n");
        story.run(&format!("{cut_commands}\ncampaign 1\nsettle"));
        // then no leader is elected,
        assert!(!story.leads(1), "without {disconnected:?}");
        // and a leader that was elected before commits nothing
        story.run(&format!("heal\nhold append\nlead 1\n{cut_commands}\nfree\nput 1 a\nrun 100ms"));
        assert_eq!(story.status(1).committed, Index(0), "without {disconnected:?}");
    }
}

/// 5.3: if the leader has compacted the next entry that a follower needs, it sends a snapshot, and
/// then the entries after the snapshot.
#[test]
fn a_follower_gets_a_snapshot_instead_of_compacted_entries() {
    // given a leader that has compacted entries that a follower lacks
    let mut story = Story::from_commands(
        "cluster 3\nlead 1\ncut 3\nput 1 a b\nsettle\nsnapshot 1\nput 1 c\nsettle",
    );
    assert_eq!(story.status(1).snapshot, at(4, 2));
    // when the follower is connected again
    story.run("heal\nrun 1s");
    // then it has all commands, and the membership too
    assert_eq!(story.applied(3), ["a", "b", "c"]);
    assert_eq!(story.status(3).snapshot, at(4, 2));
    assert_eq!(story.voters(3), [1, 2, 3]);
}

/// 6.2: a follower names its leader when it refuses a proposal. A leader steps down if it has not
/// heard from a majority for an election timeout.
#[test]
fn clients_find_the_leader() {
    // given a follower that knows its leader
    let mut story = Story::from_commands("cluster 3\nlead 1");
    // when it gets a proposal
    let proposal = story.propose(2, "a");
    // then it names the leader
    let refusal = ProposalRefusal::NotLeader { leader: Some(NodeId(1)) };
    assert_eq!(story.cluster.proposal_outcomes[&proposal], Outcome::Refused(refusal));
    // and a disconnected leader steps down, so that its clients look for another leader
    story.run("cut 1\nrun 500ms");
    assert!(!story.leads(1));
}

/// 6.4: a leader confirms its leadership with a round of heartbeats before it answers reads.
/// Several reads can share a round.
#[test]
fn reads_are_confirmed_by_a_heartbeat_round() {
    // given a leader
    let mut story = Story::from_commands("cluster 3\nlead 1\nput 1 a\nsettle");
    // when it receives two reads, which wait until its heartbeats are answered
    story.run("hold-effects 1\nread 1\nread 1\nfree-effects 1");
    assert!(story.cluster.read_results.is_empty());
    // then one round confirms both, at the commit index
    story.run("settle");
    let reads: Vec<_> = story.cluster.read_results.values().copied().collect();
    assert_eq!(reads, [Ok(Index(3)), Ok(Index(3))]);
}

/// 9.6: pre-votes do not increase the term.
#[test]
fn pre_votes_do_not_increase_the_term() {
    // given a disconnected node
    let mut story = Story::from_commands("cluster 3\nlead 1\ncut 3");
    // when it tries to start elections for half a minute
    story.run("run 30s");
    // then its term is unchanged, and the leader stays the same when the node is connected again
    assert_eq!(story.status(3).term, Term(2));
    story.run("heal\nrun 1s");
    assert!(story.leads(1) && story.status(1).term == Term(2));
}

/// 10.2.1: a leader sends entries before it has synced them itself, and does not wait for answers
/// between appends.
#[test]
fn a_leader_writes_and_sends_in_parallel() {
    // given a leader whose disk is slow
    let mut story = Story::from_commands("cluster 3\nlead 1\nhold-sync 1");
    // when three commands are proposed
    let output = story.run("put 1 a b c");
    // then it sends three appends to each follower, and commits once both followers have synced
    assert_eq!(output.matches("append").count(), 6, "{output}");
    story.run("settle");
    assert_eq!((story.status(1).durable, story.status(1).committed), (Index(2), Index(5)));
}
