//! `kv watch`: prints changes as they happen, or runs a command for each.

use std::ffi::OsString;
use std::io::Write;
use std::os::unix::ffi::OsStringExt;
use std::process::Command;

use kv_client::WatchOptions;
use kv_client::json::{EventJson, ValueEncoding};
use kv_service::key_range::KeyRange;
use kv_service::request::{Event, EventId};
use tempfile::NamedTempFile;

use crate::args::{Format, WatchArgs};
use crate::exit::CliError;
use crate::output::{self, escaped};
use crate::session::Session;

/// Linux starts no program that has a longer environment variable.
const VARIABLE_BYTES_MAX: usize = (128 << 10) - "KV_VALUE=\0".len();

pub async fn watch(session: &Session, args: WatchArgs) -> Result<(), CliError> {
    let key = &session.bytes(&args.key)?[..];
    let range = match args.prefix || key.is_empty() {
        true => KeyRange::with_prefix(key),
        false => KeyRange::of_key(key),
    };
    let from = args.from.map(|revision| EventId { revision, number: 0 });
    let options = WatchOptions { range, from, with_previous: args.prev };
    let mut watcher = session.client.watch(options).await;
    let mut events_left = args.count.unwrap_or(u64::MAX);
    while 0 < events_left {
        let event = match watcher.next().await {
            Some(Ok(event)) => event,
            Some(Err(error @ kv_client::Error::Unavailable(_))) => {
                session.print_note(format!("{error}; trying again"));
                continue;
            }
            Some(Err(error)) => return Err(error.into()),
            None => break,
        };
        match &args.command[..] {
            [] => {
                let mut out = output::stdout();
                print_event(session.format, &event, args.prev, &mut out)?;
                out.flush()?;
                if out.get_ref().is_closed {
                    return Ok(());
                }
            }
            [program, arguments @ ..] => run_command(program, arguments, &event)?,
        }
        events_left -= 1;
    }
    Ok(())
}

fn print_event(
    format: Format,
    event: &Event,
    with_previous: bool,
    out: &mut impl Write,
) -> std::io::Result<()> {
    let kind = if event.record.is_some() { "put" } else { "delete" };
    if format == Format::Json {
        let json = EventJson { event, with_previous, encoding: ValueEncoding::Text };
        let json = serde_json::to_string(&json)?;
        // Insert the event's kind as the first field of the JSON object.
        return writeln!(out, "{{\"event\":\"{kind}\",{}", &json[1..]);
    }
    let value = event.record.as_ref().map_or(String::new(), |record| escaped(&record.value));
    writeln!(out, "{kind}\t{}\t{value}", escaped(&event.key))
}

/// Runs a command with the event in its environment. The command's exit status is ignored.
fn run_command(program: &str, arguments: &[String], event: &Event) -> Result<(), CliError> {
    let mut command = Command::new(program);
    command.args(arguments);
    command.env("KV_EVENT", if event.record.is_some() { "put" } else { "delete" });
    command.env("KV_KEY", variable_value(&event.key));
    command.env("KV_REVISION", event.id.revision.to_string());
    command.env_remove("KV_VALUE").env_remove("KV_VALUE_FILE");
    // The file is deleted when the command has ended.
    let mut value_file = None;
    if let Some(value) = event.record.as_ref().map(|record| &record.value) {
        let variable = (value.len() <= VARIABLE_BYTES_MAX).then(|| variable_value(value));
        let variable = variable.filter(|it| it.len() <= VARIABLE_BYTES_MAX);
        if variable.is_none() || value.contains(&0) {
            let file = NamedTempFile::new().and_then(|mut it| it.write_all(value).map(|()| it));
            let file = file.map_err(|error| CliError::file(&std::env::temp_dir(), error))?;
            crate::interrupt::remove_if_interrupted(file.path());
            command.env("KV_VALUE_FILE", value_file.insert(file).path());
        }
        command.envs(variable.map(|it| ("KV_VALUE", it)));
    }
    let status = command.status();
    status.map_err(|error| CliError::other(format!("cannot run {program}: {error}")))?;
    Ok(())
}

/// An environment variable can contain any byte but zero.
fn variable_value(bytes: &[u8]) -> OsString {
    let parts: Vec<&[u8]> = bytes.split(|byte| *byte == 0).collect();
    OsString::from_vec(parts.join("\u{fffd}".as_bytes()))
}
