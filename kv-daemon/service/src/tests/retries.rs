//! Tests of idempotency keys: a repeated write is executed once, and gets the same
//! answer each time.

use std::time::Duration;

use kv_api::transaction::{KeyOrRange, Operation};
use raft_core::state_machine::StateMachine;
use raft_core::types::{Index, LogPosition, Term};

use super::call::ms;
use super::snapshot::{collect_pieces, position_at, restore};
use super::*;
use crate::request::LeaseAction;
use crate::store::LogCommand;
use crate::store::answers::{ValuesInAnswer, encode_with_idempotency_key};
use crate::store::command::CommandEncoding;
use crate::store::command::CommandRules;
use crate::store::shared::SharedStore;

/// Adds the idempotency key `key` to a put or delete.
fn with_idempotency_key(request: Request, key: &str) -> Request {
    let idempotency_key = Some(bytes(key));
    match request {
        Request::Put { key, value, condition } => {
            Request::Put { key, value, condition: Condition { idempotency_key, ..condition } }
        }
        Request::Delete { key, condition } => {
            Request::Delete { key, condition: Condition { idempotency_key, ..condition } }
        }
        other => panic!("{other:?} is not a write of one key"),
    }
}

fn apply(store: &mut SharedStore, index: u64, command: &Bytes) -> Reply {
    store.apply(LogPosition::new(Index(index), Term(1)), command)
}

#[test]
fn a_repeated_write_is_carried_out_once() {
    let mut store = SharedStore::new();
    let create = encode_as_command(&with_idempotency_key(
        put_if("a", "1", if_none_match(RevisionMatch::Any)),
        "x",
    ));
    let first_reply = success_reply(2, vec![OperationResult::Put { created: true, version: 1 }]);
    assert_eq!(apply(&mut store, 1, &create), first_reply);
    apply(&mut store, 2, &encode_as_command(&delete("a")));
    // The write is not executed again, although the key is absent and so its condition holds. The
    // retry gets the saved answer.
    assert_eq!(apply(&mut store, 3, &create), first_reply);
    assert_eq!((store.revision(), store.view().key_count()), (3, 0));
    let different_write = encode_as_command(&with_idempotency_key(put("a", "2"), "x"));
    assert_eq!(apply(&mut store, 4, &different_write), Reply::IdempotencyKeyReused);

    // The saved answer survives a restart from a snapshot.
    let mut restored = SharedStore::new();
    restore(&mut restored, &collect_pieces(store.snapshot())).unwrap();
    assert!(restored.view() == store.view());
    assert_eq!(apply(&mut restored, 5, &create), first_reply);
}

#[test]
fn a_refused_write_does_not_use_up_its_idempotency_key() {
    let mut store = SharedStore::new();
    let then = vec![Operation::Expire {
        key: bytes("a"),
        expiry: kv_api::keys::Expiry::WithLease { id: 7 },
    }];
    let command = Command { then, ..Command::default() }.encode();
    let command = encode_with_idempotency_key(&bytes("x"), &command, ValuesInAnswer::Keep);
    assert!(matches!(apply(&mut store, 1, &command), Reply::Aborted(_)));
    apply(
        &mut store,
        2,
        &crate::store::LeaseCommand::Grant { id: 7, ttl_ms: 1000, key: Bytes::new() }.encode(),
    );
    assert!(matches!(apply(&mut store, 3, &command), Reply::Transaction(_)));
}

#[test]
fn saved_answers_are_forgotten_when_they_expire_but_never_to_make_room() {
    let mut store = SharedStore::new();
    let answers_kept_for = Duration::from_secs(100);
    let upkeep = Upkeep { answers_kept_for, ..UPKEEP };
    let mut index = 0;
    let mut apply_with_idempotency_key = |store: &mut SharedStore, idempotency_key: u32| {
        index += 1;
        // Each answer has a value of 1 MiB.
        let then = vec![Operation::Get(bytes("large")), Operation::Get(bytes("a"))];
        let command = Command { then, ..Command::default() }.encode();
        apply(
            store,
            index,
            &encode_with_idempotency_key(
                &bytes(&idempotency_key.to_string()),
                &command,
                ValuesInAnswer::Keep,
            ),
        )
    };
    apply(&mut store, 1, &encode_as_command(&put("large", &"v".repeat(1 << 20))));
    let first_refused_key = (0..200).find(|idempotency_key| {
        apply_with_idempotency_key(&mut store, *idempotency_key) == Reply::TooManyIdempotencyKeys
    });
    assert_eq!(first_refused_key, Some(64));
    // A saved answer has a log index, but no time. So the first call makes the leader note that
    // index 30 was applied at time 0. 100 seconds later, the answers below that index expire.
    assert!(upkeep.due_commands(&store, || ms(0), Term(1), Index(30)).is_empty());
    assert!(upkeep.due_commands(&store, || ms(99_999), Term(1), Index(64)).is_empty());
    let due = upkeep.due_commands(&store, || ms(100_000), Term(1), Index(64));
    let [forget] = &due[..] else { panic!("{due:?}") };
    assert_eq!(LogCommand::decode(forget), Ok(LogCommand::ForgetAnswers(Index(30))));
    apply(&mut store, 100, forget);
    assert!(
        matches!(apply_with_idempotency_key(&mut store, 100), Reply::Transaction(_)),
        "there is room again"
    );
}

#[test]
fn an_idempotency_key_has_1_to_128_bytes() {
    for (length, is_valid) in [(0, false), (1, true), (128, true), (129, false)] {
        let idempotency_key = Bytes::from(vec![b'x'; length]);
        let action = LeaseAction::Revoke { id: 1 };
        let request =
            Request::Lease { action, key: None, idempotency_key: Some(idempotency_key.clone()) };
        assert_eq!(request.validate().is_ok(), is_valid);
        let command = encode_with_idempotency_key(
            &idempotency_key,
            &encode_as_command(&delete("a")),
            ValuesInAnswer::Keep,
        );
        assert_eq!(LogCommand::decode(&command).is_ok(), is_valid);
    }
    // Nested idempotency keys are refused, because decoding deep nesting could overflow the stack.
    let wrap =
        |command: &Bytes| encode_with_idempotency_key(&bytes("x"), command, ValuesInAnswer::Keep);
    let nested = wrap(&wrap(&encode_as_command(&delete("a"))));
    LogCommand::decode(&nested).expect_err("nested idempotency keys must be refused");
}

/// If the condition of a write fails, the saved answer omits the key's current value. Otherwise a
/// few such writes to keys with large values would fill the memory for saved answers.
#[test]
fn the_saved_answer_to_a_failed_condition_omits_the_value() {
    let mut store = SharedStore::new();
    let at = |index| LogPosition::new(Index(index), Term(1));
    store.apply(at(1), &encode_as_command(&put("a", &"v".repeat(1 << 20))));
    for index in 2..200 {
        let condition = Condition { if_none_match: Some(RevisionMatch::Any), ..Default::default() };
        let request = Request::Put { key: bytes("a"), value: bytes("w"), condition };
        let request = request.with_idempotency_key(Some(bytes(&index.to_string())));
        let command = Command::encode_request(&request).unwrap();
        let reply = store.apply(at(index), &command);
        let Reply::Transaction(result) = &reply else { panic!("{reply:?}") };
        assert!(!result.succeeded);
        assert_ne!(store.apply(at(index), &command), Reply::IdempotencyKeyReused);
    }
}

/// The store saves a small answer as encoded bytes, and a large answer as a struct. The sizes in
/// this test cover both forms. The largest answer also spans several blocks of the snapshot.
#[test]
fn answers_of_any_size_survive_a_snapshot() {
    let mut store = SharedStore::new();
    let mut replies_and_commands = Vec::new();
    for (index, size) in (1..).step_by(2).zip([0, 100, 10_000, 1 << 20]) {
        store.apply(position_at(index), &encode_as_command(&put("a", &"v".repeat(size))));
        let then = vec![Operation::Get(bytes("a")), Operation::Delete(KeyOrRange::One(bytes("a")))];
        let command = Command { then, ..Command::default() }.encode();
        let command =
            encode_with_idempotency_key(&bytes(&size.to_string()), &command, ValuesInAnswer::Keep);
        replies_and_commands.push((store.apply(position_at(index + 1), &command), command));
    }
    let mut restored = SharedStore::new();
    restore(&mut restored, &collect_pieces(store.snapshot())).unwrap();
    assert_eq!(restored.view(), store.view());
    for (reply, command) in &replies_and_commands {
        assert_eq!(store.apply(position_at(100), command), *reply);
        assert_eq!(restored.apply(position_at(100), command), *reply);
    }
}

#[test]
fn a_retry_does_not_copy_a_large_value() {
    let mut store = SharedStore::new();
    store.apply(position_at(1), &encode_as_command(&put("a", &"v".repeat(10_000))));
    let then = vec![Operation::Get(bytes("a")), Operation::Delete(KeyOrRange::One(bytes("a")))];
    let command = Command { then, ..Command::default() }.encode();
    let command = encode_with_idempotency_key(&bytes("x"), &command, ValuesInAnswer::Keep);
    let [first, second] = [2, 3].map(|index| match store.apply(position_at(index), &command) {
        Reply::Transaction(mut result) => result.operations.remove(0),
        other => panic!("{other:?}"),
    });
    let (OperationResult::Got(Some(first)), OperationResult::Got(Some(second))) = (first, second)
    else {
        panic!("both answers must contain the record");
    };
    assert_eq!(first.value.as_ptr(), second.value.as_ptr());
}
