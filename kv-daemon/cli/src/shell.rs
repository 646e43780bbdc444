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

/// Reads lines from standard input, and calls `execute` with the words of each line. If `execute`
/// fails, the shell prints the error and continues with the next line.
pub fn run(execute: impl Fn(Vec<OsString>) -> Result<(), CliError>) -> Result<(), CliError> {
    let execute_line = |line: &[u8]| {
        if matches!(line.trim_ascii(), [] | [b'#', ..]) {
            return;
        }
        let result = match shlex::bytes::split(line) {
            Some(words) => execute(words.into_iter().map(OsString::from_vec).collect()),
            None => Err(CliError::usage("missing closing quote")),
        };
        if let Err(error) = result {
            error.print();
        }
    };
    if !io::stdin().is_terminal() {
        let stdin_error = |error| CliError::other(format!("cannot read standard input: {error}"));
        let input = text::utf8_reader(io::stdin().lock()).map_err(stdin_error)?;
        for line in text::lines(input, &LINE).map(|it| it.map(text::without_bom)) {
            execute_line(&line.map_err(stdin_error)?);
        }
        return Ok(());
    }
    let readline_error = |error: ReadlineError| CliError::other(error.to_string());
    let mut history = DefaultHistory::new();
    loop {
        match read_line(&mut history) {
            Ok(line) if matches!(line.trim(), "exit" | "quit") => return Ok(()),
            Ok(line) => {
                let _ = history.add(&line);
                execute_line(line.as_bytes());
            }
            Err(ReadlineError::Interrupted) => {}
            Err(ReadlineError::Eof) => return Ok(()),
            Err(error) => return Err(readline_error(error)),
        }
    }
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
