//! Commands that work on the files of a stopped node.

pub mod inspect;
pub mod recover;
