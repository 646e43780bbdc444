//! What a new cluster begins with: nothing, a first state, or a backup.
//!
//! The first states of two founders can differ, and so can two restores of one backup. So one founder writes its state, with all founders as voters,
//! and the others join with empty logs. They cannot campaign, and nothing commits before a majority has the snapshot.
//!
//! The cluster id covers the backup. So founders agree only if they have the same one, and none takes the id for that
//! of an empty cluster, whose first entry it could write itself.

use twox_hash::XxHash64;

use super::{Formation, Identity, cluster_formed_by};
use crate::types::ClusterId;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Origin {
    Empty,
    /// The state that a program passes to the library.
    FirstState,
    /// A node that finds a running cluster never reads its backup.
    UnreadBackup,
    /// With the digest of the backup and of how it is restored.
    Backup(u64),
}

impl Origin {
    pub(super) fn formation(self, founders: &[Identity]) -> Option<Formation> {
        let plain = cluster_formed_by(founders);
        let digest = match (self, founders) {
            (Origin::Empty, _) | (_, [_]) => return Some(plain),
            (Origin::UnreadBackup, _) => return None,
            (Origin::FirstState, _) => 0,
            (Origin::Backup(digest), _) => digest,
        };
        let cluster = ClusterId(XxHash64::oneshot(digest, &plain.cluster.0.to_le_bytes()));
        Some(Formation { cluster, ..plain })
    }

    /// The only founder that may form the cluster; `None` if all may. Their names differ.
    pub(super) fn restorer<'a>(
        self,
        founders: impl Iterator<Item = &'a Identity>,
    ) -> Option<&'a Identity> {
        founders.min_by_key(|it| &it.name).filter(|_| self != Origin::Empty)
    }
}
