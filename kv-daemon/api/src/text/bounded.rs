//! The one place where a user's file gets into memory, whole or record by record. It stops at a
//! limit, and a lack of memory is an error. `docs/limits.md` lists the limits.

use std::hint::black_box;
use std::io::{self, BufRead, BufReader, Read};

use crate::units::format_size;

/// The settings of a node, of etcd, or of `kv dev`.
pub const SETTINGS: FileLimit = FileLimit { bytes_max: 4 << 20, what: "a file of settings" };
/// The usual bundles of CAs have a quarter of a MiB.
pub const PEM: FileLimit =
    FileLimit { bytes_max: 16 << 20, what: "a file of certificates or keys" };
/// Enough for about 200,000 tokens.
pub const TOKENS: FileLimit = FileLimit { bytes_max: 32 << 20, what: "a file of tokens" };
/// The largest map fits in UTF-16 too.
pub const SHARD_MAP: FileLimit = FileLimit { bytes_max: 8 << 20, what: "the file of a shard map" };
/// A manifest has one entry for each cluster.
pub const MANIFEST: FileLimit = FileLimit { bytes_max: 4 << 20, what: "the manifest of a backup" };
/// A key needs only 32 bytes, but any file can serve as one.
pub const ENCRYPTION_KEY: FileLimit =
    FileLimit { bytes_max: 16 << 20, what: "the key of a new data directory" };

/// The memory for a smaller input is taken for granted.
const ASSURED_BYTES_MIN: u64 = 1 << 20;
/// The sizes of the copies that decoding, parsing and sending an input make at once, as multiples of its own.
const COPIES: [usize; 4] = [1, 1, 1, 2];

/// How much of an input was read so far.
#[derive(Clone, Copy, Debug, Default)]
pub struct Size {
    /// All bytes.
    pub bytes: u64,
    /// The bytes that may begin an escape.
    pub backslashes: u64,
}

/// Decides how large an input may be.
pub trait Limit {
    /// The error names the limit.
    fn check(&self, size: Size) -> Result<(), String>;
}

/// A fixed limit.
#[derive(Clone, Copy, Debug)]
pub struct FileLimit {
    /// The largest size that is accepted.
    pub bytes_max: u64,
    /// The kind of input, for the message.
    pub what: &'static str,
}

impl Limit for FileLimit {
    fn check(&self, size: Size) -> Result<(), String> {
        if size.bytes <= self.bytes_max {
            return Ok(());
        }
        let (bytes_max, what) = (format_size(self.bytes_max), self.what);
        Err(format!("it is larger than {bytes_max}, the limit for {what}; is it the right file?"))
    }
}

/// Reads to the end, or up to the first chunk that exceeds the limit.
pub fn read_bytes(input: impl Read, limit: &dyn Limit) -> io::Result<Vec<u8>> {
    let mut buffer = Buffer::new(limit);
    buffer.read_until(&mut BufReader::new(input), &const { Stops::new(b"") })?;
    Ok(buffer.take())
}

/// A set of bytes.
pub struct Stops([bool; 256]);

impl Stops {
    /// The set of these bytes.
    pub const fn new(mut bytes: &[u8]) -> Stops {
        let mut set = [false; 256];
        while let [byte, rest @ ..] = bytes {
            (set[*byte as usize], bytes) = (true, rest);
        }
        Stops(set)
    }

    /// The set of all other bytes.
    pub const fn inverted(mut self) -> Stops {
        let mut byte = 0;
        while byte < self.0.len() {
            (self.0[byte], byte) = (!self.0[byte], byte + 1);
        }
        self
    }
}

/// Collects one record, in one or more pieces that share its limit.
pub struct Buffer<'a> {
    limit: &'a dyn Limit,
    piece: Vec<u8>,
    /// Of the record, including the pieces that were taken.
    size: Size,
    /// There was memory for a record of this size, and for its copies.
    assured_bytes: u64,
}

impl<'a> Buffer<'a> {
    /// An empty record.
    pub fn new(limit: &'a dyn Limit) -> Buffer<'a> {
        Buffer { limit, piece: Vec::new(), size: Size::default(), assured_bytes: ASSURED_BYTES_MIN }
    }

    /// Adds the bytes before the next stop, which it returns and leaves in the input. `None` at the end.
    pub fn read_until(&mut self, input: &mut dyn BufRead, stops: &Stops) -> io::Result<Option<u8>> {
        loop {
            let chunk = match input.fill_buf() {
                Ok([]) => return Ok(None),
                Err(error) if error.kind() == io::ErrorKind::Interrupted => continue,
                result => result?,
            };
            let length =
                chunk.iter().position(|it| stops.0[usize::from(*it)]).unwrap_or(chunk.len());
            let stop = chunk.get(length).copied();
            self.push(&chunk[..length])?;
            input.consume(length);
            if stop.is_some() {
                return Ok(stop);
            }
        }
    }

    /// Adds the next byte if it is one of `wanted`, and returns whether it was.
    pub fn read_if(&mut self, input: &mut dyn BufRead, wanted: &[u8]) -> io::Result<bool> {
        let Some(&byte) = input.fill_buf()?.first().filter(|it| wanted.contains(it)) else {
            return Ok(false);
        };
        input.consume(1);
        self.push(&[byte]).map(|()| true)
    }

    /// Hands out what was added since the last call. It still counts towards the limit.
    pub fn take(&mut self) -> Vec<u8> {
        std::mem::take(&mut self.piece)
    }

    /// Begins the next record.
    pub fn restart(&mut self) {
        *self = Buffer::new(self.limit);
    }

    fn push(&mut self, bytes: &[u8]) -> io::Result<()> {
        let bytes_before = self.size.bytes;
        self.size.bytes += bytes.len() as u64;
        self.size.backslashes += bytes.iter().filter(|it| **it == b'\\').count() as u64;
        self.limit.check(self.size).map_err(io::Error::other)?;
        let no_memory = |_| {
            let (mib, advice) = (self.size.bytes.div_ceil(1 << 20), "give the program more memory");
            let why = format!("there is not enough memory for its first {mib}MiB; {advice}");
            io::Error::new(io::ErrorKind::OutOfMemory, why)
        };
        if self.assured_bytes < self.size.bytes {
            self.assured_bytes = self.size.bytes + self.size.bytes / 4;
            let added_bytes = (self.assured_bytes - bytes_before) as usize;
            self.piece.try_reserve_exact(added_bytes).map_err(no_memory)?;
            // A copy aborts the program if it finds no memory. So that is tried now, without touching any.
            // An allocator serves one large block from other memory than several smaller ones.
            let mut copies = COPIES.map(|_| Vec::<u8>::new());
            for (copy, factor) in copies.iter_mut().zip(COPIES) {
                let copy_bytes = (self.assured_bytes as usize).saturating_mul(factor);
                copy.try_reserve_exact(copy_bytes).map_err(no_memory)?;
            }
            black_box(copies);
        }
        self.piece.try_reserve(bytes.len()).map_err(no_memory)?;
        self.piece.extend_from_slice(bytes);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SMALL: FileLimit = FileLimit { bytes_max: 1 << 10, what: "a test" };

    #[test]
    fn an_input_without_an_end_is_read_only_up_to_its_limit() {
        assert_eq!(read_bytes(io::repeat(1).take(1024), &SMALL).unwrap().len(), 1024);
        assert!(read_bytes(io::repeat(1).take(1025), &SMALL).is_err());
        let mut input = io::repeat(1).take(1 << 20);
        let error = read_bytes(&mut input, &SMALL).unwrap_err().to_string();
        assert!(error.contains("larger than 1KiB, the limit for a test"), "{error}");
        assert!((1 << 20) - input.limit() <= 16 << 10);
    }

    #[test]
    fn the_pieces_of_a_record_share_its_limit() {
        let mut buffer = Buffer::new(&SMALL);
        let read = |buffer: &mut Buffer<'_>| {
            let stop = buffer.read_until(&mut &[1; 600][..], &Stops::new(b"\n"));
            stop.map(|_| buffer.take().len()).ok()
        };
        assert_eq!([read(&mut buffer), read(&mut buffer)], [Some(600), None]);
        buffer.restart();
        assert_eq!(read(&mut buffer), Some(600));
    }
}
