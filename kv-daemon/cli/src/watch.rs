//! `kv watch`: prints changes as they happen, or runs a command for each.

use std::ffi::OsString;
use std::io::Write;
use std::os::unix::ffi::OsStringExt;
use std::process::Command;
use std::time::Duration;

use kv_api::json::ttl::WithTtl;
use kv_api::json::{EventJson, ValueEncoding};
use kv_api::key_range::KeyRange;
use kv_api::keys::{Event, EventId};
use kv_client::internal::{ShownTtl, more_follows, ttl_of_last_event, watch_with_ttls};
use kv_client::{WatchOptions, WatchPosition, Watcher};
use tempfile::NamedTempFile;

use crate::args::{Format, WatchArgs};
use crate::exit::{CliError, UNHEALTHY};
use crate::output::{self, count_with_noun, escaped};
use crate::session::Session;
use crate::terminal::print_message;

/// Linux starts no program that has a longer environment variable.
const VARIABLE_BYTES_MAX: usize = (128 << 10) - "KV_VALUE=\0".len();

/// How often the position is noted while nothing changes.
const POSITION_INTERVAL: Duration = Duration::from_secs(1);

/// The value of `--from`.
#[derive(Clone, Debug)]
pub enum Start {
    Revision(u64),
    After(WatchPosition),
}

pub fn parse_start(text: &str) -> Result<Start, String> {
    match text.contains('=') {
        true => text.parse().map(Start::After).map_err(str::to_owned),
        false => text.parse().map(Start::Revision).map_err(|error| error.to_string()),
    }
}

pub async fn watch(session: &Session, args: WatchArgs) -> Result<(), CliError> {
    let key = &session.bytes(&args.key)?[..];
    let range = match args.prefix || key.is_empty() {
        true => KeyRange::with_prefix(key),
        false => KeyRange::of_key(key),
    };
    let (from, after) = match &args.from {
        None => (None, None),
        &Some(Start::Revision(revision)) => (Some(EventId { revision, number: 0 }), None),
        Some(Start::After(position)) => (None, Some(position)),
    };
    let options = WatchOptions { range, from, with_previous: args.prev };
    let mut watcher = match (session.format, after) {
        (Format::Json, _) => watch_with_ttls(&session.client, options, after).await,
        (_, None) => session.client.watch(options).await,
        (_, Some(position)) => session.client.resume_watch(options, position).await,
    };
    let mut note = None;
    let result = follow(session, &args, &mut watcher, &mut note).await;
    crate::interrupt::print_if_interrupted(None);
    note.inspect(|it| session.print_note(it));
    result
}

/// `note` says how to continue after the changes that have been printed, or whose command has ended.
async fn follow(
    session: &Session,
    args: &WatchArgs,
    watcher: &mut Watcher,
    note: &mut Option<String>,
) -> Result<(), CliError> {
    let (mut events_left, mut failure_count) = (args.count.unwrap_or(u64::MAX), 0_u64);
    loop {
        if let Some(position) = watcher.position() {
            *note = Some(format!("to continue, add --from {position}"));
            crate::interrupt::print_if_interrupted(note.clone());
        }
        if events_left == 0 {
            break;
        }
        let is_in_one_cluster = note.is_none() && !args.prefix && !args.key.is_empty();
        let interval = if is_in_one_cluster { Duration::MAX } else { POSITION_INTERVAL };
        let event = match tokio::time::timeout(interval, watcher.next()).await {
            Ok(Some(Ok(event))) => event,
            Ok(Some(Err(error @ kv_client::Error::Unavailable(_)))) => {
                session.print_warning(format!("{error}; trying again"));
                continue;
            }
            Ok(Some(Err(error))) => {
                note.take_if(|_| error == kv_client::Error::Compacted);
                return Err(error.into());
            }
            Ok(None) => break,
            Err(_) => continue,
        };
        match &args.command[..] {
            [] => {
                let mut out = output::stdout();
                print_event(session.format, &event, watcher, args.prev, &mut out)?;
                out.flush()?;
                if out.get_ref().is_closed {
                    break;
                }
            }
            [program, arguments @ ..] => {
                let has_succeeded = run_command(program, arguments, &event, watcher.position())?;
                failure_count += u64::from(!has_succeeded);
            }
        }
        events_left -= 1;
    }
    if failure_count != 0 {
        let changes = count_with_noun(failure_count, "change");
        return Err(CliError::new(UNHEALTHY, format!("the command has failed for {changes}")));
    }
    Ok(())
}

fn print_event(
    format: Format,
    event: &Event,
    watcher: &Watcher,
    with_previous: bool,
    out: &mut impl Write,
) -> std::io::Result<()> {
    let kind = if event.record.is_some() { "put" } else { "delete" };
    if format == Format::Json {
        let (more, ttl) = (more_follows(watcher), ttl_of_last_event(watcher));
        let fields = EventJson { event, with_previous, more, encoding: ValueEncoding::Text };
        let ttl_ms = if let ShownTtl::Known(ttl_ms) = ttl { ttl_ms } else { None };
        let json = serde_json::to_string(&WithTtl { fields, ttl_ms })?;
        // The event's kind and the position come first. Neither has a character that needs an escape.
        let position =
            watcher.position().map(|it| format!("\"position\":\"{it}\",")).unwrap_or_default();
        return writeln!(out, "{{\"event\":\"{kind}\",{position}{}", &json[1..]);
    }
    let value = event.record.as_ref().map_or(String::new(), |record| escaped(&record.value));
    writeln!(out, "{kind}\t{}\t{value}", escaped(&event.key))
}

/// Runs a command with the event in its environment, and returns whether it has succeeded. If not, the watch
/// says so and goes on.
fn run_command(
    program: &str,
    arguments: &[String],
    event: &Event,
    position: Option<WatchPosition>,
) -> Result<bool, CliError> {
    let mut command = Command::new(program);
    command.args(arguments);
    command.env("KV_EVENT", if event.record.is_some() { "put" } else { "delete" });
    command.env("KV_KEY", variable_value(&event.key));
    command.env("KV_REVISION", event.id.revision.to_string());
    command.env_remove("KV_VALUE").env_remove("KV_VALUE_FILE").env_remove("KV_POSITION");
    command.envs(position.map(|it| ("KV_POSITION", it.to_string())));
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
    let status =
        status.map_err(|error| CliError::other(format!("cannot run {program}: {error}")))?;
    if !status.success() {
        print_message(&format!(
            "{program} has failed for `{}`, with {status}",
            escaped(&event.key)
        ));
    }
    Ok(status.success())
}

/// An environment variable can contain any byte but zero.
fn variable_value(bytes: &[u8]) -> OsString {
    let parts: Vec<&[u8]> = bytes.split(|byte| *byte == 0).collect();
    OsString::from_vec(parts.join("\u{fffd}".as_bytes()))
}
