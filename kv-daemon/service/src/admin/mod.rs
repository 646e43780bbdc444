//! The rules of administration that need no IO, and the reasons for which a call is refused.

pub mod join;
pub mod map_change;
pub mod map_changer;
pub mod members;
mod refusal;
pub mod rise;
pub mod roster;
pub mod token_gate;

pub use self::refusal::{AdminError, Class, LeaderProblem, Refusal, to_sentence};
