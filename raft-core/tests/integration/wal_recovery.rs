//! How recovery handles each case in the table of `docs/disk-format.md`: a torn write at the end of
//! the log is removed. Anything else that is invalid is reported as damage, and the disk is left
//! unchanged. "Pitfall N" refers to the table of known Raft bugs in `docs/raft.md`.
//!
//! The log consists of *segments* (files), and each segment of *batches* (writes that are synced
//! together). A batch is *torn* if a crash kept only some of its sectors; the others read as
//! zeroes. A `DiskModel` is the state that recovery is expected to return.

use std::ops::Range;

use crate::wal_support::stored::{
    contents, flip_bit, open_node_disk, overwrite, replace_contents, truncate,
};
use crate::wal_support::{
    CLUSTER, DiskModel, NODE, Run, Step, all_files, append_write, at, empty_write, formed_disk,
    formed_model, leader_snapshot, meta, open_storage, options,
};
use raft_core::internal::format::{
    BatchHeader, PAGE, SECTOR, SegmentChecksum, SegmentHeader, encode_batch, is_zero,
    read_batch_header, read_records,
};
use raft_core::storage::disk::Disk;
use raft_core::storage::error::StorageError;
use raft_core::storage::meta::Meta;
use raft_core::storage::simulated_disk::SimulatedDisk;
use raft_core::storage::{FileRemover, Storage, WAL_DIR};
use raft_core::types::{ClusterId, NodeId, Payload};
use raft_core::write::{RecoveredState, SnapshotWrite, Write};

const FIRST_SEGMENT: &str = "wal/0000000001.log";
const SECOND_SEGMENT: &str = "wal/0000000002.log";

/// Runs these steps. Returns the disk, including unsynced writes, and its expected state.
fn disk_after(steps: &[Step]) -> (SimulatedDisk, DiskModel) {
    let run = Run::execute(&formed_disk(), steps);
    assert!(run.error.is_none(), "{:?}", run.error);
    (run.disk, run.acknowledged)
}

/// A log whose last batch has three entries of `length` bytes. A batch is written only after the
/// previous one is synced, so only the last batch can be torn.
fn disk_with_one_batch(length: usize) -> (SimulatedDisk, DiskModel) {
    disk_after(&[Step::Write(vec![append_write(1, 1, 2, 4, length)])])
}

/// Three batches of one entry each.
fn disk_with_three_batches() -> (SimulatedDisk, DiskModel) {
    let write_one_entry = |id| Step::Write(vec![append_write(id, 1, id + 1, id + 1, 700)]);
    disk_after(&[write_one_entry(1), write_one_entry(2), write_one_entry(3)])
}

/// A log with several segments.
fn disk_with_several_segments() -> (SimulatedDisk, DiskModel) {
    let write_one_entry = |id| Step::Write(vec![append_write(id, 1, id + 1, id + 1, 700)]);
    disk_after(&(1..=14).map(write_one_entry).chain([Step::EmptyBatch]).collect::<Vec<_>>())
}

/// The offset and the header of each batch in a segment file.
fn batch_headers(disk: &SimulatedDisk, path: &str) -> Vec<(u64, BatchHeader)> {
    let file = contents(disk, path);
    let checksum =
        SegmentChecksum::new(SegmentHeader::decode(&file[..PAGE]).expect("a valid header").salt);
    let (mut offset, mut headers) = (PAGE as u64, Vec::new());
    while offset < file.len() as u64
        && let Ok(Some(header)) = read_batch_header(&checksum, &file, offset)
    {
        headers.push((offset, header));
        offset += header.padded_length();
    }
    headers
}

fn fill_with_zeroes(disk: &SimulatedDisk, path: &str, range: Range<u64>) {
    overwrite(disk, path, range.start, &vec![0; (range.end - range.start) as usize]);
}

/// Checks that recovery reports damage in this file and does not change the disk. Returns the
/// reported offset.
fn assert_damage(disk: &SimulatedDisk, path: &str) -> u64 {
    let before = all_files(disk);
    let error = open_storage(disk).map(|_| ()).expect_err("recovery must report damage");
    let StorageError::Damage { file, offset, .. } = &error else { panic!("not damage: {error}") };
    assert_eq!(file, path, "{error}");
    assert!(all_files(disk) == before, "recovery changed a damaged disk: {error}");
    *offset
}

fn recover(disk: &SimulatedDisk) -> RecoveredState {
    open_storage(disk).unwrap_or_else(|error| panic!("recovery failed: {error}")).1
}

#[test]
pub fn zeroes_after_the_last_batch_are_a_clean_end() {
    let (disk, model) = disk_with_three_batches();
    assert_eq!(model.compare(&recover(&disk)), Ok(()));
    let (disk, model) = disk_with_several_segments();
    assert_eq!(model.compare(&recover(&disk)), Ok(()));
}

/// pitfall 49: if valid batches follow an invalid batch, recovery reports damage instead of ending
/// the log there.
#[test]
pub fn pitfall_49_an_invalid_batch_followed_by_a_valid_one_is_damage() {
    let (disk, _) = disk_with_three_batches();
    let headers = batch_headers(&disk, FIRST_SEGMENT);
    let (offset, header) = headers[headers.len() - 2];
    flip_bit(&disk, FIRST_SEGMENT, (offset + header.length - 1) * 8);
    let damage_offset = assert_damage(&disk, FIRST_SEGMENT);
    assert!(
        (offset..offset + header.length).contains(&damage_offset),
        "{damage_offset} is not in the batch"
    );

    // Damage is also reported if one sector of the batch is zero, as if never written.
    let (disk, _) = disk_with_three_batches();
    fill_with_zeroes(&disk, FIRST_SEGMENT, offset + SECTOR as u64..offset + 2 * SECTOR as u64);
    assert_damage(&disk, FIRST_SEGMENT);

    // Damage is also reported if the whole batch is zero.
    let (disk, _) = disk_with_three_batches();
    fill_with_zeroes(&disk, FIRST_SEGMENT, offset..offset + header.padded_length());
    assert_eq!(assert_damage(&disk, FIRST_SEGMENT), offset);
}

/// The test overwrites the end of the first segment with zeroes, so the log seems to end there. But
/// the next segment contains batches, which proves that the log went on. Recovery must report
/// damage.
#[test]
pub fn an_early_end_of_a_segment_is_damage_if_the_next_is_in_use() {
    let intact_disk = disk_with_several_segments().0;
    let headers = batch_headers(&intact_disk, FIRST_SEGMENT);
    // The final batch closes the segment. The batch before it is the last one with entries.
    let (close_offset, _) = headers[headers.len() - 1];
    let (last_data_offset, header) = headers[headers.len() - 2];
    let end = close_offset + PAGE as u64;
    for zeroed_range in
        [close_offset..end, last_data_offset + SECTOR as u64..end, last_data_offset..end]
    {
        let disk = intact_disk.image_with_all_changes();
        fill_with_zeroes(&disk, FIRST_SEGMENT, zeroed_range.clone());
        let offset = assert_damage(&disk, FIRST_SEGMENT);
        assert_eq!(
            offset,
            if zeroed_range.start == close_offset { close_offset } else { last_data_offset },
            "{zeroed_range:?} {header:?}"
        );
    }
}

/// pitfall 48: the last batch is removed if one of its sectors is missing, or if all sectors after
/// some point are missing.
#[test]
pub fn pitfall_48_a_torn_last_batch_is_trimmed() {
    let (intact_disk, _) = disk_with_one_batch(1000);
    let (offset, header) = *batch_headers(&intact_disk, FIRST_SEGMENT).last().expect("a batch");
    let end = offset + header.length.next_multiple_of(SECTOR as u64);
    let sectors = (offset..end).step_by(SECTOR);
    assert!(5 < sectors.clone().count());
    for sector in sectors {
        for zeroed_range in [sector..end, sector..sector + SECTOR as u64] {
            let disk = intact_disk.image_with_all_changes();
            fill_with_zeroes(&disk, FIRST_SEGMENT, zeroed_range.clone());
            let first_recovery = recover(&disk);
            assert_eq!(
                formed_model().compare(&first_recovery),
                Ok(()),
                "zeroes in {zeroed_range:?}"
            );
            assert_eq!(
                recover(&disk.durable_image()),
                first_recovery,
                "zeroes in {zeroed_range:?}, again"
            );
            // The torn batch must not come back, and new entries can be written.
            let (mut storage, _) = open_storage(&disk).expect("the torn batch must be gone");
            storage.write(&[append_write(1, 1, 2, 2, 1000)]).expect("a healthy disk");
            assert_eq!(recover(&disk).entries.len(), 2);
        }
    }
}

/// A payload may contain all-zero sectors. Recovery does not mistake them for missing sectors, but
/// still detects a sector that really is missing.
#[test]
pub fn pitfall_48_zero_sectors_of_a_payload_are_not_missing() {
    let mut write_with_zeroes = append_write(1, 1, 2, 2, 4000);
    let payload = vec![0; 2000].into_iter().chain(vec![1; 1000]).collect::<Vec<u8>>();
    write_with_zeroes.entries[0].payload = Payload::Command(payload.into());
    let (intact_disk, model) = disk_after(&[Step::Write(vec![write_with_zeroes])]);
    assert_eq!(model.compare(&recover(&intact_disk.image_with_all_changes())), Ok(()));
    let (offset, header) = *batch_headers(&intact_disk, FIRST_SEGMENT).last().expect("a batch");
    assert!(0 < header.zero_sector_count);

    let flipped_disk = intact_disk.image_with_all_changes();
    flip_bit(&flipped_disk, FIRST_SEGMENT, (offset + header.length - 1) * 8);
    assert_damage(&flipped_disk, FIRST_SEGMENT);

    let last_sector_offset = offset + header.length.next_multiple_of(SECTOR as u64) - SECTOR as u64;
    fill_with_zeroes(
        &intact_disk,
        FIRST_SEGMENT,
        last_sector_offset..last_sector_offset + SECTOR as u64,
    );
    assert_eq!(formed_model().compare(&recover(&intact_disk)), Ok(()));
}

#[test]
pub fn an_invalid_last_batch_without_a_missing_sector_is_damage() {
    let (disk, _) = disk_with_one_batch(1000);
    let (offset, header) = *batch_headers(&disk, FIRST_SEGMENT).last().expect("a batch");
    flip_bit(&disk, FIRST_SEGMENT, (offset + header.length - 1) * 8);
    assert_damage(&disk, FIRST_SEGMENT);
}

#[test]
pub fn an_unreadable_header_is_damage() {
    // Each offset lies in a different field of the batch header.
    for byte in [0, 5, 9, 17, 25, 29, 33, 37] {
        let (disk, _) = disk_with_one_batch(10);
        let (offset, _) = *batch_headers(&disk, FIRST_SEGMENT).last().expect("a batch");
        flip_bit(&disk, FIRST_SEGMENT, (offset + byte) * 8);
        assert_damage(&disk, FIRST_SEGMENT);
    }
}

#[test]
pub fn non_zero_padding_is_damage() {
    let (disk, _) = disk_with_one_batch(10);
    let (offset, header) = *batch_headers(&disk, FIRST_SEGMENT).last().expect("a batch");
    overwrite(&disk, FIRST_SEGMENT, offset + header.length, &[1]);
    assert_eq!(assert_damage(&disk, FIRST_SEGMENT), offset + header.length);

    let intact_disk = disk_with_several_segments().0;
    let length = contents(&intact_disk, FIRST_SEGMENT).len() as u64;
    overwrite(&intact_disk, FIRST_SEGMENT, length - 1, &[1]);
    assert_damage(&intact_disk, FIRST_SEGMENT);
}

#[test]
pub fn missing_segments_are_damage() {
    let remove = |disk: &SimulatedDisk, path: &str| disk.remove(path).expect("the file exists");
    // The last segment is missing. Recovery notices this because the previous segment ends with a
    // closing batch, which means that another segment follows.
    let (disk, _) = disk_with_several_segments();
    let names = disk.list(WAL_DIR).expect("the folder is there");
    assert!(3 <= names.len(), "{names:?}");
    let (last_name, previous_name) = (&names[names.len() - 1], &names[names.len() - 2]);
    remove(&disk, &format!("{WAL_DIR}/{last_name}"));
    assert_damage(&disk, &format!("{WAL_DIR}/{previous_name}"));

    // A segment in the middle is missing.
    let (disk, _) = disk_with_several_segments();
    remove(&disk, SECOND_SEGMENT);
    assert_damage(&disk, WAL_DIR);

    // The first segment is missing.
    let (disk, _) = disk_with_several_segments();
    remove(&disk, FIRST_SEGMENT);
    assert_damage(&disk, WAL_DIR);

    // The only segment is missing.
    let (disk, _) = disk_with_one_batch(10);
    remove(&disk, FIRST_SEGMENT);
    assert_damage(&disk, WAL_DIR);
}

#[test]
pub fn a_segment_of_the_wrong_length_is_damage() {
    for length in [0, 100, PAGE as u64, 16 << 10, (32 << 10) - 1] {
        let (disk, _) = disk_with_several_segments();
        truncate(&disk, FIRST_SEGMENT, length);
        assert_damage(&disk, FIRST_SEGMENT);
    }
    let (disk, _) = disk_with_one_batch(10);
    let mut longer = contents(&disk, FIRST_SEGMENT);
    longer.resize(longer.len() + PAGE, 0);
    replace_contents(&disk, FIRST_SEGMENT, &longer);
    assert_damage(&disk, FIRST_SEGMENT);
}

#[test]
pub fn foreign_segments_are_refused() {
    let open_as = |node: NodeId, cluster: ClusterId| {
        let (disk, _) = disk_with_one_batch(10);
        let before = all_files(&disk);
        let meta = Meta { node_id: node, cluster: Some(cluster), ..meta() };
        let error = Storage::open(open_node_disk(&disk).expect("a directory"), &meta, options(9))
            .map(|_| ());
        assert!(all_files(&disk) == before);
        error.expect_err("a foreign segment must be refused")
    };
    let error = open_as(NodeId(8), CLUSTER);
    assert!(matches!(error, StorageError::ForeignNode { found: NODE, .. }), "{error}");
    let error = open_as(NODE, ClusterId(1));
    assert!(matches!(error, StorageError::ForeignCluster { found: CLUSTER, .. }), "{error}");
    // A segment of this node, stored under the file name of a different segment.
    let (disk, _) = disk_with_several_segments();
    replace_contents(&disk, SECOND_SEGMENT, &contents(&disk, FIRST_SEGMENT));
    assert_damage(&disk, SECOND_SEGMENT);
}

/// A segment is replaced by one with the same number and node id, taken from a different log.
/// Recovery reports damage, because the batches of the replacement do not continue the previous
/// segment.
#[test]
pub fn a_segment_of_another_log_is_damage() {
    let disk_with_entry_length = |length: usize| {
        let write_one_entry = |id| Step::Write(vec![append_write(id, 1, id + 1, id + 1, length)]);
        disk_after(&(1..=7).map(write_one_entry).chain([Step::EmptyBatch]).collect::<Vec<_>>()).0
    };
    let (disk, other_disk) = (disk_with_entry_length(700), disk_with_entry_length(701));
    assert_eq!(disk.list(WAL_DIR).expect("the folder").len(), 2);
    replace_contents(&disk, SECOND_SEGMENT, &contents(&other_disk, SECOND_SEGMENT));
    assert_damage(&disk, SECOND_SEGMENT);
}

#[test]
pub fn a_newer_format_is_refused_with_its_number() {
    let (disk, _) = disk_with_one_batch(10);
    let mut page = contents(&disk, FIRST_SEGMENT)[..PAGE].to_vec();
    // Set the format number to 2, and correct the checksum of the header.
    page[8] = 2;
    let mut crc = crc32fast::Hasher::new();
    crc.update(&page[..60]);
    crc.update(&page[64..]);
    page[60..64].copy_from_slice(&crc.finalize().to_le_bytes());
    overwrite(&disk, FIRST_SEGMENT, 0, &page);
    let before = all_files(&disk);
    let error = open_storage(&disk).map(|_| ()).expect_err("a newer format");
    assert!(
        matches!(error, StorageError::NewerFormat { found: 2, supported_max: 1, .. }),
        "{error}"
    );
    assert!(all_files(&disk) == before);
}

#[test]
pub fn an_entry_of_an_unknown_kind_is_refused_as_newer() {
    let disk = formed_disk();
    let file = contents(&disk, FIRST_SEGMENT);
    let checksum = SegmentChecksum::new(SegmentHeader::decode(&file[..PAGE]).unwrap().salt);
    let header = read_batch_header(&checksum, &file, PAGE as u64).unwrap().unwrap();
    let mut records = read_records(&checksum, &file, PAGE as u64, &header).unwrap();
    records.last_mut().unwrap().sub_kind = 9;
    let mut batch = Vec::new();
    encode_batch(&mut batch, &checksum, PAGE as u64, 1, 0, &records);
    overwrite(&disk, FIRST_SEGMENT, PAGE as u64, &batch);
    let before = all_files(&disk);
    let error = open_storage(&disk).map(|_| ()).expect_err("an unknown entry");
    assert!(matches!(error, StorageError::NewerFormat { .. }), "{error}");
    assert!(error.to_string().contains("payload kind 9"), "{error}");
    assert!(all_files(&disk) == before);
}

/// A thousand random bits are flipped, one at a time, in batches that are known to be synced. Each
/// flip is reported as damage in the right file.
#[test]
pub fn a_thousand_flipped_bits_are_found() {
    let (intact_disk, _) = disk_with_several_segments();
    let names = intact_disk.list(WAL_DIR).expect("the folder is there");
    let paths: Vec<String> = names.iter().map(|name| format!("{WAL_DIR}/{name}")).collect();
    let synced_length = |path: &String| match batch_headers(&intact_disk, path).last() {
        // Leave out the last batch of the last segment: damage there may look like a torn write.
        Some((offset, _)) if Some(path) == paths.last() => *offset,
        _ => contents(&intact_disk, path).len() as u64,
    };
    let mut random = 12345_u64;
    for _ in 0..1000 {
        random =
            random.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        let path = &paths[(random >> 33) as usize % paths.len()];
        let bit = (random >> 20) % (synced_length(path) * 8);
        let disk = intact_disk.image_with_all_changes();
        flip_bit(&disk, path, bit);
        assert_damage(&disk, path);
    }
}

/// A log with two snapshots.
fn disk_with_two_snapshots() -> (SimulatedDisk, DiskModel) {
    disk_after(&[
        Step::Write(vec![append_write(1, 1, 2, 5, 100)]),
        Step::Snapshot(at(3, 1), 2),
        Step::Write(vec![append_write(3, 1, 6, 7, 100)]),
        Step::Snapshot(at(6, 1), 4),
        Step::Write(vec![append_write(5, 1, 8, 8, 100)]),
    ])
}

fn snapshot_paths(disk: &SimulatedDisk) -> Vec<String> {
    disk.paths().into_iter().filter(|path| path.starts_with("snap/")).collect()
}

#[test]
pub fn if_the_newest_snapshot_is_damaged_the_older_one_is_used() {
    let (disk, model) = disk_with_two_snapshots();
    let paths = snapshot_paths(&disk);
    assert_eq!(paths.len(), 2);
    let length = contents(&disk, &paths[1]).len() as u64;
    flip_bit(&disk, &paths[1], (length - 1) * 8);
    let (mut storage, recovered_state) = open_storage(&disk).expect("the older snapshot is valid");
    assert_eq!(recovered_state.snapshot.as_ref().map(|meta| meta.position), Some(at(3, 1)));
    let older_model = DiskModel { snapshot: recovered_state.snapshot.clone(), ..model.clone() };
    assert_eq!(older_model.compare(&recovered_state), Ok(()));

    // A new snapshot can replace the damaged one at the same position.
    let mut writer = storage
        .snapshots()
        .new_writer(at(6, 1), &crate::wal_support::membership())
        .expect("the disk works");
    writer.write_piece(b"again").expect("the disk works");
    let mark = SnapshotWrite::RecordInLog(writer.finish().expect("the disk works"));
    storage.write(&[Write { snapshots: vec![mark], ..empty_write(1) }]).expect("the disk works");
    assert_eq!(recover(&disk).snapshot.map(|meta| meta.position), Some(at(6, 1)));

    // If both snapshots are damaged, the state is restored from the log, which is still complete.
    let (disk, model) = disk_with_two_snapshots();
    for path in snapshot_paths(&disk) {
        flip_bit(&disk, &path, 8 * 8);
    }
    let without_snapshot = DiskModel { snapshot: None, ..model };
    assert_eq!(without_snapshot.compare(&recover(&disk)), Ok(()));
}

/// The storage keeps two snapshots: the newest, and an older one as a fallback. Here the snapshots
/// are at the indexes 3 and 6, and snapshot 6 is damaged. After snapshot 8 is written, the storage
/// removes the file of snapshot 6, but a log record still names that snapshot. After a restart, the
/// storage must ignore this record, and keep snapshot 3 as the fallback.
#[test]
fn a_removed_snapshot_is_not_chosen_as_the_fallback() {
    let (disk, _) = disk_with_two_snapshots();
    flip_bit(&disk, &snapshot_paths(&disk)[1], 8 * 8);
    let remove_old_files = |storage: &mut Storage| {
        storage.take_removal_job().map_or(Ok(()), |job| FileRemover::default().run(job))
    };
    let (mut storage, _) = open_storage(&disk).expect("the older snapshot is valid");
    let mut writer = storage
        .snapshots()
        .new_writer(at(8, 1), &crate::wal_support::membership())
        .expect("the disk works");
    writer.write_piece(b"the next one").expect("the disk works");
    let mark = SnapshotWrite::RecordInLog(writer.finish().expect("the disk works"));
    storage.write(&[Write { snapshots: vec![mark], ..empty_write(1) }]).expect("the disk works");
    remove_old_files(&mut storage).expect("the disk works");
    assert_eq!(snapshot_paths(&disk), ["snap/3-1.snap", "snap/8-1.snap"]);

    let (mut storage, _) = open_storage(&disk).expect("both snapshots are valid");
    remove_old_files(&mut storage).expect("the disk works");
    assert_eq!(snapshot_paths(&disk), ["snap/3-1.snap", "snap/8-1.snap"]);
}

#[test]
pub fn recovery_fails_on_a_bad_snapshot_if_the_log_before_it_is_gone() {
    let (meta, body) = leader_snapshot(at(50, 4));
    let chunk = SnapshotWrite::Chunk { meta: meta.clone(), offset: 0, data: body };
    let install = Write { snapshots: vec![chunk, SnapshotWrite::Install(meta)], ..empty_write(1) };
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
        Step::Write(vec![append_write(1, 1, 2, 5, 100)]),
        Step::Snapshot(at(5, 1), 2),
        Step::Write(vec![append_write(3, 1, 6, 7, 10_000)]),
        Step::Write(vec![append_write(4, 1, 8, 9, 10_000)]),
        Step::Snapshot(at(7, 1), 5),
    ]);
    let segments = disk.list(WAL_DIR).expect("the folder is there");
    assert_eq!(segments, ["0000000002.log", "0000000003.log"], "the first segment must be removed");
    flip_bit(&disk, &snapshot_paths(&disk)[1], 8 * 8);
    let recovered_state = recover(&disk);
    assert_eq!(recovered_state.snapshot.as_ref().map(|meta| meta.position), Some(at(5, 1)));
    let older_model = DiskModel { snapshot: recovered_state.snapshot.clone(), ..model };
    assert_eq!(older_model.compare(&recovered_state), Ok(()));
}

#[test]
pub fn a_snapshot_not_recorded_in_the_log_is_removed() {
    let (disk, model) = disk_with_two_snapshots();
    let (storage, _) = open_storage(&disk).expect("the disk is undamaged");
    let mut writer = storage
        .snapshots()
        .new_writer(at(8, 1), &crate::wal_support::membership())
        .expect("the disk works");
    writer.write_piece(b"never marked").expect("the disk works");
    writer.finish().expect("the disk works");
    drop(storage);
    assert_eq!(snapshot_paths(&disk).len(), 3);
    assert_eq!(model.compare(&recover(&disk)), Ok(()));
    assert_eq!(snapshot_paths(&disk).len(), 2);
}

/// Recovery rewrites the last segment if the last write might not be synced. An empty batch at the
/// end of the log proves that the write was synced, so no rewrite is needed. The test detects a
/// rewrite by the salt, a random number in the segment's header that changes with each rewrite.
#[test]
pub fn a_log_that_ends_with_an_empty_batch_is_not_rewritten() {
    let salt = |disk: &SimulatedDisk| {
        let file = contents(disk, FIRST_SEGMENT);
        SegmentHeader::decode(&file[..PAGE]).expect("a valid header").salt
    };
    let steps = [Step::Write(vec![append_write(1, 1, 2, 3, 100)]), Step::EmptyBatch];
    let (disk_with_empty_batch, model) = disk_after(&steps);
    let old_salt = salt(&disk_with_empty_batch);
    assert_eq!(model.compare(&recover(&disk_with_empty_batch)), Ok(()));
    assert_eq!(salt(&disk_with_empty_batch), old_salt);

    let (disk_without_empty_batch, model) = disk_after(&steps[..1]);
    let old_salt = salt(&disk_without_empty_batch);
    assert_eq!(model.compare(&recover(&disk_without_empty_batch)), Ok(()));
    assert_ne!(salt(&disk_without_empty_batch), old_salt);
    assert!(is_zero(&contents(&disk_without_empty_batch, FIRST_SEGMENT)[7 * PAGE..]));
}
