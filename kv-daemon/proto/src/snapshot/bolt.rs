//! Reads the buckets of a bbolt database: B+ trees in pages of one size. Numbers are little-endian.
//!
//! | part | fields, with their bytes |
//! |---|---|
//! | head of a page | its number 8, kind 2, count of elements 2, count of further pages that it fills 4 |
//! | pages 0 and 1 | magic 4, version 4, page size 4, flags 4, the root's page 8, others 24, transaction 8, FNV-1a of these 8 |
//! | element of a branch | offset of the key 4, its length 4, the child's page 8 |
//! | element of a leaf | flags 4, offset of the key from this element 4, its length 4, length of the value behind it 4 |
//! | bucket | its root's page 8, sequence 8; if that page is 0, a leaf follows |

use std::collections::BTreeSet;
use std::io::{Read, Seek, SeekFrom};

use bytes::{Buf, Bytes};

use super::SnapshotError;

pub const MAGIC: [u8; 4] = 0xED0C_DAED_u32.to_le_bytes();
const VERSION: u32 = 2;
/// The size of a page's head, of an element, and of a bucket.
pub const HEAD_BYTES: usize = 16;
const META_BYTES: usize = 64;
const BRANCH: u16 = 1;
const LEAF: u16 = 2;

pub struct Database<F> {
    file: F,
    pub file_bytes: u64,
    page_bytes: u64,
    /// No page is read twice, which bounds the work on a damaged tree.
    seen_pages: BTreeSet<u64>,
}

/// Some bytes, and where they are in the file.
#[derive(Clone)]
pub struct Span {
    pub offset: u64,
    pub bytes: Bytes,
}

impl Span {
    pub fn error(&self, reason: &str) -> SnapshotError {
        SnapshotError::at(self.offset, reason)
    }

    fn part(&self, start: usize, length: usize) -> Result<Span, SnapshotError> {
        if self.bytes.len() < start + length {
            return Err(self.error("an element reaches beyond this page"));
        }
        Ok(Span {
            offset: self.offset + start as u64,
            bytes: self.bytes.slice(start..start + length),
        })
    }
}

impl<F: Read + Seek> Database<F> {
    /// Also returns the bucket that holds all others.
    pub fn open(mut file: F) -> Result<(Database<F>, Span), SnapshotError> {
        let file_bytes = file.seek(SeekFrom::End(0)).map_err(|why| SnapshotError::at(0, why))?;
        let mut database =
            Database { file, file_bytes, page_bytes: 0, seen_pages: BTreeSet::new() };
        let first = database.read_meta(0)?;
        database.page_bytes = (&first.bytes[8..]).get_u32_le().into();
        if !database.page_bytes.is_power_of_two() || database.page_bytes < 512 {
            return Err(first.error("the size of a page is impossible"));
        }
        let second = database.read_meta(database.page_bytes)?;
        let newest = std::cmp::max_by_key(second, first, |it| (&it.bytes[48..]).get_u64_le());
        Ok((database, newest.part(16, HEAD_BYTES)?))
    }

    fn read_meta(&mut self, page_offset: u64) -> Result<Span, SnapshotError> {
        let meta = self.read(page_offset + HEAD_BYTES as u64, META_BYTES as u64)?;
        let (fields, mut checksum) = meta.bytes.split_at(META_BYTES - 8);
        let add = |hash: u64, byte: &u8| (hash ^ u64::from(*byte)).wrapping_mul(0x100_0000_01b3);
        if fields.iter().fold(0xcbf2_9ce4_8422_2325, add) != checksum.get_u64_le() {
            return Err(meta.error("the checksum of the header is wrong"));
        }
        if fields[..4] != MAGIC || (&fields[4..]).get_u32_le() != VERSION {
            return Err(meta.error("the format is unknown"));
        }
        Ok(meta)
    }

    /// Calls `visit` with each key and value of a bucket, in order.
    pub fn walk(
        &mut self,
        bucket: &Span,
        mut visit: impl FnMut(&[u8], Span) -> Result<(), SnapshotError>,
    ) -> Result<(), SnapshotError> {
        let (mut unread, mut last_key) = (Vec::new(), Bytes::new());
        let mut page = match bucket.part(0, HEAD_BYTES)?.bytes.get_u64_le() {
            0 => bucket.part(HEAD_BYTES, bucket.bytes.len() - HEAD_BYTES)?,
            root => self.read_page(root, bucket.offset)?,
        };
        loop {
            let mut head = page.part(8, 8)?.bytes;
            let (kind, count) = (head.get_u16_le(), usize::from(head.get_u16_le()));
            let elements = (1..=count).map(|number| number * HEAD_BYTES);
            match kind {
                BRANCH => {
                    for start in elements.rev() {
                        let mut child = page.part(start + 8, 8)?;
                        unread.push((child.bytes.get_u64_le(), child.offset));
                    }
                }
                LEAF => {
                    let mut used_bytes = 0;
                    for start in elements {
                        let mut element = page.part(start + 4, 12)?;
                        let [offset, key_length, value_length] =
                            [(); 3].map(|()| element.bytes.get_u32_le() as usize);
                        let key = page.part(start + offset, key_length)?;
                        if start + offset < used_bytes || key.bytes <= last_key {
                            return Err(key.error("a key is out of order"));
                        }
                        visit(&key.bytes, page.part(start + offset + key_length, value_length)?)?;
                        used_bytes = start + offset + key_length + value_length;
                        last_key = key.bytes;
                    }
                }
                _ => return Err(page.error("this page is neither a branch nor a leaf")),
            }
            let Some((number, named_at)) = unread.pop() else { return Ok(()) };
            page = self.read_page(number, named_at)?;
        }
    }

    fn read_page(&mut self, number: u64, named_at: u64) -> Result<Span, SnapshotError> {
        if self.file_bytes / self.page_bytes <= number {
            let why = format!("page {number} is beyond the end of the file");
            return Err(SnapshotError::at(named_at, why));
        }
        let head = self.read(number * self.page_bytes, HEAD_BYTES as u64)?;
        if (&head.bytes[..]).get_u64_le() != number {
            return Err(head.error("this page has the wrong number"));
        }
        let count = 1 + u64::from((&head.bytes[12..]).get_u32_le());
        let page = self.read(head.offset, count * self.page_bytes)?;
        if !(number..number + count).all(|it| self.seen_pages.insert(it)) {
            return Err(head.error("this page is used twice"));
        }
        Ok(page)
    }

    pub fn read(&mut self, offset: u64, length: u64) -> Result<Span, SnapshotError> {
        if self.file_bytes.saturating_sub(offset) < length {
            return Err(SnapshotError::at(offset, "the file ends too early"));
        }
        let (file, mut bytes) = (&mut self.file, vec![0; length as usize]);
        let result = file.seek(SeekFrom::Start(offset)).and_then(|_| file.read_exact(&mut bytes));
        result.map_err(|why| SnapshotError::at(offset, why))?;
        Ok(Span { offset, bytes: bytes.into() })
    }
}
