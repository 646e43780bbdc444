//! Fuzz targets for the files of a node, and for backups. Each returns whether its input was valid.

use std::hash::Hasher;

use bytes::{Buf, Bytes};
use kv_service::backup;
use kv_service::store::moves::{ExportStep, MoveCommand};
use kv_service::store::shared::SharedStore;
use raft_core::internal::format::{
    PAGE, Record, RecordKind, SegmentChecksum, SegmentHeader, encode_batch,
};
use raft_core::internal::{FileOwner, SnapshotStore};
use raft_core::node::{Remains, StoppedNode};
use raft_core::state_machine::{Malformed, RestoreStep, StateMachine};
use raft_core::storage::meta::{META_FILE, Meta};
use raft_core::storage::simulated_disk::SimulatedDisk;
use raft_core::storage::{Storage, StorageOptions};
use raft_core::types::{ClusterId, Index, LogPosition, NodeId, Term};
use twox_hash::XxHash64;

use super::messages::apply_sample_commands;
use super::moves::{SAMPLE_MOVE, apply};

pub const OWNER: FileOwner = FileOwner { cluster: ClusterId(1), node: NodeId(2) };

/// Fuzzes the decoding of the file META, which stores the identity of a node.
pub fn meta(input: &[u8]) -> bool {
    let mut file = input.to_vec();
    // Random bytes rarely pass the first checks, so also try a copy with a correct checksum and
    // correct length fields. The file's length is at offset 12, and the name's length is at 28.
    for (offset, uncounted_bytes) in [(12, 0), (28, 44)] {
        if let Some(length) = file.get_mut(offset..offset + 4) {
            length.copy_from_slice(
                &(input.len().saturating_sub(uncounted_bytes) as u32).to_le_bytes(),
            );
        }
    }
    if let Some((contents, crc)) = file.split_last_chunk_mut::<4>() {
        *crc = crc32fast::hash(contents).to_le_bytes();
    }
    load_meta(input) | load_meta(&file)
}

fn load_meta(file: &[u8]) -> bool {
    /// Release ac9c422 allowed longer names than a new node gets.
    const STORED_NAME_BYTES_MAX: usize = 255;
    let disk = SimulatedDisk::default();
    disk.put_file(META_FILE, file);
    let disk = disk.start_process();
    let Ok(Some(meta)) = Meta::load(&*disk) else { return false };
    assert!(
        (1..=STORED_NAME_BYTES_MAX).contains(&meta.name.len()),
        "name length {}",
        meta.name.len()
    );
    meta.store(&*disk).expect("the disk works");
    assert_eq!(Meta::load(&*disk).expect("the disk works"), Some(meta));
    true
}

/// Fuzzes the recovery of the log. If `Storage::read` accepts a log, two successive calls of
/// `Storage::open` must recover the same state.
pub fn log(input: &[u8]) -> bool {
    let disk = SimulatedDisk::default();
    for (number, segment) in log_segments(input).iter().enumerate() {
        disk.put_file(&format!("wal/{:010}.log", number + 1), segment);
    }
    let FileOwner { cluster, node } = OWNER;
    let meta = Meta { node_id: node, cluster: Some(cluster), ..Meta::create("n", 0) };
    if let Ok(node) = StoppedNode::open_damaged(disk.start_process()) {
        drop(Remains::of([&node]));
    }
    let Ok((_, recovered)) = Storage::read(disk.start_process(), &meta) else { return false };
    for seed in [1, 2] {
        let options = StorageOptions {
            segment_bytes_first: 16 << 10,
            segment_bytes_max: 16 << 10,
            ..StorageOptions::new(seed)
        };
        let (_, opened) = Storage::open(disk.start_process(), &meta, options).expect("a valid log");
        assert_eq!(opened, recovered);
    }
    true
}

/// Reads the input as a list of steps that build the segments (files) of a log. A segment holds
/// batches, and a batch holds records. The first byte of each step says what the step does:
///
/// | first byte | following bytes | what the step does |
/// |---|---|---|
/// | 0 | | ends the batch |
/// | 1 to 6 | sub-kind u8, index u64, term u64, length u16, payload | adds a record of this kind |
/// | 7 | | ends the segment |
/// | 8 | u64 | sets the number of the next batch |
/// | 9 | offset u32, value u8 | overwrites one byte of the segment |
fn log_segments(mut input: &[u8]) -> Vec<Vec<u8>> {
    let mut log = LogBuilder { next_batch_number: 1, ..LogBuilder::default() };
    // Larger logs take longer and find no additional bugs.
    while log.segments.len() < 6 && log.batch_bytes.len() < 16 * PAGE {
        if log.take_step(&mut input).is_none() {
            break;
        }
    }
    log.end_segment();
    log.segments
}

#[derive(Default)]
struct LogBuilder {
    segments: Vec<Vec<u8>>,
    /// The encoded batches of the current segment.
    batch_bytes: Vec<u8>,
    /// The bytes to overwrite when the current segment ends, as (offset, value).
    overwrites: Vec<(u32, u8)>,
    records: Vec<Record<Bytes>>,
    next_batch_number: u64,
    /// The header checksum of the previous batch.
    previous_crc: u32,
}

impl LogBuilder {
    /// Carries out the next step. Returns `None` at the end of the input, or for an invalid step.
    fn take_step(&mut self, input: &mut &[u8]) -> Option<()> {
        match input.try_get_u8().ok()? {
            0 => self.end_batch(),
            7 => self.end_segment(),
            8 => self.next_batch_number = input.try_get_u64_le().ok()?,
            9 => self.overwrites.push((input.try_get_u32_le().ok()?, input.try_get_u8().ok()?)),
            kind => {
                let kind = record_kind(kind)?;
                let sub_kind = input.try_get_u8().ok()?;
                let index = input.try_get_u64_le().ok()?;
                let term = input.try_get_u64_le().ok()?;
                let length = usize::from(input.try_get_u16_le().ok()?).min(input.len());
                let payload = input.copy_to_bytes(length);
                self.records.push(Record { kind, sub_kind, index, term, payload });
            }
        }
        Some(())
    }

    fn end_batch(&mut self) {
        let mut batch = Vec::new();
        let (checksum, offset) = (SegmentChecksum::new(0), (PAGE + self.batch_bytes.len()) as u64);
        let (number, previous_crc) = (self.next_batch_number, self.previous_crc);
        let header =
            encode_batch(&mut batch, &checksum, offset, number, previous_crc, &self.records);
        self.batch_bytes.append(&mut batch);
        self.records.clear();
        (self.next_batch_number, self.previous_crc) = (number.wrapping_add(1), header.crc);
    }

    fn end_segment(&mut self) {
        if !self.records.is_empty() {
            self.end_batch();
        }
        let length = PAGE + self.batch_bytes.len() + PAGE;
        let sequence = self.segments.len() as u64 + 1;
        let header = SegmentHeader { owner: OWNER, sequence, length: length as u64, salt: 0 };
        let mut segment = header.encode();
        segment.append(&mut self.batch_bytes);
        segment.resize(length, 0);
        for (position, byte) in self.overwrites.drain(..) {
            segment[position as usize % length] = byte;
        }
        self.segments.push(segment);
    }
}

fn record_kind(byte: u8) -> Option<RecordKind> {
    Some(match byte {
        1 => RecordKind::HardState,
        2 => RecordKind::Entry,
        3 => RecordKind::Truncate,
        4 => RecordKind::SnapshotMark,
        5 => RecordKind::Close,
        6 => RecordKind::State,
        _ => return None,
    })
}

/// Fuzzes the reading of snapshot files. The input is a snapshot file without the zeroes that pad
/// its header. If the snapshot is valid, its pieces (the byte strings of the serialized state) are
/// copied to a new snapshot, which must get the same metadata, including the digest.
pub fn snapshot_file(input: &[u8]) -> bool {
    let position = LogPosition::new(Index(5), Term(2));
    let disk = SimulatedDisk::default();
    let snapshots = SnapshotStore::open(disk.start_process(), OWNER).expect("the disk works");
    disk.put_file("snap/5-2.snap", &snapshot_with_checksums(input));
    let Ok(meta) = snapshots.verify(position) else { return false };
    let mut reader = snapshots.reader(position).expect("the snapshot was verified");
    if reader.next_value_ids().expect("the snapshot was verified").is_some() {
        // A writer would sort the ids of a manifest.
        return true;
    }
    let mut writer = snapshots.new_writer(meta.position, &meta.membership).expect("the disk works");
    while let Some(piece) = reader.next_piece().expect("the snapshot was verified") {
        writer.write_piece(&piece).expect("the disk works");
    }
    assert_eq!(writer.finish().expect("the disk works"), meta);
    true
}

/// Turns the input into a snapshot file: pads the header, and corrects all checksums and digests.
fn snapshot_with_checksums(input: &[u8]) -> Vec<u8> {
    let meta_length =
        input.get(32..36).map_or(0, |it| u32::from_le_bytes(it.try_into().expect("four bytes")));
    let header_end = (meta_length as usize).saturating_add(40).min(input.len());
    let (header, body) = input.split_at(header_end);
    let (mut header, mut body) = (header.to_vec(), body.to_vec());
    // The body consists of one record for each piece (length, checksum, content), and a footer,
    // whose length field is 0.
    let (mut offset, mut piece_count) = (0, 0u64);
    while let Some(length) = body.get(offset..offset + 4) {
        let length = u32::from_le_bytes(length.try_into().expect("four bytes")) as usize;
        let end = offset.saturating_add(8).saturating_add(length);
        if length == 0 && offset + 24 <= body.len() {
            let digest = XxHash64::oneshot(0, &body[..offset]);
            body[offset + 8..offset + 16].copy_from_slice(&piece_count.to_le_bytes());
            body[offset + 16..offset + 24].copy_from_slice(&digest.to_le_bytes());
            let crc = crc_of(&[&body[offset..offset + 4], &body[offset + 8..offset + 24]]);
            body[offset + 4..offset + 8].copy_from_slice(&crc);
            break;
        }
        if body.len() < end {
            break;
        }
        let crc = crc_of(&[&body[offset..offset + 4], &body[offset + 8..end]]);
        body[offset + 4..offset + 8].copy_from_slice(&crc);
        (offset, piece_count) = (end, piece_count + 1);
    }
    // The metadata in the header ends with the length and the digest of the body.
    if 56 <= header.len() {
        let offset = header.len() - 16;
        header[offset..offset + 8].copy_from_slice(&(body.len() as u64).to_le_bytes());
        header[offset + 8..].copy_from_slice(&XxHash64::oneshot(0, &body).to_le_bytes());
    }
    header.resize(header.len().next_multiple_of(PAGE).max(PAGE), 0);
    let crc = crc_of(&[&header[..36], &header[40..]]);
    header[36..40].copy_from_slice(&crc);
    [header, body].concat()
}

fn crc_of(parts: &[&[u8]]) -> [u8; 4] {
    let mut crc = crc32fast::Hasher::new();
    parts.iter().for_each(|part| crc.update(part));
    crc.finalize().to_le_bytes()
}

/// Fuzzes restoring the store from a snapshot. Restoring from two halves must give the same result
/// as restoring from the whole input. A snapshot of the restored store must restore to an equal
/// store. The restored store must also accept commands.
pub fn store(input: &[u8]) -> bool {
    let from_whole = restore([Bytes::copy_from_slice(input)]);
    let (first, second) = input.split_at(input.len() / 2);
    if !first.is_empty() {
        let from_halves = restore([first, second].map(Bytes::copy_from_slice)).ok();
        let view = |store: &SharedStore| store.view();
        assert_eq!(from_halves.as_ref().map(view), from_whole.as_ref().ok().map(view));
    }
    let Ok(mut store) = from_whole else { return false };
    check_snapshot(&store);
    apply_sample_commands(&mut store);
    let id = || SAMPLE_MOVE.id.clone();
    let release = MoveCommand::Export(id(), ExportStep::Release);
    for command in [release, MoveCommand::ActivateImport(id(), 1), MoveCommand::DropKeys] {
        apply(&mut store, command.encode());
    }
    true
}

/// Checks that a store can be restored from its own snapshot.
pub fn check_snapshot(store: &SharedStore) {
    let restored = restore([snapshot_bytes(store)]);
    assert_eq!(restored.expect("the store's own snapshot is valid").view(), store.view());
}

pub fn snapshot_bytes(store: &SharedStore) -> Bytes {
    let mut source = store.snapshot();
    std::iter::from_fn(|| source.next_piece()).collect::<Vec<_>>().concat().into()
}

pub fn restore(pieces: impl IntoIterator<Item = Bytes>) -> Result<SharedStore, Malformed> {
    let mut store = SharedStore::new();
    store.restore(RestoreStep::Begin)?;
    pieces.into_iter().try_for_each(|piece| store.restore(RestoreStep::Piece(piece)))?;
    store.restore(RestoreStep::End)?;
    Ok(store)
}

/// Fuzzes the reading of backups.
pub fn backup(input: &[u8]) -> bool {
    read_backup(input) | read_backup(&backup_with_checksums(input))
}

fn read_backup(file: &[u8]) -> bool {
    let Ok((info, _)) = backup::restore(file) else { return false };
    assert_eq!(backup::verify(file).map(|verified| verified.info), Ok(info));
    true
}

/// Corrects the checksum of each block in a backup, and the digest at its end.
fn backup_with_checksums(input: &[u8]) -> Vec<u8> {
    let mut file = input.to_vec();
    let mut digest = XxHash64::with_seed(0);
    // Block 0 holds the metadata. The snapshot's blocks follow, then an empty block, and then the
    // block with the digest of the snapshot.
    let (mut offset, mut block_number, mut is_digest_block) = (8usize, 0, false);
    while let Some(length) = file.get(offset..offset + 4) {
        let length: [u8; 4] = length.try_into().expect("four bytes");
        let end = (offset + 8).saturating_add(u32::from_le_bytes(length) as usize);
        if file.len() < end {
            break;
        }
        let content = &mut file[offset + 8..end];
        if is_digest_block && content.len() == 8 {
            content.copy_from_slice(&digest.finish().to_le_bytes());
        } else if 0 < block_number {
            digest.write(content);
        }
        let crc = crc_of(&[&(offset as u64).to_le_bytes(), &length, content]);
        (is_digest_block, block_number) =
            (0 < block_number && content.is_empty(), block_number + 1);
        file[offset + 4..offset + 8].copy_from_slice(&crc);
        offset = end;
    }
    file
}
