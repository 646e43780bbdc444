//! What a cluster takes from others. It knows them only by addresses and names, and another store may have
//! got both. So a request says which store it comes from, and a map must not take slots away unless it
//! is known to come from this store.

use carp::{ClusterName, Epoch, MapRefused, Ownership, ShardMap, Slot};
use easy_ext::ext;
use kv_api::failure::Failure;
use kv_api::store_id::{Sender, StoreId};

use super::steps::{ClientAccess, Finding};
use crate::admin::map_change::map_refused_failure;
use crate::request::Request;
use crate::shard_messages::ShardRequest;
use crate::store::Store;
use crate::store::map_order::{MapOrder, Role};
use crate::store::shared::SharedStore;
use crate::store::store_id::StoreIdOf;

pub use crate::store::rights::REVISION_BUMP;

/// What a node knows of its own cluster when another one asks.
#[derive(Clone, Copy, Debug)]
pub struct Receiver<'a> {
    /// Its name, if it has one.
    pub name: Option<&'a ClusterName>,
    /// See [`check_speaking`](super::verdict::Verdict::check_speaking).
    pub speaks: bool,
    /// Whether the map of the sender has another id for the member that it means.
    pub is_mistaken: bool,
}

/// What becomes of the request of another cluster.
#[derive(Debug, PartialEq, Eq)]
pub enum Verdict {
    /// It is served.
    Serve,
    /// It is meant for another cluster, and counts as not sent.
    Misdirected,
    /// It gets this answer.
    Refuse(Failure),
}

/// What a cluster makes of a sender.
#[ext(SenderRules)]
pub impl Sender<'_> {
    /// Refuses a sender of another store. The error names both stores.
    fn check(self, store: &SharedStore) -> Result<(), String> {
        let Some(ownership) = store.ownership() else { return Ok(()) };
        let ours = ownership.shard_map().name();
        if let Some(theirs) = self.map_name.filter(|it| *it != ours) {
            return Err(format!(
                "A request is meant for the shard map {theirs:?}, but this cluster has {ours:?}."
            ));
        }
        match self.store_id.zip(StoreId::of(store)) {
            Some((theirs, ours)) if theirs != ours => Err(format!(
                "A request is meant for the store {theirs}, but this cluster belongs to the store {ours}."
            )),
            _ => Ok(()),
        }
    }

    /// Refuses a client that names a store and asks for keys, while this node knows of no store.
    /// A node that is still reading its files would pass [`Sender::check`], and answer once it has read them.
    fn check_client(self, store: Option<&SharedStore>) -> Result<(), String> {
        match self.store_id.filter(|_| store.and_then(StoreId::of).is_none()) {
            Some(theirs) => Err(format!(
                "A request is meant for the store {theirs}, but this node knows of none yet."
            )),
            None => Ok(()),
        }
    }

    /// Whether the verdict needs a store that has applied everything committed. A node that is still
    /// reading its log has no map either.
    fn needs_barrier(request: &Request, store: &SharedStore) -> bool {
        matches!(request, Request::SetMap { .. }) || store.ownership().is_none()
    }

    /// Judges the request of another cluster.
    fn judge(self, request: &Request, store: &SharedStore, receiver: Receiver<'_>) -> Verdict {
        if self.check(store).is_err() {
            return Verdict::Misdirected;
        }
        let ownership = store.ownership();
        let Request::SetMap { cluster, map_json } = request else {
            let shard_request = if let Request::Shard(it) = request { Some(&**it) } else { None };
            let is_served = match (shard_request, ownership) {
                (Some(ShardRequest::Holdings), _) => true,
                // The senders of reports and lists notice by themselves that this cluster has no map.
                (Some(_), None) => true,
                (None, None) => self.map_name.is_none() || matches!(request, Request::List { .. }),
                // A cluster that was replaced learns it from the map of a member that it does not know.
                (Some(ShardRequest::Report { .. }), Some(_)) => receiver.speaks,
                (_, Some(_)) => receiver.speaks && !receiver.is_mistaken,
            };
            return if is_served { Verdict::Serve } else { Verdict::Misdirected };
        };
        let refuse = |why| Verdict::Refuse(map_refused_failure(why));
        if let Some(ours) = receiver.name.filter(|it| *it != cluster) {
            let (ours, theirs) = (ours.clone(), cluster.clone());
            return refuse(MapRefused::WrongClusterName { ours, theirs }.to_string());
        }
        let store = store.view();
        let checked = match MapOrder::decode(map_json, store.level()) {
            Err(error) => Err(error.to_string()),
            Ok(MapOrder::Promise(_) | MapOrder::Take(_, _, Role::Newcomer)) => Ok(()),
            Ok(MapOrder::Resign(_)) => return Verdict::Misdirected,
            Ok(MapOrder::Take(map, ..)) => match store.ownership() {
                Some(_) if !receiver.speaks => return Verdict::Misdirected,
                Some(_) => check_new_map(&store, &map, self.store_id),
                None if owns_slots(&map, cluster) => Err(lost_data(cluster)),
                None => Ok(()),
            },
        };
        checked.map_or_else(refuse, |()| Verdict::Serve)
    }
}

/// Refuses a map that takes slots which this cluster has not released, or gives it slots that it has not
/// imported. Only a new term does that. `source` is the id of the store that the map comes from.
pub(crate) fn check_new_map(
    store: &Store,
    map: &ShardMap,
    source: Option<StoreId>,
) -> Result<(), String> {
    let is_trusted = match (source, store.store_id) {
        (Some(theirs), Some(ours)) if theirs != ours => {
            return Err(format!("it is that of the store {theirs}, and this is the store {ours}"));
        }
        (Some(_), Some(_)) => true,
        _ => map.term() != Epoch(0) && map.term() == store.place.promised,
    };
    let Some(old) = store.ownership().filter(|_| !is_trusted) else { return Ok(()) };
    let Ok(Some(new)) = store.check_map(old.cluster(), map.clone()) else { return Ok(()) };
    let count = map.slot_bits().all_slots().filter(|it| is_unexplained(old, &new, *it)).count();
    if count == 0 {
        return Ok(());
    }
    Err(format!(
        "the map of epoch {} gives {count} slots of {} another owner, although they have not moved, so \
         it may be that of another store. If it is the right one, run kv carp adopt {} --accept-data-loss here",
        map.epoch(),
        old.cluster(),
        map.members()
            .iter()
            .map(|it| &it.id)
            .find(|it| *it != old.cluster())
            .unwrap_or(old.cluster())
    ))
}

fn is_unexplained(old: &Ownership, new: &Ownership, slot: Slot) -> bool {
    let (old_map, new_map) = (old.shard_map(), new.shard_map());
    let old_owner = &old_map.owner(slot).expect("the map has the slot").id;
    // `ShardMap::forget_member` raises the epochs of the lost slots by 2.
    let may_be_lost =
        old_map.slot_epoch(slot).map(|it| it.saturating_add(2)) <= new_map.slot_epoch(slot);
    match [old, new].map(|it| it.slot_state(slot).serves_reads()) {
        [false, true] => !may_be_lost,
        [true, false] if old_owner != old.cluster() && !new.is_member() => false,
        [true, false] => !may_be_lost || new_map.member(old_owner).is_some(),
        _ => false,
    }
}

/// Refuses clusters of which one would be a way around the tokens of another.
pub fn check_access<'a>(
    clusters: impl Iterator<Item = (&'a ClusterName, Option<ClientAccess>)> + Clone,
) -> Result<(), String> {
    let first_with = |access| Some(clusters.clone().find(|it| it.1 == Some(access))?.0);
    match first_with(ClientAccess::Tokens).zip(first_with(ClientAccess::Open)) {
        Some((closed, open)) => Err(format!(
            "cluster {closed} requires tokens, but anybody can reach its keys through {open}: start the \
             nodes of {open} with --auth-file, or with --allow-no-tokens if that is intended"
        )),
        None => Ok(()),
    }
}

/// Refuses a new member that could not take the rights of the store, or would lose its own.
pub fn check_rights(
    store_has_rights: bool,
    name: &ClusterName,
    found: &Finding,
) -> Result<(), String> {
    match (store_has_rights, found.has_rights) {
        (true, false) if let Err(absence) = &found.report => Err(format!(
            "rights are on, so all clusters have to answer, but {name} does not: {}",
            absence.why()
        )),
        (false, true) => Err(format!(
            "cluster {name} has turned rights on, but would get those of the coordinator, which are off: run \
             kv auth enable there, or kv auth disable on {name}"
        )),
        _ => Ok(()),
    }
}

/// Refuses a new member that would lose its quotas.
pub fn check_quotas(
    map: &ShardMap,
    name: &ClusterName,
    has_own_quotas: bool,
) -> Result<(), String> {
    let coordinator = &map.coordinator().id;
    if !has_own_quotas || name == coordinator {
        return Ok(());
    }
    Err(format!(
        "cluster {name} has quotas for prefixes, but would get those of {coordinator} instead: see kv quota list \
         on {name}, set the ones that you need on {coordinator}, and remove them all on {name}"
    ))
}

/// Refuses a first map for an empty `cluster` while another one is silent, which may know that it has lost its data.
pub fn check_answers<'a>(
    cluster: &ClusterName,
    mut members: impl Iterator<Item = (&'a ClusterName, &'a Finding)>,
) -> Result<(), String> {
    members.find(|(name, it)| *name != cluster && it.report.is_err()).map_or(Ok(()), |(name, _)| {
        Err(format!(
            "cluster {name} does not answer, and may know that {cluster} has lost its data. Start {name}. If the \
             store is new, or {name} is lost for good, repeat this with --accept-data-loss (in HTTP, ?accept_data_loss)"
        ))
    })
}

/// What to do about a member that has no map.
pub fn lost_data(cluster: &ClusterName) -> String {
    format!(
        "cluster {cluster} is in the shard map, but has no map itself. If it has lost its data, restore its backup, and \
         run kv carp attach {cluster}=URL. That also takes a backup from before the store was sharded. Or give up its keys \
         with kv carp forget {cluster} --accept-data-loss. If the store is new, give it the map with kv carp apply"
    )
}

/// Whether the map gives that member a slot.
pub fn owns_slots(map: &ShardMap, cluster: &ClusterName) -> bool {
    map.members().iter().zip(map.slot_counts()).any(|(it, count)| it.id == *cluster && 0 < count)
}
