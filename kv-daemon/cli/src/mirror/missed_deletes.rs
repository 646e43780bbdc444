//! Finds the copies in the target whose originals were deleted while no mirror ran.
//!
//! A key that only the target has may be its own. It counts as a copy if the source has had the same
//! value, and has deleted it since the revision that an earlier mirror has recorded.

use std::collections::BTreeSet;

use bytes::Bytes;
use futures_util::{StreamExt, TryStreamExt, stream};
use kv_client::{ListOptions, ReadLevel};

use super::Stop;
use super::cluster::{Cluster, Remote};
use super::former_values::has_had;
use super::mark::has_mark_name;
use super::origin::{record_key, revision_in};
use super::pair::Pair;
use crate::output::count_with_noun;
use crate::user_keys::is_user_key;

/// How many keys are looked up at the same time.
const LOOKUPS_MAX: usize = 32;

/// The revision of the source that an earlier mirror has reached. `None` if none has copied a key.
pub async fn recorded_revision(ends: &Pair<'_, Remote>) -> Result<Option<u64>, Stop> {
    let Pair { source, target, prefix, .. } = *ends;
    let key = record_key(prefix, source.id());
    let record =
        target.retry(async || target.client.get(&key, ReadLevel::Linearizable).await).await?;
    Ok(record.and_then(|it| revision_in(&it.value)).filter(|it| *it != 0))
}

/// `copied_keys` has all keys that are left in the source.
pub async fn find(
    ends: &Pair<'_, Remote>,
    copied_keys: &BTreeSet<Bytes>,
    since: u64,
) -> Result<Vec<Bytes>, Stop> {
    let Pair { source, target, prefix, warn, .. } = *ends;
    let is_copy = async |key: &Bytes| -> Result<bool, Stop> {
        let read = async || target.client.get(key, ReadLevel::Linearizable).await;
        let Some(record) = target.retry(read).await? else { return Ok(false) };
        source.retry(async || has_had(&source.client, key, &record.value, since).await).await
    };
    let options = ListOptions { prefix: prefix.clone(), keys_only: true, ..Default::default() };
    let (mut listing, mut has_more) = (target.list(options), true);
    let (mut copies, mut kept_count) = (Vec::new(), 0);
    while has_more {
        let page;
        (page, has_more) = target.next_page(&mut listing).await?;
        let items = page.into_iter().filter(|it| !it.is_left_out).map(|it| it.item);
        let keys = items.filter(|it| is_user_key(&it.key, &it.record)).map(|it| it.key);
        let keys = keys.filter(|it| !copied_keys.contains(it) && !has_mark_name(it));
        let mut verdicts = stream::iter(keys)
            .map(async |key| is_copy(&key).await.map(|it| it.then_some(key)))
            .buffer_unordered(LOOKUPS_MAX);
        while let Some(verdict) = verdicts.try_next().await? {
            kept_count += u64::from(verdict.is_none());
            copies.extend(verdict);
        }
    }
    if kept_count != 0 && since < source.oldest_revision(&record_key(prefix, source.id())).await? {
        warn(format!(
            "kept {} that only the destination has. The source's history is too short to tell which were \
             deleted while no mirror ran; --delete deletes them all",
            count_with_noun(kept_count, "key")
        ));
    }
    Ok(copies)
}
