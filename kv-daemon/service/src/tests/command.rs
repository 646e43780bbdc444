//! Tests of how commands are encoded for the log, and of how invalid encodings are refused.

use kv_api::keys::{Expiry, KEY_BYTES_MAX};
use kv_api::transaction::{
    Compare, KeyOrRange, NESTING_DEPTH_MAX, Operation, Predicate, RecordField, Relation,
};
use proptest::prelude::*;

use super::*;
use crate::store::command::CommandEncoding;
use crate::store::{LogCommand, Store};

/// Logs are read by later versions of the program, so these bytes must not change.
#[test]
fn the_encoding_of_commands_does_not_change() {
    let plain_put = encode_as_command(&put("key", "value"));
    assert_eq!(&plain_put[..], b"\x0a\0\x01\0\x01\x05\x03keyvalue");

    let plain_delete = encode_as_command(&delete("key"));
    assert_eq!(&plain_delete[..], b"\x0a\0\x01\0\x02\x03key");

    // A conditional put ends with a get (`\x03\x01k`), which runs if the condition does not hold.
    let compare_and_swap =
        encode_as_command(&put_if("k", "v", if_match(RevisionMatch::Revisions(vec![300, 3]))));
    assert_eq!(
        &compare_and_swap[..],
        b"\x0a\x01\x01\x01\x05\x01k\x02\xac\x02\x03\x01\x01\x01kv\x03\x01k"
    );

    let put_if_absent = encode_as_command(&put_if("k", "", if_none_match(RevisionMatch::Any)));
    assert_eq!(&put_if_absent[..], b"\x0a\x01\x01\x01\x01\x01k\x01\0\x01\0\x01k\x03\x01k");

    let range = KeyRange::with_prefix(b"a");
    let query = ListQuery {
        range: range.clone(),
        reverse: true,
        after: Some(bytes("ab")),
        limit: 9,
        shape: ListShape::Count,
    };
    let mixed_command = Command {
        compares: vec![
            Compare {
                keys: KeyOrRange::Range(range),
                predicate: Predicate::RevisionNotAmong(vec![]),
            },
            Compare {
                keys: KeyOrRange::One(bytes("b")),
                predicate: Predicate::Value(Relation::Less, bytes("xy")),
            },
        ],
        then: vec![Operation::Transaction(Box::default())],
        otherwise: vec![Operation::List(Box::new(query))],
    };
    let expected = [
        &b"\x0a\x02\x01\x01"[..],
        b"\x06\0\x01a\x01b\0",  // the range from a to b, no revisions
        b"\x04\x01b\x04\x02xy", // the value of b is less than xy
        b"\x05\0\0\0",          // an empty transaction
        b"\x04\x05\x09\x02ab\0\x01a\x01b", // count, descending, limit 9, after ab, from a to b
    ];
    assert_eq!(mixed_command.encode(), expected.concat());
}

/// Decoding a command copies nothing, so that a stored value can share memory with its log entry.
#[test]
fn a_decoded_value_is_a_slice_of_the_command() {
    let command = encode_as_command(&put("key", "value"));
    let Operation::Put { value, .. } = Command::decode(&command).unwrap().then.remove(0) else {
        panic!("expected a put");
    };
    assert_eq!(value.as_ptr(), command[command.len() - 5..].as_ptr());
}

#[test]
fn an_invalid_command_is_refused_with_its_position_and_changes_nothing() {
    let key_too_long = [&b"\x0a\0\x01\0\x03\x81\x20"[..], &[b'k'; 4097]].concat();
    let nested_too_deeply =
        [&b"\x0a"[..], &b"\0\x01\0\x05".repeat(NESTING_DEPTH_MAX), b"\0\0\0"].concat();
    let cases: &[(&[u8], &str)] = &[
        (b"", "command at byte 0: version needs 1 bytes, 0 remain"),
        (b"\x63\0\0\0", "command at byte 0: version 99, only 10 is known"),
        (b"\x04\0\0", "compaction: 1 unexpected bytes after byte 2"),
        (b"\x0a\0\0", "command at byte 3: number of operations needs 1 bytes, 0 remain"),
        (b"\x0a\0\x80\0\0", "command at byte 2: number of operations is not a valid integer"),
        (
            b"\x0a\0\xff\xff\xff\xff\xff\xff\xff\xff\xff\x01\0",
            "command at byte 13: operation needs 1 bytes, 0 remain",
        ),
        (b"\x0a\0\0\0\x07", "command: 1 unexpected bytes after byte 4"),
        (b"\x0a\0\x01\0\x0c", "command at byte 4: operation 12, 1 to 11 are known"),
        (b"\x0a\0\x01\0\x03\0", "command at byte 6: key of 0 bytes, 1 to 4096 are allowed"),
        (&key_too_long, "command at byte 5: key of 4097 bytes, 1 to 4096 are allowed"),
        (
            b"\x0a\0\x01\0\x02\0\x82\x20",
            "command at byte 6: range bound of 4098 bytes, 0 to 4097 are allowed",
        ),
        (
            b"\x0a\0\x01\0\x02\0\0\x82\x20",
            "command at byte 7: range bound of 4098 bytes, 0 to 4097 are allowed",
        ),
        (
            b"\x0a\0\x01\0\x01\xff\xff\xff\xff\x0f\x01kv",
            "command at byte 12: value needs 4294967295 bytes, 1 remain",
        ),
        (b"\x0a\x01\0\0\x08\x01k", "command at byte 4: test 8, 1 to 7 are known"),
        (b"\x0a\x01\0\0\x01\x01k\x05\0", "command at byte 7: relation 5, 1 to 4 are known"),
        (b"\x0a\0\x01\0\x04\x06\x01\0\0\0\0", "command at byte 5: kind of list 6"),
        (b"\x0a\0\x01\0\x04\0\x01\0\x01k", "command at byte 9: a list of a single key"),
        (&nested_too_deeply, "command at byte 32: more than 8 levels"),
    ];
    for (bytes, expected_error) in cases {
        let mut store = Store::default();
        let put_reply = store.apply(&encode_as_command(&put("k", "v")));
        assert!(matches!(put_reply, Reply::Transaction(_)));
        let Reply::Malformed(malformed) = store.apply(&Bytes::copy_from_slice(bytes)) else {
            panic!("{bytes:?} was executed");
        };
        assert_eq!(malformed.0, *expected_error);
        assert_eq!((store.revision(), store.key_count()), (2, 1));
    }
}

/// A truncated command is refused, wherever it was cut.
#[test]
fn every_truncated_command_is_refused() {
    let command =
        encode_as_command(&put_if("key", "value", if_match(RevisionMatch::Revisions(vec![1, 2]))));
    for len in 0..command.len() {
        assert!(Command::decode(&command.slice(..len)).is_err(), "{len} bytes were accepted");
    }
}

/// Regression: a checkpoint command with trailing bytes used to be accepted, although no node
/// writes such a command.
#[test]
fn a_checkpoint_command_with_trailing_bytes_is_refused() {
    let checkpoint = LogCommand::encode_checkpoint();
    assert_eq!(LogCommand::decode(&checkpoint), Ok(LogCommand::Checkpoint));
    LogCommand::decode(&bytes("\x08\0")).expect_err("a trailing byte must be refused");
}

fn any_key() -> impl Strategy<Value = Bytes> {
    prop_oneof![Just(1), 2..30usize, Just(KEY_BYTES_MAX)]
        .prop_flat_map(|len| prop::collection::vec(any::<u8>(), len))
        .prop_map(Bytes::from)
}

fn any_value() -> impl Strategy<Value = Bytes> {
    prop_oneof![0..50usize, 120..140usize]
        .prop_flat_map(|len| prop::collection::vec(any::<u8>(), len))
        .prop_map(Bytes::from)
}

fn any_key_or_range() -> impl Strategy<Value = KeyOrRange> {
    let bound = || prop_oneof![Just(Bytes::new()), any_key()];
    let range =
        (bound(), bound()).prop_map(|(start, end)| KeyOrRange::Range(KeyRange { start, end }));
    prop_oneof![any_key().prop_map(KeyOrRange::One), range]
}

fn any_operation() -> impl Strategy<Value = Operation> {
    let query = any_list_query(any_key, any::<u32>());
    prop_oneof![
        (any_key(), any_value()).prop_map(|(key, value)| Operation::Put { key, value }),
        any_key_or_range().prop_map(Operation::Delete),
        any_key().prop_map(Operation::Get),
        (any_key(), any::<u64>()).prop_map(|(key, id)| {
            let expiry = match id % 3 {
                0 => Expiry::Never,
                1 => Expiry::After { ttl_ms: id },
                _ => Expiry::WithLease { id },
            };
            Operation::Expire { key, expiry }
        }),
        query.prop_map(|query| Operation::List(Box::new(query))),
    ]
}

fn any_compare() -> impl Strategy<Value = Compare> {
    let revisions = || prop::collection::vec(any::<u64>(), 0..4);
    let test = prop_oneof![
        any::<u64>().prop_map(|it| Predicate::Number(RecordField::Version, Relation::Equal, it)),
        any::<u64>().prop_map(|it| Predicate::Number(
            RecordField::CreateRevision,
            Relation::NotEqual,
            it
        )),
        any::<u64>().prop_map(|it| Predicate::Number(
            RecordField::ModRevision,
            Relation::Greater,
            it
        )),
        any::<u64>().prop_map(|it| Predicate::Number(RecordField::Lease, Relation::Equal, it)),
        any_value().prop_map(|value| Predicate::Value(Relation::Less, value)),
        revisions().prop_map(Predicate::RevisionAmong),
        revisions().prop_map(Predicate::RevisionNotAmong),
    ];
    (any_key_or_range(), test).prop_map(|(keys, predicate)| Compare { keys, predicate })
}

pub(crate) fn any_command() -> impl Strategy<Value = Command> {
    let commands_with = |operations: BoxedStrategy<Vec<Operation>>| {
        (prop::collection::vec(any_compare(), 0..3), operations.clone(), operations)
            .prop_map(|(compares, then, otherwise)| Command { compares, then, otherwise })
    };
    let flat_commands = commands_with(prop::collection::vec(any_operation(), 0..4).boxed());
    flat_commands.prop_recursive(3, 8, 2, move |inner| {
        let inner = inner.prop_map(|inner| Operation::Transaction(Box::new(inner)));
        commands_with(prop::collection::vec(prop_oneof![any_operation(), inner], 0..3).boxed())
    })
}

proptest! {
    #[test]
    fn decoding_reverses_the_encoding(command in any_command()) {
        let bytes = command.encode();
        prop_assert_eq!(Command::decode(&bytes), Ok(command));
    }

    /// Decoding a damaged command gives an error or another valid command, but never panics.
    #[test]
    fn flipped_and_random_bytes_never_panic(
        command in any_command(),
        flips in prop::collection::vec((any::<prop::sample::Index>(), any::<u8>()), 1..4),
        noise in prop::collection::vec(any::<u8>(), 0..64),
    ) {
        let mut damaged = command.encode().to_vec();
        for (at, mask) in flips {
            let at = at.index(damaged.len());
            damaged[at] ^= mask;
        }
        if let Ok(decoded) = Command::decode(&Bytes::from(damaged.clone())) {
            prop_assert_eq!(&decoded.encode()[..], &damaged[..], "two encodings of one command");
        }
        let mut store = Store::default();
        store.apply(&Bytes::from(damaged));
        store.apply(&Bytes::from(noise));
    }
}
