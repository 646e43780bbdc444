//! `kv completions` and `kv man`: generate shell completion scripts and man pages from the clap
//! definitions.

use std::fs;
use std::io::Write as _;
use std::path::Path;

use clap::CommandFactory;
use clap_complete::Shell;

use crate::args::Args;
use crate::exit::CliError;
use crate::{hints, output};

pub fn print_completions(shell: Shell) -> Result<(), CliError> {
    let mut script = Vec::new();
    clap_complete::generate(shell, &mut Args::command(), "kv", &mut script);
    let mut out = output::stdout();
    out.write_all(&script)?;
    Ok(out.flush()?)
}

/// Writes a page for `kv` and one for each command.
pub fn write_man_pages(dir: &Path) -> Result<(), CliError> {
    hints::check_man_path(dir)?;
    let file_error = |error| CliError::file(dir, error);
    fs::create_dir_all(dir).map_err(file_error)?;
    clap_mangen::generate_to(Args::command(), dir).map_err(file_error)
}
