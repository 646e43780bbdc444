//! The load of the measurement: writes random keys through the client library, and records how
//! long each write took. A write that fails makes the test fail.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use bytes::Bytes;
use carp::ShardMap;
use kv_client::{Client, Precondition, Settings};
use tokio::runtime::Handle;
use tokio::task::{JoinHandle, JoinSet};

use super::VALUE_BYTES;
use crate::support::array::{Array, is_moving};
use crate::support::number_from_env;
use crate::support::random::Random;

/// One write.
pub struct Sample {
    /// When the write was scheduled to begin, counted from the start of the load.
    pub start: Duration,
    pub latency: Duration,
    /// Whether its key is one of those that move at some time during the rebalancing.
    pub is_moving_key: bool,
}

/// A running load. It stops when it is dropped.
pub struct Writers {
    shared: Arc<Shared>,
    tasks: Vec<JoinHandle<()>>,
}

struct Shared {
    client: Client,
    planned_map: ShardMap,
    keys: usize,
    started_at: Instant,
    stop: AtomicBool,
    samples: Mutex<Vec<Sample>>,
}

impl Writers {
    /// Starts to overwrite the `keys` keys that `kv bench` has created. The map `planned_map` says
    /// which of them will move.
    pub fn start(array: &Array, planned_map: &ShardMap, keys: usize) -> Writers {
        // Turn off `idempotent_writes`: with it, the clusters store each answer for deduplication,
        // and this load would produce more answers than they have room for.
        let settings = Settings { idempotent_writes: false, ..array.client.settings().clone() };
        let shared = Arc::new(Shared {
            client: Client::new(settings),
            planned_map: planned_map.clone(),
            keys,
            started_at: Instant::now(),
            stop: AtomicBool::new(false),
            samples: Mutex::default(),
        });
        let runtime = array.runtime.handle();
        let tasks = match number_from_env("MOVE_RATE", 0) {
            0 => (0..number_from_env("MOVE_CLIENTS", 4))
                .map(|number| runtime.spawn(Arc::clone(&shared).write_back_to_back(number)))
                .collect(),
            rate => {
                let shared = Arc::clone(&shared);
                vec![runtime.spawn_blocking(move || shared.write_at_rate(rate))]
            }
        };
        Writers { shared, tasks }
    }

    /// The time since the start of the load.
    pub fn now(&self) -> Duration {
        self.shared.started_at.elapsed()
    }

    /// Waits for the writes that have begun, and returns the samples of all writes.
    pub fn stop(mut self, array: &Array) -> Vec<Sample> {
        self.shared.stop.store(true, Ordering::Relaxed);
        for task in self.tasks.drain(..) {
            array.runtime.block_on(task).expect("no write has failed");
        }
        std::mem::take(&mut self.shared.samples.lock().unwrap())
    }
}

impl Drop for Writers {
    fn drop(&mut self) {
        self.shared.stop.store(true, Ordering::Relaxed);
    }
}

impl Shared {
    async fn write_back_to_back(self: Arc<Shared>, number: usize) {
        let mut random = Random::new(number as u64);
        while !self.stop.load(Ordering::Relaxed) {
            Arc::clone(&self).write(random.below(self.keys), self.started_at.elapsed()).await;
        }
    }

    /// Each write is a task of its own, so a write that waits delays no other. The pacing loop runs
    /// on its own thread, because tokio's timers have a resolution of one millisecond.
    fn write_at_rate(self: Arc<Shared>, rate: usize) {
        let (mut random, mut writes) = (Random::new(0), JoinSet::new());
        for number in (0..).take_while(|_| !self.stop.load(Ordering::Relaxed)) {
            let due = Duration::from_secs(number) / rate as u32;
            std::thread::sleep(due.saturating_sub(self.started_at.elapsed()));
            writes.spawn(Arc::clone(&self).write(random.below(self.keys), due));
            while let Some(ended) = writes.try_join_next() {
                ended.expect("no write has failed");
            }
        }
        Handle::current().block_on(writes.join_all());
    }

    async fn write(self: Arc<Shared>, number: usize, start: Duration) {
        let (key, value) =
            (format!("bench/{number:010}"), Bytes::from_static(&[b'x'; VALUE_BYTES]));
        let put = self.client.put(key.as_bytes(), value, Precondition::Always).await;
        let latency = self.started_at.elapsed() - start;
        let put = put.unwrap_or_else(|error| panic!("{key}: {error:?}"));
        assert!(!put.created, "{key} was lost");
        let is_moving_key = is_moving(&self.planned_map, &key);
        self.samples.lock().unwrap().push(Sample { start, latency, is_moving_key });
    }
}
