//! Tests the binary encoding of the requests and results that nodes send to each other. A message
//! has two parts: a head with everything except the values, and then the bytes of the values.

use std::time::Duration;

use carp::shard_map::Epoch;
use carp::{ClusterName, Moved, Slot};
use kv_api::failure::{Failure, Outcome, Reason};
use kv_api::keys::{LeaseInfo, ListQuery, ListResult, ReadLevel, Record, TTL_MS_RANGE};
use kv_api::transaction::Operation;
use proptest::prelude::*;

use super::*;
use crate::codec::{decode_request, decode_result, encode_request, encode_result};
use crate::request::{Answer, LeaseAction};
use crate::rights::Envelope;
use crate::sharding::{ShardAnswer, ShardRequest};
use crate::store::command::CommandRules;

#[test]
fn encoding_and_decoding_do_not_copy_a_value() {
    let request = put("key", "value");
    let Request::Put { value, .. } = &request else { panic!("expected a put") };
    assert_eq!(encode_request(&request).values.as_ptr(), value.as_ptr());
    let wire_bytes = encode_request(&request).to_bytes();
    let Request::Put { value, .. } = decode_request(&wire_bytes).unwrap().request else {
        panic!("expected a put")
    };
    assert_eq!(value.as_ptr(), wire_bytes[wire_bytes.len() - 5..].as_ptr());
}

/// The decoder refuses the requests that the HTTP server refuses, and any input that is not exactly
/// one message.
#[test]
fn invalid_requests_are_refused() {
    let valid_delete = encode_request(delete("k")).to_bytes();
    let with_byte = |offset: usize, byte: u8| {
        let mut changed = valid_delete.to_vec();
        changed[offset] = byte;
        Bytes::from(changed)
    };
    let put = encode_request(put("k", "value")).to_bytes();
    let cases = [
        (Bytes::new(), "no bytes"),
        (with_byte(0, 1), "version 1, expected 5"),
        // An unknown kind of request.
        (with_byte(1, 9), "invalid request: "),
        // The `Option` tag of `if_match` is neither 0 nor 1.
        (with_byte(14, 2), "invalid request: "),
        // The `Option` tag says that an idempotency key follows, but none does.
        (with_byte(16, 1), "invalid request: "),
        // A huge key length.
        (with_byte(12, 0xff), "invalid request: "),
        ([&valid_delete[..], b"k"].concat().into(), "1 bytes after the end"),
        (put.slice(..put.len() - 1), "a value of 5 bytes, 4 left"),
        (encode_request(delete("")).to_bytes(), "a key must not be empty"),
        (encode_request(delete(&"k".repeat(4097))).to_bytes(), "a key is at most 4096 bytes long"),
    ];
    for (bytes, expected_error) in cases {
        let error = decode_request(&bytes).expect_err(expected_error);
        assert!(error.0.contains(expected_error), "{error}, expected {expected_error}");
    }
    let oversized_query = ListQuery { limit: 10_001, ..ListQuery::default() };
    let list = encode_request(&Request::List {
        query: oversized_query,
        revision: None,
        level: ReadLevel::Linearizable,
    });
    decode_request(&list.to_bytes()).expect_err("a page of 10001 items");
}

#[test]
fn a_result_with_too_many_items_is_refused() {
    let record =
        Record { value: Bytes::new(), create_revision: 1, mod_revision: 1, version: 1, lease: 0 };
    let round_trip_page = |count: usize| {
        let items = vec![(bytes("k"), record.clone()); count];
        let listed =
            ListResult { items, count: count as u64, revision: 1, ..ListResult::default() };
        decode_result(&encode_result(&Ok(Answer::Listed(listed))).to_bytes())
    };
    assert!(round_trip_page(10_000).is_ok() && round_trip_page(10_001).is_err());
}

fn any_bytes(len: std::ops::Range<usize>) -> impl Strategy<Value = Bytes> {
    prop::collection::vec(any::<u8>(), len).prop_map(Bytes::from)
}

fn any_read_level() -> impl Strategy<Value = ReadLevel> {
    let max_stale = prop::option::of(any::<u64>().prop_map(Duration::from_nanos));
    prop_oneof![
        Just(ReadLevel::Linearizable),
        max_stale.prop_map(|max_stale| ReadLevel::Stale { max_stale }),
    ]
}

fn any_idempotency_key() -> impl Strategy<Value = Option<Bytes>> {
    prop::option::of(any_bytes(1..129))
}

fn any_lease_action() -> impl Strategy<Value = LeaseAction> {
    let id = || 1..u64::MAX;
    prop_oneof![
        (any::<u64>(), TTL_MS_RANGE).prop_map(|(id, ttl_ms)| LeaseAction::Grant { id, ttl_ms }),
        id().prop_map(|id| LeaseAction::Revoke { id }),
        id().prop_map(|id| LeaseAction::Renew { id, with_keys: true }),
        id().prop_map(|id| LeaseAction::Show { id }),
        any::<u64>().prop_map(|after| LeaseAction::List { after }),
    ]
}

fn any_condition() -> impl Strategy<Value = Condition> {
    let revision_match = || {
        let revisions =
            prop::collection::vec(any::<u64>(), 0..4).prop_map(RevisionMatch::Revisions);
        prop::option::of(prop_oneof![Just(RevisionMatch::Any), revisions])
    };
    (revision_match(), revision_match(), any_idempotency_key()).prop_map(
        |(if_match, if_none_match, idempotency_key)| Condition {
            if_match,
            if_none_match,
            idempotency_key,
        },
    )
}

fn any_request() -> impl Strategy<Value = Request> {
    let short_bytes = || any_bytes(0..9);
    let query = any_list_query(short_bytes, 1..=10_000u32);
    let key = || any_bytes(1..40);
    prop_oneof![
        (key(), any_read_level()).prop_map(|(key, level)| Request::Get {
            key,
            revision: None,
            level
        }),
        (key(), short_bytes(), any_condition()).prop_map(|(key, value, condition)| Request::Put {
            key,
            value,
            condition
        }),
        (key(), any_condition()).prop_map(|(key, condition)| Request::Delete { key, condition }),
        command::any_command().prop_map(Command::into_request),
        any::<u64>().prop_map(|epoch| ShardRequest::Report { known_epoch: Epoch(epoch) }.into()),
        (any_lease_action(), prop::option::of(key()), any_idempotency_key()).prop_map(
            |(action, key, idempotency_key)| Request::Lease { action, key, idempotency_key }
        ),
        (query, any_read_level()).prop_map(|(query, level)| Request::List {
            query,
            revision: None,
            level
        }),
        (any_cluster_name(), short_bytes())
            .prop_map(|(cluster, map_json)| Request::SetMap { cluster, map_json }),
    ]
}

fn any_record() -> impl Strategy<Value = Record> {
    (any_bytes(0..9), any::<u64>(), any::<u64>(), any::<u64>(), any::<u64>()).prop_map(
        |(value, create_revision, mod_revision, version, lease)| Record {
            lease,
            value,
            create_revision,
            mod_revision,
            version,
        },
    )
}

fn any_cluster_name() -> impl Strategy<Value = ClusterName> {
    "[a-z0-9._:-]{1,128}".prop_map(|name| ClusterName::new(name).unwrap())
}

fn any_reason() -> impl Strategy<Value = Reason> {
    let last_contact = prop::option::of(any::<u64>().prop_map(Duration::from_nanos));
    prop_oneof![
        Just(Reason::NoLeader),
        Just(Reason::LeaderLost),
        Just(Reason::Busy),
        Just(Reason::Deadline),
        Just(Reason::NoSpace),
        Just(Reason::Quota),
        any::<u64>().prop_map(|bytes_max| Reason::TooLarge { bytes_max }),
        last_contact.prop_map(|last_contact| Reason::TooStale { last_contact }),
        Just(Reason::TooManyHops),
        Just(Reason::ShuttingDown),
        Just(Reason::Forming),
        Just(Reason::Restoring),
        any::<String>().prop_map(|why| Reason::Invalid { why }),
        any::<String>().prop_map(|why| Reason::MapRefused { why }),
        any::<u64>().prop_map(|epoch| Reason::MapBehind { epoch }),
        Just(Reason::Moving),
        any_cluster_name().prop_map(|cluster| Reason::Unreachable { cluster }),
        any_cluster_name().prop_map(|cluster| Reason::MapMissing { cluster }),
        prop::collection::btree_map(
            any_cluster_name(),
            prop::collection::vec(any_bytes(1..9), 0..3),
            0..3
        )
        .prop_map(|owners| Reason::SeveralClusters { owners }),
        (any::<u16>(), any_cluster_name(), any::<u32>(), any::<u64>()).prop_map(
            |(slot, owner, slot_epoch, epoch)| Reason::Moved(Box::new(Moved {
                slot: Slot(slot),
                owner,
                slot_epoch,
                epoch: Epoch(epoch),
                urls: vec!["http://10.0.0.1:7001".to_owned()],
            }))
        ),
    ]
}

fn any_list_result() -> impl Strategy<Value = ListResult> {
    let items = prop::collection::vec((any_bytes(1..9), any_record()), 0..4);
    let next = prop::option::of(any_bytes(1..9));
    let shape = prop_oneof![Just(ListShape::Items), Just(ListShape::Keys), Just(ListShape::Count)];
    (shape, items, next, any::<[u64; 3]>()).prop_map(
        |(shape, items, next, [count, revision, slots_digest])| ListResult {
            shape,
            items,
            count,
            next,
            revision,
            slots_digest,
        },
    )
}

fn any_transaction_result() -> impl Strategy<Value = TransactionResult> {
    let operation = prop_oneof![
        (any::<bool>(), any::<u64>())
            .prop_map(|(created, version)| OperationResult::Put { created, version }),
        any::<u64>().prop_map(|deleted| OperationResult::Deleted { deleted }),
        prop::option::of(any_record()).prop_map(OperationResult::Got),
        any_list_result().prop_map(|listed| OperationResult::Listed(Box::new(listed))),
        (any::<bool>(), any::<u32>()).prop_map(|(succeeded, result_count)| {
            OperationResult::Transaction { succeeded, result_count }
        }),
    ];
    (any::<bool>(), any::<u64>(), prop::collection::vec(operation, 0..4)).prop_map(
        |(succeeded, revision, operations)| TransactionResult { succeeded, revision, operations },
    )
}

fn any_result() -> impl Strategy<Value = Result<Answer, Failure>> {
    let outcome =
        prop_oneof![Just(None), Just(Some(Outcome::NotApplied)), Just(Some(Outcome::Unknown)),];
    prop_oneof![
        (prop::option::of(any_record()), any::<u64>())
            .prop_map(|(record, revision)| Ok(Answer::Got { record, revision })),
        (any::<u64>(), any::<bool>())
            .prop_map(|(epoch, changed)| Ok(Answer::MapSet { epoch, changed })),
        (any::<u64>(), any::<bool>(), any::<u64>()).prop_map(|(revision, created, version)| Ok(
            Answer::Put { revision, created, version }
        )),
        (any::<u64>(), any::<u64>())
            .prop_map(|(deleted, revision)| Ok(Answer::Deleted { deleted, revision })),
        (prop::option::of(any::<u64>()), any::<u64>())
            .prop_map(|(current, revision)| Ok(Answer::ConditionFailed { current, revision })),
        any_list_result().prop_map(|listed| Ok(Answer::Listed(listed))),
        any_bytes(0..9).prop_map(|piece| Ok(Answer::Shard(ShardAnswer::Piece(piece)))),
        any_transaction_result().prop_map(|result| Ok(Answer::Transaction(result))),
        prop::collection::vec(any::<u64>(), 0..4).prop_map(|ids| Ok(Answer::Leases(ids))),
        (
            any::<u64>(),
            prop::option::of(any::<u64>()),
            prop::collection::vec(any_bytes(1..9), 0..3)
        )
            .prop_map(|(id, left_ms, keys)| Ok(Answer::Lease(LeaseInfo {
                id,
                ttl_ms: 1000,
                left_ms,
                key_count: keys.len() as u64,
                keys
            }))),
        (any_reason(), outcome).prop_map(|(reason, outcome)| Err(Failure { reason, outcome })),
    ]
}

proptest! {
    #[test]
    fn decoding_reverses_the_encoding_of_requests(request in any_request()) {
        prop_assert_eq!(decode_request(&encode_request(&request).to_bytes()), Ok(request.into()));
    }

    #[test]
    fn decoding_reverses_the_encoding_of_results(result in any_result()) {
        prop_assert_eq!(decode_result(&encode_result(&result).to_bytes()), Ok(result));
    }

    #[test]
    fn truncated_damaged_and_random_bytes_never_panic(
        request in any_request(),
        result in any_result(),
        position in any::<prop::sample::Index>(),
        flip_mask in any::<u8>(),
        random_bytes in any_bytes(0..64),
    ) {
        let messages = [encode_request(&request).to_bytes(), encode_result(&result).to_bytes()];
        for message in messages {
            let offset = position.index(message.len());
            let mut flipped = message.to_vec();
            flipped[offset] ^= flip_mask;
            for bytes in [message.slice(..offset), flipped.into(), random_bytes.clone()] {
                if let Ok(Envelope { request, .. }) = decode_request(&bytes) {
                    prop_assert_eq!(request.validate(), Ok(()));
                }
                let _ = decode_result(&bytes);
            }
        }
    }
}

/// Regression: the values of a request and those of its entry were two copies.
#[test]
fn a_transaction_and_its_entry_share_their_values() {
    let put = Operation::Put { key: bytes("k"), value: vec![7; 4096].into() };
    let request = Command { then: vec![put], ..Command::default() }.into_request();
    let frame = encode_request(&request).to_bytes();
    let forwarded = decode_request(&frame).unwrap().request;
    for request in [&request, &forwarded] {
        let Request::Transaction { command, .. } = request else { panic!("{request:?}") };
        let [Operation::Put { value, .. }] = &command.then[..] else { panic!("{command:?}") };
        assert!(command.bytes().as_ptr_range().contains(&value.as_ptr()));
    }
    assert!(frame.as_ptr_range().contains(&encode_request(forwarded).values.as_ptr()));
}
