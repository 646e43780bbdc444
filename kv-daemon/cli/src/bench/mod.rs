//! `kv bench`: measures how fast the servers answer.
//!
//! `workload` runs the clients, `schedule` decides when their requests start (back to back, or at a
//! fixed rate), `connection` sends the requests, and `results` collects latencies and errors. The
//! program also measures its own processor time, because it competes for the processors with any
//! servers on the same machine.

mod connection;
mod results;
mod schedule;
mod workload;

use std::io::Write;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use futures_util::future::join_all;
use kv_client::pool::Call;
use kv_service::request::ReadLevel;
use rustix::time::{ClockId, clock_gettime};
use serde_json::json;
use tokio::sync::watch;

use self::results::{Latencies, Results, per_second};
use self::schedule::Schedule;
use self::workload::{Targets, Workload};
use crate::args::{BenchArgs, Format};
use crate::exit::{CliError, NO_SERVER};
use crate::output::{self, Table, counted};
use crate::session::Session;

/// Before a benchmark with reads, every key is written once. At least this many clients do that,
/// so that it does not take long.
const FILL_CLIENTS_MIN: usize = 64;

/// The keys of `kv bench` begin with this.
const KEY_PREFIX: &str = "bench/";

/// How often the progress line is updated.
const PROGRESS_INTERVAL: Duration = Duration::from_millis(200);

/// How often the shard map is fetched, so that requests follow slots that move.
const MAP_REFRESH_INTERVAL: Duration = Duration::from_millis(500);

pub async fn bench(session: &Session, args: BenchArgs) -> Result<(), CliError> {
    let targets = Arc::new(targets(session).await?);
    let clients = args.clients as usize;
    if 0.0 < args.read_ratio && !args.no_fill {
        let workload =
            workload_of(session, &args, &targets, Schedule::once_per_key(args.keys), 0.0);
        let fill_run = run(session, workload, FILL_CLIENTS_MIN.max(clients)).await?;
        require_success(&fill_run.results)?;
        let (written, took) = (fill_run.results.writes.count(), short_duration(fill_run.took));
        session.note(match fill_run.results.failures() {
            0 => format!("wrote {written} keys in {took}"),
            failed => format!("wrote {written} keys in {took}; {failed} writes failed"),
        });
    }
    let duration = Duration::from_secs_f64(args.seconds);
    let schedule = match args.rate {
        Some(rate) => Schedule::open(rate, duration),
        None => Schedule::closed(duration),
    };
    let workload = workload_of(session, &args, &targets, schedule, args.read_ratio);
    let before = request_count_and_seconds(session).await;
    let finished_run = run(session, workload, clients).await?;
    require_success(&finished_run.results)?;
    if let (Some(before), Some(after)) = (before, request_count_and_seconds(session).await)
        && before.0 < after.0
    {
        let (count, seconds) = (after.0 - before.0, after.1 - before.1);
        let mean = short_duration(Duration::from_secs_f64((seconds / count).max(0.0)));
        session.note(format!(
            "the servers needed {mean} per request on average, excluding network time"
        ));
    }
    session.note(format!(
        "{}, {}, {} of {}, {}, values of {}, {}",
        counted(args.clients, "client"),
        args.rate.map_or("closed loop".to_owned(), |rate| format!("{rate} requests/s")),
        counted(targets.server_count(), "server"),
        counted(targets.cluster_count(), "cluster"),
        counted(args.keys, "key"),
        counted(args.size, "byte"),
        short_duration(finished_run.took)
    ));
    match session.format {
        _ if args.json => print_json(&args, &finished_run)?,
        Format::Json => print_json(&args, &finished_run)?,
        format => print_table(session, format, &finished_run)?,
    }
    Ok(())
}

/// Writes keys with this prefix as fast as possible. Returns the writes per second, and the time
/// within which 99 % of them were answered.
pub async fn measure_writes(
    session: &Session,
    args: &BenchArgs,
    key_prefix: &'static str,
) -> Result<(f64, Duration), CliError> {
    let targets = Arc::new(targets(session).await?);
    let schedule = Schedule::closed(Duration::from_secs_f64(args.seconds));
    let workload = workload_of(session, args, &targets, schedule, 0.0);
    let workload = Workload { key_prefix, ..workload };
    let Run { results, took, .. } = run(session, workload, args.clients as usize).await?;
    require_success(&results)?;
    Ok((per_second(results.writes.count(), took), results.writes.quantile(0.99)))
}

/// The result of a run.
struct Run {
    results: Results,
    took: Duration,
    /// Requests that were due but never started, because no client was free.
    not_started: u64,
    /// The processor time of this program.
    cpu: Duration,
}

impl Run {
    fn requests(&self) -> u64 {
        self.results.reads.count() + self.results.writes.count() + self.results.failures()
    }

    fn cpu_micros_per_request(&self) -> f64 {
        self.cpu.as_secs_f64() * 1e6 / self.requests().max(1) as f64
    }
}

/// Reads `/metrics` from the configured servers. Returns how many `/kv/{key}` requests they have
/// answered so far, and the total time they spent on those requests, in seconds. Returns `None`
/// if any server does not send its metrics: the caller subtracts the results of two calls, so both
/// must cover the same servers.
async fn request_count_and_seconds(session: &Session) -> Option<(f64, f64)> {
    const METRIC: &str = "kv_http_request_duration_seconds_";
    let servers = &session.client.settings().servers;
    let metrics =
        join_all(servers.iter().map(|it| session.client.request_from(it, Call::get("/metrics"))));
    let (mut count, mut seconds) = (0.0, 0.0);
    for reply in metrics.await {
        let text = reply.ok().filter(|reply| reply.status.is_success())?.body;
        for line in String::from_utf8_lossy(&text).lines() {
            let value = line.rsplit_once(' ').and_then(|(_, value)| value.parse::<f64>().ok());
            let Some(kind) = line.strip_prefix(METRIC).filter(|it| it.contains("\"/kv/{key}\""))
            else {
                continue;
            };
            match kind {
                kind if kind.starts_with("count") => count += value.unwrap_or(0.0),
                kind if kind.starts_with("sum") => seconds += value.unwrap_or(0.0),
                _ => {}
            }
        }
    }
    Some((count, seconds))
}

/// The servers to send requests to: the clusters in the shard map if there is one, otherwise the
/// configured servers.
async fn targets(session: &Session) -> Result<Targets, CliError> {
    match session.client.shard_map().await? {
        Some(map) => Targets::sharded(map).map_err(CliError::other),
        None => Ok(Targets::single(session.client.settings().servers.clone())),
    }
}

/// The workload of one run.
fn workload_of(
    session: &Session,
    args: &BenchArgs,
    targets: &Arc<Targets>,
    schedule: Schedule,
    read_ratio: f64,
) -> Workload {
    Workload {
        client: session.client.clone(),
        targets: watch::Sender::new(Arc::clone(targets)),
        schedule,
        key_prefix: KEY_PREFIX,
        keys: args.keys,
        read_ratio,
        // Printable characters, so that people can look at a value.
        value: (0..args.size).map(|at| b'a' + (at % 26) as u8).collect(),
        read_query: match session.read_level {
            ReadLevel::Linearizable => "",
            ReadLevel::Stale { .. } => "?consistency=stale",
        },
        timeout: session.client.settings().timeout,
        succeeded: AtomicU64::new(0),
        failed: AtomicU64::new(0),
    }
}

/// Runs the clients until the schedule ends or the user presses Ctrl-C.
async fn run(session: &Session, workload: Workload, clients: usize) -> Result<Run, CliError> {
    let workload = Arc::new(workload);
    let (begin, cpu) = (Instant::now(), cpu_time());
    let driver = tokio::task::spawn_blocking({
        let workload = Arc::clone(&workload);
        move || workload.schedule.drive()
    });
    let tasks: Vec<_> = (0..clients)
        .map(|number| tokio::spawn(workload::run_client(Arc::clone(&workload), number)))
        .collect();
    let progress = show_progress(session, &workload, begin);
    let all_results = async {
        let mut results = Results::default();
        for task in tasks {
            let failed = |error| CliError::other(format!("a benchmark client failed: {error}"));
            results.add(task.await.map_err(failed)?);
        }
        Ok::<Results, CliError>(results)
    };
    let results = tokio::select! {
        results = all_results => results?,
        never = progress => match never {},
        never = follow_shard_map(session, &workload) => match never {},
    };
    let took = begin.elapsed();
    session.show_progress("");
    driver.await.map_err(|error| CliError::other(format!("the scheduler failed: {error}")))?;
    Ok(Run {
        results,
        took,
        not_started: workload.schedule.not_started(),
        cpu: cpu_time().saturating_sub(cpu),
    })
}

/// Gives the clients new targets whenever the shard map has changed.
async fn follow_shard_map(session: &Session, workload: &Workload) -> std::convert::Infallible {
    loop {
        tokio::time::sleep(MAP_REFRESH_INTERVAL).await;
        let known_epoch = workload.targets.borrow().epoch();
        if let Ok(Some(map)) = session.client.shard_map().await
            && known_epoch != Some(map.epoch())
            && let Ok(targets) = Targets::sharded(map)
        {
            workload.targets.send_replace(Arc::new(targets));
        }
    }
}

/// Updates the progress line; Ctrl-C stops the schedule.
async fn show_progress(
    session: &Session,
    workload: &Workload,
    begin: Instant,
) -> std::convert::Infallible {
    let (mut succeeded_before, mut last_update_at) = (0, begin);
    loop {
        tokio::select! {
            () = tokio::time::sleep(PROGRESS_INTERVAL) => {}
            // Requests in progress are still answered and counted.
            Ok(()) = tokio::signal::ctrl_c() => workload.schedule.stop(),
        }
        let (succeeded, now) = (workload.succeeded.load(Ordering::Relaxed), Instant::now());
        let rate = per_second(succeeded - succeeded_before, now - last_update_at);
        let failed = workload.failed.load(Ordering::Relaxed);
        session.show_progress(&format!(
            "{:.1} s  {rate:.0} requests/s  {succeeded} succeeded  {failed} failed",
            begin.elapsed().as_secs_f64()
        ));
        (succeeded_before, last_update_at) = (succeeded, now);
    }
}

/// Fails if no request succeeded, because then nothing was measured.
fn require_success(results: &Results) -> Result<(), CliError> {
    if 0 < results.reads.count() + results.writes.count() {
        return Ok(());
    }
    let kinds: Vec<String> =
        results.errors.iter().map(|(kind, count)| format!("{kind} ({count})")).collect();
    Err(CliError::new(NO_SERVER, format!("no request succeeded: {}", kinds.join(", "))))
}

fn print_table(session: &Session, format: Format, finished_run: &Run) -> Result<(), CliError> {
    let mut table = Table::new(&[
        "",
        ">requests",
        ">per second",
        ">mean",
        ">p50",
        ">p90",
        ">p99",
        ">p99.9",
        ">max",
    ]);
    let mut all = Latencies::default();
    for (name, latencies) in
        [("writes", &finished_run.results.writes), ("reads", &finished_run.results.reads)]
    {
        all.add(latencies);
        if 0 < latencies.count() {
            table.row(columns(name, latencies, finished_run.took));
        }
    }
    if 0 < finished_run.results.writes.count().min(finished_run.results.reads.count()) {
        table.row(columns("all", &all, finished_run.took));
    }
    let mut out = output::stdout();
    table.show(format, &mut out)?;
    out.flush()?;
    for (kind, count) in &finished_run.results.errors {
        session.note(format!("failed: {count} {kind}"));
    }
    if 0 < finished_run.results.missing {
        session.note(format!("{} reads found no value", finished_run.results.missing));
    }
    if 0 < finished_run.not_started {
        let advice = "use more --clients or a lower --rate";
        session.note(format!(
            "{} requests were not started because no client was free; {advice}",
            finished_run.not_started
        ));
    }
    session.note(format!(
        "kv itself used {:.1} us of processor time per request",
        finished_run.cpu_micros_per_request()
    ));
    Ok(())
}

fn columns(name: &str, latencies: &Latencies, took: Duration) -> [String; 9] {
    [
        name.to_owned(),
        latencies.count().to_string(),
        format!("{:.0}", per_second(latencies.count(), took)),
        short_duration(latencies.mean()),
        short_duration(latencies.quantile(0.5)),
        short_duration(latencies.quantile(0.9)),
        short_duration(latencies.quantile(0.99)),
        short_duration(latencies.quantile(0.999)),
        short_duration(latencies.max()),
    ]
}

fn print_json(args: &BenchArgs, finished_run: &Run) -> Result<(), CliError> {
    output::print_json(&json!({
        "clients": args.clients,
        "size": args.size,
        "keys": args.keys,
        "read_ratio": args.read_ratio,
        "rate": args.rate,
        "seconds": finished_run.took.as_secs_f64(),
        "writes": finished_run.results.writes.to_json(finished_run.took),
        "reads": finished_run.results.reads.to_json(finished_run.took),
        "missing": finished_run.results.missing,
        "errors": finished_run.results.errors,
        "not_started": finished_run.not_started,
        "cpu_us_per_request": finished_run.cpu_micros_per_request(),
    }))?;
    Ok(())
}

/// Formats a duration with up to three significant digits and a unit, such as `1.24 ms`.
fn short_duration(duration: Duration) -> String {
    let micros = duration.as_secs_f64() * 1e6;
    let (number, unit) = match micros {
        ..1e3 => (micros, "us"),
        ..1e6 => (micros / 1e3, "ms"),
        _ => (micros / 1e6, "s"),
    };
    match number {
        ..10.0 if unit != "us" => format!("{number:.2} {unit}"),
        ..100.0 if unit != "us" => format!("{number:.1} {unit}"),
        _ => format!("{number:.0} {unit}"),
    }
}

/// The processor time of this process so far, in all threads.
fn cpu_time() -> Duration {
    let time = clock_gettime(ClockId::ProcessCPUTime);
    let seconds = u64::try_from(time.tv_sec).unwrap_or_default();
    Duration::new(seconds, u32::try_from(time.tv_nsec).unwrap_or_default())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn times_are_shown_with_three_digits() {
        let rows = [
            (7, "7 us"),
            (312, "312 us"),
            (1_240, "1.24 ms"),
            (45_600, "45.6 ms"),
            (2_000_000, "2.00 s"),
        ];
        for (micros, text) in rows {
            assert_eq!(short_duration(Duration::from_micros(micros)), text);
        }
    }
}
