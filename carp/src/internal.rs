//! For the other crates of this workspace. Nothing here is offered to programs, and any release may
//! change or remove it.

pub use crate::terms::*;
use crate::{Epoch, ShardMap};

/// Makes several changes of the map of epoch `base` count as one. A cluster accepts any higher epoch, so a map that
/// skips one could overwrite another change.
pub fn count_as_one_change(map: &mut ShardMap, base: Epoch) {
    map.epoch = Epoch(base.0.saturating_add(1));
}

/// Raises the epochs of slots so that a cluster with the map `other` takes `map` at a later epoch. Returns whether the
/// maps differ in an owner.
pub fn overrule(map: &mut ShardMap, other: &ShardMap) -> bool {
    let disputed = Vec::from_iter(map.diff(other).iter().map(|it| usize::from(it.slot.0)));
    for (index, (ours, theirs)) in map.slot_epochs.iter_mut().zip(&other.slot_epochs).enumerate() {
        *ours = theirs.saturating_add(disputed.binary_search(&index).is_ok().into()).max(*ours);
    }
    !disputed.is_empty()
}

/// Does not change the epoch.
pub fn drop_pins(map: &mut ShardMap) {
    map.set_pinned_slots(&[]);
}
