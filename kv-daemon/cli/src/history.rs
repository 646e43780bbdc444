//! `kv history`: a line for each recent revision, the newest first.

use std::collections::BTreeSet;

use jiff::Timestamp;
use kv_api::json::history::RevisionSummary;
use kv_client::internal::format_position;
use kv_client::internal::history::{clusters_of, page, resolve};
use kv_client::{Error, KeyRange, Revision};
use serde_json::json;

use crate::args::{Format, HistoryArgs};
use crate::backup::time;
use crate::exit::{CliError, UNHEALTHY};
use crate::hints::for_missing_key;
use crate::output::{self, Table, count_with_noun, escaped};
use crate::session::Session;

const PAGE_REVISIONS_MAX: u64 = 1000;

/// What was read of one cluster's history.
#[derive(Default)]
struct Part {
    summaries: Vec<RevisionSummary>,
    next: Option<u64>,
    oldest_revision: u64,
    is_limited: bool,
    moved_at: Option<u64>,
}

pub async fn history(session: &Session, args: HistoryArgs) -> Result<(), CliError> {
    let key = session.bytes(&args.key)?;
    let is_prefix = args.prefix || key.is_empty();
    let range = if is_prefix { KeyRange::with_prefix(&key) } else { KeyRange::of_key(&key) };
    let mut starts = resolve(&session.client, &args.before, &range).await?;
    let (is_first_page, mut warnings) = (starts.is_empty(), BTreeSet::new());
    for cluster in clusters_of(&session.client, &range).await? {
        if is_first_page {
            starts.push(Revision { cluster, number: u64::MAX });
        } else if starts.iter().all(|it| it.cluster != cluster) {
            warnings.extend(
                cluster.map(|it| format!("--before does not name {it}, so it is left out")),
            );
        }
    }
    // Scripts read the plain lines by their four fields.
    let has_times = session.format == Format::Table;
    if has_times {
        time::local_zone().map_err(CliError::usage)?;
    }
    let mut headings = vec![">revision", "about when", "change", "key", "value"];
    headings.retain(|it| has_times || *it != "about when");
    let mut table = Table::new(&headings);
    let (mut items, mut next, mut failures, mut moves) = (vec![], vec![], vec![], vec![]);
    let (mut read_count, mut is_empty) = (0, true);
    while let Some(start) = &starts.get(read_count).cloned() {
        read_count += 1;
        let name = |number| Revision { number, ..start.clone() };
        let part = match read(session, start, &range, args.limit.unwrap_or(u64::MAX)).await {
            Ok(part) => part,
            Err(error) if starts.len() == 1 || matches!(error, Error::Denied(_)) => {
                return Err(error.into());
            }
            Err(error) => {
                failures
                    .extend(start.cluster.as_ref().map(|it| format!("{it} is missing: {error}")));
                continue;
            }
        };
        is_empty &= part.summaries.is_empty();
        for summary in part.summaries {
            let made_at =
                summary.made_at.and_then(|it| Timestamp::from_second(it.try_into().ok()?).ok());
            let when = has_times.then(|| made_at.map(time::format).unwrap_or_default());
            table.add_row(
                [name(summary.revision).to_string()]
                    .into_iter()
                    .chain(when)
                    .chain(describe(&summary)),
            );
            if session.format == Format::Json {
                let mut item = json!(summary);
                start.cluster.iter().for_each(|it| item["cluster"] = json!(it));
                items.push(item);
            }
        }
        // No revision is below 1.
        next.push(name(part.next.unwrap_or(1)));
        if part.next.is_none() && part.oldest_revision != 0 {
            warnings.insert(format!("the history begins at {}", name(part.oldest_revision)));
        }
        if let Some(revision) = part.moved_at {
            moves.push(name(revision));
            // Their former owner has their earlier changes.
            for cluster in clusters_of(&session.client, &KeyRange::default()).await? {
                if is_first_page && starts.iter().all(|it| it.cluster != cluster) {
                    starts.push(Revision { cluster, number: u64::MAX });
                }
            }
        }
        if part.is_limited {
            warnings.insert("only the keys that you may read are shown".to_owned());
        }
    }
    if !moves.is_empty() {
        warnings.insert(format!(
            "keys have moved between clusters at {}; this shows what today's clusters still know of them",
            format_position(&moves)
        ));
    }
    let next = next.iter().any(|it| it.number != 1).then(|| format_position(&next));
    output::print_data(session.format, &table, &json!({ "items": items, "next": next }))?;
    if is_empty && failures.is_empty() {
        let hint =
            for_missing_key(if is_prefix { b"" } else { &key }, "kv history PREFIX --prefix");
        session.print_note(format!("no changes{hint}"));
    }
    warnings.into_iter().for_each(|it| session.print_warning(it));
    if let Some(next) = next {
        session.print_note(format!("for older ones, add --before {next}"));
    }
    if failures.is_empty() { Ok(()) } else { Err(CliError::new(UNHEALTHY, failures.join("; "))) }
}

async fn read(
    session: &Session,
    start: &Revision,
    range: &KeyRange,
    limit: u64,
) -> Result<Part, Error> {
    let mut part = Part { next: Some(start.number), ..Part::default() };
    while part.next.is_some() && (part.summaries.len() as u64) < limit {
        let limit = (limit - part.summaries.len() as u64).min(PAGE_REVISIONS_MAX);
        let page = page(&session.client, start.cluster.as_ref(), range, (part.next, limit)).await?;
        part.summaries.extend(page.items);
        (part.next, part.oldest_revision) = (page.next, page.oldest_revision);
        (part.is_limited, part.moved_at) = (page.is_limited, page.moved_at);
    }
    Ok(part)
}

/// The change, the key and the value.
fn describe(summary: &RevisionSummary) -> [String; 3] {
    let RevisionSummary { created, replaced, deleted, .. } = *summary;
    let is_one_key = created + replaced + deleted == 1;
    let counts = [("created", created), ("replaced", replaced), ("deleted", deleted)];
    let changes = counts.iter().filter(|(_, count)| *count != 0).map(|(verb, count)| {
        if is_one_key {
            (*verb).to_owned()
        } else {
            format!("{verb} {}", count_with_noun(*count, "key"))
        }
    });
    let key = escaped(&summary.key.decode().unwrap_or_default());
    let value = match (&summary.value, summary.bytes) {
        (Some(text), _) => escaped(text.as_bytes()),
        (None, Some(bytes)) => format!("({})", count_with_noun(bytes, "byte")),
        (None, None) => String::new(),
    };
    [Vec::from_iter(changes).join(", "), if is_one_key { key } else { key + "..." }, value]
}
