//! Reads values from their files, on threads that serve no connections and within a limit of memory.

use std::ops::Range;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use kv_api::failure::{Failure, Reason};
use kv_service::reference::{Records, first_chunk_in, read_chunk};
use raft_core::values::{ValueId, ValueStore};
use tokio::sync::Semaphore;
use tokio::time::{sleep, timeout};

use crate::config::memory::{Shares, has_headroom};
use crate::connection::body::{SMALL_BODY_BYTES, with_reservation};
use crate::spawn;

/// How many threads read at a time.
const READERS_MAX: usize = 8;

/// Sorting by value can read all files, so it has threads of its own.
const SORTERS_MAX: usize = 2;

/// How long a request waits for a reader, or for memory.
const QUEUE_TIMEOUT: Duration = Duration::from_secs(5);

/// Clones share the threads and the memory.
#[derive(Clone)]
pub struct ValueReader {
    values: ValueStore,
    readers: Arc<Semaphore>,
    /// A permit for each KiB of the values that are loaded, and not yet encoded.
    memory: Arc<Semaphore>,
    kib_max: u32,
    shares: Shares,
    sorters: Arc<Semaphore>,
    /// How long a request waits for a peer's copy of a damaged value.
    repair_timeout: Duration,
}

impl ValueReader {
    pub fn new(values: ValueStore, shares: Shares, repair_timeout: Duration) -> ValueReader {
        let kib_max = u32::try_from(shares.values >> 10).unwrap_or(u32::MAX);
        let [readers, sorters, memory] =
            [READERS_MAX, SORTERS_MAX, kib_max as usize].map(Semaphore::new).map(Arc::new);
        ValueReader { values, readers, memory, kib_max, shares, sorters, repair_timeout }
    }

    /// The reader for work that orders values.
    pub fn for_sorting(&self) -> ValueReader {
        ValueReader { readers: Arc::clone(&self.sorters), ..self.clone() }
    }

    /// Replaces the references in a result by their values. A result above the limit of memory is
    /// loaded alone, if the process has room for it and for its encoding.
    pub async fn load<T: Records + Send + 'static>(&self, mut result: T) -> Result<T, Failure> {
        let bytes = result.load_cached(&self.values);
        if bytes == 0 {
            return Ok(result);
        }
        let kib =
            if bytes <= SMALL_BODY_BYTES { 0 } else { (bytes >> 10).min(self.kib_max.into()) };
        let memory =
            timeout(QUEUE_TIMEOUT, Arc::clone(&self.memory).acquire_many_owned(kib as u32));
        let memory = Arc::new(memory.await.map_err(|_| Reason::Busy)?);
        if self.shares.values < bytes && !has_headroom(&self.shares, 2 * bytes) {
            return Err(Reason::Busy.into());
        }
        let values = self.values.clone();
        let loading = self.run_with((result, memory), move |(result, _)| {
            result.load(&values).map_err(|_| Failure::damaged(result.first_unloaded_key()))
        });
        let ((mut result, memory), ()) = loading.await?;
        if kib != 0 {
            result.for_each_record(&mut |record| {
                record.value = with_reservation(record.value.clone(), Arc::clone(&memory));
            });
        }
        Ok(result)
    }

    /// A copy of some bytes of a value.
    pub async fn part(
        &self,
        reference: &[u8],
        mut range: Range<usize>,
    ) -> Result<Vec<u8>, Failure> {
        let mut bytes = Vec::with_capacity(range.len());
        while let Some((id, part)) = first_chunk_in(reference, &range) {
            range.start += part.len();
            bytes.extend_from_slice(&self.chunk(id).await?[part]);
        }
        Ok(bytes)
    }

    pub async fn chunk(&self, id: ValueId) -> Result<Bytes, Failure> {
        if let Some(chunk) = self.values.cached(id) {
            return Ok(chunk);
        }
        let values = self.values.clone();
        self.run(move || read_chunk(&values, id).map_err(Failure::from)).await
    }

    /// Runs work that may wait for the disk. Repeats it while a damaged value may still be repaired.
    pub async fn run<R: Send + 'static>(
        &self,
        mut work: impl FnMut() -> Result<R, Failure> + Send + 'static,
    ) -> Result<R, Failure> {
        Ok(self.run_with((), move |()| work()).await?.1)
    }

    /// Like [`run`](ValueReader::run), for work on a `state` that the caller gets back.
    pub async fn run_with<S: Send + 'static, R: Send + 'static>(
        &self,
        mut state: S,
        mut work: impl FnMut(&mut S) -> Result<R, Failure> + Send + 'static,
    ) -> Result<(S, R), Failure> {
        let (mut pause, mut damaged_since) = (Duration::from_millis(10), None);
        loop {
            let reader = timeout(QUEUE_TIMEOUT, Arc::clone(&self.readers).acquire_owned());
            let reader = reader.await.map_err(|_| Reason::Busy)?;
            let task = spawn::blocking(move || {
                let _reader = reader;
                (work(&mut state), state, work)
            });
            let result;
            (result, state, work) = task.await.map_err(|_| Reason::ShuttingDown)?;
            if !matches!(result, Err(Failure { reason: Reason::DamagedValue { .. }, .. }))
                || self.repair_timeout <= damaged_since.get_or_insert_with(Instant::now).elapsed()
            {
                return Ok((state, result?));
            }
            sleep(pause).await;
            pause = (2 * pause).min(self.repair_timeout / 8);
        }
    }
}
