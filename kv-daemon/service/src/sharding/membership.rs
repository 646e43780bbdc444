//! Which Raft cluster a shard map means by a name. From level 11 on, the map has its id, and URLs are only addresses.
//! An older map has only those, so it no longer means a cluster if it has none of that cluster's URLs.

use carp::{ClusterName, Epoch, Ownership, ShardMap};

use super::own_urls::is_among;
use super::steps::{Absence, Finding};
use crate::store::Store;
use crate::store::order_check::excludes;

/// Orders the maps of one store. The epoch of a file is the operator's choice, so the term comes first.
pub(crate) fn version_of(map: &ShardMap) -> (Epoch, Epoch) {
    (map.term(), map.epoch())
}

/// Whether `map` has no id for the member `own`, and none of the URLs at which that knows itself.
pub(crate) fn has_other_urls(map: &ShardMap, own: &Ownership, node_urls: &[String]) -> bool {
    let name = own.cluster();
    map.member(name).zip(own.shard_map().member(name)).is_some_and(|(new, old)| {
        let is_own = |url: &String| is_among(url, old.urls.iter().chain(node_urls));
        map.cluster_id(name).is_none() && !new.urls.is_empty() && !new.urls.iter().any(is_own)
    })
}

/// Whether `map` is newer than that of `own`, and shows that this cluster is not the member.
pub(crate) fn ousts(
    map: &ShardMap,
    own: &Ownership,
    cluster_id: u64,
    node_urls: &[String],
) -> bool {
    version_of(own.shard_map()) < version_of(map)
        && (excludes(map, own, cluster_id) || has_other_urls(map, own, node_urls))
}

/// The newest map of this store in `findings` that [`ousts`] this cluster, unless it has the URLs of its present nodes.
pub(crate) fn ousting_map<'a>(
    store: &Store,
    cluster_id: u64,
    findings: impl IntoIterator<Item = &'a Finding>,
) -> Option<ShardMap> {
    let own = store.ownership()?;
    let map_in = |found: &Finding| {
        let map = found.with_map()?.shard_map().filter(|it| ousts(it, own, cluster_id, &[]))?;
        // Without the id of the store, only that of a member is evidence enough.
        let is_ours = match store.store_id {
            Some(_) => found.store_id == store.store_id,
            None => map.cluster_id(found.name()?).is_some(),
        };
        (is_ours && map.name() == own.shard_map().name()).then_some(map)
    };
    findings.into_iter().filter_map(map_in).max_by_key(version_of)
}

impl Finding {
    /// Disowns a cluster that answers for the member `name` under another id than `ours` has, unless its map is newer.
    #[must_use]
    pub fn checked_by(self, ours: &ShardMap, name: &ClusterName) -> Finding {
        let has_other_id = ours.cluster_id(name).is_some_and(|it| Some(it) != self.cluster_id);
        match self.with_map() {
            Some(it) if has_other_id && it.epoch <= ours.epoch() => {
                Finding::absent(Absence::not_the_member())
            }
            _ => self,
        }
    }

    fn name(&self) -> Option<&ClusterName> {
        Some(&self.with_map()?.cluster)
    }
}
