//! `kv list`: prints page by page, so that a long list needs little memory. Only the table format
//! is buffered, because the column widths depend on all rows.

use std::io::Write;

use kv_client::internal::history::clusters_of;
use kv_client::{Item, KeyRange, ListOptions, Revision};
use serde_json::Value;

use crate::args::{Format, LIST_LIMIT, ListArgs};
use crate::data::record_fields;
use crate::exit::CliError;
use crate::hints::NO_WILDCARD;
use crate::output::{self, Table, escaped};
use crate::rights::listing::ReadableListing;
use crate::session::Session;

/// The maximum number of keys to request at a time.
const PAGE_KEYS_MAX: u64 = 1000;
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
        same_revision: false,
    };
    let (prefix, position) = (options.prefix.clone(), &args.at.position);
    let limit = if args.all { u64::MAX } else { args.limit.unwrap_or(LIST_LIMIT) };
    let (count, has_more) = print_keys(session, options, position, limit).await?;
    warn_of_present_clusters(session, &prefix, position).await?;
    let only_some =
        format!("only the first {count} keys are listed; use --limit or --all for more");
    if has_more && args.limit.is_none() {
        session.print_warning(only_some);
    } else if has_more {
        session.print_note(only_some);
    } else if count == 0 && prefix.contains(&b'*') {
        session.print_note(NO_WILDCARD);
    }
    Ok(())
}

/// Names the clusters that a list at `position` has read as they are now.
pub async fn warn_of_present_clusters(
    session: &Session,
    prefix: &[u8],
    position: &[Revision],
) -> Result<(), CliError> {
    if position.iter().any(|it| it.cluster.is_some()) {
        let clusters = clusters_of(&session.client, &KeyRange::with_prefix(prefix)).await?;
        let unnamed = clusters.iter().filter(|name| position.iter().all(|it| it.cluster != **name));
        for name in unnamed.flatten() {
            session.print_warning(format!(
                "--at does not name {name}, so its keys are as they are now"
            ));
        }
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
        let (page, sizes) = listing.next_page((limit - count).min(PAGE_KEYS_MAX) as u32).await?;
        has_more = page.has_more;
        for (item, size) in page.items.into_iter().zip(sizes) {
            let json = || {
                let mut fields = record_fields(&item.key, &item.record, !keys_only);
                fields.entry("bytes").and_modify(|bytes| *bytes = size.into());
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
