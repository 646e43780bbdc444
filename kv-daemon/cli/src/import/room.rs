//! Adds up what a dry run would take of the quotas. A server can only judge each batch alone.

use std::collections::btree_map::{BTreeMap, Entry};

use carp::{ClusterName, ShardMap};
use kv_client::Error;
use kv_client::internal::history::usage;
use kv_service::internal::quota_charges;

use super::preview::Change;
use crate::du::format_size;
use crate::exit::CliError;
use crate::output::escaped;
use crate::rights::quota;
use crate::session::Session;

/// The quotas of each cluster, as they would be after the changes so far.
#[derive(Default)]
pub struct Room(BTreeMap<Option<ClusterName>, Vec<Quota>>);

struct Quota {
    name: String,
    /// `None` for a quota of the whole cluster.
    prefix: Option<Vec<u8>>,
    /// Which of the `quota_charges` it counts.
    measure: usize,
    used: u64,
    limit: u64,
}

impl Room {
    /// `is_nested` says that each change has a transaction of its own within the batch.
    pub async fn take(
        &mut self,
        session: &Session,
        map: Option<&ShardMap>,
        changes: &[Change],
        is_nested: bool,
    ) -> Result<(), CliError> {
        let mut groups = BTreeMap::<Option<ClusterName>, Vec<&Change>>::new();
        for change in changes {
            let owner = map.and_then(|map| map.owner(map.slot(&change.0)));
            groups.entry(owner.map(|it| it.id.clone())).or_default().push(change);
        }
        for (cluster, changes) in groups {
            let quotas = match self.0.entry(cluster.clone()) {
                Entry::Occupied(entry) => entry.into_mut(),
                Entry::Vacant(entry) => {
                    entry.insert(read_quotas(session, cluster.as_ref(), &changes[0].0).await?)
                }
            };
            for quota in quotas {
                if !quota.take(&changes, is_nested) {
                    let place = cluster.map_or(String::new(), |it| format!(" in cluster {it}"));
                    let (name, limit) = (&quota.name, format_size(quota.limit));
                    return Err(CliError::other(format!(
                        "the next keys do not fit into {name}{place}, which is {limit}"
                    )));
                }
            }
        }
        Ok(())
    }
}

impl Quota {
    /// Returns whether the changes fit.
    fn take(&mut self, changes: &[&Change], is_nested: bool) -> bool {
        let prefix = self.prefix.as_deref().unwrap_or_default();
        let (mut added, mut freed, mut freed_later) = (0, 0, 0);
        for (key, value, present) in changes.iter().copied().filter(|it| it.0.starts_with(prefix)) {
            let charge = |length: usize| quota_charges(key, length)[self.measure];
            let new = value.as_ref().map_or(0, |it| charge(it.len()));
            let old = present.as_ref().map_or(0, |it| charge(it.value_bytes as usize));
            // A server does not count on a write that may not happen.
            if is_nested && new <= old {
                freed_later += old - new;
            } else {
                (added, freed) = (added + new, freed + old);
            }
        }
        // A cluster needs room for the new values beside the old ones.
        let peak = self.used + added;
        self.used = peak.saturating_sub(freed + freed_later);
        added <= freed
            || if self.prefix.is_some() { peak - freed <= self.limit } else { peak < self.limit }
    }
}

/// `key` is one that the user may read.
async fn read_quotas(
    session: &Session,
    cluster: Option<&ClusterName>,
    key: &[u8],
) -> Result<Vec<Quota>, Error> {
    // Old servers do not tell, nor does any tell a user who has only single keys.
    let of_cluster = match usage(&session.client, cluster, (key, b'/'), None).await {
        Err(Error::InvalidRequest(_) | Error::Denied(_)) => Vec::new(),
        result => result?.quotas,
    };
    // With a disk quota, the first one counts only memory.
    let measures = usize::from(1 < of_cluster.len())..3;
    let of_cluster = of_cluster.into_iter().zip(measures).map(|(it, measure)| Quota {
        name: it.flag,
        prefix: None,
        measure,
        used: it.used,
        limit: it.limit,
    });
    let of_prefixes = quota::of_folder(session, cluster, b"").await?;
    let of_prefixes = of_prefixes.into_iter().filter(|it| it.enforced).map(|it| {
        let prefix = it.prefix.decode().unwrap_or_default().to_vec();
        let name = format!("the quota of `{}`", escaped(&prefix));
        Quota { name, prefix: Some(prefix), measure: 0, used: it.used, limit: it.limit }
    });
    Ok(of_prefixes.chain(of_cluster).collect())
}
