//! Shrinks a failing plan: finds a plan that breaks the same rule with fewer faults, fewer requests
//! and smaller numbers.
//!
//! Each fault and each request is one *line* of the plan. The shrinker first removes the lines that
//! come after the failure or long before it, and replaces settings by their defaults. Then it
//! removes large blocks of lines, then smaller ones, down to single lines (delta debugging).
//! Finally it reduces numbers. It repeats all of this until nothing changes.
//!
//! Removing a line changes the random choices in the rest of the run. The failure can then vanish
//! by chance, so a plan with few lines is tried with several seeds before it is discarded.
//!
//! The caller decides when the time for shrinking is up, because the simulator must be
//! deterministic and therefore reads no clock.

use std::time::Duration;

use serde_json::Value;

use super::*;
use crate::rules::Violation;

/// The result of shrinking a plan.
#[derive(Clone, Debug)]
pub struct ShrinkResult {
    /// The smaller plan.
    pub plan: Plan,
    /// The failure of the smaller plan. It breaks the same rule as the original plan.
    pub violation: Violation,
    /// How many plans were run.
    pub run_count: u64,
}

/// How many seeds to try for a smaller plan, depending on its number of lines.
const SEEDS_FOR_MANY_LINES: u64 = 1;
const SEEDS_FOR_FEW_LINES: u64 = 6;

/// With this many lines or fewer, runs are short enough to try more seeds.
const FEW_LINES_MAX: usize = 200;

/// Shrinks a failing plan. `run` runs a plan, and returns its violation (if any) and its simulated
/// duration. When `is_time_up` returns true, shrinking stops and returns the smallest plan so far.
/// Returns `None` if the plan does not fail.
pub fn shrink(
    plan: &Plan,
    run: impl FnMut(&Plan) -> (Option<Violation>, Duration),
    is_time_up: impl FnMut() -> bool,
) -> Option<ShrinkResult> {
    let mut shrinker = Shrinker { run, is_time_up, run_count: 1 };
    let (violation, failed_at) = (shrinker.run)(plan);
    let mut best = SmallestFailure { plan: plan.clone(), violation: violation?, failed_at };
    loop {
        let before = best.plan.clone();
        shrinker.trim_end(&mut best);
        shrinker.trim_start(&mut best);
        shrinker.reset_settings(&mut best);
        shrinker.remove_lines(&mut best, |plan| &mut plan.ops);
        shrinker.remove_lines(&mut best, |plan| &mut plan.faults);
        shrinker.trim_end(&mut best);
        shrinker.reduce_numbers(&mut best);
        if before == best.plan || (shrinker.is_time_up)() {
            let SmallestFailure { plan, violation, .. } = best;
            return Some(ShrinkResult { plan, violation, run_count: shrinker.run_count });
        }
    }
}

/// The smallest plan so far.
struct SmallestFailure {
    plan: Plan,
    violation: Violation,
    failed_at: Duration,
}

struct Shrinker<Run, IsTimeUp> {
    run: Run,
    is_time_up: IsTimeUp,
    run_count: u64,
}

impl<Run, IsTimeUp> Shrinker<Run, IsTimeUp>
where
    Run: FnMut(&Plan) -> (Option<Violation>, Duration),
    IsTimeUp: FnMut() -> bool,
{
    /// Replaces the best plan by `candidate` if `candidate` breaks the same rule, with the current
    /// seed or one of the next few seeds. Returns whether the plan was replaced.
    fn try_candidate(&mut self, best: &mut SmallestFailure, candidate: Plan) -> bool {
        if candidate == best.plan {
            return false;
        }
        let line_count = candidate.line_count();
        let seed_count =
            if line_count <= FEW_LINES_MAX { SEEDS_FOR_FEW_LINES } else { SEEDS_FOR_MANY_LINES };
        for offset in 0..seed_count {
            if (self.is_time_up)() {
                return false;
            }
            let mut plan = candidate.clone();
            plan.seed = best.plan.seed.wrapping_add(offset);
            self.run_count += 1;
            let (violation, failed_at) = (self.run)(&plan);
            if let Some(violation) = violation.filter(|it| it.rule == best.violation.rule) {
                *best = SmallestFailure { plan, violation, failed_at };
                return true;
            }
        }
        false
    }

    /// Removes everything after the failure.
    fn trim_end(&mut self, best: &mut SmallestFailure) {
        let mut plan = best.plan.clone();
        let end = best.failed_at + Duration::from_millis(1);
        plan.faults.retain(|it| it.at <= end);
        plan.ops.retain(|it| it.at <= end);
        plan.fault_phase = plan.fault_phase.min(end);
        if !self.try_candidate(best, plan.clone()) {
            // Some failures appear only after the fault phase (the part of the run in which faults
            // are injected) has ended. Try ending that phase shortly after the last line instead.
            let last_line_time = |plan: &Plan| {
                let faults = plan.faults.iter().map(|it| it.at);
                faults.chain(plan.ops.iter().map(|it| it.at)).max().unwrap_or_default()
            };
            for after_ms in [1, 100, 2_000, 10_000] {
                let mut plan = best.plan.clone();
                plan.fault_phase =
                    plan.fault_phase.min(last_line_time(&plan) + Duration::from_millis(after_ms));
                if self.try_candidate(best, plan) {
                    return;
                }
            }
        }
    }

    /// Removes everything long before the failure, and shifts the remaining lines to the beginning
    /// of the run.
    fn trim_start(&mut self, best: &mut SmallestFailure) {
        for (numerator, denominator) in [(15, 16), (7, 8), (3, 4), (1, 2), (1, 4)] {
            let cut_at = best.failed_at * numerator / denominator;
            let mut plan = best.plan.clone();
            plan.faults.retain(|it| cut_at <= it.at);
            plan.ops.retain(|it| cut_at <= it.at);
            plan.faults.iter_mut().for_each(|it| it.at -= cut_at);
            plan.ops.iter_mut().for_each(|it| it.at -= cut_at);
            // Add three seconds, because the shortened run has to elect its first leader.
            plan.fault_phase = plan.fault_phase.saturating_sub(cut_at) + Duration::from_secs(3);
            if self.try_candidate(best, plan) {
                return;
            }
        }
    }

    /// Removes blocks of lines: first all lines, then half of them, down to single lines.
    fn remove_lines<T: Clone>(
        &mut self,
        best: &mut SmallestFailure,
        lines_of: fn(&mut Plan) -> &mut Vec<Timed<T>>,
    ) {
        let mut block_len = lines_of(&mut best.plan).len();
        while 0 < block_len {
            let mut from = 0;
            loop {
                let mut plan = best.plan.clone();
                let lines = lines_of(&mut plan);
                if lines.len() <= from {
                    break;
                }
                let to = lines.len().min(from + block_len);
                lines.drain(from..to);
                if !self.try_candidate(best, plan) {
                    from += block_len;
                }
                if (self.is_time_up)() {
                    return;
                }
            }
            block_len /= 2;
        }
    }

    /// Replaces settings by their defaults, and tries a smaller cluster that starts already formed.
    fn reset_settings(&mut self, best: &mut SmallestFailure) {
        let changes: [fn(&mut Plan); 14] = [
            |plan| plan.clusters = 1,
            |plan| plan.moves = MoveSettings::default(),
            |plan| plan.settings = Settings::default(),
            |plan| plan.alternate_limits = None,
            |plan| plan.drift_ppm.clear(),
            |plan| plan.disk = DiskLatency::default(),
            |plan| plan.encrypted = false,
            |plan| plan.values = None,
            |plan| {
                // Otherwise a move of values could wait for an upgrade for ever.
                let finishes_at_end = plan.levels.finishes_at_end && plan.values.is_some();
                plan.levels = LevelSettings { finishes_at_end, ..LevelSettings::default() };
            },
            |plan| plan.start = Start::Formed,
            |plan| plan.learners = 0,
            |plan| plan.spares = 0,
            |plan| plan.voters = plan.voters.min(3),
            |plan| plan.voters = plan.voters.min(5),
        ];
        for change in changes {
            let mut plan = best.plan.clone();
            change(&mut plan);
            // Skip the candidate if a line names a machine or cluster that the change removed.
            if plan.validation_error().is_none() {
                self.try_candidate(best, plan);
            }
        }
    }

    /// Reduces durations and sizes.
    fn reduce_numbers(&mut self, best: &mut SmallestFailure) {
        for fault_index in 0..best.plan.faults.len() {
            let mut value_count = 0;
            best.plan.faults[fault_index].what.with_edited_values(|_| value_count += 1);
            let mut edit = |edit: &mut dyn FnMut(&mut Value)| {
                let mut plan = best.plan.clone();
                plan.faults[fault_index].what =
                    plan.faults[fault_index].what.with_edited_values(edit);
                self.try_candidate(best, plan);
            };
            for divisor in [100, 10, 2] {
                edit(&mut |value| {
                    if let Ok(time) = duration::deserialize(&*value) {
                        *value = duration::DisplayDuration(time / divisor).to_string().into();
                    }
                });
            }
            // Try to replace each value of the fault by a harmless one, one value at a time.
            for chosen_index in 0..value_count {
                let mut value_indexes = 0..value_count;
                edit(&mut |value| {
                    if value_indexes.next() == Some(chosen_index) {
                        *value = mildest_value(value);
                    }
                });
            }
        }
        let mut plan = best.plan.clone();
        for op in &mut plan.ops {
            (op.what.size, op.what.key) = (1, 0);
        }
        self.try_candidate(best, plan);
    }
}

/// The most harmless replacement for this JSON value of a fault: 0, `0s`, or no data loss.
fn mildest_value(value: &Value) -> Value {
    match value.as_str() {
        None if value.is_number() => 0.into(),
        // The values of `CrashLoss`: what a crash does to data that was not synced.
        Some("some" | "garbage") => "nothing".into(),
        Some(_) if duration::deserialize(value).is_ok() => "0s".into(),
        _ => value.clone(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::rules::Rule;

    fn violation(rule: Rule) -> Option<Violation> {
        Some(Violation { rule, details: String::new() })
    }

    /// The shrinker must keep every machine and cluster that a fault names, or the run would panic.
    /// A panic breaks rule I20. So if the original plan also broke I20, the shrinker would mistake
    /// the new panic for the original failure.
    #[test]
    fn machines_and_clusters_that_a_line_names_are_kept() {
        for (settings, target) in
            [(r#"{"clusters":2}"#, r#"{"leader-of":"cluster2"}"#), (r#"{"voters":5}"#, r#""m5""#)]
        {
            let text =
                format!("{settings}\n{{\"at\":\"1s\",\"fault\":\"reset\",\"target\":{target}}}");
            let plan: Plan = text.parse().expect("a plan");
            let run = |plan: &Plan| {
                (violation(Rule::I20).filter(|_| !plan.faults.is_empty()), Duration::from_secs(2))
            };
            let shrunk = shrink(&plan, run, || false).expect("the plan fails").plan;
            assert_eq!((shrunk.clusters, shrunk.voters), (plan.clusters, plan.voters));
        }
    }

    /// A fake run. It breaks rule I6 if the plan has a crash and two deletes, and another rule
    /// otherwise.
    fn fake_run(plan: &Plan) -> (Option<Violation>, Duration) {
        let delete_count = plan.ops.iter().filter(|op| op.what.kind == OpKind::Delete).count();
        let has_fault =
            |predicate: fn(&Fault) -> bool| plan.faults.iter().any(|it| predicate(&it.what));
        let has_crash = has_fault(|it| matches!(it, Fault::Crash { .. }));
        let broken_rule =
            if has_crash && 2 <= delete_count { violation(Rule::I6) } else { violation(Rule::I1) };
        (broken_rule, plan.fault_phase)
    }

    fn failing_plan() -> Plan {
        (0..)
            .map(generate)
            .find(|plan| fake_run(plan).0.expect("every fake run fails").rule == Rule::I6)
            .expect("some plan has crashes and deletes")
    }

    #[test]
    fn lines_that_do_not_matter_are_removed() {
        let shrunk = shrink(&failing_plan(), fake_run, || false).expect("the plan fails");
        assert_eq!(shrunk.violation.rule, Rule::I6);
        assert_eq!((shrunk.plan.faults.len(), shrunk.plan.ops.len()), (1, 2));
        assert_eq!(shrunk.plan.settings, Settings::default());
        let Fault::Crash { after_disk_ops, loss, .. } = shrunk.plan.faults[0].what else {
            panic!("the remaining fault must be the crash: {}", shrunk.plan)
        };
        assert_eq!((after_disk_ops, loss), (0, CrashLoss::Nothing));
    }

    #[test]
    fn a_plan_that_does_not_fail_is_not_shrunk() {
        let passing_run = |_: &Plan| (None, Duration::from_secs(1));
        assert!(shrink(&generate(1), passing_run, || false).is_none());
    }

    /// The plan that is returned when time is over still fails.
    #[test]
    fn shrinking_stops_when_time_is_over() {
        let mut calls_left = 20;
        let is_time_up = || {
            calls_left -= 1;
            calls_left <= 0
        };
        let shrunk = shrink(&failing_plan(), fake_run, is_time_up).expect("the plan fails");
        assert_eq!(fake_run(&shrunk.plan).0.expect("the shrunk plan fails").rule, Rule::I6);
        assert!(shrunk.run_count <= 21);
    }
}
