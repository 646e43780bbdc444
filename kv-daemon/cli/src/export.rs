//! `kv export`: prints each key as a line of JSON, or as a row of CSV.

mod from_backup;
pub mod marks;

use std::io::{self, Write};

use kv_client::internal::format_position;
use kv_client::{Error, Item, ListOptions};
use kv_service::text::BOM;
use serde_json::Value;

use crate::args::ExportArgs;
use crate::batch::BATCH_KEYS_MAX;
use crate::data::record_fields;
use crate::exit::CliError;
use crate::list::warn_of_present_clusters;
use crate::output::{self, count_with_noun};
use crate::session::Session;
use crate::spreadsheet;
use crate::user_keys::KeyCounts;

pub async fn export(session: &Session, args: ExportArgs) -> Result<(), CliError> {
    let (prefix, position) = (session.bytes(&args.prefix)?, &args.at.position);
    if let Some(path) = &args.backup {
        return match args.is_csv {
            true => Err(CliError::usage(
                "--backup prints only JSON, since CSV cannot show that an export is whole",
            )),
            false => from_backup::export(session, &prefix, path, args.before),
        };
    }
    let options = ListOptions { prefix: prefix.clone(), same_revision: true, ..Default::default() };
    let mut listing = session.client.list(options).at(position);
    let (mut out, mut counts) = (output::stdout(), KeyCounts::default());
    if args.is_csv {
        // Without the mark, Excel does not read UTF-8.
        out.write_all(BOM.as_bytes())?;
        write_csv(&mut out, [spreadsheet::HEADER.map(str::to_owned)])?;
    }
    let revision = loop {
        let page = listing.next_page(BATCH_KEYS_MAX as u32).await;
        let page = page.map_err(|error| incomplete(error, position.is_empty()))?;
        let items = page.items.into_iter().filter(|it| counts.admit(&it.key, &it.record));
        if args.is_csv {
            write_csv(
                &mut out,
                items.map(|it| spreadsheet::encode_row(&it.key, &it.record.value)),
            )?;
        } else {
            for Item { key, record } in items {
                let mut fields = record_fields(&key, &record, true);
                if record.lease != 0 {
                    fields.insert("lease".to_owned(), record.lease.into());
                }
                writeln!(out, "{}", Value::Object(fields))?;
            }
        }
        session.show_progress(&format!("{} keys", counts.user_keys));
        if !page.has_more || out.get_ref().is_closed {
            break page.revision;
        }
    };
    session.show_progress("");
    out.flush()?;
    if !out.get_ref().is_closed {
        let moment = match revision {
            Some(revision) => format!("as of revision {revision}"),
            None if !position.is_empty() => format!("as of {}", format_position(position)),
            None => "of several clusters, each as it was when it was read".to_owned(),
        };
        let keys = count_with_noun(counts.user_keys, "key");
        counts.report(session, format!("exported {keys} {moment}, without times to live"));
    }
    warn_of_present_clusters(session, &prefix, position).await
}

/// Quotes every cell, so that a spreadsheet that expects another separator splits none.
fn write_csv(out: &mut impl Write, rows: impl IntoIterator<Item = [String; 3]>) -> io::Result<()> {
    let mut writer =
        csv::WriterBuilder::new().quote_style(csv::QuoteStyle::Always).from_writer(Vec::new());
    rows.into_iter().try_for_each(|row| writer.write_record(row))?;
    writer.flush()?;
    out.write_all(writer.get_ref())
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
