use proptest::prelude::*;
use raft_core::state_machine::{Malformed, PIECE_BYTES_MAX, Restore, SnapshotSource, StateMachine};
use raft_core::types::{Index, LogPosition, Term};
use twox_hash::XxHash64;

use super::command::any_command;
use super::*;
use crate::store::shared::SharedStore;
use crate::store::snapshot::PIECE_BYTES;

pub(super) fn at(index: usize) -> LogPosition {
    LogPosition::new(Index(index as u64), Term(1))
}

pub(super) fn pieces(mut source: Box<dyn SnapshotSource>) -> Vec<Bytes> {
    std::iter::from_fn(|| source.next_piece()).collect()
}

pub(super) fn restore(store: &mut SharedStore, pieces: &[Bytes]) -> Result<(), Malformed> {
    store.restore(Restore::Begin)?;
    for piece in pieces {
        store.restore(Restore::Piece(piece.clone()))?;
    }
    store.restore(Restore::End)
}

fn store_of(requests: &[Request]) -> SharedStore {
    let mut store = SharedStore::new();
    for (n, request) in requests.iter().enumerate() {
        store.apply(at(n + 1), &encoded(request));
    }
    store
}

fn contains(store: &SharedStore, key: &[u8]) -> bool {
    store.get(key).unwrap().0.is_some()
}

/// Snapshots are read by later versions of the program, so these bytes must not change.
#[test]
fn the_snapshot_format_is_stable() {
    let store = store_of(&[put("b", "xy"), put("a", ""), put("b", "z")]);
    // Revision 4, two records, a history from revision 0 on with three changes, and nothing else.
    let header = b"\x05\x04\0\0\0\0\0\0\0\x02\0\0\0\0\0\0\0\
        \0\0\0\0\0\0\0\0\x03\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0";
    let a = b"\x03\0\0\0\0\0\0\0\x03\0\0\0\0\0\0\0\x01\0\0\0\0\0\0\0\
        \0\0\0\0\0\0\0\0\0\0\0\0\x01\0a";
    let b = b"\x02\0\0\0\0\0\0\0\x04\0\0\0\0\0\0\0\x02\0\0\0\0\0\0\0\
        \0\0\0\0\0\0\0\0\x01\0\0\0\x01\0bz";
    // The newest change comes first. It holds the key's previous record.
    let third = b"\x04\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\
        \x02\0\0\0\0\0\0\0\x02\0\0\0\0\0\0\0\x01\0\0\0\0\0\0\0\
        \0\0\0\0\0\0\0\0\x02\0\0\0\x01\0bxy";
    let created = |revision: u8, key: &[u8]| [&[revision], &[0; 55][..], b"\x01\0", key].concat();
    let whole = [&header[..], a, b, third, &created(3, b"a"), &created(2, b"b")].concat();
    assert_eq!(store.view().digest(), XxHash64::oneshot(0, &whole));
    assert_eq!(pieces(store.snapshot()), [whole]);
}

#[test]
fn an_empty_store_can_be_restored() {
    let mut other = store_of(&[put("a", "1")]);
    let empty = pieces(SharedStore::new().snapshot());
    assert_eq!(empty.len(), 1);
    restore(&mut other, &empty).unwrap();
    assert_eq!((other.view().key_count(), other.revision(), other.view().bytes()), (0, 1, 0));
}

/// A value that does not fit into the current piece (a chunk of the snapshot) is split, so that no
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
        let value: Vec<u8> = (0..size).map(|at| (at * 31 + n) as u8).collect();
        let request = Request::Put {
            key: bytes(&format!("{n}")),
            value: value.into(),
            condition: Condition::default(),
        };
        store.apply(at(n + 1), &encoded(&request));
    }
    let pieces = pieces(store.snapshot());
    assert!(pieces.iter().all(|piece| (1..=PIECE_BYTES).contains(&piece.len())));
    assert!(6 < pieces.len());
    let mut restored = SharedStore::new();
    restore(&mut restored, &pieces).unwrap();
    assert!(restored.view() == store.view());
}

/// Changes of the store after the snapshot was taken do not affect it.
#[test]
fn a_snapshot_does_not_change_after_it_was_taken() {
    let mut store = store_of(&[put("a", "1"), put("b", "2")]);
    let before = store.view();
    let source = store.snapshot();
    store.apply(at(3), &encoded(&delete("a")));
    let mut restored = SharedStore::new();
    restore(&mut restored, &pieces(source)).unwrap();
    assert!(restored.view() == before);
}

/// Readers see the old state until the snapshot is complete, and then the new one.
#[test]
fn readers_see_the_old_store_until_the_snapshot_is_complete() {
    let pieces = pieces(store_of(&[put("new", "1")]).snapshot());
    let mut store = store_of(&[put("old", "1"), put("old", "2")]);
    let reader = store.clone();
    store.restore(Restore::Begin).unwrap();
    store.restore(Restore::Piece(pieces[0].clone())).unwrap();
    assert!(contains(&reader, b"old") && !contains(&reader, b"new"));
    store.restore(Restore::End).unwrap();
    assert!(!contains(&reader, b"old") && contains(&reader, b"new"));
    assert_eq!(reader.revision(), 2);
}

#[test]
fn an_invalid_snapshot_is_refused_and_does_not_change_the_store() {
    let mut store = store_of(&[put("a", "xy"), put("b", "z")]);
    let with_history = pieces(store.snapshot()).remove(0);
    // Raising the revisions by 0 drops the history and leaves the records as they are.
    store.raise_revisions(0);
    let good = pieces(store.snapshot()).remove(0);
    let changed = |good: &Bytes, at: usize, byte: u8| {
        let mut bytes = good.to_vec();
        bytes[at] = byte;
        vec![Bytes::from(bytes)]
    };
    let with = |at, byte| changed(&good, at, byte);
    let deleted = pieces(store_of(&[put("a", ""), delete("a")]).snapshot()).remove(0);
    let too_large = Bytes::from(vec![1; PIECE_BYTES_MAX + 1]);
    // The offsets of the two records and of the first change. The header has 41 bytes, and each
    // record has 38 bytes before its key and value.
    let (first, second) = (41, 41 + 38 + 3);
    let change = second + 38 + 2;
    let with_change = |at, byte| changed(&with_history, change + at, byte);
    let cases: Vec<(&str, Vec<Bytes>, &str)> = vec![
        ("nothing", vec![], "it ends after 0 of 0 records"),
        ("an empty piece", vec![Bytes::new()], "invalid piece size: 0 bytes"),
        ("a piece too large", vec![too_large], "invalid piece size: 1048577 bytes"),
        ("another version", with(0, 3), "version 3, only 5 is known"),
        ("an impossible revision", with(8, 0xff), "revision 18374686479671623"),
        ("an impossible version", with(first + 23, 0xff), "written 18374686479671623681 times"),
        ("invalid ownership", with(33, 2), "invalid ownership: "),
        ("a huge ownership", with(36, 4), "ownership too large: 67108864 bytes"),
        ("invalid leases", with(37, 2), "invalid leases, answers or moves: "),
        ("one record too few", with(9, 3), "it ends after 2 of 3 records"),
        ("one record too many", with(9, 1), "bytes after the end"),
        ("the same piece twice", vec![good.clone(); 2], "bytes after the end"),
        ("a key out of order", with(second + 38, b'a'), "key \"a\" is out of order"),
        ("an empty key", with(first + 36, 0), "key of 0, value of 2 bytes"),
        ("a long key", with(first + 37, 0x11), "key of 4353, value of 2 bytes"),
        ("a huge value", with(first + 35, 0xff), "key of 1, value of 4278190082 bytes"),
        ("never created", with(first, 0), "a record created at 0"),
        ("created after its change", with(first, 3), "created at 3, changed at 2"),
        (
            "changed in the future",
            with(first + 8, 9),
            "changed at 9, written 1 times in a store at 4",
        ),
        ("never written", with(first + 16, 0), "written 0 times"),
        ("one change too few", changed(&with_history, 25, 3), "it ends after 2 of 3 changes"),
        ("a change in the future", with_change(0, 9), "an invalid change 9.0"),
        ("a change too old", changed(&with_history, 17, 3), "an invalid change 2.0"),
        ("a change of no key", with_change(56, 0), "an invalid change 3.0"),
        ("changes out of order", with_change(58 + 1, 3), "an invalid change 3.0"),
        ("a value without a record", with_change(52, 1), "an invalid change 3.0"),
        ("a lease without a record", with_change(44, 1), "an invalid change 3.0"),
        ("a lease of a deleted key", changed(&deleted, first + 12, 1), "change 3.0 does not lead"),
        ("a change of another record", with_change(58, b'a'), "change 3.0 does not lead"),
    ];
    for (what, pieces, why) in cases {
        let mut store = store_of(&[put("mine", "1")]);
        let before = store.view();
        let refused = restore(&mut store, &pieces).expect_err(what);
        assert!(refused.0.contains(why), "{what}: {refused}");
        // Even if the caller continues after an error, an incomplete store is never used.
        assert!(store.restore(Restore::End).is_err(), "{what}: accepted after an error");
        assert!(store.view() == before, "{what}: the store changed");
        // A valid snapshot can still be restored afterwards.
        restore(&mut store, std::slice::from_ref(&good)).unwrap();
        assert_eq!(store.view().key_count(), 2);
    }
}

#[test]
fn every_truncated_snapshot_is_refused() {
    let good = pieces(store_of(&[put("a", "xy"), put("b", "")]).snapshot()).remove(0);
    for len in 1..good.len() {
        let mut store = SharedStore::new();
        restore(&mut store, &[good.slice(..len)]).expect_err("a truncated snapshot was accepted");
    }
}

#[test]
fn a_restore_refuses_a_piece_or_an_end_without_a_begin() {
    let mut store = SharedStore::new();
    store.restore(Restore::Piece(bytes("x"))).expect_err("a piece without a beginning");
    store.restore(Restore::End).expect_err("an end without a beginning");
}

/// A restored value has its own buffer, with no spare capacity.
#[test]
fn restored_values_have_unshared_buffers_without_spare_capacity() {
    // The values are large, because a short buffer cannot report whether it is shared; see
    // `raft_core::buffer`.
    let sizes = [600, PIECE_BYTES + 1, 2 * PIECE_BYTES + 12_345];
    for size in sizes {
        let pieces = pieces(store_of(&[put("k", &"v".repeat(size))]).snapshot());
        let mut store = SharedStore::new();
        restore(&mut store, &pieces).unwrap();
        let value = store.get(b"k").unwrap().0.unwrap().value;
        drop(store);
        let owned = value.try_into_mut().expect("the buffer must not be shared");
        assert_eq!((owned.len(), owned.capacity()), (size, size));
    }
    let piece = pieces(store_of(&[put("a", "xy"), put("b", "z")]).snapshot()).remove(0);
    let mut store = SharedStore::new();
    restore(&mut store, std::slice::from_ref(&piece)).unwrap();
    assert!(piece.is_unique());
}

proptest! {
    /// Restoring a snapshot and applying the rest of the log gives the same store as applying the
    /// whole log, no matter when the snapshot was taken or where it was cut into pieces.
    #[test]
    fn a_snapshot_and_the_rest_of_the_log_equal_the_whole_log(
        commands in prop::collection::vec(any_command(), 0..30),
        taken_after in any::<prop::sample::Index>(),
        cuts in prop::collection::vec(any::<prop::sample::Index>(), 0..8),
    ) {
        let taken_after = taken_after.index(commands.len() + 1);
        let mut whole = SharedStore::new();
        let mut source = None;
        for (n, command) in commands.iter().enumerate() {
            if n == taken_after {
                source = Some(whole.snapshot());
            }
            whole.apply(at(n + 1), &command.encode());
        }
        let source = source.unwrap_or_else(|| whole.snapshot());
        let bytes = Bytes::from(pieces(source).concat());

        let mut cuts: Vec<usize> = cuts.iter().map(|cut| cut.index(bytes.len())).collect();
        cuts.extend([0, bytes.len()]);
        cuts.sort_unstable();
        cuts.dedup();
        let parts: Vec<Bytes> = cuts.windows(2).map(|ends| bytes.slice(ends[0]..ends[1])).collect();

        let mut restored = SharedStore::new();
        restore(&mut restored, &parts).unwrap();
        for (n, command) in commands.iter().enumerate().skip(taken_after) {
            restored.apply(at(n + 1), &command.encode());
        }
        let (restored, whole) = (restored.view(), whole.view());
        prop_assert_eq!(restored.digest(), whole.digest());
        prop_assert!(restored == whole);
    }

    /// Restoring a damaged snapshot never panics, and if it succeeds, the store contains exactly
    /// what the bytes say.
    #[test]
    fn damaged_snapshots_never_panic(
        flips in prop::collection::vec((any::<prop::sample::Index>(), any::<u8>()), 1..6),
    ) {
        let good = pieces(store_of(&[put("a", "xy"), put("b", "z"), put("c", "")]).snapshot());
        let mut damaged = good[0].to_vec();
        for (at, flip) in flips {
            let at = at.index(damaged.len());
            damaged[at] ^= flip;
        }
        let mut store = SharedStore::new();
        if restore(&mut store, &[Bytes::from(damaged.clone())]).is_ok() {
            prop_assert_eq!(&pieces(store.snapshot()).concat(), &damaged, "the store differs from the bytes");
        }
    }
}
