//! `kv shell`: runs commands line by line, with history and completion on a terminal.

use std::io::{self, IsTerminal};

use clap::CommandFactory;
use rustyline::completion::Completer;
use rustyline::error::ReadlineError;
use rustyline::history::DefaultHistory;
use rustyline::{Context, Editor, Helper, Highlighter, Hinter, Validator};

use crate::args::Args;
use crate::exit::CliError;

/// Completes the names of commands.
#[derive(Helper, Highlighter, Hinter, Validator)]
struct Commands(Vec<String>);

impl Completer for Commands {
    type Candidate = String;

    fn complete(
        &self,
        line: &str,
        at: usize,
        _: &Context<'_>,
    ) -> rustyline::Result<(usize, Vec<String>)> {
        let typed = &line[..at];
        let matching = self.0.iter().filter(|name| name.starts_with(typed));
        Ok((0, matching.map(|name| format!("{name} ")).collect()))
    }
}

/// Calls `execute` with the words of each line. After an error, prints it and continues with the
/// next line.
pub fn run(execute: impl Fn(Vec<String>) -> Result<(), CliError>) -> Result<(), CliError> {
    let execute = |line: &str| {
        if line.trim().is_empty() || line.trim_start().starts_with('#') {
            return;
        }
        let result = match shlex::split(line) {
            Some(words) => execute(words),
            None => Err(CliError::usage("missing closing quote")),
        };
        if let Err(error) = result {
            error.print();
        }
    };
    if !io::stdin().is_terminal() {
        for line in io::stdin().lines() {
            let failed = |error| CliError::other(format!("cannot read standard input: {error}"));
            execute(&line.map_err(failed)?);
        }
        return Ok(());
    }
    let failed = |error: ReadlineError| CliError::other(error.to_string());
    let names = Args::command().get_subcommands().map(|it| it.get_name().to_owned()).collect();
    let mut editor: Editor<Commands, DefaultHistory> = Editor::new().map_err(failed)?;
    editor.set_helper(Some(Commands(names)));
    loop {
        match editor.readline("kv> ") {
            Ok(line) if matches!(line.trim(), "exit" | "quit") => return Ok(()),
            Ok(line) => {
                let _ = editor.add_history_entry(&line);
                execute(&line);
            }
            Err(ReadlineError::Interrupted) => {}
            Err(ReadlineError::Eof) => return Ok(()),
            Err(error) => return Err(failed(error)),
        }
    }
}
