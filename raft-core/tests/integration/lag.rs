//! A node knows for how long it has got nothing done, although it hears from its leader.

use bytes::Bytes;
use raft_core::internal::Lag;
use raft_core::message::Body;
use raft_core::types::{NodeId, Time};
use raft_core::write::SnapshotMeta;

use crate::support::parse::{at, membership_of};
use crate::support::story::Story;

fn start() -> Story {
    Story::from_commands("cluster 3\nlead 1\nrun 1s")
}

/// For how many whole seconds a node has been out of date, stalled, and without a commit.
fn lag_after(story: &mut Story, commands: &str, node: u64) -> [Option<u64>; 3] {
    story.run(&commands.replace(';', "\n"));
    let Lag { current_at, stalled_since, uncommitted_since } =
        story.cluster.replica(NodeId(node)).lag();
    let age = |at: Time| story.cluster.now.since(at).as_secs();
    [current_at, stalled_since, uncommitted_since].map(|it| it.map(age))
}

const WELL: [Option<u64>; 3] = [Some(0), None, None];

#[test]
fn a_follower_that_gets_only_heartbeats_is_out_of_date_from_the_first_missed_commit() {
    let mut story = start();
    assert_eq!(lag_after(&mut story, "hold 1->2 append; run 3s", 2), WELL);
    assert_eq!(lag_after(&mut story, "put 1 a; run 3500ms", 2), [Some(3), Some(3), None]);
    assert_eq!(lag_after(&mut story, "", 1), WELL);
    assert_eq!(lag_after(&mut story, "free; run 100ms", 2), WELL);
}

#[test]
fn a_follower_that_catches_up_is_as_old_as_the_last_heartbeat_that_it_has_applied() {
    let mut story = start();
    lag_after(&mut story, "hold 1->2 append; put 1 a; run 2s; put 1 b; run 1500ms", 2);
    let first = story.cluster.in_transit.remove(0).message;
    story.cluster.receive(first);
    assert_eq!(lag_after(&mut story, "run 200ms", 2), [Some(1), Some(0), None]);
}

#[test]
fn a_node_without_a_leader_ages_and_is_not_stalled() {
    assert_eq!(lag_after(&mut start(), "cut 2; run 2500ms", 2), [Some(2), None, None]);
}

#[test]
fn a_leader_that_has_not_committed_in_its_term_makes_nobody_current() {
    let mut story = Story::from_commands("cluster 3\nhold append\nlead 1\nrun 1s");
    assert_eq!(story.status(2).leader, Some(NodeId(1)));
    assert_eq!(lag_after(&mut story, "", 2), [None; 3]);
}

#[test]
fn a_leader_knows_how_long_its_oldest_entry_has_waited() {
    let mut story = start();
    let commands = "hold-sync 2; hold-sync 3; put 1 a; run 4s; put 1 b; run 2500ms";
    assert_eq!(lag_after(&mut story, commands, 1), [Some(0), None, Some(6)]);
    assert_eq!(lag_after(&mut story, "", 2), WELL);
    assert_eq!(lag_after(&mut story, "free-sync 2; run 100ms", 1), WELL);
}

#[test]
fn a_stall_outlasts_a_loss_of_contact() {
    let commands = "hold 1->2 append; put 1 a; run 2s; cut 2; run 2s; heal; run 1500ms";
    assert_eq!(lag_after(&mut start(), commands, 2), [Some(5), Some(5), None]);
}

#[test]
fn only_a_new_chunk_of_a_snapshot_is_progress() {
    let mut story = start();
    lag_after(&mut story, "hold 1->2 append; put 1 a", 2);
    let (position, membership) = (at(80, 2), membership_of(&[1, 2, 3], &[], &[]));
    let meta = SnapshotMeta { position, membership, body_bytes: 100, ..SnapshotMeta::default() };
    let stalls = [0, 5, 5].map(|offset| {
        story.run("run 2500ms");
        let data = Bytes::from("chunk");
        story.deliver_forged(1, 2, 2, Body::InstallSnapshot { meta: meta.clone(), offset, data });
        lag_after(&mut story, "drop", 2)[1]
    });
    assert_eq!(stalls, [Some(2), Some(0), Some(2)]);
}
