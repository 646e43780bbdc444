//! The log on stderr: one line per event, as text or as JSON. `RUST_LOG` selects what is logged; by
//! default, that is level `info` and above.
//!
//! The server never waits for a log line to be written, because stderr can block: after Ctrl-S in a
//! terminal, if nobody reads a pipe, or if a file is on a disk that hangs. Lines are queued, and a
//! separate thread writes them, replacing node ids with node names and masking tokens. Lines that do not
//! fit into the queue are dropped and counted; `backlog` decides which.

mod backlog;
pub mod node_names;

use std::cell::Cell;
use std::io::{self, IsTerminal, Write};
use std::sync::mpsc::{Receiver, Sender, channel};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};
use std::{fmt, thread};

use env_logger::fmt::ConfigurableFormat;
use env_logger::{Builder, Target, TimestampPrecision};
use kv_api::text::tokens::mask_tokens;
use serde::Serialize;

use self::backlog::{Author, Backlog};
use crate::config::LogFormat;

/// Bounds the queue for stderr.
static BACKLOG: Mutex<Backlog> = Mutex::new(Backlog::new());

thread_local! {
    /// That of the line which this thread is logging. env_logger passes on nothing but the text.
    static AUTHOR: Cell<Author> = const { Cell::new(Author::Node) };
}

/// Starts logging. `filter` applies if `RUST_LOG` is not set. Further calls have no effect.
pub fn start(format: LogFormat, filter: Option<&str>) -> io::Result<()> {
    // env_logger writes to our queue, so it cannot detect whether stderr is a terminal. Decide here
    // whether to use colors.
    let has_colors = io::stderr().is_terminal() && std::env::var_os("NO_COLOR").is_none();
    let write_style = if has_colors { "always" } else { "never" };
    let mut builder = Builder::new();
    builder.parse_write_style(&std::env::var("RUST_LOG_STYLE").unwrap_or(write_style.to_owned()));
    let filter = std::env::var("RUST_LOG").unwrap_or(filter.unwrap_or("info").to_owned());
    // Ignore the message filter in `RUST_LOG` (the part after `/`), because that filter could hide
    // the audit lines, which record who changed what.
    builder.parse_filters(&translate_log_targets(filter.split('/').next().unwrap_or_default()));
    // A quieter `RUST_LOG` must not hide the audit lines either.
    builder.filter_module("audit", log::LevelFilter::Info);
    let (mut text, is_journal) = (ConfigurableFormat::default(), is_journal());
    text.timestamp(Some(TimestampPrecision::Millis));
    builder.format(move |out, record| {
        if is_journal {
            out.write_all(journal_prefix(record.level()).as_bytes())?;
        }
        match format {
            LogFormat::Text => text.format(out, record),
            LogFormat::Json => {
                let time = out.timestamp_millis().to_string();
                writeln!(out, "{}", json_line(&time, record))
            }
        }
    });
    let (queue, lines) = channel();
    builder.target(Target::Pipe(Box::new(LineQueue(queue))));
    // The thread comes first, because the error for its lack would be lost in the queue.
    thread::Builder::new().name("log-lines".to_owned()).spawn(move || write_lines(&lines))?;
    // This fails if logging was already started, as in tests that run several nodes in one process.
    let _ = builder.try_init();
    if log::max_level() < log::LevelFilter::Debug {
        // Disable `tracing`. Otherwise the h2 crate (HTTP/2) spends a tenth of each gRPC call on
        // trace events that are never logged at this level.
        let _ = tracing::dispatcher::set_global_default(tracing::Dispatch::none());
    }
    Ok(())
}

/// Writes a line to the audit log, which counts for `client`.
pub fn audit(client: String, line: fmt::Arguments<'_>) {
    log_as(Author::Client(client), || log::info!(target: "audit", "{line}"));
}

fn log_as(author: Author, log: impl FnOnce()) {
    let _ = AUTHOR.try_with(|it| it.set(author));
    log();
    let _ = AUTHOR.try_with(Cell::take);
}

fn backlog() -> MutexGuard<'static, Backlog> {
    BACKLOG.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Writes the reason for an exit where the log cannot be used.
pub fn print_error(text: &str) {
    let prefix = if is_journal() { journal_prefix(log::Level::Error) } else { "" };
    for line in mask_tokens(text).lines() {
        let _ = writeln!(io::stderr(), "{prefix}{line}");
    }
}

/// Whether systemd has connected stderr to its journal. A child process may inherit only the variable.
fn is_journal() -> bool {
    let stream = rustix::fs::fstat(io::stderr()).map(|it| format!("{}:{}", it.st_dev, it.st_ino));
    stream.is_ok_and(|stream| std::env::var("JOURNAL_STREAM") == Ok(stream))
}

/// The journal takes this off a line, as its priority: see sd-daemon(3).
fn journal_prefix(level: log::Level) -> &'static str {
    match level {
        log::Level::Error => "<3>",
        log::Level::Warn => "<4>",
        log::Level::Info => "<6>",
        log::Level::Debug | log::Level::Trace => "<7>",
    }
}

/// Waits until all lines are written, or until `timeout` has passed.
pub fn flush(timeout: Duration) {
    let give_up_at = Instant::now() + timeout;
    while 0 < backlog().lines && Instant::now() < give_up_at {
        thread::sleep(Duration::from_millis(1));
    }
}

/// Replaces two aliases in a `RUST_LOG` filter with the names of our crates. Some scripts use these
/// aliases: `distributed_kv_store` for the whole server, and `distributed_kv_store::raft` for its
/// Raft library.
fn translate_log_targets(filter: &str) -> String {
    const SERVER: &str = "distributed_kv_store";
    // The level of the server also holds for the library. It comes first, so that a level for the
    // library itself replaces it.
    let inherited: String = filter
        .split(',')
        .filter_map(|directive| directive.trim().strip_prefix(SERVER))
        .filter(|level| level.is_empty() || level.starts_with('='))
        .map(|level| format!("raft_core{level},"))
        .collect();
    inherited
        + &filter.replace(&format!("{SERVER}::raft"), "raft_core").replace(SERVER, "kv_daemon")
}

/// How many lines were dropped because stderr did not accept them in time.
pub fn dropped_line_count() -> u64 {
    backlog().dropped
}

/// The sending end of the queue. env_logger calls `write` once per line, so each item in the queue
/// is a whole line.
struct LineQueue(Sender<(Author, Vec<u8>)>);

impl Write for LineQueue {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        let author = AUTHOR.try_with(Cell::take).unwrap_or_default();
        if backlog().add(&author) {
            let _ = self.0.send((author, line.to_vec()));
        }
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

fn write_lines(lines: &Receiver<(Author, Vec<u8>)>) {
    const WHY: &str = "stderr did not accept them in time";
    for (author, line) in lines {
        let line = String::from_utf8_lossy(&line);
        // Ignore write errors: a broken stderr must not stop the server.
        let _ = io::stderr().write_all(node_names::replace_ids(&mask_tokens(&line)).as_bytes());
        let report = backlog().take_report();
        if let Some(report) = report {
            for (client, count) in report {
                log_as(Author::Report, || {
                    log::warn!(target: "audit", "{client}: {count} lines were dropped: {WHY}");
                });
            }
            let total = dropped_line_count();
            log_as(Author::Report, || log::warn!("{total} log lines were dropped so far: {WHY}"));
        }
        backlog().remove(&author);
    }
}

fn json_line(time: &str, record: &log::Record<'_>) -> String {
    #[derive(Serialize)]
    struct Line<'a> {
        time: &'a str,
        level: &'a str,
        target: &'a str,
        message: String,
    }
    let line = Line {
        time,
        level: record.level().as_str(),
        target: record.target(),
        message: record.args().to_string(),
    };
    serde_json::to_string(&line).expect("strings can always be written as JSON")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_alias_of_the_server_includes_raft_unless_raft_has_its_own_level() {
        let is_raft_logged = |filter| {
            let logger = Builder::new().parse_filters(&translate_log_targets(filter)).build();
            let line =
                log::Metadata::builder().level(log::Level::Debug).target("raft_core::node").build();
            log::Log::enabled(&logger, &line)
        };
        assert!(is_raft_logged("distributed_kv_store=debug"));
        assert!(is_raft_logged("distributed_kv_store"));
        assert!(is_raft_logged("distributed_kv_store::raft=trace,distributed_kv_store=info"));
        assert!(!is_raft_logged("distributed_kv_store::raft=warn,distributed_kv_store=debug"));
        assert!(!is_raft_logged("distributed_kv_store::cluster=debug"));
        assert!(!is_raft_logged("distributed_kv_store=info"));
    }

    #[test]
    fn a_json_line_is_one_object() {
        let record = log::Record::builder()
            .level(log::Level::Warn)
            .target("crate::run")
            .args(format_args!("two\nlines \"quoted\""))
            .build();
        assert_eq!(
            json_line("2026-01-01T00:00:00.000Z", &record),
            "{\"time\":\"2026-01-01T00:00:00.000Z\",\"level\":\"WARN\",\
             \"target\":\"crate::run\",\"message\":\"two\\nlines \\\"quoted\\\"\"}"
        );
    }
}
