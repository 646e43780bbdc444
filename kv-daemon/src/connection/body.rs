//! Reads the body of a request, enforcing a maximum size, a minimum speed, and a limit on the total
//! size of all large bodies in memory. The size is also checked while reading, because a client may
//! send a body without a `content-length`.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Poll, ready};
use std::time::Duration;

use bytes::{Buf, Bytes};
use futures_util::{FutureExt, Stream, StreamExt};
use kv_service::rights::Principal;
use kv_service::shared_limit::SharedLimit;
use tokio::sync::{Notify, OwnedSemaphorePermit, Semaphore};
use tokio::time::{self, Instant};
use warp::http::HeaderMap;
use warp::http::header::CONTENT_LENGTH;

use super::pool::{Pool, Pools, Share};
use crate::config::memory::{self, Shares};

/// Bodies up to this size do not count against the `MemoryBudget`, because the limit on the number
/// of connections already bounds their total size. Uploads do count while memory is tight.
pub const SMALL_BODY_BYTES: u64 = 64 << 10;
/// The budget is counted in units of this many bytes.
const UNIT_BYTES: u64 = 4 << 10;
/// The minimum average speed of an upload: 16 KiB/s. It applies after a grace period of
/// `HttpLimits::body_timeout`.
const BYTES_PER_SECOND_MIN: u64 = 16 << 10;

/// After reading this many bytes, the task yields, so that the thread can serve its other
/// connections, which may include connections to other nodes.
const BYTES_PER_YIELD: usize = 1 << 20;

/// While a value is written, it is in the request, in the log, and in the buffer for the disk.
const COPIES_PER_UPLOAD: u64 = 3;

/// One upload may wait for each 256 KiB of the budget.
const UNITS_PER_WAITING_UPLOAD: usize = 64;
/// How often an upload that waits for memory tries again.
const RETRY_INTERVAL: Duration = Duration::from_millis(10);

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
    units: Arc<Pool>,
    pub bytes_max: u64,
    /// The part that those who hold much must leave free.
    spare_bytes: u64,
    /// With these, the budget is exceeded only as far as the process has memory.
    shares: Option<Shares>,
    /// If set, uploads wait for memory. The one with this permit continues beyond the budget. So one
    /// always finishes, even if it is larger than the budget, or the others hold all of it.
    overdraft: Option<Arc<Semaphore>>,
    /// Each upload that waits holds a permit, because the buffers of its connection are full.
    waiting_uploads: Arc<Semaphore>,
}

/// A request body and its share of the budget. Dropping the `Body` releases the share. Only bytes
/// that have arrived count, so a slow client cannot use up the budget by announcing a large body.
#[derive(Debug, Default)]
pub struct Body {
    pub bytes: Bytes,
    /// How long the body took to arrive after the headers.
    pub upload_time: Duration,
    _share: UploadShare,
}

#[derive(Debug, Default)]
struct UploadShare {
    units: Option<Share>,
    /// Boxed, because it is rare, and the future of each write contains a `Body`.
    overdraft: Option<Box<OwnedSemaphorePermit>>,
}

/// An extension of a response: a notification closes the connection, which frees the response.
#[derive(Clone, Debug, Default)]
pub struct Cancellation(pub Arc<Notify>);

/// A response's share of the budget. The share is released when all clones are dropped. The type is
/// `Clone` because it is stored in the response's `http::Extensions`, which require that.
#[derive(Clone, Debug)]
pub struct ReservedMemory {
    _share: Arc<Share>,
}

impl From<Share> for ReservedMemory {
    fn from(share: Share) -> ReservedMemory {
        ReservedMemory { _share: Arc::new(share) }
    }
}

impl MemoryBudget {
    pub fn new(pools: &Pools, name: &'static str, bytes_max: u64) -> MemoryBudget {
        let units = usize::try_from(bytes_max / UNIT_BYTES).unwrap_or(Semaphore::MAX_PERMITS);
        let units = units.min(Semaphore::MAX_PERMITS);
        MemoryBudget {
            units: pools.add(name, SharedLimit { common: units as u64, reserve: units as u64 / 4 }),
            bytes_max: units as u64 * UNIT_BYTES,
            spare_bytes: 0,
            shares: None,
            overdraft: None,
            waiting_uploads: Arc::new(Semaphore::new(units / UNITS_PER_WAITING_UPLOAD)),
        }
    }

    /// A budget of `share_bytes`, unless the configured `bytes_max` is lower.
    pub fn for_share(
        pools: &Pools,
        name: &'static str,
        shares: Shares,
        share_bytes: u64,
        bytes_max: u64,
    ) -> MemoryBudget {
        MemoryBudget {
            shares: Some(shares),
            overdraft: (share_bytes < bytes_max).then(|| Arc::new(Semaphore::new(1))),
            ..MemoryBudget::new(pools, name, share_bytes.min(bytes_max))
        }
    }

    /// Keeps a quarter of the budget for those who hold at most a sixteenth of it, so that no
    /// response and no connection can take all of it.
    pub fn with_spare(self) -> MemoryBudget {
        MemoryBudget { spare_bytes: self.bytes_max / UNIT_BYTES / 4 * UNIT_BYTES, ..self }
    }

    /// The most that one response counts. Two that are larger do not fit together.
    pub fn charge_bytes_max(&self) -> u64 {
        self.bytes_max - 2 * self.spare_bytes
    }

    pub fn used_bytes(&self) -> u64 {
        self.units.used() * UNIT_BYTES
    }

    /// Whether the process has room for `bytes` that the budget does not cover.
    pub fn has_headroom(&self, bytes: u64) -> bool {
        self.shares.as_ref().is_none_or(|shares| memory::has_headroom(shares, bytes))
    }

    /// Whether the answer to a write may take `bytes` beyond the budget. The write cannot be taken
    /// back, so its answer gets what the other shares leave unused.
    pub fn has_plenty(&self, bytes: u64) -> bool {
        self.shares.as_ref().is_some_and(|shares| memory::has_plenty(shares, bytes))
    }

    /// How much of the budget a response of this size takes. One that is too large counts less than
    /// its size, or else a large value could never be read.
    pub(super) fn charge_for(&self, bytes: u64) -> Result<u64, BodyError> {
        let fits = bytes <= self.charge_bytes_max() || self.has_headroom(bytes);
        if fits { Ok(bytes.min(self.charge_bytes_max())) } else { Err(BodyError::Busy) }
    }

    /// Enlarges the share of an upload that has `bytes` so far, if there is room now.
    fn try_enlarge_upload(&self, user: &Principal, share: &mut UploadShare, bytes: u64) -> bool {
        if self.overdraft.is_none() {
            return self.enlarge(user, &mut share.units, bytes).is_ok();
        }
        let free_bytes_max = if memory::is_tight() { UNIT_BYTES } else { SMALL_BODY_BYTES };
        // A write that waits for room in the log holds its body and its command.
        bytes <= free_bytes_max
            || share.overdraft.is_some()
            || self.take(user, &mut share.units, 2 * bytes).is_ok()
    }

    /// Like `try_enlarge_upload`, but waits up to `timeout`.
    async fn enlarge_upload(
        &self,
        user: &Principal,
        share: &mut UploadShare,
        bytes: u64,
        is_small: bool,
        timeout: Duration,
    ) -> Result<(), BodyError> {
        // Large uploads must not hold up small ones while the process has memory to spare.
        let may_pass = || is_small && self.has_plenty(0);
        if self.try_enlarge_upload(user, share, bytes) || may_pass() {
            return Ok(());
        }
        let overdraft = self.overdraft.clone().ok_or(BodyError::Busy)?;
        let _waiting = self.waiting_uploads.try_acquire().map_err(|_| BodyError::Busy)?;
        let retry = async {
            while !self.try_enlarge_upload(user, share, bytes) {
                time::sleep(RETRY_INTERVAL).await;
            }
        };
        tokio::select! {
            result = time::timeout(timeout, retry) => result.map_err(|_| BodyError::Busy)?,
            // It gives its units back, so that one slow upload does not hold up all others.
            permit = overdraft.acquire_owned() => {
                *share = UploadShare { units: None, overdraft: permit.ok().map(Box::new) };
            }
        }
        Ok(())
    }

    /// Reserves a share of the budget for a response of this size; `None` if the response is small.
    pub fn reserve(
        &self,
        user: &Principal,
        bytes: u64,
    ) -> Result<Option<ReservedMemory>, BodyError> {
        let mut share = None;
        self.enlarge(user, &mut share, self.charge_for(bytes)?)?;
        Ok(share.map(ReservedMemory::from))
    }

    /// Grows or shrinks `share` so that it just covers `bytes`.
    pub(super) fn resize(
        &self,
        user: &Principal,
        share: &mut Option<Share>,
        bytes: u64,
    ) -> Result<(), BodyError> {
        if let Some(share) = share {
            share.shrink_to(bytes.div_ceil(UNIT_BYTES));
        }
        self.enlarge(user, share, bytes)
    }

    /// Enlarges `share` until it is enough for a body of `bytes`.
    pub fn enlarge(
        &self,
        user: &Principal,
        share: &mut Option<Share>,
        bytes: u64,
    ) -> Result<(), BodyError> {
        if bytes <= SMALL_BODY_BYTES { Ok(()) } else { self.take(user, share, bytes) }
    }

    fn take(
        &self,
        user: &Principal,
        share: &mut Option<Share>,
        bytes: u64,
    ) -> Result<(), BodyError> {
        let share = share.get_or_insert_with(|| self.units.empty_share(user));
        let (held_units, units) = (share.amount(), bytes.div_ceil(UNIT_BYTES));
        if units <= held_units {
            return Ok(());
        }
        let spare_bytes = if self.spare_bytes / 4 < bytes { self.spare_bytes } else { 0 };
        // The reserve is in no share of the memory.
        let has_memory = || self.used_bytes() <= self.bytes_max || self.has_headroom(bytes);
        if !(share.grow_to(units, spare_bytes / UNIT_BYTES) && has_memory()) {
            share.shrink_to(held_units);
            return Err(BodyError::Busy);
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
    user: &Principal,
) -> Result<Body, BodyError> {
    let declared_length = declared_length(headers);
    if declared_length.is_some_and(|declared_length| bytes_max < declared_length) {
        return Err(BodyError::TooLarge { bytes_max });
    }
    let mut share = UploadShare::default();
    let first_poll = stream.next().now_or_never();
    if let Some(Some(Ok(first_chunk))) = &first_poll
        && declared_length == Some(first_chunk.len() as u64)
        && budget.try_enlarge_upload(user, &mut share, first_chunk.len() as u64)
    {
        return Ok(Body { bytes: first_chunk.clone(), upload_time: Duration::ZERO, _share: share });
    }
    // Few requests need `read_chunks`. Boxing its future keeps the future of every request small.
    Box::pin(read_chunks(stream, first_poll, declared_length, bytes_max, timeout, budget, user))
        .await
}

/// The `content-length`.
pub fn declared_length(headers: &HeaderMap) -> Option<u64> {
    headers.get(CONTENT_LENGTH)?.to_str().ok()?.parse().ok()
}

/// Reads the next `length` bytes of a body, or fewer at its end. `surplus` holds what has arrived
/// beyond them, for the next call.
pub async fn read_part(
    mut stream: Pin<&mut BodyStream<'_>>,
    surplus: &mut Bytes,
    length: usize,
    timeout: Duration,
    budget: &MemoryBudget,
    user: &Principal,
) -> Result<Body, BodyError> {
    let mut bytes_left = length;
    let part = futures_util::stream::poll_fn(|task| {
        if bytes_left == 0 {
            return Poll::Ready(None);
        }
        if surplus.is_empty() {
            match ready!(stream.as_mut().poll_next(task)) {
                Some(Ok(chunk)) => *surplus = chunk,
                end => return Poll::Ready(end),
            }
        }
        let chunk = surplus.split_to(bytes_left.min(surplus.len()));
        bytes_left -= chunk.len();
        Poll::Ready(Some(Ok(chunk)))
    });
    let part = std::pin::pin!(part);
    read_chunks(part, None, None, length as u64, timeout, budget, user).await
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
    user: &Principal,
) -> Result<Body, BodyError> {
    let started_at = Instant::now();
    let (mut share, mut bytes_since_yield) = (UploadShare::default(), 0);
    let mut waited = Duration::ZERO;
    let mut buffer = Vec::new();
    if let Some(declared_length) = declared_length.filter(|_| budget.overdraft.is_none()) {
        // The OS adds pages when they are first written. But it may add a huge page at a time, or
        // the allocator may hand out used ones. So an upload that may have to wait begins small.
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
        if time_allowed(received_bytes, timeout) + waited < started_at.elapsed() {
            return Err(BodyError::TooSlow);
        }
        let is_small = declared_length.unwrap_or(received_bytes) <= SMALL_BODY_BYTES;
        let wait_began_at = Instant::now();
        budget
            .enlarge_upload(
                user,
                &mut share,
                received_bytes,
                is_small,
                timeout.saturating_sub(waited),
            )
            .await?;
        waited += wait_began_at.elapsed();
        if (buffer.capacity() as u64) < received_bytes {
            let capacity = (4 * received_bytes).min(declared_length.unwrap_or(bytes_max));
            let extra_bytes = (capacity as usize).saturating_sub(buffer.len());
            buffer.try_reserve_exact(extra_bytes).map_err(|_| BodyError::Busy)?;
        }
        buffer.extend_from_slice(&chunk);
        bytes_since_yield += chunk.len();
        if BYTES_PER_YIELD < bytes_since_yield {
            bytes_since_yield = 0;
            if !budget.has_headroom((COPIES_PER_UPLOAD - 1) * received_bytes) {
                return Err(BodyError::Busy);
            }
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

    const USER: &Principal = &Principal::Anonymous;

    #[test]
    fn the_budget_is_shared_and_released() {
        let budget = MemoryBudget::new(&Pools::default(), "", 1 << 20);
        let mut first_share = None;
        assert_eq!(budget.enlarge(USER, &mut first_share, SMALL_BODY_BYTES), Ok(()));
        assert!(first_share.is_none(), "small bodies do not count");
        assert_eq!(budget.enlarge(USER, &mut first_share, 512 << 10), Ok(()));
        assert_eq!(budget.enlarge(USER, &mut first_share, 768 << 10), Ok(()));
        let mut second_share = None;
        assert_eq!(budget.enlarge(USER, &mut second_share, 512 << 10), Err(BodyError::Busy));
        drop(first_share);
        assert_eq!(budget.enlarge(USER, &mut second_share, 1 << 20), Ok(()));
    }

    /// A `content-length` too large to allocate must give an error instead of aborting the process.
    #[test]
    fn a_body_for_which_there_is_no_memory_is_refused() {
        let headers = HeaderMap::from_iter([(CONTENT_LENGTH, i64::MAX.into())]);
        let stream = std::pin::pin!(futures_util::stream::pending());
        let budget = MemoryBudget::new(&Pools::default(), "", u64::MAX);
        let body = read(stream, &headers, u64::MAX, Duration::ZERO, &budget, USER).now_or_never();
        assert_eq!(body.expect("no waiting for the body").unwrap_err(), BodyError::Busy);
    }
}
