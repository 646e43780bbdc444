//! `kv undo`: has the servers take revisions back, and says what they could not.

use std::collections::{BTreeMap, BTreeSet};
use std::io::Write as _;

use bytes::Bytes;
use carp::ClusterName;
use kv_api::json::history::{UndoAction, UndoItem, UndoReport, UndoScope};
use kv_client::internal::history::{self, clusters_of, resolve};
use kv_client::internal::{format_position, parse_position};
use kv_client::{Error, KeyRange, Revision};
use serde_json::json;

use crate::args::{Format, UndoArgs};
use crate::confirm;
use crate::exit::{CliError, FAILURE, OUTCOME_UNKNOWN, UNHEALTHY};
use crate::hints::for_missing_key;
use crate::output::{self, count_with_noun, escaped};
use crate::session::Session;

/// What one cluster takes back, by one plan.
struct Part {
    cluster: Option<ClusterName>,
    scope: UndoScope,
    range: KeyRange,
}

pub async fn undo(session: &Session, mut args: UndoArgs) -> Result<(), CliError> {
    let prefix = take_prefix(session, &mut args)?;
    let parts = match args.to.is_empty() {
        true => parts_of_revisions(session, &args, &prefix).await?,
        false => parts_of_position(session, &args, &prefix).await?,
    };
    match args.dry_run {
        true => confirm::note_longer_name(session, &prefix).await?,
        false => confirm::require_whole_name(&session.client, &prefix, args.yes).await?,
    }
    if 1 < parts.len() {
        check_together(session, &parts).await?;
    }
    let (mut total, mut failures, mut has_report) = (UndoReport::default(), Vec::new(), false);
    for part in &parts {
        match part.run(session, args.dry_run).await {
            Ok(report) => {
                let keys = if prefix.is_empty() { "key" } else { "key with this prefix" };
                let is_empty = key_count(&report) == 0 && args.to.is_empty();
                let empty =
                    if is_empty { part.name() } else { part.name_of(&report.empty_revisions) };
                if !empty.is_empty() {
                    failures
                        .push(CliError::other(format!("revision {empty} has changed no {keys}")));
                }
                failures.extend(report.refusal.iter().map(|why| {
                    CliError::other(format!(
                        "revision {}: the other keys would be refused: {why}",
                        part.name()
                    ))
                }));
                has_report |= !is_empty;
                add(&mut total, report);
            }
            Err(error) => failures.push(error),
        }
    }
    // The last one decides the exit code.
    failures.sort_by_key(|it| it.code == OUTCOME_UNKNOWN);
    if has_report {
        print(session, &total, args.dry_run)?;
    }
    if let [key] = &args.operands[..]
        && has_report
        && key_count(&total) == 0
    {
        let hint = for_missing_key(&session.bytes(key)?, "--prefix PREFIX");
        session.print_note(format!("no key of this name has changed since{hint}"));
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

/// The value of `--prefix`. Without one, the option is about the last argument, as with `kv delete`.
fn take_prefix(session: &Session, args: &mut UndoArgs) -> Result<Bytes, CliError> {
    let prefix = args.prefix.take().unwrap_or(Some(Default::default())).or_else(|| {
        let last = args.operands.pop().filter(|it| !it.is_empty())?;
        let is_revision = args.to.is_empty()
            && (args.operands.is_empty() || parse_position(&last.to_string_lossy()).is_ok());
        (!is_revision).then_some(last)
    });
    let why = "give a revision and a prefix, as in 7 --prefix app/";
    session.bytes(&prefix.ok_or_else(|| CliError::usage(why))?)
}

async fn parts_of_revisions(
    session: &Session,
    args: &UndoArgs,
    prefix: &Bytes,
) -> Result<Vec<Part>, CliError> {
    let range = KeyRange::with_prefix(prefix);
    let list = args.operands.join(std::ffi::OsStr::new(","));
    let mut by_cluster = BTreeMap::<_, BTreeSet<u64>>::new();
    for revision in parse_position(&list.to_string_lossy()).map_err(CliError::usage)? {
        for Revision { cluster, number } in resolve(&session.client, &[revision], &range).await? {
            by_cluster.entry(cluster).or_default().insert(number);
        }
    }
    let part = |(cluster, numbers)| Part {
        cluster,
        scope: UndoScope::Revisions(numbers),
        range: range.clone(),
    };
    Ok(by_cluster.into_iter().map(part).collect())
}

async fn parts_of_position(
    session: &Session,
    args: &UndoArgs,
    prefix: &Bytes,
) -> Result<Vec<Part>, CliError> {
    let range = match (&args.operands[..], prefix.is_empty()) {
        ([key], true) if !key.is_empty() => KeyRange::of_key(&session.bytes(key)?),
        ([], false) => KeyRange::with_prefix(prefix),
        _ => {
            return Err(CliError::usage(
                "--to needs either one key, or a --prefix that is not empty",
            ));
        }
    };
    let position = resolve(&session.client, &args.to, &range).await?;
    let part = |cluster: Option<ClusterName>| match position.iter().find(|it| it.cluster == cluster)
    {
        Some(it) => Ok(Part { cluster, scope: UndoScope::After(it.number), range: range.clone() }),
        None => Err(CliError::usage(format!(
            "--to needs a revision of cluster {}, which may have such keys; see kv history",
            output::field_text(cluster)
        ))),
    };
    clusters_of(&session.client, &range).await?.into_iter().map(part).collect()
}

/// Refuses what separate plans would do only by half.
async fn check_together(session: &Session, parts: &[Part]) -> Result<(), CliError> {
    let (mut keys, mut failure, mut removes) = (BTreeSet::new(), None, false);
    for part in parts {
        let items = match part.run(session, true).await {
            Err(error) if error.code == FAILURE || matches!(part.scope, UndoScope::After(_)) => {
                return Err(error);
            }
            plan => plan.map_err(|it| failure = Some(it)).unwrap_or_default().items,
        };
        removes |= items.iter().any(|it| it.action == UndoAction::Remove);
        if let Some(key) = items.iter().map(key_of).find(|it| !keys.insert(it.clone())) {
            return Err(CliError::other(format!(
                "`{key}` has moved between these revisions, so they cannot be taken back together; \
                 nothing was changed. Name one at a time, or put the value that kv history shows"
            )));
        }
    }
    // The missing plan might have restored what another one removes.
    failure.filter(|_| removes).map_or(Ok(()), Err)
}

impl Part {
    async fn run(&self, session: &Session, is_dry_run: bool) -> Result<UndoReport, CliError> {
        session.show_progress(&format!("revision {}", self.name()));
        let scope = (self.cluster.as_ref(), &self.scope);
        let result = history::undo(&session.client, scope, &self.range, is_dry_run).await;
        session.show_progress("");
        result.map_err(|error| explain(&self.name(), error))
    }

    fn name(&self) -> String {
        match &self.scope {
            UndoScope::Revisions(numbers) => self.name_of(numbers),
            UndoScope::After(number) => self.name_of([number]),
        }
    }

    fn name_of<'a>(&self, numbers: impl IntoIterator<Item = &'a u64>) -> String {
        let revision = |&number| Revision { cluster: self.cluster.clone(), number };
        format_position(&Vec::from_iter(numbers.into_iter().map(revision)))
    }
}

fn key_of(item: &UndoItem) -> String {
    escaped(&item.key.decode().unwrap_or_default())
}

/// Such as "7 keys (`a`, `b`, ...)".
fn count_and_name(report: &UndoReport, action: UndoAction, count: u64) -> String {
    let items = report.first_changed.iter().filter(|it| it.action == action);
    output::count_with_names(count, items.map(key_of))
}

fn key_count(report: &UndoReport) -> u64 {
    let left = report.items.iter().filter_map(why_left).count() as u64;
    report.restored + report.removed + report.unchanged + report.hidden + left
}

fn add(total: &mut UndoReport, report: UndoReport) {
    total.restored += report.restored;
    total.removed += report.removed;
    total.unchanged += report.unchanged;
    total.hidden += report.hidden;
    total.may_lack_ttl |= report.may_lack_ttl;
    total.exceeds_history |= report.exceeds_history;
    total.first_changed.extend(report.first_changed);
    total.expiring.extend(report.expiring);
    total.refusal = report.refusal.or(total.refusal.take());
    total.items.extend(report.items);
}

fn print(session: &Session, report: &UndoReport, is_dry_run: bool) -> Result<(), CliError> {
    let mut out = output::stdout();
    if session.format == Format::Json {
        writeln!(out, "{}", json!(report))?;
    } else {
        for item in &report.items {
            let action = match item {
                UndoItem { had_ttl: true, .. } => "had-ttl",
                UndoItem { expires: true, .. } => "expires",
                _ => &output::field_text(item.action),
            };
            writeln!(out, "{action}\t{}", key_of(item))?;
        }
    }
    out.flush()?;
    let [restored, removed, left] = match is_dry_run {
        true => ["would restore", "remove", "would leave"],
        false => ["restored", "removed", "left"],
    };
    let keys = |count: u64| count_with_noun(count, "key");
    let mut summary =
        format!("{restored} {}", count_and_name(report, UndoAction::Restore, report.restored));
    if report.removed != 0 {
        summary += &format!(
            " and {removed} {}",
            count_and_name(report, UndoAction::Remove, report.removed)
        );
    }
    if report.unchanged != 0 {
        summary += &format!("; already as before: {}", keys(report.unchanged));
    }
    session.print_note(summary);
    let (loses, is) = if is_dry_run { ("would lose", "would be") } else { ("loses", "is") };
    for item in &report.expiring {
        let key = key_of(item);
        session.print_warning(match item.action {
            UndoAction::Remove => format!(
                "`{key}` has a lease or a time to live and {is} removed; if it is a lock, its holder {loses} it"
            ),
            _ => format!("`{key}` {loses} its time to live"),
        });
    }
    let mut reasons = BTreeMap::new();
    report.items.iter().filter_map(why_left).for_each(|why| *reasons.entry(why).or_default() += 1);
    for (why, count) in reasons {
        session.print_warning(format!("{left} {} alone: {why}", keys(count)));
    }
    if report.hidden != 0 {
        session.print_warning(format!("{left} other keys alone: not yours to read"));
    }
    if report.may_lack_ttl {
        session.print_warning(
            "changes from below level 9 have no times to live, so a key that had --ttl comes back permanent",
        );
    }
    Ok(())
}

pub fn why_left(item: &UndoItem) -> Option<&'static str> {
    match item.action {
        _ if item.has_moved => {
            Some("moved between clusters, and no cluster that answers knows all changes since")
        }
        UndoAction::Restore | UndoAction::Remove => None,
        UndoAction::ChangedSince if item.expires => Some(
            "has a lease or a time to live, as a held lock has; if nobody holds it, change it with kv put or kv delete",
        ),
        UndoAction::ChangedSince => Some(
            "changed since; kv history KEY shows how, and kv undo --to REV KEY takes that back too",
        ),
        UndoAction::LeaseEnded if item.had_ttl => Some(
            "had a time to live; kv get KEY --at REV reads the value, and kv history KEY shows the revisions",
        ),
        UndoAction::LeaseEnded => Some(
            "the lease has ended; kv get KEY --at REV reads the value, and kv history KEY shows the revisions",
        ),
        UndoAction::Denied if item.has_foreign_lease => Some(
            "its lease now holds only keys of others; kv get KEY --at REV reads the value, and kv history KEY shows the revisions",
        ),
        UndoAction::Denied => Some("not yours to write"),
    }
}

fn explain(revision: &str, error: Error) -> CliError {
    let CliError { code, message, .. } = match error {
        Error::InvalidRequest(problem) if problem.kind == "compacted" => CliError::new(
            FAILURE,
            match revision.contains(',') {
                true => {
                    "the first has left the history; name only those that kv history still shows"
                }
                false => "it has left the history; only a backup has the keys now",
            },
        ),
        Error::OutcomeUnknown(why) => CliError::new(
            OUTCOME_UNKNOWN,
            format!(
                "it may be undone in part ({why}); see what is left with --dry-run, and run the command again"
            ),
        ),
        error => error.into(),
    };
    CliError::new(code, format!("revision {revision}: {message}"))
}
