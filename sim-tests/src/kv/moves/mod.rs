//! Checks rule I18 (see `rules.rs`) while slots (groups of keys) move between clusters.
//!
//! For each cluster, the checker has a store that applies each entry as soon as the first node has
//! applied it. So these stores have the newest committed states. After each entry:
//!
//! - `events` finds the steps of slot moves that the entry caused. `ledger` checks that these steps
//!   are allowed, and that the cluster serves exactly the slots that it owns.
//! - When a destination activates slots, `contents` compares their keys and leases with what the
//!   source had when it froze them. Each write with a retry key is retried on the source and on the
//!   destination, and has to get the same answer from both.
//! - `speed` checks the speed limit.
//! - A cluster must carry out a write only if the write's slots accept writes. It must refuse or
//!   delay the write only if they do not.
//!
//! `sharding::check_moves_ended` checks that all moves end once the faults are over.

mod contents;
mod events;
mod ledger;
mod speed;

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use carp::moves::{CancelReason, MoveId};
use carp::{Ownership, ShardMap, Slot};
use kv_service::request::{Expiry, LeaseAction, Request};
use kv_service::store::command::{Command, Operation, Reply};
use kv_service::store::moves::MoveCommand;
use kv_service::store::shared::SharedStore;
use kv_service::store::{LeaseCommand, LogCommand, Store};
use raft_core::state_machine::StateMachine;
use raft_core::types::{Index, LogPosition, Term, Time};

use self::contents::{Contents, is_kept_for_retries};
pub use self::events::{MoveEvent, StagedPiece};
use self::ledger::Ledger;
use self::speed::Speed;
use super::app::answers_kept_for;
use super::history::History;
use super::sharding::{cluster_of, routing_keys, shard_map, unserved_key_count};
use crate::observers::marks::{Mark, Marks};
use crate::plan::{Cluster, Plan};
use crate::rules::{CheckResult, Rule, ensure};

pub(super) struct MoveChecker {
    /// The first shard map of the run. All maps of a run have the same slots.
    map: ShardMap,
    ledger: Ledger,
    clusters: Vec<ClusterState>,
    /// The moves whose slots are frozen or released.
    frozen: BTreeMap<MoveId, FrozenSlots>,
    /// The writes with a retry key that were carried out, by that key.
    retryable_writes: BTreeMap<Bytes, RetryableWrite>,
    /// The minimum time for which a store keeps the answers to these writes, even on a fast clock.
    retention_min: Duration,
    /// The coverage marks (rare situations that some run must reach) that this checker has seen.
    pub marks: Marks,
}

#[derive(Default)]
struct ClusterState {
    store: SharedStore,
    speed: Speed,
    /// By lease id: the slot of each lease that the cluster has ever had.
    lease_slots: BTreeMap<u64, Slot>,
    /// The ranges of log entries during which a move may have made requests wait.
    holds: Vec<Hold>,
    /// The term of the entry that began the last import.
    import_term: Term,
}

/// A range of log entries during which some slots were frozen or being imported.
struct Hold {
    id: MoveId,
    slots: Vec<Slot>,
    begin: Index,
    end: Option<Index>,
}

/// The state of a move's source cluster at the moment when it froze the slots.
struct FrozenSlots {
    store: Store,
    contents: Contents,
    lease_slots: BTreeMap<u64, Slot>,
    is_released: bool,
}

/// A write whose answer the store keeps for retries.
struct RetryableWrite {
    command: Bytes,
    /// The slot of its first key.
    slot: Slot,
    cluster: Cluster,
    at: Time,
}

impl MoveChecker {
    pub fn new(plan: &Plan) -> MoveChecker {
        let map = shard_map(plan);
        MoveChecker {
            ledger: Ledger::new(&map),
            map,
            clusters: plan.clusters().map(|_| ClusterState::default()).collect(),
            frozen: BTreeMap::new(),
            retryable_writes: BTreeMap::new(),
            retention_min: answers_kept_for(plan) * 9 / 10,
            marks: Marks::default(),
        }
    }

    /// Checks the entry that was just added to the history, and records its effects in the history.
    pub fn check_last_entry(&mut self, history: &mut History) -> CheckResult {
        let entry = history.log().last().expect("an entry was just added").clone();
        let (cluster, now) = (entry.at.cluster, entry.applied.time);
        let at = LogPosition::new(entry.at.index, entry.term);
        // `white_box.rs` reports a command that cannot be decoded.
        let Ok(command) = LogCommand::decode(&entry.command) else { return Ok(()) };
        let store = &mut self.clusters[usize::from(cluster.0)].store;
        if !matches!(command, LogCommand::SetMap(_) | LogCommand::Move(_)) {
            let leases = store.view().lease_count();
            let reply = store.apply(at, &entry.command);
            let has_more_leases = leases < store.view().lease_count();
            let keys = routing_keys(&command);
            let Some(first) = keys.iter().flatten().next() else { return Ok(()) };
            let slot = self.map.slot(first);
            if let (Reply::Granted { id, .. }, true) = (&reply, has_more_leases) {
                self.clusters[usize::from(cluster.0)].lease_slots.insert(*id, slot);
            }
            if let LogCommand::WithRetryKey { retry_key, .. } = &command {
                if let Some(write) = self.retryable_writes.get(retry_key) {
                    if write.cluster != cluster && is_kept_for_retries(&reply) {
                        self.marks.hit(Mark::MovedAnswerFound);
                    }
                    // `white_box.rs` checks that the write is not carried out again.
                    return Ok(());
                }
                if is_kept_for_retries(&reply) {
                    let write = RetryableWrite { command: entry.command, slot, cluster, at: now };
                    self.retryable_writes.insert(retry_key.clone(), write);
                    history.note_carried_out(retry_key, cluster);
                }
            }
            return self.check_write(cluster, &command, &keys, &reply);
        }
        let before = store.view();
        store.apply(at, &entry.command);
        let after = store.view();
        let events = events::events(&before, &command, &after);
        if events.is_empty()
            && matches!(&command, LogCommand::Move(it) if matches!(**it, MoveCommand::Stage(..)))
        {
            self.marks.hit(Mark::MovePieceIgnored);
        }
        for event in &events {
            self.record_marks(cluster, at.term, before.ownership().map(|it| &**it), event);
            self.ledger.record(cluster, event)?;
            self.track_event(now, cluster, at, event)?;
        }
        history.note_moves(events);
        self.check_slots(cluster, &after)
    }

    /// Notes that a node has restored this store from a snapshot.
    pub fn record_restore(&mut self, store: &SharedStore) {
        let is_moving = |it: &Ownership| it.import().is_some() || 0 < it.open_exports().count();
        if store.ownership().as_deref().is_some_and(is_moving) {
            self.marks.hit(Mark::RestoredDuringMove);
        }
    }

    /// Checks that a request had a reason to wait for a move: one of its slots must have been
    /// moving at some point between the entries `since` and `until`.
    pub fn check_wait_reason(
        &self,
        cluster: Cluster,
        request: &Request,
        since: Index,
        until: Index,
    ) -> CheckResult {
        let (keys, uses_lease) = match request {
            Request::Transaction { command, .. } => {
                let command = LogCommand::decode(command).expect("the request was validated");
                (routing_keys(&command), uses_lease(&command))
            }
            Request::Lease { action: LeaseAction::Revoke { .. }, .. } => (Vec::new(), true),
            _ => (vec![request.key().cloned()], false),
        };
        let slots: Vec<Slot> = keys.iter().flatten().map(|key| self.map.slot(key)).collect();
        let is_reason = |hold: &Hold| {
            (hold.begin <= until && hold.end.is_none_or(|end| since <= end))
                && (uses_lease || slots.iter().any(|slot| hold.slots.contains(slot)))
        };
        let holds = &self.clusters[usize::from(cluster.0)].holds;
        ensure(holds.iter().rev().any(is_reason), Rule::I18, || {
            format!("{cluster} delays {request:?} at {until}, but its slots are not moving")
        })
    }

    /// Checks a client's command. Carrying it out is allowed only if all its slots accept writes in
    /// this cluster. Refusing it with `WrongCluster` is allowed only if one of them does not.
    fn check_write(
        &mut self,
        cluster: Cluster,
        command: &LogCommand,
        keys: &[Option<Bytes>],
        reply: &Reply,
    ) -> CheckResult {
        let accepts = |key: &Bytes| self.ledger.access(cluster, self.map.slot(key)).1;
        let is_accepted = keys.iter().flatten().all(accepts);
        ensure(is_accepted || !is_kept_for_retries(reply), Rule::I18, || {
            format!("{cluster} carries out {command:?} in a slot that is frozen or owned elsewhere")
        })?;
        if !matches!(reply, Reply::WrongCluster(_)) {
            return Ok(());
        }
        if !is_accepted {
            self.marks.hit(Mark::WriteOvertakenByMove);
        }
        // A refusal is also allowed if the command's lease is frozen, even if its keys are not.
        let is_frozen = |(id, it): (&MoveId, &FrozenSlots)| {
            cluster_of(&id.from) == cluster && !it.is_released && !it.contents.leases.is_empty()
        };
        let is_lease_frozen = uses_lease(command) && self.frozen.iter().any(is_frozen);
        ensure(!is_accepted || is_lease_frozen || keys.contains(&None), Rule::I18, || {
            format!("{cluster} refuses {command:?}, but its slots are not moving: {reply:?}")
        })
    }

    /// Checks the state of each slot in a cluster. Also checks that the cluster keeps released keys
    /// until the destination serves them.
    fn check_slots(&mut self, cluster: Cluster, store: &Store) -> CheckResult {
        let Some(ownership) = store.ownership() else { return Ok(()) };
        for slot in self.map.slots().all() {
            let state = (ownership.slot_state(slot), ownership.owner(slot).1);
            self.ledger.check_slot(cluster, slot, state)?;
        }
        let released = self.frozen.iter().filter(|(_, it)| it.is_released);
        let released = released.filter(|(id, _)| cluster_of(&id.from) == cluster);
        let keys: u64 = released.map(|(_, it)| it.contents.key_count()).sum();
        ensure(keys == 0 || keys <= unserved_key_count(store), Rule::I18, || {
            format!("{cluster} has dropped keys that the destination does not serve yet")
        })
    }

    /// Updates this checker after an event that the ledger has allowed, and runs the checks that
    /// the ledger does not cover.
    fn track_event(
        &mut self,
        now: Time,
        cluster: Cluster,
        at: LogPosition,
        event: &MoveEvent,
    ) -> CheckResult {
        let state = &mut self.clusters[usize::from(cluster.0)];
        let hold = |id: &MoveId, slots: &[Slot]| Hold {
            id: id.clone(),
            slots: slots.to_vec(),
            begin: at.index,
            end: None,
        };
        if let MoveEvent::Released(id)
        | MoveEvent::Cancelled(id, _)
        | MoveEvent::Activated(id)
        | MoveEvent::Discarded(id, _) = event
            && let Some(hold) = state.holds.iter_mut().rfind(|hold| hold.id == *id)
        {
            hold.end.get_or_insert(at.index);
        }
        match event {
            MoveEvent::MapSet(map) => state.speed.set_limit(map.pace().limit_bytes_per_s),
            MoveEvent::ImportBegun(id, slots) => {
                state.holds.push(hold(id, slots));
                state.import_term = at.term;
            }
            MoveEvent::Staged(_, piece) => {
                state.speed.check_piece(now, at.term, piece)?;
                if !piece.next.is_past_first_pass() && state.speed.must_wait(now) {
                    self.marks.hit(Mark::MoveSlowedDown);
                }
            }
            MoveEvent::Frozen(id) => {
                let slots = self.ledger.slots_of(id);
                state.holds.push(hold(id, slots));
                let (store, contents) = (state.store.view(), state.contents(&self.map, slots));
                let lease_slots = state.lease_slots.clone();
                let frozen = FrozenSlots { store, contents, lease_slots, is_released: false };
                self.frozen.insert(id.clone(), frozen);
            }
            MoveEvent::Released(id) => {
                self.frozen.get_mut(id).expect("the ledger has seen the freeze").is_released = true;
            }
            MoveEvent::Cancelled(id, _) => drop(self.frozen.remove(id)),
            MoveEvent::Activated(id) => return self.check_arrival(now, id),
            MoveEvent::ExportBegun(..) | MoveEvent::Ready(_) | MoveEvent::Discarded(..) => {}
        }
        Ok(())
    }

    /// Checks that a move's destination, just after activation, has what the source had when it
    /// froze the slots.
    fn check_arrival(&mut self, now: Time, id: &MoveId) -> CheckResult {
        let mut source = self.frozen.remove(id).expect("the ledger has seen the release");
        let to = cluster_of(&id.to);
        let slots = self.ledger.slots_of(id);
        for lease in source.contents.leases.keys() {
            let slot = source.lease_slots[lease];
            self.clusters[usize::from(to.0)].lease_slots.insert(*lease, slot);
            self.marks.hit(Mark::LeaseMoved);
        }
        let destination = &self.clusters[usize::from(to.0)];
        source.contents.check_arrival(&destination.contents(&self.map, slots))?;

        let mut store = destination.store.view();
        let is_retryable =
            |it: &&RetryableWrite| now < it.at + self.retention_min && slots.contains(&it.slot);
        for RetryableWrite { command, .. } in self.retryable_writes.values().filter(is_retryable) {
            let (at_source, at_destination) = (source.store.apply(command), store.apply(command));
            ensure(
                is_kept_for_retries(&at_source) && at_source == at_destination,
                Rule::I18,
                || {
                    let command = LogCommand::decode(command);
                    format!(
                        "{id}: a retry of {command:?} gets {at_source:?} at the frozen source, and \
                     {at_destination:?} at the destination"
                    )
                },
            )?;
        }
        Ok(())
    }

    /// Records the coverage marks (rare situations) that `event` hits. `before` is the ownership
    /// before the entry.
    fn record_marks(
        &mut self,
        cluster: Cluster,
        term: Term,
        before: Option<&Ownership>,
        event: &MoveEvent,
    ) {
        let mut hit = |mark, has_occurred: bool| {
            if has_occurred {
                self.marks.hit(mark);
            }
        };
        match event {
            MoveEvent::MapSet(new) => {
                let Some(old) = before.map(Ownership::shard_map) else { return };
                hit(Mark::ClusterAdded, old.members().len() < new.members().len());
                hit(Mark::ClusterRemoved, new.members().len() < old.members().len());
                hit(Mark::CoordinatorChanged, old.coordinator().id != new.coordinator().id);
            }
            MoveEvent::Staged(_, piece) => {
                hit(
                    Mark::ChangedWhileCopied,
                    piece.from.is_past_first_pass() && 0 < piece.key_count,
                );
            }
            MoveEvent::Cancelled(id, reason) => {
                let was_open = !self.ledger.slots_of(id).is_empty();
                hit(Mark::MoveCancelledByMap, was_open && *reason == CancelReason::NotPlanned);
                hit(Mark::FrozenTooLong, *reason == CancelReason::FrozenTooLong);
                hit(Mark::MoveCancelledByLease, matches!(reason, CancelReason::Lease(_)));
            }
            MoveEvent::Discarded(id, _) => {
                hit(Mark::ReadyImportDiscarded, self.ledger.is_ready(id))
            }
            MoveEvent::Activated(id) => {
                let was_first_owner =
                    |slot: &Slot| self.map.owner(*slot).is_some_and(|it| it.id == id.to);
                let import_term = self.clusters[usize::from(cluster.0)].import_term;
                hit(Mark::SlotsMoved, true);
                hit(Mark::SlotMovedBack, self.ledger.slots_of(id).iter().any(was_first_owner));
                hit(Mark::MoveOutlivedLeader, import_term != term);
            }
            _ => {}
        }
    }
}

impl ClusterState {
    fn contents(&self, map: &ShardMap, slots: &[Slot]) -> Contents {
        let leases = self.lease_slots.iter().filter(|(_, slot)| slots.contains(slot));
        Contents::of(&self.store, |key| slots.contains(&map.slot(key)), leases.map(|(id, _)| *id))
    }
}

/// Whether a command changes a lease that it names by its id.
fn uses_lease(command: &LogCommand) -> bool {
    match command {
        LogCommand::WithRetryKey { command, .. } => uses_lease(command),
        LogCommand::Transaction(Command { then, .. }, _) => then
            .iter()
            .any(|it| matches!(it, Operation::Expire { expiry: Expiry::WithLease { .. }, .. })),
        command => matches!(command, LogCommand::Lease(LeaseCommand::Revoke { .. })),
    }
}
