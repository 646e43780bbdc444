//! `kv export`: prints each key as a line of JSON, or as a row of CSV.

mod from_backup;
pub mod marks;
mod records;

use std::io;

use kv_api::json::insert_bytes;
use kv_api::text::BOM;
use kv_client::internal::{format_position, with_ttls};
use kv_client::{Error, Item, ListOptions, Revision, TTL_MS_RANGE};
use serde_json::Value;

use self::marks::{COUNT_FIELD, PREFIX_FIELD};
use self::records::Records;
use crate::args::ExportArgs;
use crate::batch::BATCH_KEYS_MAX;
use crate::data::record_fields;
use crate::exit::CliError;
use crate::expiring::{ENDED, ReadAt, ttls_of};
use crate::list::moment::Moment;
use crate::output::{count_with_noun, make_stdout_private};
use crate::rights::quota;
use crate::session::Session;
use crate::spreadsheet;
use crate::user_keys::KeyCounts;

pub async fn export(session: &Session, args: ExportArgs) -> Result<(), CliError> {
    let (prefix, position) = (session.bytes(&args.prefix)?, &args.at.position);
    make_stdout_private()?;
    if let Some(path) = &args.backup {
        return match args.is_csv {
            true => Err(CliError::usage(
                "--backup prints only JSON, since CSV cannot show that an export is whole",
            )),
            false => from_backup::export(session, &prefix, path, args.before),
        };
    }
    let options = ListOptions { prefix: prefix.clone(), same_revision: true, ..Default::default() };
    let begin_at = |at: &[Revision]| with_ttls(session.client.list(options.clone()).at(at));
    let (mut listing, mut moment) = (begin_at(position), Moment::new(session, &options, position));
    let (mut out, mut counts) = (Records::to_stdout(), KeyCounts::default());
    if args.is_csv {
        // Without the mark, Excel does not read UTF-8.
        out.print(&[BOM.as_bytes(), &csv_row(spreadsheet::HEADER.map(str::to_owned))?].concat())?;
    }
    // A record waits for the next one, because the last one gets the count.
    let mut last = None;
    let mut is_unsure = false;
    let limit = BATCH_KEYS_MAX as u32;
    let mut result = moment.read_first(&mut listing, (limit, u64::MAX), begin_at).await;
    let revision = loop {
        let (page, details) = result.map_err(|error| incomplete(error, position.is_empty()))?;
        is_unsure |= details.ttls.is_none() && !position.is_empty();
        let ttls = ttls_of(&session.client, &page.items, details.ttls, ReadAt::of(position)).await;
        let ttls = ttls.map_err(|error| incomplete(error, false))?;
        for (Item { key, record }, ttl_ms) in page.items.into_iter().zip(ttls) {
            let would_outlive = ttl_ms == ENDED || (args.is_csv && ttl_ms.is_some());
            if !counts.admit(&key, &record, would_outlive && !args.include_expiring) {
                continue;
            }
            if args.is_csv {
                out.print(&csv_row(spreadsheet::encode_row(&key, &record.value))?)?;
                continue;
            }
            let mut fields = record_fields(&key, &record, true);
            if record.lease != 0 {
                fields.insert("lease".to_owned(), record.lease.into());
            }
            if let Some(ttl_ms) = ttl_ms {
                fields.insert("ttl_ms".to_owned(), ttl_ms.max(*TTL_MS_RANGE.start()).into());
            }
            if last.is_none() {
                insert_bytes(&mut fields, PREFIX_FIELD, &prefix);
            }
            if let Some(previous) = last.replace(Value::Object(fields)) {
                out.print(format!("{previous}\n").as_bytes())?;
            }
        }
        session.show_progress(&format!("{} keys", counts.user_keys));
        if !page.has_more || out.is_closed() {
            break page.revision;
        }
        result = moment.read(&mut listing, limit).await;
    };
    session.show_progress("");
    if let Some(mut last) = last {
        last[COUNT_FIELD] = counts.user_keys.into();
        out.print(format!("{last}\n").as_bytes())?;
    }
    out.finish()?;
    if !out.is_closed() {
        let moment = match (revision, moment.position()) {
            (Some(revision), _) => format!("as of revision {revision}"),
            (None, position) if position.is_empty() => "of several clusters".to_owned(),
            (None, position) => format!("as of {}", format_position(&position)),
        };
        let keys = count_with_noun(counts.user_keys, "key");
        counts.report(session, format!("exported {keys} {moment}"));
        quota::note_uncopied(session, &prefix).await;
    }
    if is_unsure {
        session.print_warning(
            "a node before 0.8.0 knows only the present times to live, so a key without a lease that \
             has changed since is exported as permanent",
        );
    }
    Ok(())
}

/// Quotes every cell, so that a spreadsheet that expects another separator splits none.
fn csv_row(cells: [String; 3]) -> io::Result<Vec<u8>> {
    let mut builder = csv::WriterBuilder::new();
    let mut writer =
        builder.quote_style(csv::QuoteStyle::Always).buffer_capacity(256).from_writer(Vec::new());
    writer.write_record(cells)?;
    writer.into_inner().map_err(csv::IntoInnerError::into_error)
}

fn incomplete(error: Error, is_of_present: bool) -> CliError {
    let error = match error {
        Error::InvalidRequest(problem) if problem.kind == "compacted" && is_of_present => {
            CliError::other(
                "the history no longer reaches back to its start; try again, or use kv backup",
            )
        }
        error => error.into(),
    };
    CliError::new(error.code, format!("the export is incomplete: {}", error.message))
}
