//! Keeps a mirror without a partner from copying a source that has replaced another one, whose
//! newer keys may be only in the target.

use bytes::Bytes;
use kv_client::transaction::Command;
use kv_client::{Client, Error, ListOptions, ReadLevel};

use super::cluster::{Cluster, Remote};
use super::mark::{VALUE_PREFIX, is_mark, mark_key};
use super::origin::{self, Origin, record_key};
use super::pair::Pair;
use super::{Stop, discovery};
use crate::args::DestTlsArgs;
use crate::batch::{BATCH_KEYS_MAX, write_if};
use crate::exit::CliError;
use crate::output::escaped;
use crate::suggest;

/// A restored or recovered cluster begins above this revision.
const RESTORED_REVISION_MIN: u64 = 1 << 32;

/// What the command line says about new sources.
pub struct Admission {
    /// The value of `--accept-source`.
    pub accepted: Option<String>,
    /// Whether `--delete` was given.
    pub deletes: bool,
    pub target_tls: DestTlsArgs,
}

/// A source that is admitted, but not recorded yet.
pub struct Admitted {
    /// The records of the sources that it replaces.
    replaced: Vec<Bytes>,
}

impl Admission {
    /// Returns `None` if the source is recorded already. `revision` is that of the source.
    pub async fn admit(
        &self,
        ends: &Pair<'_, Remote>,
        revision: u64,
    ) -> Result<Option<Admitted>, Stop> {
        let Pair { source, target, prefix, .. } = *ends;
        let own_key = record_key(prefix, source.id());
        if target.retry(async || has_mark(&target.client, &own_key).await).await? {
            return Ok(None);
        }
        let origins = target.retry(async || find_origins(&target.client, prefix).await).await?;
        let mut replaced = Vec::new();
        for rival in origin::rivals(&origins, source.id(), prefix) {
            let is_running =
                async || target.retry(async || discovery::runs(target, rival).await).await;
            if self.accepted.as_deref() == Some(source.id()) {
                if !rival.is_paired && rival.prefix.starts_with(prefix) && !is_running().await? {
                    replaced.push(record_key(&rival.prefix, &rival.source));
                }
            // A source that is still being mirrored has not been replaced, so this is a further one.
            } else if self.deletes || RESTORED_REVISION_MIN <= revision || !is_running().await? {
                return Err(self.refusal(ends, &rival.source).into());
            }
        }
        Ok(Some(Admitted { replaced }))
    }

    /// Says how to save the keys that came from the cluster `former`, and how to go on.
    pub fn refusal(&self, ends: &Pair<'_, Remote>, former: &str) -> CliError {
        let (id, settings) = (ends.source.id(), ends.target.client.settings());
        // The target must not get the token of the source.
        let token = match (&settings.token, &ends.source.client.settings().token) {
            (Some(_), _) => r#"KV_TOKEN="$KV_DEST_TOKEN" "#,
            (None, Some(_)) => "KV_TOKEN= ",
            (None, None) => "",
        };
        let flags = suggest::server_flag(&settings.servers)
            + &self.target_tls.flags(["--ca", "--cert", "--cert-key"]);
        let prefix = escaped(ends.prefix);
        let escapes = if prefix.contains('\\') { " --escaped" } else { "" };
        let separator = if prefix.starts_with('-') { " --" } else { "" };
        let prefix = shlex::try_quote(&prefix).unwrap_or_default();
        CliError::other(format!(
            "the source is cluster {id}, but the destination has keys from cluster {former}, and may \
             have their only copy. They stay as they are. To save them, and to compare them with the \
             source:\n    \
             {token}kv{flags} export{escapes}{separator} {prefix} > before-{id}.ndjson\n    \
             kv import before-{id}.ndjson --dry-run\n\
             Without --dry-run, that puts them into the source. Then start the mirror with \
             --accept-source {id}"
        ))
    }
}

impl Admitted {
    pub async fn record(&self, ends: &Pair<'_, Remote>) -> Result<(), Stop> {
        let (key, value) = record_of_source(ends);
        let deletes = self.replaced.iter().map(|it| (it.clone(), None));
        // The keys may belong to different clusters.
        for (key, value) in [(key, Some(value))].into_iter().chain(deletes) {
            let then = vec![write_if(Vec::new(), key, value)];
            ends.target.execute(Command { then, ..Command::default() }).await?;
        }
        Ok(())
    }
}

/// The key and the value by which the target remembers the source.
pub fn record_of_source(ends: &Pair<'_, Remote>) -> (Bytes, Bytes) {
    (record_key(ends.prefix, ends.source.id()), format!("{VALUE_PREFIX}source").into())
}

pub async fn has_mark(client: &Client, key: &[u8]) -> Result<bool, Error> {
    let record = client.get(key, ReadLevel::Linearizable).await?;
    Ok(record.is_some_and(|it| is_mark(key, &it.value)))
}

/// The origins with this prefix or a longer one, and those with a shorter one that the token may read.
async fn find_origins(client: &Client, prefix: &Bytes) -> Result<Vec<Origin>, Error> {
    let mut origins = list_origins(client, prefix.clone()).await?;
    for length in 0..prefix.len() {
        match list_origins(client, mark_key(&prefix[..length], "")).await {
            Err(Error::Denied(_)) => {}
            result => origins.extend(result?),
        }
    }
    Ok(origins)
}

async fn list_origins(client: &Client, prefix: Bytes) -> Result<Vec<Origin>, Error> {
    let mut listing = client.list(ListOptions { prefix, keys_only: true, ..Default::default() });
    let (mut origins, mut has_more) = (Vec::new(), true);
    while has_more {
        let page = listing.next_page(BATCH_KEYS_MAX as u32).await?;
        has_more = page.has_more;
        for item in page.items {
            if let Some(origin) = Origin::from_key(&item.key)
                && has_mark(client, &item.key).await?
            {
                origins.push(origin);
            }
        }
    }
    Ok(origins)
}
