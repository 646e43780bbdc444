//! Whether a cluster has taken the place of one with another log. From level 10 on, the store knows that for a fact.
//!
//! In a log of level 10, the successor of a coordinator may skip epochs with a [`Claim`]. This program proposes none, but
//! has to apply them as the release that wrote them did.

use carp::internal::count_as_one_change;
use carp::{Epoch, ShardMap, ShardMapError};
use serde::Deserialize;

use super::Store;
use super::level::LINEAGE_LEVEL;
use super::rights::REVISION_BUMP;

pub(crate) const SKIPPED_EPOCHS: u64 = 1_000_000;

/// Below level 10 it has its default.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Lineage {
    is_restored: bool,
    skip: Skip,
}

/// Whether the cluster has to skip epochs once it is the coordinator.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Skip {
    #[default]
    NotDue,
    /// If its map lists no other cluster, that may be only because the map is old.
    WithOthers,
    /// An operator has given up all others.
    EvenAlone,
    /// It has skipped, but a member may not know that.
    Unconfirmed,
}

/// What a map does to its coordinator. It travels in the extra field `claim` of the map's JSON, which older programs
/// and all other clusters ignore.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Claim {
    /// It is attached in the place of a cluster with its name. Its data is as old as a backup's.
    Replaces,
    /// The coordinator before it is forgotten.
    Inherits,
    /// The map is [`skipped`].
    Skips,
    /// The map is the one in force, and all members hold it.
    Confirms,
}

impl Lineage {
    const RESTORED: Lineage = Lineage { is_restored: true, skip: Skip::WithOthers };

    pub fn to_byte(self) -> u8 {
        u8::from(self.is_restored) | (self.skip as u8) << 1
    }

    pub fn from_byte(byte: u8) -> Option<Lineage> {
        let skip = *[Skip::NotDue, Skip::WithOthers, Skip::EvenAlone, Skip::Unconfirmed]
            .get(usize::from(byte >> 1))?;
        Some(Lineage { is_restored: byte & 1 == 1, skip })
    }
}

/// The same map at the epoch after a skip.
pub(crate) fn skipped(map: &ShardMap) -> ShardMap {
    let (mut map, epoch) = (map.clone(), map.epoch());
    count_as_one_change(&mut map, Epoch(epoch.0.saturating_add(SKIPPED_EPOCHS - 1)));
    map
}

impl Store {
    /// Whether its data may be older than what the other clusters have seen of this member. Below level 10, only the
    /// revision hints at that.
    pub(crate) fn is_restored(&self) -> bool {
        match self.level < LINEAGE_LEVEL {
            true => REVISION_BUMP <= self.revision,
            false => self.lineage.is_restored,
        }
    }

    /// What a successor has to claim next, once all members hold its map.
    pub(crate) fn due_claim(&self) -> Option<Claim> {
        let map = self.ownership.as_ref()?.shard_map();
        match self.lineage.skip {
            _ if !self.coordinates(map) => None,
            Skip::NotDue => None,
            Skip::WithOthers => (1 < map.members().len()).then_some(Claim::Skips),
            Skip::EvenAlone => Some(Claim::Skips),
            Skip::Unconfirmed => Some(Claim::Confirms),
        }
    }

    fn coordinates(&self, map: &ShardMap) -> bool {
        self.ownership.as_ref().is_some_and(|own| *own.cluster() == map.coordinator().id)
    }

    pub(super) fn mark_restored(&mut self) {
        if LINEAGE_LEVEL <= self.level {
            self.lineage = Lineage::RESTORED;
        }
    }

    /// The claim that comes with `map`, if it concerns this cluster. A skip changes nothing but the epoch, so it is
    /// refused if another map has come first.
    pub(super) fn check_claim(
        &self,
        map: &ShardMap,
        json: &[u8],
    ) -> Result<Option<Claim>, ShardMapError> {
        #[derive(Deserialize)]
        struct Fields {
            claim: Claim,
        }
        let own = self.ownership.as_ref().map(|it| it.shard_map());
        let Some(own) = own.filter(|_| LINEAGE_LEVEL <= self.level && self.coordinates(map)) else {
            return Ok(None);
        };
        let claim = serde_json::from_slice::<Fields>(json).ok().map(|it| it.claim);
        match claim {
            Some(Claim::Confirms) => Ok(claim.filter(|_| own == map && claim == self.due_claim())),
            _ if own == map => Ok(None),
            Some(Claim::Skips) if claim != self.due_claim() || *map != skipped(own) => {
                Err(ShardMapError::ConflictingEpoch(map.epoch()))
            }
            _ => Ok(claim),
        }
    }

    /// Called when a map has taken effect. No map comes before the first one.
    pub(super) fn follow_claim(&mut self, claim: Option<Claim>, is_first: bool) {
        match claim {
            Some(Claim::Replaces) => self.mark_restored(),
            Some(Claim::Inherits) => self.lineage.skip = Skip::EvenAlone,
            Some(Claim::Skips) => self.lineage.skip = Skip::Unconfirmed,
            None if !is_first => {}
            Some(Claim::Confirms) | None => self.lineage.skip = Skip::NotDue,
        }
    }
}
