//! Builds JSON that contains stored values, and so can be large. Its memory is reserved from the
//! budget for responses before it is used, and stays reserved until the client has read it.

use std::convert::Infallible;
use std::io::{self, Write};
use std::mem;

use futures_util::stream;
use serde::Serialize;
use tokio::sync::OwnedSemaphorePermit;
use warp::Reply;
use warp::http::StatusCode;
use warp::http::header::{CONTENT_LENGTH, CONTENT_TYPE};

use super::reply::{self, Problem, Response};
use super::request::HttpError;
use crate::connection::body::{MemoryBudget, ReservedMemory, SMALL_BODY_BYTES};
use kv_service::request::Outcome;

const CHUNK_BYTES: usize = SMALL_BODY_BYTES as usize;

pub struct JsonBody<'a> {
    budget: &'a MemoryBudget,
    share: Option<OwnedSemaphorePermit>,
    /// The answer to a write may exceed the budget, because the write cannot be taken back.
    answers_write: bool,
    full_chunks: Vec<Vec<u8>>,
    chunk: Vec<u8>,
}

impl JsonBody<'_> {
    pub fn for_read(budget: &MemoryBudget) -> JsonBody<'_> {
        let (full_chunks, chunk) = (Vec::new(), Vec::with_capacity(128));
        JsonBody { budget, share: None, answers_write: false, full_chunks, chunk }
    }

    pub fn for_write(budget: &MemoryBudget) -> JsonBody<'_> {
        JsonBody { answers_write: true, ..JsonBody::for_read(budget) }
    }

    /// Like [`reply::json`], but fails if there is no memory for the response.
    pub fn respond(
        mut self,
        status: StatusCode,
        value: &impl Serialize,
        pretty: bool,
    ) -> Result<Response, HttpError> {
        let written = match pretty {
            true => serde_json::to_writer_pretty(&mut self, value),
            false => serde_json::to_writer(&mut self, value),
        };
        if written.is_err() || self.write_all(b"\n").is_err() {
            return Err(self.no_memory_error());
        }
        if self.full_chunks.is_empty() {
            return Ok(reply::with_content_type(status, &reply::JSON, self.chunk));
        }
        let length = self.full_chunks.len() * CHUNK_BYTES + self.chunk.len();
        let chunks = self.full_chunks.into_iter().chain([self.chunk]).map(Ok::<_, Infallible>);
        let mut response = warp::reply::stream(stream::iter(chunks)).into_response();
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
        let is_reserved = budget.enlarge(&mut self.share, bytes.min(budget.bytes_max)).is_ok();
        let fits = is_reserved && bytes <= budget.bytes_max
            || (is_reserved || self.answers_write) && budget.has_headroom(CHUNK_BYTES as u64);
        if !fits {
            return Err(io::ErrorKind::OutOfMemory.into());
        }
        self.full_chunks.push(mem::replace(&mut self.chunk, Vec::with_capacity(CHUNK_BYTES)));
        Ok(())
    }

    fn no_memory_error(&self) -> HttpError {
        let mut problem = Problem::too_many_responses();
        if self.answers_write {
            problem.status = StatusCode::SERVICE_UNAVAILABLE;
            problem.detail =
                "The write was executed, but there is no memory for its answer.".into();
            (problem.outcome, problem.retry_after) = (Some(Outcome::Unknown), None);
        }
        problem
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
