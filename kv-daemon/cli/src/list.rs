//! `kv list`: prints page by page, so that a long list needs little memory. Only the table format
//! is buffered, because the column widths depend on all rows.

pub mod moment;

use std::io::Write;

use kv_client::internal::PageDetails;
use kv_client::{Error, Item, ListOptions, Revision};
use serde_json::Value;

use crate::args::{Format, ListArgs};
use crate::data::record_fields;
use crate::exit::CliError;
use crate::expiring::{ReadAt, ttls_of};
use crate::hints::NO_WILDCARD;
use crate::output::{self, Table, escaped};
use crate::rights::listing::ReadableListing;
use crate::session::Session;

/// A longer list is printed as several tables.
const TABLE_ROWS_MAX: u64 = 10_000;

pub async fn list(session: &Session, args: ListArgs) -> Result<(), CliError> {
    let options = ListOptions {
        prefix: session.bytes(&args.prefix)?,
        start: session.bytes(&args.start)?,
        end: session.bytes(&args.end)?,
        reverse: args.reverse,
        keys_only: args.keys,
        level: session.read_level,
        ..ListOptions::default()
    };
    let (prefix, position) = (options.prefix.clone(), &args.at.position);
    let limit = args.limit.unwrap_or(u64::MAX);
    let (count, has_more) = print_keys(session, options, position, limit).await?;
    if has_more {
        session.print_note(format!("only the first {count} keys are listed"));
    } else if count == 0 && prefix.contains(&b'*') {
        session.print_note(NO_WILDCARD);
    }
    Ok(())
}

/// Prints up to `limit` keys. Returns their number, and whether there are more that somebody would read.
pub async fn print_keys(
    session: &Session,
    options: ListOptions,
    position: &[Revision],
    limit: u64,
) -> Result<(u64, bool), CliError> {
    let keys_only = options.keys_only;
    let mut listing = ReadableListing::new(session, options, position);
    // A `>` before a heading aligns that column to the right.
    let headings: &[&str] = match keys_only {
        true => &["key", ">revision", ">version"],
        false => &["key", "value", ">revision", ">version"],
    };
    let mut table = Table::new(headings);
    let mut out = output::stdout();
    let (mut count, mut has_more) = (0u64, true);
    if session.format == Format::Json && !session.is_ndjson {
        write!(out, "{{\"items\":[")?;
    }
    while has_more && count < limit && !out.get_ref().is_closed {
        let page = listing.next_page(limit - count).await;
        let (page, PageDetails { sizes, ttls }) =
            page.map_err(|it| if count == 0 { it.into() } else { incomplete(it) })?;
        has_more = page.has_more;
        let ttls = match session.format == Format::Json {
            true => ttls_of(&session.client, &page.items, ttls, ReadAt::of(position)).await?,
            false => vec![None; page.items.len()],
        };
        for ((item, size), ttl_ms) in page.items.into_iter().zip(sizes).zip(ttls) {
            let json = || {
                let mut fields = record_fields(&item.key, &item.record, !keys_only);
                fields.entry("bytes").and_modify(|bytes| *bytes = size.into());
                fields.extend(
                    (item.record.lease != 0)
                        .then(|| ("lease".to_owned(), item.record.lease.into())),
                );
                fields.extend(ttl_ms.map(|it| ("ttl_ms".to_owned(), it.into())));
                Value::Object(fields)
            };
            match session.format {
                Format::Json if session.is_ndjson => writeln!(out, "{}", json())?,
                Format::Json => write!(out, "{}\n{}", if count == 0 { "" } else { "," }, json())?,
                Format::Plain if keys_only => writeln!(out, "{}", escaped(&item.key))?,
                Format::Plain => {
                    writeln!(out, "{}\t{}", escaped(&item.key), escaped(&item.record.value))?;
                }
                Format::Table => {
                    if count != 0 && count % TABLE_ROWS_MAX == 0 {
                        std::mem::replace(&mut table, Table::new(headings))
                            .write_columns(&mut out)?;
                    }
                    table.add_row(table_row(&item, keys_only));
                }
            }
            count += 1;
        }
    }
    match session.format {
        Format::Json if session.is_ndjson => {}
        Format::Json => writeln!(out, "\n],\"count\":{count},\"more\":{has_more}}}")?,
        Format::Plain => {}
        Format::Table => table.write_columns(&mut out)?,
    }
    out.flush()?;
    Ok((count, has_more && !out.get_ref().is_closed))
}

fn incomplete(error: Error) -> CliError {
    let CliError { code, message, .. } = match error {
        Error::InvalidRequest(problem) if problem.kind == "compacted" => CliError::other(
            "the history no longer reaches back to its start; try again, and write it to a file if \
             its reader is slow",
        ),
        error => error.into(),
    };
    CliError::new(code, format!("the list is incomplete: {message}"))
}

fn table_row(item: &Item, keys_only: bool) -> Vec<String> {
    const VALUE_CHARS_MAX: usize = 60;
    let mut cells = vec![escaped(&item.key)];
    if !keys_only {
        let shown_bytes = item.record.value.len().min(4 * (VALUE_CHARS_MAX + 1));
        let value = escaped(&item.record.value[..shown_bytes]);
        cells.push(match value.char_indices().nth(VALUE_CHARS_MAX) {
            Some((at, _)) => format!("{}... ({} bytes)", &value[..at], item.record.value.len()),
            None => value,
        });
    }
    cells.extend([item.record.mod_revision.to_string(), item.record.version.to_string()]);
    cells
}
