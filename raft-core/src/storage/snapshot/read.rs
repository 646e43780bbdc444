//! Reads snapshots, and checks every byte before it is used.
//!
//! A snapshot file has a header and a body. The body has one record (a length, a CRC and the data)
//! for each piece of the state, and ends with a footer.

use std::hash::Hasher;

use bytes::Bytes;
use twox_hash::XxHash64;

use super::format::{
    FOOTER_BYTES, PAGE_BYTES, RECORD_HEAD_BYTES, RecordHead, decode_footer, decode_header,
    decode_header_length, decode_manifest, decode_record_head, manifest_record_bytes, record_crc,
};
use super::{SnapshotStore, path_of};
use crate::storage::disk::DiskFile;
use crate::storage::error::StorageError;
use crate::types::LogPosition;
use crate::write::SnapshotMeta;
use crate::yielding::yield_if_due;

/// How many bytes are read at once.
const BUFFER_BYTES: u64 = 256 << 10;

/// An open snapshot file: its metadata is available immediately, and its pieces (the byte strings
/// that the state machine returned) are read one after the other.
pub struct SnapshotReader {
    file: Box<dyn DiskFile>,
    display_path: String,
    meta: SnapshotMeta,
    header_length: u64,
    /// Bytes of the body that were read ahead.
    buffer: Vec<u8>,
    /// How many bytes of `buffer` were already consumed.
    consumed_bytes: usize,
    /// How many bytes of the whole body were already consumed.
    body_offset: u64,
    piece_count: u64,
    digest: XxHash64,
    is_past_manifest: bool,
    is_at_end: bool,
}

impl SnapshotStore {
    /// Opens a snapshot to read its pieces. Reading may fail if the file is removed in the
    /// meantime.
    pub fn reader(&self, position: LogPosition) -> Result<SnapshotReader, StorageError> {
        let reader = SnapshotReader::open(self, &path_of(position), Vec::new())?;
        let found = reader.meta.position;
        if found != position {
            let expected = format!("the snapshot at {position}");
            return Err(StorageError::damage(
                reader.display_path,
                0,
                expected,
                format!("the one at {found}"),
            ));
        }
        Ok(reader)
    }
}

impl SnapshotReader {
    /// Opens a file and reads its header. `buffer` must be empty; the reader reuses its memory.
    pub(super) fn open(
        snapshots: &SnapshotStore,
        path: &str,
        buffer: Vec<u8>,
    ) -> Result<SnapshotReader, StorageError> {
        assert!(buffer.is_empty(), "bytes left in the buffer would be mistaken for file contents");
        let disk = snapshots.disk();
        let display_path = disk.display_path(path);
        let file = disk.open(path).map_err(disk.error_mapper("open", path))?;
        let file_length = file.len().map_err(disk.error_mapper("read", path))?;
        let read_prefix = |length: usize| {
            if file_length < length as u64 {
                let expected = format!("a header of {length} bytes");
                return Err(StorageError::damage(
                    &display_path,
                    file_length,
                    expected,
                    "the end of the file",
                ));
            }
            let mut bytes = vec![0; length];
            file.read_up_to_damage(&display_path, 0, &mut bytes)?;
            Ok(bytes)
        };
        let page = read_prefix(PAGE_BYTES)?;
        let header_length = decode_header_length(&page, &display_path)?;
        let header = if header_length == PAGE_BYTES { page } else { read_prefix(header_length)? };
        let meta = decode_header(&header, snapshots.owner(), &display_path)?;
        let header_length = header_length as u64;
        if file_length - header_length != meta.body_bytes {
            let expected = format!("a body of {} bytes", meta.body_bytes);
            let found = format!("{}", file_length - header_length);
            return Err(StorageError::damage(display_path, file_length, expected, found));
        }
        Ok(SnapshotReader {
            file,
            display_path,
            meta,
            header_length,
            buffer,
            consumed_bytes: 0,
            body_offset: 0,
            piece_count: 0,
            digest: XxHash64::with_seed(0),
            is_past_manifest: false,
            is_at_end: false,
        })
    }

    /// The description of the snapshot in its header.
    pub fn meta(&self) -> &SnapshotMeta {
        &self.meta
    }

    /// The next encoded ids of values that the snapshot names. Reading a piece skips the rest of them.
    pub fn next_value_ids(&mut self) -> Result<Option<Vec<u8>>, StorageError> {
        if self.is_past_manifest {
            return Ok(None);
        }
        self.fill_buffer(RECORD_HEAD_BYTES, "a record")?;
        let Some(record_length) = manifest_record_bytes(self.unconsumed()) else {
            self.is_past_manifest = true;
            return Ok(None);
        };
        self.fill_buffer(record_length, "a manifest")?;
        let Some(ids) = decode_manifest(&self.unconsumed()[..record_length]).map(Vec::from) else {
            return Err(self.damage_error("a manifest with a valid CRC".into(), "another".into()));
        };
        self.consume_record(record_length);
        Ok(Some(ids))
    }

    /// The next piece, in a buffer of its own. Returns `None` at the end, after checking the number
    /// of pieces and both digests (in the footer and in the header).
    pub fn next_piece(&mut self) -> Result<Option<Bytes>, StorageError> {
        self.yield_if_large();
        let Some(record_length) = self.next_record()? else { return Ok(None) };
        let piece = Bytes::copy_from_slice(&self.unconsumed()[RECORD_HEAD_BYTES..record_length]);
        self.consume_record(record_length);
        Ok(Some(piece))
    }

    /// Like [`SnapshotReader::next_piece`], but without returning the piece; returns `false` at the
    /// end.
    pub(super) fn check_next_piece(&mut self) -> Result<bool, StorageError> {
        let Some(record_length) = self.next_record()? else { return Ok(false) };
        self.consume_record(record_length);
        Ok(true)
    }

    /// Checks about this many bytes more. Returns `false` at the end.
    pub(in crate::storage) fn check_next_bytes(
        &mut self,
        bytes: u64,
    ) -> Result<bool, StorageError> {
        let end = self.body_offset + bytes;
        while self.body_offset < end && self.check_next_piece()? {}
        Ok(!self.is_at_end)
    }

    pub(super) fn verify(mut self) -> Result<SnapshotMeta, StorageError> {
        while self.check_next_piece()? {
            self.yield_if_large();
        }
        Ok(self.meta)
    }

    /// Reads the next record into the buffer, checks its CRC, and returns its length. Returns
    /// `None` at the end, after checking the footer.
    fn next_record(&mut self) -> Result<Option<usize>, StorageError> {
        if self.is_at_end {
            return Ok(None);
        }
        while self.next_value_ids()?.is_some() {
            self.yield_if_large();
        }
        self.fill_buffer(RECORD_HEAD_BYTES, "a record")?;
        match decode_record_head(self.unconsumed()) {
            Ok(RecordHead::Footer) => self.check_footer().map(|()| None),
            Ok(RecordHead::Piece { len, crc }) => {
                let record_length = RECORD_HEAD_BYTES + len;
                self.fill_buffer(record_length, "a piece")?;
                let computed_crc = record_crc(&self.unconsumed()[RECORD_HEAD_BYTES..record_length]);
                if computed_crc != crc {
                    let expected = format!("CRC {computed_crc:08x} of a piece of {len} bytes");
                    return Err(self.damage_error(expected, format!("{crc:08x}")));
                }
                Ok(Some(record_length))
            }
            Err(len) => Err(self.damage_error("a valid piece length".into(), len.to_string())),
        }
    }

    /// Lets other threads run between the pieces of a large snapshot.
    fn yield_if_large(&self) {
        if BUFFER_BYTES < self.body_offset {
            yield_if_due();
        }
    }

    fn consume_record(&mut self, record_length: usize) {
        self.piece_count += 1;
        self.advance(record_length);
    }

    /// Reads a range of the body without checking it. `None` if the range goes beyond the body's
    /// end.
    pub(crate) fn read_body(
        &self,
        offset: u64,
        length: u64,
    ) -> Result<Option<Bytes>, StorageError> {
        let end = offset.checked_add(length);
        let Some(length) = usize::try_from(length)
            .ok()
            .filter(|_| end.is_some_and(|end| end <= self.meta.body_bytes))
        else {
            return Ok(None);
        };
        let mut bytes = vec![0; length];
        self.file.read_up_to_damage(&self.display_path, self.header_length + offset, &mut bytes)?;
        Ok(Some(bytes.into()))
    }

    fn check_footer(&mut self) -> Result<(), StorageError> {
        self.fill_buffer(FOOTER_BYTES, "the footer")?;
        let Some(footer) = decode_footer(self.unconsumed()) else {
            return Err(self.damage_error("a footer with a valid CRC".into(), "another CRC".into()));
        };
        let (piece_count, digest) = (self.piece_count, self.digest.finish());
        if (footer.piece_count, footer.digest) != (piece_count, digest) {
            let expected = format!("{} pieces, digest {:016x}", footer.piece_count, footer.digest);
            return Err(
                self.damage_error(expected, format!("{piece_count} pieces, digest {digest:016x}"))
            );
        }
        self.advance(FOOTER_BYTES);
        let digest = self.digest.finish();
        if self.body_offset != self.meta.body_bytes || digest != self.meta.digest {
            let SnapshotMeta { body_bytes, digest: header_digest, .. } = self.meta;
            let expected =
                format!("the end at body byte {body_bytes}, digest {header_digest:016x}");
            return Err(
                self.damage_error(expected, format!("{}, digest {digest:016x}", self.body_offset))
            );
        }
        self.is_at_end = true;
        Ok(())
    }

    fn unconsumed(&self) -> &[u8] {
        &self.buffer[self.consumed_bytes..]
    }

    /// Makes sure that the buffer contains at least `needed_bytes` unconsumed bytes. `part_name`
    /// names the part of the file that is being read, for the error message.
    fn fill_buffer(&mut self, needed_bytes: usize, part_name: &str) -> Result<(), StorageError> {
        let buffered_bytes = self.unconsumed().len();
        if needed_bytes <= buffered_bytes {
            return Ok(());
        }
        let bytes_left = self.meta.body_bytes - self.body_offset;
        if bytes_left < needed_bytes as u64 {
            return Err(self.damage_error(
                format!("{part_name} of {needed_bytes} bytes"),
                format!("only {bytes_left} bytes"),
            ));
        }
        self.buffer.drain(..self.consumed_bytes);
        self.consumed_bytes = 0;
        let new_buffer_bytes = bytes_left.min(BUFFER_BYTES.max(needed_bytes as u64));
        self.buffer.resize(new_buffer_bytes as usize, 0);
        let file_offset = self.header_length + self.body_offset + buffered_bytes as u64;
        let unread = &mut self.buffer[buffered_bytes..];
        self.file.read_up_to_damage(&self.display_path, file_offset, unread).or_else(|error| {
            // Damage in the bytes that are only read ahead does not concern this part.
            let end =
                if let StorageError::Damage { offset, .. } = error { offset } else { file_offset };
            self.buffer.truncate(buffered_bytes + (end - file_offset) as usize);
            if needed_bytes <= self.buffer.len() { Ok(()) } else { Err(error) }
        })
    }

    fn advance(&mut self, bytes: usize) {
        self.digest.write(&self.buffer[self.consumed_bytes..self.consumed_bytes + bytes]);
        self.consumed_bytes += bytes;
        self.body_offset += bytes as u64;
    }

    fn damage_error(&self, expected: String, found: String) -> StorageError {
        StorageError::damage(
            self.display_path.clone(),
            self.header_length + self.body_offset,
            expected,
            found,
        )
    }
}
