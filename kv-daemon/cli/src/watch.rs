//! `kv watch`: prints changes as they happen, or runs a command for each.

use std::io::Write;
use std::process::Command;

use kv_client::WatchOptions;
use kv_client::json::{EventJson, ValueEncoding};
use kv_service::key_range::KeyRange;
use kv_service::request::{Event, EventId};

use crate::args::{Format, WatchArgs};
use crate::exit::CliError;
use crate::output::{self, escaped};
use crate::session::Session;

pub async fn watch(session: &Session, args: WatchArgs) -> Result<(), CliError> {
    let key = args.key.as_bytes();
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
    // An environment variable cannot contain a NUL byte.
    command.env("KV_KEY", String::from_utf8_lossy(&event.key).replace('\0', "\u{fffd}"));
    command.env("KV_REVISION", event.id.revision.to_string());
    if let Some(record) = &event.record {
        command.env("KV_VALUE", String::from_utf8_lossy(&record.value).replace('\0', "\u{fffd}"));
    }
    let status = command.status();
    status.map_err(|error| CliError::other(format!("cannot run {program}: {error}")))?;
    Ok(())
}
