//! Builds the shard map for a plan (the description of a simulated run) with several clusters. Also
//! reads from a store how far the moves of slots (groups of keys) between clusters have progressed.
//! A cluster has the same name in the map as in the plan.

use bytes::Bytes;
use carp::moves::{ExportState, Import};
use carp::{ClusterName, Member, Ownership, ShardMap, SlotBits, SlotState};
use kv_api::keys::{ListQuery, ListShape};
use kv_api::transaction::routing_key;
use kv_service::store::moves::Cursor;
use kv_service::store::{LeaseCommand, LogCommand, Store};

use crate::plan::{Cluster, Machine, MoveRole, MoveStep, Plan};

/// The first shard map of a plan.
pub(super) fn initial_shard_map(plan: &Plan) -> ShardMap {
    let member_count = plan.clusters - u8::from(plan.moves.last_joins_later);
    let members = plan.clusters().take(member_count.into()).map(|cluster| member(plan, cluster));
    let slot_bits =
        SlotBits::new(plan.moves.slot_bits).expect("a plan has a valid number of slots");
    ShardMap::with_members("simulated", slot_bits, plan.seed & 0xffff, members.collect())
        .expect("the members are valid")
}

pub(super) fn member(plan: &Plan, cluster: Cluster) -> Member {
    let url = |machine: Machine| format!("http://{}", machine.address());
    Member::new(to_cluster_name(cluster), plan.machines_of(cluster).map(url).collect())
}

pub(super) fn to_cluster_name(cluster: Cluster) -> ClusterName {
    ClusterName::new(cluster.to_string()).expect("a cluster's name is a valid member id")
}

pub(super) fn cluster_of(id: &ClusterName) -> Cluster {
    let number = id.as_str().strip_prefix("cluster").and_then(|it| it.parse::<u8>().ok());
    Cluster(number.expect("each member is a cluster of the plan") - 1)
}

/// The id under which a shard map may list this cluster.
pub(super) fn cluster_id_of(own: &Ownership) -> u64 {
    u64::from(cluster_of(own.cluster()).0) + 1
}

/// For each condition and each operation in a client's command, returns the key that determines its
/// slot. `None` stands for a key range that may span several slots.
pub(super) fn routing_keys(command: &LogCommand) -> Vec<Option<Bytes>> {
    match command {
        LogCommand::WithIdempotencyKey { command, .. } => routing_keys(command),
        LogCommand::Transaction(command, _) => {
            let ranges = command.key_ranges();
            ranges.iter().map(|range| routing_key(range).map(Bytes::copy_from_slice)).collect()
        }
        LogCommand::Lease(LeaseCommand::Grant { key, .. } | LeaseCommand::Revoke { key, .. }) => {
            Vec::from_iter((!key.is_empty()).then(|| Some(key.clone())))
        }
        _ => Vec::new(),
    }
}

/// The number of keys that a store holds but hides from clients, such as those of an unfinished
/// import.
pub(super) fn unserved_key_count(store: &Store) -> u64 {
    let count_query = ListQuery { shape: ListShape::Count, ..ListQuery::default() };
    store.key_count() - store.list(&count_query).count
}

/// Looks in `store` for a move that is at `step`, and returns the cluster that has `role` in that
/// move; `None` if there is no such move.
///
/// Up to the step `Ready`, the store's import or export names the other cluster of the move. For
/// later steps, this function takes the recorded owner of a moved slot as the other cluster.
pub(super) fn cluster_in_move(store: &Store, step: MoveStep, role: MoveRole) -> Option<Cluster> {
    let ownership: &Ownership = store.ownership()?;
    let (me, map) = (ownership.cluster(), ownership.shard_map());
    // Each of these closures returns the source and the destination of a matching move.
    let find_import = |is_at_step: &dyn Fn(&Import) -> bool| {
        ownership.import().filter(|it| is_at_step(it)).map(|it| (it.id.from.clone(), me.clone()))
    };
    let find_export = |state| {
        let (id, _) = ownership.open_exports().find(|(_, export)| export.state == state)?;
        Some((id.from, id.to))
    };
    let find_given_away_slot = |state| {
        let slot = map.slot_bits().all_slots().find(|slot| ownership.slot_state(*slot) == state)?;
        Some((me.clone(), ownership.owner(slot).0.id.clone()))
    };
    let has_data = store.import_progress().next != Cursor::default();
    let (source, destination) = match step {
        MoveStep::Begun => find_import(&|_| !has_data),
        MoveStep::Exporting => find_export(ExportState::Exporting),
        MoveStep::Copying => find_import(&|import| has_data && !import.is_ready()),
        MoveStep::Frozen => find_export(ExportState::Frozen),
        MoveStep::Ready => find_import(&Import::is_ready),
        MoveStep::Released => find_given_away_slot(SlotState::Released),
        MoveStep::Activated => {
            Some((map.owner(ownership.unpublished_own_slots().first()?.0)?.id.clone(), me.clone()))
        }
        MoveStep::Dropping => find_given_away_slot(SlotState::Dropping),
    }?;
    Some(cluster_of(match role {
        MoveRole::Source => &source,
        MoveRole::Destination => &destination,
        MoveRole::Coordinator => &map.coordinator().id,
    }))
}

/// Checks that all clusters have the same map, that each serves exactly the slots that the map
/// assigns to it, and that nothing is left of any move. The error says what is left.
pub(super) fn check_moves_ended(stores: &[Store]) -> Result<(), String> {
    let ownerships: Option<Vec<_>> = stores.iter().map(Store::ownership).collect();
    let ownerships = ownerships.ok_or("a cluster has no shard map")?;
    let maps = ownerships.iter().map(|ownership| ownership.shard_map());
    let map = maps.max_by_key(|map| map.epoch()).ok_or("there is no cluster")?;
    for (store, ownership) in stores.iter().zip(&ownerships) {
        let (me, epoch) = (ownership.cluster(), ownership.shard_map().epoch());
        if epoch != map.epoch() {
            return Err(format!("{me} has the map of epoch {epoch}, not {}", map.epoch()));
        }
        for slot in map.slot_bits().all_slots() {
            let target = &map.target(slot).expect("the map has the slot").id;
            let is_settled = match ownership.slot_state(slot) {
                SlotState::Serving => target == me && map.owner(slot) == map.target(slot),
                SlotState::Elsewhere => target != me,
                // A cluster that was removed from the map stays in the state `Dropping` forever, so
                // that is accepted. The check below ensures that such a cluster has no keys.
                SlotState::Dropping => !ownership.is_member(),
                _ => false,
            };
            if !is_settled {
                let (state, totals) = (ownership.slot_state(slot), store.import_totals());
                return Err(format!(
                    "slot {slot} is {state:?} in {me}, and its target is {target}; {me} has the \
                     import {:?} at {:?}, after {totals:?}",
                    ownership.import(),
                    store.import_progress()
                ));
            }
        }
        if 0 < unserved_key_count(store) {
            return Err(format!(
                "{me} has {} keys that it does not serve",
                unserved_key_count(store)
            ));
        }
    }
    Ok(())
}
