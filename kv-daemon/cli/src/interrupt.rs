//! Ends a command at SIGINT, SIGTERM or SIGHUP, after its unfinished files are removed.
//!
//! This has a thread of its own, so it works while the command waits for a disk or a pipe. The thread
//! starts only if there is something to remove, or in the first process of a container, which the
//! kernel does not end by a signal.

use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Mutex, MutexGuard, Once, PoisonError};
use std::task::Poll;
use std::time::Duration;
use std::{fs, io};

pub(crate) use signal_hook::consts::{SIGHUP, SIGINT, SIGTERM};
use signal_hook::iterator::Signals;
use tokio::signal::unix::{Signal, SignalKind, signal};

pub(crate) const ALL: &[i32] = &[SIGHUP, SIGINT, SIGTERM];

static STATE: Mutex<State> = Mutex::new(State { unfinished: Vec::new(), note: None, handled: &[] });
static POSTPONED_COUNT: AtomicUsize = AtomicUsize::new(0);

struct State {
    unfinished: Vec<PathBuf>,
    note: Option<String>,
    /// The signals to which the command responds by itself.
    handled: &'static [i32],
}

/// While this exists, a signal waits for up to ten seconds.
pub(crate) struct Postponed(());

/// The signals that ask for an end, for a command that ends by itself.
pub(crate) struct StopSignals(Vec<(i32, Signal)>);

impl StopSignals {
    /// Takes over those of `signals` that are not ignored, until the command ends.
    pub fn new(signals: &'static [i32]) -> io::Result<StopSignals> {
        let listen = |it: &i32| Ok((*it, signal(SignalKind::from_raw(*it))?));
        let received = signals.iter().filter(|it| **it != SIGHUP || is_received(SIGHUP));
        let listeners = received.map(listen).collect::<io::Result<_>>()?;
        state().handled = signals;
        Ok(StopSignals(listeners))
    }

    pub async fn next(&mut self) -> i32 {
        std::future::poll_fn(|context| {
            let mut listeners = self.0.iter_mut();
            let found = listeners
                .find_map(|(number, it)| it.poll_recv(context).is_ready().then_some(*number));
            found.map_or(Poll::Pending, Poll::Ready)
        })
        .await
    }
}

/// Called before each command.
pub(crate) fn begin_command() {
    state().handled = &[];
    if std::process::id() == 1 {
        listen();
    }
}

/// Has a signal remove this file or directory, if it is still there.
pub fn remove_if_interrupted(path: &Path) {
    listen();
    let unfinished = &mut state().unfinished;
    unfinished.retain(|it| it.exists());
    unfinished.push(path.to_owned());
}

/// Has a signal print this line to standard error.
pub(crate) fn print_if_interrupted(note: Option<String>) {
    if note.is_some() {
        listen();
    }
    state().note = note;
}

/// For steps that belong together.
pub(crate) fn postpone() -> Postponed {
    listen();
    POSTPONED_COUNT.fetch_add(1, Ordering::SeqCst);
    Postponed(())
}

/// Whether a signal is not ignored, as SIGHUP is under `nohup`. A handler would undo that.
fn is_received(signal: i32) -> bool {
    let status = fs::read_to_string("/proc/self/status").unwrap_or_default();
    let mask = status.lines().find_map(|line| line.strip_prefix("SigIgn:"));
    let mask = mask.and_then(|mask| u128::from_str_radix(mask.trim(), 16).ok());
    mask.map_or(signal != SIGHUP, |bits| bits >> (signal - 1) & 1 == 0)
}

fn listen() {
    static ONCE: Once = Once::new();
    ONCE.call_once(|| {
        // The thread comes first, because without it the handlers would swallow the signals.
        let (sender, receiver) = std::sync::mpsc::channel::<Signals>();
        let listening = crate::threads::spawn(move || {
            let Ok(mut signals) = receiver.recv() else { return };
            if let Some(signal) = signals.forever().find(|it| !state().handled.contains(it)) {
                end(signal);
            }
        });
        let wanted = ALL.iter().filter(|it| is_received(**it));
        if let Ok(signals) = listening.and_then(|()| Signals::new(wanted)) {
            let _ = sender.send(signals);
        }
    });
}

fn end(signal: i32) {
    for _ in (0..1000).take_while(|_| POSTPONED_COUNT.load(Ordering::SeqCst) != 0) {
        std::thread::sleep(Duration::from_millis(10));
    }
    let state = state();
    if let Some(note) = &state.note {
        let _ = io::Write::write_all(&mut io::stderr(), format!("{note}\n").as_bytes());
    }
    for path in &state.unfinished {
        // The command may be adding files to a directory.
        let remove_dir = |_| (0..10).find_map(|_| fs::remove_dir_all(path).ok());
        let _ = fs::remove_file(path).map_err(remove_dir);
    }
    // A shell leaves its loop only if the signal itself has ended the command.
    if std::process::id() != 1 {
        let _ = signal_hook::low_level::emulate_default_handler(signal);
    }
    signal_hook::low_level::exit(128 + signal)
}

fn state() -> MutexGuard<'static, State> {
    STATE.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Drop for Postponed {
    fn drop(&mut self) {
        POSTPONED_COUNT.fetch_sub(1, Ordering::SeqCst);
    }
}
