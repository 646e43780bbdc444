//! Forges segments (files of the write-ahead log) whose contents are wrong, but whose checksums are
//! valid. A segment consists of a header page and batches of records; see `docs/disk-format.md`.

use raft_core::internal::format::{
    BATCH_HEADER_BYTES, PAGE, RECORD_HEADER_BYTES, RecordKind, SegmentChecksum, count_zero_sectors,
    read_batch_header, round_up_to_page, round_up_to_sector,
};

use super::{crc_of, set_u32, set_u64, u32_at, u64_at, update_crc};
use crate::plan::WrongFileOrigin;
use crate::rng::Rng;

// Offsets in the first page of a segment.
const FORMAT_AT: usize = 8;
const FEATURES_AT: usize = 12;
const CLUSTER_AT: usize = 16;
const SEQUENCE_AT: usize = 32;
const SEGMENT_LENGTH_AT: usize = 40;
const SALT_AT: usize = 48;
const HEADER_CRC_AT: usize = 60;

// Offsets in the header of a batch.
const BATCH_CRC_AT: usize = 4;
const BATCH_SEQUENCE_AT: usize = 8;
const BATCH_LENGTH_AT: usize = 16;
const RECORD_COUNT_AT: usize = 24;
const ZERO_SECTORS_AT: usize = 28;

// Offsets in the header of a record. The payload follows the header.
const KIND_AT: usize = 0;
const SUB_KIND_AT: usize = 1;
const RECORD_CRC_AT: usize = 4;
const INDEX_AT: usize = 8;
const TERM_AT: usize = 16;
const PAYLOAD_LENGTH_AT: usize = 24;
const PAYLOAD_CRC_AT: usize = 28;

/// A batch: its offset in the file, and the offsets of its records in the batch.
struct Batch {
    offset: usize,
    sequence: u64,
    length: usize,
    record_offsets: Vec<usize>,
}

/// Changes a valid segment so that it looks as if it came from `origin`.
pub(super) fn forge(mut bytes: Vec<u8>, origin: WrongFileOrigin, rng: &mut Rng) -> Option<Vec<u8>> {
    match origin {
        // There is nothing to forge: the caller copies a real file from the other machine.
        WrongFileOrigin::Machine(_) => return None,
        WrongFileOrigin::AnotherCluster => bytes[CLUSTER_AT] ^= 0xff,
        WrongFileOrigin::NewerProgram if rng.coin() => increment(&mut bytes, FORMAT_AT),
        WrongFileOrigin::NewerProgram => increment(&mut bytes, FEATURES_AT),
        WrongFileOrigin::BuggyProgram => {
            let batches = parse_batches(&bytes);
            if !batches.is_empty() && rng.below(8) != 0 {
                // Choose one of the six record kinds first, and then a batch with such a record.
                // Most records are entries, so a random record would rarely be of another kind.
                let kind = rng.range(1..7) as u8;
                let has_kind = |batch: &&Batch| {
                    batch.record_offsets.iter().any(|it| bytes[batch.offset + it] == kind)
                };
                let with_kind: Vec<&Batch> = batches.iter().filter(has_kind).collect();
                let batch =
                    if with_kind.is_empty() { rng.pick(&batches) } else { *rng.pick(&with_kind) };
                make_inconsistent(&mut bytes, batch, kind, rng);
                return Some(bytes);
            }
            increment(&mut bytes, if rng.coin() { SEQUENCE_AT } else { SEGMENT_LENGTH_AT });
        }
    }
    update_crc(&mut bytes[..PAGE], HEADER_CRC_AT);
    Some(bytes)
}

/// Adds one to the `u32` at offset `at`.
fn increment(bytes: &mut [u8], at: usize) {
    let value = u32_at(bytes, at);
    set_u32(bytes, at, value + 1);
}

fn parse_batches(bytes: &[u8]) -> Vec<Batch> {
    let segment_checksum = SegmentChecksum::new(u64_at(bytes, SALT_AT));
    let (mut batches, mut batch_offset) = (Vec::new(), PAGE);
    while batch_offset < bytes.len()
        && let Ok(Some(header)) = read_batch_header(&segment_checksum, bytes, batch_offset as u64)
    {
        let length = header.length as usize;
        let (mut record_offsets, mut record_offset) = (Vec::new(), BATCH_HEADER_BYTES);
        while record_offset < length {
            record_offsets.push(record_offset);
            record_offset += RECORD_HEADER_BYTES
                + u32_at(bytes, batch_offset + record_offset + PAYLOAD_LENGTH_AT) as usize;
        }
        batches.push(Batch {
            offset: batch_offset,
            sequence: header.sequence,
            length,
            record_offsets,
        });
        batch_offset += header.padded_length() as usize;
    }
    batches
}

/// Makes either the header of a batch or one of its records inconsistent. Prefers a record whose
/// kind is `kind`.
fn make_inconsistent(bytes: &mut [u8], batch: &Batch, kind: u8, rng: &mut Rng) {
    let has_kind = |it: &&usize| bytes[batch.offset + **it] == kind;
    let with_kind: Vec<usize> = batch.record_offsets.iter().filter(has_kind).copied().collect();
    let candidates = if with_kind.is_empty() { &batch.record_offsets } else { &with_kind };
    let mut length = batch.length;
    if candidates.is_empty() || rng.below(5) == 0 {
        length = make_header_inconsistent(bytes, batch, rng);
    } else {
        let record_offset = *rng.pick(candidates);
        length -= make_record_inconsistent(bytes, batch, record_offset, rng);
        update_record_crcs(bytes, batch, record_offset);
    }
    update_batch_header(bytes, batch, length);
}

/// Makes the header of a batch contradict its records. Returns the new length of the batch.
fn make_header_inconsistent(bytes: &mut [u8], batch: &Batch, rng: &mut Rng) -> usize {
    let (batch_offset, length) = (batch.offset, batch.length);
    match rng.below(5) {
        0 => increment(bytes, batch_offset + RECORD_COUNT_AT),
        1 => increment(bytes, batch_offset + BATCH_SEQUENCE_AT),
        2 => set_u64(bytes, batch_offset + BATCH_LENGTH_AT, BATCH_HEADER_BYTES as u64 - 1),
        3 => {
            // Claim five extra bytes, which are too few to hold another record.
            set_u64(bytes, batch_offset + BATCH_LENGTH_AT, length as u64 + 5);
            return (length + 5).min(bytes.len() - batch_offset);
        }
        _ => {
            // Violate the rule that the rest of the batch's last page is zero.
            let padded_length = round_up_to_page(length as u64) as usize;
            if length < padded_length {
                bytes[batch_offset + padded_length - 1] = 1;
            } else {
                increment(bytes, batch_offset + RECORD_COUNT_AT);
            }
        }
    }
    length
}

/// Makes a record contradict its batch or itself. Returns by how many bytes it became shorter.
fn make_record_inconsistent(
    bytes: &mut [u8],
    batch: &Batch,
    record_offset: usize,
    rng: &mut Rng,
) -> usize {
    let is_last = batch.record_offsets.last() == Some(&record_offset);
    let record = &mut bytes[batch.offset + record_offset..];
    let (payload_length, kind) = (u32_at(record, PAYLOAD_LENGTH_AT) as usize, record[KIND_AT]);
    match rng.below(8) {
        // Use an unknown record kind.
        0 => record[KIND_AT] = 9,
        1 => set_u32(record, PAYLOAD_LENGTH_AT, 1 << 30),
        // Violate the rule that a close record (which ends a segment) is alone in its batch.
        2 if is_last && 1 < batch.record_offsets.len() => record[KIND_AT] = RecordKind::Close as u8,
        _ if is_kind(kind, RecordKind::Entry) => match rng.below(4) {
            0 => set_u64(record, INDEX_AT, u64::MAX),
            1 => record[SUB_KIND_AT] = 200,
            // The record becomes a truncation beyond the log's end.
            2 => record[KIND_AT] = RecordKind::Truncate as u8,
            _ => increment(record, INDEX_AT),
        },
        // The payload, which is the id of the node voted for, loses its last bytes.
        _ if is_kind(kind, RecordKind::HardState) && 0 < payload_length && is_last => {
            let removed_bytes = rng.range(1..8) as usize;
            set_u32(record, PAYLOAD_LENGTH_AT, (payload_length - removed_bytes) as u32);
            record[RECORD_HEADER_BYTES + payload_length - removed_bytes
                ..RECORD_HEADER_BYTES + payload_length]
                .fill(0);
            return removed_bytes;
        }
        // Violate the rule that the term never decreases, by setting it to 0. Skip the first three
        // batches: a joining node may still be in term 0 there, so the record would stay valid.
        _ if is_kind(kind, RecordKind::HardState) && 3 < batch.sequence && rng.coin() => {
            set_u64(record, TERM_AT, 0);
        }
        // The record becomes an entry with index 0, which is never valid.
        _ if is_kind(kind, RecordKind::HardState) => {
            record[KIND_AT] = RecordKind::Entry as u8;
            set_u64(record, INDEX_AT, 0);
        }
        _ if is_kind(kind, RecordKind::Truncate) => set_u64(record, INDEX_AT, u64::MAX),
        _ if is_kind(kind, RecordKind::SnapshotMark) => match rng.below(4) {
            0 => record[SUB_KIND_AT] = 7,
            1 => increment(record, INDEX_AT),
            // A snapshot mark (a record that registers a durable snapshot) repeats its index at the
            // start of its payload. Make the two indexes differ.
            2 => set_u64(record, RECORD_HEADER_BYTES, 0),
            // The indexes in the header and the payload agree, but no such entry exists.
            _ => {
                set_u64(record, INDEX_AT, u64::MAX);
                set_u64(record, RECORD_HEADER_BYTES, u64::MAX);
            }
        },
        _ if is_kind(kind, RecordKind::State) => match rng.below(2) {
            // A state record summarizes the log's state at the start of a segment. Make the first
            // snapshot mark inside it claim to be longer than the record.
            0 if 17 < payload_length => set_u32(record, RECORD_HEADER_BYTES + 17, 1 << 30),
            // Violate the rule that a segment begins with a state record.
            _ => record[KIND_AT] = RecordKind::SnapshotMark as u8,
        },
        _ => {
            // A close record has no content to corrupt, so write a stray byte after its batch.
            let offset_after_batch = round_up_to_page(batch.length as u64) as usize - record_offset;
            match record.get_mut(offset_after_batch) {
                Some(byte) => *byte = 1,
                None => record[KIND_AT] = 0,
            }
        }
    }
    0
}

fn is_kind(byte: u8, kind: RecordKind) -> bool {
    byte == kind as u8
}

/// Recomputes the checksums of a record, and writes them to its header.
fn update_record_crcs(bytes: &mut [u8], batch: &Batch, record_offset: usize) {
    let salt = u64_at(bytes, SALT_AT).to_le_bytes();
    let location = [batch.sequence.to_le_bytes(), (record_offset as u64).to_le_bytes()].concat();
    let record = &mut bytes[batch.offset + record_offset..];
    let payload_end = RECORD_HEADER_BYTES + u32_at(record, PAYLOAD_LENGTH_AT) as usize;
    if let Some(payload) = record.get(RECORD_HEADER_BYTES..payload_end) {
        let crc = crc_of(&[&salt, &location, payload]);
        set_u32(record, PAYLOAD_CRC_AT, crc);
    }
    let crc = crc_of(&[
        &salt,
        &location,
        &record[..RECORD_CRC_AT],
        &record[INDEX_AT..RECORD_HEADER_BYTES],
    ]);
    set_u32(record, RECORD_CRC_AT, crc);
}

/// Writes the length, the number of sectors that are all zero, and the checksum to the header of a
/// batch. `length` includes the header.
fn update_batch_header(bytes: &mut [u8], batch: &Batch, length: usize) {
    let salt = u64_at(bytes, SALT_AT).to_le_bytes();
    let location = [(batch.offset as u64).to_le_bytes(), 0u64.to_le_bytes()].concat();
    let header = &mut bytes[batch.offset..];
    if length != batch.length {
        set_u64(header, BATCH_LENGTH_AT, length as u64);
    }
    let padded_length = (round_up_to_sector(length as u64) as usize).min(header.len());
    let zero_sector_count = count_zero_sectors(&header[..padded_length]);
    set_u32(header, ZERO_SECTORS_AT, zero_sector_count);
    let crc = crc_of(&[&salt, &location, &header[BATCH_SEQUENCE_AT..BATCH_HEADER_BYTES]]);
    set_u32(header, BATCH_CRC_AT, crc);
}
