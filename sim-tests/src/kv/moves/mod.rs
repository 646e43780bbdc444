//! Checks that slots (groups of keys) move correctly from one cluster (the source) to another (the
//! destination). This is rule I18 in `rules.rs`. `carp::moves` explains the steps of a move.
//!
//! The checker keeps a store of its own for each cluster, and applies each entry to that store as
//! soon as any node has applied it. So these stores have the newest committed states. After each
//! entry:
//!
//! - `events.rs` finds the steps of slot moves that the entry caused. `ownership_tracker.rs` checks
//!   that these steps are allowed, and that the cluster serves exactly the slots that it owns.
//! - When a destination activates (starts to serve) slots, `contents.rs` compares their keys and
//!   leases with what the source had when it froze the slots (stopped writes to them). The checker
//!   also repeats each write that has an idempotency key on the source and on the
//!   destination. Both must give the same answer.
//! - `backups.rs` takes a step of a backup of all clusters.
//! - `speed.rs` checks that the destination obeys the speed limit for copying.
//! - A slot is *writable* in a cluster if the cluster serves the slot and has not frozen it. A
//!   cluster may carry out a write only if every key of the write is in a writable slot. It may
//!   refuse or delay a write because of a move only if some key is in a slot that is not writable.
//!   `check_write` and `check_wait_reason` make exceptions for leases and ranges.
//!
//! `sharding::check_moves_ended` checks that all moves end once the faults are over.

pub(super) mod backups;
mod contents;
mod events;
mod ownership_tracker;
mod speed;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use carp::moves::{CancelReason, MoveId};
use carp::{Ownership, ShardMap, Slot};
use kv_api::keys::Expiry;
use kv_api::transaction::{Command, Operation};
use kv_service::request::{LeaseAction, Request};
use kv_service::store::command::Reply;
use kv_service::store::control::Control;
use kv_service::store::files::FileCommand;
use kv_service::store::level::decode_raise;
use kv_service::store::moves::{ImportError, MoveCommand};
use kv_service::store::shared::SharedStore;
use kv_service::store::{LeaseCommand, LogCommand, Store};
use raft_core::state_machine::StateMachine;
use raft_core::types::{Index, LogPosition, Term, Time};

use self::backups::BackupChecker;
use self::contents::{Contents, loaded, was_carried_out};
use self::ownership_tracker::OwnershipTracker;
use self::speed::SpeedChecker;
use super::app::answer_retention;
use super::history::History;
use super::random_transactions::all_operations;
use super::sharding::{cluster_of, initial_shard_map, routing_keys, unserved_key_count};
use crate::observers::marks::{CoverageMark, CoverageMarks};
use crate::plan::{Cluster, Plan};
use crate::rules::{CheckResult, Rule, ensure};

pub use self::events::{ImportedPiece, MoveEvent};

pub(super) struct MoveChecker {
    /// The first shard map of the run. All maps of a run have the same slots.
    initial_map: ShardMap,
    tracker: OwnershipTracker,
    backups: BackupChecker,
    clusters: Vec<ClusterState>,
    /// The moves whose slots the source has frozen, and perhaps already released (given up).
    frozen_moves: BTreeMap<MoveId, FrozenSlots>,
    /// The moves of which only one side keeps values in files.
    mixed_moves: BTreeSet<MoveId>,
    /// The writes with an idempotency key that were carried out, by that key.
    retryable_writes: BTreeMap<Bytes, RetryableWrite>,
    /// A store keeps the answers to `retryable_writes` for at least this long, even if its clock
    /// runs fast.
    answer_retention_min: Duration,
    /// The coverage marks (rare situations that some run must reach) that this checker has seen.
    pub marks: CoverageMarks,
}

#[derive(Default)]
struct ClusterState {
    store: SharedStore,
    speed_checker: SpeedChecker,
    /// Maps the id of each lease that the cluster has ever had to the lease's slot.
    lease_slots: BTreeMap<u64, Slot>,
    /// The ranges of log entries during which requests may have had to wait for a move.
    blocking_periods: Vec<BlockingPeriod>,
    /// The last entry that was applied during a pause, or began one.
    last_paused_entry: Option<Index>,
    /// The term of the entry that began the last import.
    import_term: Term,
}

/// A range of log entries during which some slots were frozen or being imported.
struct BlockingPeriod {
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
    applied_at: Time,
}

impl MoveChecker {
    pub fn new(plan: &Plan) -> MoveChecker {
        let initial_map = initial_shard_map(plan);
        MoveChecker {
            tracker: OwnershipTracker::new(&initial_map),
            backups: BackupChecker::default(),
            initial_map,
            clusters: plan.clusters().map(|_| ClusterState::default()).collect(),
            frozen_moves: BTreeMap::new(),
            mixed_moves: BTreeSet::new(),
            retryable_writes: BTreeMap::new(),
            answer_retention_min: answer_retention(plan) * 9 / 10,
            marks: CoverageMarks::default(),
        }
    }

    /// Applies an entry that the history leaves out.
    pub fn apply_unnoticed(&mut self, cluster: Cluster, at: LogPosition, logged: &Bytes) {
        self.clusters[usize::from(cluster.0)].store.apply(at, logged);
    }

    /// Checks the entry that was just added to the history, and records its effects in the history.
    /// `logged` is its command as the log has it.
    pub fn check_last_entry(&mut self, history: &mut History, logged: &Bytes) -> CheckResult {
        let at = history.log().last().expect("an entry was just added").log_index;
        let cluster = usize::from(at.cluster.0);
        let pause_before = self.clusters[cluster].store.paused_at();
        self.apply_last_entry(history, logged)?;
        let has_paused = self.clusters[cluster].store.paused_at() == Some(at.index);
        if has_paused || pause_before.is_some() {
            self.clusters[cluster].last_paused_entry = Some(at.index);
        }
        let stores = Vec::from_iter(self.clusters.iter().map(|it| &it.store));
        self.backups.step(&stores, has_paused.then_some(cluster), &mut self.marks)
    }

    fn apply_last_entry(&mut self, history: &mut History, logged: &Bytes) -> CheckResult {
        let entry = history.log().last().expect("an entry was just added").clone();
        let (cluster, now) = (entry.log_index.cluster, entry.first_applied_at.time);
        let position = LogPosition::new(entry.log_index.index, entry.term);
        let store = &mut self.clusters[usize::from(cluster.0)].store;
        // `backups.rs` and `white_box.rs` check that nothing changes during a pause.
        if decode_raise(&entry.command).is_some()
            || Control::decode(&entry.command).is_some()
            || store.paused_at().is_some()
        {
            store.apply(position, logged);
            return Ok(());
        }
        // `white_box.rs` reports a command that cannot be decoded.
        let Ok(command) = LogCommand::decode(&entry.command) else { return Ok(()) };
        if !matches!(command, LogCommand::SetMap(_) | LogCommand::Move(_)) {
            let lease_count_before = store.view().lease_count();
            let reply = store.apply(position, logged);
            let has_added_lease = lease_count_before < store.view().lease_count();
            let keys = routing_keys(&command);
            let Some(first_key) = keys.iter().flatten().next() else {
                if let (Reply::Granted { id, .. }, true) = (&reply, has_added_lease) {
                    self.clusters[usize::from(cluster.0)].lease_slots.remove(id);
                }
                return Ok(());
            };
            let slot = self.initial_map.slot(first_key);
            if let (Reply::Granted { id, .. }, true) = (&reply, has_added_lease) {
                self.clusters[usize::from(cluster.0)].lease_slots.insert(*id, slot);
            }
            if let LogCommand::WithIdempotencyKey { idempotency_key, .. } = &command {
                if let Some(write) = self.retryable_writes.get(idempotency_key) {
                    if write.cluster != cluster && was_carried_out(&reply) {
                        self.marks.hit(CoverageMark::SavedAnswerFoundAfterMove);
                    }
                    // `white_box.rs` checks that the write is not carried out again.
                    return Ok(());
                }
                if was_carried_out(&reply) {
                    let write =
                        RetryableWrite { command: entry.command, slot, cluster, applied_at: now };
                    self.retryable_writes.insert(idempotency_key.clone(), write);
                    history.record_carried_out(idempotency_key, cluster);
                }
            }
            return self.check_write(cluster, &command, &keys, &reply);
        }
        let before = store.view();
        store.apply(position, logged);
        let after = store.view();
        let mut events = events::events_caused_by(&before, &command, &after);
        events.iter_mut().for_each(|event| self.excuse_mixed_layouts(event));
        if events.is_empty()
            && matches!(&command, LogCommand::Move(it) if matches!(**it, MoveCommand::ImportPiece(..)))
        {
            self.marks.hit(CoverageMark::MovePieceIgnored);
        }
        for event in &events {
            self.record_marks(cluster, position.term, before.ownership().map(|it| &**it), event);
            self.tracker.record(cluster, event)?;
            self.track_event(now, cluster, position, event)?;
        }
        history.record_moves(events);
        self.check_slots(cluster, &after)
    }

    /// A cluster with values in files and one without have different digests, so a copy between them
    /// may count as corrupt.
    fn excuse_mixed_layouts(&mut self, event: &mut MoveEvent) {
        let layout_of = |it| self.clusters[usize::from(cluster_of(it).0)].store.layout();
        match event {
            MoveEvent::ExportBegun(id, _) if layout_of(&id.from) != layout_of(&id.to) => {
                self.mixed_moves.insert(id.clone());
            }
            MoveEvent::Discarded(id, error @ Some(ImportError::Corrupt))
                if self.mixed_moves.contains(id) =>
            {
                self.marks.hit(CoverageMark::MoveBetweenLayoutsFailed);
                *error = None;
            }
            _ => {}
        }
    }

    /// Records a coverage mark if `store`, which a node has just restored from a snapshot, is in
    /// the middle of a move.
    pub fn record_restore(&mut self, store: &SharedStore) {
        let is_moving = |it: &Ownership| it.import().is_some() || 0 < it.open_exports().count();
        if store.ownership().as_deref().is_some_and(is_moving) {
            self.marks.hit(CoverageMark::RestoredDuringMove);
        }
    }

    /// Checks that a request had a reason to wait for a move: one of the request's slots must have
    /// been moving at some point between the entries `since` and `until`. For a request that uses a
    /// lease, a move of any slot is reason enough.
    pub fn check_wait_reason(
        &self,
        cluster: Cluster,
        request: &Request,
        since: Index,
        until: Index,
    ) -> CheckResult {
        let (keys, uses_lease) = match request {
            Request::Transaction { command, .. } => {
                let command = LogCommand::Transaction(Command::clone(command), 0);
                (routing_keys(&command), uses_lease(&command))
            }
            Request::Upload { part, .. } if let FileCommand::Finish(finish) = &**part => {
                let command =
                    LogCommand::decode(&finish.command).expect("the request was validated");
                (routing_keys(&command), uses_lease(&command))
            }
            Request::Lease { action: LeaseAction::Revoke { .. }, .. } => (Vec::new(), true),
            _ => (vec![request.key().cloned()], false),
        };
        let slots: Vec<Slot> =
            keys.iter().flatten().map(|key| self.initial_map.slot(key)).collect();
        let explains_wait = |period: &BlockingPeriod| {
            (period.begin <= until && period.end.is_none_or(|end| since <= end))
                && (uses_lease || slots.iter().any(|slot| period.slots.contains(slot)))
        };
        let state = &self.clusters[usize::from(cluster.0)];
        let was_paused = Some(since) <= state.last_paused_entry;
        ensure(
            was_paused || state.blocking_periods.iter().rev().any(explains_wait),
            Rule::I18,
            || format!("{cluster} delays {request:?} at {until}, but its slots are not moving"),
        )
    }

    /// Checks the reply to a client's command. The cluster may carry out the command only if all
    /// `keys` are in writable slots. It may reply `WrongCluster` only if some key is not.
    fn check_write(
        &mut self,
        cluster: Cluster,
        command: &LogCommand,
        keys: &[Option<Bytes>],
        reply: &Reply,
    ) -> CheckResult {
        let is_in_writable_slot =
            |key: &Bytes| self.tracker.read_write_access(cluster, self.initial_map.slot(key)).1;
        let are_all_slots_writable = keys.iter().flatten().all(is_in_writable_slot);
        ensure(are_all_slots_writable || !was_carried_out(reply), Rule::I18, || {
            format!("{cluster} carries out {command:?} in a slot that is frozen or owned elsewhere")
        })?;
        if !matches!(reply, Reply::WrongCluster(_)) {
            return Ok(());
        }
        if !are_all_slots_writable {
            self.marks.hit(CoverageMark::WriteOvertakenByMove);
        }
        // A refusal is also allowed in two more cases: the command's lease may be in a frozen slot,
        // or the command has a range that may span several slots (a `None` in `keys`).
        let has_frozen_leases = |(id, it): (&MoveId, &FrozenSlots)| {
            cluster_of(&id.from) == cluster && !it.is_released && !it.contents.leases.is_empty()
        };
        let is_lease_frozen =
            uses_lease(command) && self.frozen_moves.iter().any(has_frozen_leases);
        ensure(
            !are_all_slots_writable || is_lease_frozen || keys.contains(&None),
            Rule::I18,
            || format!("{cluster} refuses {command:?}, but its slots are not moving: {reply:?}"),
        )
    }

    /// Checks the state of each slot in a cluster.
    ///
    /// Also checks that the cluster does not delete moved keys too early. A source that has
    /// released slots no longer serves their keys. But it must still store those keys until the
    /// destination has activated the slots.
    fn check_slots(&mut self, cluster: Cluster, store: &Store) -> CheckResult {
        let Some(ownership) = store.ownership() else { return Ok(()) };
        for slot in self.initial_map.slot_bits().all_slots() {
            let state = (ownership.slot_state(slot), ownership.owner(slot).1);
            self.tracker.check_slot(cluster, slot, state)?;
        }
        let released = self.frozen_moves.iter().filter(|(_, it)| it.is_released);
        let released = released.filter(|(id, _)| cluster_of(&id.from) == cluster);
        let released_key_count: u64 = released.map(|(_, it)| it.contents.key_count()).sum();
        ensure(
            released_key_count == 0 || released_key_count <= unserved_key_count(store),
            Rule::I18,
            || format!("{cluster} has dropped keys that the destination does not serve yet"),
        )
    }

    /// Updates this checker after an event that `tracker` has accepted, and runs the checks that
    /// `tracker` does not cover.
    fn track_event(
        &mut self,
        now: Time,
        cluster: Cluster,
        position: LogPosition,
        event: &MoveEvent,
    ) -> CheckResult {
        let state = &mut self.clusters[usize::from(cluster.0)];
        let new_period = |id: &MoveId, slots: &[Slot]| BlockingPeriod {
            id: id.clone(),
            slots: slots.to_vec(),
            begin: position.index,
            end: None,
        };
        if let MoveEvent::Released(id)
        | MoveEvent::Cancelled(id, _)
        | MoveEvent::Activated(id)
        | MoveEvent::Discarded(id, _) = event
            && let Some(period) = state.blocking_periods.iter_mut().rfind(|period| period.id == *id)
        {
            period.end.get_or_insert(position.index);
        }
        match event {
            MoveEvent::MapSet(map) => state.speed_checker.set_limit(map.pace().limit_bytes_per_s),
            MoveEvent::ImportBegun(id, slots) => {
                state.blocking_periods.push(new_period(id, slots));
                state.import_term = position.term;
            }
            MoveEvent::PieceImported(_, piece) => {
                state.speed_checker.check_piece(now, position.term, piece)?;
                if !piece.next_piece_start.is_past_initial_copy()
                    && state.speed_checker.must_wait(now)
                {
                    self.marks.hit(CoverageMark::MoveThrottled);
                }
            }
            MoveEvent::Frozen(id) => {
                let slots = self.tracker.slots_of(id);
                state.blocking_periods.push(new_period(id, slots));
                // A lease without a routing key takes its first key as one.
                let (map, mut lease_slots) = (&self.initial_map, state.lease_slots.clone());
                for (key, (record, _)) in state.contents(map, slots, &lease_slots).keys {
                    if record.lease != 0 {
                        lease_slots.entry(record.lease).or_insert(map.slot(&key));
                    }
                }
                let (store, contents) =
                    (state.store.view(), state.contents(map, slots, &lease_slots));
                let frozen = FrozenSlots { store, contents, lease_slots, is_released: false };
                self.frozen_moves.insert(id.clone(), frozen);
            }
            MoveEvent::Released(id) => {
                self.frozen_moves
                    .get_mut(id)
                    .expect("the tracker has seen the freeze")
                    .is_released = true;
            }
            MoveEvent::Cancelled(id, _) => drop(self.frozen_moves.remove(id)),
            MoveEvent::Activated(id) => return self.check_activated_destination(now, id),
            MoveEvent::ExportBegun(..) | MoveEvent::Ready(_) | MoveEvent::Discarded(..) => {}
        }
        Ok(())
    }

    /// Checks that a move's destination, just after activation, has what the source had when it
    /// froze the slots.
    fn check_activated_destination(&mut self, now: Time, id: &MoveId) -> CheckResult {
        let mut source = self.frozen_moves.remove(id).expect("the tracker has seen the release");
        let destination_cluster = cluster_of(&id.to);
        let slots = self.tracker.slots_of(id);
        for lease in source.contents.leases.keys() {
            let slot = source.lease_slots[lease];
            self.clusters[usize::from(destination_cluster.0)].lease_slots.insert(*lease, slot);
            self.marks.hit(CoverageMark::LeaseMoved);
        }
        let destination = &self.clusters[usize::from(destination_cluster.0)];
        source.contents.check_same_at_destination(&destination.contents(
            &self.initial_map,
            slots,
            &destination.lease_slots,
        ))?;

        let mut destination_store = destination.store.view();
        let must_have_kept_answer = |it: &&RetryableWrite| {
            now < it.applied_at + self.answer_retention_min && slots.contains(&it.slot)
        };
        for RetryableWrite { command, .. } in
            self.retryable_writes.values().filter(must_have_kept_answer)
        {
            let retry = |view: &mut Store, cluster| match view.apply(command) {
                Reply::Transaction(result) => Reply::Transaction(loaded(
                    result,
                    &self.clusters[usize::from(cluster_of(cluster).0)].store,
                )),
                reply => reply,
            };
            let (at_source, at_destination) =
                (retry(&mut source.store, &id.from), retry(&mut destination_store, &id.to));
            ensure(was_carried_out(&at_source) && at_source == at_destination, Rule::I18, || {
                let command = LogCommand::decode(command);
                format!(
                    "{id}: a retry of {command:?} gets {at_source:?} at the frozen source, and \
                     {at_destination:?} at the destination"
                )
            })?;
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
        let mut hit_if = |mark, has_occurred: bool| {
            if has_occurred {
                self.marks.hit(mark);
            }
        };
        match event {
            MoveEvent::MapSet(new_map) => {
                let Some(old_map) = before.map(Ownership::shard_map) else { return };
                hit_if(
                    CoverageMark::ClusterAdded,
                    old_map.members().len() < new_map.members().len(),
                );
                hit_if(
                    CoverageMark::ClusterRemoved,
                    new_map.members().len() < old_map.members().len(),
                );
                hit_if(
                    CoverageMark::CoordinatorChanged,
                    old_map.coordinator().id != new_map.coordinator().id,
                );
            }
            MoveEvent::PieceImported(_, piece) => {
                hit_if(
                    CoverageMark::ChangedWhileCopied,
                    piece.start.is_past_initial_copy() && 0 < piece.key_count,
                );
            }
            MoveEvent::Cancelled(id, reason) => {
                let was_open = !self.tracker.slots_of(id).is_empty();
                hit_if(
                    CoverageMark::MoveCancelledByMap,
                    was_open && *reason == CancelReason::NotPlanned,
                );
                hit_if(CoverageMark::FrozenTooLong, *reason == CancelReason::FrozenTooLong);
                hit_if(
                    CoverageMark::MoveCancelledByLease,
                    matches!(reason, CancelReason::Lease(_)),
                );
            }
            MoveEvent::Discarded(id, _) => {
                hit_if(CoverageMark::ReadyImportDiscarded, self.tracker.is_ready(id))
            }
            MoveEvent::Activated(id) => {
                let is_back_at_first_owner =
                    |slot: &Slot| self.initial_map.owner(*slot).is_some_and(|it| it.id == id.to);
                let import_term = self.clusters[usize::from(cluster.0)].import_term;
                hit_if(CoverageMark::SlotsMoved, true);
                hit_if(
                    CoverageMark::SlotMovedBack,
                    self.tracker.slots_of(id).iter().any(is_back_at_first_owner),
                );
                hit_if(CoverageMark::MoveOutlivedLeader, import_term != term);
                let level_of =
                    |it| self.clusters[usize::from(cluster_of(it).0)].store.cluster_level();
                if level_of(&id.from) != level_of(&id.to) {
                    self.marks.hit(CoverageMark::MovedBetweenLevels);
                }
            }
            _ => {}
        }
    }
}

impl ClusterState {
    fn contents(
        &self,
        map: &ShardMap,
        slots: &[Slot],
        lease_slots: &BTreeMap<u64, Slot>,
    ) -> Contents {
        let leases = lease_slots.iter().filter(|(_, slot)| slots.contains(slot));
        Contents::of(&self.store, |key| slots.contains(&map.slot(key)), leases.map(|(id, _)| *id))
    }
}

/// Whether a command changes a lease that it names by its id.
fn uses_lease(command: &LogCommand) -> bool {
    match command {
        LogCommand::WithIdempotencyKey { command, .. } => uses_lease(command),
        LogCommand::Transaction(command, _) => all_operations(command)
            .any(|it| matches!(it, Operation::Expire { expiry: Expiry::WithLease { .. }, .. })),
        command => matches!(command, LogCommand::Lease(LeaseCommand::Revoke { .. })),
    }
}
