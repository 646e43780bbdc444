//! Tests of the store: revisions, transactions, lists, and memory use.

use kv_api::failure::Reason;
use kv_api::keys::{ListQuery, ListShape, Record};
use kv_api::transaction::{Compare, KeyOrRange, Operation, Predicate, RecordField, Relation};
use proptest::prelude::*;

use super::strategies::{any_command, any_query};
use super::*;
use crate::store::command::CommandEncoding;
use crate::store::command::{Abort, CommandRules, TRANSACTION_BYTES_MAX};
use crate::store::{LIST_BYTES_MAX, Store};

pub fn store_of(requests: &[Request]) -> Store {
    let mut store = Store::default();
    for request in requests {
        store.apply(&encode_as_command(request));
    }
    store
}

#[test]
fn only_changes_raise_the_revision() {
    let mut store = Store::default();
    let mut apply = |request: &Request| {
        let reply = store.apply(&encode_as_command(request));
        (reply, store.revision())
    };
    let put_done = |revision, created, version| {
        (success_reply(revision, vec![OperationResult::Put { created, version }]), revision)
    };
    let delete_done = |revision, deleted| {
        (success_reply(revision, vec![OperationResult::Deleted { deleted }]), revision)
    };
    // If the condition of a write does not hold, the reply contains the key's current record.
    // `current` is the `mod_revision` and the `version` of that record.
    let condition_failed = |current: Option<(u64, u64)>, revision| {
        let record = current.map(|(mod_revision, version)| Record {
            value: bytes("1"),
            create_revision: 2,
            mod_revision,
            version,
            lease: 0,
        });
        (failed_compare_reply(revision, vec![OperationResult::Got(record)]), revision)
    };

    assert_eq!(apply(&delete("a")), delete_done(1, 0));
    assert_eq!(apply(&put("a", "1")), put_done(2, true, 1));
    assert_eq!(apply(&put("a", "1")), put_done(3, false, 2), "the same value is a change too");
    assert_eq!(
        apply(&put_if("a", "2", if_match(RevisionMatch::Revisions(vec![2])))),
        condition_failed(Some((3, 2)), 3)
    );
    assert_eq!(apply(&put_if("b", "2", if_match(RevisionMatch::Any))), condition_failed(None, 3));
    assert_eq!(
        apply(&put_if("a", "2", if_none_match(RevisionMatch::Any))),
        condition_failed(Some((3, 2)), 3)
    );
    let revisions_2_and_3 = RevisionMatch::Revisions(vec![2, 3]);
    assert_eq!(
        apply(&put_if("a", "2", if_none_match(revisions_2_and_3.clone()))),
        condition_failed(Some((3, 2)), 3)
    );
    assert_eq!(apply(&put_if("a", "3", if_match(revisions_2_and_3))), put_done(4, false, 3));
    assert_eq!(apply(&put_if("b", "1", if_none_match(RevisionMatch::Any))), put_done(5, true, 1));
    assert_eq!(apply(&delete("a")), delete_done(6, 1));
    // The key starts again at version 1, but with a revision that was never used before.
    assert_eq!(apply(&put("a", "4")), put_done(7, true, 1));
    let expected =
        Record { value: bytes("4"), create_revision: 7, mod_revision: 7, version: 1, lease: 0 };
    assert_eq!(store.get(b"a"), Ok(Some(expected)));
    assert_eq!(store.get(b"missing"), Ok(None));
    assert_eq!((store.key_count(), store.bytes()), (2, 4));
}

#[test]
fn no_old_revision_matches_after_the_revisions_are_raised() {
    let old_store = store_of(&[put("a", "1"), put("b", "1"), put("a", "2"), delete("b")]);
    let mut store = old_store.with_revisions_raised(100);
    assert_eq!((store.revision(), store.key_count(), store.bytes()), (106, 1, old_store.bytes()));
    let expected =
        Record { value: bytes("2"), create_revision: 102, mod_revision: 104, version: 2, lease: 0 };
    assert_eq!(store.get(b"a"), Ok(Some(expected)));
    let if_any_old_revision = if_match(RevisionMatch::Revisions((1..=5).collect()));
    let reply = store.apply(&encode_as_command(&put_if("a", "3", if_any_old_revision)));
    let Reply::Transaction(result) = reply else { panic!("{reply:?}") };
    assert!(!result.succeeded);
}

fn op_put(key: &str, value: &str) -> Operation {
    Operation::Put { key: bytes(key), value: bytes(value) }
}

fn op_delete(key: &str) -> Operation {
    Operation::Delete(KeyOrRange::One(bytes(key)))
}

fn unconditional_transaction(operations: Vec<Operation>) -> Command {
    Command { then: operations, ..Command::default() }
}

fn compares_on_key(key: &str, predicate: Predicate) -> Vec<Compare> {
    vec![Compare { keys: KeyOrRange::One(bytes(key)), predicate }]
}

fn prefix_range(prefix: &str) -> KeyOrRange {
    KeyOrRange::Range(KeyRange::with_prefix(prefix.as_bytes()))
}

#[test]
fn a_transaction_makes_one_revision_and_its_operations_see_each_other() {
    let mut store = store_of(&[put("a", "1")]);
    let command = Command {
        compares: compares_on_key("a", Predicate::EXISTS),
        then: vec![
            op_put("b", "2"),
            op_delete("a"),
            Operation::Get(bytes("a")),
            op_put("a", "3"),
            Operation::Get(bytes("b")),
        ],
        otherwise: vec![op_delete("b")],
    };
    let put_done = OperationResult::Put { created: true, version: 1 };
    let b = Record { value: bytes("2"), create_revision: 3, mod_revision: 3, version: 1, lease: 0 };
    let results = vec![
        put_done.clone(),
        OperationResult::Deleted { deleted: 1 },
        OperationResult::Got(None),
        put_done,
        OperationResult::Got(Some(b)),
    ];
    assert_eq!(store.apply(&command.encode()), success_reply(3, results));

    let failing_command = Command {
        compares: compares_on_key("a", Predicate::ABSENT),
        then: vec![],
        otherwise: vec![op_delete("b")],
    };
    let results = vec![OperationResult::Deleted { deleted: 1 }];
    assert_eq!(store.apply(&failing_command.encode()), failed_compare_reply(4, results));
}

/// As in etcd: the version and revisions of a missing key count as 0, and any compare of its value
/// fails.
#[test]
fn a_missing_key_or_an_empty_range_compares_as_in_etcd() {
    let store = store_of(&[put("a/1", "x"), put("a/2", "y")]);
    let mod_revision_is_zero = || Predicate::Number(RecordField::ModRevision, Relation::Equal, 0);
    let compare_with_empty_value = |relation| Predicate::Value(relation, bytes(""));
    for (keys, predicate, expected) in [
        (KeyOrRange::One(bytes("b")), mod_revision_is_zero(), true),
        (
            KeyOrRange::One(bytes("b")),
            Predicate::Number(RecordField::Version, Relation::Less, 1),
            true,
        ),
        (KeyOrRange::One(bytes("b")), compare_with_empty_value(Relation::NotEqual), false),
        (KeyOrRange::One(bytes("a/1")), compare_with_empty_value(Relation::NotEqual), true),
        (prefix_range("b/"), mod_revision_is_zero(), true),
        (prefix_range("b/"), compare_with_empty_value(Relation::NotEqual), false),
        (prefix_range("a/"), mod_revision_is_zero(), false),
        (
            prefix_range("a/"),
            Predicate::Number(RecordField::CreateRevision, Relation::Greater, 0),
            true,
        ),
        (prefix_range("a/"), Predicate::Number(RecordField::ModRevision, Relation::Less, 3), false),
        (prefix_range("a/"), Predicate::Value(Relation::Greater, bytes("w")), true),
    ] {
        let compares = vec![Compare { keys, predicate }];
        let command = Command { compares: compares.clone(), ..Command::default() };
        let Reply::Transaction(result) = store.clone().apply(&command.encode()) else { panic!() };
        assert_eq!(result.succeeded, expected, "{compares:?}");
    }
}

/// The results of a nested transaction follow its `OperationResult::Transaction` entry. A nested
/// transaction shares the revision of the outer one, and its compares see the store as it was
/// before the outer transaction began.
#[test]
fn a_transaction_inside_another_has_compares_of_its_own() {
    let mut store = store_of(&[put("a", "1")]);
    let inner = |value| Command {
        compares: compares_on_key("a", Predicate::Value(Relation::Equal, bytes(value))),
        then: vec![Operation::Delete(prefix_range("a")), op_put("c", "3")],
        otherwise: vec![],
    };
    let inner = |value| Operation::Transaction(Box::new(inner(value)));
    let reply = store
        .apply(&unconditional_transaction(vec![op_put("a", "2"), inner("2"), inner("1")]).encode());
    let put_done = |created, version| OperationResult::Put { created, version };
    let results = vec![
        put_done(false, 2),
        OperationResult::Transaction { succeeded: false, result_count: 0 },
        OperationResult::Transaction { succeeded: true, result_count: 2 },
        OperationResult::Deleted { deleted: 1 },
        put_done(true, 1),
    ];
    assert_eq!(reply, success_reply(3, results));
    assert_eq!((store.key_count(), store.revision()), (1, 3));
}

/// If the results are too large for an answer, the transaction is refused and changes nothing.
#[test]
fn a_transaction_with_too_large_results_changes_nothing() {
    let large = "v".repeat(LIST_BYTES_MAX / 2 + 1);
    let mut store = store_of(&[put("a", &large), put("b", &large)]);
    let before = store.clone();
    let get = |key| Operation::Get(bytes(key));
    let two_large_gets = unconditional_transaction(vec![op_put("c", "1"), get("a"), get("b")]);
    assert_eq!(store.apply(&two_large_gets.encode()), Reply::Aborted(Abort::ResultsTooLarge));
    assert!(store == before);
    let Reply::Transaction(result) =
        store.apply(&unconditional_transaction(vec![get("a"), op_delete("b")]).encode())
    else {
        panic!("a result with only one large value was refused")
    };
    assert_eq!((result.revision, store.key_count()), (4, 1));
}

#[test]
fn a_request_is_decoded_only_up_to_the_most_operations_of_a_valid_one() {
    let decode = |count| {
        let inner = unconditional_transaction(vec![op_delete("a"); count]);
        let outer = unconditional_transaction(vec![Operation::Transaction(inner.into())]);
        let request = crate::codec::encode_request(outer.into_request());
        crate::codec::decode_request(&request.to_bytes()).is_ok()
    };
    assert_eq!([131_071, 131_072].map(decode), [true, false]);
}

#[test]
fn the_rules_for_transactions_are_checked() {
    let check = |command: &Command| command.validate(command.encode().len());
    let many_puts =
        unconditional_transaction((0..10_000).map(|n| op_put(&format!("k{n}"), "v")).collect());
    assert_eq!(check(&many_puts), Ok(()));
    let large = "v".repeat(TRANSACTION_BYTES_MAX);
    assert_eq!(
        check(&unconditional_transaction(vec![op_put("a", &large), op_delete("b")])),
        Ok(())
    );
    let error = check(&unconditional_transaction(vec![op_put("a", &large), op_put("b", &large)]))
        .unwrap_err();
    assert!(
        matches!(&error, Reason::Invalid { why } if why.contains("at most 8 MiB")),
        "{error:?}"
    );
    check(&unconditional_transaction(vec![op_delete("a"); 200_000]))
        .expect_err("too many operations");

    let puts_key_twice =
        unconditional_transaction(vec![op_put("a", "1"), op_delete("a"), op_put("a", "2")]);
    let error = check(&puts_key_twice).unwrap_err();
    assert_eq!(error, Reason::DuplicateKey { key: bytes("a") });
    let put_in_both_branches = |key| Command {
        then: vec![op_put(key, "1")],
        otherwise: vec![op_put(key, "2")],
        ..Command::default()
    };
    let put_a_then_nested = |inner| {
        unconditional_transaction(vec![op_put("a", "1"), Operation::Transaction(Box::new(inner))])
    };
    assert_eq!(
        check(&put_a_then_nested(put_in_both_branches("b"))),
        Ok(()),
        "only one of the two branches is executed"
    );
    check(&put_a_then_nested(put_in_both_branches("a")))
        .expect_err("the inner transaction puts the same key");
    let list = ListQuery { limit: 0, ..ListQuery::default() };
    check(&unconditional_transaction(vec![Operation::List(Box::new(list))]))
        .expect_err("a page without items");
}

/// The routing keys decide which cluster serves a transaction. A range has a routing key only if
/// all its keys share a hash tag (the `{t}` in `{t}/x`), which puts them in the same slot (group of
/// keys).
#[test]
fn a_transaction_is_routed_by_its_keys_and_tagged_ranges() {
    let command = Command {
        compares: vec![Compare { keys: prefix_range("{t}/x"), predicate: Predicate::EXISTS }],
        then: vec![op_put("a", "1"), Operation::Get(bytes("b"))],
        otherwise: vec![Operation::Delete(KeyOrRange::One(bytes("c")))],
    };
    let keys: [&[u8]; 4] = [b"{t}/x", b"a", b"b", b"c"];
    assert_eq!(command.routing_keys(), keys);
    assert!(!command.mixes_multi_slot_range_with_others());
    let untagged_range = unconditional_transaction(vec![Operation::Delete(prefix_range("x{t"))]);
    assert!(
        untagged_range.routing_keys().is_empty()
            && !untagged_range.mixes_multi_slot_range_with_others()
    );
    let range_and_put =
        unconditional_transaction(vec![Operation::Delete(prefix_range("x")), op_put("a", "1")]);
    assert!(range_and_put.mixes_multi_slot_range_with_others());
}

/// Changes of the store do not affect a view that was taken before.
#[test]
fn a_clone_is_a_view_that_does_not_change() {
    let mut store = store_of(&[put("a", "1"), put("b", "2")]);
    let (view, digest) = (store.clone(), store.digest());
    for request in [put("a", "x"), delete("b"), put("c", "y")] {
        store.apply(&encode_as_command(&request));
    }
    assert_eq!((view.digest(), view.key_count(), view.revision()), (digest, 2, 3));
    assert_eq!(view.get(b"a").unwrap().unwrap().value, bytes("1"));
    assert_ne!(store.digest(), digest);
}

/// The tree can keep a deleted key in an inner node, so no key may be a slice of its command.
#[test]
fn no_key_keeps_its_command_in_memory() {
    let mut store = Store::default();
    // Copy the commands into plain buffers, because `is_unique` does not work on the buffers that
    // `raft_core::buffer` creates for short data.
    let commands: Vec<Bytes> = (0..500)
        .map(|n| {
            encode_as_command(&put(&format!("a key that is not inline {n:03}"), &"v".repeat(900)))
        })
        .map(|command| Bytes::from(command.to_vec()))
        .collect();
    for command in &commands {
        store.apply(command);
    }
    assert!(commands.iter().all(Bytes::is_unique), "a key or a value keeps its command in memory");
}

/// A small value of a large transaction must not keep the whole transaction in memory.
#[test]
fn a_large_transaction_is_freed_although_its_values_are_stored() {
    let mut store = Store::default();
    let put = |n: u32| op_put(&n.to_string(), &"v".repeat(999));
    let command = unconditional_transaction((0..100).map(put).collect()).encode();
    store.apply(&command);
    assert!(command.is_unique());
    assert_eq!(store.get(b"7").unwrap().unwrap().value, bytes(&"v".repeat(999)));
}

#[test]
fn a_page_of_large_values_is_shorter_and_has_a_next_page() {
    let value = "v".repeat(LIST_BYTES_MAX / 2);
    let store = store_of(&[put("a", &value), put("b", &value), put("c", &value)]);
    let mut query = ListQuery { limit: 10, ..ListQuery::default() };
    let page = store.list(&query);
    assert_eq!((page.count, page.next.clone()), (2, Some(bytes("b"))));
    query.after = page.next;
    let page = store.list(&query);
    assert_eq!((page.count, page.next), (1, None));

    let large = value.repeat(3);
    let store = store_of(&[put("a", &large), put("b", &large), put("c", "")]);
    let page = store.list(&ListQuery { limit: 10, ..ListQuery::default() });
    assert_eq!(page.count, 1, "the first item is included whatever its size");
    let keys_query = ListQuery { limit: 10, shape: ListShape::Keys, ..ListQuery::default() };
    assert_eq!(store.list(&keys_query).count, 3, "values do not count in a list of keys only");
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(case_count(256)))]

    /// The pages of a list together contain each key exactly once.
    #[test]
    fn all_pages_together_are_the_whole_list(
        commands in prop::collection::vec(any_command(), 1..60),
        query in any_query(),
    ) {
        let mut store = Store::default();
        commands.iter().for_each(|command| drop(store.apply(&command.encode())));
        let mut page_query = ListQuery { after: None, shape: ListShape::Items, ..query };
        let whole_list = store.list(&ListQuery { limit: 10_000, ..page_query.clone() });
        let mut items = Vec::new();
        loop {
            let page = store.list(&page_query);
            prop_assert!(page.items.len() <= page_query.limit as usize);
            items.extend(page.items);
            page_query.after = page.next;
            if page_query.after.is_none() {
                break;
            }
        }
        prop_assert_eq!(items, whole_list.items);
        let count_query = ListQuery { shape: ListShape::Count, ..page_query };
        prop_assert_eq!(store.list(&count_query).count, whole_list.count);
    }
}
