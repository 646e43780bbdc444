//! How recovery handles each case in the table of `docs/disk-format.md`: a torn write at the end of
//! the log is removed. Anything else that is invalid is reported as damage, and the disk is left
//! unchanged. "Pitfall N" refers to the table of known Raft bugs in `docs/raft.md`.

use std::ops::Range;

use crate::wal_support::stored::{contents, cut, disk_of_node, flip_bit, overwrite, put};
use crate::wal_support::{
    CLUSTER, Model, NODE, Run, Step, at, entries, formed_disk, formed_model, image,
    leader_snapshot, meta, open, options, write,
};
use raft_core::storage::disk::Disk;
use raft_core::storage::error::StorageError;
use raft_core::storage::format::{
    BatchHeader, PAGE, SECTOR, SegmentChecksum, SegmentHeader, is_zero, read_batch_header,
};
use raft_core::storage::meta::Meta;
use raft_core::storage::simulated_disk::SimulatedDisk;
use raft_core::storage::{FileRemover, Storage, WAL_DIR};
use raft_core::types::{ClusterId, NodeId, Payload};
use raft_core::write::{Recovered, SnapshotWrite, Write};

const FIRST_SEGMENT: &str = "wal/0000000001.log";
const SECOND_SEGMENT: &str = "wal/0000000002.log";

/// Runs these steps. Returns the disk, including unsynced writes, and its expected state.
fn disk_after(steps: &[Step]) -> (SimulatedDisk, Model) {
    let run = Run::execute(&formed_disk(), steps);
    assert!(run.error.is_none(), "{:?}", run.error);
    (run.disk, run.acknowledged)
}

/// A log whose last batch has three entries of `length` bytes. No later batch proves that this
/// batch was synced.
fn one_batch(length: usize) -> (SimulatedDisk, Model) {
    disk_after(&[Step::Write(vec![entries(1, 1, 2, 4, length)])])
}

/// Three batches of one entry each.
fn three_batches() -> (SimulatedDisk, Model) {
    let write_one_entry = |id| Step::Write(vec![entries(id, 1, id + 1, id + 1, 700)]);
    disk_after(&[write_one_entry(1), write_one_entry(2), write_one_entry(3)])
}

/// A log with several segments.
fn several_segments() -> (SimulatedDisk, Model) {
    let write_one_entry = |id| Step::Write(vec![entries(id, 1, id + 1, id + 1, 700)]);
    disk_after(&(1..=14).map(write_one_entry).chain([Step::EmptyBatch]).collect::<Vec<_>>())
}

/// The offset and the header of each batch in a segment file.
fn batches(disk: &SimulatedDisk, path: &str) -> Vec<(u64, BatchHeader)> {
    let file = contents(disk, path);
    let checksum =
        SegmentChecksum::new(SegmentHeader::decode(&file[..PAGE]).expect("a valid header").salt);
    let (mut offset, mut found) = (PAGE as u64, Vec::new());
    while offset < file.len() as u64
        && let Ok(Some(header)) = read_batch_header(&checksum, &file, offset)
    {
        found.push((offset, header));
        offset += header.padded_length();
    }
    found
}

fn fill_with_zeroes(disk: &SimulatedDisk, path: &str, range: Range<u64>) {
    overwrite(disk, path, range.start, &vec![0; (range.end - range.start) as usize]);
}

/// Checks that recovery reports damage in this file and does not change the disk. Returns the
/// reported offset.
fn assert_damage(disk: &SimulatedDisk, path: &str) -> u64 {
    let before = image(disk);
    let error = open(disk).map(|_| ()).expect_err("recovery must report damage");
    let StorageError::Damage { file, offset, .. } = &error else { panic!("not damage: {error}") };
    assert_eq!(file, path, "{error}");
    assert!(image(disk) == before, "recovery changed a damaged disk: {error}");
    *offset
}

fn recovered(disk: &SimulatedDisk) -> Recovered {
    open(disk).unwrap_or_else(|error| panic!("recovery failed: {error}")).1
}

#[test]
pub fn zeroes_after_the_last_batch_are_a_clean_end() {
    let (disk, model) = three_batches();
    assert_eq!(model.compare(&recovered(&disk)), Ok(()));
    let (disk, model) = several_segments();
    assert_eq!(model.compare(&recovered(&disk)), Ok(()));
}

/// pitfall 49: a damaged batch is not the end of the log if valid ones follow it.
#[test]
pub fn pitfall_49_an_invalid_batch_with_another_behind_it_is_damage() {
    let (disk, _) = three_batches();
    let all = batches(&disk, FIRST_SEGMENT);
    let (offset, header) = all[all.len() - 2];
    flip_bit(&disk, FIRST_SEGMENT, (offset + header.length - 1) * 8);
    let found = assert_damage(&disk, FIRST_SEGMENT);
    assert!((offset..offset + header.length).contains(&found), "{found} is not in the batch");

    // Damage is also reported if one sector of the batch is zero, as if never written.
    let (disk, _) = three_batches();
    fill_with_zeroes(&disk, FIRST_SEGMENT, offset + SECTOR as u64..offset + 2 * SECTOR as u64);
    assert_damage(&disk, FIRST_SEGMENT);

    // Damage is also reported if the whole batch is zero.
    let (disk, _) = three_batches();
    fill_with_zeroes(&disk, FIRST_SEGMENT, offset..offset + header.padded_length());
    assert_eq!(assert_damage(&disk, FIRST_SEGMENT), offset);
}

/// The last batches of a segment are zeroed, wholly or in part, so the log seems to end there. But
/// the next segment is in use, so recovery must report damage.
#[test]
pub fn an_early_end_of_a_segment_is_damage_if_the_next_is_in_use() {
    let intact_disk = several_segments().0;
    let all = batches(&intact_disk, FIRST_SEGMENT);
    let (close_offset, _) = all[all.len() - 1];
    let (last, header) = all[all.len() - 2];
    let end = close_offset + PAGE as u64;
    for zeroed_range in [close_offset..end, last + SECTOR as u64..end, last..end] {
        let disk = intact_disk.image_with_all_changes();
        fill_with_zeroes(&disk, FIRST_SEGMENT, zeroed_range.clone());
        let offset = assert_damage(&disk, FIRST_SEGMENT);
        assert_eq!(
            offset,
            if zeroed_range.start == close_offset { close_offset } else { last },
            "{zeroed_range:?} {header:?}"
        );
    }
}

/// pitfall 48: the last batch is removed if one of its sectors is missing, or if all sectors after
/// some point are missing.
#[test]
pub fn pitfall_48_a_torn_last_batch_is_trimmed() {
    let (intact_disk, _) = one_batch(1000);
    let (offset, header) = *batches(&intact_disk, FIRST_SEGMENT).last().expect("a batch");
    let end = offset + header.length.next_multiple_of(SECTOR as u64);
    let sectors = (offset..end).step_by(SECTOR);
    assert!(5 < sectors.clone().count());
    for sector in sectors {
        for zeroed_range in [sector..end, sector..sector + SECTOR as u64] {
            let disk = intact_disk.image_with_all_changes();
            fill_with_zeroes(&disk, FIRST_SEGMENT, zeroed_range.clone());
            let first = recovered(&disk);
            assert_eq!(formed_model().compare(&first), Ok(()), "zeroes in {zeroed_range:?}");
            assert_eq!(
                recovered(&disk.durable_image()),
                first,
                "zeroes in {zeroed_range:?}, again"
            );
            // The torn batch must not come back, and new entries can be written.
            let (mut storage, _) = open(&disk).expect("the torn batch must be gone");
            storage.write(&[entries(1, 1, 2, 2, 1000)]).expect("a healthy disk");
            assert_eq!(recovered(&disk).entries.len(), 2);
        }
    }
}

/// A payload may contain all-zero sectors. Recovery does not mistake them for missing sectors, but
/// still detects a sector that really is missing.
#[test]
pub fn pitfall_48_zero_sectors_of_a_payload_are_not_missing() {
    let mut zeroes = entries(1, 1, 2, 2, 4000);
    let payload = vec![0; 2000].into_iter().chain(vec![1; 1000]).collect::<Vec<u8>>();
    zeroes.entries[0].payload = Payload::Command(payload.into());
    let (intact_disk, model) = disk_after(&[Step::Write(vec![zeroes])]);
    assert_eq!(model.compare(&recovered(&intact_disk.image_with_all_changes())), Ok(()));
    let (offset, header) = *batches(&intact_disk, FIRST_SEGMENT).last().expect("a batch");
    assert!(0 < header.zero_sectors);

    let flipped = intact_disk.image_with_all_changes();
    flip_bit(&flipped, FIRST_SEGMENT, (offset + header.length - 1) * 8);
    assert_damage(&flipped, FIRST_SEGMENT);

    let missing = offset + header.length.next_multiple_of(SECTOR as u64) - SECTOR as u64;
    fill_with_zeroes(&intact_disk, FIRST_SEGMENT, missing..missing + SECTOR as u64);
    assert_eq!(formed_model().compare(&recovered(&intact_disk)), Ok(()));
}

#[test]
pub fn an_invalid_last_batch_without_a_missing_sector_is_damage() {
    let (disk, _) = one_batch(1000);
    let (offset, header) = *batches(&disk, FIRST_SEGMENT).last().expect("a batch");
    flip_bit(&disk, FIRST_SEGMENT, (offset + header.length - 1) * 8);
    assert_damage(&disk, FIRST_SEGMENT);
}

#[test]
pub fn an_unreadable_header_is_damage() {
    for byte in [0, 5, 9, 17, 25, 29, 33, 37] {
        let (disk, _) = one_batch(10);
        let (offset, _) = *batches(&disk, FIRST_SEGMENT).last().expect("a batch");
        flip_bit(&disk, FIRST_SEGMENT, (offset + byte) * 8);
        assert_damage(&disk, FIRST_SEGMENT);
    }
}

#[test]
pub fn bytes_between_batches_are_damage() {
    let (disk, _) = one_batch(10);
    let (offset, header) = *batches(&disk, FIRST_SEGMENT).last().expect("a batch");
    overwrite(&disk, FIRST_SEGMENT, offset + header.length, &[1]);
    assert_eq!(assert_damage(&disk, FIRST_SEGMENT), offset + header.length);

    let intact_disk = several_segments().0;
    let length = contents(&intact_disk, FIRST_SEGMENT).len() as u64;
    overwrite(&intact_disk, FIRST_SEGMENT, length - 1, &[1]);
    assert_damage(&intact_disk, FIRST_SEGMENT);
}

#[test]
pub fn missing_segments_are_damage() {
    let remove = |disk: &SimulatedDisk, path: &str| disk.remove(path).expect("the file exists");
    // The last segment is missing, although the segment before it is closed.
    let (disk, _) = several_segments();
    let names = disk.list(WAL_DIR).expect("the folder is there");
    assert!(3 <= names.len(), "{names:?}");
    let (last, before) = (&names[names.len() - 1], &names[names.len() - 2]);
    remove(&disk, &format!("{WAL_DIR}/{last}"));
    assert_damage(&disk, &format!("{WAL_DIR}/{before}"));

    // A segment in the middle is missing.
    let (disk, _) = several_segments();
    remove(&disk, SECOND_SEGMENT);
    assert_damage(&disk, WAL_DIR);

    // The first segment is missing.
    let (disk, _) = several_segments();
    remove(&disk, FIRST_SEGMENT);
    assert_damage(&disk, WAL_DIR);

    // The only segment is missing.
    let (disk, _) = one_batch(10);
    remove(&disk, FIRST_SEGMENT);
    assert_damage(&disk, WAL_DIR);
}

#[test]
pub fn a_segment_of_another_length_is_damage() {
    for length in [0, 100, PAGE as u64, 16 << 10, (32 << 10) - 1] {
        let (disk, _) = several_segments();
        cut(&disk, FIRST_SEGMENT, length);
        assert_damage(&disk, FIRST_SEGMENT);
    }
    let (disk, _) = one_batch(10);
    let mut longer = contents(&disk, FIRST_SEGMENT);
    longer.resize(longer.len() + PAGE, 0);
    put(&disk, FIRST_SEGMENT, &longer);
    assert_damage(&disk, FIRST_SEGMENT);
}

#[test]
pub fn foreign_segments_are_refused() {
    let open_as = |node: NodeId, cluster: ClusterId| {
        let (disk, _) = one_batch(10);
        let before = image(&disk);
        let meta = Meta { node_id: node, cluster: Some(cluster), ..meta() };
        let error =
            Storage::open(disk_of_node(&disk).expect("a directory"), &meta, options(9)).map(|_| ());
        assert!(image(&disk) == before);
        error.expect_err("a foreign segment must be refused")
    };
    let error = open_as(NodeId(8), CLUSTER);
    assert!(matches!(error, StorageError::ForeignNode { found: NODE, .. }), "{error}");
    let error = open_as(NODE, ClusterId(1));
    assert!(matches!(error, StorageError::ForeignCluster { found: CLUSTER, .. }), "{error}");
    // A segment of this node, stored under the file name of a different segment.
    let (disk, _) = several_segments();
    put(&disk, SECOND_SEGMENT, &contents(&disk, FIRST_SEGMENT));
    assert_damage(&disk, SECOND_SEGMENT);
}

/// A segment from another log of the same node is reported as damage even if its number is right,
/// because its batches do not continue the previous segment.
#[test]
pub fn a_segment_of_another_log_is_damage() {
    let log = |length: usize| {
        let write_one_entry = |id| Step::Write(vec![entries(id, 1, id + 1, id + 1, length)]);
        disk_after(&(1..=7).map(write_one_entry).chain([Step::EmptyBatch]).collect::<Vec<_>>()).0
    };
    let (disk, other) = (log(700), log(701));
    assert_eq!(disk.list(WAL_DIR).expect("the folder").len(), 2);
    put(&disk, SECOND_SEGMENT, &contents(&other, SECOND_SEGMENT));
    assert_damage(&disk, SECOND_SEGMENT);
}

#[test]
pub fn a_newer_format_is_refused_and_named() {
    let (disk, _) = one_batch(10);
    let mut page = contents(&disk, FIRST_SEGMENT)[..PAGE].to_vec();
    // Set the format number to 2, and correct the checksum of the header.
    page[8] = 2;
    let mut crc = crc32fast::Hasher::new();
    crc.update(&page[..60]);
    crc.update(&page[64..]);
    page[60..64].copy_from_slice(&crc.finalize().to_le_bytes());
    overwrite(&disk, FIRST_SEGMENT, 0, &page);
    let before = image(&disk);
    let error = open(&disk).map(|_| ()).expect_err("a newer format");
    assert!(matches!(error, StorageError::NewerFormat { found: 2, known: 1, .. }), "{error}");
    assert!(image(&disk) == before);
}

/// A thousand random bits are flipped, one at a time, in batches that are known to be synced. Each
/// is reported as damage in the right file.
#[test]
pub fn a_thousand_flipped_bits_are_found() {
    let (intact_disk, _) = several_segments();
    let names = intact_disk.list(WAL_DIR).expect("the folder is there");
    let paths: Vec<String> = names.iter().map(|name| format!("{WAL_DIR}/{name}")).collect();
    let synced_bytes = |path: &String| match batches(&intact_disk, path).last() {
        // Leave out the last batch of the last segment: damage there may look like a torn write.
        Some((offset, _)) if Some(path) == paths.last() => *offset,
        _ => contents(&intact_disk, path).len() as u64,
    };
    let mut random = 12345_u64;
    for _ in 0..1000 {
        random =
            random.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        let path = &paths[(random >> 33) as usize % paths.len()];
        let bit = (random >> 20) % (synced_bytes(path) * 8);
        let disk = intact_disk.image_with_all_changes();
        flip_bit(&disk, path, bit);
        assert_damage(&disk, path);
    }
}

/// A log with two snapshots.
fn two_snapshots() -> (SimulatedDisk, Model) {
    disk_after(&[
        Step::Write(vec![entries(1, 1, 2, 5, 100)]),
        Step::Snapshot(at(3, 1), 2),
        Step::Write(vec![entries(3, 1, 6, 7, 100)]),
        Step::Snapshot(at(6, 1), 4),
        Step::Write(vec![entries(5, 1, 8, 8, 100)]),
    ])
}

fn snapshot_paths(disk: &SimulatedDisk) -> Vec<String> {
    disk.paths().into_iter().filter(|path| path.starts_with("snap/")).collect()
}

#[test]
pub fn if_the_newest_snapshot_is_damaged_the_older_one_is_used() {
    let (disk, model) = two_snapshots();
    let paths = snapshot_paths(&disk);
    assert_eq!(paths.len(), 2);
    let length = contents(&disk, &paths[1]).len() as u64;
    flip_bit(&disk, &paths[1], (length - 1) * 8);
    let (mut storage, found) = open(&disk).expect("the older snapshot is valid");
    assert_eq!(found.snapshot.as_ref().map(|meta| meta.position), Some(at(3, 1)));
    let older = Model { snapshot: found.snapshot.clone(), ..model.clone() };
    assert_eq!(older.compare(&found), Ok(()));

    // A new snapshot can replace the damaged one at the same position.
    let mut writer = storage
        .snapshots()
        .writer(at(6, 1), &crate::wal_support::membership())
        .expect("the disk works");
    writer.write_piece(b"again").expect("the disk works");
    let mark = SnapshotWrite::RecordInLog(writer.finish().expect("the disk works"));
    storage.write(&[Write { snapshots: vec![mark], ..write(1) }]).expect("the disk works");
    assert_eq!(recovered(&disk).snapshot.map(|meta| meta.position), Some(at(6, 1)));

    // If both are damaged, the state is restored from the log, which is still complete.
    let (disk, model) = two_snapshots();
    for path in snapshot_paths(&disk) {
        flip_bit(&disk, &path, 8 * 8);
    }
    let without_snapshot = Model { snapshot: None, ..model };
    assert_eq!(without_snapshot.compare(&recovered(&disk)), Ok(()));
}

/// Of the snapshots 3@1 and 6@1, the newer one is damaged. Its file is removed when snapshot 8@1 is
/// written, but the log record that names it (its *mark*) stays. The next start must ignore that
/// mark, and keep 3@1 as the fallback for 8@1.
#[test]
fn a_removed_snapshot_is_not_the_one_to_fall_back_to() {
    let (disk, _) = two_snapshots();
    flip_bit(&disk, &snapshot_paths(&disk)[1], 8 * 8);
    let remove_old_files = |storage: &mut Storage| {
        storage.removal().map_or(Ok(()), |job| FileRemover::default().run(job))
    };
    let (mut storage, _) = open(&disk).expect("the older snapshot is valid");
    let mut writer = storage
        .snapshots()
        .writer(at(8, 1), &crate::wal_support::membership())
        .expect("the disk works");
    writer.write_piece(b"the next one").expect("the disk works");
    let mark = SnapshotWrite::RecordInLog(writer.finish().expect("the disk works"));
    storage.write(&[Write { snapshots: vec![mark], ..write(1) }]).expect("the disk works");
    remove_old_files(&mut storage).expect("the disk works");
    assert_eq!(snapshot_paths(&disk), ["snap/3-1.snap", "snap/8-1.snap"]);

    let (mut storage, _) = open(&disk).expect("both snapshots are valid");
    remove_old_files(&mut storage).expect("the disk works");
    assert_eq!(snapshot_paths(&disk), ["snap/3-1.snap", "snap/8-1.snap"]);
}

#[test]
pub fn a_damaged_snapshot_is_damage_if_the_log_before_it_is_gone() {
    let (meta, body) = leader_snapshot(at(50, 4));
    let chunk = SnapshotWrite::Chunk { meta: meta.clone(), offset: 0, data: body };
    let install = Write { snapshots: vec![chunk, SnapshotWrite::Install(meta)], ..write(1) };
    let (intact_disk, _) = disk_after(&[Step::Write(vec![install])]);
    let path = &snapshot_paths(&intact_disk)[0];

    let disk = intact_disk.image_with_all_changes();
    flip_bit(&disk, path, 8 * 8);
    assert_damage(&disk, path);

    let disk = intact_disk.image_with_all_changes();
    disk.remove(path).expect("the file exists");
    assert_damage(&disk, "snap");
}

/// pitfall 46: the older snapshot can still be used after segments were removed. The log record
/// that names this snapshot is copied to later segments, and the entries after the snapshot are
/// kept.
#[test]
pub fn pitfall_46_the_older_snapshot_can_be_used_after_segments_were_removed() {
    let (disk, model) = disk_after(&[
        Step::Write(vec![entries(1, 1, 2, 5, 100)]),
        Step::Snapshot(at(5, 1), 2),
        Step::Write(vec![entries(3, 1, 6, 7, 10_000)]),
        Step::Write(vec![entries(4, 1, 8, 9, 10_000)]),
        Step::Snapshot(at(7, 1), 5),
    ]);
    let segments = disk.list(WAL_DIR).expect("the folder is there");
    assert_eq!(segments, ["0000000002.log", "0000000003.log"], "the first segment must be removed");
    flip_bit(&disk, &snapshot_paths(&disk)[1], 8 * 8);
    let found = recovered(&disk);
    assert_eq!(found.snapshot.as_ref().map(|meta| meta.position), Some(at(5, 1)));
    let older = Model { snapshot: found.snapshot.clone(), ..model };
    assert_eq!(older.compare(&found), Ok(()));
}

#[test]
pub fn a_snapshot_without_a_mark_is_removed() {
    let (disk, model) = two_snapshots();
    let (storage, _) = open(&disk).expect("the disk is undamaged");
    let mut writer = storage
        .snapshots()
        .writer(at(8, 1), &crate::wal_support::membership())
        .expect("the disk works");
    writer.write_piece(b"never marked").expect("the disk works");
    writer.finish().expect("the disk works");
    drop(storage);
    assert_eq!(snapshot_paths(&disk).len(), 3);
    assert_eq!(model.compare(&recovered(&disk)), Ok(()));
    assert_eq!(snapshot_paths(&disk).len(), 2);
}

/// If the log ends with an empty batch, the last write is known to be synced, so a start need not
/// rewrite the last segment. A rewritten segment has a new salt (a random number in its header).
#[test]
pub fn a_log_that_ends_with_an_empty_batch_is_not_rewritten() {
    let salt = |disk: &SimulatedDisk| {
        let file = contents(disk, FIRST_SEGMENT);
        SegmentHeader::decode(&file[..PAGE]).expect("a valid header").salt
    };
    let steps = [Step::Write(vec![entries(1, 1, 2, 3, 100)]), Step::EmptyBatch];
    let (idle, model) = disk_after(&steps);
    let before = salt(&idle);
    assert_eq!(model.compare(&recovered(&idle)), Ok(()));
    assert_eq!(salt(&idle), before);

    let (busy, model) = disk_after(&steps[..1]);
    let before = salt(&busy);
    assert_eq!(model.compare(&recovered(&busy)), Ok(()));
    assert_ne!(salt(&busy), before);
    assert!(is_zero(&contents(&busy, FIRST_SEGMENT)[7 * PAGE..]));
}
