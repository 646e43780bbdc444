//! For the other crates of this workspace. Nothing here is offered to programs, and any release may
//! change or remove it.

pub use crate::terms::{NewTerm, Participant, SlotCopy, begin_term, ownership_of_newcomer};
use crate::{Epoch, ShardMap};

/// Makes several changes of the map of epoch `base` count as one. A cluster accepts any higher epoch, so a map that
/// skips one could overwrite another change.
pub fn count_as_one_change(map: &mut ShardMap, base: Epoch) {
    map.epoch = Epoch(base.0.saturating_add(1));
}
