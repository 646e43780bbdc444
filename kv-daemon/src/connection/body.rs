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

/// Bodies up to this size do not count against the `Budget`, because the limit on the number of
/// connections already bounds their total size.
pub const SMALL_BODY_BYTES: u64 = 64 << 10;
/// The budget is counted in units of this many bytes.
const UNIT_BYTES: u64 = 4 << 10;
/// The minimum average speed of an upload: 16 KiB/s. It applies after a grace period of
/// `HttpLimits::body_timeout`.
const BYTES_PER_SECOND_MIN: u64 = 16 << 10;

/// After reading this many bytes, the task yields, so that the thread can serve its other
/// connections. These may include connections to other nodes.
const BYTES_PER_YIELD: usize = 1 << 20;

pub type BodyStream<'a> = dyn Stream<Item = Result<Bytes, warp::Error>> + Send + 'a;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum BodyFault {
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
pub struct Budget {
    units: Arc<Semaphore>,
    pub(super) bytes_max: u64,
}

/// A body and its share of the budget, which is released when this is dropped. Only bytes that have
/// arrived count, so a slow client cannot keep others out by announcing a large body.
#[derive(Debug)]
pub struct Body {
    pub bytes: Bytes,
    /// How long the body took to arrive after the headers.
    pub took: Duration,
    _share: Option<OwnedSemaphorePermit>,
}

/// A response's share of the budget. It is released when all clones are dropped. This is `Clone`
/// because the extensions of a response must be `Clone`.
#[derive(Clone, Debug)]
pub struct ReservedMemory {
    _share: Arc<OwnedSemaphorePermit>,
}

impl Budget {
    pub fn new(bytes_max: u64) -> Budget {
        let units = usize::try_from(bytes_max / UNIT_BYTES).unwrap_or(Semaphore::MAX_PERMITS);
        let units = units.min(Semaphore::MAX_PERMITS);
        Budget { units: Arc::new(Semaphore::new(units)), bytes_max: units as u64 * UNIT_BYTES }
    }

    /// Reserves a share of the budget for a response of this size; `None` if the response is small.
    /// A response larger than the budget takes the whole budget instead of failing, because the
    /// value in the response might have been stored when the budget was larger.
    pub fn reserve(&self, bytes: u64) -> Result<Option<ReservedMemory>, BodyFault> {
        let mut share = None;
        self.enlarge(&mut share, bytes.min(self.bytes_max))?;
        Ok(share.map(|share| ReservedMemory { _share: Arc::new(share) }))
    }

    /// Grows or shrinks `share` so that it just covers `bytes`.
    pub(super) fn resize(
        &self,
        share: &mut Option<OwnedSemaphorePermit>,
        bytes: u64,
    ) -> Result<(), BodyFault> {
        if let Some(share) = share {
            let needed = usize::try_from(bytes.div_ceil(UNIT_BYTES)).unwrap_or(usize::MAX);
            drop(share.split(share.num_permits().saturating_sub(needed)));
        }
        self.enlarge(share, bytes)
    }

    /// Enlarges `share` until it is enough for a body of `bytes`.
    fn enlarge(
        &self,
        share: &mut Option<OwnedSemaphorePermit>,
        bytes: u64,
    ) -> Result<(), BodyFault> {
        if bytes <= SMALL_BODY_BYTES {
            return Ok(());
        }
        let held_units = share.as_ref().map_or(0, OwnedSemaphorePermit::num_permits) as u64;
        let missing_units = bytes.div_ceil(UNIT_BYTES).saturating_sub(held_units);
        if missing_units == 0 {
            return Ok(());
        }
        let missing_units = u32::try_from(missing_units).map_err(|_| BodyFault::Busy)?;
        let more = Arc::clone(&self.units).try_acquire_many_owned(missing_units);
        let more = more.map_err(|_| BodyFault::Busy)?;
        match share {
            Some(share) => share.merge(more),
            None => *share = Some(more),
        }
        Ok(())
    }
}

/// Wraps `bytes` so that `share`, a memory reservation, is held until they are sent or dropped.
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
/// A body that arrived together with the headers is returned as a slice of the connection's read
/// buffer, so a caller that keeps it must copy it. Any other body is collected in a separate
/// buffer. A `content-length` above the limit is refused before anything is read, so that a client
/// that sent `Expect: 100-continue` does not send the body.
pub async fn read(
    mut stream: Pin<&mut BodyStream<'_>>,
    headers: &HeaderMap,
    bytes_max: u64,
    timeout: Duration,
    budget: &Budget,
) -> Result<Body, BodyFault> {
    let declared_length = headers
        .get(CONTENT_LENGTH)
        .and_then(|value| value.to_str().ok())
        .and_then(|value| value.parse::<u64>().ok());
    if declared_length.is_some_and(|declared_length| bytes_max < declared_length) {
        return Err(BodyFault::TooLarge { bytes_max });
    }
    let mut share = None;
    let first = stream.next().now_or_never();
    if let Some(Some(Ok(whole))) = &first
        && declared_length == Some(whole.len() as u64)
    {
        budget.enlarge(&mut share, whole.len() as u64)?;
        return Ok(Body { bytes: whole.clone(), took: Duration::ZERO, _share: share });
    }
    // The slow path is rare, so it is boxed to keep the future of each request small.
    Box::pin(collect(stream, first, declared_length, bytes_max, timeout, budget)).await
}

/// Reads a body that did not arrive together with the headers, chunk by chunk. `first` is the
/// result of the first poll of `stream`; `None` if the stream was not ready. `declared_length` is
/// the `content-length`.
async fn collect(
    mut stream: Pin<&mut BodyStream<'_>>,
    first: Option<Option<Result<Bytes, warp::Error>>>,
    declared_length: Option<u64>,
    bytes_max: u64,
    timeout: Duration,
    budget: &Budget,
) -> Result<Body, BodyFault> {
    let started = Instant::now();
    let (mut share, mut bytes_since_yield) = (None, 0);
    let mut collected = Vec::new();
    if let Some(declared_length) = declared_length {
        // This uses no physical memory yet: the OS adds pages when they are first written.
        let declared_length = usize::try_from(declared_length).map_err(|_| BodyFault::Busy)?;
        collected.try_reserve_exact(declared_length).map_err(|_| BodyFault::Busy)?;
    }
    let mut next = match first {
        Some(chunk) => chunk,
        None => next_chunk(&mut stream, timeout).await?,
    };
    while let Some(chunk) = next {
        let chunk = chunk.map_err(|_| BodyFault::Broken)?;
        let length = (collected.len() + chunk.len()) as u64;
        if bytes_max < length {
            return Err(BodyFault::TooLarge { bytes_max });
        }
        if time_allowed(length, timeout) < started.elapsed() {
            return Err(BodyFault::TooSlow);
        }
        budget.enlarge(&mut share, length)?;
        collected.try_reserve(chunk.len()).map_err(|_| BodyFault::Busy)?;
        collected.extend_from_slice(&chunk);
        bytes_since_yield += chunk.len();
        if BYTES_PER_YIELD < bytes_since_yield {
            bytes_since_yield = 0;
            tokio::task::yield_now().await;
        }
        next = next_chunk(&mut stream, timeout).await?;
    }
    Ok(Body { bytes: Bytes::from(collected), took: started.elapsed(), _share: share })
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
) -> Result<Option<Result<Bytes, warp::Error>>, BodyFault> {
    // A timer is only needed for a chunk that has not arrived yet.
    match stream.next().now_or_never() {
        Some(chunk) => Ok(chunk),
        None => time::timeout(timeout, stream.next()).await.map_err(|_| BodyFault::TooSlow),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_budget_is_shared_and_released() {
        let budget = Budget::new(1 << 20);
        let mut a = None;
        assert_eq!(budget.enlarge(&mut a, SMALL_BODY_BYTES), Ok(()));
        assert!(a.is_none(), "small bodies do not count");
        assert_eq!(budget.enlarge(&mut a, 512 << 10), Ok(()));
        assert_eq!(budget.enlarge(&mut a, 768 << 10), Ok(()));
        let mut b = None;
        assert_eq!(budget.enlarge(&mut b, 512 << 10), Err(BodyFault::Busy));
        drop(a);
        assert_eq!(budget.enlarge(&mut b, 1 << 20), Ok(()));
    }

    /// A `content-length` too large to allocate must give an error instead of aborting the process.
    #[test]
    fn a_body_for_which_there_is_no_memory_is_refused() {
        let headers = HeaderMap::from_iter([(CONTENT_LENGTH, i64::MAX.into())]);
        let stream = std::pin::pin!(futures_util::stream::pending());
        let budget = Budget::new(u64::MAX);
        let body = read(stream, &headers, u64::MAX, Duration::ZERO, &budget).now_or_never();
        assert_eq!(body.expect("no waiting for the body").unwrap_err(), BodyFault::Busy);
    }
}
