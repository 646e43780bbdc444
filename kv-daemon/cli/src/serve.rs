//! `kv serve`: runs the server inside this executable, with the flags of `kv-daemon`, so that `kv`
//! always comes with a server of the same build.

use std::ffi::OsString;
use std::io::{Read, Write};
use std::pin::Pin;

use tokio::sync::oneshot;

use crate::ServeFn;

/// Completes when the process that started this one has ended.
pub type ParentExitFuture = Pin<Box<dyn Future<Output = ()> + Send>>;

/// `kv dev up` sets this variable for its child processes. A child then stops when its stdin is
/// closed. That happens when the parent exits or is killed.
pub const STOP_AT_EOF_VARIABLE: &str = "KV_SERVE_UNTIL_EOF";

/// Runs the server if the first argument is `serve`, and returns its exit code.
pub fn run_if_requested(arguments: &[OsString], serve: ServeFn) -> Option<u8> {
    let [program, command, flags @ ..] = arguments else { return None };
    if command != "serve" {
        return None;
    }
    let mut program_name = program.clone();
    program_name.push(" serve");
    let arguments: Vec<OsString> =
        std::iter::once(program_name).chain(flags.iter().cloned()).collect();
    Some(serve(arguments, Box::pin(wait_for_parent_exit())))
}

/// Completes at the end of stdin if [`STOP_AT_EOF_VARIABLE`] is set, otherwise never.
async fn wait_for_parent_exit() {
    if std::env::var_os(STOP_AT_EOF_VARIABLE).is_none() {
        return std::future::pending().await;
    }
    let (eof_sender, eof_receiver) = oneshot::channel::<()>();
    let reading = crate::threads::spawn(move || {
        let mut byte = [0];
        while std::io::stdin().read(&mut byte).is_ok_and(|read_count| 0 < read_count) {}
        drop(eof_sender);
    });
    if let Err(error) = reading {
        let _ = writeln!(std::io::stderr(), "error: {error}");
    }
    let _ = eof_receiver.await;
}
