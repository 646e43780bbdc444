//! `kv shell`: runs commands line by line, with history and completion on a terminal.

use std::ffi::OsString;
use std::io::{self, IsTerminal};
use std::os::unix::ffi::OsStringExt;

use clap::CommandFactory;
use kv_api::text;
use kv_api::text::bounded::FileLimit;
use rustyline::completion::Completer;
use rustyline::error::ReadlineError;
use rustyline::history::{DefaultHistory, History};
use rustyline::{Config, Context, Editor, Helper, Highlighter, Hinter, Validator};

use crate::args::Args;
use crate::exit::CliError;

/// A line has room for the largest value that a server takes by default, even in quotes.
const LINE: FileLimit = FileLimit { bytes_max: 256 << 20, what: "a line of kv shell" };

/// Completes the names of commands.
#[derive(Helper, Highlighter, Hinter, Validator)]
struct CommandCompleter(Vec<String>);

impl Completer for CommandCompleter {
    type Candidate = String;

    fn complete(
        &self,
        line: &str,
        cursor: usize,
        _: &Context<'_>,
    ) -> rustyline::Result<(usize, Vec<String>)> {
        let prefix = &line[..cursor];
        let matching = self.0.iter().filter(|name| name.starts_with(prefix));
        Ok((0, matching.map(|name| format!("{name} ")).collect()))
    }
}

/// Reads lines from standard input, and calls `execute` with the words of each line. At a terminal, the
/// shell goes on after a failure. A script ends there, since its later lines may rely on that one.
pub fn run(execute: impl Fn(Vec<OsString>) -> Result<(), CliError>) -> Result<(), CliError> {
    let execute_line = |line: &[u8]| {
        if matches!(line.trim_ascii(), [] | [b'#', ..]) {
            return Ok(());
        }
        let result = match shlex::bytes::split(line) {
            Some(words) => execute(words.into_iter().map(OsString::from_vec).collect()),
            None => Err(CliError::usage("missing closing quote")),
        };
        result.inspect_err(CliError::print)
    };
    if !io::stdin().is_terminal() {
        let stdin_error = |error| CliError::other(format!("cannot read standard input: {error}"));
        let input = text::utf8_reader(io::stdin().lock()).map_err(stdin_error)?;
        for (number, line) in (1_u64..).zip(text::lines(input, &LINE)) {
            let line = line.map(text::without_bom).map_err(stdin_error)?;
            if is_exit(&line) {
                break;
            }
            execute_line(&line).map_err(|it| {
                CliError::new(
                    it.code,
                    format!("line {number} has failed, so no later line was run"),
                )
            })?;
        }
        return Ok(());
    }
    let readline_error = |error: ReadlineError| CliError::other(error.to_string());
    let mut history = DefaultHistory::new();
    loop {
        match read_line(&mut history) {
            Ok(line) if is_exit(line.as_bytes()) => return Ok(()),
            Ok(line) => {
                let _ = history.add(&line);
                let _ = execute_line(line.as_bytes());
            }
            Err(ReadlineError::Interrupted) => {}
            Err(ReadlineError::Eof) => return Ok(()),
            Err(error) => return Err(readline_error(error)),
        }
    }
}

fn is_exit(line: &[u8]) -> bool {
    matches!(line.trim_ascii(), b"exit" | b"quit")
}

/// An editor catches SIGINT as long as it exists, so none may exist while a command runs.
fn read_line(history: &mut DefaultHistory) -> rustyline::Result<String> {
    let command_names =
        Args::command().get_subcommands().map(|it| it.get_name().to_owned()).collect();
    let mut editor = Editor::with_history(Config::default(), std::mem::take(history))?;
    editor.set_helper(Some(CommandCompleter(command_names)));
    let line = editor.readline("kv> ");
    *history = std::mem::take(editor.history_mut());
    line
}
