//! Moves slots (groups of keys) between three clusters, and checks that the clusters together
//! behave like a single, unsharded store. At random, the test changes the planned moves, replaces
//! leaders, and loses, delays or repeats the steps of moves.
//!
//! Throughout this file, `who` is the index of a cluster in `NAMES`.

use std::collections::{BTreeMap, VecDeque};

use kv_api::keys::Event;
use kv_api::transaction::KeyOrRange;

use super::*;
use crate::store::answers::{ValuesInAnswer, encode_with_idempotency_key};
use crate::store::command::CommandEncoding;
use crate::store::moves::ImportError;

/// Hash tags, the parts of keys in braces. Keys with the same tag are in the same slot. The lease
/// for `TAGS[i]` has the id `i + 1`.
const TAGS: [&str; 5] = ["{p}", "{q}", "{r}", "{s}", "{t}"];

struct Model {
    clusters: Clusters,
    /// The single store that the clusters are compared with. Each write that any cluster accepts is
    /// applied to this store exactly once.
    reference: Store,
    /// The writes with an idempotency key.
    /// Each entry has the index of the write's tag, its command and its first reply.
    retryable_writes: Vec<(usize, Bytes, Reply)>,
    /// Every step that an importer (the part of a cluster that fetches slots) has decided on, with
    /// the index of its cluster. The test may repeat these steps at any time.
    past_steps: Vec<(usize, Step)>,
    /// For each tag: a watch, the cluster that the watch reads from, and the events that the watch
    /// must still return.
    watches: [(Watch, usize, VecDeque<Event>); 5],
    /// The last `mod_revision` seen for each key.
    last_mod_revisions: BTreeMap<String, u64>,
}

/// The value, version and lease of a record. Its revisions are left out, because each cluster
/// counts revisions on its own.
fn without_revisions(record: Option<Record>) -> Option<(Bytes, u64, u64)> {
    record.map(|record| (record.value, record.version, record.lease))
}

impl Model {
    fn write(&mut self, tag_index: usize, choice: usize) {
        let (prefix, lease_id) = (TAGS[tag_index], tag_index as u64 + 1);
        let (key, value) = (format!("{prefix}{}", choice % 3), choice.to_string());
        let range = KeyOrRange::Range(KeyRange::with_prefix(prefix.as_bytes()));
        let mut command = match choice % 16 {
            0 => Command { then: vec![Operation::Delete(range)], ..Command::default() }.encode(),
            1 => LeaseCommand::Revoke { id: lease_id, key: bytes(prefix) }.encode(),
            2..=4 => grant_command(lease_id, &key),
            5..=7 => put_with_expiry(&key, &value, Expiry::WithLease { id: lease_id }),
            8..=9 => put_with_expiry(&key, &value, Expiry::After { ttl_ms: 1000 + choice as u64 }),
            10..=11 => encode_as_command(&delete(&key)),
            _ => encode_as_command(&put(&key, &value)),
        };
        let (plain_command, idempotency_key) =
            (command.clone(), bytes(&self.retryable_writes.len().to_string()));
        if choice.is_multiple_of(5) {
            command =
                encode_with_idempotency_key(&idempotency_key, &plain_command, ValuesInAnswer::Keep);
        }
        for who in 0..3 {
            let is_writable = matches!(
                self.clusters.slot_state(who, prefix),
                SlotState::Serving | SlotState::Exporting
            );
            let reply = self.clusters.apply(who, &command);
            assert_eq!(matches!(reply, Reply::WrongCluster(_)), !is_writable, "{reply:?}");
            let is_answer_saved =
                self.clusters.store_view(who).saved_answers.contains(&idempotency_key);
            self.retryable_writes
                .extend(is_answer_saved.then(|| (tag_index, command.clone(), reply)));
            if is_writable {
                self.apply_to_reference(tag_index, &plain_command);
            }
        }
    }

    /// Lets a key's time to live run out. The store implements a time to live as a *private lease*,
    /// which has the id 0 and only this key. The test ends that lease in every cluster, even in a
    /// cluster that has a copy of the key but does not serve it.
    fn expire(&mut self, tag_index: usize, choice: usize) {
        let key = format!("{}{}", TAGS[tag_index], choice % 3);
        let end_command = |store: &Store, term| {
            let has_key =
                |it: &u64| store.leases.keys(*it).any(|it| it.as_bytes() == key.as_bytes());
            let private_leases = store.leases.granted_after(0).filter(|(_, lease)| lease.id == 0);
            let lease_numbers = private_leases.map(|(number, _)| number).filter(has_key).collect();
            LeaseCommand::End { term: Term(term), lease_numbers }.encode()
        };
        // The command must name the term of its log entry: 1 in the clusters, 0 in the reference.
        for who in 0..3 {
            self.clusters.apply(who, &end_command(&self.clusters.store_view(who), 1));
            if matches!(
                self.clusters.slot_state(who, &key),
                SlotState::Serving | SlotState::Exporting
            ) {
                self.apply_to_reference(tag_index, &end_command(&self.reference, 0));
            }
        }
    }

    fn apply_to_reference(&mut self, tag_index: usize, command: &Bytes) {
        let mut watch = watch_from(TAGS[tag_index], self.reference.revision() + 1);
        self.reference.apply(command);
        self.watches[tag_index].2.extend(watch.read_view(&self.reference).unwrap());
    }

    fn retry(&mut self, choice: usize) {
        let Some((tag_index, command, first_reply)) =
            self.retryable_writes.iter().cycle().nth(choice)
        else {
            return;
        };
        if let Some(owner) = self.clusters.owner(TAGS[*tag_index]) {
            assert_eq!(self.clusters.apply(owner, command), *first_reply);
        }
    }

    /// Checks that the watch for `tag_index` returns each change once and in order, or reports an
    /// interruption.
    fn read_watch(&mut self, tag_index: usize) {
        let (watch, who, expected_events) = &mut self.watches[tag_index];
        let owner = self.clusters.owner(TAGS[tag_index]);
        match (watch.read_view(&self.clusters.store_view(*who)), owner) {
            (Ok(events), _) => {
                for event in events {
                    let expected_event =
                        expected_events.pop_front().expect("the watch returned an extra event");
                    assert_eq!(
                        (event.key, without_revisions(event.record)),
                        (expected_event.key, without_revisions(expected_event.record))
                    );
                }
                assert!(
                    owner != Some(*who) || expected_events.is_empty(),
                    "missed {expected_events:?}"
                );
            }
            (Err(Interruption::Moved), Some(owner)) => *who = owner,
            (Err(Interruption::Compacted(_)), Some(owner)) => {
                let revision = self.clusters.store_view(owner).revision();
                self.watches[tag_index] =
                    (watch_from(TAGS[tag_index], revision + 1), owner, VecDeque::new());
            }
            (Err(_), None) => {}
        }
    }

    /// Carries out one random event. `kind` (0 to 99) selects the action, `who` the cluster, and
    /// `choice` everything else, such as the key or the weight.
    fn run_event(&mut self, kind: u8, who: usize, choice: usize) {
        let (clusters, name, tag_index) =
            (&mut self.clusters, to_cluster_name(NAMES[who]), choice / 16 % TAGS.len());
        match kind {
            0..=1 => clusters.start_plan(Change::Add(Member::new(name, Vec::new()))),
            2 if choice.is_multiple_of(4) => clusters.change_map(ShardMap::cancel_moves),
            2 => clusters.start_plan(Change::Drain(name)),
            3 => clusters.start_plan(Change::Weight(name, 1 + choice as u32 % 4)),
            4..=10 => clusters.sync_map(who),
            11..=13 => _ = clusters.apply(who, &MoveCommand::DropKeys.encode()),
            14 => {
                let revision =
                    clusters.store_view(who).revision().saturating_sub(choice as u64 % 4);
                clusters.apply(who, &encode_compact(revision));
            }
            // A new leader takes over, and starts with a new importer.
            15 => clusters.all[who].importer = Importer::new(TINY_BATCH_SIZES),
            16 => {
                let import = clusters.store_view(who).ownership().unwrap().import().cloned();
                let Some(id) = import.map(|import| import.id) else { return };
                let command = match choice % 2 {
                    0 => MoveCommand::CancelExport(id),
                    _ => MoveCommand::DiscardImport(id, ImportError::NoRoom),
                };
                (0..3).for_each(|who| _ = clusters.apply(who, &command.encode()));
            }
            17..=21 => {
                let past_step = self.past_steps.iter().rev().nth(choice % 12).cloned();
                past_step.into_iter().for_each(|(who, step)| _ = clusters.execute_step(who, step));
            }
            22..=24 => self.retry(choice),
            25..=27 => self.expire(tag_index, choice),
            28..=37 => self.read_watch(tag_index),
            38..=62 => self.write(tag_index, choice),
            _ => {
                for _ in 0..=choice % 4 {
                    let step = clusters.next_step(who);
                    if !matches!(step, Step::Wait(_)) {
                        self.past_steps.push((who, step.clone()));
                    }
                    // Now and then a step is lost, and the importer is told that it failed.
                    if !choice.is_multiple_of(31) {
                        clusters.all[who].last_step_result = clusters.execute_step(who, step);
                    }
                }
            }
        }
    }

    fn check_against_reference(&mut self) {
        let mut key_counts = [0; 3];
        for (lease_id, tag) in (1..).zip(TAGS) {
            let Some(owner) = self.clusters.owner(tag) else { continue };
            let store = self.clusters.store_view(owner);
            assert_eq!(store.lease_info(lease_id), self.reference.lease_info(lease_id));
            for key in (0..3).map(|number| format!("{tag}{number}")) {
                let record = self.clusters.get_record(owner, &key);
                if let Some(Record { mod_revision, .. }) = record {
                    let previous_revision =
                        self.last_mod_revisions.insert(key.clone(), mod_revision).unwrap_or(0);
                    assert!(
                        (previous_revision..=store.revision()).contains(&mod_revision),
                        "{key}"
                    );
                    key_counts[owner] += 1;
                }
                let key = key.as_bytes();
                assert_eq!(
                    without_revisions(record),
                    without_revisions(self.reference.get(key).unwrap())
                );
                assert_eq!(store.lease_of(key), self.reference.lease_of(key));
            }
        }
        for shape in [ListShape::Count, ListShape::Keys] {
            let list_all = ListQuery { shape, limit: 100, ..ListQuery::default() };
            assert_eq!(
                [0, 1, 2].map(|who| self.clusters.store_view(who).list(&list_all).count),
                key_counts
            );
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(case_count(32)))]

    #[test]
    fn several_clusters_behave_like_one_store_while_slots_move(
        events in prop::collection::vec((0..100u8, 0..3usize, 0..1200usize), 0..800),
    ) {
        let mut model = Model {
            clusters: Clusters::new(),
            reference: Store::default(),
            retryable_writes: Vec::new(),
            past_steps: Vec::new(),
            watches: TAGS.map(|tag| (watch_from(tag, 1), A, VecDeque::new())),
            last_mod_revisions: BTreeMap::new(),
        };
        model.clusters.plan_move_from_a_to_b();
        for (kind, who, choice) in events {
            model.run_event(kind, who, choice);
            model.check_against_reference();
        }
        model.clusters.finish_moves();
        (0..model.retryable_writes.len()).for_each(|number| model.retry(number));
        (0..15).for_each(|number| model.read_watch(number % TAGS.len()));
        model.check_against_reference();
        let used_bytes: u64 = (0..3).map(|who| model.clusters.store_view(who).used_bytes()).sum();
        prop_assert_eq!(model.reference.used_bytes(), used_bytes, "the moves left data behind");
    }
}
