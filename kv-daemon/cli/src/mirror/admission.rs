//! Keeps a mirror without a partner from copying a source that has replaced another one, or has
//! gone back to an older state. The newer keys may then be only in the target.

use bytes::Bytes;
use kv_client::transaction::{Command, Compare, KeyOrRange, Predicate, Relation};
use kv_client::{Client, Error, ListOptions, ReadLevel};

use super::cluster::{Cluster, Remote};
use super::mark::{is_mark, mark_key};
use super::origin::{self, GONE_BACK, Origin, record_key, record_value};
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
        if self.check_record(ends, prefix).await? {
            return Ok(None);
        }
        let origins = target.retry(async || find_origins(&target.client, prefix).await).await?;
        for origin in origins.iter().filter(|it| it.source == source.id()) {
            self.check_record(ends, &origin.prefix).await?;
        }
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

    /// Whether the source is recorded for `prefix`. Fails if it is below the recorded revision.
    async fn check_record(&self, ends: &Pair<'_, Remote>, prefix: &[u8]) -> Result<bool, Stop> {
        let Pair { source, target, .. } = *ends;
        let key = record_key(prefix, source.id());
        let record =
            target.retry(async || target.client.get(&key, ReadLevel::Linearizable).await).await?;
        let Some(record) = record.filter(|it| is_mark(&key, &it.value)) else { return Ok(false) };
        // Read after the record, which another mirror of this source may be raising.
        let revision = source.execute(Command::default()).await?.revision;
        if record_value(revision) < record.value {
            return Err(self.refuse_rollback(ends, prefix).await);
        }
        Ok(true)
    }

    /// Notes in the record for `prefix` that the source has gone back, and says how to go on.
    pub async fn refuse_rollback(&self, ends: &Pair<'_, Remote>, prefix: &[u8]) -> Stop {
        // The low revision may be that of another cluster at the same address.
        if let Err(stop) = ends.source.check_id().await {
            return stop;
        }
        if let Err(Stop::Restart) = raise_record(ends, prefix, GONE_BACK).await {
            return Stop::Restart;
        }
        Stop::Fatal(CliError::other(format!(
            "the revision of the source has gone back, as after a start on an older copy of its \
             disk, so the destination may have the only copy of newer keys. {} Then let the mirror \
             overwrite the destination, by deleting its record before the next start:\n    {}",
            self.how_to_save(ends),
            self.command_for_target(ends, "delete", &record_key(prefix, ends.source.id())),
        )))
    }

    /// Says how to save the keys that came from the cluster `former`, and how to go on.
    pub fn refusal(&self, ends: &Pair<'_, Remote>, former: &str) -> CliError {
        let (id, how_to_save) = (ends.source.id(), self.how_to_save(ends));
        CliError::other(format!(
            "the source is cluster {id}, but the destination has keys from cluster {former}, and may \
             have their only copy. {how_to_save} Then start the mirror with --accept-source {id}"
        ))
    }

    fn how_to_save(&self, ends: &Pair<'_, Remote>) -> String {
        let (id, export) = (ends.source.id(), self.command_for_target(ends, "export", ends.prefix));
        format!(
            "They stay as they are. To save them, and to compare them with the source:\n    \
             {export} > before-{id}.ndjson\n    \
             kv import before-{id}.ndjson --dry-run\n\
             Without --dry-run, that puts them into the source."
        )
    }

    /// The line for a shell that runs the command `name` on a key or a prefix of the target.
    fn command_for_target(&self, ends: &Pair<'_, Remote>, name: &str, key: &[u8]) -> String {
        let settings = ends.target.client.settings();
        // The target must not get the token of the source.
        let token = match (&settings.token, &ends.source.client.settings().token) {
            (Some(_), _) => r#"KV_TOKEN="$KV_DEST_TOKEN" "#,
            (None, Some(_)) => "KV_TOKEN= ",
            (None, None) => "",
        };
        let flags = suggest::server_flag(&settings.servers)
            + &self.target_tls.flags(["--ca", "--cert", "--cert-key"]);
        let key = escaped(key);
        let escapes = if key.contains('\\') { " --escaped" } else { "" };
        let separator = if key.starts_with('-') { " --" } else { "" };
        let key = shlex::try_quote(&key).unwrap_or_default();
        format!("{token}kv{flags} {name}{escapes}{separator} {key}")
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
    (record_key(ends.prefix, ends.source.id()), record_value(0))
}

/// Raises the revision in the record for `prefix`. A write that arrives late can neither lower it,
/// nor bring back a record that was deleted.
pub async fn raise_record(
    ends: &Pair<'_, Remote>,
    prefix: &[u8],
    revision: u64,
) -> Result<(), Stop> {
    let (key, value) = (record_key(prefix, ends.source.id()), record_value(revision));
    let predicate = Predicate::Value(Relation::Less, value.clone());
    let compares = vec![Compare { keys: KeyOrRange::One(key.clone()), predicate }];
    let then = vec![write_if(Vec::new(), key, Some(value))];
    match ends.target.execute(Command { compares, then, otherwise: Vec::new() }).await {
        // A target that takes no write at all must still get the deletes that make room.
        Ok(_) | Err(Stop::Full) => Ok(()),
        Err(stop) => Err(stop),
    }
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
