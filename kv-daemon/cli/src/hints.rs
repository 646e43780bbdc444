//! Reports errors in the command line, without the secrets in it. Suggests our equivalent for a
//! command or flag from another tool, which clap would treat as a typo.

use std::path::Path;

use clap::error::{ContextKind, Error, ErrorKind};
use clap::{Arg, Command, CommandFactory};
use kv_api::text::without_secrets;

use crate::args::Args;
use crate::exit::{CliError, USAGE};
use crate::{suggest, terminal};

/// How to restore a cluster of several nodes. Follows the word "use".
pub const RESTORE_STEPS: &str = "\
--restore on all nodes, which then form a new cluster with that data:
  1. Stop all nodes, and move their data directories away.
  2. Start each node with --restore FILE beside --peers, and without --join.
  3. Remove that flag once the cluster serves.
To get only some keys back, use `kv export PREFIX --backup FILE` instead.
See docs/backups.md.";

/// For a prefix that has matched nothing.
pub(crate) const NO_WILDCARD: &str =
    "`*` is no wildcard; give only the beginning of the keys, such as app/";

/// Flags that one command lacks, each with the command and what does the job.
const FLAGS_OF_COMMANDS: [(&str, &[&str], &str); 8] = [
    (
        "get",
        &["--prefix", "-r", "--recurse", "--recursive", "--keys", "--keys-only"],
        "kv list PREFIX",
    ),
    ("list", &["--prefix", "-r", "--recurse", "--recursive"], "kv list PREFIX, without this flag"),
    ("list", &["--keys-only"], "--keys"),
    ("delete", &["-r", "-R", "--recurse", "--recursive"], "kv delete PREFIX --prefix"),
    ("watch", &["--rev", "--at"], "--from REV"),
    ("export", &["--prefix"], "kv export PREFIX, without this flag"),
    ("put", &["EX", "ex"], "--ttl SECONDS"),
    ("put", &["NX", "nx"], "--create"),
];

/// Commands and flags of other tools, each with its `kv` equivalent.
const EQUIVALENTS: [(&[&str], &str); 22] = [
    (&["--json", "-w", "--write-out", "-o", "--output"], "--format json"),
    (&["--rev", "--revision"], "--at REV with kv get, list or export"),
    (&["--keepttl", "--ignore-lease"], "--keep-ttl"),
    (&["log"], "kv history"),
    (&["rollback", "revert"], "kv undo REV"),
    (&["ttl"], "kv get KEY --meta, which shows the whole time to live, not what is left of it"),
    (&["exists"], "kv get KEY, whose exit code tells"),
    (&["decr"], "kv incr KEY -1"),
    (&["ping"], "kv health"),
    (&["endpoint"], "kv health or kv cluster-status"),
    (
        &["expire"],
        "kv put KEY VALUE --ttl 30s, or to keep the value, the operation expire of kv txn",
    ),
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

/// Words that people try in a group such as `kv quota`, each with the commands that may be meant, the
/// likeliest first.
const SYNONYMS: [(&[&str], &[&str]); 4] = [
    (&["rm", "del", "delete", "remove", "unset", "drop"], &["delete", "remove", "revoke"]),
    (&["ls", "list", "keys", "members"], &["list", "show", "status"]),
    (&["get", "show", "info", "status", "ttl", "timetolive"], &["show", "status", "list"]),
    (&["add", "create", "new", "put"], &["add", "new", "set", "grant"]),
];

/// Words that people try as a command of `kv backup`, each with what does the job.
const BACKUP_WORDS: [(&[&str], &str); 5] = [
    (&["list", "ls", "show", "status", "info"], "kv backup --list DIR"),
    (&["check", "validate", "test", "inspect"], "kv backup verify FILE"),
    (&["create", "new", "add", "save", "take", "run", "start", "now"], "kv backup FILE"),
    (&["prune", "clean", "cleanup", "delete", "del", "remove", "rm"], "kv backup DIR --keep N"),
    (&["restore", "recover", "load", "import"], RESTORE_STEPS),
];

/// Refuses a path of `kv backup` that was probably meant as a command.
pub(crate) fn check_backup_path(path: &Path) -> Result<(), CliError> {
    let found = BACKUP_WORDS.iter().find(|it| it.0.iter().any(|word| path.as_os_str() == *word));
    found.map_or(Ok(()), |it| refuse_as_path(path, it.1))
}

/// Refuses a directory of `kv man` that was probably meant as the command to read about.
pub(crate) fn check_man_path(path: &Path) -> Result<(), CliError> {
    match Args::command().find_subcommand(path).filter(|it| it.get_name() != "man") {
        Some(command) => refuse_as_path(path, &format!("kv {} --help", command.get_name())),
        None => Ok(()),
    }
}

/// A directory that exists is no guess.
fn refuse_as_path(word: &Path, advice: &str) -> Result<(), CliError> {
    if word.is_dir() {
        return Ok(());
    }
    let word = word.display();
    Err(CliError::usage(format!("if `{word}` is a path, write ./{word}. Otherwise use {advice}")))
}

/// Keeps `--help` from showing a secret that a variable has in place of a path.
pub fn hide_secret_variable(flag: Arg) -> Arg {
    match flag.get_env().and_then(|name| std::env::var(name).ok()) {
        Some(value) if without_secrets(&value) != value => flag.hide_env_values(true),
        _ => flag,
    }
}

/// Reports an error in the command line and ends the process.
pub fn report_and_exit(error: &Error) -> ! {
    std::process::exit(i32::from(report(error)))
}

/// Reports an error in the command line, and returns the exit code: 0 for `--help` and `--version`.
pub(crate) fn report(error: &Error) -> u8 {
    let message = error.to_string();
    let mut redacted = without_secrets(&message);
    // Other errors end with a line of usage, which is no suggestion.
    if error.kind() == ErrorKind::ValueValidation {
        redacted = suggest::complete(&redacted);
    }
    // The plain message lacks the escape sequences of an argument, which the colored one has.
    let has_controls = error.context().any(|(_, value)| {
        matches!(value, clap::error::ContextValue::String(text) if terminal::sanitize(text.as_bytes()) != *text)
    });
    if error.use_stderr() && (redacted != message || has_controls) {
        terminal::print_message(redacted.trim_end());
    } else if let Some(advice) = advice_for(error) {
        terminal::print_message(&format!("error: {}", suggest::complete(&advice)));
    } else {
        let _ = error.print();
    }
    if error.use_stderr() { USAGE } else { 0 }
}

/// What to use in place of an unknown command or flag.
fn advice_for(error: &Error) -> Option<String> {
    let command = error.get(ContextKind::InvalidSubcommand);
    let word = command.or(error.get(ContextKind::InvalidArg))?.to_string();
    let usage = error.get(ContextKind::Usage).map(ToString::to_string).unwrap_or_default();
    // As in `Usage: kv get [OPTIONS] <KEY>`.
    let in_command = usage.split(' ').nth(2);
    // Such as `kv backup list DIR`, where clap takes `list` for the file.
    if in_command == Some("backup") && command.is_some() {
        let dir = if Path::new(&word).is_dir() { &word } else { "DIR" };
        return Some(format!(
            "{word}: use one of these:\n  kv backup FILE\n  kv backup verify FILE\n  kv backup{}",
            suggest::flag("--list", dir)
        ));
    }
    let kv = Args::command();
    let group = group_in(&kv, &usage);
    if let Some((path, group)) = &group
        && error.kind() == ErrorKind::InvalidSubcommand
    {
        let is_typo = error.get(ContextKind::SuggestedSubcommand).is_some();
        return Some(format!("{word}: use {}", command_of_group(path, group, &word, is_typo)?));
    }
    if command.is_none() && in_command == Some("get") && word.parse::<u64>().is_ok() {
        return Some(format!("{word}: to read an earlier revision, use --at {word}"));
    }
    let has_word = |words: &[&str]| words.contains(&word.as_str());
    let own = FLAGS_OF_COMMANDS.iter().find(|it| Some(it.0) == in_command && has_word(it.1));
    // A surplus argument is data, even if it is the name of a command.
    let is_data = command.is_none() && !word.starts_with('-');
    // Of these flags, a group has only those that every command has.
    let is_global = |advice: &str| {
        let flag = advice.split(' ').next().and_then(|it| it.strip_prefix("--"));
        kv.get_arguments().filter_map(Arg::get_long).any(|it| Some(it) == flag)
    };
    let general = || {
        let advice = EQUIVALENTS.iter().find(|it| !is_data && has_word(it.0)).map(|it| it.1);
        advice.filter(|it| group.is_none() || is_global(it))
    };
    let equivalent = match error.kind() {
        ErrorKind::UnknownArgument | ErrorKind::InvalidSubcommand => {
            own.map(|it| it.2).or_else(general)
        }
        // `kv get --rev` takes no value.
        ErrorKind::TooManyValues => general(),
        _ => None,
    };
    Some(format!("{word}: use {}", equivalent?))
}

/// The innermost group of commands that a line of usage names, with its words, such as `kv carp draft`.
fn group_in<'a>(kv: &'a Command, usage: &str) -> Option<(String, &'a Command)> {
    let (mut path, mut group) = ("kv".to_owned(), None);
    for word in usage.split_whitespace().skip(2) {
        match group.unwrap_or(kv).find_subcommand(word).filter(|it| it.has_subcommands()) {
            Some(inner) => (path, group) = (format!("{path} {word}"), Some(inner)),
            None => break,
        }
    }
    group.map(|it| (path, it))
}

/// What to use in place of a word that is no command of this group. `None` leaves a typo to clap.
fn command_of_group(path: &str, group: &Command, word: &str, is_typo: bool) -> Option<String> {
    let mut meant = SYNONYMS.iter().filter(|it| it.0.contains(&word)).flat_map(|it| it.1);
    if let Some(name) = meant.find(|it| group.find_subcommand(**it).is_some()) {
        return Some(format!("{path} {name}"));
    }
    let shown = group.get_subcommands().filter(|it| !it.is_hide_set());
    let commands = Vec::from_iter(shown.map(|it| format!("{path} {}", it.get_name())));
    (!is_typo).then(|| format!("one of these:\n  {}", commands.join("\n  ")))
}

/// The end of the message about a missing key, if its name looks like a pattern or a folder.
pub(crate) fn for_missing_key(key: &[u8], command_for_prefix: &str) -> String {
    match key {
        _ if key.contains(&b'*') => {
            format!("; `*` is no wildcard, so for all keys with a prefix, use {command_for_prefix}")
        }
        [.., b'/'] => format!("; for the keys in this folder, use {command_for_prefix}"),
        _ => String::new(),
    }
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    fn advice(line: &str) -> Option<String> {
        advice_for(&Args::try_parse_from(line.split(' ')).unwrap_err())
    }

    #[test]
    fn a_wrong_word_in_a_group_gets_a_command_of_that_group() {
        for (line, expected) in [
            ("kv quota rm", "rm: use kv quota remove"),
            ("kv -p 1 quota delete app/", "delete: use kv quota remove"),
            ("kv lease del 7", "del: use kv lease revoke"),
            ("kv role remove pay", "remove: use kv role delete"),
            ("kv member ls", "ls: use kv member list"),
            ("kv leader ping", "ping: use one of these:\n  kv leader transfer"),
            ("kv user list --json", "--json: use --format json"),
            ("kv rm a", "rm: use kv delete KEY"),
            ("kv endpoint health", "endpoint: use kv health or kv cluster-status"),
        ] {
            assert_eq!(advice(line).as_deref(), Some(expected));
        }
        for left_to_clap in ["kv quota remvoe", "kv user add --name ada"] {
            assert_eq!(advice(left_to_clap), None, "{left_to_clap}");
        }
    }

    #[test]
    fn no_group_advises_a_command_outside_it() {
        let kv = Args::command();
        let words = EQUIVALENTS.iter().flat_map(|it| it.0).filter(|it| !it.starts_with('-'));
        for group in kv.get_subcommands().filter(|it| it.has_subcommands()) {
            let path = format!("kv {} ", group.get_name());
            for word in words.clone().filter(|it| group.find_subcommand(**it).is_none()) {
                let error = Args::try_parse_from(format!("{path}{word}").split(' ')).err();
                let advice = error.as_ref().and_then(advice_for);
                assert!(advice.as_ref().is_none_or(|it| it.contains(&path)), "{path}: {advice:?}");
            }
        }
    }

    #[test]
    fn a_guessed_command_of_backup_with_a_path_gets_the_real_ones() {
        for line in ["kv backup create all.backup", "kv backup verfy all.backup"] {
            let advice = advice(line).unwrap();
            assert!(advice.contains("kv backup FILE\n  kv backup verify FILE"), "{advice}");
        }
    }

    #[test]
    fn a_negative_number_is_a_value() {
        assert!(Args::try_parse_from("kv put n -5 --ttl 60".split(' ')).is_ok());
    }

    #[test]
    fn words_of_redis_get_their_equivalent() {
        for (line, equivalent) in [
            ("kv put a b EX 60", "--ttl"),
            ("kv put a b nx", "--create"),
            ("kv decr a", "kv incr KEY -1"),
            ("kv exists a", "kv get KEY"),
            ("kv ping", "kv health"),
            ("kv expire a 10", "kv txn"),
        ] {
            assert!(advice(line).is_some_and(|it| it.contains(equivalent)), "{line}");
        }
        assert_eq!(advice("kv put a b ping"), None);
    }
}
