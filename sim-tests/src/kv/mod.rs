//! The key-value service in the simulation ([`Kv`]), and three checkers of its answers.
//!
//! Requests, answers and applied commands are recorded in a [`history::History`]. At the end of a
//! run, each checker examines the whole history:
//!
//! - Checker A ([`white_box`]) knows the log. It applies the logged commands to a store of its own,
//!   and compares every recorded answer with the answer of that store.
//! - Checker B ([`black_box`]) knows only requests and answers. For each key, it searches for an
//!   order of the operations that explains every answer. The search is in [`linearizability`].
//!   [`model`] defines the expected behaviour of a key. Tests compare the search with the simpler
//!   one in [`brute_force`].
//! - [`values`] checks rule I16 of [`crate::rules`]: every value that is read was written.
//!
//! The module `watches` runs a few watches during the run, and checks against the log that they
//! return every change once and in order (rule I24). If there are several clusters, the module
//! `tasks` moves slots (groups of keys) between them, and [`moves`] checks each step of these moves
//! during the run (rule I18).
//!
//! A and B share no code except the history, so a bug in one checker does not affect the other.
//! To keep its search short, B first tries the order that A found. That order is only a hint: B
//! still checks that the order explains every answer. B skips list requests, stale reads, reads
//! at old revisions, and the transactions of `random_transactions`.
//!
//! The checkers use the real store's code only to decode commands. They execute the commands with
//! code of their own, so that they do not repeat the store's bugs. The checkers read no clock.

mod admission;
mod app;
pub mod black_box;
pub mod brute_force;
mod call;
mod comparison;
mod drills;
mod floor;
pub mod history;
mod history_recorder;
mod limits;
pub mod linearizability;
pub mod model;
pub mod moves;
mod old_reads;
mod random_transactions;
mod reference;
mod sharding;
mod staging;
mod tasks;
mod uploads;
pub mod values;
mod watches;
pub mod white_box;

use std::fmt;

pub use app::Kv;
use history::History;

use crate::app::OpId;

/// An error that a checker found: answers that contradict each other or the log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Inconsistency {
    /// The checker that found it.
    pub checker: &'static str,
    /// A description of the error.
    pub what: String,
    /// The operations involved.
    pub operations: Vec<OpId>,
}

/// Runs all checkers, even after one has failed: if checkers A and B disagree, the bug may be in a
/// checker. Returns the result of checker A's replay of the logs.
///
/// # Errors
///
/// One error for each checker that failed.
pub fn check_all(history: &History) -> Result<white_box::Replay, Vec<Inconsistency>> {
    let white_box_result = white_box::check(history);
    let order_hint = white_box_result.as_ref().map_or(&[][..], |replay| &replay.operation_order);
    let black_box_result = black_box::check(history, order_hint, black_box::STEPS_MAX);
    let values_result = values::check(history);
    match (white_box_result, black_box_result, values_result) {
        (Ok(replay), Ok(_), Ok(())) => Ok(replay),
        (white_box_result, black_box_result, values_result) => {
            Err([white_box_result.err(), black_box_result.err(), values_result.err()]
                .into_iter()
                .flatten()
                .collect())
        }
    }
}

impl Inconsistency {
    /// The description, and a line for each operation involved.
    pub fn explain(&self, history: &History) -> String {
        let mut text = self.to_string();
        for &id in &self.operations {
            text.push_str(&format!("\n  {}", history.operation(id)));
        }
        text
    }
}

impl fmt::Display for Inconsistency {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.checker, self.what)
    }
}
