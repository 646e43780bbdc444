//! Tests of what the store tells Raft about disk space.

use kv_api::transaction::{KeyOrRange, Operation};
use raft_core::state_machine::SpacePriority::{Essential, FreesLittle, FreesSpace, Ordinary};
use raft_core::state_machine::StateMachine;
use raft_core::types::{Index, Term};

use super::snapshot::position_at;
use super::strategies::any_command;
use super::*;
use crate::store::LeaseCommand;
use crate::store::answers::{ValuesInAnswer, encode_with_idempotency_key};
use crate::store::command::CommandEncoding;
use crate::store::command::encode_compact;
use crate::store::control::{CONTROL_LEVEL, Control};
use crate::store::level::encode_raise;
use crate::store::shared::SharedStore;

#[test]
fn a_full_disk_accepts_what_frees_space_and_the_end_of_a_pause() {
    let mut store = SharedStore::new();
    store.apply(position_at(1), &encode_raise(CONTROL_LEVEL));
    store.apply(position_at(2), &encode_as_command(&put("large", &"v".repeat(5000))));
    store.apply(position_at(3), &encode_as_command(&put("small", "v")));
    let delete_all_or = |otherwise| {
        let then = vec![Operation::Delete(KeyOrRange::Range(KeyRange::default()))];
        Command { then, otherwise, ..Command::default() }.encode()
    };
    let cases = [
        (encode_as_command(&put("large", "")), Ordinary),
        (delete_all_or(vec![Operation::Put { key: bytes("k"), value: bytes("") }]), Ordinary),
        (Control::Pause.encode(), Ordinary),
        (encode_as_command(&delete("small")), FreesLittle),
        (LeaseCommand::End { term: Term(1), lease_numbers: vec![1] }.encode(), FreesLittle),
        (encode_compact(0), FreesLittle),
        (encode_as_command(&delete("large")), FreesSpace),
        (delete_all_or(Vec::new()), FreesSpace),
        (encode_compact(3), Essential),
        (encode_raise(crate::store::level::LEVEL_MAX), Essential),
    ];
    for (command, priority) in cases {
        assert_eq!(store.space_priority(&command), priority, "{command:?}");
    }
    store.apply(position_at(4), &Control::Pause.encode());
    assert_eq!(store.space_priority(&Control::Resume(Index(4)).encode()), Essential);
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(case_count(256)))]

    #[test]
    fn no_snapshot_is_larger_than_its_estimate(commands in prop::collection::vec(any_command(), 0..60)) {
        let mut store = SharedStore::new();
        for (index, command) in (1..).zip(commands) {
            let key = bytes(&format!("{index}"));
            let command = encode_with_idempotency_key(&key, &command.encode(), ValuesInAnswer::Keep);
            store.apply(position_at(index), &command);
        }
        let mut source = store.snapshot();
        let size: usize = std::iter::from_fn(|| source.next_piece()).map(|it| it.len()).sum();
        prop_assert!(Some(size as u64) <= store.snapshot_bytes());
    }
}
