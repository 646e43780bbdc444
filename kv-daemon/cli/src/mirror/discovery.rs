//! How a mirror finds the mirrors that bring its writes back, without leaving keys behind.
//!
//! Each mirror holds an empty lease in its target, whose id is a hash of its ends and its prefix.
//! It looks for the lease of the opposite direction only after it has its own. So of two mirrors,
//! at least one finds the other.

use std::convert::Infallible;
use std::time::Duration;

use futures_util::StreamExt;
use kv_client::Error;
use kv_client::transaction::{Command, RecordField, Relation};
use sha2::{Digest, Sha256};

use super::Stop;
use super::cluster::{Cluster, Remote};
use super::mark::{self, after, mark_key};
use super::origin::Origin;
use super::pair::Pair;
use crate::batch::{compare, write_if};
use crate::exit::CliError;
use crate::output::escaped;

/// For this long after a mirror has ended, one in the opposite direction waits for it.
const LEASE_TTL: Duration = Duration::from_secs(10);
const RENEWAL_INTERVAL: Duration = Duration::from_secs(2);

/// Takes or renews the lease. Returns whether it had to be taken.
pub async fn announce(ends: &Pair<'_, Remote>) -> Result<bool, Error> {
    let (client, id) =
        (&ends.target.client, lease_id(ends.source.id(), ends.target.id(), ends.prefix));
    if exists(client.renew_lease(b"", id).await)? {
        return Ok(false);
    }
    match client.grant_lease_with_id(b"", LEASE_TTL, id).await {
        Ok(_) => Ok(true),
        Err(Error::InvalidRequest(problem)) if problem.kind == "lease-exists" => Ok(true),
        // A full target grants no lease, but the mirror may have keys to delete there.
        Err(Error::NotApplied(problem)) if problem.kind == "quota" => Ok(false),
        Err(error) => Err(error),
    }
}

/// Whether a mirror of `prefix` runs in the opposite direction.
pub async fn has_partner(ends: &Pair<'_, Remote>, prefix: &[u8]) -> Result<bool, Error> {
    exists(
        ends.source.client.lease(b"", lease_id(ends.target.id(), ends.source.id(), prefix)).await,
    )
}

/// Whether the mirror from `origin` runs. Its lease outlives it, so only a renewal shows that.
pub async fn runs(target: &Remote, origin: &Origin) -> Result<bool, Error> {
    let id = lease_id(&origin.source, target.id(), &origin.prefix);
    let mut left_before = Duration::MAX;
    loop {
        let left = match target.client.lease(b"", id).await {
            Ok(lease) => Duration::from_millis(lease.left_ms.unwrap_or(0)),
            Err(error) => return exists::<()>(Err(error)),
        };
        if left_before < left || left + 3 * RENEWAL_INTERVAL < LEASE_TTL {
            return Ok(left_before < left);
        }
        left_before = left;
        tokio::time::sleep(RENEWAL_INTERVAL / 4).await;
    }
}

/// Keeps the lease. Ends if the lease had expired, so that a partner may have been missed.
pub async fn stay_announced(ends: &Pair<'_, Remote>) -> Result<Infallible, Stop> {
    loop {
        tokio::time::sleep(RENEWAL_INTERVAL).await;
        if announce(ends).await == Ok(true) {
            return Err(Stop::Restart);
        }
    }
}

/// Fails if a mirror in the opposite direction has a shorter prefix.
pub async fn check_overlap(ends: &Pair<'_, Remote>) -> Result<(), Stop> {
    for prefix in (0..ends.prefix.len()).map(|length| &ends.prefix[..length]) {
        if has_partner(ends, prefix).await == Ok(true) {
            let prefix = escaped(prefix);
            return Err(Stop::Fatal(CliError::usage(format!(
                "a mirror in the other direction has the prefix `{prefix}`: give both the same \
                 --prefix, or stop it and wait {LEASE_TTL:?}"
            ))));
        }
    }
    Ok(())
}

/// Repeats [`check_overlap`].
pub async fn refuse_overlap(ends: &Pair<'_, Remote>) -> Result<Infallible, Stop> {
    loop {
        tokio::time::sleep(RENEWAL_INTERVAL).await;
        check_overlap(ends).await?;
    }
}

/// Fails if this mirror closes a ring of three or more clusters. It sends a probe: the list of the
/// clusters passed so far, in a key that is put and deleted in one transaction. It also passes on
/// the probes that reach its source after `revision`.
pub async fn refuse_ring(ends: &Pair<'_, Remote>, revision: u64) -> Result<Infallible, Stop> {
    let Pair { source, target, prefix, .. } = *ends;
    let own_path = [source.id(), target.id()].map(str::to_owned);
    let send = async |path: &[String]| {
        let key = mark_key(prefix, &format!("probe-{}", source.id()));
        let compares = vec![compare(&key, RecordField::Version, Relation::Equal, 0)];
        let values = [Some(mark::encode(&path)), None];
        let then = values.map(|value| write_if(Vec::new(), key.clone(), value)).into();
        // A probe that is lost must not hold up the mirror.
        let _ = target.client.transaction(&Command { compares, then, otherwise: Vec::new() }).await;
    };
    let mut watch = source.watch(&mark_key(prefix, "probe-"), after(revision)).await;
    send(&own_path).await;
    while let Some(event) = watch.next().await {
        let record = event.ok().and_then(|(event, _)| event.record);
        let Some(mut path) = record.and_then(|it| mark::decode::<Vec<String>>(&it.value)) else {
            continue;
        };
        // The sender took this cluster for the one that it has replaced.
        if path.last() != Some(&own_path[0]) {
            continue;
        }
        if path.starts_with(&own_path) {
            let why = "this mirror closes a ring, in which old changes would come back: let \
                neighbors mirror each other instead, in a line or a star";
            return Err(CliError::usage(why).into());
        }
        let closes_ring = 2 < path.len() && path[0] == target.id();
        if closes_ring || !path.contains(&own_path[1]) {
            path.push(target.id().to_owned());
            send(&path).await;
        }
    }
    std::future::pending().await
}

fn lease_id(source: &str, target: &str, prefix: &[u8]) -> u64 {
    let hash = Sha256::digest([source.as_bytes(), target.as_bytes(), prefix].join(&0));
    // Not 0, and within the 53 bits that every JSON parser keeps.
    hash[..6].iter().fold(1, |id, byte| id << 8 | u64::from(*byte))
}

fn exists<T>(lease: Result<T, Error>) -> Result<bool, Error> {
    match lease {
        Err(Error::InvalidRequest(problem)) if problem.kind == "no-lease" => Ok(false),
        result => result.map(|_| true),
    }
}
