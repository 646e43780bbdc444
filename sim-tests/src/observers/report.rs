//! The summary of many runs.

use std::collections::BTreeMap;
use std::io::{self, Write};
use std::time::Duration;

use super::marks::{Mark, Marks};
use super::summary::RunSummary;
use crate::plan::{Fault, Plan};
use crate::rules::Violation;

/// The results of many runs.
#[derive(Debug, Default)]
pub struct Report {
    /// The number of runs.
    pub seeds: u64,
    /// Seeds that broke a rule: which rule, and when.
    pub failures: Vec<(u64, Violation, Duration)>,
    /// Seeds whose second run differed from the first.
    pub nondeterministic: Vec<u64>,
    /// Processor time of the runs, in all threads.
    cpu: Duration,
    /// How many faults of each kind were injected.
    faults: BTreeMap<String, u64>,
    /// How many operations clients began.
    ops: u64,
    /// How many writes were acknowledged.
    acknowledged: u64,
    /// How many seeds committed at least [`COMMITTED_MIN`] entries.
    seeds_with_many_commits: u64,
    marks: Marks,
    /// How many seeds hit each coverage mark (a rare situation that some run must reach), in the
    /// order of [`Mark::ALL`].
    hits: Vec<u64>,
    /// The simulated time of each run.
    simulated_times: Vec<Duration>,
}

/// A run that commits fewer entries than this tests little.
const COMMITTED_MIN: u64 = 100;

impl Report {
    /// Adds a run of this plan, which took `cpu` of processor time.
    pub fn add(&mut self, plan: &Plan, summary: RunSummary, cpu: Duration) {
        let simulated_time = Duration::from_nanos(summary.ended.0);
        self.seeds += 1;
        self.cpu += cpu;
        self.simulated_times.push(simulated_time);
        for fault in plan.faults.iter().filter(|fault| fault.at <= simulated_time) {
            *self.faults.entry(kind_of(&fault.what)).or_default() += 1;
        }
        self.ops += summary.counts.ops;
        self.acknowledged += summary.counts.writes_acknowledged;
        self.seeds_with_many_commits += u64::from(COMMITTED_MIN <= summary.counts.committed);
        self.marks.join(summary.marks);
        self.hits.resize(Mark::ALL.len(), 0);
        for (hits, mark) in self.hits.iter_mut().zip(Mark::ALL) {
            *hits += u64::from(summary.marks.has(*mark));
        }
        if let Some(violation) = summary.failure {
            self.failures.push((plan.seed, violation, simulated_time));
        }
    }

    /// Notes that a second run of this plan had a different result.
    pub fn add_nondeterministic(&mut self, plan: &Plan) {
        self.nondeterministic.push(plan.seed);
    }

    /// How many seeds broke a rule, or had a different result in their second run. A seed that did
    /// both counts twice.
    pub fn failed_seeds(&self) -> usize {
        self.failures.len() + self.nondeterministic.len()
    }

    /// The coverage goals that these runs missed. Meaningful only for many seeds.
    pub fn coverage_gaps(&self) -> Vec<String> {
        let missing = self.marks.missing().into_iter();
        let mut gaps: Vec<String> = missing.map(|it| format!("never: {}", it.what())).collect();
        if 2 * self.seeds_with_many_commits < self.seeds {
            let (busy, seeds) = (self.seeds_with_many_commits, self.seeds);
            gaps.push(format!("only {busy} of {seeds} seeds committed {COMMITTED_MIN} entries"));
        }
        gaps
    }

    /// The most important numbers, for the progress line.
    pub fn status_line(&self) -> String {
        format!(
            "{:.1} simulated hours, {} faults, {} of {} marks, {} failures",
            hours(self.simulated()),
            self.faults.values().sum::<u64>(),
            Mark::ALL.len() - self.marks.missing().len(),
            Mark::ALL.len(),
            self.failed_seeds()
        )
    }

    /// Prints all numbers. `wall_time` is the wall time of the whole set of runs.
    pub fn print(&self, wall_time: Duration, out: &mut impl Write) -> io::Result<()> {
        let (wall, simulated) = (wall_time.as_secs_f64(), self.simulated());
        let seconds = simulated.as_secs_f64().max(1e-9);
        let per_minute = |spent: f64| hours(simulated) / spent.max(1e-9) * 60.0;
        writeln!(
            out,
            "speed: {:.1} seeds/s, {:.1} simulated hours per minute; of processor time: {:.1} per \
             minute, {:.0} us per simulated second",
            self.seeds as f64 / wall.max(1e-9),
            per_minute(wall),
            per_minute(self.cpu.as_secs_f64()),
            self.cpu.as_secs_f64() * 1e6 / seconds
        )?;
        writeln!(
            out,
            "work: {:.0} simulated seconds in the median seed, {:.1} requests per simulated \
             second, {} writes acknowledged, {} % of the seeds committed {COMMITTED_MIN} entries \
             or more",
            self.median_span().as_secs_f64(),
            self.ops as f64 / seconds,
            self.acknowledged,
            100 * self.seeds_with_many_commits / self.seeds.max(1)
        )?;
        let faults: Vec<String> =
            self.faults.iter().map(|(class, count)| format!("{class} {count}")).collect();
        writeln!(out, "faults: {}", faults.join(", "))
    }

    /// Prints in how many seeds each mark was hit.
    pub fn print_marks(&self, out: &mut impl Write) -> io::Result<()> {
        for (mark, hits) in Mark::ALL.iter().zip(&self.hits) {
            writeln!(out, "{hits:6} {}", mark.what())?;
        }
        Ok(())
    }

    fn simulated(&self) -> Duration {
        self.simulated_times.iter().sum()
    }

    fn median_span(&self) -> Duration {
        let mut simulated_times = self.simulated_times.clone();
        simulated_times.sort_unstable();
        simulated_times.get(simulated_times.len() / 2).copied().unwrap_or_default()
    }
}

fn hours(simulated_time: Duration) -> f64 {
    simulated_time.as_secs_f64() / 3600.0
}

/// The kind of a fault as it is written in a plan, such as `slow-disk`.
fn kind_of(fault: &Fault) -> String {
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
        let classes: Vec<String> = plan.faults.iter().map(|it| kind_of(&it.what)).collect();
        let summary = run::<Kv>(plan.clone());
        assert_eq!(summary.failure, None);
        report.add(&plan, summary.clone(), Duration::from_millis(3));
        report.add(&plan, summary, Duration::from_millis(3));
        assert_eq!(report.failed_seeds(), 0);
        report.add_nondeterministic(&plan);
        assert_eq!((report.seeds, report.failed_seeds()), (2, 1));
        assert_eq!(report.nondeterministic, [7]);
        assert!(report.coverage_gaps().iter().any(|what| what.starts_with("never: ")));
        let mut text = Vec::new();
        report.print(Duration::from_secs(1), &mut text).expect("writing to memory cannot fail");
        let text = String::from_utf8(text).expect("the report is UTF-8");
        assert!(text.contains("speed: 2.0 seeds/s"), "{text}");
        for class in classes {
            assert!(text.contains(&format!("{class} ")), "{class} is missing: {text}");
        }
    }
}
