//! `kv serve`: runs the server inside this executable, with the flags of `kv-daemon`, so that `kv`
//! always comes with a server of the same build.

use std::ffi::OsString;
use std::io::Read;
use std::pin::Pin;

use tokio::sync::oneshot;

use crate::Serve;

/// Completes when the process that started this one has ended.
pub type ParentEnded = Pin<Box<dyn Future<Output = ()> + Send>>;

/// `kv dev up` sets this variable for its child processes. They then stop when their stdin is
/// closed, which happens when the parent exits, even if it is killed.
pub const STOP_AT_EOF_VARIABLE: &str = "KV_SERVE_UNTIL_EOF";

/// Runs the server if the first argument is `serve`, and returns its exit code.
pub fn run_if_requested(arguments: &[OsString], serve: Serve) -> Option<u8> {
    let [program, command, flags @ ..] = arguments else { return None };
    if command != "serve" {
        return None;
    }
    let mut name = program.clone();
    name.push(" serve");
    let arguments: Vec<OsString> = std::iter::once(name).chain(flags.iter().cloned()).collect();
    Some(serve(arguments, Box::pin(parent_ended())))
}

/// Completes at the end of stdin if [`STOP_AT_EOF_VARIABLE`] is set, otherwise never.
async fn parent_ended() {
    if std::env::var_os(STOP_AT_EOF_VARIABLE).is_none() {
        return std::future::pending().await;
    }
    let (eof_sender, eof_receiver) = oneshot::channel::<()>();
    std::thread::spawn(move || {
        let mut byte = [0];
        while std::io::stdin().read(&mut byte).is_ok_and(|read| 0 < read) {}
        drop(eof_sender);
    });
    let _ = eof_receiver.await;
}
