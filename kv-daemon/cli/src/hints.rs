//! Reports errors in the command line, without the secrets in it. Suggests our equivalent for a
//! command or flag from another tool, which clap would treat as a typo.

use std::io::{self, Write as _};

use clap::error::{ContextKind, Error};
use kv_service::text::without_secrets;

use crate::exit::USAGE;
use crate::terminal;

/// Follows the word "use".
pub(crate) const RESTORE_STEPS: &str = "\
--restore on one node, which starts a new cluster, and let the others join it:
  1. Stop all nodes, and move their data directories away.
  2. Start the first node with its usual flags, but --restore FILE in place of --peers or --join.
  3. Start each other node with its usual flags, but --join FIRST_HOST:PORT in place of --peers.
Later starts can use the usual commands again. See docs/backups.md.";

/// Commands and flags of other tools, each with its `kv` equivalent.
const EQUIVALENTS: [(&[&str], &str); 11] = [
    (&["save"], "kv backup FILE"),
    (&["restore"], RESTORE_STEPS),
    (&["set"], "kv put KEY VALUE"),
    (&["del", "rm"], "kv delete KEY"),
    (&["keys", "ls"], "kv list --keys"),
    (&["members"], "kv member list"),
    (&["--endpoints"], "--server URL,URL"),
    (&["--name"], "--id NAME"),
    (&["--cacert"], "--ca FILE"),
    (&["--user"], "--token TOKEN"),
    (&["--password"], "--token TOKEN, or --password-stdin with kv user add"),
];

/// Keeps `--help` from showing a secret that a variable has in place of a path.
#[doc(hidden)]
pub fn hide_secret_variable(flag: clap::Arg) -> clap::Arg {
    match flag.get_env().and_then(|name| std::env::var(name).ok()) {
        Some(value) if without_secrets(&value) != value => flag.hide_env_values(true),
        _ => flag,
    }
}

/// Reports an error in the command line and ends the process.
pub fn report_and_exit(error: &Error) -> ! {
    let message = error.to_string();
    let redacted = without_secrets(&message);
    // The plain message lacks the escape sequences of an argument, which the colored one has.
    let has_controls = error.context().any(|(_, value)| {
        matches!(value, clap::error::ContextValue::String(text) if terminal::sanitize(text.as_bytes()) != *text)
    });
    if error.use_stderr() && (redacted != message || has_controls) {
        terminal::print_message(redacted.trim_end());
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
