//! Tests the simulator's linearizability search on histories (logs of client calls) of which it is
//! known whether they are linearizable.
//!
//! The histories are generated. If the variable `RECORDED_HISTORIES` has the absolute path of a
//! folder with recordings of real systems, those are checked too. They are not part of the project.

#![cfg(feature = "kv")]
#![expect(clippy::print_stdout, reason = "the test prints how hard the recordings were")]

mod generated;
mod recorded;
mod register;

use sim_tests::internal::kv::linearizability::{Verdict, search};

use crate::generated::{ANOMALIES, Twins};
use crate::register::Register;

/// The step limit of the search. No recording needs more than about 21,000 steps, and a search that
/// runs up to the limit takes only about a second.
const STEPS_MAX: u64 = 1_000_000;

#[test]
fn every_history_gets_its_known_verdict() {
    for anomaly in &ANOMALIES {
        for seed in 0..40 {
            let Twins { right, wrong } = Twins::generate(seed, anomaly);
            for (calls, expected) in
                [(right, Verdict::Linearizable), (wrong, Verdict::NotLinearizable)]
            {
                let verdict = search(&Register, &calls, STEPS_MAX).verdict;
                assert_eq!(verdict, expected, "{}, seed {seed}: {calls:?}", anomaly.name);
            }
        }
    }
    if let Some(folder) = std::env::var_os("RECORDED_HISTORIES").filter(|it| !it.is_empty()) {
        recorded::check(folder.as_ref());
    }
}
