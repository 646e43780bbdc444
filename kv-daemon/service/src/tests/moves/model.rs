//! While slots move, the clusters together behave like one store without a shard map. Plans change
//! and leaders are replaced at random, and the steps of moves are lost, late or repeated.

use std::collections::{BTreeMap, VecDeque};

use super::*;
use crate::request::Event;
use crate::store::answers::{KeepValues, encode_with_retry_key};
use crate::store::command::Keys;
use crate::store::moves::ImportProblem;

/// Hash tags: keys with the same tag are in the same slot. The lease for `TAGS[i]` has the id
/// `i + 1`.
const TAGS: [&str; 5] = ["{p}", "{q}", "{r}", "{s}", "{t}"];

struct Model {
    clusters: Clusters,
    /// The reference: a single store. Each write that any cluster accepts is applied to it exactly
    /// once.
    reference: Store,
    /// The writes with a retry key, each with its tag and its first reply.
    retryable_writes: Vec<(usize, Bytes, Reply)>,
    /// Every step that an importer has decided on, with its cluster. The test may repeat these
    /// steps at any time.
    steps: Vec<(usize, Step)>,
    /// For each tag: a watch, the cluster that the watch reads from, and the events that it must
    /// still return.
    watches: [(Watch, usize, VecDeque<Event>); 5],
    /// The last `mod_revision` seen for each key.
    revisions: BTreeMap<String, u64>,
}

/// The parts of a record that do not depend on the revision of its cluster.
fn content(record: Option<Record>) -> Option<(Bytes, u64, u64)> {
    record.map(|record| (record.value, record.version, record.lease))
}

impl Model {
    fn write(&mut self, tag: usize, number: usize) {
        let (prefix, lease) = (TAGS[tag], tag as u64 + 1);
        let (key, value) = (format!("{prefix}{}", number % 3), number.to_string());
        let range = Keys::Range(KeyRange::with_prefix(prefix.as_bytes()));
        let mut command = match number % 16 {
            0 => Command { then: vec![Operation::Delete(range)], ..Command::default() }.encode(),
            1 => LeaseCommand::Revoke { id: lease, key: bytes(prefix) }.encode(),
            2..=4 => grant(lease, &key),
            5..=7 => put_with(&key, &value, Expiry::WithLease { id: lease }),
            8..=9 => put_with(&key, &value, Expiry::After { ttl_ms: 1000 + number as u64 }),
            10..=11 => encoded(&delete(&key)),
            _ => encoded(&put(&key, &value)),
        };
        let (plain, retry_key) = (command.clone(), bytes(&self.retryable_writes.len().to_string()));
        if number.is_multiple_of(5) {
            command = encode_with_retry_key(&retry_key, &plain, KeepValues::Yes);
        }
        for who in 0..3 {
            let is_writable = matches!(
                self.clusters.state(who, prefix),
                SlotState::Serving | SlotState::Exporting
            );
            let reply = self.clusters.apply(who, &command);
            assert_eq!(matches!(reply, Reply::WrongCluster(_)), !is_writable, "{reply:?}");
            let is_kept = self.clusters.view(who).answers.contains(&retry_key);
            self.retryable_writes.extend(is_kept.then(|| (tag, command.clone(), reply)));
            if is_writable {
                self.apply_to_reference(tag, &plain);
            }
        }
    }

    /// Expires a key's TTL in every cluster, including clusters that hold the key but do not serve
    /// it.
    fn expire(&mut self, tag: usize, number: usize) {
        let key = format!("{}{}", TAGS[tag], number % 3);
        let end = |store: &Store, term| {
            let has_key =
                |it: &u64| store.leases.keys(*it).any(|it| it.as_bytes() == key.as_bytes());
            let private = store.leases.after(0).filter(|(_, lease)| lease.id == 0);
            let numbers = private.map(|(number, _)| *number).filter(has_key).collect();
            LeaseCommand::End { term: Term(term), numbers }.encode()
        };
        for who in 0..3 {
            self.clusters.apply(who, &end(&self.clusters.view(who), 1));
            if matches!(self.clusters.state(who, &key), SlotState::Serving | SlotState::Exporting) {
                self.apply_to_reference(tag, &end(&self.reference, 0));
            }
        }
    }

    fn apply_to_reference(&mut self, tag: usize, command: &Bytes) {
        let mut watch = watch_from(TAGS[tag], self.reference.revision() + 1);
        self.reference.apply(command);
        self.watches[tag].2.extend(watch.read_view(&self.reference).unwrap());
    }

    fn retry(&mut self, number: usize) {
        let Some((tag, command, reply)) = self.retryable_writes.iter().cycle().nth(number) else {
            return;
        };
        if let Some(owner) = self.clusters.owner(TAGS[*tag]) {
            assert_eq!(self.clusters.apply(owner, command), *reply);
        }
    }

    /// Checks that the watch for `tag` returns each change once and in order, or reports an
    /// interruption.
    fn read_watch(&mut self, tag: usize) {
        let (watch, who, expected) = &mut self.watches[tag];
        let owner = self.clusters.owner(TAGS[tag]);
        match (watch.read_view(&self.clusters.view(*who)), owner) {
            (Ok(events), _) => {
                for event in events {
                    let next = expected.pop_front().expect("the watch returned an extra event");
                    assert_eq!(
                        (event.key, content(event.record)),
                        (next.key, content(next.record))
                    );
                }
                assert!(owner != Some(*who) || expected.is_empty(), "missed {expected:?}");
            }
            (Err(Interruption::Moved), Some(owner)) => *who = owner,
            (Err(Interruption::Compacted(_)), Some(owner)) => {
                let revision = self.clusters.view(owner).revision();
                self.watches[tag] = (watch_from(TAGS[tag], revision + 1), owner, VecDeque::new());
            }
            (Err(_), None) => {}
        }
    }

    /// Carries out one random event. `kind` (0 to 99) selects the action, `who` the cluster, and
    /// `number` all other choices.
    fn event(&mut self, kind: u8, who: usize, number: usize) {
        let (clusters, name, tag) = (&mut self.clusters, id(NAMES[who]), number / 16 % TAGS.len());
        match kind {
            0..=1 => clusters.plan(Change::Add(Member::new(name, Vec::new()))),
            2 if number.is_multiple_of(4) => clusters.change_map(ShardMap::cancel_moves),
            2 => clusters.plan(Change::Drain(name)),
            3 => clusters.plan(Change::Weight(name, 1 + number as u32 % 4)),
            4..=10 => clusters.sync_map(who),
            11..=13 => _ = clusters.apply(who, &MoveCommand::Drop.encode()),
            14 => {
                let revision = clusters.view(who).revision().saturating_sub(number as u64 % 4);
                clusters.apply(who, &encode_compact(revision));
            }
            15 => clusters.all[who].importer = Importer::new(SIZES),
            16 => {
                let import = clusters.view(who).ownership().unwrap().import().cloned();
                let Some(id) = import.map(|import| import.id) else { return };
                let command = match number % 2 {
                    0 => MoveCommand::Cancel(id),
                    _ => MoveCommand::Discard(id, ImportProblem::NoRoom),
                };
                (0..3).for_each(|who| _ = clusters.apply(who, &command.encode()));
            }
            17..=21 => {
                let old = self.steps.iter().rev().nth(number % 12).cloned();
                old.into_iter().for_each(|(who, step)| _ = clusters.carry_out(who, step));
            }
            22..=24 => self.retry(number),
            25..=27 => self.expire(tag, number),
            28..=37 => self.read_watch(tag),
            38..=62 => self.write(tag, number),
            _ => {
                for _ in 0..=number % 4 {
                    let step = clusters.decide(who);
                    if !matches!(step, Step::Wait(_)) {
                        self.steps.push((who, step.clone()));
                    }
                    // Now and then a step is lost, and the importer is told that it failed.
                    if !number.is_multiple_of(31) {
                        clusters.all[who].input = clusters.carry_out(who, step);
                    }
                }
            }
        }
    }

    fn check(&mut self) {
        let mut counts = [0; 3];
        for (lease, tag) in (1..).zip(TAGS) {
            let Some(owner) = self.clusters.owner(tag) else { continue };
            let store = self.clusters.view(owner);
            assert_eq!(store.lease(lease), self.reference.lease(lease));
            for key in (0..3).map(|number| format!("{tag}{number}")) {
                let record = self.clusters.record(owner, &key);
                if let Some(Record { mod_revision, .. }) = record {
                    let last = self.revisions.insert(key.clone(), mod_revision).unwrap_or(0);
                    assert!((last..=store.revision()).contains(&mod_revision), "{key}");
                    counts[owner] += 1;
                }
                let key = key.as_bytes();
                assert_eq!(content(record), content(self.reference.get(key).unwrap()));
                assert_eq!(store.lease_of(key), self.reference.lease_of(key));
            }
        }
        for shape in [ListShape::Count, ListShape::Keys] {
            let all = ListQuery { shape, limit: 100, ..ListQuery::default() };
            assert_eq!([0, 1, 2].map(|who| self.clusters.view(who).list(&all).count), counts);
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(32))]

    #[test]
    fn several_clusters_behave_like_one_store_while_slots_move(
        events in prop::collection::vec((0..100u8, 0..3usize, 0..1200usize), 0..800),
    ) {
        let mut model = Model {
            clusters: Clusters::new(),
            reference: Store::default(),
            retryable_writes: Vec::new(),
            steps: Vec::new(),
            watches: TAGS.map(|tag| (watch_from(tag, 1), A, VecDeque::new())),
            revisions: BTreeMap::new(),
        };
        model.clusters.drain_a();
        for (kind, who, number) in events {
            model.event(kind, who, number);
            model.check();
        }
        model.clusters.finish();
        (0..model.retryable_writes.len()).for_each(|number| model.retry(number));
        (0..15).for_each(|number| model.read_watch(number % TAGS.len()));
        model.check();
        let used_bytes: u64 = (0..3).map(|who| model.clusters.view(who).used_bytes()).sum();
        prop_assert_eq!(model.reference.used_bytes(), used_bytes, "the moves left data behind");
    }
}
