//! Generates transactions and list queries for property tests. `sim-tests/tests/reference` includes
//! this file too, so it uses only `kv-api`.

use bytes::Bytes;
use kv_api::key_range::KeyRange;
use kv_api::keys::{Expiry, ListQuery, ListShape};
use kv_api::transaction::{
    Command, Compare, KeyOrRange, Operation, Predicate, Query, RecordField, Relation, SortBy,
};
use proptest::prelude::*;

/// A few keys with common prefixes. The store keeps short keys inline (without a heap allocation),
/// so there are both short and long keys.
fn any_key() -> impl Strategy<Value = Bytes> {
    prop_oneof![
        "[ab]{1,3}".prop_map(Bytes::from),
        "[ab]{1,2}".prop_map(|short| Bytes::from(format!("a{}{short}", "/".repeat(21)))),
        Just(Bytes::from_static(b"\xff")),
        Just(Bytes::from_static(b"\xff\xff")),
    ]
}

/// Generates expiries for a store in which leases 1 and 2 exist, but lease 3 does not.
fn any_expiry() -> impl Strategy<Value = Expiry> {
    let ttl_ms = 1000;
    prop_oneof![
        Just(Expiry::Never),
        Just(Expiry::After { ttl_ms }),
        (1..=2u64).prop_map(|id| Expiry::WithLease { id }),
        Just(Expiry::WithLease { id: 3 }),
    ]
}

fn any_key_or_range() -> impl Strategy<Value = KeyOrRange> {
    let range = (any_key(), prop::option::of(any_key())).prop_map(|(start, end)| {
        KeyOrRange::Range(KeyRange { start, end: end.unwrap_or_default() })
    });
    prop_oneof![4 => any_key().prop_map(KeyOrRange::One), 1 => range]
}

pub(super) fn any_command() -> impl Strategy<Value = Command> {
    let value = || prop_oneof![3 => "[ab]{0,2}", 1 => "[a-z]{200}"].prop_map(Bytes::from);
    let operation = prop_oneof![
        6 => (any_key(), value()).prop_map(|(key, value)| Operation::Put { key, value }),
        2 => any_key_or_range().prop_map(Operation::Delete),
        1 => any_key().prop_map(Operation::Get),
        1 => any_query().prop_map(|query| Operation::List(Box::new(query))),
        2 => any_sorted_query().prop_map(|query| Operation::Query(Box::new(query))),
        1 => (any_key(), prop::option::of(value()))
            .prop_map(|(key, value)| Operation::PutKeepingExpiry { key, value }),
        2 => (any_key(), any_expiry()).prop_map(|(key, expiry)| Operation::Expire { key, expiry }),
    ];
    let revisions = || prop::collection::vec(0..40u64, 0..12);
    let relation = || {
        prop_oneof![
            Just(Relation::Equal),
            Just(Relation::NotEqual),
            Just(Relation::Greater),
            Just(Relation::Less),
        ]
    };
    let field = prop_oneof![
        Just(RecordField::Version),
        Just(RecordField::CreateRevision),
        Just(RecordField::ModRevision),
        Just(RecordField::Lease),
    ];
    let test = prop_oneof![
        (field, relation(), prop_oneof![0..3u64, 0..20u64])
            .prop_map(|(field, relation, number)| Predicate::Number(field, relation, number)),
        (relation(), value()).prop_map(|(relation, value)| Predicate::Value(relation, value)),
        revisions().prop_map(Predicate::RevisionAmong),
        revisions().prop_map(Predicate::RevisionNotAmong),
    ];
    let compares = prop::collection::vec(
        (any_key_or_range(), test).prop_map(|(keys, predicate)| Compare { keys, predicate }),
        0..4,
    )
    .boxed();
    let transaction_of = |operation: BoxedStrategy<Operation>| {
        let operations = prop::collection::vec(operation, 0..4);
        (compares.clone(), operations.clone(), operations)
            .prop_map(|(compares, then, otherwise)| Command { compares, then, otherwise })
            .boxed()
    };
    // Transactions are nested up to two deep, at any place in either branch.
    let operation = operation.boxed();
    (0..2).fold(transaction_of(operation.clone()), |inner, _| {
        let nested = inner.prop_map(|inner| Operation::Transaction(Box::new(inner)));
        transaction_of(prop_oneof![7 => operation.clone(), 1 => nested].boxed())
    })
}

/// Half of the queries name a revision, which may be compacted or in the future.
fn any_sorted_query() -> impl Strategy<Value = Query> {
    use SortBy::{CreateRevision, Key, ModRevision, Value, Version};
    let sort_by = prop::sample::select(&[Key, Version, CreateRevision, ModRevision, Value][..]);
    let filter =
        || prop_oneof![3 => Just(0..=u64::MAX), 1 => (0..15u64).prop_map(|it| it..=it + 5)];
    (any_query(), prop::option::of(1..15u64), filter(), filter(), sort_by).prop_map(
        |(list, revision, create_revisions, mod_revisions, sort_by)| {
            let (limit, ListQuery { range, reverse, shape, .. }) = (list.limit.into(), list);
            Query {
                range,
                revision,
                create_revisions,
                mod_revisions,
                sort_by,
                reverse,
                limit,
                shape,
            }
        },
    )
}

pub(super) fn any_query() -> impl Strategy<Value = ListQuery> {
    any_list_query(|| prop_oneof![Just(Bytes::new()), any_key()], 1..5u32)
}

/// Generates list queries. `any_key` generates the range bounds and the cursor, and `limit`
/// generates the page size.
pub(super) fn any_list_query<S: Strategy<Value = Bytes>>(
    any_key: impl Fn() -> S,
    limit: impl Strategy<Value = u32>,
) -> impl Strategy<Value = ListQuery> {
    let shape = prop_oneof![Just(ListShape::Items), Just(ListShape::Keys), Just(ListShape::Count)];
    let range = (any_key(), any_key()).prop_map(|(start, end)| KeyRange { start, end });
    // The cursor is the last key of the previous page, and keys are never empty.
    let after = prop::option::of(any_key()).prop_map(|it| it.filter(|key| !key.is_empty()));
    (range, after, any::<bool>(), limit, shape).prop_map(|(range, after, reverse, limit, shape)| {
        ListQuery { range, reverse, after, limit, shape }
    })
}
