//! The level of the store, and entries and snapshots of other programs.

use bytes::Bytes;
use kv_api::transaction::{Command, Operation};
use raft_core::state_machine::{Malformed, RestoreStep, StateMachine};
use raft_core::types::{Index, LogPosition, Term};

use crate::store::answers::{ValuesInAnswer, encode_with_idempotency_key};
use crate::store::command::CommandEncoding;
use crate::store::command::Reply;
use crate::store::level::{LEVEL_MAX, encode_raise};
use crate::store::shared::SharedStore;

const AT: LogPosition = LogPosition { index: Index(7), term: Term(2) };

fn put(key: &'static str) -> Bytes {
    let put = Operation::Put { key: key.into(), value: "v".into() };
    Command { then: vec![put], ..Command::default() }.encode()
}

fn snapshot_of(store: &SharedStore) -> Vec<u8> {
    let mut source = store.snapshot();
    std::iter::from_fn(|| source.next_piece()).flatten().collect()
}

fn restore(mut store: SharedStore, snapshot: &[u8]) -> Result<SharedStore, Malformed> {
    store.restore(RestoreStep::Begin)?;
    for byte in snapshot {
        store.restore(RestoreStep::Piece(vec![*byte].into()))?;
    }
    store.restore(RestoreStep::End).map(|()| store)
}

#[test]
fn an_entry_that_cannot_be_decoded_whole_stops_the_store() {
    let with_key = |command: &[u8]| {
        let command = Bytes::copy_from_slice(command);
        encode_with_idempotency_key(&"x".into(), &command, ValuesInAnswer::Omit).to_vec()
    };
    let unknown_operation = b"\x0a\0\x02\0\x01\x01\x01kv\x63";
    let newer = [
        b"\x63".to_vec(),
        Vec::new(),
        unknown_operation.to_vec(),
        with_key(unknown_operation),
        [&put("k")[..], b"one more field"].concat(),
        b"\x05\x63".to_vec(),
        b"\x0b\x63".to_vec(),
        b"\x08\x01".to_vec(),
        [&encode_raise(1)[..], b"\0"].concat(),
        encode_raise(LEVEL_MAX + 1).to_vec(),
    ];
    let older = (with_key(b"\x01\0\x01\0\x01\x01\x01kv"), "An older program");
    for (entry, writer) in newer.map(|it| (it, "A newer program")).into_iter().chain([older]) {
        let mut store = SharedStore::new();
        assert!(matches!(store.apply(AT, &entry.clone().into()), Reply::Malformed(_)));
        store.apply(AT, &put("later"));
        let failure =
            store.failure().unwrap_or_else(|| panic!("{entry:?} was skipped")).to_string();
        assert!(failure.contains("entry 7@2") && failure.contains(writer), "{failure}");
        assert_eq!(store.view(), SharedStore::new().view());
    }
}

#[test]
fn snapshots_follow_the_level_and_not_the_program() {
    let (mut new, mut old) = (SharedStore::new(), SharedStore::up_to_level(0));
    new.apply(AT, &put("k"));
    old.apply(AT, &put("k"));
    assert_eq!(snapshot_of(&new), snapshot_of(&old));
    assert_eq!(snapshot_of(&new)[0], 5);

    new.apply(AT, &encode_raise(1));
    new.apply(AT, &encode_raise(0));
    assert_eq!((new.cluster_level(), new.revision()), (1, old.revision()));
    assert_ne!(new.view().digest(), old.view().digest());
    assert_eq!(restore(SharedStore::new(), &snapshot_of(&new)).unwrap().view(), new.view());
    let refusal = restore(old, &snapshot_of(&new)).err().expect("level 1 is unknown").to_string();
    assert!(refusal.contains("needs level 1") && refusal.contains("A newer program"), "{refusal}");
}

#[test]
fn an_unknown_snapshot_says_which_program_wrote_it() {
    for (version, writer) in [(4, "An older program"), (7, "A newer program")] {
        let refusal = restore(SharedStore::new(), &[version; 41]).err().expect("unknown");
        assert!(refusal.to_string().contains(writer), "{refusal}");
    }
}
