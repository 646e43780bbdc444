//! The commands for keys: `kv put`, `get`, `delete` and `list`.

use std::fs::File;
use std::io::{self, Write};
use std::os::fd::AsFd;
use std::time::Duration;

use kv_client::json::insert_bytes;
use kv_client::{Item, ListOptions, Precondition, PutOptions};
use kv_service::request::{Expiry, Record};
use serde_json::{Map, Value, json};

use crate::args::{DeleteArgs, Format, GetArgs, ListArgs, PutArgs};
use crate::exit::{CliError, KEY_NOT_FOUND};
use crate::output::{self, Table, count_with_noun, escaped};
use crate::rights::listing::ReadableListing;
use crate::session::Session;
use crate::transfer::{self, Source};

/// The maximum number of keys to request at a time.
const PAGE_KEYS_MAX: u64 = 1000;
/// A longer list is printed as several tables.
const TABLE_ROWS_MAX: u64 = 10_000;

pub async fn put(session: &Session, args: PutArgs) -> Result<(), CliError> {
    let value = match (&args.file, args.value.as_deref()) {
        (Some(path), _) => {
            File::open(path).and_then(Source::open).map_err(|error| CliError::file(path, error))?
        }
        (None, Some(value)) if value == "-" => {
            let stdin = io::stdin().as_fd().try_clone_to_owned();
            stdin.map(File::from).and_then(Source::open).map_err(stdin_error)?
        }
        (None, value) => Source::Memory(session.bytes(value.unwrap_or_default())?),
    };
    let key = session.bytes(&args.key)?;
    let precondition =
        if args.create { Precondition::Absent } else { precondition_of(args.if_rev) };
    let expiry = match (args.ttl, args.lease) {
        (Some(ttl), _) => {
            Expiry::After { ttl_ms: u64::try_from(ttl.as_millis()).unwrap_or(u64::MAX) }
        }
        (None, Some(id)) => Expiry::WithLease { id },
        (None, None) => Expiry::Never,
    };
    let options = PutOptions { precondition, expiry };
    let response = value.put(session, &key, options).await?;
    match session.format {
        Format::Json => {
            let mut fields = Map::new();
            insert_bytes(&mut fields, "key", &key);
            fields.insert("revision".to_owned(), response.revision.into());
            fields.insert("version".to_owned(), response.version.into());
            fields.insert("created".to_owned(), response.created.into());
            output::print_json(&fields)?;
        }
        Format::Plain | Format::Table => {
            let outcome = if response.created { "created" } else { "replaced" };
            session.print_note(format!("{outcome}, revision {}", response.revision));
        }
    }
    Ok(())
}

pub async fn get(session: &Session, args: GetArgs) -> Result<(), CliError> {
    let key = &session.bytes(&args.key)?[..];
    let Some(value) = session.client.get_stream(key, session.read_level).await? else {
        return Err(CliError::new(
            KEY_NOT_FOUND,
            format!("the key `{}` does not exist", escaped(key)),
        ));
    };
    let (mut out, mut record) = (output::stdout(), value.record().clone());
    if args.rev {
        writeln!(out, "{}", record.mod_revision)?;
    } else if args.meta || (session.format == Format::Json && !args.raw) {
        let (size, ttl) = (value.size(), value.time_to_live());
        if !args.meta {
            record.value = transfer::collect(session, value).await?;
        }
        let mut json_fields = record_fields(key, &record, !args.meta);
        json_fields.entry("bytes").and_modify(|bytes| *bytes = size.into());
        if args.meta {
            json_fields.extend(expiry_fields(session, key, record.lease, ttl).await);
        }
        match session.format {
            Format::Json => writeln!(out, "{}", Value::Object(json_fields))?,
            Format::Plain | Format::Table => {
                for (name, value) in json_fields {
                    let value = value.as_str().map_or_else(|| value.to_string(), str::to_owned);
                    writeln!(out, "{name}\t{}", escaped(value.as_bytes()))?;
                }
            }
        }
    } else {
        transfer::print(session, value, args.raw).await?;
    }
    out.flush()?;
    Ok(())
}

/// None for a permanent key. Only the leader knows the time that a lease has left.
async fn expiry_fields(
    session: &Session,
    key: &[u8],
    lease: u64,
    ttl: Option<Duration>,
) -> impl Iterator<Item = (String, Value)> + use<> {
    let lease = Some(lease).filter(|id| *id != 0);
    let info = match lease {
        Some(id) => session.client.lease(key, id).await.ok(),
        None => None,
    };
    let ttl_ms = info.as_ref().map(|it| it.ttl_ms).or(ttl.map(|it| it.as_millis() as u64));
    let fields =
        [("lease", lease), ("ttl_ms", ttl_ms), ("left_ms", info.and_then(|it| it.left_ms))];
    fields.into_iter().filter_map(|(name, number)| Some((name.to_owned(), number?.into())))
}

pub async fn delete(session: &Session, args: DeleteArgs) -> Result<(), CliError> {
    let key = &session.bytes(&args.key)?[..];
    let response = match args.prefix {
        true if key.is_empty() => return Err(CliError::usage("--prefix needs a prefix")),
        true => session.client.delete_prefix(key).await?,
        false => session.client.delete(key, precondition_of(args.if_rev)).await?,
    };
    match session.format {
        Format::Json => output::print_json(&json!({
            "deleted": response.deleted, "revision": response.revision,
        }))?,
        Format::Plain | Format::Table => {
            let outcome = match response.deleted {
                count if args.prefix => format!("deleted {}", count_with_noun(count, "key")),
                0 => "the key did not exist".to_owned(),
                _ => "deleted".to_owned(),
            };
            session.print_note(format!("{outcome}, revision {}", response.revision));
        }
    }
    Ok(())
}

/// `kv list`: prints page by page, so that a long list needs little memory. Only the table format
/// is buffered, because the column widths depend on all rows.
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
    let mut listing = ReadableListing::new(session, options);
    let mut keys_left = if args.all { u64::MAX } else { args.limit };
    // A `>` before a heading aligns that column to the right.
    let headings: &[&str] = match args.keys {
        true => &["key", ">revision", ">version"],
        false => &["key", "value", ">revision", ">version"],
    };
    let mut table = Table::new(headings);
    let mut out = output::stdout();
    let (mut count, mut has_more) = (0u64, true);
    if session.format == Format::Json && !session.is_ndjson {
        write!(out, "{{\"items\":[")?;
    }
    while has_more && 0 < keys_left {
        if out.get_ref().is_closed {
            return Ok(());
        }
        let page = listing.next_page(keys_left.min(PAGE_KEYS_MAX) as u32).await?;
        has_more = page.has_more;
        for item in page.items {
            match session.format {
                Format::Json if session.is_ndjson => {
                    let json_fields = record_fields(&item.key, &item.record, !args.keys);
                    writeln!(out, "{}", Value::Object(json_fields))?;
                }
                Format::Json => {
                    let separator = if count == 0 { "\n" } else { ",\n" };
                    let json_fields = record_fields(&item.key, &item.record, !args.keys);
                    write!(out, "{separator}{}", Value::Object(json_fields))?;
                }
                Format::Plain if args.keys => writeln!(out, "{}", escaped(&item.key))?,
                Format::Plain => {
                    writeln!(out, "{}\t{}", escaped(&item.key), escaped(&item.record.value))?;
                }
                Format::Table => {
                    if count != 0 && count % TABLE_ROWS_MAX == 0 {
                        std::mem::replace(&mut table, Table::new(headings))
                            .write_columns(&mut out)?;
                    }
                    table.add_row(table_row(&item, args.keys));
                }
            }
            count += 1;
            keys_left -= 1;
        }
    }
    match session.format {
        Format::Json if session.is_ndjson => {}
        Format::Json => writeln!(out, "\n],\"count\":{count},\"more\":{has_more}}}")?,
        Format::Plain => {}
        Format::Table => table.write_columns(&mut out)?,
    }
    out.flush()?;
    if has_more {
        session.print_note(format!(
            "only the first {count} keys are listed; use --limit or --all for more"
        ));
    }
    Ok(())
}

fn stdin_error(error: io::Error) -> CliError {
    CliError::other(format!("cannot read standard input: {error}"))
}

/// Converts the flag `--if-rev`. Revision 0 means that the key must not exist.
fn precondition_of(if_rev: Option<u64>) -> Precondition {
    match if_rev {
        None => Precondition::Always,
        Some(0) => Precondition::Absent,
        Some(revision) => Precondition::AtRevision(revision),
    }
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

/// The JSON fields of a key and its record. Do not rename the fields: users' scripts read them.
/// Bytes that are not UTF-8 are encoded as base64, in a field with the suffix `_b64`.
pub fn record_fields(key: &[u8], record: &Record, with_value: bool) -> Map<String, Value> {
    let mut fields = Map::new();
    insert_bytes(&mut fields, "key", key);
    if with_value {
        insert_bytes(&mut fields, "value", &record.value);
    }
    fields.insert("revision".to_owned(), record.mod_revision.into());
    fields.insert("create_revision".to_owned(), record.create_revision.into());
    fields.insert("version".to_owned(), record.version.into());
    if !with_value {
        fields.insert("bytes".to_owned(), record.value.len().into());
    }
    fields
}
