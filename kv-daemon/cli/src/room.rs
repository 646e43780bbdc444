//! Adds up what many changes would take of the quotas of each cluster. A server can only judge each batch alone.

use std::collections::btree_map::{BTreeMap, Entry};

use carp::{ClusterName, ShardMap};
use kv_client::internal::history::usage;
use kv_client::internal::rights;
use kv_client::{Client, Error, KeyRange};
use kv_service::call::room::{Effect, Limit, order};

use crate::batch::{self, BATCH_BYTES_MAX, BATCH_KEYS_MAX, write_if};
use crate::du::format_size;
use crate::output::escaped;

/// The quotas of each cluster, as they would be after the changes so far.
#[derive(Default)]
pub struct Room(BTreeMap<Option<ClusterName>, Quotas>);

#[derive(Clone)]
struct Quotas {
    limits: Vec<Limit>,
    /// One for each limit, with its size.
    names: Vec<String>,
}

/// The error names the quota that is too small.
pub type Fitting<T> = Result<T, String>;

/// Whether a server has refused a write for a quota.
pub fn is_refusal(error: &Error) -> bool {
    matches!(error, Error::NotApplied(problem) if problem.kind == "quota")
}

/// Fails if a cluster would refuse one of the new values for its size, and changes no key. Only a write shows
/// that limit to every user, so the client must not wait for room.
pub async fn check_sizes(
    client: &Client,
    map: Option<&ShardMap>,
    effects: &[Effect],
) -> Result<(), Error> {
    for indexes in group_by_owner(map, effects).into_values() {
        let sizes = indexes.into_iter().filter_map(|it| Some((effects[it].new?.value_bytes, it)));
        let Some((length, index)) = sizes.max() else { continue };
        let key = &effects[index].key;
        let put = write_if(Vec::new(), key.clone(), Some(vec![0; length].into()));
        match batch::rehearse(client, &mut map.cloned(), vec![(key.clone(), put)]).await {
            // A server checks the size before the quota.
            Err(error) if !is_refusal(&error) => return Err(error),
            _ => {}
        }
    }
    Ok(())
}

impl Room {
    /// Counts a batch, unless it does not fit. `is_nested` says that each change has a transaction of its own.
    pub async fn take(
        &mut self,
        client: &Client,
        map: Option<&ShardMap>,
        effects: &[Effect],
        is_nested: bool,
    ) -> Result<Fitting<()>, Error> {
        let mut after = Vec::new();
        for (cluster, indexes) in group_by_owner(map, effects) {
            let mut quotas = self.of(client, &cluster, &effects[indexes[0]].key).await?.clone();
            let effects = || indexes.iter().map(|it| &effects[*it]);
            let is_exceeded = |it: &mut Limit| !take(it, effects(), is_nested);
            if let Some(number) = quotas.limits.iter_mut().position(is_exceeded) {
                return Ok(Err(quotas.names.swap_remove(number)));
            }
            after.push((cluster, quotas));
        }
        self.0.extend(after);
        Ok(Ok(()))
    }

    /// Batches of indexes into `effects`, in an [`order`] in which each fits. Counts none of them.
    pub async fn order(
        &mut self,
        client: &Client,
        map: Option<&ShardMap>,
        effects: &[Effect],
    ) -> Result<Fitting<Vec<Vec<usize>>>, Error> {
        let mut all = Vec::new();
        for (cluster, indexes) in group_by_owner(map, effects) {
            let own = Vec::from_iter(indexes.iter().map(|it| effects[*it].clone()));
            let quotas = self.of(client, &cluster, &own[0].key).await?;
            match order(&quotas.limits, &own, (BATCH_KEYS_MAX, BATCH_BYTES_MAX)) {
                Ok(mut batches) => {
                    batches.iter_mut().flatten().for_each(|it| *it = indexes[*it]);
                    all.append(&mut batches);
                }
                Err(number) => return Ok(Err(quotas.names[number].clone())),
            }
        }
        Ok(Ok(all))
    }

    /// `key` is one that the user may read.
    async fn of(
        &mut self,
        client: &Client,
        cluster: &Option<ClusterName>,
        key: &[u8],
    ) -> Result<&Quotas, Error> {
        Ok(match self.0.entry(cluster.clone()) {
            Entry::Occupied(entry) => entry.into_mut(),
            Entry::Vacant(entry) => entry.insert(read_quotas(client, cluster.as_ref(), key).await?),
        })
    }
}

/// Returns whether the changes fit.
fn take<'a>(quota: &mut Limit, effects: impl Iterator<Item = &'a Effect>, is_nested: bool) -> bool {
    let prefix = quota.prefix.as_deref().unwrap_or_default();
    let (mut added, mut freed, mut freed_later) = (0, 0, 0);
    for Effect { key, old, new } in effects.filter(|it| it.key.starts_with(prefix)) {
        let (old, new) = (quota.charge(key, *old), quota.charge(key, *new));
        // A server does not count on a write that may not happen.
        if is_nested && new <= old {
            freed_later += old - new;
        } else {
            (added, freed) = (added + new, freed + old);
        }
    }
    // A cluster needs room for the new values beside the old ones.
    let peak = quota.used + added;
    quota.used = peak.saturating_sub(freed + freed_later);
    added <= freed
        || if quota.prefix.is_some() { peak - freed <= quota.limit } else { peak < quota.limit }
}

fn group_by_owner(
    map: Option<&ShardMap>,
    effects: &[Effect],
) -> BTreeMap<Option<ClusterName>, Vec<usize>> {
    let mut groups = BTreeMap::<_, Vec<_>>::new();
    for (index, effect) in effects.iter().enumerate() {
        let owner = map.and_then(|map| map.owner(map.slot(&effect.key)));
        groups.entry(owner.map(|it| it.id.clone())).or_default().push(index);
    }
    groups
}

async fn read_quotas(
    client: &Client,
    cluster: Option<&ClusterName>,
    key: &[u8],
) -> Result<Quotas, Error> {
    // A server does not tell a user who has only single keys.
    let of_cluster = match usage(client, cluster, (&KeyRange::with_prefix(key), b'/'), None).await {
        Err(Error::Denied(_)) => Vec::new(),
        result => result?.quotas,
    };
    let (mut limits, mut names) = (Vec::new(), Vec::new());
    for it in rights::quotas(client, cluster, b"").await? {
        let prefix = it.prefix.decode().unwrap_or_default();
        names.push(format!("the quota of `{}`", escaped(&prefix)));
        limits.push(Limit::of_prefix(prefix, it.used, it.limit, it.key_overhead));
    }
    let usages = Vec::from_iter(of_cluster.iter().map(|it| (it.used, it.limit)));
    limits.extend(Limit::of_cluster(&usages, of_cluster.first().map_or(0, |it| it.key_overhead)));
    names.extend(of_cluster.into_iter().map(|it| it.flag));
    let place = cluster.map_or(String::new(), |it| format!(" in cluster {it}"));
    for (name, it) in names.iter_mut().zip(&limits) {
        *name += &format!("{place}, which is {}", format_size(it.limit));
    }
    Ok(Quotas { limits, names })
}
