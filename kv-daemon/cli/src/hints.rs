//! Suggests our equivalent when a user types a command or flag from another tool. Without these
//! hints, clap would treat the unknown word as a typo.

use std::io::{self, Write as _};

use clap::error::{ContextKind, Error};
use kv_service::text::without_secrets;

use crate::exit::USAGE;

/// Commands and flags of other tools, each with its `kv` equivalent.
const EQUIVALENTS: [(&[&str], &str); 8] = [
    (&["set"], "kv put KEY VALUE"),
    (&["del", "rm"], "kv delete KEY"),
    (&["keys", "ls"], "kv list --keys"),
    (&["members"], "kv member list"),
    (&["--endpoints"], "--server URL,URL"),
    (&["--name"], "--id NAME"),
    (&["--cacert"], "--ca FILE"),
    (&["--user", "--password"], "--token TOKEN"),
];

/// Reports an error in the command line and ends the process.
pub fn report_and_exit(error: &Error) -> ! {
    let message = error.to_string();
    let redacted = without_secrets(&message);
    if redacted != message {
        let _ = writeln!(io::stderr(), "{}", redacted.trim_end());
        std::process::exit(i32::from(USAGE))
    }
    let command = error.get(ContextKind::InvalidSubcommand);
    let flag = error.get(ContextKind::InvalidArg).filter(|it| it.to_string().starts_with('-'));
    let unknown_word = command.or(flag).map(ToString::to_string).unwrap_or_default();
    let row = EQUIVALENTS.iter().find(|(words, _)| words.contains(&unknown_word.as_str()));
    let Some((_, equivalent)) = row else { error.exit() };
    let _ = writeln!(io::stderr(), "error: {unknown_word}: use {equivalent}");
    std::process::exit(i32::from(USAGE))
}
