//! What release ac9c422 stored differently: learners had no goal, and names could be longer.
//!
//! The bytes show which format a membership has. The two formats are the same up to the number of
//! learners. After that, a learner takes 8 bytes in the old format and at least 12 in today's, so
//! only one of the two ends where the record ends.

use std::collections::{BTreeMap, BTreeSet};

use serde::Deserialize;

use crate::codec::decode_value;
use crate::membership::{LearnerGoal, Member, Membership};
use crate::types::{LogPosition, NodeId};
use crate::write::SnapshotMeta;

/// The longest name that an existing node can have, in bytes. New nodes have a lower limit.
pub(crate) const STORED_NAME_BYTES_MAX: usize = 255;

#[derive(Deserialize)]
struct OldMembership {
    members: BTreeMap<NodeId, Member>,
    voters: BTreeSet<NodeId>,
    outgoing: BTreeSet<NodeId>,
    learners: BTreeSet<NodeId>,
}

impl OldMembership {
    /// That release never promoted a learner, so each is a reader. An outgoing voter could be
    /// listed as a learner too; now it is only the former.
    fn convert(self) -> Option<Membership> {
        let OldMembership { members, voters, outgoing, learners } = self;
        let readers = learners.difference(&outgoing).map(|id| (*id, LearnerGoal::Reader)).collect();
        Membership::new(members, voters, outgoing, readers)
    }
}

pub(crate) fn decode_membership(bytes: &[u8]) -> Option<Membership> {
    decode_value::<OldMembership>(bytes, "a membership").ok()?.convert()
}

pub(crate) fn decode_snapshot_meta(bytes: &[u8]) -> Option<SnapshotMeta> {
    let (position, membership, body_bytes, digest): (LogPosition, OldMembership, u64, u64) =
        decode_value(bytes, "snapshot metadata").ok()?;
    Some(SnapshotMeta { position, membership: membership.convert()?, body_bytes, digest })
}
