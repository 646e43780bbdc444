use std::time::Duration;

use carp::shard_map::Epoch;
use carp::{MemberId, Moved, Slot};
use proptest::prelude::*;

use super::*;
use crate::codec::{decode_request, decode_result, encode_request, encode_result};
use crate::request::{
    Answer, Failure, LeaseAction, LeaseInfo, ListQuery, Listed, Outcome, ReadLevel, Reason, Record,
    TTL_MS_RANGE,
};
use crate::sharding::{ShardAnswer, ShardRequest};

/// Nodes of different versions talk to each other, so these bytes must not change without a new
/// version number.
#[test]
fn the_encoding_of_requests_does_not_change() {
    let parts =
        encode_request(&put_if("key", "value", if_match(RevisionMatch::Revisions(vec![7]))));
    let expected = [
        &b"\x05\x01\0\0\0"[..],                                // version 5, put
        b"\x03\0\0\0\0\0\0\0key",                              // the key
        b"\0\0\0\0\0\0\0\0",                                   // the value follows the head
        b"\x01\x01\0\0\0\x01\0\0\0\0\0\0\0\x07\0\0\0\0\0\0\0", // if_match: revision 7
        b"\0\0",                                               // no if_none_match, no retry key
        b"\x01\0\0\0\0\0\0\0\x05\0\0\0",                       // one value of 5 bytes
    ];
    assert_eq!((&parts.head[..], &parts.values[..]), (&expected.concat()[..], &b"value"[..]));
    let expected = b"\x05\x02\0\0\0\x01\0\0\0\0\0\0\0k\0\0\0\0\0\0\0\0\0\0\0";
    assert_eq!(&encode_request(&delete("k")).to_bytes()[..], expected);
}

#[test]
fn the_encoding_of_results_does_not_change() {
    let put = Ok(Answer::Put { revision: 9, created: true, version: 1 });
    let expected = [
        &b"\x05\0\0\0\0\x01\0\0\0"[..],              // version 5, success, put
        b"\x09\0\0\0\0\0\0\0\x01\x01\0\0\0\0\0\0\0", // revision 9, created, version 1
        b"\0\0\0\0\0\0\0\0",                         // no values
    ];
    assert_eq!(encode_result(&put).to_bytes(), expected.concat());
    let failed = Err(Failure { reason: Reason::LeaderLost, outcome: Some(Outcome::Unknown) });
    let expected = b"\x05\x01\0\0\0\x01\0\0\0\x01\x01\0\0\0\0\0\0\0\0\0\0\0";
    assert_eq!(&encode_result(&failed).to_bytes()[..], expected);
    let record =
        Record { value: bytes("v"), create_revision: 1, mod_revision: 2, version: 3, lease: 0 };
    let items = vec![(bytes("a"), record.clone()), (bytes("b"), record)];
    let listed = Listed { items, count: 2, revision: 4, ..Listed::default() };
    let parts = encode_result(&Ok(Answer::Listed(listed)));
    assert!(parts.head.ends_with(b"\x02\0\0\0\0\0\0\0\x01\0\0\0\x01\0\0\0"));
    assert_eq!(&parts.values[..], b"vv");
}

#[test]
fn encoding_and_decoding_do_not_copy_a_value() {
    let request = put("key", "value");
    let Request::Put { value, .. } = &request else { panic!("expected a put") };
    assert_eq!(encode_request(&request).values.as_ptr(), value.as_ptr());
    let wire = encode_request(&request).to_bytes();
    let Request::Put { value, .. } = decode_request(&wire).unwrap() else {
        panic!("expected a put")
    };
    assert_eq!(value.as_ptr(), wire[wire.len() - 5..].as_ptr());
}

/// The decoder refuses the requests that the HTTP server refuses, and any input that is not exactly
/// one message.
#[test]
fn invalid_requests_are_refused() {
    let valid = encode_request(&delete("k")).to_bytes();
    let with_byte = |at: usize, byte: u8| {
        let mut changed = valid.to_vec();
        changed[at] = byte;
        Bytes::from(changed)
    };
    let put = encode_request(&put("k", "value")).to_bytes();
    let cases = [
        (Bytes::new(), "no bytes"),
        (with_byte(0, 1), "version 1, expected 5"),
        (with_byte(1, 9), "invalid request: "),
        (with_byte(14, 2), "invalid request: "),
        (with_byte(16, 1), "invalid request: "),
        (with_byte(12, 0xff), "invalid request: "),
        ([&valid[..], b"k"].concat().into(), "1 bytes after the end"),
        (put.slice(..put.len() - 1), "a value of 5 bytes, 4 left"),
        (encode_request(&delete("")).to_bytes(), "a key must not be empty"),
        (encode_request(&delete(&"k".repeat(4097))).to_bytes(), "a key is at most 4096 bytes long"),
    ];
    for (bytes, why) in cases {
        let refused = decode_request(&bytes).expect_err(why);
        assert!(refused.0.contains(why), "{refused}, expected {why}");
    }
    let list = ListQuery { limit: 10_001, ..ListQuery::default() };
    let list = encode_request(&Request::List {
        query: list,
        revision: None,
        level: ReadLevel::Linearizable,
    });
    decode_request(&list.to_bytes()).expect_err("a page of 10001 items");
}

#[test]
fn a_result_with_too_many_items_is_refused() {
    let record =
        Record { value: Bytes::new(), create_revision: 1, mod_revision: 1, version: 1, lease: 0 };
    let decoded = |count: usize| {
        let items = vec![(bytes("k"), record.clone()); count];
        let listed = Listed { items, count: count as u64, revision: 1, ..Listed::default() };
        decode_result(&encode_result(&Ok(Answer::Listed(listed))).to_bytes())
    };
    assert!(decoded(10_000).is_ok() && decoded(10_001).is_err());
}

fn any_bytes(len: std::ops::Range<usize>) -> impl Strategy<Value = Bytes> {
    prop::collection::vec(any::<u8>(), len).prop_map(Bytes::from)
}

fn any_level() -> impl Strategy<Value = ReadLevel> {
    let stale = prop::option::of(any::<u64>().prop_map(Duration::from_nanos));
    prop_oneof![
        Just(ReadLevel::Linearizable),
        stale.prop_map(|max_stale| ReadLevel::Stale { max_stale }),
    ]
}

fn any_retry_key() -> impl Strategy<Value = Option<Bytes>> {
    prop::option::of(any_bytes(1..129))
}

fn any_lease_action() -> impl Strategy<Value = LeaseAction> {
    let id = || 1..u64::MAX;
    prop_oneof![
        (any::<u64>(), TTL_MS_RANGE).prop_map(|(id, ttl_ms)| LeaseAction::Grant { id, ttl_ms }),
        id().prop_map(|id| LeaseAction::Revoke { id }),
        id().prop_map(|id| LeaseAction::Renew { id }),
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
    (revision_match(), revision_match(), any_retry_key()).prop_map(
        |(if_match, if_none_match, retry_key)| Condition { if_match, if_none_match, retry_key },
    )
}

fn any_request() -> impl Strategy<Value = Request> {
    let part = || any_bytes(0..9);
    let query = any_list(part, 1..=10_000u32);
    let key = || any_bytes(1..40);
    prop_oneof![
        (key(), any_level()).prop_map(|(key, level)| Request::Get { key, revision: None, level }),
        (key(), part(), any_condition()).prop_map(|(key, value, condition)| Request::Put {
            key,
            value,
            condition
        }),
        (key(), any_condition()).prop_map(|(key, condition)| Request::Delete { key, condition }),
        command::any_command().prop_map(Command::into_request),
        any::<u64>().prop_map(|epoch| ShardRequest::Report { known: Epoch(epoch) }.into()),
        (any_lease_action(), prop::option::of(key()), any_retry_key())
            .prop_map(|(action, key, retry_key)| Request::Lease { action, key, retry_key }),
        (query, any_level()).prop_map(|(query, level)| Request::List {
            query,
            revision: None,
            level
        }),
        (any_name(), part()).prop_map(|(cluster, text)| Request::SetMap { cluster, text }),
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

fn any_name() -> impl Strategy<Value = MemberId> {
    "[a-z0-9._:-]{1,128}".prop_map(|name| MemberId::new(name).unwrap())
}

fn any_reason() -> impl Strategy<Value = Reason> {
    let contact = prop::option::of(any::<u64>().prop_map(Duration::from_nanos));
    prop_oneof![
        Just(Reason::NoLeader),
        Just(Reason::LeaderLost),
        Just(Reason::Busy),
        Just(Reason::Deadline),
        Just(Reason::NoSpace),
        Just(Reason::Quota),
        any::<u64>().prop_map(|bytes_max| Reason::TooLarge { bytes_max }),
        contact.prop_map(|last_contact| Reason::TooStale { last_contact }),
        Just(Reason::TooManyHops),
        Just(Reason::ShuttingDown),
        Just(Reason::Forming),
        Just(Reason::Restoring),
        any::<String>().prop_map(|why| Reason::Invalid { why }),
        any::<String>().prop_map(|why| Reason::MapRefused { why }),
        any::<u64>().prop_map(|epoch| Reason::MapBehind { epoch }),
        Just(Reason::Moving),
        any_name().prop_map(|cluster| Reason::Unreachable { cluster }),
        any_name().prop_map(|cluster| Reason::MapMissing { cluster }),
        prop::collection::btree_map(any_name(), prop::collection::vec(any_bytes(1..9), 0..3), 0..3)
            .prop_map(|owners| Reason::SeveralClusters { owners }),
        (any::<u16>(), any_name(), any::<u32>(), any::<u64>()).prop_map(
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

fn any_listed() -> impl Strategy<Value = Listed> {
    let items = prop::collection::vec((any_bytes(1..9), any_record()), 0..4);
    let next = prop::option::of(any_bytes(1..9));
    let shape = prop_oneof![Just(ListShape::Items), Just(ListShape::Keys), Just(ListShape::Count)];
    (shape, items, next, any::<[u64; 3]>()).prop_map(
        |(shape, items, next, [count, revision, slots_digest])| Listed {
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
        any_listed().prop_map(|listed| OperationResult::Listed(Box::new(listed))),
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
        any_listed().prop_map(|listed| Ok(Answer::Listed(listed))),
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
        prop_assert_eq!(decode_request(&encode_request(&request).to_bytes()), Ok(request));
    }

    #[test]
    fn decoding_reverses_the_encoding_of_results(result in any_result()) {
        prop_assert_eq!(decode_result(&encode_result(&result).to_bytes()), Ok(result));
    }

    #[test]
    fn truncated_damaged_and_random_bytes_never_panic(
        request in any_request(),
        result in any_result(),
        place in any::<prop::sample::Index>(),
        flip in any::<u8>(),
        noise in any_bytes(0..64),
    ) {
        let parts = [encode_request(&request).to_bytes(), encode_result(&result).to_bytes()];
        for whole in parts {
            let at = place.index(whole.len());
            let mut flipped = whole.to_vec();
            flipped[at] ^= flip;
            for bytes in [whole.slice(..at), flipped.into(), noise.clone()] {
                if let Ok(request) = decode_request(&bytes) {
                    prop_assert_eq!(request.validate(), Ok(()));
                }
                let _ = decode_result(&bytes);
            }
        }
    }
}
