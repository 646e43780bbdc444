//! The status of a follower shows how far it is behind, even before it gets its first heartbeat. A
//! server needs that to decide whether it is ready for requests.
//!
//! In both tests, node 1 starts with two log entries of term 1 (`log=1,1`).
//! `deliver_forged(2, 1, 2, ..)` delivers a hand-made message from node 2 to node 1, in term 2.
//! `at(90, 2)` is the log position with index 90 and term 2.

use bytes::Bytes;
use raft_core::message::Body;
use raft_core::types::{Index, Term};
use raft_core::write::SnapshotMeta;

use crate::support::parse::{at, membership_of};
use crate::support::story::Story;

#[test]
fn a_follower_learns_the_commit_index_from_a_refused_append() {
    let mut story = Story::from_commands("node 1 log=1,1 term=1");
    story.deliver_forged(
        2,
        1,
        2,
        Body::Append { prev: at(90, 2), entries: Vec::new(), commit: Index(80) },
    );
    let status = story.status(1);
    assert_eq!((status.committed, status.committed_term), (Index(0), Term(0)));
    assert_eq!(status.leader_commit, Index(80));
}

#[test]
fn a_follower_learns_from_the_first_chunk_that_a_snapshot_is_committed() {
    let mut story = Story::from_commands("node 1 log=1,1 term=1");
    let (position, membership) = (at(80, 2), membership_of(&[1, 2, 3], &[], &[]));
    let meta = SnapshotMeta { position, membership, body_bytes: 100, ..SnapshotMeta::default() };
    story.deliver_forged(
        2,
        1,
        2,
        Body::InstallSnapshot { meta, offset: 0, data: Bytes::from("first") },
    );
    let status = story.status(1);
    assert_eq!((status.committed, status.leader_commit), (Index(0), Index(80)));
}
