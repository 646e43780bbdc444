//! The guard: a process between `kv lock` and its command. It stops the *job*, which is the command
//! and all its descendants, even if `kv lock` is killed or suspended. It ends after the last of
//! them, with the exit code of the command, and never talks to a server.
//!
//! Through a pipe, `kv lock` tells the guard until when the job may run. The job stays in the process
//! group of `kv lock`, so terminals and pipelines work as without a lock.

use std::ffi::OsString;
use std::fs::File;
use std::io::{self, Read};
use std::process::Command;
use std::time::Duration;

use kv_client::internal::lock::now;
use rustix::process::{Pid, Signal, WaitOptions, setsid, wait};
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::watch;
use tokio::time::sleep;

use super::processes::{Descendants, adopt_orphans};
use crate::exit::{CliError, FAILURE, OUTCOME_UNKNOWN};

/// The first argument of a guard. The pipe, the TTL in milliseconds and the command follow.
pub const ARGUMENT: &str = "--guard-job";

/// The name of the process. It is not `kv`, so that `killall -9 kv` leaves it to stop the job.
pub const NAME: &str = "lock-guard";

/// The time between SIGTERM and SIGKILL if the next holder may be running already.
const LOST_GRACE_MAX: Duration = Duration::from_millis(500);

/// What the command leaves behind may be about to end by itself, like a `tee` of its output.
const LEFTOVER_DELAY: Duration = Duration::from_millis(100);

pub const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Runs the guard if the arguments ask for it, and returns its exit code.
pub fn run_if_requested(arguments: &[OsString]) -> Option<u8> {
    let [_, first, pipe, ttl_ms, program, arguments @ ..] = arguments else { return None };
    let ttl = Duration::from_millis(ttl_ms.to_str().filter(|_| first == ARGUMENT)?.parse().ok()?);
    let _ = std::fs::write("/proc/self/comm", NAME);
    let run = || {
        let deadlines = read_deadlines(File::open(pipe)?)?;
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        runtime.block_on(guard(Command::new(program).args(arguments), ttl, deadlines))
    };
    Some(run().unwrap_or_else(|error| {
        CliError::other(format!("cannot run {}: {error}", program.display())).print();
        FAILURE
    }))
}

/// Each message is a time of [`now`] in milliseconds. The channel closes with the pipe.
fn read_deadlines(mut pipe: File) -> io::Result<watch::Receiver<Duration>> {
    let mut read = move || {
        let mut bytes = [0; 8];
        pipe.read_exact(&mut bytes).map(|()| Duration::from_millis(u64::from_le_bytes(bytes)))
    };
    let (sender, receiver) = watch::channel(read()?);
    std::thread::Builder::new().spawn(move || {
        while let Ok(deadline) = read() {
            sender.send_replace(deadline);
        }
    })?;
    Ok(receiver)
}

async fn guard(
    command: &mut Command,
    ttl: Duration,
    mut deadlines: watch::Receiver<Duration>,
) -> io::Result<u8> {
    let _ignored = signal(SignalKind::interrupt())?;
    let mut terminate = signal(SignalKind::terminate())?;
    let mut child_ended = signal(SignalKind::child())?;
    if *deadlines.borrow() <= now() {
        return Ok(OUTCOME_UNKNOWN);
    }
    adopt_orphans();
    let command_pid = Pid::from_child(&command.spawn()?);
    // From here on, no signal of the terminal or for the whole process group reaches the guard.
    let _ = setsid();

    let (mut job, mut stop) = (Descendants::default(), Stop::default());
    let (mut code, mut is_lost, mut is_pipe_open) = (None, false, true);
    loop {
        let deadline = *deadlines.borrow();
        let pause = match stop.times {
            Some(_) => POLL_INTERVAL,
            // Timers stand still while the machine sleeps.
            None => deadline.saturating_sub(now()).min(LOST_GRACE_MAX),
        };
        tokio::select! {
            // The lock is still being renewed, so the job has time to clean up.
            _ = terminate.recv() => stop.no_later_than(now(), ttl),
            result = deadlines.changed(), if is_pipe_open => is_pipe_open = result.is_ok(),
            _ = child_ended.recv() => {}
            () = sleep(pause) => {}
        }
        let deadline = *deadlines.borrow();
        if deadline <= now() {
            is_lost = true;
            stop.no_later_than(deadline, ttl / 6);
        } else if !is_pipe_open {
            stop.no_later_than(now(), LOST_GRACE_MAX.min(ttl / 6));
        }
        while let Ok(Some((pid, status))) = wait(WaitOptions::NOHANG) {
            if pid == command_pid {
                code = code
                    .or(status.exit_status())
                    .or(status.terminating_signal().map(|it| 128 + it));
            }
        }
        if let Some(code) = code {
            // `wait` fails if there is no child. A search alone could miss a process that forks.
            if wait(WaitOptions::NOHANG).is_err() && job.find().is_empty() {
                return Ok(if is_lost {
                    OUTCOME_UNKNOWN
                } else {
                    code.try_into().unwrap_or(u8::MAX)
                });
            }
            if stop.times.is_none() {
                stop.no_later_than(now() + LEFTOVER_DELAY, ttl / 6);
            }
        }
        for signal in stop.due_signals(now()) {
            job.signal(*signal);
        }
    }
}

/// When the job gets which signal.
#[derive(Default)]
struct Stop {
    /// The times of SIGTERM and of SIGKILL.
    times: Option<(Duration, Duration)>,
    is_terminated: bool,
}

impl Stop {
    fn no_later_than(&mut self, at: Duration, grace: Duration) {
        let (terminate_at, kill_at) = self.times.unwrap_or((Duration::MAX, Duration::MAX));
        self.times = Some((terminate_at.min(at), kill_at.min(at + grace)));
    }

    fn due_signals(&mut self, now: Duration) -> &'static [Signal] {
        match self.times {
            Some((_, kill_at)) if kill_at <= now => &[Signal::KILL],
            Some((terminate_at, _)) if terminate_at <= now && !self.is_terminated => {
                self.is_terminated = true;
                // A suspended process handles no signal until it continues.
                &[Signal::TERM, Signal::CONT]
            }
            _ => &[],
        }
    }
}
