//! `kv put` and `kv get`.

use std::fs::File;
use std::io::{self, Write};
use std::os::fd::AsFd;
use std::time::Duration;

use kv_api::json::insert_bytes;
use kv_api::keys::Record;
use kv_client::{Precondition, PutOptions};
use serde_json::{Map, Value};

use crate::args::{Format, GetArgs, PutArgs};
use crate::exit::{CliError, KEY_NOT_FOUND};
use crate::hints::for_missing_key;
use crate::output::{self, escaped};
use crate::session::Session;
use crate::transfer::{self, Source};
use crate::value_limit::{Input, ValueLimit};

pub async fn put(session: &Session, args: PutArgs) -> Result<(), CliError> {
    let limit = ValueLimit::of_servers(&session.client, Input::Value);
    let open = |file| Source::open(file, &limit);
    let value = match (&args.file, args.value.as_deref()) {
        (Some(path), _) => File::open(path)
            .and_then(open)
            .map_err(|error| CliError::flag("--file", path, error))?,
        (None, Some(value)) if value == "-" => {
            let stdin = io::stdin().as_fd().try_clone_to_owned();
            stdin.map(File::from).and_then(open).map_err(stdin_error)?
        }
        (None, value) => Source::Memory(session.bytes(value.unwrap_or_default())?),
    };
    let key = session.bytes(&args.key)?;
    let precondition =
        if args.create { Precondition::Absent } else { precondition_of(args.if_rev) };
    let options = PutOptions { precondition, expiry: args.expiry.expiry() };
    let response = value.put(session, &key, options, args.expiry.keep_ttl).await?;
    let revision = session.revision_of_write(&key, response.revision).await;
    match session.format {
        Format::Json => {
            let mut fields = Map::new();
            insert_bytes(&mut fields, "key", &key);
            fields.insert("revision".to_owned(), response.revision.into());
            fields.insert("version".to_owned(), response.version.into());
            fields.insert("created".to_owned(), response.created.into());
            if revision.cluster.is_some() {
                fields.insert("undo".to_owned(), revision.to_string().into());
            }
            output::print_json(&fields)?;
        }
        Format::Plain | Format::Table => {
            let outcome = if response.created { "created" } else { "replaced" };
            session.print_note(format!("{outcome}, revision {revision}"));
        }
    }
    Ok(())
}

pub async fn get(session: &Session, args: GetArgs) -> Result<(), CliError> {
    let key = &session.bytes(&args.key)?[..];
    let (client, position) = (&session.client, &args.at.position);
    let value = match position.is_empty() {
        true => client.get_stream(key, session.read_level).await?,
        false => client.get_stream_at(key, position, session.read_level).await?,
    };
    let Some(value) = value else {
        let state = if position.is_empty() { "does not exist" } else { "did not exist then" };
        let hint = for_missing_key(key, "kv list PREFIX");
        return Err(CliError::new(
            KEY_NOT_FOUND,
            format!("the key `{}` {state}{hint}", escaped(key)),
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
        json_fields.extend(expiry_fields(session, key, record.lease, ttl).await);
        if !args.meta {
            // Such a record has the fields of an export, which `kv import` knows.
            json_fields.remove("left_ms");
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

fn stdin_error(error: io::Error) -> CliError {
    CliError::other(format!("cannot read standard input: {error}"))
}

/// Converts the flag `--if-rev`. Revision 0 means that the key must not exist.
pub fn precondition_of(if_rev: Option<u64>) -> Precondition {
    match if_rev {
        None => Precondition::Always,
        Some(0) => Precondition::Absent,
        Some(revision) => Precondition::AtRevision(revision),
    }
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
