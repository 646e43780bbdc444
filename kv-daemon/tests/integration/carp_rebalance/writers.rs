//! The write load that runs while keys move between clusters. It writes random keys through the
//! client library, and records how long each write took. A write that fails makes the test fail.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use bytes::Bytes;
use carp::ShardMap;
use kv_client::{Client, Precondition, Settings};
use tokio::runtime::Handle;
use tokio::task::{JoinHandle, JoinSet};

use super::VALUE_BYTES;
use crate::support::number_from_env;
use crate::support::random::Random;
use crate::support::sharded_clusters::{ShardedClusters, is_moving};

/// The measurement of one write.
pub struct Sample {
    /// The time at which the write was scheduled to begin, counted from the start of the load.
    pub scheduled_at: Duration,
    pub latency: Duration,
    /// Whether the written key moves to another cluster at some time during the rebalancing.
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
    key_count: usize,
    started_at: Instant,
    should_stop: AtomicBool,
    samples: Mutex<Vec<Sample>>,
}

impl Writers {
    /// Starts to overwrite the keys that `kv bench` has created. `array` is the set of running
    /// clusters, and `planned_map` says which keys will move.
    ///
    /// If the environment variable `MOVE_RATE` is set, that many writes begin per second. Otherwise
    /// `MOVE_CLIENTS` clients each write as fast as they can.
    pub fn start(array: &ShardedClusters, planned_map: &ShardMap, key_count: usize) -> Writers {
        // Turn off `idempotent_writes`: with it, the clusters store each answer for deduplication,
        // and this load would produce more answers than they have room for.
        let settings = Settings { idempotent_writes: false, ..array.client.settings().clone() };
        let shared = Arc::new(Shared {
            client: Client::new(settings),
            planned_map: planned_map.clone(),
            key_count,
            started_at: Instant::now(),
            should_stop: AtomicBool::new(false),
            samples: Mutex::default(),
        });
        let runtime = array.runtime.handle();
        let tasks = match number_from_env("MOVE_RATE", 0) {
            0 => (0..number_from_env("MOVE_CLIENTS", 4))
                .map(|seed| runtime.spawn(Arc::clone(&shared).write_back_to_back(seed)))
                .collect(),
            rate => {
                let shared = Arc::clone(&shared);
                vec![runtime.spawn_blocking(move || shared.write_at_rate(rate))]
            }
        };
        Writers { shared, tasks }
    }

    /// The time since the start of the load.
    pub fn elapsed(&self) -> Duration {
        self.shared.started_at.elapsed()
    }

    /// Waits for the writes that have begun, and returns the samples of all writes.
    pub fn stop(mut self, array: &ShardedClusters) -> Vec<Sample> {
        self.shared.should_stop.store(true, Ordering::Relaxed);
        for task in self.tasks.drain(..) {
            array.runtime.block_on(task).expect("no write has failed");
        }
        std::mem::take(&mut self.shared.samples.lock().unwrap())
    }
}

impl Drop for Writers {
    fn drop(&mut self) {
        self.shared.should_stop.store(true, Ordering::Relaxed);
    }
}

impl Shared {
    async fn write_back_to_back(self: Arc<Shared>, seed: usize) {
        let mut random = Random::new(seed as u64);
        while !self.should_stop.load(Ordering::Relaxed) {
            Arc::clone(&self).write(random.below(self.key_count), self.started_at.elapsed()).await;
        }
    }

    /// Each write is a task of its own, so a slow write does not delay the next one. This loop
    /// sleeps on its own thread, because tokio's timers have a resolution of only one millisecond.
    fn write_at_rate(self: Arc<Shared>, writes_per_second: usize) {
        let (mut random, mut writes) = (Random::new(0), JoinSet::new());
        for write_number in (0..).take_while(|_| !self.should_stop.load(Ordering::Relaxed)) {
            let scheduled_at = Duration::from_secs(write_number) / writes_per_second as u32;
            std::thread::sleep(scheduled_at.saturating_sub(self.started_at.elapsed()));
            writes.spawn(Arc::clone(&self).write(random.below(self.key_count), scheduled_at));
            while let Some(result) = writes.try_join_next() {
                result.expect("no write has failed");
            }
        }
        Handle::current().block_on(writes.join_all());
    }

    async fn write(self: Arc<Shared>, key_number: usize, scheduled_at: Duration) {
        let (key, value) =
            (format!("bench/{key_number:010}"), Bytes::from_static(&[b'x'; VALUE_BYTES]));
        let put = self.client.put(key.as_bytes(), value, Precondition::Always).await;
        let latency = self.started_at.elapsed() - scheduled_at;
        let put = put.unwrap_or_else(|error| panic!("{key}: {error:?}"));
        assert!(!put.created, "{key} was lost");
        let is_moving_key = is_moving(&self.planned_map, &key);
        self.samples.lock().unwrap().push(Sample { scheduled_at, latency, is_moving_key });
    }
}
