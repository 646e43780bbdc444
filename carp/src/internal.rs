//! For the other crates of this workspace. Nothing here is offered to programs, and any release may
//! change or remove it.

use crate::{ClusterName, PlanError, ShardMap};

/// Like [`ShardMap::forget_member`], for when the coordinator does not answer, but may only be away. It
/// could give out the same slots, so they all go to the coordinator, and no moves are planned. The epoch
/// rises above those that it may have used meanwhile.
pub fn forget_without_coordinator(map: &mut ShardMap, id: &ClusterName) -> Result<(), PlanError> {
    map.forget_without_coordinator(id)
}

/// Does not change the epoch.
pub fn drop_pins(map: &mut ShardMap) {
    map.set_pinned_slots(&[]);
}
