//! Finds out whether a cluster encrypts its disks. A backup is not encrypted, so that of such a
//! cluster goes into a file only with `--plain`.

use std::fs::{File, Metadata};
use std::io;
use std::os::fd::AsFd;
use std::os::unix::fs::FileTypeExt;

use futures_util::future::{join_all, select_ok};
use kv_api::json::status::NodeConfig;
use kv_client::{Error, ServerUrl};
use serde::Deserialize;

use super::source::Source;
use crate::cluster::get_json;
use crate::exit::CliError;

const ADVICE: &str = "Unless the store has several clusters, give - as the file, and pipe the backup into a \
    program that encrypts it. Otherwise allow readable files with --plain: for the timer, that is \
    KV_BACKUP_PLAIN=true in /etc/kv-daemon/kv-backup.env, and for the operator, backups.plain: true";

#[derive(Deserialize)]
struct Settings {
    encrypted: bool,
}

/// Why a backup may not go into a file.
pub enum Objection {
    /// With the name of the cluster, which is empty without a shard map.
    Encrypted(String),
    Unknown(Error),
}

impl From<Objection> for CliError {
    fn from(objection: Objection) -> CliError {
        let cluster = match objection {
            Objection::Unknown(error) => return error.into(),
            Objection::Encrypted(name) if name.is_empty() => "the cluster".to_owned(),
            Objection::Encrypted(name) => format!("cluster {name}"),
        };
        CliError::usage(format!(
            "{cluster} encrypts its data, but a backup is not encrypted, so none was written. {ADVICE}"
        ))
    }
}

/// Whether bytes that are written there stay on a disk.
pub fn is_storage(metadata: &Metadata) -> bool {
    metadata.is_file() || metadata.file_type().is_block_device()
}

pub fn is_stdout_storage() -> io::Result<bool> {
    Ok(is_storage(&File::from(io::stdout().as_fd().try_clone_to_owned()?).metadata()?))
}

/// Fails unless all these clusters are known not to encrypt.
pub async fn require_plain(sources: &[Source]) -> Result<(), Objection> {
    let answers = join_all(sources.iter().map(is_encrypted)).await;
    if let Some((source, _)) = sources.iter().zip(&answers).find(|(_, it)| **it == Ok(true)) {
        return Err(Objection::Encrypted(source.cluster.clone()));
    }
    answers.into_iter().find_map(Result::err).map_or(Ok(()), |why| {
        Err(Objection::Unknown(Error::Unavailable(format!(
            "cannot tell whether the cluster encrypts its data, so no backup was written: {why}. {ADVICE}"
        ))))
    })
}

/// A learner without a key says nothing about its cluster, so then a voter is asked.
async fn is_encrypted(source: &Source) -> Result<bool, String> {
    let target = source.target("/config");
    let own = get_json::<NodeConfig<Settings>>(&source.client, &source.server, &target).await?;
    if own.settings.encrypted || source.voters.iter().any(|(name, _)| *name == own.name) {
        return Ok(own.settings.encrypted);
    }
    let ask = async |(name, url): &(String, ServerUrl)| {
        let client = source.client.for_server(url).map_err(|it| it.to_string())?;
        let config = get_json::<NodeConfig<Settings>>(&client, url, "/config").await?;
        match config.name == *name {
            true => Ok(config.settings.encrypted),
            false => Err(format!("{url} is not the voter {name}")),
        }
    };
    if source.voters.is_empty() {
        return Err(format!("{} knows no voter", source.server));
    }
    Ok(select_ok(source.voters.iter().map(|it| Box::pin(ask(it)))).await?.0)
}
