//! Snapshots of the store: writing them as pieces, and restoring them. The module
//! `store::snapshot` describes the format. The byte offsets in these tests follow from that format.

use kv_api::transaction::{Command, KeyOrRange, Operation};
use proptest::prelude::*;
use raft_core::state_machine::{
    Malformed, PIECE_BYTES_MAX, RestoreStep, SnapshotSource, StateMachine,
};
use raft_core::types::{Index, LogPosition, Term};
use twox_hash::XxHash64;

use super::command::any_command;
use super::*;
use crate::store::command::CommandEncoding;
use crate::store::shared::SharedStore;
use crate::store::snapshot::PIECE_BYTES;

pub(super) fn position_at(index: usize) -> LogPosition {
    LogPosition::new(Index(index as u64), Term(1))
}

pub(super) fn collect_pieces(mut source: Box<dyn SnapshotSource>) -> Vec<Bytes> {
    std::iter::from_fn(|| source.next_piece()).collect()
}

pub(super) fn restore(store: &mut SharedStore, pieces: &[Bytes]) -> Result<(), Malformed> {
    store.restore(RestoreStep::Begin)?;
    for piece in pieces {
        store.restore(RestoreStep::Piece(piece.clone()))?;
    }
    store.restore(RestoreStep::End)
}

fn store_after(requests: &[Request]) -> SharedStore {
    let mut store = SharedStore::new();
    for (n, request) in requests.iter().enumerate() {
        store.apply(position_at(n + 1), &encode_as_command(request));
    }
    store
}

fn contains(store: &SharedStore, key: &[u8]) -> bool {
    store.get(key).unwrap().0.is_some()
}

/// Snapshots are read by later versions of the program, so these bytes must not change.
#[test]
fn the_snapshot_format_is_stable() {
    let store = store_after(&[put("b", "xy"), put("a", ""), put("b", "z")]);
    // The header says: the store is at revision 4 and has two records. Its history starts at
    // revision 0 and has three changes. All other sections are empty.
    let header = b"\x05\x04\0\0\0\0\0\0\0\x02\0\0\0\0\0\0\0\
        \0\0\0\0\0\0\0\0\x03\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0";
    let record_a = b"\x03\0\0\0\0\0\0\0\x03\0\0\0\0\0\0\0\x01\0\0\0\0\0\0\0\
        \0\0\0\0\0\0\0\0\0\0\0\0\x01\0a";
    let record_b = b"\x02\0\0\0\0\0\0\0\x04\0\0\0\0\0\0\0\x02\0\0\0\0\0\0\0\
        \0\0\0\0\0\0\0\0\x01\0\0\0\x01\0bz";
    // The newest change comes first. It holds the key's previous record.
    let newest_change = b"\x04\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\
        \x02\0\0\0\0\0\0\0\x02\0\0\0\0\0\0\0\x01\0\0\0\0\0\0\0\
        \0\0\0\0\0\0\0\0\x02\0\0\0\x01\0bxy";
    let creation_change =
        |revision: u8, key: &[u8]| [&[revision], &[0; 55][..], b"\x01\0", key].concat();
    let expected_bytes = [
        &header[..],
        record_a,
        record_b,
        newest_change,
        &creation_change(3, b"a"),
        &creation_change(2, b"b"),
    ]
    .concat();
    assert_eq!(store.view().digest(), XxHash64::oneshot(0, &expected_bytes));
    assert_eq!(collect_pieces(store.snapshot()), [expected_bytes]);
}

#[test]
fn an_empty_store_can_be_restored() {
    let mut store = store_after(&[put("a", "1")]);
    let empty_snapshot = collect_pieces(SharedStore::new().snapshot());
    assert_eq!(empty_snapshot.len(), 1);
    restore(&mut store, &empty_snapshot).unwrap();
    assert_eq!((store.view().key_count(), store.revision(), store.view().bytes()), (0, 1, 0));
}

/// A value that does not fit into the current piece of the snapshot is split, so that no
/// piece is too large.
#[test]
fn large_values_are_split_into_pieces_and_joined_again() {
    let sizes = [
        1,
        PIECE_BYTES - 56 - 39,
        PIECE_BYTES - 1,
        PIECE_BYTES,
        PIECE_BYTES + 1,
        3 * PIECE_BYTES + 7,
        0,
        2,
    ];
    let mut store = SharedStore::new();
    for (n, size) in sizes.into_iter().enumerate() {
        let value: Vec<u8> = (0..size).map(|offset| (offset * 31 + n) as u8).collect();
        let request = Request::Put {
            key: bytes(&format!("{n}")),
            value: value.into(),
            condition: Condition::default(),
        };
        store.apply(position_at(n + 1), &encode_as_command(&request));
    }
    let pieces = collect_pieces(store.snapshot());
    assert!(pieces.iter().all(|piece| (1..=PIECE_BYTES).contains(&piece.len())));
    assert!(6 < pieces.len());
    let mut restored = SharedStore::new();
    restore(&mut restored, &pieces).unwrap();
    assert!(restored.view() == store.view());
}

#[test]
fn a_snapshot_does_not_change_after_it_was_taken() {
    let mut store = store_after(&[put("a", "1"), put("b", "2")]);
    let before = store.view();
    let source = store.snapshot();
    store.apply(position_at(3), &encode_as_command(&delete("a")));
    let mut restored = SharedStore::new();
    restore(&mut restored, &collect_pieces(source)).unwrap();
    assert!(restored.view() == before);
}

/// Readers see the old state until the snapshot is complete, and then the new one.
#[test]
fn readers_see_the_old_store_until_the_snapshot_is_complete() {
    let pieces = collect_pieces(store_after(&[put("new", "1")]).snapshot());
    let mut store = store_after(&[put("old", "1"), put("old", "2")]);
    let reader = store.clone();
    store.restore(RestoreStep::Begin).unwrap();
    store.restore(RestoreStep::Piece(pieces[0].clone())).unwrap();
    assert!(contains(&reader, b"old") && !contains(&reader, b"new"));
    store.restore(RestoreStep::End).unwrap();
    assert!(!contains(&reader, b"old") && contains(&reader, b"new"));
    assert_eq!(reader.revision(), 2);
}

#[test]
fn an_invalid_snapshot_is_refused_and_does_not_change_the_store() {
    let mut store = store_after(&[put("a", "xy"), put("b", "z")]);
    let with_history = collect_pieces(store.snapshot()).remove(0);
    // Make a second snapshot without a history. `raise_revisions` always drops the history, and
    // raising the revisions by 0 leaves the records as they are.
    store.raise_revisions(0);
    let valid_snapshot = collect_pieces(store.snapshot()).remove(0);
    let replace_byte = |snapshot: &Bytes, offset: usize, byte: u8| {
        let mut bytes = snapshot.to_vec();
        bytes[offset] = byte;
        vec![Bytes::from(bytes)]
    };
    let with_byte = |offset, byte| replace_byte(&valid_snapshot, offset, byte);
    let with_deleted_key =
        collect_pieces(store_after(&[put("a", ""), delete("a")]).snapshot()).remove(0);
    let too_large = Bytes::from(vec![1; PIECE_BYTES_MAX + 1]);
    // The offsets of the two records and of the first change. The header has 41 bytes, and each
    // record has 38 bytes before its key and value.
    let (first_record, second_record) = (41, 41 + 38 + 3);
    let first_change = second_record + 38 + 2;
    let with_change_byte = |offset, byte| replace_byte(&with_history, first_change + offset, byte);
    let cases: Vec<(&str, Vec<Bytes>, &str)> = vec![
        ("nothing", vec![], "it ends after 0 of 0 records"),
        ("an empty piece", vec![Bytes::new()], "invalid piece size: 0 bytes"),
        ("a piece too large", vec![too_large], "invalid piece size: 1048577 bytes"),
        ("another version", with_byte(0, 3), "version 3 is unknown. An older program"),
        ("an impossible revision", with_byte(8, 0xff), "revision 18374686479671623"),
        (
            "an impossible version",
            with_byte(first_record + 23, 0xff),
            "an impossible version or reference",
        ),
        ("invalid ownership", with_byte(33, 2), "invalid ownership: "),
        ("a huge ownership", with_byte(36, 4), "ownership too large: 67108864 bytes"),
        ("invalid leases", with_byte(37, 2), "invalid leases, answers or moves: "),
        ("one record too few", with_byte(9, 3), "it ends after 2 of 3 records"),
        ("one record too many", with_byte(9, 1), "bytes after the end"),
        ("the same piece twice", vec![valid_snapshot.clone(); 2], "bytes after the end"),
        ("a key out of order", with_byte(second_record + 38, b'a'), "key \"a\" is out of order"),
        ("an empty key", with_byte(first_record + 36, 0), "key of 0, value of 2 bytes"),
        ("a long key", with_byte(first_record + 37, 0x11), "key of 4353, value of 2 bytes"),
        ("a huge value", with_byte(first_record + 35, 0xff), "key of 1, value of 4278190082 bytes"),
        ("never created", with_byte(first_record, 0), "a record created at 0"),
        ("created after its change", with_byte(first_record, 3), "created at 3, changed at 2"),
        (
            "changed in the future",
            with_byte(first_record + 8, 9),
            "changed at 9, written 1 times in a store at 4",
        ),
        ("never written", with_byte(first_record + 16, 0), "written 0 times"),
        ("one change too few", replace_byte(&with_history, 25, 3), "it ends after 2 of 3 changes"),
        ("a change in the future", with_change_byte(0, 9), "an invalid change 9.0"),
        ("a change too old", replace_byte(&with_history, 17, 3), "an invalid change 2.0"),
        ("a change of no key", with_change_byte(56, 0), "an invalid change 3.0"),
        ("changes out of order", with_change_byte(58 + 1, 3), "an invalid change 3.0"),
        ("a value without a record", with_change_byte(52, 1), "an invalid change 3.0"),
        ("a lease without a record", with_change_byte(44, 1), "an invalid change 3.0"),
        (
            "a lease of a deleted key",
            replace_byte(&with_deleted_key, first_record + 12, 1),
            "change 3.0 does not lead",
        ),
        ("a change of another record", with_change_byte(58, b'a'), "change 3.0 does not lead"),
    ];
    for (case, pieces, expected_text) in cases {
        let mut store = store_after(&[put("mine", "1")]);
        let before = store.view();
        let error = restore(&mut store, &pieces).expect_err(case);
        assert!(error.0.contains(expected_text), "{case}: {error}");
        // Even if the caller continues after an error, an incomplete store is never used.
        assert!(store.restore(RestoreStep::End).is_err(), "{case}: accepted after an error");
        assert!(store.view() == before, "{case}: the store changed");
        // A valid snapshot can still be restored afterwards.
        restore(&mut store, std::slice::from_ref(&valid_snapshot)).unwrap();
        assert_eq!(store.view().key_count(), 2);
    }
}

#[test]
fn every_truncated_snapshot_is_refused() {
    let valid_snapshot =
        collect_pieces(store_after(&[put("a", "xy"), put("b", "")]).snapshot()).remove(0);
    for len in 1..valid_snapshot.len() {
        let mut store = SharedStore::new();
        restore(&mut store, &[valid_snapshot.slice(..len)])
            .expect_err("a truncated snapshot was accepted");
    }
}

#[test]
fn a_restore_refuses_a_piece_or_an_end_without_a_begin() {
    let mut store = SharedStore::new();
    store.restore(RestoreStep::Piece(bytes("x"))).expect_err("a piece without a beginning");
    store.restore(RestoreStep::End).expect_err("an end without a beginning");
}

/// A value that shared the buffer of a piece would keep that whole piece in memory.
#[test]
fn restored_values_keep_no_piece_in_memory() {
    let piece = collect_pieces(store_after(&[put("a", "xy"), put("b", "z")]).snapshot()).remove(0);
    let mut store = SharedStore::new();
    restore(&mut store, std::slice::from_ref(&piece)).unwrap();
    assert!(piece.is_unique());
}

/// Each of five steps writes or deletes the key, and may end its transaction.
#[test]
fn every_short_history_of_a_key_is_restored() {
    for steps in 0..1 << 10 {
        let (mut original, mut then) = (SharedStore::new(), Vec::new());
        for step in 0..5 {
            then.push(match steps >> (2 * step) & 1 {
                0 => Operation::Put { key: bytes("k"), value: bytes(&step.to_string()) },
                _ => Operation::Delete(KeyOrRange::One(bytes("k"))),
            });
            if steps >> (2 * step) & 2 == 0 {
                let command = Command {
                    compares: Vec::new(),
                    then: std::mem::take(&mut then),
                    otherwise: Vec::new(),
                };
                original.apply(position_at(step + 1), &command.encode());
            }
        }
        let mut restored = SharedStore::new();
        restore(&mut restored, &collect_pieces(original.snapshot())).unwrap();
        assert_eq!(restored.view(), original.view(), "{steps:010b}");
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(case_count(256)))]

    /// Restoring a snapshot and applying the rest of the log gives the same store as applying the
    /// whole log, no matter when the snapshot was taken or how the snapshot was cut into pieces.
    #[test]
    fn a_snapshot_and_the_rest_of_the_log_equal_the_whole_log(
        commands in prop::collection::vec(any_command(), 0..30),
        taken_after in any::<prop::sample::Index>(),
        cuts in prop::collection::vec(any::<prop::sample::Index>(), 0..8),
    ) {
        let taken_after = taken_after.index(commands.len() + 1);
        let mut original = SharedStore::new();
        let mut source = None;
        for (n, command) in commands.iter().enumerate() {
            if n == taken_after {
                source = Some(original.snapshot());
            }
            original.apply(position_at(n + 1), &command.encode());
        }
        let source = source.unwrap_or_else(|| original.snapshot());
        let bytes = Bytes::from(collect_pieces(source).concat());

        let mut cuts: Vec<usize> = cuts.iter().map(|cut| cut.index(bytes.len())).collect();
        cuts.extend([0, bytes.len()]);
        cuts.sort_unstable();
        cuts.dedup();
        let parts: Vec<Bytes> = cuts.windows(2).map(|ends| bytes.slice(ends[0]..ends[1])).collect();

        let mut restored = SharedStore::new();
        restore(&mut restored, &parts).unwrap();
        for (n, command) in commands.iter().enumerate().skip(taken_after) {
            restored.apply(position_at(n + 1), &command.encode());
        }
        let (restored, original) = (restored.view(), original.view());
        prop_assert_eq!(restored.digest(), original.digest());
        prop_assert!(restored == original);
    }

    /// Restoring a damaged snapshot never panics. If the restore succeeds, a new snapshot of the
    /// store has exactly the damaged bytes.
    #[test]
    fn damaged_snapshots_never_panic(
        flips in prop::collection::vec((any::<prop::sample::Index>(), any::<u8>()), 1..6),
    ) {
        let valid_pieces = collect_pieces(store_after(&[put("a", "xy"), put("b", "z"), put("c", "")]).snapshot());
        let mut damaged = valid_pieces[0].to_vec();
        for (offset, xor_mask) in flips {
            let offset = offset.index(damaged.len());
            damaged[offset] ^= xor_mask;
        }
        let mut store = SharedStore::new();
        if restore(&mut store, &[Bytes::from(damaged.clone())]).is_ok() {
            prop_assert_eq!(&collect_pieces(store.snapshot()).concat(), &damaged, "the store differs from the bytes");
        }
    }
}
