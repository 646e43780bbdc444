//! The flags that are not in [`Flags`]. Programs can name every field of that struct, so it cannot
//! grow.

use clap::{Args, CommandFactory, FromArgMatches};
use serde_json::{Value, json};

use super::Flags;

#[derive(Clone, Debug, Default, PartialEq, Eq, Args)]
#[command(about = None, long_about = None)]
pub(crate) struct AddedFlags {
    /// Let the cluster rise no higher than this level. With 0, a new cluster stays open to nodes of
    /// version 0.1.0. Default: the highest level of this program
    #[arg(long, env = "KV_MAX_LEVEL", value_name = "LEVEL")]
    pub max_level: Option<u32>,
}

impl AddedFlags {
    /// Adds these settings to those of [`Config::to_json`](super::Config::to_json).
    pub fn add_to(&self, mut settings: Value) -> Value {
        settings["max_level"] = json!(self.max_level);
        settings
    }
}

/// The command line with all flags.
pub(crate) fn command() -> clap::Command {
    AddedFlags::augment_args(Flags::command())
}

pub(crate) fn parse(
    arguments: Vec<std::ffi::OsString>,
) -> Result<(Flags, AddedFlags), clap::Error> {
    let matches = command().try_get_matches_from(arguments)?;
    Ok((Flags::from_arg_matches(&matches)?, AddedFlags::from_arg_matches(&matches)?))
}
