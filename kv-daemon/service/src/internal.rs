//! For the other crates of this workspace. Nothing here is offered to programs, and any release may
//! change or remove it.

pub use crate::store::comparison::Comparison;
pub use crate::store::entry::Entry;
