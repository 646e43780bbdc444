//! The flags that are not in [`Flags`]. Programs can name every field of that struct, so it cannot
//! grow.

use carp::ClusterName;
use clap::{Args, CommandFactory, FromArgMatches};
use kv_client::ServerUrl;
use serde_json::{Value, json};

use super::Flags;

#[derive(Clone, Debug, Default, PartialEq, Eq, Args)]
#[command(about = None, long_about = None)]
pub(crate) struct AddedFlags {
    /// Let the cluster rise no higher than this level. With 0, a new cluster stays open to nodes of
    /// version 0.1.0. Default: the highest level of this program
    #[arg(long, env = "KV_MAX_LEVEL", value_name = "LEVEL")]
    pub max_level: Option<u32>,
    /// With --restore: where each cluster of the set runs now. Give all of them the same list
    #[arg(long, env = "KV_RESTORE_URLS", value_name = "CLUSTER=URL,...", requires = "restore")]
    #[arg(value_delimiter = ',', value_parser = parse_cluster_url)]
    pub restore_urls: Vec<(ClusterName, String)>,
    /// With --restore: drop the shard map, and serve this file's keys without the other clusters
    #[arg(long, env = "KV_RESTORE_ALONE", requires = "restore", conflicts_with = "restore_urls")]
    pub restore_alone: bool,
}

fn parse_cluster_url(text: &str) -> Result<(ClusterName, String), String> {
    let example = "expected a name and a URL, such as cluster-1=http://10.0.0.1:8001";
    let (name, url) = text.split_once('=').ok_or(example)?;
    Ok((name.trim().to_owned().try_into()?, url.trim().parse::<ServerUrl>()?.to_string()))
}

impl AddedFlags {
    /// Adds these settings to those of [`Config::to_json`](super::Config::to_json).
    pub fn add_to(&self, mut settings: Value) -> Value {
        settings["max_level"] = json!(self.max_level);
        let urls = self.restore_urls.iter().map(|(cluster, url)| format!("{cluster}={url}"));
        settings["restore_urls"] = urls.collect();
        settings["restore_alone"] = json!(self.restore_alone);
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
