//! Shrinks a failing plan: finds one that breaks the same rule with fewer faults, fewer requests
//! and smaller numbers.
//!
//! First, the lines (faults and requests) after the failure or long before it are removed, and
//! settings are replaced by their defaults. Then large blocks of lines are removed, then smaller
//! ones, down to single lines (delta debugging). Finally numbers are reduced. All of this is
//! repeated until nothing changes.
//!
//! Removing a line changes the random choices in the rest of the run. So a plan with few lines is
//! tried with several seeds before it is discarded. The caller limits the time, because this module
//! must not read a clock.

use std::time::Duration;

use serde_json::Value;

use super::*;
use crate::rules::Violation;

/// The result of shrinking a plan.
#[derive(Clone, Debug)]
pub struct Shrunk {
    /// The smaller plan.
    pub plan: Plan,
    /// How it breaks the same rule.
    pub violation: Violation,
    /// How many plans were run.
    pub runs: u64,
}

/// How many seeds to try for a smaller plan, depending on its number of lines.
const SEEDS_FOR_MANY_LINES: u64 = 1;
const SEEDS_FOR_FEW_LINES: u64 = 6;

/// With this many lines or fewer, runs are short enough to try more seeds.
const FEW_LINES: usize = 200;

/// Shrinks a failing plan. `run` runs a plan, and returns its violation (if any) and its simulated
/// duration. When `is_time_up` returns true, shrinking stops and returns the smallest plan so far.
/// Returns `None` if the plan does not fail.
pub fn shrink(
    plan: &Plan,
    run: impl FnMut(&Plan) -> (Option<Violation>, Duration),
    is_time_up: impl FnMut() -> bool,
) -> Option<Shrunk> {
    let mut shrinker = Shrinker { run, is_time_up, runs: 1 };
    let (violation, ended) = (shrinker.run)(plan);
    let mut best = Best { plan: plan.clone(), violation: violation?, ended };
    loop {
        let before = best.plan.clone();
        shrinker.cut_end(&mut best);
        shrinker.cut_start(&mut best);
        shrinker.reset_settings(&mut best);
        shrinker.remove_lines(&mut best, |plan| &mut plan.ops);
        shrinker.remove_lines(&mut best, |plan| &mut plan.faults);
        shrinker.cut_end(&mut best);
        shrinker.reduce_numbers(&mut best);
        if before == best.plan || (shrinker.is_time_up)() {
            let Best { plan, violation, .. } = best;
            return Some(Shrunk { plan, violation, runs: shrinker.runs });
        }
    }
}

/// The smallest plan so far.
struct Best {
    plan: Plan,
    violation: Violation,
    ended: Duration,
}

struct Shrinker<Run, IsTimeUp> {
    run: Run,
    is_time_up: IsTimeUp,
    runs: u64,
}

impl<Run, IsTimeUp> Shrinker<Run, IsTimeUp>
where
    Run: FnMut(&Plan) -> (Option<Violation>, Duration),
    IsTimeUp: FnMut() -> bool,
{
    /// Replaces the best plan by `candidate` if `candidate` breaks the same rule, with the current
    /// seed or one of the next few seeds. Returns whether the plan was replaced.
    fn attempt(&mut self, best: &mut Best, candidate: Plan) -> bool {
        if candidate == best.plan {
            return false;
        }
        let lines = candidate.faults.len() + candidate.ops.len();
        let seeds = if lines <= FEW_LINES { SEEDS_FOR_FEW_LINES } else { SEEDS_FOR_MANY_LINES };
        for offset in 0..seeds {
            if (self.is_time_up)() {
                return false;
            }
            let plan = Plan { seed: best.plan.seed.wrapping_add(offset), ..candidate.clone() };
            self.runs += 1;
            let (violation, ended) = (self.run)(&plan);
            if let Some(violation) = violation.filter(|it| it.rule == best.violation.rule) {
                *best = Best { plan, violation, ended };
                return true;
            }
        }
        false
    }

    /// Removes everything after the failure.
    fn cut_end(&mut self, best: &mut Best) {
        let mut plan = best.plan.clone();
        let end = best.ended + Duration::from_millis(1);
        plan.faults.retain(|it| it.at <= end);
        plan.ops.retain(|it| it.at <= end);
        plan.fault_phase = plan.fault_phase.min(end);
        if !self.attempt(best, plan.clone()) {
            // The failure may occur only after the fault phase has ended. Try ending the phase
            // shortly after the last line instead.
            let last = |plan: &Plan| {
                let faults = plan.faults.iter().map(|it| it.at);
                faults.chain(plan.ops.iter().map(|it| it.at)).max().unwrap_or_default()
            };
            for after_ms in [1, 100, 2_000, 10_000] {
                let mut plan = best.plan.clone();
                plan.fault_phase =
                    plan.fault_phase.min(last(&plan) + Duration::from_millis(after_ms));
                if self.attempt(best, plan) {
                    return;
                }
            }
        }
    }

    /// Removes everything long before the failure, and moves the rest to the beginning.
    fn cut_start(&mut self, best: &mut Best) {
        for (part, whole) in [(15, 16), (7, 8), (3, 4), (1, 2), (1, 4)] {
            let cut_at = best.ended * part / whole;
            let mut plan = best.plan.clone();
            plan.faults.retain(|it| cut_at <= it.at);
            plan.ops.retain(|it| cut_at <= it.at);
            plan.faults.iter_mut().for_each(|it| it.at -= cut_at);
            plan.ops.iter_mut().for_each(|it| it.at -= cut_at);
            // Add three seconds, because the shortened run has to elect its first leader.
            plan.fault_phase = plan.fault_phase.saturating_sub(cut_at) + Duration::from_secs(3);
            if self.attempt(best, plan) {
                return;
            }
        }
    }

    /// Removes blocks of lines: first all lines, then half of them, down to single lines.
    fn remove_lines<T: Clone>(&mut self, best: &mut Best, of: fn(&mut Plan) -> &mut Vec<Timed<T>>) {
        let mut block = of(&mut best.plan).len();
        while 0 < block {
            let mut from = 0;
            loop {
                let mut plan = best.plan.clone();
                let lines = of(&mut plan);
                if lines.len() <= from {
                    break;
                }
                let to = lines.len().min(from + block);
                lines.drain(from..to);
                if !self.attempt(best, plan) {
                    from += block;
                }
                if (self.is_time_up)() {
                    return;
                }
            }
            block /= 2;
        }
    }

    /// Replaces settings by their defaults, and tries a smaller cluster that starts already formed.
    fn reset_settings(&mut self, best: &mut Best) {
        let changes: [fn(&mut Plan); 12] = [
            |plan| plan.clusters = 1,
            |plan| plan.moves = MoveSettings::default(),
            |plan| plan.settings = Settings::default(),
            |plan| plan.other_limits = None,
            |plan| plan.drift_ppm.clear(),
            |plan| plan.disk = DiskLatency::default(),
            |plan| plan.encrypted = false,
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
                self.attempt(best, plan);
            }
        }
    }

    /// Reduces durations and sizes.
    fn reduce_numbers(&mut self, best: &mut Best) {
        for fault in 0..best.plan.faults.len() {
            let mut value_count = 0;
            best.plan.faults[fault].what.edited(|_| value_count += 1);
            let mut edit = |edit: &mut dyn FnMut(&mut Value)| {
                let mut plan = best.plan.clone();
                plan.faults[fault].what = plan.faults[fault].what.edited(edit);
                self.attempt(best, plan);
            };
            for divisor in [100, 10, 2] {
                edit(&mut |value| {
                    if let Ok(time) = duration::deserialize(&*value) {
                        *value = duration::Text(time / divisor).to_string().into();
                    }
                });
            }
            for chosen in 0..value_count {
                let mut places = 0..value_count;
                edit(&mut |value| {
                    if places.next() == Some(chosen) {
                        *value = smallest(value);
                    }
                });
            }
        }
        let mut plan = best.plan.clone();
        for op in &mut plan.ops {
            (op.what.size, op.what.key) = (1, 0);
        }
        self.attempt(best, plan);
    }
}

/// The most harmless replacement for this JSON value of a fault: 0, `0s`, or no data loss.
fn smallest(value: &Value) -> Value {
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
        Some(Violation { rule, what: String::new() })
    }

    /// If shrinking removed a machine or cluster that a fault names, the run would panic, which
    /// would be mistaken for the original violation of rule I20 (no panics).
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
        let deletes = plan.ops.iter().filter(|op| op.what.kind == OpKind::Delete).count();
        let has = |of: fn(&Fault) -> bool| plan.faults.iter().any(|it| of(&it.what));
        let crash = has(|it| matches!(it, Fault::Crash { .. }));
        let found = if crash && 2 <= deletes { violation(Rule::I6) } else { violation(Rule::I1) };
        (found, plan.fault_phase)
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
            panic!("the crash is left: {}", shrunk.plan)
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
        let mut left = 20;
        let time_is_up = || {
            left -= 1;
            left <= 0
        };
        let shrunk = shrink(&failing_plan(), fake_run, time_is_up).expect("the plan fails");
        assert_eq!(fake_run(&shrunk.plan).0.expect("the shrunk plan fails").rule, Rule::I6);
        assert!(shrunk.runs <= 21);
    }
}
