//! Reads the body of a request, enforcing a maximum size, a minimum speed, and a limit on the total
//! size of all large bodies in memory. The size is also checked while reading, because a client may
//! send a body without a `content-length`.

use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use bytes::{Buf, Bytes};
use futures_util::{FutureExt, Stream, StreamExt};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::{self, Instant};
use warp::http::HeaderMap;
use warp::http::header::CONTENT_LENGTH;

/// Bodies up to this size do not count against the `MemoryBudget`, because the limit on the number
/// of connections already bounds their total size.
pub const SMALL_BODY_BYTES: u64 = 64 << 10;
/// The budget is counted in units of this many bytes.
const UNIT_BYTES: u64 = 4 << 10;
/// The minimum average speed of an upload: 16 KiB/s. It applies after a grace period of
/// `HttpLimits::body_timeout`.
const BYTES_PER_SECOND_MIN: u64 = 16 << 10;

/// After reading this many bytes, the task yields, so that the thread can serve its other
/// connections, which may include connections to other nodes.
const BYTES_PER_YIELD: usize = 1 << 20;

pub type BodyStream<'a> = dyn Stream<Item = Result<Bytes, warp::Error>> + Send + 'a;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum BodyError {
    TooLarge {
        bytes_max: u64,
    },
    /// The client paused for too long, or sent too slowly on average.
    TooSlow,
    /// All large bodies together have reached their limit, or there is no memory for this one.
    Busy,
    /// The client closed the connection, or sent an invalid chunk.
    Broken,
}

/// The limit on the total size of all large bodies in memory. Clones share it.
#[derive(Clone, Debug)]
pub struct MemoryBudget {
    free_units: Arc<Semaphore>,
    pub(super) bytes_max: u64,
}

/// A request body and its share of the budget. Dropping the `Body` releases the share. Only bytes
/// that have arrived count, so a slow client cannot use up the budget by announcing a large body.
#[derive(Debug)]
pub struct Body {
    pub bytes: Bytes,
    /// How long the body took to arrive after the headers.
    pub upload_time: Duration,
    _share: Option<OwnedSemaphorePermit>,
}

/// A response's share of the budget. The share is released when all clones are dropped. The type is
/// `Clone` because it is stored in the response's `http::Extensions`, which require that.
#[derive(Clone, Debug)]
pub struct ReservedMemory {
    _share: Arc<OwnedSemaphorePermit>,
}

impl MemoryBudget {
    pub fn new(bytes_max: u64) -> MemoryBudget {
        let units = usize::try_from(bytes_max / UNIT_BYTES).unwrap_or(Semaphore::MAX_PERMITS);
        let units = units.min(Semaphore::MAX_PERMITS);
        MemoryBudget {
            free_units: Arc::new(Semaphore::new(units)),
            bytes_max: units as u64 * UNIT_BYTES,
        }
    }

    /// Reserves a share of the budget for a response of this size; `None` if the response is small.
    /// A response larger than the budget takes the whole budget instead of failing. Otherwise a
    /// value that was stored while the budget was larger could never be read again.
    pub fn reserve(&self, bytes: u64) -> Result<Option<ReservedMemory>, BodyError> {
        let mut share = None;
        self.enlarge(&mut share, bytes.min(self.bytes_max))?;
        Ok(share.map(|share| ReservedMemory { _share: Arc::new(share) }))
    }

    /// Grows or shrinks `share` so that it just covers `bytes`.
    pub(super) fn resize(
        &self,
        share: &mut Option<OwnedSemaphorePermit>,
        bytes: u64,
    ) -> Result<(), BodyError> {
        if let Some(share) = share {
            let needed_units = usize::try_from(bytes.div_ceil(UNIT_BYTES)).unwrap_or(usize::MAX);
            drop(share.split(share.num_permits().saturating_sub(needed_units)));
        }
        self.enlarge(share, bytes)
    }

    /// Enlarges `share` until it is enough for a body of `bytes`.
    fn enlarge(
        &self,
        share: &mut Option<OwnedSemaphorePermit>,
        bytes: u64,
    ) -> Result<(), BodyError> {
        if bytes <= SMALL_BODY_BYTES {
            return Ok(());
        }
        let held_units = share.as_ref().map_or(0, OwnedSemaphorePermit::num_permits) as u64;
        let missing_units = bytes.div_ceil(UNIT_BYTES).saturating_sub(held_units);
        if missing_units == 0 {
            return Ok(());
        }
        let missing_units = u32::try_from(missing_units).map_err(|_| BodyError::Busy)?;
        let extra_share = Arc::clone(&self.free_units).try_acquire_many_owned(missing_units);
        let extra_share = extra_share.map_err(|_| BodyError::Busy)?;
        match share {
            Some(share) => share.merge(extra_share),
            None => *share = Some(extra_share),
        }
        Ok(())
    }
}

/// Wraps `bytes` so that the memory reservation `share` lasts until the bytes are sent or dropped.
pub fn with_reservation(bytes: Bytes, share: impl Send + 'static) -> Bytes {
    struct ReservedBytes<S> {
        bytes: Bytes,
        _share: S,
    }
    impl<S> AsRef<[u8]> for ReservedBytes<S> {
        fn as_ref(&self) -> &[u8] {
            &self.bytes
        }
    }
    Bytes::from_owner(ReservedBytes { bytes, _share: share })
}

/// Converts a chunk of a body to `Bytes` without copying.
pub fn into_bytes(mut chunk: impl Buf) -> Bytes {
    chunk.copy_to_bytes(chunk.remaining())
}

/// Reads a whole body of at most `bytes_max` bytes. `timeout` limits each pause between two chunks.
///
/// A caller that keeps the body for long must copy it. A body that arrived together with the
/// headers is a slice of the connection's read buffer, and would keep that whole buffer in memory.
///
/// If the `content-length` is above the limit, this function fails before it reads anything. A
/// client that waits for permission (`Expect: 100-continue`) then never sends the body.
pub async fn read(
    mut stream: Pin<&mut BodyStream<'_>>,
    headers: &HeaderMap,
    bytes_max: u64,
    timeout: Duration,
    budget: &MemoryBudget,
) -> Result<Body, BodyError> {
    let declared_length = headers
        .get(CONTENT_LENGTH)
        .and_then(|value| value.to_str().ok())
        .and_then(|value| value.parse::<u64>().ok());
    if declared_length.is_some_and(|declared_length| bytes_max < declared_length) {
        return Err(BodyError::TooLarge { bytes_max });
    }
    let mut share = None;
    let first_poll = stream.next().now_or_never();
    if let Some(Some(Ok(first_chunk))) = &first_poll
        && declared_length == Some(first_chunk.len() as u64)
    {
        budget.enlarge(&mut share, first_chunk.len() as u64)?;
        return Ok(Body { bytes: first_chunk.clone(), upload_time: Duration::ZERO, _share: share });
    }
    // Few requests need `read_chunks`. Boxing its future keeps the future of every request small.
    Box::pin(read_chunks(stream, first_poll, declared_length, bytes_max, timeout, budget)).await
}

/// Reads a body that did not arrive together with the headers, chunk by chunk. `first_poll` is the
/// result of the first poll of `stream`; `None` if the stream was not ready. `declared_length` is
/// the `content-length`.
async fn read_chunks(
    mut stream: Pin<&mut BodyStream<'_>>,
    first_poll: Option<Option<Result<Bytes, warp::Error>>>,
    declared_length: Option<u64>,
    bytes_max: u64,
    timeout: Duration,
    budget: &MemoryBudget,
) -> Result<Body, BodyError> {
    let started_at = Instant::now();
    let (mut share, mut bytes_since_yield) = (None, 0);
    let mut buffer = Vec::new();
    if let Some(declared_length) = declared_length {
        // This uses no physical memory yet: the OS adds pages when they are first written.
        let declared_length = usize::try_from(declared_length).map_err(|_| BodyError::Busy)?;
        buffer.try_reserve_exact(declared_length).map_err(|_| BodyError::Busy)?;
    }
    let mut next = match first_poll {
        Some(chunk) => chunk,
        None => next_chunk(&mut stream, timeout).await?,
    };
    while let Some(chunk) = next {
        let chunk = chunk.map_err(|_| BodyError::Broken)?;
        let received_bytes = (buffer.len() + chunk.len()) as u64;
        if bytes_max < received_bytes {
            return Err(BodyError::TooLarge { bytes_max });
        }
        if time_allowed(received_bytes, timeout) < started_at.elapsed() {
            return Err(BodyError::TooSlow);
        }
        budget.enlarge(&mut share, received_bytes)?;
        buffer.try_reserve(chunk.len()).map_err(|_| BodyError::Busy)?;
        buffer.extend_from_slice(&chunk);
        bytes_since_yield += chunk.len();
        if BYTES_PER_YIELD < bytes_since_yield {
            bytes_since_yield = 0;
            tokio::task::yield_now().await;
        }
        next = next_chunk(&mut stream, timeout).await?;
    }
    Ok(Body { bytes: Bytes::from(buffer), upload_time: started_at.elapsed(), _share: share })
}

/// How long `bytes` bytes of a body may take to arrive: a grace period of `timeout`, plus the time
/// they need at the minimum speed.
pub fn time_allowed(bytes: u64, timeout: Duration) -> Duration {
    timeout + Duration::from_millis(bytes * 1000 / BYTES_PER_SECOND_MIN)
}

/// Waits for the next chunk; `None` at the end of the body.
async fn next_chunk(
    stream: &mut Pin<&mut BodyStream<'_>>,
    timeout: Duration,
) -> Result<Option<Result<Bytes, warp::Error>>, BodyError> {
    // A timer is only needed for a chunk that has not arrived yet.
    match stream.next().now_or_never() {
        Some(chunk) => Ok(chunk),
        None => time::timeout(timeout, stream.next()).await.map_err(|_| BodyError::TooSlow),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_budget_is_shared_and_released() {
        let budget = MemoryBudget::new(1 << 20);
        let mut first_share = None;
        assert_eq!(budget.enlarge(&mut first_share, SMALL_BODY_BYTES), Ok(()));
        assert!(first_share.is_none(), "small bodies do not count");
        assert_eq!(budget.enlarge(&mut first_share, 512 << 10), Ok(()));
        assert_eq!(budget.enlarge(&mut first_share, 768 << 10), Ok(()));
        let mut second_share = None;
        assert_eq!(budget.enlarge(&mut second_share, 512 << 10), Err(BodyError::Busy));
        drop(first_share);
        assert_eq!(budget.enlarge(&mut second_share, 1 << 20), Ok(()));
    }

    /// A `content-length` too large to allocate must give an error instead of aborting the process.
    #[test]
    fn a_body_for_which_there_is_no_memory_is_refused() {
        let headers = HeaderMap::from_iter([(CONTENT_LENGTH, i64::MAX.into())]);
        let stream = std::pin::pin!(futures_util::stream::pending());
        let budget = MemoryBudget::new(u64::MAX);
        let body = read(stream, &headers, u64::MAX, Duration::ZERO, &budget).now_or_never();
        assert_eq!(body.expect("no waiting for the body").unwrap_err(), BodyError::Busy);
    }
}
