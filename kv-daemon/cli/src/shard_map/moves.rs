//! `kv carp moves`: shows the progress of slot moves, either once or until all moves are done. A
//! slot is a group of keys, and the shard map assigns each slot to a cluster. The command only
//! observes: the clusters move the slots whether or not anybody is watching.

use std::collections::BTreeSet;
use std::io::Write;
use std::time::{Duration, Instant};

use carp::ClusterName;
use kv_api::json::shard_map::{ClusterProgress, ClusterReport, MovesProgress};
use kv_api::units::format_size;
use kv_client::Error;

use super::preview;
use super::progress::ProgressMeter;
use crate::args::{Format, MovesArgs};
use crate::exit::{CliError, INTERRUPTED, UNHEALTHY};
use crate::interrupt::{SIGINT, StopSignals};
use crate::output::{self, Table};
use crate::session::Session;

const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// How often a progress line is printed if there is no terminal to show a progress bar.
const LOG_INTERVAL: Duration = Duration::from_secs(10);

const MOVES_HINT: &str = "the moves continue in the background unless they are paused; see \
    kv carp moves --watch, kv carp pause, kv carp resume and kv carp cancel";

/// What to wait for, besides the end of the moves.
#[derive(Clone, Copy)]
pub struct Goal {
    /// All clusters have the same map, with at least this epoch (version number).
    pub epoch_min: u64,
    /// If not, the clusters that do not answer and their moves are left out.
    pub needs_all_clusters: bool,
}

/// `kv carp moves`. Exits with code 8 if a cluster does not answer or reports a problem.
pub async fn moves(session: &Session, args: &MovesArgs) -> Result<(), CliError> {
    let progress = match args.watch {
        true => {
            show_progress_until_finished(
                session,
                Goal { epoch_min: 0, needs_all_clusters: true },
                args.progress.stall_timeout,
            )
            .await?
        }
        false => session.client.moves().await?,
    };
    let mut out = output::stdout();
    match if args.progress.json { Format::Json } else { session.format } {
        Format::Json => output::print_json(&progress)?,
        Format::Table if !progress.moves.is_empty() => {
            cluster_table(&progress).write_columns(&mut out)?;
            writeln!(out)?;
            preview::move_table(&progress.moves, None).write_columns(&mut out)?;
        }
        format => cluster_table(&progress).write_as(format, &mut out)?,
    }
    out.flush()?;
    if !args.watch {
        session.print_note(summary(&progress));
    }
    let problems = problem_messages(&progress);
    match problems.is_empty() {
        true => Ok(()),
        false => Err(CliError::new(UNHEALTHY, Vec::from_iter(problems).join("; "))),
    }
}

/// Shows a progress bar until the goal is reached. Fails after Ctrl-C, or if nothing has moved for
/// `stall_timeout`.
pub async fn show_progress_until_finished(
    session: &Session,
    goal: Goal,
    stall_timeout: Duration,
) -> Result<MovesProgress, CliError> {
    let mut interrupt = StopSignals::new(&[SIGINT])?;
    let result = tokio::select! {
        result = poll_until_finished(session, goal, stall_timeout) => result,
        _ = interrupt.next() => {
            Err(CliError::new(INTERRUPTED, format!("interrupted; {MOVES_HINT}")))
        }
    };
    session.show_progress("");
    result
}

async fn poll_until_finished(
    session: &Session,
    Goal { epoch_min, needs_all_clusters }: Goal,
    stall_timeout: Duration,
) -> Result<MovesProgress, CliError> {
    let (started_at, mut meter) = (Instant::now(), ProgressMeter::default());
    let (mut shown_problems, mut next_log_at) = (BTreeSet::new(), Duration::ZERO);
    loop {
        let answer = session.client.moves().await;
        let elapsed_time = started_at.elapsed();
        let problems = match answer {
            // The next two arms keep waiting: the node that answered has an older map, or no map.
            Ok(progress) if progress.epoch < epoch_min => BTreeSet::new(),
            Err(Error::InvalidRequest(problem)) if problem.kind == "no-map" && epoch_min != 0 => {
                BTreeSet::new()
            }
            Ok(progress) => {
                meter.add_report(elapsed_time, &progress);
                if progress.is_finished() && slot_counts_match_map(session, &progress).await {
                    session.show_progress("");
                    let (epoch, moved_summary) = (progress.epoch, meter.summary(elapsed_time));
                    session.print_note(format!(
                        "{moved_summary}epoch {epoch} is in force in every cluster"
                    ));
                    return Ok(progress);
                }
                if !needs_all_clusters && waits_only_for_silent_clusters(&progress) {
                    session.show_progress("");
                    problem_messages(&progress).iter().for_each(|it| session.print_note(it));
                    session.print_note(format!(
                        "epoch {} is in force in the clusters that answer; if another one is lost \
                         too, forget it as well",
                        progress.epoch
                    ));
                    return Ok(progress);
                }
                problem_messages(&progress)
            }
            Err(error @ (Error::Unavailable(_) | Error::Timeout(_) | Error::NotApplied(_))) => {
                BTreeSet::from([error.to_string()])
            }
            Err(error) => return Err(error.into()),
        };
        for problem in problems.difference(&shown_problems) {
            session.show_progress("");
            session.print_note(problem);
        }
        shown_problems = problems;
        if session.shows_progress() {
            session.show_progress(&meter.progress_line());
        } else if next_log_at <= elapsed_time {
            session.print_note(meter.progress_line());
            next_log_at = elapsed_time + LOG_INTERVAL;
        }
        if stall_timeout < elapsed_time - meter.last_progress_at() {
            let reasons: String = shown_problems.iter().map(|it| format!("{it}; ")).collect();
            let paused_note = if meter.is_paused() { "moves are paused; " } else { "" };
            let message =
                format!("no progress for {stall_timeout:?}: {paused_note}{reasons}{MOVES_HINT}");
            return Err(CliError::new(UNHEALTHY, message));
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// A destination runs one move at a time, so a silent source holds up all moves to it.
fn waits_only_for_silent_clusters(progress: &MovesProgress) -> bool {
    let is_silent = |id: &ClusterName| progress.reports().all(|it| it.id != *id);
    let is_held_up = |to: &ClusterName| {
        is_silent(to) || progress.moves.iter().any(|it| it.to == *to && is_silent(&it.from))
    };
    progress.reports().count() < progress.clusters.len()
        && progress.reports().all(|it| it.epoch == progress.epoch)
        && progress.moves.iter().all(|it| is_held_up(&it.to))
}

/// Whether each cluster serves as many slots as the map says.
///
/// This check keeps the command from reporting success too early after `kv carp cancel`. Example:
/// a slot moves from cluster A to B, and the operator cancels before the map has recorded that
/// move. The map still names A as the owner and plans no move, so everything looks finished. But B
/// serves the slot. The slot starts to move back to A only when the map has recorded the move to B.
async fn slot_counts_match_map(session: &Session, progress: &MovesProgress) -> bool {
    let Ok(Some(map)) = session.client.shard_map().await else { return false };
    let serves_its_slots = |(member, slots): (&carp::Member, usize)| {
        progress.reports().any(|it| it.id == member.id && it.slots_serving == slots)
    };
    map.epoch().0 == progress.epoch
        && map.members().iter().zip(map.slot_counts()).all(serves_its_slots)
}

/// One message for each problem that holds up the moves.
fn problem_messages(progress: &MovesProgress) -> BTreeSet<String> {
    let message_of = |cluster: &ClusterProgress| match cluster {
        ClusterProgress::Failed { id, error } => Some(format!("{id} does not answer: {error}")),
        ClusterProgress::Answered(ClusterReport { id, problem, .. }) => {
            problem.as_ref().map(|problem| format!("{id}: {problem}"))
        }
    };
    progress.clusters.iter().filter_map(message_of).collect()
}

fn summary(progress: &MovesProgress) -> String {
    let MovesProgress { epoch, slots_left, slots_planned, .. } = progress;
    let slots_left_text = match slots_left {
        0 => "no slot has to move".to_owned(),
        _ => format!("{slots_left} of {slots_planned} slots still have to move"),
    };
    let limit = match progress.limit_bytes_per_s {
        0 => "no speed limit".to_owned(),
        limit => format!("limit {} per second", format_size(limit)),
    };
    let paused_note = if progress.paused { "; moves are paused" } else { "" };
    format!("epoch {epoch}: {slots_left_text}; {limit}{paused_note}")
}

fn cluster_table(progress: &MovesProgress) -> Table {
    let mut table = Table::new(&["cluster", ">epoch", ">slots", ">keys", ">imported keys", "now"]);
    for cluster in &progress.clusters {
        let (id, numbers, activity) = match cluster {
            ClusterProgress::Failed { id, .. } => (id, [None; 4], "no answer".to_owned()),
            ClusterProgress::Answered(report) => {
                let numbers =
                    [report.epoch, report.slots_serving as u64, report.keys, report.imported_keys];
                let activity = report.import.as_ref().map_or("idle".to_owned(), |import| {
                    format!("{} slots from {}: {}", import.slots, import.from, import.state)
                });
                (&report.id, numbers.map(Some), activity)
            }
        };
        let numbers = numbers.map(|it| it.map_or("-".to_owned(), |number| number.to_string()));
        table.add_row([id.to_string()].into_iter().chain(numbers).chain([activity]));
    }
    table
}
