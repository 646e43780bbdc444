//! `kv bench`: measures how fast the servers answer.
//!
//! `workload` runs the clients, `schedule` decides when their requests start (back to back in a
//! "closed loop", or at a fixed rate in an "open loop"), `connection` sends the requests, and
//! `results` collects latencies and errors. The program also measures its own processor time,
//! because it competes for the processors with any servers on the same machine.

mod connection;
mod results;
mod schedule;
mod test_data;
mod workload;

use std::io::Write;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use futures_util::FutureExt;
use futures_util::future::join_all;
use kv_api::keys::ReadLevel;
use kv_client::Protocol;
use kv_client::internal::pool::HttpRequest;
use rustix::time::{ClockId, clock_gettime};
use serde_json::json;
use tokio::sync::watch;

use self::results::{Latencies, Results, per_second};
use self::schedule::Schedule;
use self::workload::{Targets, Workload};
use crate::args::{BenchArgs, Format};
use crate::exit::{CliError, NO_SERVER};
use crate::interrupt::{self, StopSignals};
use crate::output::{self, Table, count_with_noun};
use crate::session::Session;
use crate::survey::Cluster;

/// Before a benchmark with reads, every key is written once. At least this many clients do that,
/// so that the benchmark can start soon.
const FILL_CLIENTS_MIN: usize = 64;

/// How often the progress line is updated.
const PROGRESS_INTERVAL: Duration = Duration::from_millis(200);

/// How often the shard map is fetched. The map says which cluster owns which keys, and that can
/// change during a run.
const MAP_REFRESH_INTERVAL: Duration = Duration::from_millis(500);

pub async fn bench(session: &Session, args: BenchArgs) -> Result<(), CliError> {
    if session.client.settings().protocol != Protocol::Http {
        return Err(CliError::usage("kv bench measures only HTTP: leave out --protocol"));
    }
    let targets = Arc::new(fetch_targets(session).await?);
    let client_count = args.clients as usize;
    if args.read_ratio < 1.0 || !args.no_fill {
        if !args.overwrite {
            test_data::refuse_to_overwrite(&session.client, &args).await?;
        }
        session.print_note(test_data::cleanup_advice(&args));
    }
    if 0.0 < args.read_ratio && !args.no_fill {
        let workload =
            workload_of(session, &args, &targets, Schedule::once_per_key(args.keys), 0.0);
        let fill_run = run_workload(session, workload, FILL_CLIENTS_MIN.max(client_count)).await?;
        require_success(&fill_run.results)?;
        let (written_count, took) =
            (fill_run.results.writes.count(), format_duration(fill_run.elapsed));
        session.print_note(match fill_run.results.error_count() {
            0 => format!("wrote {written_count} keys in {took}"),
            failure_count => {
                format!("wrote {written_count} keys in {took}; {failure_count} writes failed")
            }
        });
    }
    let duration = Duration::from_secs_f64(args.seconds);
    let schedule = match args.rate {
        Some(rate) => Schedule::open_loop(rate, duration),
        None => Schedule::closed_loop(duration),
    };
    let workload = workload_of(session, &args, &targets, schedule, args.read_ratio);
    let totals_before = request_count_and_seconds(session).await;
    let finished_run = run_workload(session, workload, client_count).await?;
    require_success(&finished_run.results)?;
    if let (Some(before), Some(after)) = (totals_before, request_count_and_seconds(session).await)
        && before.0 < after.0
    {
        let (count, seconds) = (after.0 - before.0, after.1 - before.1);
        let mean = format_duration(Duration::from_secs_f64((seconds / count).max(0.0)));
        session.print_note(format!(
            "the servers needed {mean} per request on average, excluding network time"
        ));
    }
    session.print_note(format!(
        "{}, {}, {} of {}, {}, values of {}, {}",
        count_with_noun(args.clients, "client"),
        args.rate.map_or("closed loop".to_owned(), |rate| format!("{rate} requests/s")),
        count_with_noun(targets.server_count(), "server"),
        count_with_noun(targets.cluster_count(), "cluster"),
        count_with_noun(args.keys, "key"),
        count_with_noun(args.size, "byte"),
        format_duration(finished_run.elapsed)
    ));
    match session.format {
        _ if args.json => print_json(&args, &finished_run)?,
        Format::Json => print_json(&args, &finished_run)?,
        format => print_table(session, format, &finished_run)?,
    }
    Ok(())
}

/// Writes keys as fast as possible. Returns the writes per second, and the 99th percentile of their
/// latency.
pub async fn measure_writes(
    session: &Session,
    args: &BenchArgs,
) -> Result<(f64, Duration), CliError> {
    let targets = Arc::new(fetch_targets(session).await?);
    let schedule = Schedule::closed_loop(Duration::from_secs_f64(args.seconds));
    let workload = workload_of(session, args, &targets, schedule, 0.0);
    let FinishedRun { results, elapsed, .. } =
        run_workload(session, workload, args.clients as usize).await?;
    require_success(&results)?;
    Ok((per_second(results.writes.count(), elapsed), results.writes.quantile(0.99)))
}

/// The result of a run.
struct FinishedRun {
    results: Results,
    elapsed: Duration,
    /// Requests that were due but never started, because no client was free.
    not_started_count: u64,
    /// The processor time that this program used during the run.
    cpu_time: Duration,
}

impl FinishedRun {
    fn request_count(&self) -> u64 {
        self.results.reads.count() + self.results.writes.count() + self.results.error_count()
    }

    fn cpu_micros_per_request(&self) -> f64 {
        self.cpu_time.as_secs_f64() * 1e6 / self.request_count().max(1) as f64
    }
}

/// Reads `/metrics` from the configured servers. Returns how many `/kv/{key}` requests they have
/// answered so far, and the total time they spent on those requests, in seconds. Returns `None`
/// if any server does not send its metrics: the caller subtracts the results of two calls, so both
/// must cover the same servers.
async fn request_count_and_seconds(session: &Session) -> Option<(f64, f64)> {
    const METRIC_PREFIX: &str = "kv_http_request_duration_seconds_";
    let servers = &session.client.settings().servers;
    let replies = join_all(
        servers.iter().map(|it| session.client.request_to_server(it, HttpRequest::get("/metrics"))),
    );
    let (mut count, mut seconds) = (0.0, 0.0);
    for reply in replies.await {
        let text = reply.ok().filter(|reply| reply.status.is_success())?.body;
        for line in String::from_utf8_lossy(&text).lines() {
            let value = line.rsplit_once(' ').and_then(|(_, value)| value.parse::<f64>().ok());
            let Some(name_suffix) =
                line.strip_prefix(METRIC_PREFIX).filter(|it| it.contains("\"/kv/{key}\""))
            else {
                continue;
            };
            match name_suffix {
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
async fn fetch_targets(session: &Session) -> Result<Targets, CliError> {
    match session.client.shard_map().await? {
        Some(map) => Ok(targets_in(session, map).await),
        None => Ok(Targets::single(session.client.settings().servers.clone())),
    }
}

/// The benchmark's requests do not name their store, so they go only to nodes that are known to
/// belong to it. If a cluster has none, the given servers forward them.
async fn targets_in(session: &Session, map: carp::ShardMap) -> Targets {
    let servers_of = async |cluster: &Cluster| {
        let survey = cluster.survey(session).await;
        let found = survey
            .listed
            .iter()
            .filter(|it| survey.members.iter().any(|(member, _)| it.is(member)));
        let servers = Vec::from_iter(found.map(|it| it.url.clone()));
        if servers.is_empty() { session.client.settings().servers.clone() } else { servers }
    };
    let servers = join_all(Cluster::all_of(session, &map).iter().map(servers_of)).await;
    Targets::sharded(map, servers)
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
        key_prefix: args.prefix.clone(),
        key_count: args.keys,
        read_ratio,
        value: test_data::value(args.size as usize).collect(),
        read_query: match session.read_level {
            ReadLevel::Linearizable => "",
            ReadLevel::Stale { .. } => "?consistency=stale",
        },
        timeout: session.client.settings().timeout,
        success_count: AtomicU64::new(0),
        failure_count: AtomicU64::new(0),
    }
}

/// Runs the clients until the schedule ends or the user presses Ctrl-C.
async fn run_workload(
    session: &Session,
    workload: Workload,
    client_count: usize,
) -> Result<FinishedRun, CliError> {
    let workload = Arc::new(workload);
    let (started_at, cpu_time_before) = (Instant::now(), cpu_time());
    let scheduler = tokio::task::spawn_blocking({
        let workload = Arc::clone(&workload);
        move || workload.schedule.release_due_requests()
    });
    let tasks: Vec<_> = (0..client_count)
        .map(|number| tokio::spawn(workload::run_client(Arc::clone(&workload), number)))
        .collect();
    let progress = show_progress(session, &workload, started_at);
    let all_results = async {
        let mut results = Results::default();
        for task in tasks {
            let join_error = |error| CliError::other(format!("a benchmark client failed: {error}"));
            results.merge(task.await.map_err(join_error)?);
        }
        Ok::<Results, CliError>(results)
    };
    let results = tokio::select! {
        results = all_results => results?,
        never = progress => match never {},
        never = follow_shard_map(session, &workload) => match never {},
    };
    let elapsed = started_at.elapsed();
    session.show_progress("");
    scheduler.await.map_err(|error| CliError::other(format!("the scheduler failed: {error}")))?;
    Ok(FinishedRun {
        results,
        elapsed,
        not_started_count: workload.schedule.not_started_count(),
        cpu_time: cpu_time().saturating_sub(cpu_time_before),
    })
}

/// Gives the clients new targets whenever the shard map has changed.
async fn follow_shard_map(session: &Session, workload: &Workload) -> std::convert::Infallible {
    loop {
        tokio::time::sleep(MAP_REFRESH_INTERVAL).await;
        let known_epoch = workload.targets.borrow().epoch();
        if let Ok(Some(map)) = session.client.shard_map().await
            && known_epoch != Some(map.epoch())
        {
            workload.targets.send_replace(Arc::new(targets_in(session, map).await));
        }
    }
}

/// Updates the progress line regularly. Also stops the schedule at Ctrl-C or another signal.
async fn show_progress(
    session: &Session,
    workload: &Workload,
    started_at: Instant,
) -> std::convert::Infallible {
    let (mut succeeded_before, mut last_update_at) = (0, started_at);
    // One listener for the whole run: a signal between two of them would be lost.
    let mut signal =
        std::pin::pin!(async { Some(StopSignals::new(interrupt::ALL).ok()?.next().await) }.fuse());
    loop {
        tokio::select! {
            () = tokio::time::sleep(PROGRESS_INTERVAL) => {}
            // Requests in progress are still answered and counted.
            Some(_) = &mut signal => workload.schedule.stop(),
        }
        let (succeeded, now) = (workload.success_count.load(Ordering::Relaxed), Instant::now());
        let rate = per_second(succeeded - succeeded_before, now - last_update_at);
        let failed = workload.failure_count.load(Ordering::Relaxed);
        session.show_progress(&format!(
            "{:.1} s  {rate:.0} requests/s  {succeeded} succeeded  {failed} failed",
            started_at.elapsed().as_secs_f64()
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

fn print_table(
    session: &Session,
    format: Format,
    finished_run: &FinishedRun,
) -> Result<(), CliError> {
    // A leading `>` aligns the column to the right.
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
        all.merge(latencies);
        if 0 < latencies.count() {
            table.add_row(latency_row(name, latencies, finished_run.elapsed));
        }
    }
    if 0 < finished_run.results.writes.count().min(finished_run.results.reads.count()) {
        table.add_row(latency_row("all", &all, finished_run.elapsed));
    }
    let mut out = output::stdout();
    table.write_as(format, &mut out)?;
    out.flush()?;
    for (kind, count) in &finished_run.results.errors {
        session.print_warning(format!("failed: {count} {kind}"));
    }
    if 0 < finished_run.results.read_misses {
        session.print_note(format!("{} reads found no value", finished_run.results.read_misses));
    }
    if 0 < finished_run.not_started_count {
        let advice = "use more --clients or a lower --rate";
        session.print_note(format!(
            "{} requests were not started because no client was free; {advice}",
            finished_run.not_started_count
        ));
    }
    session.print_note(format!(
        "kv itself used {:.1} us of processor time per request",
        finished_run.cpu_micros_per_request()
    ));
    Ok(())
}

fn latency_row(name: &str, latencies: &Latencies, elapsed: Duration) -> [String; 9] {
    [
        name.to_owned(),
        latencies.count().to_string(),
        format!("{:.0}", per_second(latencies.count(), elapsed)),
        format_duration(latencies.mean()),
        format_duration(latencies.quantile(0.5)),
        format_duration(latencies.quantile(0.9)),
        format_duration(latencies.quantile(0.99)),
        format_duration(latencies.quantile(0.999)),
        format_duration(latencies.max()),
    ]
}

fn print_json(args: &BenchArgs, finished_run: &FinishedRun) -> Result<(), CliError> {
    output::print_json(&json!({
        "clients": args.clients,
        "size": args.size,
        "keys": args.keys,
        "read_ratio": args.read_ratio,
        "rate": args.rate,
        "seconds": finished_run.elapsed.as_secs_f64(),
        "writes": finished_run.results.writes.to_json(finished_run.elapsed),
        "reads": finished_run.results.reads.to_json(finished_run.elapsed),
        "missing": finished_run.results.read_misses,
        "errors": finished_run.results.errors,
        "not_started": finished_run.not_started_count,
        "cpu_us_per_request": finished_run.cpu_micros_per_request(),
    }))?;
    Ok(())
}

/// Formats a duration with up to three significant digits and a unit, such as `1.24 ms`.
fn format_duration(duration: Duration) -> String {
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
            assert_eq!(format_duration(Duration::from_micros(micros)), text);
        }
    }
}
