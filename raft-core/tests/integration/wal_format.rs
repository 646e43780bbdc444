//! The exact bytes of the log, which every later version must be able to read. If one of these
//! tests fails, the format has changed. Increase the format number in that case; do not just update
//! the expected ("golden") bytes.

use crate::wal_support::{
    CLUSTER, NODE, append_write, at, empty_write, first_entry, formed_disk, leader_snapshot,
    open_storage, voted_in_term,
};
use raft_core::internal::FileOwner;
use raft_core::internal::format::{
    BATCH_HEADER_BYTES, BatchHeader, FORMAT_VERSION, HeaderError, Mismatch, PAGE, Record,
    RecordKind, SECTOR, SegmentChecksum, SegmentHeader, encode_batch, read_batch_header,
    read_records,
};
use raft_core::types::Index;
use raft_core::write::{SnapshotWrite, Write};

const FIRST_SEGMENT: &str = "wal/0000000001.log";

fn sample_header() -> SegmentHeader {
    let owner = FileOwner { cluster: CLUSTER, node: NODE };
    SegmentHeader { owner, sequence: 3, length: 0x8000, salt: 0x1122_3344_5566_7788 }
}

fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

/// Two records: an entry with a three-byte command (`sub_kind` 2 means "command"), and a close
/// record, which marks the end of a segment (log file).
fn sample_records() -> Vec<Record<Vec<u8>>> {
    let entry = Record {
        kind: RecordKind::Entry,
        sub_kind: 2,
        index: 5,
        term: 2,
        payload: b"abc".to_vec(),
    };
    vec![entry, Record::without_payload(RecordKind::Close, 0, 0)]
}

/// Builds a segment file with one batch. Returns the segment's checksum calculator, the file, and
/// the batch header.
fn segment_file(records: &[Record<Vec<u8>>]) -> (SegmentChecksum, Vec<u8>, BatchHeader) {
    let checksum = SegmentChecksum::new(sample_header().salt);
    let mut batch = Vec::new();
    let batch_header = encode_batch(&mut batch, &checksum, PAGE as u64, 9, 0xdead_beef, records);
    let mut file = sample_header().encode();
    file.extend_from_slice(&batch);
    (checksum, file, batch_header)
}

fn read_first_batch(
    file: &[u8],
    checksum: &SegmentChecksum,
) -> Result<Vec<Record<Vec<u8>>>, Mismatch> {
    let header = read_batch_header(checksum, file, PAGE as u64)?;
    let header = header.ok_or_else(|| Mismatch::new(PAGE as u64, "a batch", "zeroes"))?;
    let records = read_records(checksum, file, PAGE as u64, &header)?;
    let to_owned = |record: Record<&[u8]>| {
        let Record { kind, sub_kind, index, term, payload } = record;
        Record { kind, sub_kind, index, term, payload: payload.to_vec() }
    };
    Ok(records.into_iter().map(to_owned).collect())
}

#[test]
fn golden_segment_header() {
    let page = sample_header().encode();
    let golden = [
        "72616674 6b76574c 01000000 00000000", // "raftkvWL", format, features
        "c1000000 00000000 07000000 00000000", // cluster, node
        "03000000 00000000 00800000 00000000", // sequence, size
        "88776655 44332211 00000000 031e1230", // salt, CRC
    ];
    assert_eq!(hex(&page[..64]), golden.concat().replace(' ', ""));
    assert!(page.len() == PAGE && page[64..].iter().all(|byte| *byte == 0));
    assert_eq!(SegmentHeader::decode(&page), Ok(sample_header()));
}

#[test]
fn golden_batch() {
    let (checksum, file, batch_header) = segment_file(&sample_records());
    let golden = [
        "42544348 3032eeb8 09000000 00000000", // "BTCH", CRC, sequence
        "6b000000 00000000 02000000 00000000", // length, records, zero sectors
        "efbeadde 00000000",                   // CRC of the previous batch
        "02020000 73099419 05000000 00000000", // entry, a command, CRC, index
        "02000000 00000000 03000000 d5f64e6d", // term, length, CRC
        "616263",                              // "abc"
        "05000000 8041004e 00000000 00000000", // close
        "00000000 00000000 00000000 12eafbc2",
    ];
    let end = PAGE + batch_header.length as usize;
    assert_eq!(hex(&file[PAGE..end]), golden.concat().replace(' ', ""));
    assert!(file.len() == 2 * PAGE && file[end..].iter().all(|byte| *byte == 0));
    assert_eq!(read_first_batch(&file, &checksum), Ok(sample_records()));
}

/// The records of each batch in the first segment (log file) on this disk.
fn batches(disk: &raft_core::storage::simulated_disk::SimulatedDisk) -> Vec<Vec<Record<Vec<u8>>>> {
    let file = disk.contents(FIRST_SEGMENT).expect("the first segment");
    let checksum =
        SegmentChecksum::new(SegmentHeader::decode(&file[..PAGE]).expect("a header").salt);
    let (mut offset, mut batches) = (PAGE as u64, Vec::new());
    while let Ok(Some(header)) = read_batch_header(&checksum, &file, offset) {
        let records = read_records(&checksum, &file, offset, &header).expect("valid records");
        let owned = records.into_iter().map(|record| Record {
            kind: record.kind,
            sub_kind: record.sub_kind,
            index: record.index,
            term: record.term,
            payload: record.payload.to_vec(),
        });
        batches.push(owned.collect());
        offset += header.padded_length();
    }
    batches
}

fn kinds(batch: &[Record<Vec<u8>>]) -> Vec<RecordKind> {
    batch.iter().map(|record| record.kind).collect()
}

/// pitfall 34 (see `docs/raft.md`): a new term is written in the same batch as the entries of that
/// term, and before them.
#[test]
fn pitfall_34_a_term_is_written_before_its_entries() {
    let disk = formed_disk();
    let (mut storage, _) = open_storage(&disk).expect("the log is valid");
    let truncating_write = Write {
        hard_state: Some(voted_in_term(2)),
        truncate_from: Some(Index(2)),
        ..append_write(2, 2, 2, 3, 10)
    };
    storage.write(&[append_write(1, 1, 2, 3, 10), truncating_write]).expect("a healthy disk");

    let (snapshot, body) = leader_snapshot(at(9, 3));
    let chunk = SnapshotWrite::Chunk { meta: snapshot.clone(), offset: 0, data: body };
    let install = Write {
        snapshots: vec![chunk, SnapshotWrite::Install(snapshot)],
        hard_state: Some(voted_in_term(3)),
        ..empty_write(3)
    };
    storage.write(&[install, append_write(4, 3, 10, 10, 10)]).expect("a healthy disk");

    let batches = batches(&disk);
    use RecordKind::{Entry, HardState, SnapshotMark, State, Truncate};
    assert_eq!(kinds(&batches[0]), [State, HardState, Entry], "the first batch of a new node");
    assert_eq!(kinds(&batches[1]), [], "forming the cluster ends with an empty batch");
    assert_eq!(kinds(&batches[2]), [State, Entry, Entry, HardState, Truncate, Entry, Entry]);
    assert_eq!(kinds(&batches[3]), [State, SnapshotMark, HardState, Entry]);
    let truncation = &batches[2][4];
    assert_eq!(
        (truncation.index, truncation.term),
        (1, 1),
        "a truncation has the position of the last remaining entry"
    );
    assert_eq!(batches[3][1].sub_kind, 1, "sub-kind 1 means that the snapshot replaces the log");
    assert_eq!(first_entry().position, at(1, 1));
}

/// The batch header counts the all-zero sectors, so that recovery does not mistake them for sectors
/// that were never written.
#[test]
fn zero_sectors_are_counted() {
    let zero_filled_record = Record {
        kind: RecordKind::Entry,
        sub_kind: 2,
        index: 1,
        term: 1,
        payload: vec![0; 4 * SECTOR],
    };
    let (_, _, header) = segment_file(&[zero_filled_record]);
    // The payload begins in the first sector and ends in the fifth. So all sectors but the first
    // contain only zeroes.
    assert_eq!(header.zero_sector_count, 4);
    assert_eq!(header.length as usize, BATCH_HEADER_BYTES + 32 + 4 * SECTOR);
}

/// Every flipped bit in the page of a segment header or of a batch is detected.
#[test]
fn every_flipped_bit_is_detected() {
    let (checksum, intact_file, _) = segment_file(&sample_records());
    for bit in 0..intact_file.len() * 8 {
        let mut flipped = intact_file.clone();
        flipped[bit / 8] ^= 1 << (bit % 8);
        if bit < PAGE * 8 {
            let damage = SegmentHeader::decode(&flipped[..PAGE]).expect_err("a damaged header");
            assert!(matches!(damage, HeaderError::Damaged(_)), "bit {bit}: {damage:?}");
        } else {
            let damage = read_first_batch(&flipped, &checksum).expect_err("a damaged batch");
            assert!((PAGE as u64..intact_file.len() as u64).contains(&damage.offset), "bit {bit}");
        }
    }
}

/// A batch is invalid in another segment, and at another position in the same segment.
#[test]
fn a_batch_is_valid_only_at_its_own_position() {
    let (_, intact_file, _) = segment_file(&sample_records());
    assert!(
        read_first_batch(&intact_file, &SegmentChecksum::new(sample_header().salt + 1)).is_err()
    );
    let mut moved = intact_file.clone();
    moved.extend_from_slice(&intact_file[PAGE..]);
    let checksum = SegmentChecksum::new(sample_header().salt);
    assert!(read_batch_header(&checksum, &moved, 2 * PAGE as u64).is_err());
}

#[test]
fn a_newer_format_is_not_reported_as_damage() {
    // The format number is at offset 8, and the feature flags are at offset 12.
    for (offset, value) in [(8, FORMAT_VERSION + 1), (12, 1)] {
        let mut page = sample_header().encode();
        page[offset..offset + 4].copy_from_slice(&value.to_le_bytes());
        assert!(matches!(SegmentHeader::decode(&page), Err(HeaderError::Damaged(_))));
        // Once its checksum is correct again, the header counts as newer instead of damaged.
        let mut crc = crc32fast::Hasher::new();
        crc.update(&page[..60]);
        crc.update(&page[64..]);
        page[60..64].copy_from_slice(&crc.finalize().to_le_bytes());
        assert!(matches!(SegmentHeader::decode(&page), Err(HeaderError::NewerFormat { .. })));
    }
}
