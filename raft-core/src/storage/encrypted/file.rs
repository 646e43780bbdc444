//! An encrypted file: where its sectors are stored, and how a part of a sector is written.
//!
//! ```text
//! stored file = header page | contents, in whole sectors of 512 bytes
//!
//! header page (4096 bytes; all other bytes are zero):
//!   offset  bytes  field
//!        0     32  salt: random; the file's key is derived from the salt and the disk's secret
//!      512      8  length of the contents (u64)
//! ```
//!
//! The header is a whole page, so page-aligned offsets in the contents stay page-aligned on disk.
//! The last sector is always stored whole, padded with zeroes, and the length says where the
//! contents end. If only the used part of that sector were stored, a crash could destroy old bytes:
//! the cipher works on blocks of 16 bytes, and an incomplete block cannot be decrypted.
//!
//! The salt is written once. The length has a sector of its own, and changes when the file grows.
//! The new length and the new sectors may reach the disk in any order. If a crash loses one of the
//! two, the file ends somewhere between its old and its new end. Callers already handle that case,
//! because a crash can do the same to an unencrypted file.
//!
//! A wrong length changes only where in the last stored sector the file ends. A wrong salt would garble
//! every sector, so the file's label has a second copy of it.

use std::cell::{Cell, OnceCell};
use std::io;
use std::mem;
use std::sync::Arc;

use super::Secrets;
use super::cipher::{FileCipher, Salt};
use crate::storage::disk::DiskFile;
use crate::storage::error::is_unreadable;
use crate::storage::format::{PAGE, SECTOR, is_zero, u64_at};

/// Where the contents begin in the stored file.
pub const HEADER_PAGE_BYTES: u64 = PAGE as u64;

/// How many bytes are encrypted and written at once. This limits the extra memory for the encrypted
/// copy of the data.
const WRITE_PART_BYTES: u64 = 256 << 10;

/// A handle gives up on an unreadable header after this many reads. Each may take a disk seconds, and
/// a salvage would try once for each page.
const HEADER_FAILURES_MAX: u8 = 2;

const SECTOR_BYTES: u64 = SECTOR as u64;
const LENGTH_OFFSET: usize = SECTOR;

/// The header page. It is all zeroes until the first write to the file.
#[derive(Clone, Copy, Default)]
struct Header {
    salt: Salt,
    length: u64,
    /// Whether the salt comes from the label, because the stored one is damaged.
    is_damaged: bool,
}

pub(super) struct EncryptedFile {
    inner: Box<dyn DiskFile>,
    secrets: Arc<Secrets>,
    /// Set when the salt of the file is known.
    cipher: OnceCell<FileCipher>,
    /// The file is known to be at least this long; files never shrink. Reads and writes below this
    /// offset need not read the length from the header. Log files are preallocated with zeroes, so
    /// writes to the log benefit from this shortcut.
    known_length_min: Cell<u64>,
    header_failures: Cell<u8>,
    buffer: Vec<u8>,
}

impl EncryptedFile {
    pub(super) fn new(inner: Box<dyn DiskFile>, secrets: Arc<Secrets>) -> EncryptedFile {
        let (cipher, known_length_min, header_failures, buffer) = Default::default();
        EncryptedFile { inner, secrets, cipher, known_length_min, header_failures, buffer }
    }

    fn read_header(&self) -> io::Result<Header> {
        let stored_bytes = self.inner.len()?;
        let mut bytes = [0; Header::BYTES];
        if stored_bytes < bytes.len() as u64 {
            return Ok(Header::default());
        }
        while self.header_failures.get() < HEADER_FAILURES_MAX {
            match self.inner.read_at(0, &mut bytes) {
                Err(error) if is_unreadable(&error) => self.header_failures.update(|it| it + 1),
                result => {
                    result?;
                    let spare = self.compare_with_label(&bytes);
                    spare.inspect(|salt| bytes[..salt.len()].copy_from_slice(salt));
                    let is_damaged = spare.is_some();
                    let header = Header { is_damaged, ..Header::decode(&bytes, stored_bytes) };
                    self.known_length_min.set(header.length);
                    return Ok(header);
                }
            }
        }
        let salt = self.inner.label().ok_or(rustix::io::Errno::IO)?;
        Ok(Header { salt, length: bytes_in_sectors(stored_bytes), is_damaged: true })
    }

    /// The label, if it is right and the header is not. A file that has none, because it is a copy or
    /// an older program has written it, gets one.
    fn compare_with_label(&self, header: &[u8; Header::BYTES]) -> Option<Salt> {
        let salt: &Salt = header.first_chunk().expect("the salt comes first");
        match self.inner.label() {
            Some(label) if label == *salt => {}
            Some(label) if is_damaged(header, &label) || self.reveals_magic(&label) => {
                return Some(label);
            }
            _ if self.cipher.get().is_none() && self.reveals_magic(salt) => {
                self.inner.set_label(salt);
            }
            _ => {}
        }
        None
    }

    /// Whether the contents, decrypted with this salt, begin as those of all our formats do.
    fn reveals_magic(&self, salt: &Salt) -> bool {
        let mut sector = [0; SECTOR];
        self.inner.read_at(sector_offset(0), &mut sector).is_ok_and(|()| {
            FileCipher::new(&self.secrets.secret, salt).decrypt(0, &mut sector);
            sector[..4].eq_ignore_ascii_case(b"raft")
        })
    }

    fn cipher(&self) -> io::Result<&FileCipher> {
        if let Some(cipher) = self.cipher.get() {
            return Ok(cipher);
        }
        let salt = self.read_header()?.salt;
        Ok(self.cipher.get_or_init(|| FileCipher::new(&self.secrets.secret, &salt)))
    }

    /// Sectors of zeroes need no salt.
    fn decrypt(&self, first_sector: u64, sectors: &mut [u8]) -> io::Result<()> {
        if !is_zero(sectors) {
            self.cipher()?.decrypt(first_sector, sectors);
        }
        Ok(())
    }

    /// Makes sure that the header has a salt, and a length of at least `end`.
    fn prepare_write(&mut self, end: u64) -> io::Result<()> {
        if self.cipher.get().is_some() && end <= self.known_length_min.get() {
            return Ok(());
        }
        let mut header = self.read_header()?;
        let is_new = header.salt == Salt::default();
        if is_new {
            header.salt = self.secrets.new_salt();
            self.cipher = OnceCell::from(FileCipher::new(&self.secrets.secret, &header.salt));
        }
        if is_new || header.length < end {
            self.zero_after_end(header.length)?;
            header.length = header.length.max(end);
            let write_offset = if is_new || header.is_damaged { 0 } else { LENGTH_OFFSET };
            self.inner.write_at(write_offset as u64, &header.encode()[write_offset..])?;
            if is_new {
                self.inner.set_label(&header.salt);
            }
            self.known_length_min.set(header.length);
        }
        Ok(())
    }

    /// Fills everything that is stored after the end of the file with zeroes, because that range is
    /// about to become part of the file. The range is normally zero already. It contains data only
    /// if a crash kept appended sectors but lost the new length.
    fn zero_after_end(&mut self, file_length: u64) -> io::Result<()> {
        let last_sector_end = file_length.next_multiple_of(SECTOR_BYTES);
        let trailing_bytes = self.inner.len()?.saturating_sub(HEADER_PAGE_BYTES + last_sector_end);
        if 0 < trailing_bytes {
            self.inner.write_zeroes(HEADER_PAGE_BYTES + last_sector_end, trailing_bytes)?;
        }
        let used_bytes = (file_length % SECTOR_BYTES) as usize;
        if used_bytes == 0 || is_zero(&self.read_sector(file_length / SECTOR_BYTES)?[used_bytes..])
        {
            return Ok(());
        }
        self.write_part(file_length, &[0; SECTOR][used_bytes..])
    }

    /// Reads and decrypts one sector. Returns zeroes if the sector is not stored.
    fn read_sector(&self, sector_number: u64) -> io::Result<[u8; SECTOR]> {
        let mut sector = [0; SECTOR];
        match self.inner.read_at(sector_offset(sector_number), &mut sector) {
            Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => return Ok([0; SECTOR]),
            read => read?,
        }
        self.decrypt(sector_number, &mut sector)?;
        Ok(sector)
    }

    /// Encrypts and writes `data`. If it begins or ends inside a sector, that sector is read first
    /// and then written as a whole. A disk writes a sector completely or not at all, so the other
    /// bytes of that sector survive a crash.
    fn write_part(&mut self, offset: u64, data: &[u8]) -> io::Result<()> {
        if data.is_empty() {
            return Ok(());
        }
        let end = offset + data.len() as u64;
        let first_sector = offset / SECTOR_BYTES;
        let mut buffer = mem::take(&mut self.buffer);
        buffer.clear();
        let (start_in_sector, end_in_sector) = (offset % SECTOR_BYTES, end % SECTOR_BYTES);
        if start_in_sector != 0 {
            buffer.extend_from_slice(&self.read_sector(first_sector)?[..start_in_sector as usize]);
        }
        buffer.extend_from_slice(data);
        if end_in_sector != 0 {
            buffer.extend_from_slice(
                &self.read_sector(end / SECTOR_BYTES)?[end_in_sector as usize..],
            );
        }
        self.cipher()?.encrypt(first_sector, &mut buffer);
        let write_result = self.inner.write_at(sector_offset(first_sector), &buffer);
        self.buffer = buffer;
        write_result
    }
}

impl DiskFile for EncryptedFile {
    fn forget_cached(&self) {
        self.inner.forget_cached();
    }

    fn prefetch(&self, offset: u64, bytes: u64) {
        self.inner.prefetch(offset.saturating_add(HEADER_PAGE_BYTES), bytes);
    }

    fn inode(&self) -> Option<u64> {
        self.inner.inode()
    }

    fn has_hidden_damage(&self) -> bool {
        self.read_header().is_ok_and(|header| header.is_damaged)
    }

    fn bypasses_cache(&self) -> bool {
        self.inner.bypasses_cache()
    }

    fn bypass_cache(&mut self) -> bool {
        // Writes are coming, and must not depend on a header that is damaged by then.
        if self.len().is_ok_and(|length| 0 < length) {
            let _ = self.cipher();
        }
        self.inner.bypass_cache()
    }

    fn read_at(&self, offset: u64, buf: &mut [u8]) -> io::Result<()> {
        let end = checked_end(offset, buf.len() as u64)?;
        if self.known_length_min.get() < end && self.len()? < end {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        let (mut sector_number, start_in_sector) =
            (offset / SECTOR_BYTES, (offset % SECTOR_BYTES) as usize);
        let mut rest = buf;
        if start_in_sector != 0 {
            let partial_first;
            (partial_first, rest) = rest.split_at_mut(rest.len().min(SECTOR - start_in_sector));
            partial_first.copy_from_slice(
                &self.read_sector(sector_number)?
                    [start_in_sector..start_in_sector + partial_first.len()],
            );
            sector_number += 1;
        }
        let (whole_sectors, partial_last) = rest.split_at_mut(rest.len() / SECTOR * SECTOR);
        if !whole_sectors.is_empty() {
            self.inner.read_at(sector_offset(sector_number), whole_sectors)?;
            self.decrypt(sector_number, whole_sectors)?;
            sector_number += (whole_sectors.len() / SECTOR) as u64;
        }
        if !partial_last.is_empty() {
            partial_last.copy_from_slice(&self.read_sector(sector_number)?[..partial_last.len()]);
        }
        Ok(())
    }

    fn write_at(&mut self, offset: u64, data: &[u8]) -> io::Result<()> {
        if data.is_empty() {
            return Ok(());
        }
        self.prepare_write(checked_end(offset, data.len() as u64)?)?;
        let (mut offset, mut rest) = (offset, data);
        while !rest.is_empty() {
            let bytes_to_boundary = (WRITE_PART_BYTES - offset % WRITE_PART_BYTES) as usize;
            let (part, after_part) = rest.split_at(rest.len().min(bytes_to_boundary));
            self.write_part(offset, part)?;
            (offset, rest) = (offset + part.len() as u64, after_part);
        }
        Ok(())
    }

    fn write_zeroes(&mut self, offset: u64, length: u64) -> io::Result<()> {
        if length == 0 {
            return Ok(());
        }
        let end = checked_end(offset, length)?;
        self.prepare_write(end)?;
        let (aligned_start, aligned_end) =
            (offset.next_multiple_of(SECTOR_BYTES), end / SECTOR_BYTES * SECTOR_BYTES);
        if aligned_end < aligned_start {
            return self.write_part(offset, &[0; SECTOR][..length as usize]);
        }
        self.write_part(offset, &[0; SECTOR][..(aligned_start - offset) as usize])?;
        self.inner.write_zeroes(HEADER_PAGE_BYTES + aligned_start, aligned_end - aligned_start)?;
        self.write_part(aligned_end, &[0; SECTOR][..(end - aligned_end) as usize])
    }

    /// A stored sector of zeroes stands for zeroes, so allocated space needs no encryption.
    fn try_allocate(&mut self, bytes: u64) -> bool {
        checked_end(0, bytes).and_then(|end| self.prepare_write(end)).is_ok()
            && self.inner.try_allocate(sector_offset(bytes.div_ceil(SECTOR_BYTES)))
    }

    fn sync(&mut self) -> io::Result<()> {
        self.inner.sync()
    }

    fn len(&self) -> io::Result<u64> {
        match self.read_header() {
            Err(error) if is_unreadable(&error) => self.inner.len().map(bytes_in_sectors),
            header => header.map(|it| it.length),
        }
    }
}

impl Header {
    /// The length of the used part of the header page.
    const BYTES: usize = LENGTH_OFFSET + 8;

    fn encode(&self) -> [u8; Header::BYTES] {
        let mut bytes = [0; Header::BYTES];
        bytes[..self.salt.len()].copy_from_slice(&self.salt);
        bytes[LENGTH_OFFSET..].copy_from_slice(&self.length.to_le_bytes());
        bytes
    }

    /// Decodes the header of a file that occupies `stored_bytes` on disk. The file ends in the last
    /// sector that is really stored. If a crash has lost the salt, the file is empty.
    fn decode(bytes: &[u8; Header::BYTES], stored_bytes: u64) -> Header {
        let salt = *bytes.first_chunk().expect("the salt comes first");
        if salt == Salt::default() {
            return Header::default();
        }
        let length_max = bytes_in_sectors(stored_bytes);
        let length_min = length_max.saturating_sub(SECTOR_BYTES - 1);
        let length = u64_at(bytes, LENGTH_OFFSET).clamp(length_min, length_max);
        Header { salt, length, is_damaged: false }
    }
}

/// Whether a header is visibly a damaged form of one with the salt `label`. An unrelated salt may be
/// right, and the label outdated: copying a file over another one keeps the old label.
fn is_damaged(header: &[u8; Header::BYTES], label: &Salt) -> bool {
    let (salt, padding) = header[..LENGTH_OFFSET].split_at(label.len());
    let equal_count = salt.iter().zip(label).filter(|(a, b)| a == b).count();
    is_zero(salt) || !is_zero(padding) || label.len() / 4 <= equal_count
}

/// Decrypts a whole stored file, for tests and simulations that inspect a disk.
pub fn decrypt_file(secret: &[u8], stored: &[u8]) -> Vec<u8> {
    let Some(header_bytes) = stored.first_chunk() else { return Vec::new() };
    let header = Header::decode(header_bytes, stored.len() as u64);
    let sectors = stored.get(PAGE..).unwrap_or_default().as_chunks::<SECTOR>().0;
    let mut contents = sectors.as_flattened().to_vec();
    FileCipher::new(secret, &header.salt).decrypt(0, &mut contents);
    contents.truncate(header.length as usize);
    contents
}

/// The stored form of a file, for tests and simulations that put files on a disk. Each file needs
/// its own salt.
pub fn encrypt_file(secret: &[u8], salt: [u8; 32], contents: &[u8]) -> Vec<u8> {
    let header = Header { salt, length: contents.len() as u64, is_damaged: false }.encode();
    let mut sectors = contents.to_vec();
    sectors.resize(contents.len().next_multiple_of(SECTOR), 0);
    FileCipher::new(secret, &salt).encrypt(0, &mut sectors);
    [&header[..], &[0; PAGE - Header::BYTES], &sectors].concat()
}

/// The size of the whole sectors of contents in a file that occupies `stored_bytes` on disk.
fn bytes_in_sectors(stored_bytes: u64) -> u64 {
    stored_bytes.saturating_sub(HEADER_PAGE_BYTES) / SECTOR_BYTES * SECTOR_BYTES
}

/// Where a sector of the contents is in the stored file.
fn sector_offset(sector: u64) -> u64 {
    HEADER_PAGE_BYTES + sector * SECTOR_BYTES
}

/// The end of a range; an error if no file can be that long.
fn checked_end(offset: u64, length: u64) -> io::Result<u64> {
    // Leave room for the header and the rest of the last sector.
    let end = offset.checked_add(length).filter(|end| *end < u64::MAX - 2 * HEADER_PAGE_BYTES);
    end.ok_or_else(|| io::ErrorKind::FileTooLarge.into())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The expected bytes were computed by another program, so they do not depend on this code.
    #[test]
    fn the_bytes_of_an_encrypted_file_never_change() {
        let contents = [&[b'a'; SECTOR][..], &[b'b'; 88]].concat();
        let stored = encrypt_file(b"thirty-two bytes of a key file..", [7; 32], &contents);
        assert_eq!(stored.len(), PAGE + 2 * SECTOR);
        let hex = |bytes: &[u8]| bytes.iter().map(|it| format!("{it:02x}")).collect::<String>();
        assert_eq!(hex(&stored[..32]), "07".repeat(32));
        assert_eq!(hex(&stored[512..520]), "5802000000000000");
        assert!(is_zero(&stored[32..512]) && is_zero(&stored[520..PAGE]));
        let (first, last) = stored[PAGE..].split_at(SECTOR);
        assert_eq!(
            hex(&first[..32]),
            "17f074964fe71ff9f018eb7ba83a117ea6a723065c49c90699ff0cbe213b1269"
        );
        assert_eq!(
            hex(&last[..32]),
            "e96fd415dff4128478e716a6a59db1cbee13a0300f5c0fdde2d4829fef74f499"
        );
        assert_eq!([first, last].map(crc32fast::hash), [0x53a1_4c04, 0x15bf_77e8]);
    }
}
