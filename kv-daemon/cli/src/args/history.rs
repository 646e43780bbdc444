//! The arguments of `kv history`, `undo` and `du`, and the option `--at`.

use std::ffi::OsString;

use clap::Parser;
use kv_client::Revision;

/// The option of the commands that read keys.
#[derive(Debug, Default, Parser)]
pub struct At {
    /// Read the store as it was at this revision; with several clusters, one of each, as in a=12,b=7
    #[arg(long = "at", value_name = "REV", value_delimiter = ',')]
    pub position: Vec<Revision>,
}

/// `kv history`.
#[derive(Debug, Parser)]
pub struct HistoryArgs {
    /// The key [default: all keys]
    #[arg(default_value = "", hide_default_value = true)]
    pub key: OsString,
    /// All keys that start with KEY
    #[arg(long)]
    pub prefix: bool,
    /// Show at most this many revisions of each cluster
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u64).range(1..))]
    pub limit: Option<u64>,
    /// Show only revisions below this one; with several clusters, as in a=12,b=7
    #[arg(long, value_name = "REV", value_delimiter = ',')]
    pub before: Vec<Revision>,
}

/// `kv undo`.
#[derive(Debug, Parser)]
pub struct UndoArgs {
    /// The revisions, as `kv history` or a write prints them, with commas between them. With --to, the key
    #[arg(value_name = "REV|KEY", required_unless_present = "to")]
    pub operands: Vec<OsString>,
    /// Take a key or a prefix back to how it was at this revision; with several clusters, one of each, as in a=12,b=7
    #[arg(long, value_name = "REV", value_delimiter = ',')]
    pub to: Vec<Revision>,
    /// Only the keys that start with this prefix, or else with the last argument
    #[arg(long)]
    pub prefix: Option<Option<OsString>>,
    /// Print what would become of each key, and change nothing
    #[arg(long)]
    pub dry_run: bool,
    /// Do not ask if the prefix ends in the middle of a name, as pay does in payroll/
    #[arg(long, short)]
    pub yes: bool,
}

/// `kv du`.
#[derive(Debug, Parser)]
pub struct DuArgs {
    /// The folder, such as app/ [default: all keys]
    #[arg(default_value = "", hide_default_value = true)]
    pub prefix: OsString,
    /// The character at which a folder's name ends
    #[arg(long, default_value = "/", value_name = "CHAR", value_parser = parse_separator)]
    pub separator: u8,
    /// Show only this many of the largest folders and keys
    #[arg(long, value_name = "N")]
    pub limit: Option<usize>,
}

fn parse_separator(text: &str) -> Result<u8, &'static str> {
    match text.as_bytes() {
        [separator] => Ok(*separator),
        _ => Err("expected one ASCII character, such as / or :"),
    }
}
