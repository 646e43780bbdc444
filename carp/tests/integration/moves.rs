//! Tests the steps by which slots move between clusters: first in short scenarios, then in a random
//! model in which maps and steps arrive late, twice or never.
//!
//! A slot is a group of keys, and the shard map assigns each slot to a member, which is a whole
//! cluster. An `Ownership` is one cluster's copy of the map, together with the state of its moves.
//! The *epoch* of a map is its version number. Each slot also has its own *slot epoch*, which
//! starts at 1 and rises with each new owner.

use carp::moves::{CancelReason, ExportState, MoveId};
use carp::{Change, ClusterName, Epoch, Member, Ownership, ShardMap, Slot, SlotBits, SlotState};
use proptest::prelude::*;

const CLUSTER_NAMES: [&str; 4] = ["a", "b", "c", "d"];
const SLOT_COUNT: usize = 8;
/// The state of an export once the source has given up its slots. All releases in this file use the
/// arbitrary revision 7.
const RELEASED: ExportState = ExportState::Released { revision: 7 };

fn to_cluster_name(name: &str) -> ClusterName {
    ClusterName::new(name).unwrap()
}

fn member(name: &str) -> Member {
    Member::new(to_cluster_name(name), Vec::new())
}

fn initial_map() -> ShardMap {
    let members = vec![member("a"), member("b")];
    ShardMap::with_members("kv", SlotBits::new(3).unwrap(), 0, members).unwrap()
}

fn initial_ownership(name: &str, map: &ShardMap) -> Ownership {
    Ownership::after_installing(None, &to_cluster_name(name), map.clone(), |_| 0).unwrap().unwrap()
}

/// Installs a map, unless it is outdated.
fn install_if_newer(ownership: &mut Ownership, map: &ShardMap) {
    if ownership.shard_map().epoch() < map.epoch() {
        *ownership =
            Ownership::after_installing(Some(ownership), ownership.cluster(), map.clone(), |_| 0)
                .unwrap()
                .unwrap();
    }
}

/// One slot on its way from cluster `a` to cluster `b`.
struct Scenario {
    map: ShardMap,
    a: Ownership,
    b: Ownership,
    move_id: MoveId,
    slot: Slot,
}

impl Scenario {
    /// The scenario after the first `step_count` steps of the move. The six steps are: 0 begin the
    /// import, 1 begin the export, 2 freeze (`a` stops writes), 3 complete the import, 4 release
    /// (`a` gives up the slot), 5 activate (`b` starts to serve the slot).
    fn after_steps(step_count: usize) -> Scenario {
        let mut map = initial_map();
        map.start_plan(&map.plan(Change::Drain(to_cluster_name("a"))).unwrap()).unwrap();
        let (a, b) = (initial_ownership("a", &map), initial_ownership("b", &map));
        let (move_id, slots) = b.next_import(1).unwrap();
        let mut scenario = Scenario { map, a, b, move_id, slot: slots[0] };
        (0..step_count).for_each(|step| scenario.take_step(step));
        scenario
    }

    fn take_step(&mut self, step: usize) {
        let Scenario { map, a, b, move_id, slot } = self;
        match step {
            0 => _ = b.begin_import(move_id.clone(), vec![*slot]),
            1 => a.begin_export(move_id, &[*slot], map.epoch(), |_| None),
            2 => a.freeze(move_id),
            3 => _ = b.complete_import(a.exported_slots(move_id)),
            4 => a.release(move_id, 7),
            _ => _ = b.activate_import(move_id),
        }
    }

    fn change_map(&mut self, change: impl FnOnce(&mut ShardMap)) {
        change(&mut self.map);
        install_if_newer(&mut self.a, &self.map);
        install_if_newer(&mut self.b, &self.map);
    }

    fn slot_states(&self) -> (SlotState, SlotState) {
        (self.a.slot_state(self.slot), self.b.slot_state(self.slot))
    }
}

#[test]
fn each_step_leads_to_the_next_state_and_repeating_a_step_changes_nothing() {
    use SlotState::*;
    let mut scenario = Scenario::after_steps(0);
    let states = [
        (Serving, Importing),
        (Exporting, Importing),
        (Frozen, Importing),
        (Frozen, Ready),
        (Released, Ready),
        (Released, Serving),
    ];
    for (step, expected) in states.into_iter().enumerate() {
        scenario.take_step(step);
        assert_eq!(scenario.slot_states(), expected);
        let before = (scenario.a.clone(), scenario.b.clone());
        (0..=step).for_each(|earlier_step| scenario.take_step(earlier_step));
        assert_eq!((scenario.a.clone(), scenario.b.clone()), before, "after step {step}");
    }
    let (owner, slot_epoch) = scenario.a.owner(scenario.slot);
    assert_eq!(
        (&owner.id, slot_epoch),
        (&to_cluster_name("b"), 2),
        "the source does not know the new owner"
    );
    let gained_slots = scenario.b.unpublished_own_slots();
    scenario
        .change_map(|map| assert!(map.record_gained_slots(&to_cluster_name("b"), &gained_slots)));
    assert_eq!(
        (scenario.slot_states(), scenario.b.unpublished_own_slots()),
        ((Dropping, Serving), Vec::new())
    );
    scenario.a.finish_dropping();
    assert_eq!(scenario.slot_states(), (Elsewhere, Serving));
}

#[test]
fn a_move_is_either_released_or_cancelled() {
    for steps_taken in 1..=6 {
        let mut scenario = Scenario::after_steps(steps_taken);
        scenario.a.cancel(&scenario.move_id, CancelReason::FrozenTooLong);
        (1..=4).for_each(|step| scenario.take_step(step));
        let cancelled = (ExportState::Cancelled(CancelReason::FrozenTooLong), SlotState::Serving);
        let expected = if steps_taken < 5 { cancelled } else { (RELEASED, SlotState::Released) };
        assert_eq!(
            (scenario.a.export_state(&scenario.move_id).unwrap(), scenario.slot_states().0),
            expected
        );
    }
}

#[test]
fn an_import_that_was_discarded_does_not_begin_again() {
    let mut scenario = Scenario::after_steps(1);
    scenario.b.discard_import(&scenario.move_id);
    scenario.b.finish_dropping();
    scenario.take_step(0);
    assert_eq!(scenario.b.import(), None);
}

#[test]
fn slots_that_are_not_frozen_are_not_released() {
    let mut scenario = Scenario::after_steps(2);
    scenario.take_step(4);
    assert_eq!(scenario.slot_states().0, SlotState::Serving);
}

#[test]
fn a_cancelled_plan_does_not_end_an_import_that_is_ready() {
    use SlotState::*;
    let cancelled_states = (Serving, Dropping);
    let states = [
        cancelled_states,
        cancelled_states,
        cancelled_states,
        (Serving, Ready),
        (Released, Ready),
        (Released, Serving),
    ];
    for (steps_taken, expected) in (1..).zip(states) {
        let mut scenario = Scenario::after_steps(steps_taken);
        scenario.change_map(ShardMap::cancel_moves);
        assert_eq!(scenario.slot_states(), expected, "after {steps_taken} steps");
    }
}

#[test]
fn a_source_with_another_map_waits_and_one_whose_map_does_not_plan_the_move_cancels() {
    let Scenario { move_id, slot, .. } = Scenario::after_steps(1);
    let mut a = initial_ownership("a", &initial_map());
    for other_epoch in [Epoch(0), Epoch(2)] {
        a.begin_export(&move_id, &[slot], other_epoch, |_| None);
        assert_eq!(a.export_state(&move_id), None);
    }
    a.begin_export(&move_id, &[slot, Slot(999)], Epoch(1), |_| None);
    assert_eq!(a.export_state(&move_id), Some(ExportState::Cancelled(CancelReason::NotPlanned)));
}

fn start_plan(map: &mut ShardMap, change: Change) {
    map.start_plan(&map.plan(change).unwrap()).unwrap();
}

/// Tries to move a slot from `a` to `b`, which begin with different maps. Just before the last
/// step, both get `late_map`. Returns the state of the slot at `a` and at `b`.
fn try_move_with_late_map(
    map_of_a: &ShardMap,
    map_of_b: &ShardMap,
    late_map: &ShardMap,
) -> (SlotState, SlotState) {
    let (a, b) = (initial_ownership("a", map_of_a), initial_ownership("b", map_of_b));
    let (move_id, slots) = b.next_import(1).unwrap();
    let mut scenario = Scenario { map: map_of_b.clone(), a, b, move_id, slot: slots[0] };
    (0..5).for_each(|step| scenario.take_step(step));
    scenario.change_map(|map| *map = late_map.clone());
    scenario.take_step(5);
    scenario.a.finish_dropping();
    scenario.slot_states()
}

/// Regression: a source used to export with an outdated map. A late map from a time when the
/// destination was not a member then made it take the slot back, so the slot had two owners.
#[test]
fn a_source_with_an_old_map_keeps_its_slots_if_the_destination_was_removed_and_added_again() {
    let members = vec![member("a")];
    let mut map = ShardMap::with_members("kv", SlotBits::new(3).unwrap(), 0, members).unwrap();
    start_plan(&mut map, Change::Add(member("b")));
    let old_map = map.clone();
    map.cancel_moves();
    start_plan(&mut map, Change::Remove(to_cluster_name("b")));
    let map_without_b = map.clone();
    start_plan(&mut map, Change::Add(member("b")));
    let (at_a, at_b) = try_move_with_late_map(&old_map, &map, &map_without_b);
    assert!(at_a.serves_reads() && !at_b.serves_reads(), "{at_a:?} at a, {at_b:?} at b");
}

/// Regression: a destination used to import with an outdated map. A late map from a time when the
/// source was not a member then made it drop the released slot, so the slot had no owner.
#[test]
fn a_destination_with_an_old_map_gets_no_slots_if_the_source_was_removed_and_added_again() {
    let [a, b, c] = ["a", "b", "c"].map(to_cluster_name);
    let give_all_slots_to = |map: &mut ShardMap, owner, slot_epoch| {
        let slots: Vec<_> = map.slot_bits().all_slots().map(|slot| (slot, slot_epoch)).collect();
        assert!(map.record_gained_slots(owner, &slots));
    };
    let members = vec![member("c"), member("a"), member("b")];
    let mut map = ShardMap::with_members("kv", SlotBits::new(3).unwrap(), 0, members).unwrap();
    give_all_slots_to(&mut map, &a, 2);
    start_plan(&mut map, Change::Drain(c.clone()));
    start_plan(&mut map, Change::Drain(a.clone()));
    let old_map = map.clone();
    start_plan(&mut map, Change::Weight(c.clone(), 1));
    start_plan(&mut map, Change::Drain(b.clone()));
    give_all_slots_to(&mut map, &c, 3);
    start_plan(&mut map, Change::Remove(a.clone()));
    let map_without_a = map.clone();
    start_plan(&mut map, Change::Add(member("a")));
    start_plan(&mut map, Change::Drain(c.clone()));
    give_all_slots_to(&mut map, &a, 4);
    start_plan(&mut map, Change::Weight(b, 1));
    start_plan(&mut map, Change::Drain(a.clone()));
    let (at_a, at_b) = try_move_with_late_map(&map, &old_map, &map_without_a);
    assert!(at_a.serves_reads() && !at_b.serves_reads(), "{at_a:?} at a, {at_b:?} at b");
}

#[test]
fn after_a_member_is_forgotten_the_survivor_serves_the_slot_and_drops_outdated_keys() {
    for steps_taken in 0..=6 {
        for (lost_name, keeps_keys) in
            [("a", steps_taken == 0 || steps_taken == 6), ("b", steps_taken < 5)]
        {
            let mut scenario = Scenario::after_steps(steps_taken);
            scenario.change_map(|map| {
                // Only an active member can take over the slots of `b`, but `a` is draining (giving
                // its slots away). Setting a weight makes `a` active again.
                if lost_name == "b" {
                    map.start_plan(&map.plan(Change::Weight(to_cluster_name("a"), 1)).unwrap())
                        .unwrap();
                }
                map.forget_member(&to_cluster_name(lost_name)).unwrap();
            });
            let Scenario { a, b, slot, .. } = scenario;
            let (mut survivor, lost_ownership) = if lost_name == "a" { (b, a) } else { (a, b) };
            let state = survivor.slot_state(slot);
            assert_eq!(state != SlotState::Dropping, keeps_keys, "{steps_taken} steps");
            // The higher slot epoch decides who owns a slot. The map still says 1, but after five
            // steps `a` has released the slot to `b` with slot epoch 2. To override such a release,
            // `forget_member` skips 2 and assigns the slot with slot epoch 3.
            assert!(steps_taken < 5 || survivor.owner(slot).1 == 3, "slot epoch 2 was not skipped");
            survivor.finish_dropping();
            assert_eq!(
                (survivor.slot_count_in(SlotState::Serving), lost_ownership.slots_serving()),
                (SLOT_COUNT, 0)
            );
        }
    }
}

#[test]
fn ownership_json_with_an_unknown_slot_or_member_is_refused() {
    // Each case replaces some text in the JSON of the source or of the destination.
    for (steps_taken, is_source, original, replacement) in [
        (2, true, "\"slots\":[", "\"slots\":[8,"),
        (2, true, "\"exports\":{\"b\"", "\"exports\":{\"x\""),
        (5, true, "[\"b\",2]", "[\"x\",2]"),
        (5, true, "\"leftovers\":[", "\"leftovers\":[8"),
        (4, false, "\"received\":[", "\"received\":[[8,1],"),
        (4, false, "\"from\":\"a\"", "\"from\":\"x\""),
        (4, false, "\"cluster\":\"b\"", "\"cluster\":\"x\""),
        (0, false, "\"cluster\":\"b\"", "\"cluster\":\"b c\""),
        (0, false, "\\\"carp\\\":2", "\\\"carp\\\":3"),
    ] {
        let scenario = Scenario::after_steps(steps_taken);
        let json = if is_source { scenario.a } else { scenario.b }.to_json();
        assert!(json.contains(original), "{original} in {json}");
        Ownership::from_json(json.replacen(original, replacement, 1).as_bytes())
            .expect_err(replacement);
    }
}

/// A step of a move, as a message. Its data dates from the time of sending, and may be outdated
/// when the step is delivered.
#[derive(Clone, Debug)]
enum Step {
    BeginImport(Vec<Slot>),
    BeginExport(Vec<Slot>, Epoch),
    Freeze,
    CompleteImport(Vec<(Slot, u32)>, [u32; SLOT_COUNT]),
    Release,
    Activate,
    Discard,
    TimeOut,
}

/// A model of four clusters. A slot's data is just a counter of the writes to it.
struct Model {
    maps: Vec<ShardMap>,
    clusters: [Ownership; 4],
    write_counts: [[u32; SLOT_COUNT]; 4],
    is_lost: [bool; 4],
    /// The counter that each slot's owner must have; `None` after the slot was lost with a cluster.
    expected_write_counts: [Option<u32>; SLOT_COUNT],
    /// All steps that were sent. Each may be delivered at any time, any number of times.
    sent_steps: Vec<(MoveId, Step)>,
}

fn cluster_index_of(id: &ClusterName) -> usize {
    CLUSTER_NAMES.iter().position(|name| *name == id.as_str()).unwrap()
}

impl Model {
    fn new() -> Model {
        Model {
            maps: vec![initial_map()],
            clusters: CLUSTER_NAMES.map(|name| initial_ownership(name, &initial_map())),
            write_counts: Default::default(),
            is_lost: [false; 4],
            expected_write_counts: [Some(0); SLOT_COUNT],
            sent_steps: Vec::new(),
        }
    }

    fn newest_map(&self) -> &ShardMap {
        self.maps.last().unwrap()
    }

    /// The indexes of the clusters that are not lost.
    fn surviving_clusters(&self) -> Vec<usize> {
        (0..4).filter(|cluster_index| !self.is_lost[*cluster_index]).collect()
    }

    fn serving_clusters(&self, slot: Slot) -> Vec<usize> {
        let serves =
            |cluster_index: &usize| self.clusters[*cluster_index].slot_state(slot).serves_reads();
        self.surviving_clusters().into_iter().filter(serves).collect()
    }

    /// Applies `change` to the newest map, and appends the result to `maps` if `change` returned
    /// true and the epoch has changed. Returns whether a map was appended.
    fn change_map(&mut self, change: impl FnOnce(&mut ShardMap) -> bool) -> bool {
        let mut map = self.newest_map().clone();
        let has_changed = change(&mut map) && map.epoch() != self.newest_map().epoch();
        self.maps.extend(has_changed.then_some(map));
        has_changed
    }

    fn try_start_plan(&mut self, change: Change) -> bool {
        self.change_map(|map| map.plan(change).and_then(|plan| map.start_plan(&plan)).is_ok())
    }

    fn publish_gained_slots(&mut self, cluster_index: usize) {
        let gained_slots = self.clusters[cluster_index].unpublished_own_slots();
        self.change_map(|map| {
            map.record_gained_slots(&to_cluster_name(CLUSTER_NAMES[cluster_index]), &gained_slots)
        });
    }

    /// Removes a member from the map, but only if the member is idle and has the newest map. An
    /// idle member is not importing, and has published (recorded in the map) all slots it gained.
    fn remove_if_idle(&mut self, cluster_index: usize) {
        let ownership = &self.clusters[cluster_index];
        let is_idle = ownership.import().is_none() && ownership.unpublished_own_slots().is_empty();
        if is_idle
            && ownership.shard_map() == self.newest_map()
            && self.try_start_plan(Change::Remove(to_cluster_name(CLUSTER_NAMES[cluster_index])))
        {
            self.sent_steps.retain(|(id, _)| cluster_index_of(&id.to) != cluster_index);
        }
    }

    /// Cancels all moves, removes a member and adds it again. Only that member gets the new maps.
    fn remove_and_add_again(&mut self, cluster_index: usize) {
        self.change_map(|map| (map.cancel_moves(), true).1);
        install_if_newer(&mut self.clusters[cluster_index], self.maps.last().unwrap());
        self.remove_if_idle(cluster_index);
        self.try_start_plan(Change::Add(member(CLUSTER_NAMES[cluster_index])));
        install_if_newer(&mut self.clusters[cluster_index], self.maps.last().unwrap());
    }

    /// Records all completed moves in the map, and then removes a member that is lost for good.
    fn forget(&mut self, cluster_index: usize) {
        self.surviving_clusters()
            .into_iter()
            .for_each(|cluster_index| self.publish_gained_slots(cluster_index));
        if self.change_map(|map| {
            map.forget_member(&to_cluster_name(CLUSTER_NAMES[cluster_index])).is_ok()
        }) {
            self.is_lost[cluster_index] = true;
            self.sent_steps.retain(|(id, _)| {
                cluster_index_of(&id.from) != cluster_index
                    && cluster_index_of(&id.to) != cluster_index
            });
            for slot in self.newest_map().slot_bits().all_slots() {
                if self.serving_clusters(slot).is_empty() {
                    self.expected_write_counts[usize::from(slot.0)] = None;
                }
            }
        }
    }

    /// The next step that cluster `cluster_index` would take as a destination.
    fn next_step(&self, cluster_index: usize) -> Option<(MoveId, Step)> {
        let ownership = &self.clusters[cluster_index];
        let Some(import) = ownership.import() else {
            return ownership.next_import(2).map(|(id, slots)| (id, Step::BeginImport(slots)));
        };
        let from = Some(cluster_index_of(&import.id.from)).filter(|from| !self.is_lost[*from])?;
        let source = &self.clusters[from];
        let step = match (source.export_state(&import.id), import.is_ready()) {
            (Some(ExportState::Cancelled(_)), _) => Step::Discard,
            (Some(ExportState::Released { .. }), _) => Step::Activate,
            (_, true) => Step::Release,
            (None, _) => Step::BeginExport(import.slots.clone(), ownership.shard_map().epoch()),
            (Some(ExportState::Exporting), _) => Step::Freeze,
            (Some(ExportState::Frozen), _) => {
                Step::CompleteImport(source.exported_slots(&import.id), self.write_counts[from])
            }
        };
        Some((import.id.clone(), step))
    }

    fn take_step(&mut self, (id, step): (MoveId, Step)) {
        let (from, to) = (cluster_index_of(&id.from), cluster_index_of(&id.to));
        let [source, destination] = self.clusters.get_disjoint_mut([from, to]).unwrap();
        match step {
            Step::BeginImport(slots) => _ = destination.begin_import(id, slots),
            Step::BeginExport(slots, epoch) => source.begin_export(&id, &slots, epoch, |_| None),
            Step::Freeze => source.freeze(&id),
            Step::CompleteImport(slots, source_write_counts) => {
                let is_current_import = destination.import().is_some_and(|import| import.id == id);
                if is_current_import && destination.complete_import(slots.clone()) {
                    for slot_index in slots.iter().map(|(slot, _)| usize::from(slot.0)) {
                        self.write_counts[to][slot_index] = source_write_counts[slot_index];
                    }
                }
            }
            Step::Release => source.release(&id, 7),
            Step::Activate => _ = destination.activate_import(&id),
            Step::Discard => _ = destination.discard_import(&id),
            Step::TimeOut => source.cancel(&id, CancelReason::FrozenTooLong),
        }
    }

    fn drop_keys(&mut self, cluster_index: usize) {
        for (slot, write_count) in (0..).map(Slot).zip(&mut self.write_counts[cluster_index]) {
            if self.clusters[cluster_index].slot_state(slot) == SlotState::Dropping {
                *write_count = 0;
            }
        }
        self.clusters[cluster_index].finish_dropping();
    }

    /// Applies one random event to cluster `cluster_index`. `kind` (0 to 99) selects the type of
    /// event, and `detail` (0 to 63) decides its details.
    fn apply_event(&mut self, kind: u8, cluster_index: usize, detail: usize) {
        let name = to_cluster_name(CLUSTER_NAMES[cluster_index]);
        match kind {
            0..=2 => _ = self.try_start_plan(Change::Add(member(CLUSTER_NAMES[cluster_index]))),
            3 => _ = self.try_start_plan(Change::Drain(name)),
            4 => _ = self.try_start_plan(Change::Weight(name, 1 + detail as u32 % 4)),
            5 if detail < 16 => self.forget(cluster_index),
            5 => _ = self.change_map(|map| (map.cancel_moves(), true).1),
            6 => self.remove_if_idle(cluster_index),
            7 | 8 => self.remove_and_add_again(cluster_index),
            9..=14 => self.publish_gained_slots(cluster_index),
            15..=19 => self.drop_keys(cluster_index),
            20..=24 => {
                // Install the oldest map that this cluster does not have yet.
                let ownership = &mut self.clusters[cluster_index];
                let own_epoch = ownership.shard_map().epoch();
                if let Some(map) = self.maps.iter().find(|map| own_epoch < map.epoch()) {
                    install_if_newer(ownership, map);
                }
            }
            25..=34 => {
                // Install the newest map, or sometimes one of the three before it.
                let map_index = self.maps.len().saturating_sub(1 + (detail % 8).saturating_sub(4));
                install_if_newer(&mut self.clusters[cluster_index], &self.maps[map_index]);
            }
            35..=44 if !self.sent_steps.is_empty() => {
                // Deliver an earlier step late or again, or let its move time out.
                let (id, step) = self.sent_steps
                    [self.sent_steps.len() - 1 - detail % self.sent_steps.len()]
                .clone();
                self.take_step((id, if kind == 35 { Step::TimeOut } else { step }));
            }
            45..=54 => {
                // Take all remaining steps of a move, before any map can arrive.
                for _ in 0..6 {
                    let Some(step) = self.next_step(cluster_index) else { return };
                    self.sent_steps.push(step.clone());
                    self.take_step(step);
                    self.check_and_write();
                }
            }
            _ => {
                // Send the next step. One time in eight, it is not delivered now.
                let Some(step) = self.next_step(cluster_index) else { return };
                self.sent_steps.push(step.clone());
                if !detail.is_multiple_of(8) {
                    self.take_step(step);
                }
            }
        }
    }

    /// Checks each slot, and then writes to it if a cluster accepts writes for it.
    fn check_and_write(&mut self) {
        for (slot_index, slot) in self.newest_map().slot_bits().all_slots().enumerate() {
            let serving_clusters = self.serving_clusters(slot);
            assert!(serving_clusters.len() <= 1, "slot {slot} is served by {serving_clusters:?}");
            let Some(&cluster_index) = serving_clusters.first() else { continue };
            let write_count = &mut self.write_counts[cluster_index][slot_index];
            assert_eq!(
                *write_count,
                self.expected_write_counts[slot_index].unwrap_or(*write_count),
                "slot {slot} has lost a write"
            );
            *write_count +=
                u32::from(self.clusters[cluster_index].slot_state(slot) != SlotState::Frozen);
            self.expected_write_counts[slot_index] = Some(*write_count);
        }
    }
}

proptest! {
    #[test]
    fn a_slot_has_one_owner_with_all_writes_and_every_move_ends(
        events in prop::collection::vec((0..100u8, 0..4usize, 0..64usize), 0..500),
    ) {
        let mut model = Model::new();
        for (kind, cluster_index, detail) in events {
            if !model.is_lost[cluster_index] {
                model.apply_event(kind, cluster_index, detail);
                model.check_and_write();
            }
        }
        for ownership in &model.clusters {
            prop_assert_eq!(Ownership::from_json(ownership.to_json().as_bytes()), Ok(ownership.clone()));
        }
        // No more faults: the clusters take turns until all moves have ended.
        for cluster_index in model.surviving_clusters().repeat(60) {
            install_if_newer(&mut model.clusters[cluster_index], model.maps.last().unwrap());
            model.next_step(cluster_index).into_iter().for_each(|step| model.take_step(step));
            model.publish_gained_slots(cluster_index);
            model.drop_keys(cluster_index);
            model.check_and_write();
        }
        for slot in model.newest_map().slot_bits().all_slots() {
            let target = cluster_index_of(&model.newest_map().target(slot).unwrap().id);
            prop_assert_eq!(model.serving_clusters(slot), [target]);
        }
        prop_assert_eq!(model.newest_map().slots_to_move(), 0);
    }
}
