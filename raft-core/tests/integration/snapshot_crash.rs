//! Snapshot files: their exact bytes, crashes at any point, and the detection of damaged files and
//! chunks.
//!
//! A snapshot is stored as a sequence of *pieces* from the state machine, and sent to followers in
//! *chunks* of bytes. A snapshot is *marked* once a log record (its *mark*) names it. "pitfall N"
//! refers to the table of known Raft bugs in `docs/raft.md`.

use std::sync::Arc;

use bytes::Bytes;
use raft_core::internal::{FileOwner, PAGE_BYTES, ReceiveError, SnapshotStore};
use raft_core::membership::{Member, Membership};
use raft_core::state_machine::PIECE_BYTES_MAX;
use raft_core::storage::disk::FileDisk;
use raft_core::storage::error::StorageError;
use raft_core::storage::simulated_disk::{OpKind, SimulatedDisk};
use raft_core::types::{ClusterId, Index, LogPosition, NodeId, Term};
use raft_core::write::SnapshotMeta;

const OWNER: FileOwner = FileOwner { cluster: ClusterId(0xc1), node: NodeId(0x11) };
const OTHER_OWNER: FileOwner = FileOwner { cluster: ClusterId(0xc1), node: NodeId(0x22) };

fn at(index: u64, term: u64) -> LogPosition {
    LogPosition::new(Index(index), Term(term))
}

fn voters(count: u64) -> Membership {
    let member =
        |id| Member { name: format!("node{id}"), address: format!("localhost:{}", 8000 + id) };
    Membership::of_voters((1..=count).map(|id| (NodeId(id), member(id))))
}

fn open_store(disk: &SimulatedDisk, owner: FileOwner) -> SnapshotStore {
    SnapshotStore::open(Arc::new(disk.clone()), owner).unwrap()
}

fn write_snapshot(store: &SnapshotStore, position: LogPosition, pieces: &[&[u8]]) -> SnapshotMeta {
    try_write_snapshot(store, position, pieces).unwrap()
}

fn try_write_snapshot(
    store: &SnapshotStore,
    position: LogPosition,
    pieces: &[&[u8]],
) -> Result<SnapshotMeta, StorageError> {
    let mut writer = store.new_writer(position, &voters(3))?;
    for piece in pieces {
        writer.write_piece(piece)?;
    }
    writer.finish()
}

fn read_pieces(store: &SnapshotStore, position: LogPosition) -> Vec<Bytes> {
    let mut reader = store.reader(position).unwrap();
    let mut pieces = Vec::new();
    while let Some(piece) = reader.next_piece().unwrap() {
        pieces.push(piece);
    }
    assert_eq!(reader.next_piece().unwrap(), None, "the reader must stay at the end");
    pieces
}

fn stored_positions(store: &SnapshotStore) -> Vec<LogPosition> {
    store.list().unwrap()
}

/// Sends a snapshot in chunks. `transmit` gets each chunk with its offset, and returns the bytes
/// that arrive.
fn send_snapshot(
    from: &SnapshotStore,
    to: &SnapshotStore,
    meta: &SnapshotMeta,
    chunk_bytes: u64,
    mut transmit: impl FnMut(u64, Bytes) -> Bytes,
) -> Result<(), ReceiveError> {
    let mut offset = 0;
    while offset < meta.body_bytes {
        let length = chunk_bytes.min(meta.body_bytes - offset);
        let chunk = from.read_chunk(meta, offset, length).expect("the snapshot is there");
        to.receive_chunk(meta, offset, &transmit(offset, chunk))?;
        offset += length;
    }
    to.finish_receive(meta)
}

fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

/// The expected bytes do not come from the code under test: a separate program computed them from
/// the table in `snapshot/format.rs`.
#[test]
fn the_bytes_of_a_snapshot_never_change() {
    let disk = SimulatedDisk::default();
    let member = Member { name: "a".into(), address: "b:1".into() };
    let membership = Membership::of_voters([(NodeId(0x11), member)]);
    let mut writer = open_store(&disk, OWNER).new_writer(at(5, 2), &membership).unwrap();
    writer.write_piece(b"abc").unwrap();
    writer.write_piece(b"d").unwrap();
    writer.finish().unwrap();

    let bytes = disk.contents("snap/5-2.snap").unwrap();
    let (header, body) = bytes.split_at(PAGE_BYTES);
    let end = header.iter().rposition(|byte| *byte != 0).unwrap() + 1;
    assert_eq!(
        hex(&header[..end]),
        "52414654534e41500100000000100000c1000000000000001100000000000000\
         64000000b2410d8c050000000000000002000000000000000100000000000000\
         11000000000000000100000000000000610300000000000000623a3101000000\
         000000001100000000000000000000000000000000000000000000002c000000\
         00000000a7db9b14c30d3f5c"
    );
    assert_eq!(
        hex(body),
        "03000000335de16661626301000000ec7b9db164000000000e56c7bf02000000\
         0000000071932b94ce8046db"
    );
}

#[test]
fn pieces_are_read_as_they_were_written() {
    let (sender_disk, receiver_disk) = (SimulatedDisk::default(), SimulatedDisk::default());
    let (sender, receiver) =
        (open_store(&sender_disk, OWNER), open_store(&receiver_disk, OTHER_OWNER));
    let largest_piece = vec![7; PIECE_BYTES_MAX];
    let small_pieces: Vec<Vec<u8>> =
        (1..=300_u32).map(|n| n.to_le_bytes().repeat(n as usize)).collect();
    let mut written: Vec<&[u8]> = small_pieces.iter().map(Vec::as_slice).collect();
    written.extend([&largest_piece[..], b"x", &largest_piece[..]]);
    let meta = write_snapshot(&sender, at(5, 2), &written);
    assert_eq!(read_pieces(&sender, at(5, 2)), written);
    assert_eq!(sender.verify(at(5, 2)).unwrap(), meta);
    assert_eq!(sender.meta(at(5, 2)).unwrap(), meta);

    // The receiver stores the same body with its own header.
    send_snapshot(&sender, &receiver, &meta, 100_000, |_, chunk| chunk).unwrap();
    assert_eq!(read_pieces(&receiver, at(5, 2)), written);
    assert_eq!(receiver.verify(at(5, 2)).unwrap(), meta);
    let (sender_file, receiver_file) =
        (sender_disk.contents("snap/5-2.snap"), receiver_disk.contents("snap/5-2.snap"));
    assert_eq!(sender_file.unwrap()[PAGE_BYTES..], receiver_file.unwrap()[PAGE_BYTES..]);

    let empty_meta = write_snapshot(&sender, at(6, 2), &[]);
    assert!(read_pieces(&sender, at(6, 2)).is_empty());
    send_snapshot(&sender, &receiver, &empty_meta, 5, |_, chunk| chunk).unwrap();
    assert!(read_pieces(&receiver, at(6, 2)).is_empty());
}

#[test]
fn a_large_membership_takes_more_pages() {
    let disk = SimulatedDisk::default();
    let snapshots = open_store(&disk, OWNER);
    let mut writer = snapshots.new_writer(at(5, 2), &voters(200)).unwrap();
    writer.write_piece(b"abc").unwrap();
    let meta = writer.finish().unwrap();
    assert_eq!(meta.membership, voters(200));
    assert_eq!(snapshots.verify(at(5, 2)).unwrap(), meta);
    let header_bytes = disk.contents("snap/5-2.snap").unwrap().len() as u64 - meta.body_bytes;
    assert!(header_bytes > PAGE_BYTES as u64 && header_bytes.is_multiple_of(PAGE_BYTES as u64));
}

#[test]
#[should_panic(expected = "a piece has 1 to")]
fn writing_a_piece_that_is_too_large_panics() {
    let snapshots = open_store(&SimulatedDisk::default(), OWNER);
    let mut writer = snapshots.new_writer(at(5, 2), &voters(1)).unwrap();
    let _ = writer.write_piece(&vec![0; PIECE_BYTES_MAX + 1]);
}

/// pitfall 44: after a crash at any operation, every file that has its final name is complete. The
/// older snapshot is unchanged, and the new one exists if writing it succeeded.
#[test]
fn pitfall_44_a_crash_while_writing_leaves_all_or_nothing() {
    let initial_disk = SimulatedDisk::default();
    let old_snapshot = write_snapshot(&open_store(&initial_disk, OWNER), at(3, 1), &[b"old"]);
    let write_new_snapshot = |disk: &SimulatedDisk| -> Result<SnapshotMeta, StorageError> {
        let snapshots = SnapshotStore::open(Arc::new(disk.clone()), OWNER)?;
        let meta = try_write_snapshot(&snapshots, at(5, 2), &[&[1; 700], &[2; 900]])?;
        Ok(meta)
    };
    check_every_crash_point(&initial_disk, write_new_snapshot, &old_snapshot);
}

/// pitfall 44, for a snapshot that is received from the leader.
#[test]
fn pitfall_44_a_crash_while_receiving_leaves_all_or_nothing() {
    let leader = open_store(&SimulatedDisk::default(), OTHER_OWNER);
    let sent_meta = write_snapshot(&leader, at(5, 2), &[&[1; 700], &[2; 900]]);
    let initial_disk = SimulatedDisk::default();
    let old_snapshot = write_snapshot(&open_store(&initial_disk, OWNER), at(3, 1), &[b"old"]);
    let receive_new_snapshot = |disk: &SimulatedDisk| -> Result<SnapshotMeta, ReceiveError> {
        let snapshots = SnapshotStore::open(Arc::new(disk.clone()), OWNER)?;
        send_snapshot(&leader, &snapshots, &sent_meta, 1000, |_, chunk| chunk)?;
        Ok(sent_meta.clone())
    };
    check_every_crash_point(&initial_disk, receive_new_snapshot, &old_snapshot);
}

/// Checks that a crash at any point of `store_snapshot` leaves only complete snapshots.
///
/// Each run calls `store_snapshot` on a copy of `initial_disk`, which contains `old_snapshot`. In
/// the first run the disk stops after 0 operations, in the second after 1, and so on. After each
/// run, every image (disk state) that a crash could leave is checked.
fn check_every_crash_point<E>(
    initial_disk: &SimulatedDisk,
    store_snapshot: impl Fn(&SimulatedDisk) -> Result<SnapshotMeta, E>,
    old_snapshot: &SnapshotMeta,
) {
    let without_crash = initial_disk.durable_image();
    let new_snapshot =
        store_snapshot(&without_crash).ok().expect("the attempt succeeds without a crash");
    let mut image_count = 0;
    for ops_before_stop in 0..=without_crash.op_count() {
        let disk = initial_disk.durable_image();
        disk.stop_after_ops(Some(ops_before_stop));
        let has_succeeded = store_snapshot(&disk).is_ok();
        for (_, image) in disk.crash_images() {
            image_count += 1;
            let recovered_store = open_store(&image, OWNER);
            for position in stored_positions(&recovered_store) {
                let meta = recovered_store
                    .verify(position)
                    .expect("a file with its final name is complete");
                assert!(meta == new_snapshot || meta == *old_snapshot);
            }
            assert!(stored_positions(&recovered_store).contains(&old_snapshot.position));
            assert!(
                !has_succeeded
                    || stored_positions(&recovered_store).contains(&new_snapshot.position)
            );
            // A restarting node removes snapshots without a mark, such as the new one. After that,
            // storing the new snapshot must succeed.
            recovered_store.remove_unmarked(&[old_snapshot.position]).unwrap();
            assert_eq!(image.durable_image().paths(), ["snap/3-1.snap"]);
            assert_eq!(store_snapshot(&image).ok(), Some(new_snapshot.clone()));
        }
    }
    assert!(
        without_crash.op_count() > 6 && image_count > 100,
        "{} operations, {image_count} images",
        without_crash.op_count()
    );
}

/// pitfall 47: each flipped bit is detected when the file is verified, and before any part of the
/// file is sent to a follower.
#[test]
fn pitfall_47_every_flipped_bit_is_found() {
    let disk = SimulatedDisk::default();
    let snapshots = open_store(&disk, OWNER);
    let meta = write_snapshot(&snapshots, at(5, 2), &[&[1; 300], b"x", &[2; 40]]);
    let bit_count = disk.contents("snap/5-2.snap").unwrap().len() as u64 * 8;
    for bit in 0..bit_count {
        disk.flip_bit("snap/5-2.snap", bit);
        let error = snapshots.verify(at(5, 2)).expect_err("a damaged file");
        match &error {
            StorageError::Damage { file, offset, .. } => {
                assert!(file.ends_with("5-2.snap") && offset * 8 <= bit_count);
            }
            other => panic!("bit {bit}: {other}"),
        }
        assert_eq!(snapshots.read_chunk(&meta, 0, 10), None, "bit {bit}");
        disk.flip_bit("snap/5-2.snap", bit);
    }
    assert_eq!(snapshots.verify(at(5, 2)).unwrap(), meta);
    let file_bytes = bit_count / 8;
    for truncated_length in (0..file_bytes).step_by(7) {
        let image = disk.image_with_all_changes();
        image.truncate("snap/5-2.snap", truncated_length);
        assert!(open_store(&image, OWNER).verify(at(5, 2)).unwrap_err().is_damage());
    }
}

/// pitfall 47: a snapshot that was changed in transit is refused and deleted. It can then be sent
/// again.
#[test]
fn pitfall_47_a_received_snapshot_with_a_flipped_bit_is_refused_and_fetched_again() {
    let sender = open_store(&SimulatedDisk::default(), OTHER_OWNER);
    let meta = write_snapshot(&sender, at(5, 2), &[&[1; 60], b"x"]);
    for bit in 0..meta.body_bytes * 8 {
        let disk = SimulatedDisk::default();
        let receiver = open_store(&disk, OWNER);
        let flip = |offset: u64, chunk: Bytes| {
            let mut bytes = chunk.to_vec();
            if let Some(byte_index) = (bit / 8).checked_sub(offset).map(|at| at as usize)
                && byte_index < bytes.len()
            {
                bytes[byte_index] ^= 1 << (bit % 8);
            }
            bytes.into()
        };
        match send_snapshot(&sender, &receiver, &meta, 32, flip) {
            Err(ReceiveError::Invalid(_)) => {}
            other => panic!("bit {bit}: {other:?}"),
        }
        assert!(disk.paths().is_empty(), "files are left: {:?}", disk.paths());
        send_snapshot(&sender, &receiver, &meta, 32, |_, chunk| chunk).unwrap();
        assert_eq!(receiver.verify(at(5, 2)).unwrap(), meta);
    }
}

/// The body of a snapshot is the part of its file after the header.
#[test]
fn a_body_with_the_metadata_of_another_snapshot_is_refused() {
    let sender = open_store(&SimulatedDisk::default(), OTHER_OWNER);
    let first = write_snapshot(&sender, at(5, 2), &[b"abc"]);
    let second = write_snapshot(&sender, at(6, 2), &[b"xyz"]);
    let receiver = open_store(&SimulatedDisk::default(), OWNER);
    let body = sender.read_chunk(&first, 0, first.body_bytes).unwrap();
    receiver.receive_chunk(&second, 0, &body).unwrap();
    assert!(matches!(receiver.finish_receive(&second), Err(ReceiveError::Invalid(_))));
    assert!(stored_positions(&receiver).is_empty());
}

/// The length of a piece is checked before the piece is read, because the length may be damaged.
#[test]
fn a_piece_that_is_too_large_is_refused_from_a_file() {
    let disk = SimulatedDisk::default();
    let snapshots = open_store(&disk, OWNER);
    write_snapshot(&snapshots, at(5, 2), &[&[1; 100]]);
    let header_bytes = PAGE_BYTES as u64;
    disk.overwrite("snap/5-2.snap", header_bytes, &(PIECE_BYTES_MAX as u32 + 1).to_le_bytes());
    let error = snapshots.verify(at(5, 2)).unwrap_err();
    assert!(
        matches!(&error, StorageError::Damage { offset, .. } if *offset == header_bytes),
        "{error}"
    );
    assert!(error.to_string().contains(&(PIECE_BYTES_MAX + 1).to_string()), "{error}");
}

#[test]
fn chunks_may_be_repeated_but_not_skipped() {
    let sender = open_store(&SimulatedDisk::default(), OTHER_OWNER);
    let first = write_snapshot(&sender, at(5, 2), &[&[1; 100]]);
    let second = write_snapshot(&sender, at(9, 3), &[&[2; 200]]);
    let receiver = open_store(&SimulatedDisk::default(), OWNER);
    let chunk =
        |meta: &SnapshotMeta, offset, length| sender.read_chunk(meta, offset, length).unwrap();

    let gap = receiver.receive_chunk(&first, 10, b"x").unwrap_err();
    assert!(matches!(gap, ReceiveError::Gap { expected: 0, found: 10 }));
    receiver.receive_chunk(&first, 0, &chunk(&first, 0, 50)).unwrap();
    let gap = receiver.receive_chunk(&first, 60, b"x").unwrap_err();
    assert!(matches!(gap, ReceiveError::Gap { expected: 50, found: 60 }));
    receiver.receive_chunk(&first, 20, &chunk(&first, 20, 30)).unwrap();
    receiver.receive_chunk(&first, 50, &chunk(&first, 50, 10)).unwrap();
    let wrong_snapshot_result = receiver.finish_receive(&second);
    assert!(
        matches!(wrong_snapshot_result, Err(ReceiveError::Invalid(_))),
        "{wrong_snapshot_result:?}"
    );

    // The transfer of another snapshot must start at offset 0. Starting it discards the incomplete
    // first snapshot.
    let gap = receiver.receive_chunk(&second, 60, b"x").unwrap_err();
    assert!(matches!(gap, ReceiveError::Gap { expected: 0, found: 60 }));
    receiver.receive_chunk(&second, 0, &chunk(&second, 0, second.body_bytes)).unwrap();
    let gap = receiver.receive_chunk(&first, 60, b"x").unwrap_err();
    assert!(matches!(gap, ReceiveError::Gap { expected: 0, found: 60 }));
    let past_end_error = receiver.receive_chunk(&second, second.body_bytes, b"x").unwrap_err();
    assert!(matches!(past_end_error, ReceiveError::Invalid(_)));
    receiver.finish_receive(&second).unwrap();
    assert!(matches!(receiver.finish_receive(&first), Err(ReceiveError::Invalid(_))));
    assert_eq!(stored_positions(&receiver), [at(9, 3)]);

    // An incomplete snapshot cannot be finished.
    receiver.receive_chunk(&first, 0, &chunk(&first, 0, 50)).unwrap();
    assert!(matches!(receiver.finish_receive(&first), Err(ReceiveError::Invalid(_))));
    assert_eq!(stored_positions(&receiver), [at(9, 3)]);
}

/// If the disk is full, the receiver deletes the incomplete file, because resuming the transfer
/// would be unsafe. The operating system might report the full disk only at the sync, and might
/// have dropped some of the file's bytes by then.
#[test]
fn after_a_full_disk_a_snapshot_is_received_from_the_start() {
    let sender = open_store(&SimulatedDisk::default(), OTHER_OWNER);
    let meta = write_snapshot(&sender, at(5, 2), &[&[7; 100]]);
    let body = sender.read_chunk(&meta, 0, meta.body_bytes).unwrap();
    for operation in [OpKind::Write, OpKind::Sync, OpKind::Rename, OpKind::SyncDir] {
        let disk = SimulatedDisk::default();
        let receiver = open_store(&disk, OWNER);
        disk.fail_nth_as_disk_full(operation, 1);
        let result =
            receiver.receive_chunk(&meta, 0, &body).and_then(|()| receiver.finish_receive(&meta));
        let is_disk_full =
            matches!(result, Err(ReceiveError::Storage(StorageError::NoSpace { .. })));
        assert!(is_disk_full, "{operation:?}: {result:?}");
        assert!(
            matches!(receiver.finish_receive(&meta), Err(ReceiveError::Invalid(_))),
            "{operation:?}: nothing is left to finish"
        );
        receiver.receive_chunk(&meta, 0, &body).unwrap();
        receiver.finish_receive(&meta).unwrap();
        assert_eq!(open_store(&disk.durable_image(), OWNER).verify(at(5, 2)).unwrap(), meta);
    }
}

#[test]
fn chunks_are_read_only_from_the_requested_snapshot() {
    let disk = SimulatedDisk::default();
    let snapshots = open_store(&disk, OWNER);
    let meta = write_snapshot(&snapshots, at(5, 2), &[&[1; 100]]);
    let end = meta.body_bytes;
    assert_eq!(snapshots.read_chunk(&meta, end - 3, 3).unwrap().len(), 3);
    assert_eq!(snapshots.read_chunk(&meta, end, 0).unwrap().len(), 0);
    for (offset, length) in [(end - 3, 4), (end + 1, 0), (u64::MAX, 2), (1, u64::MAX)] {
        assert_eq!(snapshots.read_chunk(&meta, offset, length), None);
    }
    let wrong_digest_meta = SnapshotMeta { digest: meta.digest ^ 1, ..meta.clone() };
    assert_eq!(snapshots.read_chunk(&wrong_digest_meta, 0, 1), None);
    assert_eq!(snapshots.read_chunk(&wrong_digest_meta, 1, 1), None);

    // After the file is removed, an open reader still works, and so does a transfer that has begun.
    assert_eq!(snapshots.read_chunk(&meta, 0, 10).unwrap().len(), 10);
    let mut reader = snapshots.reader(at(5, 2)).unwrap();
    snapshots.remove(at(5, 2)).unwrap();
    assert_eq!(reader.next_piece().unwrap().unwrap(), [1; 100][..]);
    assert_eq!(snapshots.read_chunk(&meta, 10, 10).unwrap().len(), 10);
    assert_eq!(snapshots.read_chunk(&meta, 0, 10), None, "a new transfer cannot begin");
}

#[test]
fn files_of_another_node_or_cluster_are_refused() {
    let disk = SimulatedDisk::default();
    write_snapshot(&open_store(&disk, OWNER), at(5, 2), &[b"abc"]);
    let error = open_store(&disk, OTHER_OWNER).verify(at(5, 2)).unwrap_err();
    assert!(matches!(error, StorageError::ForeignNode { expected: NodeId(0x22), found, .. }
        if found == OWNER.node));
    let other_cluster_owner = FileOwner { cluster: ClusterId(0xc2), ..OWNER };
    let error = open_store(&disk, other_cluster_owner).verify(at(5, 2)).unwrap_err();
    assert!(matches!(error, StorageError::ForeignCluster { found, .. } if found == OWNER.cluster));

    // The position in the file must agree with its name.
    let bytes = disk.contents("snap/5-2.snap").unwrap();
    disk.put_file("snap/9-2.snap", &bytes);
    assert!(open_store(&disk, OWNER).verify(at(9, 2)).unwrap_err().is_damage());
}

#[test]
fn a_newer_format_is_refused_and_both_versions_are_named() {
    let disk = SimulatedDisk::default();
    write_snapshot(&open_store(&disk, OWNER), at(5, 2), &[b"abc"]);
    let mut bytes = disk.contents("snap/5-2.snap").unwrap();
    // Set the format number to 2, and correct the checksum of the header.
    bytes[8] = 2;
    let mut crc = crc32fast::Hasher::new();
    crc.update(&bytes[..36]);
    crc.update(&bytes[40..PAGE_BYTES]);
    bytes[36..40].copy_from_slice(&crc.finalize().to_le_bytes());
    disk.put_file("snap/5-2.snap", &bytes);
    let error = open_store(&disk, OWNER).verify(at(5, 2)).unwrap_err();
    assert!(
        matches!(error, StorageError::NewerFormat { found: 2, supported_max: 1, .. }),
        "{error}"
    );
}

/// Regression (simulator seed 15943): a starting node used to ignore a read error in a snapshot's
/// header. So it did not notice that the snapshot had a newer format, and deleted the snapshot.
#[test]
fn a_header_that_the_disk_cannot_read_is_not_ignored() {
    let disk = SimulatedDisk::default();
    let snapshots = open_store(&disk, OWNER);
    write_snapshot(&snapshots, at(5, 2), &[b"abc"]);
    disk.fail_nth(OpKind::Read, 1);
    assert!(matches!(snapshots.check_owners_and_formats(), Err(StorageError::Io { .. })));
    snapshots.check_owners_and_formats().unwrap();
}

#[test]
fn all_snapshots_except_the_marked_ones_are_removed() {
    let disk = SimulatedDisk::default();
    let snapshots = open_store(&disk, OWNER);
    for position in [at(10, 3), at(2, 1), at(9, 2), at(30, 3)] {
        write_snapshot(&snapshots, position, &[b"abc"]);
    }
    disk.put_file("snap/own.tmp", b"half");
    disk.put_file("snap/notes.txt", b"not ours");
    assert_eq!(stored_positions(&snapshots), [at(2, 1), at(9, 2), at(10, 3), at(30, 3)]);

    snapshots.remove_unmarked(&[at(9, 2), at(10, 3)]).unwrap();
    let remaining_paths = ["snap/10-3.snap", "snap/9-2.snap", "snap/notes.txt"];
    assert_eq!(disk.durable_image().paths(), remaining_paths);
}

#[test]
fn failed_or_abandoned_snapshots_leave_no_files() {
    for kind in [OpKind::Create, OpKind::Write, OpKind::Sync, OpKind::Rename, OpKind::Read] {
        let disk = SimulatedDisk::default();
        let snapshots = open_store(&disk, OWNER);
        disk.fail_nth(kind, 1);
        let error = try_write_snapshot(&snapshots, at(5, 2), &[b"abc"]).unwrap_err();
        assert!(matches!(error, StorageError::Io { .. }), "{kind:?}: {error}");
        assert!(disk.paths().is_empty(), "{kind:?}: {:?}", disk.paths());
        write_snapshot(&snapshots, at(5, 2), &[b"abc"]);
    }
    let disk = SimulatedDisk::default();
    let snapshots = open_store(&disk, OWNER);
    disk.set_free_bytes(Some(100_000));
    let error = try_write_snapshot(&snapshots, at(5, 2), &[&[1; 200_000]]).unwrap_err();
    assert!(matches!(error, StorageError::NoSpace { .. }), "{error}");
    assert!(disk.paths().is_empty());
    disk.set_free_bytes(Some(100_000));
    drop(snapshots.new_writer(at(5, 2), &voters(1)).unwrap());
    assert!(disk.paths().is_empty());
    write_snapshot(&snapshots, at(5, 2), &[&[1; 50_000]]);
}

#[test]
fn snapshots_work_on_a_real_file_system() {
    let dir = tempfile::tempdir().unwrap();
    let disk = FileDisk::open(dir.path().join("data")).unwrap();
    let sender = SnapshotStore::open(Arc::new(disk), OWNER).unwrap();
    let piece: Vec<u8> = (0..PIECE_BYTES_MAX).map(|n| n as u8).collect();
    let meta = write_snapshot(&sender, at(5, 2), &[&piece, b"x", &piece]);
    assert_eq!(read_pieces(&sender, at(5, 2)), [&piece[..], b"x", &piece]);
    let receiver = open_store(&SimulatedDisk::default(), OTHER_OWNER);
    send_snapshot(&sender, &receiver, &meta, 1 << 20, |_, chunk| chunk).unwrap();
    assert_eq!(receiver.verify(at(5, 2)).unwrap(), meta);
    sender.remove_unmarked(&[]).unwrap();
    assert!(stored_positions(&sender).is_empty());
}

#[test]
fn files_with_other_names_are_ignored() {
    let disk = SimulatedDisk::default();
    let snapshots = open_store(&disk, OWNER);
    for name in ["5-2", "5.snap", "-.snap", "05-2.snap", "5-2.snap.old", "+5-2.snap", "a-b.snap"] {
        disk.put_file(&format!("snap/{name}"), b"");
    }
    assert!(stored_positions(&snapshots).is_empty());
    let paths_before = disk.paths();
    snapshots.remove_unmarked(&[]).unwrap();
    assert_eq!(disk.paths(), paths_before);
}
