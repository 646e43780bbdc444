//! An encrypted file: where its sectors are stored, and how a part of a sector is written.
//!
//! ```text
//! stored file = head page | contents, in whole sectors of 512 bytes
//!
//! head page    0  salt         32  random; the file's key is derived from it and the secret
//!            512  length    u64 8  of the contents
//!                 zero             everything else up to 4096
//! ```
//!
//! The head is a whole page, so page-aligned offsets in the contents are also page-aligned on disk.
//! The last sector is always stored whole, padded with zeroes, and the length says where the
//! contents end. If only the used part of that sector were stored, a crash could destroy old bytes:
//! the cipher works on blocks of 16 bytes, and an incomplete block cannot be decrypted.
//!
//! The salt is written once. The length has a sector of its own, and changes when the file grows. A
//! crash might keep a new length but not the new sectors, or the other way round. Then the file
//! ends somewhere between its old and its new end, as on any disk. So the head needs no checksum,
//! and it may be written before or after the contents. If the head is damaged, reading returns
//! wrong bytes, which the checksums inside the contents reveal.

use std::cell::{Cell, OnceCell};
use std::io;
use std::mem;
use std::sync::Arc;

use super::Secrets;
use super::cipher::{FileCipher, Salt};
use crate::storage::disk::DiskFile;
use crate::storage::format::{PAGE, SECTOR, is_zero, u64_at};

/// Where the contents begin in the stored file.
pub const HEAD_BYTES: u64 = PAGE as u64;

/// How many bytes are encrypted and written at once. This limits the extra memory for the encrypted
/// copy of the data.
const WRITE_PART_BYTES: u64 = 256 << 10;

const SECTOR_BYTES: u64 = SECTOR as u64;
const LENGTH_OFFSET: usize = SECTOR;

/// The head page. It is all zeroes until the first write to the file.
#[derive(Clone, Copy, Default)]
struct Head {
    salt: Salt,
    length: u64,
}

pub(super) struct EncryptedFile {
    inner: Box<dyn DiskFile>,
    secrets: Arc<Secrets>,
    /// Set when the salt of the file is known.
    cipher: OnceCell<FileCipher>,
    /// A cached lower bound for the length, which stays valid because files never shrink. Log files
    /// are preallocated with zeroes, so with this cache a write to them need not read the head.
    length_min: Cell<u64>,
    buffer: Vec<u8>,
}

impl EncryptedFile {
    pub(super) fn new(inner: Box<dyn DiskFile>, secrets: Arc<Secrets>) -> EncryptedFile {
        let (cipher, length_min) = (OnceCell::new(), Cell::new(0));
        EncryptedFile { inner, secrets, cipher, length_min, buffer: Vec::new() }
    }

    fn head(&self) -> io::Result<Head> {
        let stored_bytes = self.inner.len()?;
        let mut bytes = [0; Head::BYTES];
        if stored_bytes < bytes.len() as u64 {
            return Ok(Head::default());
        }
        self.inner.read_at(0, &mut bytes)?;
        let head = Head::decode(&bytes, stored_bytes);
        self.length_min.set(head.length);
        Ok(head)
    }

    fn cipher(&self) -> io::Result<&FileCipher> {
        if let Some(cipher) = self.cipher.get() {
            return Ok(cipher);
        }
        let salt = self.head()?.salt;
        Ok(self.cipher.get_or_init(|| FileCipher::new(&self.secrets.secret, &salt)))
    }

    /// Makes sure that the head has a salt, and a length of at least `end`.
    fn prepare_write(&mut self, end: u64) -> io::Result<()> {
        if self.cipher.get().is_some() && end <= self.length_min.get() {
            return Ok(());
        }
        let mut head = self.head()?;
        let is_new = head.salt == Salt::default();
        if is_new {
            head.salt = self.secrets.new_salt();
            self.cipher = OnceCell::from(FileCipher::new(&self.secrets.secret, &head.salt));
        }
        if is_new || head.length < end {
            self.zero_after_end(head.length)?;
            head.length = head.length.max(end);
            let from = if is_new { 0 } else { LENGTH_OFFSET };
            self.inner.write_at(from as u64, &head.encode()[from..])?;
            self.length_min.set(head.length);
        }
        Ok(())
    }

    /// Fills everything that is stored after the end of the file with zeroes, because that range is
    /// about to become part of the file. The range is normally zero already. It contains data only
    /// if a crash kept appended sectors but lost the new length.
    fn zero_after_end(&mut self, length: u64) -> io::Result<()> {
        let end = length.next_multiple_of(SECTOR_BYTES);
        let rest = self.inner.len()?.saturating_sub(HEAD_BYTES + end);
        if 0 < rest {
            self.inner.write_zeroes(HEAD_BYTES + end, rest)?;
        }
        let used_bytes = (length % SECTOR_BYTES) as usize;
        if used_bytes == 0 || is_zero(&self.sector(length / SECTOR_BYTES)?[used_bytes..]) {
            return Ok(());
        }
        self.write_part(length, &[0; SECTOR][used_bytes..])
    }

    /// The contents of one sector; zeroes when it is not stored.
    fn sector(&self, number: u64) -> io::Result<[u8; SECTOR]> {
        let mut sector = [0; SECTOR];
        match self.inner.read_at(sector_offset(number), &mut sector) {
            Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => return Ok([0; SECTOR]),
            read => read?,
        }
        self.cipher()?.decrypt(number, &mut sector);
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
        let first = offset / SECTOR_BYTES;
        let mut buffer = mem::take(&mut self.buffer);
        buffer.clear();
        let (before, after) = (offset % SECTOR_BYTES, end % SECTOR_BYTES);
        if before != 0 {
            buffer.extend_from_slice(&self.sector(first)?[..before as usize]);
        }
        buffer.extend_from_slice(data);
        if after != 0 {
            buffer.extend_from_slice(&self.sector(end / SECTOR_BYTES)?[after as usize..]);
        }
        self.cipher()?.encrypt(first, &mut buffer);
        let written = self.inner.write_at(sector_offset(first), &buffer);
        self.buffer = buffer;
        written
    }
}

impl DiskFile for EncryptedFile {
    fn read_at(&self, offset: u64, buf: &mut [u8]) -> io::Result<()> {
        let end = end_of(offset, buf.len() as u64)?;
        if self.length_min.get() < end && self.len()? < end {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        let (mut number, before) = (offset / SECTOR_BYTES, (offset % SECTOR_BYTES) as usize);
        let mut rest = buf;
        if before != 0 {
            let first;
            (first, rest) = rest.split_at_mut(rest.len().min(SECTOR - before));
            first.copy_from_slice(&self.sector(number)?[before..before + first.len()]);
            number += 1;
        }
        let (whole, last) = rest.split_at_mut(rest.len() / SECTOR * SECTOR);
        if !whole.is_empty() {
            self.inner.read_at(sector_offset(number), whole)?;
            self.cipher()?.decrypt(number, whole);
            number += (whole.len() / SECTOR) as u64;
        }
        if !last.is_empty() {
            last.copy_from_slice(&self.sector(number)?[..last.len()]);
        }
        Ok(())
    }

    fn write_at(&mut self, offset: u64, data: &[u8]) -> io::Result<()> {
        if data.is_empty() {
            return Ok(());
        }
        self.prepare_write(end_of(offset, data.len() as u64)?)?;
        let (mut offset, mut rest) = (offset, data);
        while !rest.is_empty() {
            let to_boundary = (WRITE_PART_BYTES - offset % WRITE_PART_BYTES) as usize;
            let (part, later) = rest.split_at(rest.len().min(to_boundary));
            self.write_part(offset, part)?;
            (offset, rest) = (offset + part.len() as u64, later);
        }
        Ok(())
    }

    fn write_zeroes(&mut self, offset: u64, bytes: u64) -> io::Result<()> {
        if bytes == 0 {
            return Ok(());
        }
        let end = end_of(offset, bytes)?;
        self.prepare_write(end)?;
        let (first, last) =
            (offset.next_multiple_of(SECTOR_BYTES), end / SECTOR_BYTES * SECTOR_BYTES);
        if last < first {
            return self.write_part(offset, &[0; SECTOR][..bytes as usize]);
        }
        self.write_part(offset, &[0; SECTOR][..(first - offset) as usize])?;
        self.inner.write_zeroes(HEAD_BYTES + first, last - first)?;
        self.write_part(last, &[0; SECTOR][..(end - last) as usize])
    }

    fn sync(&mut self) -> io::Result<()> {
        self.inner.sync()
    }

    fn len(&self) -> io::Result<u64> {
        Ok(self.head()?.length)
    }
}

impl Head {
    /// The length of the used part of the head page.
    const BYTES: usize = LENGTH_OFFSET + 8;

    fn encode(&self) -> [u8; Head::BYTES] {
        let mut bytes = [0; Head::BYTES];
        bytes[..self.salt.len()].copy_from_slice(&self.salt);
        bytes[LENGTH_OFFSET..].copy_from_slice(&self.length.to_le_bytes());
        bytes
    }

    /// Decodes the head of a file that occupies `stored_bytes` on disk. The length is limited to
    /// the sectors that are really stored. If a crash has lost the salt, the file is empty.
    fn decode(bytes: &[u8; Head::BYTES], stored_bytes: u64) -> Head {
        let salt = *bytes.first_chunk().expect("the salt comes first");
        if salt == Salt::default() {
            return Head::default();
        }
        let sectors = stored_bytes.saturating_sub(HEAD_BYTES) / SECTOR_BYTES;
        Head { salt, length: u64_at(bytes, LENGTH_OFFSET).min(sectors * SECTOR_BYTES) }
    }
}

/// Decrypts a whole stored file, for tests and simulations that inspect a disk.
pub fn decrypt_file(secret: &[u8], stored: &[u8]) -> Vec<u8> {
    let Some(head) = stored.first_chunk() else { return Vec::new() };
    let head = Head::decode(head, stored.len() as u64);
    let sectors = stored.get(PAGE..).unwrap_or_default().as_chunks::<SECTOR>().0;
    let mut contents = sectors.as_flattened().to_vec();
    FileCipher::new(secret, &head.salt).decrypt(0, &mut contents);
    contents.truncate(head.length as usize);
    contents
}

/// The stored form of a file, for tests and simulations that put files on a disk. Each file needs
/// its own salt.
pub fn encrypt_file(secret: &[u8], salt: [u8; 32], contents: &[u8]) -> Vec<u8> {
    let head = Head { salt, length: contents.len() as u64 }.encode();
    let mut sectors = contents.to_vec();
    sectors.resize(contents.len().next_multiple_of(SECTOR), 0);
    FileCipher::new(secret, &salt).encrypt(0, &mut sectors);
    [&head[..], &[0; PAGE - Head::BYTES], &sectors].concat()
}

/// Where a sector of the contents is in the stored file.
fn sector_offset(sector: u64) -> u64 {
    HEAD_BYTES + sector * SECTOR_BYTES
}

/// The end of a range; an error if no file can be that long.
fn end_of(offset: u64, bytes: u64) -> io::Result<u64> {
    // Leave room for the head and the rest of the last sector.
    let end = offset.checked_add(bytes).filter(|end| *end < u64::MAX - 2 * HEAD_BYTES);
    end.ok_or_else(|| io::ErrorKind::FileTooLarge.into())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The expected bytes were computed by another program.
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
