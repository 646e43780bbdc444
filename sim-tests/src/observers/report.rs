//! Adds up the results of many simulation runs. Each run has its own seed, so "a seed" here also
//! means its run.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::io::{self, Write};
use std::time::Duration;

use super::marks::{CoverageMark, CoverageMarks};
use super::summary::RunSummary;
use crate::plan::Plan;
use crate::rules::Violation;

/// The results of many runs.
#[derive(Debug, Default)]
pub struct Report {
    /// The number of runs.
    pub seed_count: u64,
    /// For each run that broke a rule: the seed, the violation, and the simulated time.
    pub failures: Vec<(u64, Violation, Duration)>,
    /// Seeds that were run twice and gave different results.
    pub nondeterministic_seeds: Vec<u64>,
    /// Processor time of the runs, in all threads.
    cpu_time: Duration,
    /// How many faults of each kind were injected.
    fault_counts: BTreeMap<String, u64>,
    /// How many operations clients began.
    operation_count: u64,
    /// How many writes were acknowledged.
    writes_acknowledged: u64,
    /// How many seeds committed at least [`MANY_COMMITS_THRESHOLD`] entries.
    seeds_with_many_commits: u64,
    /// The coverage marks that at least one run has hit. A coverage mark stands for a rare
    /// situation that the simulation is meant to test, such as a candidate that crashes.
    marks_hit: CoverageMarks,
    /// How many seeds hit each coverage mark, in the order of [`CoverageMark::ALL`].
    seeds_per_mark: Vec<u64>,
    /// The simulated time of each run.
    simulated_times: Vec<Duration>,
}

/// A run must commit at least this many entries to count as a thorough test.
const MANY_COMMITS_THRESHOLD: u64 = 100;

impl Report {
    /// Adds a run of this plan, which took `cpu_time` of processor time.
    pub fn add(&mut self, plan: &Plan, summary: RunSummary, cpu_time: Duration) {
        let simulated_time = Duration::from_nanos(summary.ended_at.0);
        self.seed_count += 1;
        self.cpu_time += cpu_time;
        self.simulated_times.push(simulated_time);
        for fault in plan.faults.iter().filter(|fault| fault.at <= simulated_time) {
            *self.fault_counts.entry(kind_of(&fault.what)).or_default() += 1;
        }
        self.operation_count += summary.counts.ops;
        self.writes_acknowledged += summary.counts.writes_acknowledged;
        self.seeds_with_many_commits +=
            u64::from(MANY_COMMITS_THRESHOLD <= summary.counts.committed_entries);
        self.marks_hit.merge(summary.marks);
        self.seeds_per_mark.resize(CoverageMark::ALL.len(), 0);
        for (hits, mark) in self.seeds_per_mark.iter_mut().zip(CoverageMark::ALL) {
            *hits += u64::from(summary.marks.contains(*mark));
        }
        if let Some(violation) = summary.failure {
            self.failures.push((plan.seed, violation, simulated_time));
        }
    }

    /// Notes that a second run of this plan had a different result.
    pub fn add_nondeterministic(&mut self, plan: &Plan) {
        self.nondeterministic_seeds.push(plan.seed);
    }

    /// How many seeds broke a rule, or had a different result in their second run. A seed that did
    /// both counts twice.
    pub fn failure_count(&self) -> usize {
        self.failures.len() + self.nondeterministic_seeds.len()
    }

    /// The coverage goals that these runs missed. Meaningful only for many seeds.
    pub fn coverage_gaps(&self) -> Vec<String> {
        let missing = self.marks_hit.missing().into_iter();
        let mut gaps: Vec<String> =
            missing.map(|mark| format!("never: {}", mark.description())).collect();
        if 2 * self.seeds_with_many_commits < self.seed_count {
            let (with_many_commits, seeds) = (self.seeds_with_many_commits, self.seed_count);
            gaps.push(format!("only {with_many_commits} of {seeds} seeds committed {MANY_COMMITS_THRESHOLD} entries"));
        }
        gaps
    }

    /// The most important numbers, for the progress line.
    pub fn status_line(&self) -> String {
        format!(
            "{:.1} simulated hours, {} faults, {} of {} marks, {} failures",
            hours(self.total_simulated_time()),
            self.fault_counts.values().sum::<u64>(),
            CoverageMark::ALL.len() - self.marks_hit.missing().len(),
            CoverageMark::ALL.len(),
            self.failure_count()
        )
    }

    /// Prints all numbers. `wall_time` is how long all runs together took in real time.
    pub fn print(&self, wall_time: Duration, out: &mut impl Write) -> io::Result<()> {
        let (wall_seconds, simulated_time) = (wall_time.as_secs_f64(), self.total_simulated_time());
        let simulated_seconds = simulated_time.as_secs_f64().max(1e-9);
        let simulated_hours_per_minute =
            |spent_seconds: f64| hours(simulated_time) / spent_seconds.max(1e-9) * 60.0;
        writeln!(
            out,
            "speed: {:.1} seeds/s, {:.1} simulated hours per minute ({:.1} per minute of processor \
             time), {:.0} us of processor time per simulated second",
            self.seed_count as f64 / wall_seconds.max(1e-9),
            simulated_hours_per_minute(wall_seconds),
            simulated_hours_per_minute(self.cpu_time.as_secs_f64()),
            self.cpu_time.as_secs_f64() * 1e6 / simulated_seconds
        )?;
        writeln!(
            out,
            "work: {:.0} simulated seconds in the median seed, {:.1} requests per simulated \
             second, {} writes acknowledged, {} % of the seeds committed {MANY_COMMITS_THRESHOLD} entries \
             or more",
            self.median_simulated_time().as_secs_f64(),
            self.operation_count as f64 / simulated_seconds,
            self.writes_acknowledged,
            100 * self.seeds_with_many_commits / self.seed_count.max(1)
        )?;
        let faults: Vec<String> =
            self.fault_counts.iter().map(|(kind, count)| format!("{kind} {count}")).collect();
        writeln!(out, "faults: {}", faults.join(", "))
    }

    /// Prints in how many seeds each mark was hit.
    pub fn print_marks(&self, out: &mut impl Write) -> io::Result<()> {
        for (mark, hits) in CoverageMark::ALL.iter().zip(&self.seeds_per_mark) {
            writeln!(out, "{hits:6} {}", mark.description())?;
        }
        Ok(())
    }

    fn total_simulated_time(&self) -> Duration {
        self.simulated_times.iter().sum()
    }

    fn median_simulated_time(&self) -> Duration {
        let mut simulated_times = self.simulated_times.clone();
        simulated_times.sort_unstable();
        simulated_times.get(simulated_times.len() / 2).copied().unwrap_or_default()
    }
}

fn hours(simulated_time: Duration) -> f64 {
    simulated_time.as_secs_f64() / 3600.0
}

/// The kind of a fault as it is written in a plan, such as `slow-disk`.
fn kind_of(fault: &impl Display) -> String {
    fault.to_string().split(' ').next().unwrap_or_default().to_owned()
}

#[cfg(all(test, feature = "kv"))]
mod tests {
    use super::*;
    use crate::kv::Kv;
    use crate::plan::generate;
    use crate::run::run;

    #[test]
    fn a_report_adds_up_its_runs() {
        let mut report = Report::default();
        let mut plan = generate(7);
        plan.faults.retain(|fault| fault.at < Duration::from_secs(10));
        plan.fault_phase = Duration::from_secs(10);
        let fault_kinds: Vec<String> = plan.faults.iter().map(|it| kind_of(&it.what)).collect();
        let summary = run::<Kv>(plan.clone());
        assert_eq!(summary.failure, None);
        report.add(&plan, summary.clone(), Duration::from_millis(3));
        report.add(&plan, summary, Duration::from_millis(3));
        assert_eq!(report.failure_count(), 0);
        report.add_nondeterministic(&plan);
        assert_eq!((report.seed_count, report.failure_count()), (2, 1));
        assert_eq!(report.nondeterministic_seeds, [7]);
        assert!(report.coverage_gaps().iter().any(|what| what.starts_with("never: ")));
        let mut text = Vec::new();
        report.print(Duration::from_secs(1), &mut text).expect("writing to memory cannot fail");
        let text = String::from_utf8(text).expect("the report is UTF-8");
        assert!(text.contains("speed: 2.0 seeds/s"), "{text}");
        assert!(!fault_kinds.is_empty(), "the plan has no faults");
        for kind in fault_kinds {
            assert!(text.contains(&format!("{kind} ")), "{kind} is missing: {text}");
        }
    }
}
