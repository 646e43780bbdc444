//! Tests of queries, rewrites, and the other store features that etcd's API needs. The server's
//! test `etcd_comparison` compares the results of random requests with those of etcd.

use bytes::Bytes;
use raft_core::state_machine::SnapshotSource;

use crate::key_range::KeyRange;
use crate::request::{EventId, Expiry};
use crate::store::command::{Command, Operation, Refusal, Reply, encode_compact};
use crate::store::query::{Query, SortBy};
use crate::store::snapshot::{SnapshotDecoder, SnapshotEncoder};
use crate::store::{LeaseCommand, Store};

fn put(key: impl Into<Bytes>, value: &'static str) -> Operation {
    Operation::Put { key: key.into(), value: value.into() }
}

fn execute(store: &mut Store, then: Vec<Operation>) -> Reply {
    let command = Command { then, ..Command::default() };
    let encoded = command.encode();
    assert_eq!(Command::decode(&encoded), Ok(command));
    store.apply(&encoded)
}

fn all() -> Query {
    Query::of(KeyRange::default())
}

#[test]
fn a_query_filters_then_sorts_then_limits() {
    let mut store = Store::default();
    for (key, value) in [("b", "1"), ("c", "2"), ("a", "3"), ("b", "4")] {
        execute(&mut store, vec![put(key, value)]);
    }
    for (query, keys, count, more) in [
        (all(), "abc", 3, false),
        (Query { limit: 3, reverse: true, ..all() }, "cba", 3, false),
        (Query { limit: 2, ..all() }, "ab", 3, true),
        (Query { sort_by: SortBy::CreateRevision, ..all() }, "bca", 3, false),
        (Query { sort_by: SortBy::Version, reverse: true, ..all() }, "bac", 3, false),
        (Query { sort_by: SortBy::Value, created: 3..=9, limit: 1, ..all() }, "c", 3, true),
        (Query { sort_by: SortBy::ModRevision, modified: 0..=4, ..all() }, "ca", 3, false),
        (Query { sort_by: SortBy::Value, revision: Some(3), ..all() }, "bc", 2, false),
    ] {
        let found = store.query(&query, usize::MAX).unwrap();
        let names: String = found.items.iter().map(|(key, _)| char::from(key[0])).collect();
        assert_eq!((&*names, found.count, found.next.is_some()), (keys, count, more), "{query:?}");
    }
    assert_eq!(store.query(&all(), 200), Err(Refusal::ResultsTooLarge));
}

#[test]
fn a_refused_operation_rolls_back_the_whole_transaction() {
    let mut store = Store::default();
    execute(&mut store, vec![put("a", "1")]);
    store.apply(&encode_compact(2));
    let before = store.clone();
    let at = |revision| Operation::Query(Box::new(Query { revision: Some(revision), ..all() }));
    for (operation, refusal) in [
        (at(1), Refusal::Compacted { oldest: 2 }),
        (at(3), Refusal::FutureRevision { current: 2 }),
        (Operation::Rewrite { key: "b".into(), value: Some("2".into()) }, Refusal::NoKey),
    ] {
        assert_eq!(execute(&mut store, vec![put("a", "2"), operation]), Reply::Refused(refusal));
        assert_eq!(store, before);
    }
}

#[test]
fn events_record_the_lease_of_their_write_and_survive_a_snapshot() {
    let mut store = Store::default();
    store.apply(&LeaseCommand::Grant { id: 7, ttl_ms: 1000, key: Bytes::new() }.encode());
    let expire = |expiry| Operation::Expire { key: "a".into(), expiry };
    execute(&mut store, vec![put("a", "1"), expire(Expiry::WithLease { id: 7 })]);
    execute(&mut store, vec![Operation::Rewrite { key: "a".into(), value: None }]);
    assert_eq!(store.lease_of(b"a"), Some((7, 1000)));
    execute(&mut store, vec![expire(Expiry::Never)]);

    let (events, _) = store.changes(&KeyRange::default(), EventId::default(), 9, 9).unwrap();
    let records = events.into_iter().map(|event| event.record).chain(store.get(b"a"));
    let leases: Vec<_> = records.flatten().map(|it| (it.version, it.lease)).collect();
    assert_eq!(leases, [(1, 7), (2, 7), (2, 0)]);

    let mut decoder = SnapshotDecoder::new();
    decoder.read_piece(&SnapshotEncoder::new(store.clone()).next_piece().unwrap()).unwrap();
    assert_eq!(decoder.finish(), Ok(store));
}

#[test]
fn queries_and_compactions_limit_how_much_of_a_long_history_they_visit() {
    let mut store = Store::default();
    for _ in 0..5 {
        execute(&mut store, (0..40_000).map(|key| put(key.to_string(), "")).collect());
    }
    let old = Query { revision: Some(2), ..Query::of(KeyRange::of_key(b"1")) };
    let refused = execute(&mut store, vec![Operation::Query(Box::new(old))]);
    assert_eq!(refused, Reply::Refused(Refusal::TooManyKeys));
    // A compaction is limited too, so it takes two commands to reach revision 6.
    for oldest in [5, 6] {
        assert_eq!(store.apply(&encode_compact(6)), Reply::Compacted { oldest });
    }
}
