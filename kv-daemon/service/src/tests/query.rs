//! Tests of queries, `PutKeepingExpiry` (a write to a key that must already exist), and the other
//! store features that etcd's API needs. The server's test `etcd_comparison` compares the results
//! of random requests with those of etcd.

use bytes::Bytes;
use kv_api::key_range::KeyRange;
use kv_api::keys::{EventId, Expiry};
use kv_api::transaction::{Command, Operation, Query, SortBy};
use raft_core::state_machine::SnapshotSource;

use crate::store::command::CommandEncoding;
use crate::store::command::{Abort, Reply, encode_compact};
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

fn all_keys() -> Query {
    Query::of(KeyRange::default())
}

#[test]
fn a_query_filters_then_sorts_then_limits() {
    let mut store = Store::default();
    for (key, value) in [("b", "1"), ("c", "2"), ("a", "3"), ("b", "4")] {
        execute(&mut store, vec![put(key, value)]);
    }
    for (query, expected_keys, count, has_more) in [
        (all_keys(), "abc", 3, false),
        (Query { limit: 3, reverse: true, ..all_keys() }, "cba", 3, false),
        (Query { limit: 2, ..all_keys() }, "ab", 3, true),
        (Query { sort_by: SortBy::CreateRevision, ..all_keys() }, "bca", 3, false),
        (Query { sort_by: SortBy::Version, reverse: true, ..all_keys() }, "bac", 3, false),
        (
            Query { sort_by: SortBy::Value, create_revisions: 3..=9, limit: 1, ..all_keys() },
            "c",
            3,
            true,
        ),
        (
            Query { sort_by: SortBy::ModRevision, mod_revisions: 0..=4, ..all_keys() },
            "ca",
            3,
            false,
        ),
        (Query { sort_by: SortBy::Value, revision: Some(3), ..all_keys() }, "bc", 2, false),
    ] {
        let page = store.query(&query, usize::MAX).unwrap();
        let keys: String = page.items.iter().map(|(key, _)| char::from(key[0])).collect();
        assert_eq!(
            (&*keys, page.count, page.next.is_some()),
            (expected_keys, count, has_more),
            "{query:?}"
        );
    }
    assert_eq!(store.query(&all_keys(), 200), Err(Abort::ResultsTooLarge));
}

#[test]
fn a_refused_operation_rolls_back_the_whole_transaction() {
    let mut store = Store::default();
    execute(&mut store, vec![put("a", "1")]);
    store.apply(&encode_compact(2));
    let before = store.clone();
    let query_at =
        |revision| Operation::Query(Box::new(Query { revision: Some(revision), ..all_keys() }));
    for (operation, refusal) in [
        (query_at(1), Abort::Compacted { oldest: 2 }),
        (query_at(3), Abort::FutureRevision { current: 2 }),
        (
            Operation::PutKeepingExpiry { key: "b".into(), value: Some("2".into()) },
            Abort::KeyNotFound,
        ),
    ] {
        assert_eq!(execute(&mut store, vec![put("a", "2"), operation]), Reply::Aborted(refusal));
        assert_eq!(store, before);
    }
}

#[test]
fn events_record_the_lease_of_their_write_and_survive_a_snapshot() {
    let mut store = Store::default();
    store.apply(&LeaseCommand::Grant { id: 7, ttl_ms: 1000, key: Bytes::new() }.encode());
    let expire = |expiry| Operation::Expire { key: "a".into(), expiry };
    execute(&mut store, vec![put("a", "1"), expire(Expiry::WithLease { id: 7 })]);
    execute(&mut store, vec![Operation::PutKeepingExpiry { key: "a".into(), value: None }]);
    assert_eq!(store.lease_of(b"a"), Some((7, 1000)));
    execute(&mut store, vec![expire(Expiry::Never)]);

    let (events, _) = store.changes(&KeyRange::default(), EventId::default(), 9, 9).unwrap();
    let records = events.into_iter().map(|event| event.record).chain(store.get(b"a"));
    let leases: Vec<_> = records.flatten().map(|it| (it.version, it.lease)).collect();
    assert_eq!(leases, [(1, 7), (2, 7), (2, 0)]);

    let mut decoder = SnapshotDecoder::up_to_level(0);
    decoder.read_piece(&SnapshotEncoder::new(store.clone()).next_piece().unwrap()).unwrap();
    assert_eq!(decoder.finish(), Ok(store));
}

#[test]
fn queries_and_compactions_limit_how_much_of_a_long_history_they_visit() {
    let mut store = Store::default();
    for _ in 0..5 {
        execute(&mut store, (0..40_000).map(|key| put(key.to_string(), "")).collect());
    }
    let old_revision_query = Query { revision: Some(2), ..Query::of(KeyRange::of_key(b"1")) };
    let reply = execute(&mut store, vec![Operation::Query(Box::new(old_revision_query))]);
    assert_eq!(reply, Reply::Aborted(Abort::TooManyKeys));
    // One compaction drops only a limited number of changes, so two are needed to reach revision 6.
    for oldest in [5, 6] {
        assert_eq!(store.apply(&encode_compact(6)), Reply::Compacted { oldest });
    }
}
