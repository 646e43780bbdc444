//! `cargo sim`: runs simulations and reports broken rules (safety or liveness properties). A *plan*
//! describes one run, including its faults. It is generated from a *seed* or read from a file.
//!
//! In this crate, only the binaries may read the real clock or start threads. Runs stay
//! deterministic, because each run happens on one thread and never sees the real clock.

#![expect(clippy::disallowed_methods, reason = "progress and speed are measured in real time")]

use std::collections::BTreeSet;
use std::error::Error;
use std::fs;
use std::io::{self, Write};
use std::path::PathBuf;
use std::process::ExitCode;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use clap::{ArgGroup, Parser};
use indicatif::{ProgressBar, ProgressStyle};
use kv_api::text::bounded::FileLimit;
use rustix::time::{ClockId, clock_gettime};
use sim_tests::internal::kv::Kv;
use sim_tests::internal::{Journal, Report, install_library_logger};
use sim_tests::observers::summary::RunSummary;
use sim_tests::plan::{Plan, ShrinkResult, generate_for_library, generate_for_service, shrink};
use sim_tests::rules::Violation;
use sim_tests::run::{self, CheckedApp};

/// A fast allocator, because a run makes millions of small allocations; see
/// `docs/decisions/allocator.md`.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// Runs the whole system in a deterministic simulation, once for each seed.
#[derive(Parser)]
#[command(name = "sim", group = ArgGroup::new("one run").args(["seed", "plan"]))]
struct Args {
    /// Runs only this seed. Without it, many new seeds are run.
    seed: Option<u64>,
    /// How many seeds to run.
    #[arg(long, default_value_t = 1_000)]
    seeds: u64,
    /// The first of these seeds. By default, it is derived from the current time.
    #[arg(long)]
    from: Option<u64>,
    /// Runs only the seeds that have several clusters, so that slots move in every run.
    #[arg(long, conflicts_with = "one run")]
    several_clusters: bool,
    /// Runs a small state machine as a program that embeds the library would, in place of the
    /// key-value service. Without this option, every third of many seeds runs both.
    #[arg(long, conflicts_with = "several_clusters")]
    library: bool,
    /// Begins no new seeds after this many seconds.
    #[arg(long)]
    seconds: Option<u64>,
    /// Runs at least this many of the seeds, even if that takes longer than `--seconds`. This
    /// option also checks coverage: the command fails if no run reached one of the rare situations
    /// that `--marks` lists, or if fewer than half of the runs committed 100 entries.
    #[arg(long)]
    at_least: Option<u64>,
    /// Runs this plan.
    #[arg(long)]
    plan: Option<PathBuf>,
    /// Prints the plan of the seed and does not run it.
    #[arg(long, requires = "seed")]
    show: bool,
    /// With one seed or plan, prints everything that happens in the run. With many seeds, prints no
    /// trace, but still runs the tracing code in order to test it.
    #[arg(long)]
    trace: bool,
    /// Writes the run as an HTML page to this file. Needs a seed or a plan.
    #[arg(long, requires = "one run")]
    html: Option<PathBuf>,
    /// Searches for a smaller plan that breaks the same rule, for less than a minute. Needs a seed
    /// or a plan.
    #[arg(long, requires = "one run")]
    shrink: bool,
    /// Begins no new seeds after this many have failed.
    #[arg(long, default_value_t = 10)]
    failures: usize,
    /// Prints in how many seeds each mark was hit. A mark is a rare situation that some run has to
    /// reach, such as a candidate that crashes.
    #[arg(long)]
    marks: bool,
    /// Runs each plan twice, and fails if the results differ.
    #[arg(long)]
    twice: bool,
    /// Number of threads. By default one for each core.
    #[arg(long)]
    threads: Option<usize>,
    /// The folder for the plans of failing seeds.
    #[arg(long, default_value = "target/sim")]
    out: PathBuf,
}

fn main() -> ExitCode {
    let args = Args::parse();
    let runs_one_plan = args.seed.is_some() || args.plan.is_some();
    if !runs_one_plan {
        // Silence panics: the report lists each one as a broken rule, with its seed and plan.
        std::panic::set_hook(Box::new(|_| {}));
    }
    if args.trace {
        install_library_logger(runs_one_plan);
    }
    let run_one = if args.library { run_one::<Journal> } else { run_one::<Kv> };
    let result = match (&args.seed, &args.plan) {
        (Some(seed), _) => run_one(&args, &format!("seed {seed}"), plan_of(*seed, args.library)),
        (None, Some(file)) => match read_plan(file) {
            Ok(plan) => run_one(&args, &file.display().to_string(), plan),
            Err(why) => Err(why.into()),
        },
        (None, None) => run_many(&args),
    };
    match result {
        Ok(true) => ExitCode::SUCCESS,
        Ok(false) => ExitCode::FAILURE,
        Err(why) => {
            let _ = writeln!(io::stderr(), "sim: {why}");
            ExitCode::from(2)
        }
    }
}

fn plan_of(seed: u64, is_for_library: bool) -> Plan {
    if is_for_library { generate_for_library(seed) } else { generate_for_service(seed) }
}

fn replay_option(is_for_library: bool) -> &'static str {
    if is_for_library { " --library" } else { "" }
}

fn read_plan(file: &PathBuf) -> Result<Plan, String> {
    const PLAN: FileLimit = FileLimit { bytes_max: 64 << 20, what: "a plan" };
    let text = fs::File::open(file).and_then(|it| kv_api::text::json::read(it, &PLAN));
    let text = text.map_err(|error| format!("{}: {error}", file.display()))?;
    let plan: Plan = text.parse().map_err(|why| format!("{}: {why}", file.display()))?;
    match plan.validation_error() {
        Some(why) => Err(format!("{}: {why}", file.display())),
        None => Ok(plan),
    }
}

/// Runs one plan, or prints it (`--show`) or shrinks it (`--shrink`). Returns `false` if the run
/// broke a rule or was not deterministic.
fn run_one<A: CheckedApp>(args: &Args, name: &str, plan: Plan) -> Result<bool, Box<dyn Error>> {
    if args.show {
        write!(io::stdout(), "{plan}")?;
        return Ok(true);
    }
    if args.shrink {
        return shrink_plan::<A>(args, name, &plan);
    }
    let second_run = args.twice.then(|| run::run::<A>(plan.clone()));
    let summary = match &args.html {
        Some(file) => {
            let (summary, page) = run::run_with_html_page::<A>(plan, name);
            fs::write(file, page).map_err(|error| format!("{}: {error}", file.display()))?;
            summary
        }
        None if args.trace => run::run_with_transcript::<A>(plan),
        None => run::run::<A>(plan),
    };
    let mut out = io::stdout().lock();
    match &summary.failure {
        None => writeln!(out, "{name}: ok, {:032x}", summary.hash)?,
        Some(Violation { rule, details }) => {
            let (seconds, hash) = (summary.ended_at.0 as f64 / 1e9, summary.hash);
            writeln!(
                out,
                "{name}: {rule:?} is broken after {seconds:.6} s, {hash:032x}\n{details}"
            )?;
        }
    }
    let is_deterministic = second_run.is_none_or(|second| second == summary);
    if !is_deterministic {
        writeln!(out, "{name}: two runs had different results")?;
    }
    Ok(summary.failure.is_none() && is_deterministic)
}

/// The time limit for shrinking a plan.
const SHRINK_TIME_MAX: Duration = Duration::from_secs(55);

/// Searches for a smaller plan that breaks the same rule, and writes it to a file. Returns `true`
/// if the original plan breaks no rule, so that there is nothing to shrink.
fn shrink_plan<A: CheckedApp>(
    args: &Args,
    name: &str,
    plan: &Plan,
) -> Result<bool, Box<dyn Error>> {
    // Silence panics: many of the smaller plans may panic, and only the final violation matters.
    std::panic::set_hook(Box::new(|_| {}));
    let start = Instant::now();
    let run = |plan: &Plan| {
        let summary = run::run::<A>(plan.clone());
        (summary.failure, Duration::from_nanos(summary.ended_at.0))
    };
    let shrunk = shrink(plan, run, || SHRINK_TIME_MAX < start.elapsed());
    let mut out = io::stdout().lock();
    let Some(ShrinkResult { plan: shrunk_plan, violation, run_count }) = shrunk else {
        writeln!(out, "{name}: ok, nothing to shrink")?;
        return Ok(true);
    };
    let file = args.out.join(format!("{}.small.plan", plan.seed));
    fs::create_dir_all(&args.out)?;
    fs::write(&file, shrunk_plan.to_string())?;
    let (events_before, events_after) = (plan.line_count(), shrunk_plan.line_count());
    let seconds = start.elapsed().as_secs_f64();
    writeln!(
        out,
        "{name}: {events_before} events shrunk to {events_after} in {seconds:.0} s, {run_count} runs"
    )?;
    writeln!(out, "{:?}: {}", violation.rule, violation.details)?;
    writeln!(
        out,
        "replay: cargo sim --plan {}{} --trace",
        file.display(),
        replay_option(args.library)
    )?;
    Ok(false)
}

/// Runs many seeds on several threads and prints a report. Returns whether all runs passed and,
/// with `--at-least`, met the coverage goals.
fn run_many(args: &Args) -> Result<bool, Box<dyn Error>> {
    let first_seed = args.from.unwrap_or_else(seed_from_clock);
    let threads = match args.threads {
        Some(threads) => threads.max(1),
        None => thread::available_parallelism().map_or(1, |it| it.get()),
    };
    let start = Instant::now();
    let bar = ProgressBar::new(args.seeds);
    let style = "{elapsed_precise} {bar:30} {pos}/{len} seeds, {per_sec}, {msg}";
    bar.set_style(ProgressStyle::with_template(style)?);
    let (next_seed_offset, has_enough_failures) = (AtomicU64::new(0), AtomicBool::new(false));
    let report = Mutex::new(Report::default());
    let library_failures = Mutex::new(BTreeSet::new());
    thread::scope(|scope| {
        for _ in 0..threads {
            scope.spawn(|| {
                loop {
                    let seed_offset = next_seed_offset.fetch_add(1, Ordering::Relaxed);
                    let is_time_over =
                        args.seconds.is_some_and(|limit| limit <= start.elapsed().as_secs())
                            && args.at_least.is_none_or(|at_least| at_least <= seed_offset);
                    let should_stop = has_enough_failures.load(Ordering::Relaxed);
                    if args.seeds <= seed_offset || is_time_over || should_stop {
                        return;
                    }
                    let seed = first_seed.wrapping_add(seed_offset);
                    let plan = plan_of(seed, args.library);
                    if args.several_clusters && plan.clusters == 1 {
                        bar.inc(1);
                        continue;
                    }
                    let cpu_time_before = thread_cpu_time();
                    let run = if args.library { run_seed::<Journal> } else { run_seed::<Kv> };
                    let (mut summary, mut is_deterministic) = run(args, &plan);
                    let cpu_time = thread_cpu_time() - cpu_time_before;
                    let runs_both = !args.library && !args.several_clusters && seed % 3 == 0;
                    if runs_both && summary.failure.is_none() && is_deterministic {
                        let second;
                        (second, is_deterministic) =
                            run_seed::<Journal>(args, &generate_for_library(seed));
                        summary.marks.merge(second.marks);
                        if second.failure.is_some() || !is_deterministic {
                            (summary.failure, summary.ended_at) = (second.failure, second.ended_at);
                            library_failures.lock().expect("not poisoned").insert(seed);
                        }
                    }
                    let mut report = report.lock().expect("the report's lock is not poisoned");
                    report.add(&plan, summary, cpu_time);
                    if !is_deterministic {
                        report.add_nondeterministic(&plan);
                    }
                    if args.failures <= report.failure_count() {
                        has_enough_failures.store(true, Ordering::Relaxed);
                    }
                    bar.set_message(report.status_line());
                    bar.inc(1);
                }
            });
        }
    });
    bar.finish_and_clear();
    let report = report.into_inner().expect("the report's lock is not poisoned");
    let library_failures = library_failures.into_inner().expect("not poisoned");
    let is_of_library = |seed| args.library || library_failures.contains(&seed);
    Ok(print_report(args, first_seed, &report, is_of_library, start.elapsed())?)
}

/// Also returns whether a second run had the same result, if one is asked for.
fn run_seed<A: CheckedApp>(args: &Args, plan: &Plan) -> (RunSummary, bool) {
    let run = if args.trace { run::run_with_silent_tracing::<A> } else { run::run::<A> };
    let summary = run(plan.clone());
    let is_deterministic = !args.twice || run::run::<A>(plan.clone()) == summary;
    (summary, is_deterministic)
}

/// Prints the results of many runs, and writes the plans of those that failed. Returns whether all
/// runs passed and, with `--at-least`, met the coverage goals.
fn print_report(
    args: &Args,
    first_seed: u64,
    report: &Report,
    is_of_library: impl Fn(u64) -> bool,
    elapsed_time: Duration,
) -> io::Result<bool> {
    let mut out = io::stdout().lock();
    let (seeds, seconds) = (report.seed_count, elapsed_time.as_secs_f64());
    writeln!(out, "{seeds} seeds from {first_seed} in {seconds:.1} s: {}", report.status_line())?;
    report.print(elapsed_time, &mut out)?;
    if args.marks {
        report.print_marks(&mut out)?;
    }
    // Most marks belong to the key-value service.
    let coverage_gaps = if args.library { Vec::new() } else { report.coverage_gaps() };
    for gap in &coverage_gaps {
        writeln!(out, "{gap}")?;
    }
    for seed in &report.nondeterministic_seeds {
        let option = replay_option(is_of_library(*seed));
        writeln!(
            out,
            "seed {seed}: two runs had different results: cargo sim {seed}{option} --twice"
        )?;
    }
    for (seed, Violation { rule, details }, at) in &report.failures {
        let file = args.out.join(format!("{seed}.plan"));
        fs::create_dir_all(&args.out)?;
        fs::write(&file, plan_of(*seed, is_of_library(*seed)).to_string())?;
        let at = at.as_secs_f64();
        writeln!(out, "\nseed {seed}: {rule:?} is broken after {at:.6} s\n{details}")?;
        let option = replay_option(is_of_library(*seed));
        writeln!(out, "plan {}\nreplay: cargo sim {seed}{option} --trace", file.display())?;
    }
    let has_enough_coverage = args.at_least.is_none() || coverage_gaps.is_empty();
    Ok(report.failure_count() == 0 && has_enough_coverage)
}

/// The processor time of this thread. Unlike wall time, it hardly depends on the load of the
/// machine.
fn thread_cpu_time() -> Duration {
    let spent = clock_gettime(ClockId::ThreadCPUTime);
    Duration::new(spent.tv_sec as u64, spent.tv_nsec as u32)
}

/// A first seed derived from the current time. Each millisecond has its own range of 1,000 seeds.
/// To keep the seeds short, they repeat after about 11 days.
fn seed_from_clock() -> u64 {
    let since_epoch = std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH);
    since_epoch.map_or(0, |it| it.as_millis() as u64 % 1_000_000_000 * 1_000)
}

#[cfg(test)]
mod tests {
    use clap::error::ErrorKind::{ArgumentConflict, MissingRequiredArgument};

    use super::*;

    /// Regression: `--html` and `--shrink` used to be silently ignored when many seeds were run.
    #[test]
    fn html_and_shrink_need_a_seed_or_a_plan() {
        let error = |args: &str| Args::try_parse_from(args.split(' ')).err().map(|it| it.kind());
        for option in ["--html page.html", "--shrink"] {
            assert_eq!(error(&format!("sim {option}")), Some(MissingRequiredArgument), "{option}");
            assert_eq!(error(&format!("sim 7 {option}")), None, "{option}");
            assert_eq!(error(&format!("sim --plan my.plan {option}")), None, "{option}");
        }
        assert_eq!(error("sim 7 --plan my.plan"), Some(ArgumentConflict));
    }
}
