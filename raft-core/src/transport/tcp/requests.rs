//! Requests and their answers. A connection carries one request at a time, and is then reused. No
//! request is ever sent twice.
//!
//! Each request and each answer is sent as one *record*, whose numbers are little-endian:
//!
//! ```text
//! length: u32 | CRC-32 of the bytes: u32 | bytes
//! ```

#[cfg(test)]
#[path = "../../../tests/wire/records.rs"]
mod wire;

use std::io::{self, Read, Write};
use std::sync::Mutex;
use std::time::{Duration, Instant};

use bytes::Bytes;

use super::Shared;
use super::handshake::{self, DeadlineStream, Purpose};
use super::stream::Stream;
use crate::codec::FRAME_BYTES_MAX;
use crate::membership::MEMBERS_MAX;
use crate::node::lock;
use crate::transport::RequestError;

/// How long a connection is kept for the next request. The longer a connection is idle, the more
/// likely it is to have broken unnoticed. A request on a broken connection would have an unknown
/// outcome.
const IDLE_TIMEOUT: Duration = Duration::from_secs(1);
/// How long the answering side waits for the whole next request, and to write an answer.
const SERVE_TIMEOUT: Duration = Duration::from_secs(300);
/// Up to this many bytes of a record are copied into one buffer with the record's header, so that
/// writing a short record takes only one system call.
const COPIED_BYTES_MAX: usize = 64 << 10;

/// Idle connections for reuse, each with the peer's address and the time when it became idle.
#[derive(Default)]
pub(super) struct IdleConnections(Mutex<Vec<(String, Stream, Instant)>>);

/// Sends a request, and waits for its answer.
pub(super) fn send_request(
    shared: &Shared,
    address: &str,
    request: &[u8],
    timeout: Duration,
) -> Result<Bytes, RequestError> {
    let not_sent = |error: io::Error| RequestError::NotSent(error.to_string());
    let options = &shared.options;
    let mut stream = match shared.idle_connections.take(address) {
        Some(stream) => stream,
        None => handshake::open(
            address,
            Purpose::Requests,
            &options.access,
            timeout.min(options.timeout),
        )
        .map_err(not_sent)?,
    };
    let mut deadline_stream = DeadlineStream::new(&mut stream, timeout);
    // If this fails, the end of the request was not written, so the peer can never process the
    // request.
    write_record(&mut deadline_stream, request).map_err(not_sent)?;
    let answer = read_record(&mut deadline_stream)
        .map_err(|error| RequestError::NoAnswer(error.to_string()))?;
    // Keep the connection unless the transport has been closed meanwhile.
    if shared.node().is_some() {
        shared.idle_connections.put_back(address, stream);
    }
    Ok(answer)
}

/// Answers the requests on an accepted connection until it ends.
pub(super) fn serve_requests(shared: &Shared, stream: &mut Stream) -> io::Result<()> {
    loop {
        let request = read_record(&mut DeadlineStream::new(stream, SERVE_TIMEOUT))?;
        let Some(node) = shared.node() else { return Ok(()) };
        let answer = node.answer(request);
        drop(node);
        write_record(&mut DeadlineStream::new(stream, SERVE_TIMEOUT), &answer)?;
    }
}

impl IdleConnections {
    /// A connection to this address that is still open, as far as this machine knows.
    fn take(&self, address: &str) -> Option<Stream> {
        let mut idle = lock(&self.0);
        idle.retain(|(_, _, since)| since.elapsed() < IDLE_TIMEOUT);
        let index = idle.iter().position(|(to, _, _)| to == address)?;
        let (_, stream, _) = idle.swap_remove(index);
        drop(idle);
        stream.socket.set_nonblocking(true).ok()?;
        let is_open =
            stream.socket.peek(&mut [0]).is_err_and(|it| it.kind() == io::ErrorKind::WouldBlock);
        stream.socket.set_nonblocking(false).ok()?;
        (is_open && !raft_kv_names::has_moved(address, stream.socket.peer_addr().ok()?))
            .then_some(stream)
    }

    fn put_back(&self, address: &str, stream: Stream) {
        let mut idle = lock(&self.0);
        if idle.len() < MEMBERS_MAX {
            idle.push((address.to_owned(), stream, Instant::now()));
        }
    }

    pub(super) fn clear(&self) {
        lock(&self.0).clear();
    }
}

fn write_record(writer: &mut impl Write, bytes: &[u8]) -> io::Result<()> {
    let len = check_len(bytes.len())?;
    let (first, rest) = bytes.split_at(bytes.len().min(COPIED_BYTES_MAX));
    writer
        .write_all(&[&len.to_le_bytes(), &crc32fast::hash(bytes).to_le_bytes(), first].concat())?;
    writer.write_all(rest)?;
    writer.flush()
}

fn read_record(reader: &mut impl Read) -> io::Result<Bytes> {
    let mut header = [[0; 4]; 2];
    reader.read_exact(header.as_flattened_mut())?;
    let [len, crc] = header.map(u32::from_le_bytes);
    check_len(len as usize)?;
    // Do not trust `len` for the allocation: grow the buffer as bytes arrive.
    let mut bytes = Vec::with_capacity(COPIED_BYTES_MAX.min(len as usize));
    if reader.take(len.into()).read_to_end(&mut bytes)? < len as usize {
        return Err(io::ErrorKind::UnexpectedEof.into());
    }
    match crc32fast::hash(&bytes) == crc {
        true => Ok(bytes.into()),
        false => Err(io::Error::new(io::ErrorKind::InvalidData, "a record with a wrong checksum")),
    }
}

fn check_len(len: usize) -> io::Result<u32> {
    let too_long =
        || io::Error::new(io::ErrorKind::InvalidData, format!("a record is too long: {len} bytes"));
    u32::try_from(len).ok().filter(|_| len <= FRAME_BYTES_MAX).ok_or_else(too_long)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_changed_or_incomplete_record_is_refused() {
        let mut record = Vec::new();
        write_record(&mut record, b"request").unwrap();
        assert_eq!(read_record(&mut &record[..]).unwrap(), "request");
        for offset in 0..record.len() {
            assert!(read_record(&mut &record[..offset]).is_err(), "cut at {offset}");
            let mut changed = record.clone();
            changed[offset] ^= 0x81;
            assert!(read_record(&mut &changed[..]).is_err(), "changed at {offset}");
        }
    }
}
