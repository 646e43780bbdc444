//! Tests the steps by which slots move between clusters: first in short scenarios, then in a random
//! model in which maps and steps arrive late, twice or never.

use carp::moves::{CancelReason, ExportState, MoveId};
use carp::{Change, Epoch, Member, MemberId, Ownership, ShardMap, Slot, SlotBits, SlotState};
use proptest::prelude::*;

const NAMES: [&str; 4] = ["a", "b", "c", "d"];
const SLOTS: usize = 8;
/// The state of a released export. All releases in this file use the arbitrary revision 7.
const RELEASED: ExportState = ExportState::Released { revision: 7 };

fn id(name: &str) -> MemberId {
    MemberId::new(name).unwrap()
}

fn member(name: &str) -> Member {
    Member::new(id(name), Vec::new())
}

fn first_map() -> ShardMap {
    let members = vec![member("a"), member("b")];
    ShardMap::with_members("kv", SlotBits::new(3).unwrap(), 0, members).unwrap()
}

fn first_ownership(name: &str, map: &ShardMap) -> Ownership {
    Ownership::install(None, &id(name), map.clone(), |_| 0).unwrap().unwrap()
}

/// Installs a map, unless it is outdated.
fn install_if_newer(ownership: &mut Ownership, map: &ShardMap) {
    if ownership.shard_map().epoch() < map.epoch() {
        *ownership = Ownership::install(Some(ownership), ownership.cluster(), map.clone(), |_| 0)
            .unwrap()
            .unwrap();
    }
}

/// One slot on its way from cluster `a` to cluster `b`.
struct Scenario {
    map: ShardMap,
    a: Ownership,
    b: Ownership,
    id: MoveId,
    slot: Slot,
}

impl Scenario {
    /// The scenario after the first `steps` of the six steps of the move.
    fn after(steps: usize) -> Scenario {
        let mut map = first_map();
        map.start_plan(&map.plan(Change::Drain(id("a"))).unwrap()).unwrap();
        let (a, b) = (first_ownership("a", &map), first_ownership("b", &map));
        let (id, slots) = b.next_import(1).unwrap();
        let mut scenario = Scenario { map, a, b, id, slot: slots[0] };
        (0..steps).for_each(|step| scenario.take_step(step));
        scenario
    }

    fn take_step(&mut self, step: usize) {
        let Scenario { map, a, b, id, slot } = self;
        match step {
            0 => _ = b.begin_import(id.clone(), vec![*slot]),
            1 => a.begin_export(id, &[*slot], map.epoch(), |_| None),
            2 => a.freeze(id),
            3 => _ = b.complete_import(a.exported_slots(id)),
            4 => a.release(id, 7),
            _ => _ = b.activate(id),
        }
    }

    fn change_map(&mut self, change: impl FnOnce(&mut ShardMap)) {
        change(&mut self.map);
        install_if_newer(&mut self.a, &self.map);
        install_if_newer(&mut self.b, &self.map);
    }

    fn states(&self) -> (SlotState, SlotState) {
        (self.a.slot_state(self.slot), self.b.slot_state(self.slot))
    }
}

#[test]
fn each_step_leads_to_the_next_state_and_repeating_a_step_changes_nothing() {
    use SlotState::*;
    let mut scenario = Scenario::after(0);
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
        assert_eq!(scenario.states(), expected);
        let before = (scenario.a.clone(), scenario.b.clone());
        (0..=step).for_each(|earlier| scenario.take_step(earlier));
        assert_eq!((scenario.a.clone(), scenario.b.clone()), before, "after step {step}");
    }
    let (owner, slot_epoch) = scenario.a.owner(scenario.slot);
    assert_eq!((&owner.id, slot_epoch), (&id("b"), 2), "the source does not know the new owner");
    let gained = scenario.b.unpublished_own_slots();
    scenario.change_map(|map| assert!(map.publish(&id("b"), &gained)));
    assert_eq!(
        (scenario.states(), scenario.b.unpublished_own_slots()),
        ((Dropping, Serving), Vec::new())
    );
    scenario.a.finish_dropping();
    assert_eq!(scenario.states(), (Elsewhere, Serving));
}

#[test]
fn a_move_is_either_released_or_cancelled() {
    for steps in 1..=6 {
        let mut scenario = Scenario::after(steps);
        scenario.a.cancel(&scenario.id, CancelReason::FrozenTooLong);
        (1..=4).for_each(|step| scenario.take_step(step));
        let cancelled = (ExportState::Cancelled(CancelReason::FrozenTooLong), SlotState::Serving);
        let expected = if steps < 5 { cancelled } else { (RELEASED, SlotState::Released) };
        assert_eq!((scenario.a.export_state(&scenario.id).unwrap(), scenario.states().0), expected);
    }
}

#[test]
fn an_import_that_was_discarded_does_not_begin_again() {
    let mut scenario = Scenario::after(1);
    scenario.b.discard(&scenario.id);
    scenario.b.finish_dropping();
    scenario.take_step(0);
    assert_eq!(scenario.b.import(), None);
}

#[test]
fn slots_that_are_not_frozen_are_not_released() {
    let mut scenario = Scenario::after(2);
    scenario.take_step(4);
    assert_eq!(scenario.states().0, SlotState::Serving);
}

#[test]
fn a_cancelled_plan_does_not_end_an_import_that_is_ready() {
    use SlotState::*;
    let cancelled = (Serving, Dropping);
    let states =
        [cancelled, cancelled, cancelled, (Serving, Ready), (Released, Ready), (Released, Serving)];
    for (steps, expected) in (1..).zip(states) {
        let mut scenario = Scenario::after(steps);
        scenario.change_map(ShardMap::cancel_moves);
        assert_eq!(scenario.states(), expected, "after {steps} steps");
    }
}

#[test]
fn a_source_with_an_older_map_waits_and_one_with_a_newer_map_cancels() {
    let Scenario { id, slot, .. } = Scenario::after(1);
    let mut a = first_ownership("a", &first_map());
    a.begin_export(&id, &[slot], Epoch(2), |_| None);
    assert_eq!(a.export_state(&id), None);
    a.begin_export(&id, &[slot, Slot(999)], Epoch(1), |_| None);
    assert_eq!(a.export_state(&id), Some(ExportState::Cancelled(CancelReason::NotPlanned)));
}

#[test]
fn when_a_member_is_forgotten_the_other_one_serves_the_slot_and_keeps_only_current_keys() {
    for steps in 0..=6 {
        for (lost, keeps_keys) in [("a", steps == 0 || steps == 6), ("b", steps < 5)] {
            let mut scenario = Scenario::after(steps);
            scenario.change_map(|map| {
                // The source is draining, and only an active member can take over.
                if lost == "b" {
                    map.start_plan(&map.plan(Change::Weight(id("a"), 1)).unwrap()).unwrap();
                }
                map.forget(&id(lost)).unwrap();
            });
            let Scenario { a, b, slot, .. } = scenario;
            let (mut survivor, lost) = if lost == "a" { (b, a) } else { (a, b) };
            let state = survivor.slot_state(slot);
            assert_eq!(state != SlotState::Dropping, keeps_keys, "{steps} steps");
            assert!(steps < 5 || survivor.owner(slot).1 == 3, "slot epoch 2 was not skipped");
            survivor.finish_dropping();
            assert_eq!((survivor.count(SlotState::Serving), lost.slots_serving()), (SLOTS, 0));
        }
    }
}

#[test]
fn an_ownership_with_an_unknown_slot_or_member_is_refused() {
    for (steps, is_source, part, replacement) in [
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
        let scenario = Scenario::after(steps);
        let text = if is_source { scenario.a } else { scenario.b }.to_json();
        assert!(text.contains(part), "{part} in {text}");
        Ownership::from_json(text.replacen(part, replacement, 1).as_bytes())
            .expect_err(replacement);
    }
}

/// A step of a move, with what its sender knew when it was sent.
#[derive(Clone, Debug)]
enum Step {
    Import(Vec<Slot>),
    Export(Vec<Slot>, Epoch),
    Freeze,
    Complete(Vec<(Slot, u32)>, [u32; SLOTS]),
    Release,
    Activate,
    Discard,
    TimeOut,
}

/// A model of four clusters. A slot's data is just a counter of the writes to it.
struct Model {
    maps: Vec<ShardMap>,
    clusters: [Ownership; 4],
    data: [[u32; SLOTS]; 4],
    is_lost: [bool; 4],
    /// The counter that each slot's owner must have; `None` after the slot was lost with a cluster.
    expected_data: [Option<u32>; SLOTS],
    /// All steps that were sent. Each may be delivered at any time, any number of times.
    sent_steps: Vec<(MoveId, Step)>,
}

fn index(id: &MemberId) -> usize {
    NAMES.iter().position(|name| *name == id.as_str()).unwrap()
}

impl Model {
    fn new() -> Model {
        Model {
            maps: vec![first_map()],
            clusters: NAMES.map(|name| first_ownership(name, &first_map())),
            data: Default::default(),
            is_lost: [false; 4],
            expected_data: [Some(0); SLOTS],
            sent_steps: Vec::new(),
        }
    }

    fn newest(&self) -> &ShardMap {
        self.maps.last().unwrap()
    }

    /// The indexes of the clusters that are not lost.
    fn surviving_clusters(&self) -> Vec<usize> {
        (0..4).filter(|cluster_index| !self.is_lost[*cluster_index]).collect()
    }

    fn serving_clusters(&self, slot: Slot) -> Vec<usize> {
        let serves =
            |cluster_index: &usize| self.clusters[*cluster_index].slot_state(slot).is_served();
        self.surviving_clusters().into_iter().filter(serves).collect()
    }

    /// Applies `change` to the newest map, and appends the result to `maps` if `change` returned
    /// true and the epoch has changed. Returns whether a map was appended.
    fn change_map(&mut self, change: impl FnOnce(&mut ShardMap) -> bool) -> bool {
        let mut map = self.newest().clone();
        let has_changed = change(&mut map) && map.epoch() != self.newest().epoch();
        self.maps.extend(has_changed.then_some(map));
        has_changed
    }

    fn plan(&mut self, change: Change) -> bool {
        self.change_map(|map| map.plan(change).and_then(|plan| map.start_plan(&plan)).is_ok())
    }

    fn publish(&mut self, cluster_index: usize) {
        let gained = self.clusters[cluster_index].unpublished_own_slots();
        self.change_map(|map| map.publish(&id(NAMES[cluster_index]), &gained));
    }

    /// A member is removed only when it has the newest map and no slot is on its way to it.
    fn remove(&mut self, cluster_index: usize) {
        let ownership = &self.clusters[cluster_index];
        let is_idle = ownership.import().is_none() && ownership.unpublished_own_slots().is_empty();
        if is_idle
            && ownership.shard_map() == self.newest()
            && self.plan(Change::Remove(id(NAMES[cluster_index])))
        {
            self.sent_steps.retain(|(id, _)| index(&id.to) != cluster_index);
        }
    }

    /// A member is forgotten only after it has failed, and after all completed moves are published.
    fn forget(&mut self, cluster_index: usize) {
        self.surviving_clusters().into_iter().for_each(|cluster_index| self.publish(cluster_index));
        if self.change_map(|map| map.forget(&id(NAMES[cluster_index])).is_ok()) {
            self.is_lost[cluster_index] = true;
            self.sent_steps.retain(|(id, _)| {
                index(&id.from) != cluster_index && index(&id.to) != cluster_index
            });
            for slot in self.newest().slots().all() {
                if self.serving_clusters(slot).is_empty() {
                    self.expected_data[usize::from(slot.0)] = None;
                }
            }
        }
    }

    /// The next step that cluster `cluster_index` would take as a destination.
    fn next_step(&self, cluster_index: usize) -> Option<(MoveId, Step)> {
        let ownership = &self.clusters[cluster_index];
        let Some(import) = ownership.import() else {
            return ownership.next_import(2).map(|(id, slots)| (id, Step::Import(slots)));
        };
        let from = Some(index(&import.id.from)).filter(|from| !self.is_lost[*from])?;
        let source = &self.clusters[from];
        let step = match (source.export_state(&import.id), import.is_ready()) {
            (Some(ExportState::Cancelled(_)), _) => Step::Discard,
            (Some(ExportState::Released { .. }), _) => Step::Activate,
            (_, true) => Step::Release,
            (None, _) => Step::Export(import.slots.clone(), ownership.shard_map().epoch()),
            (Some(ExportState::Exporting), _) => Step::Freeze,
            (Some(ExportState::Frozen), _) => {
                Step::Complete(source.exported_slots(&import.id), self.data[from])
            }
        };
        Some((import.id.clone(), step))
    }

    fn take_step(&mut self, (id, step): (MoveId, Step)) {
        let (from, to) = (index(&id.from), index(&id.to));
        let [source, destination] = self.clusters.get_disjoint_mut([from, to]).unwrap();
        match step {
            Step::Import(slots) => _ = destination.begin_import(id, slots),
            Step::Export(slots, epoch) => source.begin_export(&id, &slots, epoch, |_| None),
            Step::Freeze => source.freeze(&id),
            Step::Complete(slots, data) => {
                let is_open = destination.import().is_some_and(|import| import.id == id);
                if is_open && destination.complete_import(slots.clone()) {
                    for at in slots.iter().map(|(slot, _)| usize::from(slot.0)) {
                        self.data[to][at] = data[at];
                    }
                }
            }
            Step::Release => source.release(&id, 7),
            Step::Activate => _ = destination.activate(&id),
            Step::Discard => _ = destination.discard(&id),
            Step::TimeOut => source.cancel(&id, CancelReason::FrozenTooLong),
        }
    }

    fn drop_keys(&mut self, cluster_index: usize) {
        for (slot, data) in (0..).map(Slot).zip(&mut self.data[cluster_index]) {
            if self.clusters[cluster_index].slot_state(slot) == SlotState::Dropping {
                *data = 0;
            }
        }
        self.clusters[cluster_index].finish_dropping();
    }

    /// Applies one random event to cluster `cluster_index`. `kind` (0 to 99) selects the type of
    /// event, and `number` (0 to 63) decides its details.
    fn event(&mut self, kind: u8, cluster_index: usize, number: usize) {
        let name = id(NAMES[cluster_index]);
        match kind {
            0..=2 => _ = self.plan(Change::Add(member(NAMES[cluster_index]))),
            3 => _ = self.plan(Change::Drain(name)),
            4 => _ = self.plan(Change::Weight(name, 1 + number as u32 % 4)),
            5 if number < 16 => self.forget(cluster_index),
            5 => _ = self.change_map(|map| (map.cancel_moves(), true).1),
            6..=8 => self.remove(cluster_index),
            9..=14 => self.publish(cluster_index),
            15..=19 => self.drop_keys(cluster_index),
            20..=34 => {
                let at = self.maps.len().saturating_sub(1 + (number % 8).saturating_sub(4));
                install_if_newer(&mut self.clusters[cluster_index], &self.maps[at]);
            }
            35..=44 if !self.sent_steps.is_empty() => {
                let (id, step) = self.sent_steps
                    [self.sent_steps.len() - 1 - number % self.sent_steps.len()]
                .clone();
                self.take_step((id, if kind == 35 { Step::TimeOut } else { step }));
            }
            _ => {
                let Some(step) = self.next_step(cluster_index) else { return };
                self.sent_steps.push(step.clone());
                if !number.is_multiple_of(8) {
                    self.take_step(step);
                }
            }
        }
    }

    /// Checks each slot, and then writes to it if a cluster accepts writes for it.
    fn check_and_write(&mut self) {
        for (at, slot) in self.newest().slots().all().enumerate() {
            let servers = self.serving_clusters(slot);
            assert!(servers.len() <= 1, "slot {slot} is served by {servers:?}");
            let Some(&cluster_index) = servers.first() else { continue };
            let data = &mut self.data[cluster_index][at];
            assert_eq!(
                *data,
                self.expected_data[at].unwrap_or(*data),
                "slot {slot} has lost a write"
            );
            *data += u32::from(self.clusters[cluster_index].slot_state(slot) != SlotState::Frozen);
            self.expected_data[at] = Some(*data);
        }
    }
}

proptest! {
    #[test]
    fn a_slot_has_one_owner_with_all_writes_and_every_move_ends(
        events in prop::collection::vec((0..100u8, 0..4usize, 0..64usize), 0..500),
    ) {
        let mut model = Model::new();
        for (kind, cluster_index, number) in events {
            if !model.is_lost[cluster_index] {
                model.event(kind, cluster_index, number);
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
            model.publish(cluster_index);
            model.drop_keys(cluster_index);
            model.check_and_write();
        }
        for slot in model.newest().slots().all() {
            let target = index(&model.newest().target(slot).unwrap().id);
            prop_assert_eq!(model.serving_clusters(slot), [target]);
        }
        prop_assert_eq!(model.newest().slots_left(), 0);
    }
}
