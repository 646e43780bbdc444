//! The status of a follower shows how far it is behind, even before its first heartbeat. A server
//! needs that to decide whether it is ready.

use bytes::Bytes;
use raft_core::message::Body;
use raft_core::types::{Index, Term};
use raft_core::write::SnapshotMeta;

use crate::support::script::Story;
use crate::support::words::{at, voters};

#[test]
fn a_follower_learns_the_commit_index_from_a_refused_append() {
    let mut story = Story::of("node 1 log=1,1 term=1");
    story.forge(2, 1, 2, Body::Append { prev: at(90, 2), entries: Vec::new(), commit: Index(80) });
    let status = story.status(1);
    assert_eq!((status.committed, status.committed_term), (Index(0), Term(0)));
    assert_eq!(status.leader_commit, Index(80));
}

#[test]
fn a_follower_learns_from_the_first_chunk_that_a_snapshot_is_committed() {
    let mut story = Story::of("node 1 log=1,1 term=1");
    let (position, membership) = (at(80, 2), voters(&[1, 2, 3], &[], &[]));
    let meta = SnapshotMeta { position, membership, body_bytes: 100, ..SnapshotMeta::default() };
    story.forge(2, 1, 2, Body::InstallSnapshot { meta, offset: 0, data: Bytes::from("first") });
    let status = story.status(1);
    assert_eq!((status.committed, status.leader_commit), (Index(0), Index(80)));
}
