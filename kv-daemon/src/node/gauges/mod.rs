//! What a node measures of itself and its machine, and the limits in force. `observe` reports them.

pub(super) mod apply_lag;
pub(super) mod integrity;
pub mod quota;
pub(super) mod recent;
pub(super) mod room;
pub mod surroundings;
