//! Builds JSON that contains stored values, and so can be large. Its memory is reserved from the
//! budget for responses before it is used, and stays reserved until the client has read it. Large
//! values are not part of that memory, but are added while it is sent.

use std::convert::Infallible;
use std::io::{self, Write};
use std::mem;

use futures_util::stream;
use kv_api::json::ValueEncoding;
use kv_service::rights::Principal;
use serde::Serialize;
use warp::Reply;
use warp::http::StatusCode;
use warp::http::header::{CONTENT_LENGTH, CONTENT_TYPE};

use super::reply::{self, Problem, Response};
use super::request::HttpError;
use crate::connection::body::{MemoryBudget, ReservedMemory, SMALL_BODY_BYTES};
use crate::connection::pool::Share;
use crate::front::large_values::{Form, LargeValues};
use crate::front::shared::unreadable;

const CHUNK_BYTES: usize = SMALL_BODY_BYTES as usize;

pub struct JsonBody<'a> {
    budget: &'a MemoryBudget,
    user: &'a Principal,
    share: Option<Share>,
    is_write: bool,
    full_chunks: Vec<Vec<u8>>,
    chunk: Vec<u8>,
}

impl<'a> JsonBody<'a> {
    pub fn new(budget: &'a MemoryBudget, user: &'a Principal, is_write: bool) -> JsonBody<'a> {
        let (full_chunks, chunk) = (Vec::new(), Vec::with_capacity(128));
        JsonBody { budget, user, share: None, is_write, full_chunks, chunk }
    }

    /// Like [`reply::json`], but fails if there is no memory for the response.
    pub fn respond(
        mut self,
        status: StatusCode,
        value: &impl Serialize,
        large_values: LargeValues,
        pretty: bool,
    ) -> Result<Response, HttpError> {
        let written = match pretty {
            true => serde_json::to_writer_pretty(&mut self, value),
            false => serde_json::to_writer(&mut self, value),
        };
        if written.is_err() || self.write_all(b"\n").is_err() {
            return Err(Problem::no_memory_for_response(self.is_write));
        }
        if self.full_chunks.is_empty() && large_values.is_empty() {
            return Ok(reply::with_content_type(status, &reply::JSON, self.chunk));
        }
        self.full_chunks.push(self.chunk);
        let (length, mut response) = if large_values.is_empty() {
            let length = self.full_chunks.iter().map(Vec::len).sum();
            let chunks = self.full_chunks.into_iter().map(Ok::<_, Infallible>);
            (length, warp::reply::stream(stream::iter(chunks)).into_response())
        } else {
            let pieces = large_values.insert_into(self.full_chunks.concat().into());
            let length = pieces.length();
            let pieces = stream::try_unfold(pieces, |mut pieces| async move {
                let piece = pieces.next().await.map_err(|it| unreadable("a response", &it))?;
                io::Result::Ok(piece.map(|piece| (piece, pieces)))
            });
            (length, warp::reply::stream(pieces).into_response())
        };
        *response.status_mut() = status;
        response.headers_mut().insert(CONTENT_TYPE, reply::JSON.clone());
        response.headers_mut().insert(CONTENT_LENGTH, length.into());
        if let Some(share) = self.share {
            response.extensions_mut().insert(ReservedMemory::from(share));
        }
        Ok(response)
    }

    #[cold]
    fn begin_chunk(&mut self) -> io::Result<()> {
        let (budget, bytes) = (self.budget, ((self.full_chunks.len() + 2) * CHUNK_BYTES) as u64);
        let charge = bytes.min(budget.charge_bytes_max());
        let fits = budget.enlarge(self.user, &mut self.share, charge).is_ok()
            && (charge == bytes || budget.has_headroom(CHUNK_BYTES as u64));
        if !(fits || self.is_write && budget.has_plenty(CHUNK_BYTES as u64)) {
            return Err(io::ErrorKind::OutOfMemory.into());
        }
        self.full_chunks.push(mem::replace(&mut self.chunk, Vec::with_capacity(CHUNK_BYTES)));
        Ok(())
    }
}

impl Write for JsonBody<'_> {
    #[inline]
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        if self.chunk.len() == CHUNK_BYTES {
            self.begin_chunk()?;
        }
        let count = bytes.len().min(CHUNK_BYTES - self.chunk.len());
        self.chunk.extend_from_slice(&bytes[..count]);
        Ok(count)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// How JSON with this encoding has its values.
pub fn form_of(encoding: ValueEncoding) -> Form {
    match encoding {
        ValueEncoding::Text => Form::Text,
        ValueEncoding::Base64 => Form::Base64,
    }
}

/// The length of `value` as JSON, for a stream that has to reserve memory before it encodes.
pub fn json_length(value: &impl Serialize) -> usize {
    struct Counter(usize);
    impl Write for Counter {
        fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
            self.0 += bytes.len();
            Ok(bytes.len())
        }

        fn flush(&mut self) -> io::Result<()> {
            Ok(())
        }
    }
    let mut counter = Counter(0);
    serde_json::to_writer(&mut counter, value).expect("counting cannot fail");
    counter.0
}
