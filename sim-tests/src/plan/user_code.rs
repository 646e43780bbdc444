//! Adds state machines that are slow, and snapshots that fail.

use std::time::Duration;

use super::sequences::{add, draw_machine};
use super::*;
use crate::rng::Rng;

pub(super) fn add_user_code_faults(plan: &mut Plan) {
    let (mut rng, end) = (Rng::stream(plan.seed, "user code", 0), plan.fault_phase);
    // Only the server limits its log, and its store is neither slow nor fails.
    if plan.log_bytes_max().is_some() || rng.below(4) != 0 {
        return;
    }
    let has_apply_thread = rng.below(4) != 0;
    for number in 0..rng.range(2..12) {
        let at = rng.uniform_duration(Duration::ZERO, end);
        let target = if rng.coin() { Target::Leader } else { draw_machine(plan, &mut rng) };
        let lasts = rng.log_uniform_duration(Duration::from_secs(1), Duration::from_secs(30));
        if has_apply_thread && number % 2 == 0 {
            let call_time =
                rng.log_uniform_duration(Duration::from_millis(1), Duration::from_secs(60));
            add(plan, at, Fault::SlowState { target, lasts, call_time });
        } else {
            add(plan, at, Fault::BadSnapshots { target, lasts });
            add(plan, at + lasts / 2, Fault::Snapshot { target });
        }
    }
    if has_apply_thread {
        add(plan, end - Duration::from_millis(6), Fault::Drill { drill: Drill::HungState });
    }
    plan.faults.sort_by_key(|fault| fault.at);
}
