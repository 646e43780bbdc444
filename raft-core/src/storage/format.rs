//! The on-disk format of the write-ahead log. The functions here turn values into bytes, and bytes
//! into values or a description of the damage. They never access a file. The module `recovery`
//! decides whether a crash explains the damage.
//!
//! The log consists of files called *segments*. A segment contains *batches* of records. Each batch
//! is written with one sync. `docs/disk-format.md` lists all fields, and says what the checksums
//! cover.

use crc32fast::Hasher;

use super::snapshot::FileOwner;
use crate::types::{ClusterId, NodeId};

/// The size of a page in bytes. Batches start at page boundaries, so that a write never touches a
/// disk block that holds an earlier, acknowledged batch.
pub const PAGE: usize = 4096;
/// The size of a sector in bytes. A disk writes a sector completely or not at all.
pub const SECTOR: usize = 512;
/// The format version that this program writes. It cannot read newer versions.
pub const FORMAT_VERSION: u32 = 1;
/// Length of a batch header.
pub const BATCH_HEADER_BYTES: usize = 40;
/// Length of a record's header, the fixed-size part before its payload.
pub const RECORD_HEADER_BYTES: usize = 32;

const SEGMENT_MAGIC: [u8; 8] = *b"raftkvWL";
const BATCH_MAGIC: [u8; 4] = *b"BTCH";
/// The offset of the checksum in a segment header.
const SEGMENT_CRC_OFFSET: usize = 60;

/// The contents of a segment's first page.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SegmentHeader {
    /// The cluster and the node whose log this is.
    pub owner: FileOwner,
    /// The segment's number in the log: 1, 2, 3 ...
    pub sequence: u64,
    /// The length of the file in bytes, a multiple of [`PAGE`].
    pub length: u64,
    /// Random bits that seed the checksum of every batch and record in this segment.
    pub salt: u64,
}

/// The header of a batch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct BatchHeader {
    /// The number of the batch: 1, 2, 3 ... counted across all segments.
    pub sequence: u64,
    /// The length of header and records in bytes, without the zeroes up to the next page.
    pub length: u64,
    /// How many records follow.
    pub record_count: u32,
    /// How many sectors contained only zeroes when the batch was written. Recovery uses this count
    /// to detect an incomplete write. A sector that never reached the disk reads as zeroes, so more
    /// zero sectors than this mean that part of the batch was lost. For the count, the batch is
    /// padded with zeroes to whole sectors.
    pub zero_sector_count: u32,
    /// The header checksum (`crc`) of the previous batch.
    pub previous_crc: u32,
    /// The checksum of this header.
    pub crc: u32,
}

impl BatchHeader {
    /// The number of the next batch. Wraps on overflow, because a number read from a file can have
    /// any value.
    pub fn next_sequence(&self) -> u64 {
        self.sequence.wrapping_add(1)
    }
}

/// The kind of a record.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub enum RecordKind {
    /// A new term or vote.
    HardState = 1,
    /// A log entry.
    Entry = 2,
    /// The log was truncated; index and term are those of its new last entry.
    Truncate = 3,
    /// A snapshot file is durable and has its final name; index and term are those of the last
    /// entry that it covers.
    SnapshotMark = 4,
    /// This segment ends here; the next one exists.
    Close = 5,
    /// The first record of each segment. It repeats the current term, the vote and the newest
    /// snapshots, so that older segments can be deleted. The record's index and term are those of
    /// the last entry before it. Every later batch with data begins with one that has no snapshots.
    State = 6,
}

/// A record. The payload type `P` is a slice of the file when reading, and a shared buffer when
/// writing.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Record<P> {
    /// Its kind.
    pub kind: RecordKind,
    /// For an entry, the type of its payload. For a `SnapshotMark`, 1 if the snapshot replaces the
    /// whole log. Otherwise 0.
    pub sub_kind: u8,
    /// The index of the entry that the record is about; 0 if there is none.
    pub index: u64,
    /// The term of that entry, or of the hard state.
    pub term: u64,
    /// The rest of the contents, encoded as its kind requires.
    pub payload: P,
}

/// Bytes that differ from what was expected. The module `recovery` decides whether a crash explains
/// the difference.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Mismatch {
    /// Where in the file.
    pub offset: u64,
    /// What was expected there.
    pub expected: String,
    /// What was found there.
    pub found: String,
}

/// Why the first page of a segment cannot be used.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum HeaderError {
    /// The page is damaged.
    Damaged(Mismatch),
    /// This program does not know the segment's format version, or one of its feature bits.
    NewerFormat {
        /// The segment's format version. If it equals `FORMAT_VERSION`, the cause is an unknown
        /// feature bit.
        format_version: u32,
    },
}

/// Computes the checksums of the batches and records in one segment.
#[derive(Clone, Debug)]
pub struct SegmentChecksum {
    salted_hasher: Hasher,
}

impl Mismatch {
    /// A mismatch at this offset of the file.
    pub fn new(offset: u64, expected: impl Into<String>, found: impl Into<String>) -> Mismatch {
        Mismatch { offset, expected: expected.into(), found: found.into() }
    }
}

/// What the head of a record says about its payload.
#[derive(Clone, Copy)]
pub(crate) struct PayloadProof {
    sub_kind: u8,
    length: usize,
    crc_before: u32,
    crc: u32,
}

impl PayloadProof {
    /// For a record whose head is valid.
    pub(super) fn of(
        checksum: &SegmentChecksum,
        sequence: u64,
        batch: &[u8],
        offset: usize,
    ) -> Self {
        let (head, crc_before) = (&batch[offset..], checksum.crc([sequence, offset as u64], &[]));
        let (length, crc) = (u32_at(head, 24) as usize, u32_at(head, 28));
        PayloadProof { sub_kind: head[1], length, crc_before, crc }
    }

    pub fn admits(&self, sub_kind: u8, payload: &[u8]) -> bool {
        let mut hasher = Hasher::new_with_initial(self.crc_before);
        hasher.update(payload);
        (sub_kind, payload.len(), hasher.finalize()) == (self.sub_kind, self.length, self.crc)
    }
}

impl SegmentChecksum {
    /// Prepares to compute the checksums of a segment with this salt.
    pub fn new(salt: u64) -> SegmentChecksum {
        let mut salted_hasher = Hasher::new();
        salted_hasher.update(&salt.to_le_bytes());
        SegmentChecksum { salted_hasher }
    }

    /// The checksum of a segment whose header is lost, computed backwards from the header of its
    /// first batch. The records of that batch tell whether it is right.
    pub(super) fn of_first_batch(header: &[u8]) -> SegmentChecksum {
        const POLYNOMIAL: u32 = 0xedb8_8320;
        let position = [PAGE as u64, 0].map(u64::to_le_bytes);
        let mut state = !u32_at(header, 4);
        for byte in position.as_flattened().iter().chain(&header[8..BATCH_HEADER_BYTES]).rev() {
            for _ in 0..8 {
                state = if state >> 31 == 1 { (state ^ POLYNOMIAL) << 1 | 1 } else { state << 1 };
            }
            state ^= u32::from(*byte);
        }
        SegmentChecksum { salted_hasher: Hasher::new_with_initial(!state) }
    }

    /// The checksum of `position` and `parts`. For a batch header, `position` is
    /// `[offset in the file, 0]`. For a record, it is `[batch number, offset in the batch]`.
    fn crc(&self, position: [u64; 2], parts: &[&[u8]]) -> u32 {
        let mut hasher = self.salted_hasher.clone();
        hasher.update(position.map(u64::to_le_bytes).as_flattened());
        parts.iter().for_each(|part| hasher.update(part));
        hasher.finalize()
    }
}

impl SegmentHeader {
    /// Encodes the first page of a segment.
    pub fn encode(&self) -> Vec<u8> {
        let mut page = Vec::with_capacity(PAGE);
        page.extend_from_slice(&SEGMENT_MAGIC);
        page.extend_from_slice(&FORMAT_VERSION.to_le_bytes());
        // The feature bits; none are defined yet.
        page.extend_from_slice(&0u32.to_le_bytes());
        let FileOwner { cluster, node } = self.owner;
        for field in [cluster.0, node.0, self.sequence, self.length, self.salt] {
            page.extend_from_slice(&field.to_le_bytes());
        }
        page.resize(PAGE, 0);
        let crc = crc_without_field(&page, SEGMENT_CRC_OFFSET);
        page[SEGMENT_CRC_OFFSET..SEGMENT_CRC_OFFSET + 4].copy_from_slice(&crc.to_le_bytes());
        page
    }

    /// Decodes the first page of a segment, which must have [`PAGE`] bytes. The first 64 bytes have
    /// the same meaning in every format, so that a newer format is not mistaken for damage.
    pub fn decode(page: &[u8]) -> Result<SegmentHeader, HeaderError> {
        assert_eq!(page.len(), PAGE, "a segment header must be one page long");
        if page[..8] != SEGMENT_MAGIC {
            return Err(HeaderError::Damaged(Mismatch::new(
                0,
                format!("the magic bytes of a log segment, {}", hex(&SEGMENT_MAGIC)),
                hex(&page[..8]),
            )));
        }
        let stored = u32_at(page, SEGMENT_CRC_OFFSET);
        let computed = crc_without_field(page, SEGMENT_CRC_OFFSET);
        if stored != computed {
            let mismatch = crc_mismatch(SEGMENT_CRC_OFFSET as u64, stored, computed);
            return Err(HeaderError::Damaged(mismatch));
        }
        let (format_version, features) = (u32_at(page, 8), u32_at(page, 12));
        if format_version != FORMAT_VERSION || features != 0 {
            return Err(HeaderError::NewerFormat { format_version });
        }
        Ok(SegmentHeader {
            owner: FileOwner {
                cluster: ClusterId(u64_at(page, 16)),
                node: NodeId(u64_at(page, 24)),
            },
            sequence: u64_at(page, 32),
            length: u64_at(page, 40),
            salt: u64_at(page, 48),
        })
    }
}

impl BatchHeader {
    /// How many bytes of the file the batch occupies: its length, rounded up to whole pages.
    pub fn padded_length(&self) -> u64 {
        round_up_to_page(self.length)
    }
}

impl RecordKind {
    fn from_byte(byte: u8) -> Option<RecordKind> {
        [
            RecordKind::HardState,
            RecordKind::Entry,
            RecordKind::Truncate,
            RecordKind::SnapshotMark,
            RecordKind::Close,
            RecordKind::State,
        ]
        .into_iter()
        .find(|kind| *kind as u8 == byte)
    }
}

impl<P: AsRef<[u8]>> Record<P> {
    /// A record without payload.
    pub fn without_payload(kind: RecordKind, index: u64, term: u64) -> Record<P>
    where
        P: Default,
    {
        Record { kind, sub_kind: 0, index, term, payload: P::default() }
    }

    /// The encoded length of the record in bytes, including its header.
    pub fn length(&self) -> u64 {
        (RECORD_HEADER_BYTES + self.payload.as_ref().len()) as u64
    }
}

/// The length of a batch of these records, without the zeroes up to the next page.
pub fn batch_length<P: AsRef<[u8]>>(records: &[Record<P>]) -> u64 {
    BATCH_HEADER_BYTES as u64 + records.iter().map(Record::length).sum::<u64>()
}

/// Encodes the batch that begins at `offset` of its segment, padded to whole pages. Replaces the
/// contents of `out`, and returns the header.
pub fn encode_batch<P: AsRef<[u8]>>(
    out: &mut Vec<u8>,
    checksum: &SegmentChecksum,
    offset: u64,
    sequence: u64,
    previous_crc: u32,
    records: &[Record<P>],
) -> BatchHeader {
    assert_eq!(offset % PAGE as u64, 0, "a batch must start at a page boundary");
    let length = batch_length(records);
    out.clear();
    out.reserve(round_up_to_page(length) as usize);
    out.resize(BATCH_HEADER_BYTES, 0);
    for record in records {
        encode_record(out, checksum, sequence, record);
    }
    assert_eq!(out.len() as u64, length, "the batch must have the computed length");
    out.resize(round_up_to_page(length) as usize, 0);

    let record_count =
        u32::try_from(records.len()).expect("a batch of 2^32 records exceeds any memory");
    out[..4].copy_from_slice(&BATCH_MAGIC);
    out[8..16].copy_from_slice(&sequence.to_le_bytes());
    out[16..24].copy_from_slice(&length.to_le_bytes());
    out[24..28].copy_from_slice(&record_count.to_le_bytes());
    out[32..36].copy_from_slice(&previous_crc.to_le_bytes());
    // The first sector contains the magic bytes and is never all zero. So the two header fields
    // that are filled in below cannot change the number of zero sectors.
    let zero_sector_count = count_zero_sectors(&out[..round_up_to_sector(length) as usize]);
    out[28..32].copy_from_slice(&zero_sector_count.to_le_bytes());
    let crc = checksum.crc([offset, 0], &[&out[8..BATCH_HEADER_BYTES]]);
    out[4..8].copy_from_slice(&crc.to_le_bytes());
    BatchHeader { sequence, length, record_count, zero_sector_count, previous_crc, crc }
}

fn encode_record<P: AsRef<[u8]>>(
    out: &mut Vec<u8>,
    checksum: &SegmentChecksum,
    batch_sequence: u64,
    record: &Record<P>,
) {
    let payload = record.payload.as_ref();
    let length = u32::try_from(payload.len()).expect("the core bounds entries far below 4 GiB");
    let record_offset = out.len();
    let position = [batch_sequence, record_offset as u64];
    out.extend_from_slice(&[record.kind as u8, record.sub_kind, 0, 0]);
    out.extend_from_slice(&0u32.to_le_bytes());
    out.extend_from_slice(&record.index.to_le_bytes());
    out.extend_from_slice(&record.term.to_le_bytes());
    out.extend_from_slice(&length.to_le_bytes());
    out.extend_from_slice(&checksum.crc(position, &[payload]).to_le_bytes());
    let crc = checksum.crc(
        position,
        &[
            &out[record_offset..record_offset + 4],
            &out[record_offset + 8..record_offset + RECORD_HEADER_BYTES],
        ],
    );
    out[record_offset + 4..record_offset + 8].copy_from_slice(&crc.to_le_bytes());
    out.extend_from_slice(payload);
}

/// Reads the batch header at `offset` of the segment `file`. The offset must be a multiple of
/// [`PAGE`], and inside the file. Returns `None` for a sector of zeroes: nothing was written there,
/// or the write was lost.
pub fn read_batch_header(
    checksum: &SegmentChecksum,
    file: &[u8],
    offset: u64,
) -> Result<Option<BatchHeader>, Mismatch> {
    let sector = &file[offset as usize..offset as usize + SECTOR];
    decode_batch_header(checksum, sector, offset, file.len() as u64)
}

/// Like [`read_batch_header`], given only the sector at `offset`.
pub(super) fn decode_batch_header(
    checksum: &SegmentChecksum,
    sector: &[u8],
    offset: u64,
    file_bytes: u64,
) -> Result<Option<BatchHeader>, Mismatch> {
    if is_zero(sector) {
        return Ok(None);
    }
    if sector[..4] != BATCH_MAGIC {
        let expected = format!("the magic bytes of a batch, {}", hex(&BATCH_MAGIC));
        return Err(Mismatch::new(offset, expected, hex(&sector[..4])));
    }
    let (stored, computed) =
        (u32_at(sector, 4), checksum.crc([offset, 0], &[&sector[8..BATCH_HEADER_BYTES]]));
    if stored != computed {
        return Err(crc_mismatch(offset + 4, stored, computed));
    }
    let length = u64_at(sector, 16);
    let remaining_bytes = file_bytes - offset;
    if length < BATCH_HEADER_BYTES as u64 || remaining_bytes < length {
        let expected = format!("a batch of {BATCH_HEADER_BYTES} to {remaining_bytes} bytes");
        return Err(Mismatch::new(offset + 16, expected, length.to_string()));
    }
    Ok(Some(BatchHeader {
        sequence: u64_at(sector, 8),
        length,
        record_count: u32_at(sector, 24),
        zero_sector_count: u32_at(sector, 28),
        previous_crc: u32_at(sector, 32),
        crc: stored,
    }))
}

/// Reads and checks the records of the batch with this header at `offset` of the segment `file`.
/// The padding after them must be zero, as it was written.
pub fn read_records<'a>(
    checksum: &SegmentChecksum,
    file: &'a [u8],
    offset: u64,
    header: &BatchHeader,
) -> Result<Vec<Record<&'a [u8]>>, Mismatch> {
    let batch = &file[offset as usize..(offset + header.padded_length()) as usize];
    let (unpadded_batch, padding) = batch.split_at(header.length as usize);
    let mut records = Vec::new();
    let mut record_offset = BATCH_HEADER_BYTES;
    while record_offset < unpadded_batch.len() {
        let record = read_record(checksum, header.sequence, unpadded_batch, record_offset)
            .map_err(|mismatch| Mismatch { offset: offset + mismatch.offset, ..mismatch })?;
        record_offset += record.length() as usize;
        records.push(record);
    }
    if records.len() as u64 != u64::from(header.record_count) {
        let expected = format!("{} records", header.record_count);
        return Err(Mismatch::new(offset + 24, expected, format!("{}", records.len())));
    }
    if !is_zero(padding)
        && let Some(nonzero_index) = padding.iter().position(|byte| *byte != 0)
    {
        let nonzero_offset = offset + header.length + nonzero_index as u64;
        return Err(Mismatch::new(nonzero_offset, "zeroes after a batch", "other bytes"));
    }
    Ok(records)
}

fn read_record<'a>(
    checksum: &SegmentChecksum,
    batch_sequence: u64,
    unpadded_batch: &'a [u8],
    record_offset: usize,
) -> Result<Record<&'a [u8]>, Mismatch> {
    let (record, payload_damage) =
        read_record_head(checksum, batch_sequence, unpadded_batch, record_offset)?;
    payload_damage.map_or(Ok(record), Err)
}

/// Reads a record whose head is valid, and says whether its payload is damaged.
pub(super) fn read_record_head<'a>(
    checksum: &SegmentChecksum,
    batch_sequence: u64,
    unpadded_batch: &'a [u8],
    record_offset: usize,
) -> Result<(Record<&'a [u8]>, Option<Mismatch>), Mismatch> {
    let position = [batch_sequence, record_offset as u64];
    let Some(header) = unpadded_batch.get(record_offset..record_offset + RECORD_HEADER_BYTES)
    else {
        let found = format!("{} bytes", unpadded_batch.len() - record_offset);
        return Err(Mismatch::new(record_offset as u64, "a record header of 32 bytes", found));
    };
    let (stored, computed) =
        (u32_at(header, 4), checksum.crc(position, &[&header[..4], &header[8..]]));
    if stored != computed {
        return Err(crc_mismatch(record_offset as u64 + 4, stored, computed));
    }
    let (index, term) = (u64_at(header, 8), u64_at(header, 16));
    let Some(kind) = RecordKind::from_byte(header[0]) else {
        let expected = "a record kind from 1 to 6";
        return Err(Mismatch::new(record_offset as u64, expected, header[0].to_string()));
    };
    let length = u32_at(header, 24) as usize;
    let payload_offset = record_offset + RECORD_HEADER_BYTES;
    let Some(payload) =
        payload_offset.checked_add(length).and_then(|end| unpadded_batch.get(payload_offset..end))
    else {
        let expected =
            format!("at most {} bytes of payload", unpadded_batch.len() - payload_offset);
        return Err(Mismatch::new(record_offset as u64 + 24, expected, format!("{length}")));
    };
    let (stored, computed) = (u32_at(header, 28), checksum.crc(position, &[payload]));
    let payload_damage = (stored != computed).then(|| {
        // The record's header is valid, so the error can say which entry is lost.
        let mismatch = crc_mismatch(payload_offset as u64, stored, computed);
        let expected = format!("{} of {:?} {index}@{term}", mismatch.expected, kind);
        Mismatch { expected, ..mismatch }
    });
    Ok((Record { kind, sub_kind: header[1], index, term, payload }, payload_damage))
}

/// How many of the 512-byte sectors contain only zeroes.
pub fn count_zero_sectors(bytes: &[u8]) -> u32 {
    bytes.chunks(SECTOR).filter(|sector| is_zero(sector)).count() as u32
}

/// Whether all bytes are zero.
pub fn is_zero(bytes: &[u8]) -> bool {
    // Comparing whole pages is faster than testing each byte, and most of a 64 MiB segment is zero.
    static ZEROES: [u8; PAGE] = [0; PAGE];
    bytes.first().is_none_or(|first| *first == 0)
        && bytes.chunks(PAGE).all(|part| *part == ZEROES[..part.len()])
}

/// Rounded up to whole pages.
pub fn round_up_to_page(bytes: u64) -> u64 {
    bytes.next_multiple_of(PAGE as u64)
}

/// Rounded up to whole sectors.
pub fn round_up_to_sector(bytes: u64) -> u64 {
    bytes.next_multiple_of(SECTOR as u64)
}

/// The CRC-32 of `bytes`, skipping the four bytes at offset `crc_offset` that store the CRC itself.
pub(super) fn crc_without_field(bytes: &[u8], crc_offset: usize) -> u32 {
    let mut hasher = Hasher::new();
    hasher.update(&bytes[..crc_offset]);
    hasher.update(&bytes[crc_offset + 4..]);
    hasher.finalize()
}

fn crc_mismatch(offset: u64, stored: u32, computed: u32) -> Mismatch {
    Mismatch::new(offset, format!("checksum {computed:08x}"), format!("{stored:08x}"))
}

fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

pub(super) fn u32_at(bytes: &[u8], offset: usize) -> u32 {
    let field = bytes[offset..offset + 4].try_into().expect("the slice has 4 bytes");
    u32::from_le_bytes(field)
}

pub(super) fn u64_at(bytes: &[u8], offset: usize) -> u64 {
    let field = bytes[offset..offset + 8].try_into().expect("the slice has 8 bytes");
    u64::from_le_bytes(field)
}
