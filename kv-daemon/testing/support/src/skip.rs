//! The only way for a test to leave out its checks, or some of them.

use std::io::Write as _;
use std::{env, io, thread};

/// Reports that the running test leaves something out, because this machine lacks what it needs.
///
/// # Panics
/// If the environment variable `NO_SKIPS` is set and not empty, as in `.ci/run`.
#[track_caller]
pub fn skip(why: &str) {
    let thread = thread::current();
    let test = thread.name().unwrap_or("a test");
    let why = why.trim().replace('\n', " ");
    // `eprintln!` would show nothing for a test that passes. The test runner may have begun a line.
    let _ = io::stderr().write_all(format!("\nskipped: {test}: {why}\n").as_bytes());
    let is_allowed = env::var_os("NO_SKIPS").is_none_or(|it| it.is_empty());
    assert!(is_allowed, "NO_SKIPS is set, but {why}");
}
