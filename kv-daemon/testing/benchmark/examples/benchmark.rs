//! The program behind `cargo benchmark`. It is an example so that `cargo build` leaves it out.

use std::io::{self, Write};
use std::process::ExitCode;

use clap::Parser;
use kv_benchmark::{Options, Result};
// It brings its allocator, with which the clients take less of the processors.
use kv_daemon as _;
use tokio::signal::unix::{SignalKind, signal};

#[tokio::main(flavor = "current_thread")]
async fn main() -> ExitCode {
    match run_until_signal(Options::parse()).await {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            let _ = writeln!(io::stderr(), "error: {error}");
            ExitCode::FAILURE
        }
    }
}

/// A signal drops the run, which stops its nodes and removes their data and namespaces.
async fn run_until_signal(options: Options) -> Result {
    // Otherwise `h2` spends a tenth of the clients' time on traces that nobody reads.
    tracing::dispatcher::set_global_default(tracing::Dispatch::none())?;
    let mut interrupt = signal(SignalKind::interrupt())?;
    let mut terminate = signal(SignalKind::terminate())?;
    let mut hangup = signal(SignalKind::hangup())?;
    let mut stdout = io::stdout();
    tokio::select! {
        biased;
        _ = interrupt.recv() => {}
        _ = terminate.recv() => {}
        _ = hangup.recv() => {}
        result = kv_benchmark::run(&options, &mut stdout) => return result,
    }
    Err("interrupted; the nodes are stopped and their data is removed".into())
}
