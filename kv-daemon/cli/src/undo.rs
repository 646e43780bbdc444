//! `kv undo`: has the servers take revisions back, and says what they could not.

use std::io::Write as _;

use kv_client::internal::history::{self, UndoAction, UndoReport, resolve};
use kv_client::{Error, KeyRange, Revision};
use serde_json::json;

use crate::args::{Format, UndoArgs};
use crate::exit::{CliError, FAILURE, OUTCOME_UNKNOWN, UNHEALTHY};
use crate::output::{self, count_with_noun, escaped};
use crate::session::Session;

pub async fn undo(session: &Session, args: UndoArgs) -> Result<(), CliError> {
    let range = KeyRange::with_prefix(&session.bytes(&args.prefix)?);
    let mut revisions = Vec::new();
    for revision in args.revisions {
        revisions.extend(resolve(&session.client, &[revision], &range).await?);
    }
    // The oldest is the first to leave the history.
    revisions.sort();
    revisions.dedup();
    let (mut total, mut failures) = (UndoReport::default(), Vec::new());
    for revision in &revisions {
        session.show_progress(&format!("revision {revision}"));
        let result = history::undo(&session.client, revision, &range, args.dry_run).await;
        session.show_progress("");
        match result {
            Ok(report) if key_count(&report) == 0 => {
                let keys = if range.start.is_empty() { "key" } else { "key with this prefix" };
                failures
                    .push(CliError::other(format!("revision {revision} has changed no {keys}")));
            }
            Ok(report) => add(&mut total, report),
            Err(error) => failures.push(explain(revision, error)),
        }
    }
    let has_report = failures.len() < revisions.len();
    if has_report {
        print(session, &total, args.dry_run)?;
    }
    if let Some(mut last) = failures.pop() {
        failures.iter().for_each(CliError::print);
        // The other codes say that nothing was changed.
        if has_report && !args.dry_run && last.code != OUTCOME_UNKNOWN {
            last.code = UNHEALTHY;
        }
        return Err(last);
    }
    let is_whole = key_count(&total) == total.restored + total.removed + total.unchanged;
    if is_whole || args.dry_run { Ok(()) } else { Err(CliError::new(UNHEALTHY, "")) }
}

fn key_count(report: &UndoReport) -> u64 {
    let left = report.items.iter().filter(|it| why_left(it.action).is_some()).count() as u64;
    report.restored + report.removed + report.unchanged + report.hidden + left
}

fn add(total: &mut UndoReport, report: UndoReport) {
    total.restored += report.restored;
    total.removed += report.removed;
    total.unchanged += report.unchanged;
    total.hidden += report.hidden;
    total.may_lack_ttl |= report.may_lack_ttl;
    total.items.extend(report.items);
}

fn print(session: &Session, report: &UndoReport, is_dry_run: bool) -> Result<(), CliError> {
    let mut out = output::stdout();
    if session.format == Format::Json {
        writeln!(out, "{}", json!(report))?;
    } else {
        for item in &report.items {
            let key = escaped(&item.key.decode().unwrap_or_default());
            writeln!(out, "{}\t{key}", output::field_text(item.action))?;
        }
    }
    out.flush()?;
    let [restored, removed, left] = match is_dry_run {
        true => ["would restore", "remove", "would leave"],
        false => ["restored", "removed", "left"],
    };
    let keys = |count: u64| count_with_noun(count, "key");
    let mut summary = format!("{restored} {}", keys(report.restored));
    if report.removed != 0 {
        summary += &format!(" and {removed} {}", keys(report.removed));
    }
    if report.unchanged != 0 {
        summary += &format!("; already as before: {}", keys(report.unchanged));
    }
    session.print_note(summary);
    let reasons =
        [UndoAction::ChangedSince, UndoAction::LeaseEnded, UndoAction::Denied].map(|action| {
            (report.items.iter().filter(|it| it.action == action).count() as u64, why_left(action))
        });
    for (count, why) in reasons {
        if let (1.., Some(why)) = (count, why) {
            session.print_warning(format!("{left} {} alone: {why}", keys(count)));
        }
    }
    if report.hidden != 0 {
        session.print_warning(format!("{left} other keys alone: not yours to read"));
    }
    if report.may_lack_ttl {
        session.print_warning(
            "the history has no times to live, so a key that had --ttl comes back permanent",
        );
    }
    Ok(())
}

fn why_left(action: UndoAction) -> Option<&'static str> {
    match action {
        UndoAction::Restore | UndoAction::Remove => None,
        UndoAction::ChangedSince => Some("changed since; kv get --at reads an earlier value"),
        UndoAction::LeaseEnded => Some("the lease has ended; kv get --at reads the value"),
        UndoAction::Denied => Some("not yours to write"),
    }
}

fn explain(revision: &Revision, error: Error) -> CliError {
    let CliError { code, message } = match error {
        Error::InvalidRequest(problem) if problem.kind == "compacted" => {
            CliError::new(FAILURE, "it has left the history; only a backup has the keys now")
        }
        Error::OutcomeUnknown(why) => CliError::new(
            OUTCOME_UNKNOWN,
            format!("it may be undone in part ({why}); run the command again to finish"),
        ),
        error => error.into(),
    };
    CliError::new(code, format!("revision {revision}: {message}"))
}
