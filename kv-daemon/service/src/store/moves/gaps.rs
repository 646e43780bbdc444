//! Records the changes of the members after which a watch of several slots would lack something.
//!
//! - A cluster that leaves the map takes its history along. The others remember it as a *former member*,
//!   so that a [merger](kv_api::watch::merger) that has never followed it can tell.
//! - At a *gap*, every such watch ends: keys were lost without events, or a name that positions
//!   may hold has come to mean another history.
//!
//! A watch of one slot needs neither, because it stops at the [boundary](super::boundaries) of that slot.

use std::collections::BTreeMap;
use std::sync::Arc;

use carp::{ClusterName, Ownership};
use serde::{Deserialize, Serialize};

use crate::store::Store;
use crate::store::level::WATCH_GAP_LEVEL;

/// Beyond this number, the earliest former member becomes a gap.
const FORMER_MEMBERS_MAX: usize = 64;

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Gaps {
    /// A watch of several slots cannot go on from below this revision.
    pub last_gap_revision: u64,
    /// Each has the revision of this cluster's last move before it left.
    pub former_members: Arc<BTreeMap<ClusterName, u64>>,
}

impl Gaps {
    pub fn is_empty(&self) -> bool {
        self.last_gap_revision == 0 && self.former_members.is_empty()
    }

    /// Whether a snapshot with this level and last move can hold them.
    pub fn are_possible(&self, level: u32, last_move_revision: u64) -> bool {
        let mut revisions = self.former_members.values().chain([&self.last_gap_revision]);
        WATCH_GAP_LEVEL <= level
            && !self.is_empty()
            && self.former_members.len() <= FORMER_MEMBERS_MAX
            && revisions.all(|it| *it <= last_move_revision)
    }

    fn add_former_member(&mut self, name: &ClusterName, moved_at: u64) {
        let members = Arc::make_mut(&mut self.former_members);
        members.insert(name.clone(), moved_at);
        if FORMER_MEMBERS_MAX < members.len()
            && let Some((revision, name)) = members.iter().map(|it| (*it.1, it.0.clone())).min()
        {
            members.remove(&name);
            self.last_gap_revision = self.last_gap_revision.max(revision);
        }
    }
}

impl Store {
    pub(crate) fn gaps(&self) -> &Gaps {
        &self.moves.gaps
    }

    /// Call this after the moves from `old` to `next` are recorded.
    pub(super) fn record_gaps(
        &mut self,
        old: Option<&Ownership>,
        next: &Ownership,
        has_got_lost_slots: bool,
    ) {
        if self.level < WATCH_GAP_LEVEL {
            return;
        }
        let is_listed = |name: &ClusterName| next.shard_map().member(name).is_some();
        let old = old.filter(|it| it.is_member());
        let (moved_at, gaps) = (self.moves.boundaries.last_move_revision(), &mut self.moves.gaps);
        // The history of a cluster from before it joined is not that of the store.
        let joins_with_history =
            old.is_none() && next.is_member() && next.slots_serving() == 0 && 1 < self.revision;
        let has_member_returned = gaps.former_members.keys().any(is_listed);
        if has_member_returned {
            Arc::make_mut(&mut gaps.former_members).retain(|name, _| !is_listed(name));
        }
        let others = old.into_iter().flat_map(Ownership::other_clusters);
        others
            .filter(|it| !is_listed(&it.id))
            .for_each(|it| gaps.add_former_member(&it.id, moved_at));
        let is_replaced = |name: &ClusterName| {
            let id_in = |it: &Ownership| it.shard_map().cluster_id(name);
            old.and_then(id_in).zip(id_in(next)).is_some_and(|(old, new)| old != new)
        };
        let has_replacement = next.shard_map().members().iter().any(|it| is_replaced(&it.id));
        if joins_with_history || has_member_returned || has_replacement {
            // A watch that has every change is at the next revision already. A move wakes it.
            self.revision += 2;
            self.moves.boundaries.add_departure(&[], self.revision);
        } else if !has_got_lost_slots {
            return;
        }
        self.moves.gaps.last_gap_revision = self.revision;
    }
}
