//! Compares every shape of query, at every revision, with plain copies of the store's keys. The
//! histories are long enough to have blocks in their index.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use kv_api::keys::{EventId, ListResult, Record};
use kv_api::transaction::{KeyOrRange, Operation, Query, SortBy};
use proptest::collection::vec;
use raft_core::state_machine::SnapshotSource;

use super::*;
use crate::store::Store;
use crate::store::command::CommandEncoding;
use crate::store::command::encode_compact;
use crate::store::snapshot::{SnapshotDecoder, SnapshotEncoder};

type Records = BTreeMap<Bytes, Record>;

/// A key, and its new value unless it is deleted.
type Write = (u16, Option<u8>);

/// Every third key is too long to be stored inline.
fn key(number: u16) -> Bytes {
    format!("{number:04}{}", if number.is_multiple_of(3) { "/with/a/rather/long/name" } else { "" })
        .into()
}

/// A store, and its records at each revision.
struct Checked {
    store: Store,
    records_at: BTreeMap<u64, Records>,
    /// The key of each change.
    changes: Vec<(EventId, Bytes)>,
}

impl Checked {
    fn new() -> Checked {
        let records_at = BTreeMap::from([(1, Records::new())]);
        Checked { store: Store::default(), records_at, changes: Vec::new() }
    }

    fn write(&mut self, writes: &[Write]) {
        let revision = self.store.revision() + 1;
        let mut records = self.records_at[&(revision - 1)].clone();
        let (mut then, mut ids) = (Vec::new(), (0..).map(|number| EventId { revision, number }));
        for (key, value) in writes.iter().map(|(number, value)| (key(*number), value)) {
            let old = records.remove(&key);
            if old.is_some() || value.is_some() {
                self.changes.push((ids.next().unwrap(), key.clone()));
            }
            let Some(value) = value.map(|it| Bytes::from(vec![it])) else {
                then.push(Operation::Delete(KeyOrRange::One(key)));
                continue;
            };
            then.push(Operation::Put { key: key.clone(), value: value.clone() });
            let (create_revision, version) =
                old.map_or((revision, 1), |it| (it.create_revision, it.version + 1));
            records.insert(
                key,
                Record { value, create_revision, mod_revision: revision, version, lease: 0 },
            );
        }
        self.store.apply(&Command { then, ..Command::default() }.encode());
        self.records_at.insert(self.store.revision(), records);
    }

    /// A restored store has other blocks.
    fn restart(&mut self) {
        let mut encoder = SnapshotEncoder::new(self.store.clone());
        let mut decoder = SnapshotDecoder::up_to_level(0);
        while let Some(piece) = encoder.next_piece() {
            decoder.read_piece(&piece).unwrap();
        }
        self.store = decoder.finish().unwrap();
    }

    fn check(&self, query: &Query) {
        let (store, range) = (&self.store, &query.range);
        for (&revision, records) in self.records_at.range(store.oldest_revision()..) {
            let query = Query { revision: Some(revision), ..query.clone() };
            let expected = ListResult { revision: store.revision(), ..answer(records, &query) };
            assert_eq!(store.query(&query, usize::MAX), Ok(expected), "{query:?}");
            let key = &range.start;
            assert_eq!(store.get_at(key, revision), Ok(records.get(key).cloned()));

            let from = EventId { revision, number: query.limit as u32 % 3 };
            let later = &self.changes[self.changes.partition_point(|(id, _)| *id < from)..];
            let next = later.iter().find(|(_, key)| range.contains(key)).map(|(id, _)| *id);
            let end = EventId { revision: store.revision() + 1, number: 0 };
            assert_eq!(store.next_change(range, from), Some(next.unwrap_or(end)));
        }
    }
}

fn answer(records: &Records, query: &Query) -> ListResult {
    let mut items = Vec::from_iter(records.iter().filter(|(key, _)| query.range.contains(key)));
    let count = items.len() as u64;
    items.retain(|(_, record)| {
        query.shape != ListShape::Count
            && query.create_revisions.contains(&record.create_revision)
            && query.mod_revisions.contains(&record.mod_revision)
    });
    let field = |(key, record): &(&Bytes, &Record)| match query.sort_by {
        SortBy::Key => (0, Bytes::clone(key)),
        SortBy::Value => (0, record.value.clone()),
        SortBy::Version => (record.version, Bytes::new()),
        SortBy::CreateRevision => (record.create_revision, Bytes::new()),
        SortBy::ModRevision => (record.mod_revision, Bytes::new()),
    };
    match query.reverse {
        true => items.sort_by_key(|it| Reverse(field(it))),
        false => items.sort_by_key(field),
    }
    let has_more = query.limit < items.len() as u64;
    let to_item = |(key, record): (&Bytes, &Record)| {
        let value = record.value.slice(..usize::from(query.shape == ListShape::Items));
        (key.clone(), Record { value, ..record.clone() })
    };
    let items = Vec::from_iter(items.into_iter().take(query.limit as usize).map(to_item));
    let next = items.last().filter(|_| has_more).map(|(key, _)| key.clone());
    ListResult { shape: query.shape, items, count, next, ..ListResult::default() }
}

fn any_query() -> impl Strategy<Value = Query> {
    use SortBy::{CreateRevision, Key, ModRevision, Value, Version};
    let range = prop_oneof![
        Just(KeyRange::default()),
        (0..120_u16).prop_map(|it| KeyRange::of_key(&key(it))),
        (0..120_u16, 0..120_u16).prop_map(|(a, b)| KeyRange { start: key(a), end: key(b) }),
    ];
    let filter = || prop_oneof![3 => Just(0..=u64::MAX), 1 => (0..30_u64, 0..30_u64).prop_map(|(a, b)| a..=b)];
    let order = prop::sample::select(&[Key, Key, Value, Version, CreateRevision, ModRevision][..]);
    let limit = prop_oneof![0..8_u64, Just(u64::MAX)];
    let shape = prop::sample::select(&[ListShape::Items, ListShape::Keys, ListShape::Count][..]);
    (range, filter(), filter(), order, any::<bool>(), limit, shape).prop_map(
        |(range, create_revisions, mod_revisions, sort_by, reverse, limit, shape)| Query {
            range,
            revision: None,
            create_revisions,
            mod_revisions,
            sort_by,
            reverse,
            limit,
            shape,
        },
    )
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(case_count(64)))]

    /// The queries also run in between, so later ones meet blocks that are sorted already.
    #[test]
    fn every_query_at_every_revision_agrees_with_a_copy_of_that_revision(
        transactions in vec(vec((0..120_u16, prop::option::weighted(0.7, 0..4_u8)), 0..150), 1..30),
        queries in vec(any_query(), 8),
        (compacted_after, restarted_after) in (0..40_usize, 0..40_usize),
    ) {
        let mut checked = Checked::new();
        for (number, writes) in transactions.iter().enumerate() {
            checked.write(writes);
            checked.check(&queries[number % queries.len()]);
            if number == compacted_after {
                checked.store.apply(&encode_compact(checked.store.revision() / 2));
            }
            if number == restarted_after {
                checked.restart();
            }
        }
        queries.iter().for_each(|query| checked.check(query));
    }
}

#[test]
fn blocks_of_all_lengths_give_the_same_answers() {
    let (mut checked, mut random) = (Checked::new(), 1_u64);
    for revision in 0..50 {
        // Each key is written for a few revisions, so that most blocks lack it.
        let write = |_| {
            random = random.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
            (revision * 10 + (random >> 40) as u16 % 40, (random >> 62 != 0).then_some(1))
        };
        checked.write(&Vec::from_iter((0..3000).map(write)));
    }
    assert!(2 * 65_536 < checked.changes.len());
    let middle = KeyRange { start: key(200), end: key(300) };
    for range in [KeyRange::default(), middle, KeyRange::of_key(&key(505))] {
        checked.check(&Query::of(range.clone()));
        checked.check(&Query { reverse: true, limit: 5, ..Query::of(range) });
    }
}
