//! Makes wrong log segments with valid checksums.

use raft_core::storage::format::{
    BATCH_HEADER_BYTES, PAGE, RECORD_HEADER_BYTES, RecordKind, SegmentChecksum, read_batch_header,
    round_up_to_page, round_up_to_sector, zero_sectors,
};

use super::{crc_of, set_u32, set_u64, u32_at, u64_at, update_crc};
use crate::plan::Origin;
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

// Offsets in the head of a record. Its payload follows the head.
const KIND_AT: usize = 0;
const SUB_KIND_AT: usize = 1;
const RECORD_CRC_AT: usize = 4;
const INDEX_AT: usize = 8;
const TERM_AT: usize = 16;
const PAYLOAD_LENGTH_AT: usize = 24;
const PAYLOAD_CRC_AT: usize = 28;

/// A batch: its offset in the file, and the offsets of its records in the batch.
struct Batch {
    at: usize,
    sequence: u64,
    length: usize,
    records: Vec<usize>,
}

pub(super) fn forge(mut bytes: Vec<u8>, origin: Origin, rng: &mut Rng) -> Option<Vec<u8>> {
    match origin {
        // There is nothing to forge: the caller copies a real file from the other machine.
        Origin::Machine(_) => return None,
        Origin::Cluster => bytes[CLUSTER_AT] ^= 0xff,
        Origin::Newer if rng.coin() => increment(&mut bytes, FORMAT_AT),
        Origin::Newer => increment(&mut bytes, FEATURES_AT),
        Origin::BuggyProgram => {
            let batches = batches(&bytes);
            if !batches.is_empty() && rng.below(8) != 0 {
                // Choose one of the six record kinds first, so that rare kinds are hit too: most
                // records are entries.
                let kind = rng.range(1..7) as u8;
                let has_kind =
                    |batch: &&Batch| batch.records.iter().any(|it| bytes[batch.at + it] == kind);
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

fn batches(bytes: &[u8]) -> Vec<Batch> {
    let segment_checksum = SegmentChecksum::new(u64_at(bytes, SALT_AT));
    let (mut batches, mut at) = (Vec::new(), PAGE);
    while at < bytes.len()
        && let Ok(Some(header)) = read_batch_header(&segment_checksum, bytes, at as u64)
    {
        let length = header.length as usize;
        let (mut records, mut record) = (Vec::new(), BATCH_HEADER_BYTES);
        while record < length {
            records.push(record);
            record += RECORD_HEADER_BYTES + u32_at(bytes, at + record + PAYLOAD_LENGTH_AT) as usize;
        }
        batches.push(Batch { at, sequence: header.sequence, length, records });
        at += header.padded_length() as usize;
    }
    batches
}

/// Makes a batch inconsistent: in its header or in a record (of this kind, if possible).
fn make_inconsistent(bytes: &mut [u8], batch: &Batch, kind: u8, rng: &mut Rng) {
    let of_kind = |it: &&usize| bytes[batch.at + **it] == kind;
    let with_kind: Vec<usize> = batch.records.iter().filter(of_kind).copied().collect();
    let chosen = if with_kind.is_empty() { &batch.records } else { &with_kind };
    let mut length = batch.length;
    if chosen.is_empty() || rng.below(5) == 0 {
        length = make_header_inconsistent(bytes, batch, rng);
    } else {
        let record = *rng.pick(chosen);
        length -= make_record_inconsistent(bytes, batch, record, rng);
        update_record_crcs(bytes, batch, record);
    }
    update_batch_header(bytes, batch, length);
}

/// Makes the header of a batch contradict its records. Returns the new length of the batch.
fn make_header_inconsistent(bytes: &mut [u8], batch: &Batch, rng: &mut Rng) -> usize {
    let (at, length) = (batch.at, batch.length);
    match rng.below(5) {
        0 => increment(bytes, at + RECORD_COUNT_AT),
        1 => increment(bytes, at + BATCH_SEQUENCE_AT),
        2 => set_u64(bytes, at + BATCH_LENGTH_AT, BATCH_HEADER_BYTES as u64 - 1),
        3 => {
            // Claim five extra bytes, which are too few to hold another record.
            set_u64(bytes, at + BATCH_LENGTH_AT, length as u64 + 5);
            return (length + 5).min(bytes.len() - at);
        }
        _ => {
            // Violate the rule that the rest of the batch's last page is zero.
            let end = round_up_to_page(length as u64) as usize;
            if length < end {
                bytes[at + end - 1] = 1;
            } else {
                increment(bytes, at + RECORD_COUNT_AT);
            }
        }
    }
    length
}

/// Makes a record contradict its batch or itself. Returns by how many bytes it became shorter.
fn make_record_inconsistent(
    bytes: &mut [u8],
    batch: &Batch,
    record: usize,
    rng: &mut Rng,
) -> usize {
    let is_last = batch.records.last() == Some(&record);
    let head = &mut bytes[batch.at + record..];
    let (payload, kind) = (u32_at(head, PAYLOAD_LENGTH_AT) as usize, head[KIND_AT]);
    match rng.below(8) {
        // Use an unknown record kind.
        0 => head[KIND_AT] = 9,
        1 => set_u32(head, PAYLOAD_LENGTH_AT, 1 << 30),
        // Violate the rule that a close record is alone in its batch.
        2 if is_last && 1 < batch.records.len() => head[KIND_AT] = RecordKind::Close as u8,
        _ if is_kind(kind, RecordKind::Entry) => match rng.below(4) {
            0 => set_u64(head, INDEX_AT, u64::MAX),
            1 => head[SUB_KIND_AT] = 200,
            // The record becomes a truncation beyond the log's end.
            2 => head[KIND_AT] = RecordKind::Truncate as u8,
            _ => increment(head, INDEX_AT),
        },
        // The vote is cut short.
        _ if is_kind(kind, RecordKind::HardState) && 0 < payload && is_last => {
            let cut = rng.range(1..8) as usize;
            set_u32(head, PAYLOAD_LENGTH_AT, (payload - cut) as u32);
            head[RECORD_HEADER_BYTES + payload - cut..RECORD_HEADER_BYTES + payload].fill(0);
            return cut;
        }
        // The term goes back to 0. Skip the first three batches: a node that joins a cluster may
        // still be in term 0 there.
        _ if is_kind(kind, RecordKind::HardState) && 3 < batch.sequence && rng.coin() => {
            set_u64(head, TERM_AT, 0);
        }
        // The record becomes an entry with index 0, which is never valid.
        _ if is_kind(kind, RecordKind::HardState) => {
            head[KIND_AT] = RecordKind::Entry as u8;
            set_u64(head, INDEX_AT, 0);
        }
        _ if is_kind(kind, RecordKind::Truncate) => set_u64(head, INDEX_AT, u64::MAX),
        _ if is_kind(kind, RecordKind::SnapshotMark) => match rng.below(4) {
            0 => head[SUB_KIND_AT] = 7,
            1 => increment(head, INDEX_AT),
            // A snapshot mark (a record that registers a durable snapshot) repeats its index at the
            // start of its payload. Make the two indexes differ.
            2 => set_u64(head, RECORD_HEADER_BYTES, 0),
            // The indexes in the head and the payload agree, but no such entry exists.
            _ => {
                set_u64(head, INDEX_AT, u64::MAX);
                set_u64(head, RECORD_HEADER_BYTES, u64::MAX);
            }
        },
        _ if is_kind(kind, RecordKind::State) => match rng.below(2) {
            // The first snapshot mark inside the state record claims to be longer than the record.
            0 if 17 < payload => set_u32(head, RECORD_HEADER_BYTES + 17, 1 << 30),
            // Violate the rule that a segment begins with a state record.
            _ => head[KIND_AT] = RecordKind::SnapshotMark as u8,
        },
        _ => {
            // A close record (written at an orderly shutdown) has no content to corrupt, so write a
            // stray byte after its batch.
            let after_batch = round_up_to_page(batch.length as u64) as usize - record;
            match head.get_mut(after_batch) {
                Some(byte) => *byte = 1,
                None => head[KIND_AT] = 0,
            }
        }
    }
    0
}

fn is_kind(byte: u8, kind: RecordKind) -> bool {
    byte == kind as u8
}

/// Computes the checksums of a record again.
fn update_record_crcs(bytes: &mut [u8], batch: &Batch, record: usize) {
    let salt = u64_at(bytes, SALT_AT).to_le_bytes();
    let place = [batch.sequence.to_le_bytes(), (record as u64).to_le_bytes()].concat();
    let head = &mut bytes[batch.at + record..];
    let payload_end = RECORD_HEADER_BYTES + u32_at(head, PAYLOAD_LENGTH_AT) as usize;
    if let Some(payload) = head.get(RECORD_HEADER_BYTES..payload_end) {
        let crc = crc_of(&[&salt, &place, payload]);
        set_u32(head, PAYLOAD_CRC_AT, crc);
    }
    let crc =
        crc_of(&[&salt, &place, &head[..RECORD_CRC_AT], &head[INDEX_AT..RECORD_HEADER_BYTES]]);
    set_u32(head, RECORD_CRC_AT, crc);
}

/// Writes the length, the number of sectors that are all zero, and the checksum to the header of a
/// batch. `length` includes the header.
fn update_batch_header(bytes: &mut [u8], batch: &Batch, length: usize) {
    let salt = u64_at(bytes, SALT_AT).to_le_bytes();
    let place = [(batch.at as u64).to_le_bytes(), 0u64.to_le_bytes()].concat();
    let header = &mut bytes[batch.at..];
    if length != batch.length {
        set_u64(header, BATCH_LENGTH_AT, length as u64);
    }
    let sectors = (round_up_to_sector(length as u64) as usize).min(header.len());
    let zero = zero_sectors(&header[..sectors]);
    set_u32(header, ZERO_SECTORS_AT, zero);
    let crc = crc_of(&[&salt, &place, &header[BATCH_SEQUENCE_AT..BATCH_HEADER_BYTES]]);
    set_u32(header, BATCH_CRC_AT, crc);
}
