//! The shard map of a plan with several clusters, and functions that read the progress of slot
//! moves from a store. A cluster's name in the map is its name in the plan.

use bytes::Bytes;
use carp::moves::{ExportState, Import};
use carp::{Member, MemberId, Ownership, ShardMap, SlotBits, SlotState};
use kv_service::request::{ListQuery, ListShape};
use kv_service::store::command::routing_key;
use kv_service::store::moves::Cursor;
use kv_service::store::{LeaseCommand, LogCommand, Store};

use crate::plan::{Cluster, Machine, MoveRole, MoveStep, Plan};

/// The first shard map of a plan.
pub(super) fn shard_map(plan: &Plan) -> ShardMap {
    let count = plan.clusters - u8::from(plan.moves.last_joins_later);
    let members = plan.clusters().take(count.into()).map(|cluster| member(plan, cluster));
    let slots = SlotBits::new(plan.moves.slot_bits).expect("a plan has a valid number of slots");
    ShardMap::with_members("simulated", slots, plan.seed & 0xffff, members.collect())
        .expect("the members are valid")
}

pub(super) fn member(plan: &Plan, cluster: Cluster) -> Member {
    let url = |machine: Machine| format!("http://{}", machine.address());
    Member::new(member_id(cluster), plan.machines_of(cluster).map(url).collect())
}

pub(super) fn member_id(cluster: Cluster) -> MemberId {
    MemberId::new(cluster.to_string()).expect("a cluster's name is a valid member id")
}

pub(super) fn cluster_of(id: &MemberId) -> Cluster {
    let number = id.as_str().strip_prefix("cluster").and_then(|it| it.parse::<u8>().ok());
    Cluster(number.expect("each member is a cluster of the plan") - 1)
}

/// One key for each condition and operation of a client's command: the key that determines its
/// slot. `None` stands for a range that may span several slots.
pub(super) fn routing_keys(command: &LogCommand) -> Vec<Option<Bytes>> {
    match command {
        LogCommand::WithRetryKey { command, .. } => routing_keys(command),
        LogCommand::Transaction(command, _) => {
            let ranges = command.key_ranges();
            ranges.iter().map(|range| routing_key(range).map(Bytes::copy_from_slice)).collect()
        }
        LogCommand::Lease(LeaseCommand::Grant { key, .. } | LeaseCommand::Revoke { key, .. }) => {
            vec![Some(key.clone())]
        }
        _ => Vec::new(),
    }
}

/// The number of keys that a store has, but does not serve.
pub(super) fn unserved_key_count(store: &Store) -> u64 {
    let all = ListQuery { shape: ListShape::Count, ..ListQuery::default() };
    store.key_count() - store.list(&all).count
}

/// The cluster that has `role` in a move at `step`; `None` if the store shows no such move. If the
/// store no longer knows the other side of the move, the result is whichever cluster the store
/// lists as the slot's owner.
pub(super) fn cluster_in_move(store: &Store, step: MoveStep, role: MoveRole) -> Option<Cluster> {
    let ownership: &Ownership = store.ownership()?;
    let (me, map) = (ownership.cluster(), ownership.shard_map());
    // Each of these closures returns the source and the destination of a matching move.
    let import = |is_at: &dyn Fn(&Import) -> bool| {
        ownership.import().filter(|it| is_at(it)).map(|it| (it.id.from.clone(), me.clone()))
    };
    let export = |state| {
        let (id, _) = ownership.open_exports().find(|(_, export)| export.state == state)?;
        Some((id.from, id.to))
    };
    let given_away = |state| {
        let slot = map.slots().all().find(|slot| ownership.slot_state(*slot) == state)?;
        Some((me.clone(), ownership.owner(slot).0.id.clone()))
    };
    let has_data = store.import_progress().next != Cursor::default();
    let (source, destination) = match step {
        MoveStep::Begun => import(&|_| !has_data),
        MoveStep::Exporting => export(ExportState::Exporting),
        MoveStep::Copying => import(&|import| has_data && !import.is_ready()),
        MoveStep::Frozen => export(ExportState::Frozen),
        MoveStep::Ready => import(&Import::is_ready),
        MoveStep::Released => given_away(SlotState::Released),
        MoveStep::Activated => {
            Some((map.owner(ownership.unpublished_own_slots().first()?.0)?.id.clone(), me.clone()))
        }
        MoveStep::Dropping => given_away(SlotState::Dropping),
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
        for slot in map.slots().all() {
            let target = &map.target(slot).expect("the map has the slot").id;
            let is_settled = match ownership.slot_state(slot) {
                SlotState::Serving => target == me && map.owner(slot) == map.target(slot),
                SlotState::Elsewhere => target != me,
                // A cluster that was removed from the map never finishes dropping, so this state is
                // accepted for it. The check below ensures that it has no keys.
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
