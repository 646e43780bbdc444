//! The clients of the benchmark. Each sends one request at a time, to a server of the cluster that
//! owns the key, according to the newest shard map.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use carp::spread::splitmix64;
use carp::{Epoch, ShardMap};
use kv_client::{Client, ServerUrl};
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use super::connection::{self, Connection, Request};
use super::results::Results;
use super::schedule::Schedule;
use crate::shard_map;

/// How long a client waits before it retries, after a failed connection attempt or while a key is
/// moving to another cluster. Avoids a tight retry loop.
const RETRY_DELAY: Duration = Duration::from_millis(20);

/// The settings and counters that all clients share.
pub struct Workload {
    /// Opens the connections.
    pub client: Client,
    /// Replaced when the shard map changes.
    pub targets: watch::Sender<Arc<Targets>>,
    /// Decides when requests start.
    pub schedule: Schedule,
    /// All keys begin with this.
    pub key_prefix: &'static str,
    /// The number of different keys. Each request uses a random key, unless the schedule names one.
    pub keys: u64,
    /// The share of requests that are reads, 0 to 1; the others are writes.
    pub read_ratio: f64,
    /// The value that is written.
    pub value: Vec<u8>,
    /// The URL query string of a read: empty, or starting with `?`.
    pub read_query: &'static str,
    pub timeout: Duration,
    /// The number of successful requests so far, for the progress line.
    pub succeeded: AtomicU64,
    /// The number of failed requests so far.
    pub failed: AtomicU64,
}

/// The servers of a single cluster, or of each cluster in a shard map.
pub struct Targets {
    clusters: Vec<Vec<ServerUrl>>,
    /// `None`: the only cluster owns every key.
    owners: Option<Owners>,
}

struct Owners {
    map: ShardMap,
    /// For each slot the index of its owner in `clusters`.
    by_slot: Vec<usize>,
}

impl Targets {
    /// A single cluster: any of these servers answers for every key.
    pub fn single(servers: Vec<ServerUrl>) -> Targets {
        Targets { clusters: vec![servers], owners: None }
    }

    /// Several clusters: each key is sent to a server of its owner.
    pub fn sharded(map: ShardMap) -> Result<Targets, String> {
        let mut clusters = Vec::new();
        for (member, slots) in map.members().iter().zip(map.slot_counts()) {
            let servers = shard_map::servers(member);
            if servers.is_empty() && 0 < slots {
                return Err(format!("the shard map lists no usable URL of {}", member.id));
            }
            clusters.push(servers);
        }
        let names: Vec<&str> = map.members().iter().map(|member| member.id.as_str()).collect();
        let by_slot = shard_map::slot_owners(&map, &names).expect("a member owns each slot");
        Ok(Targets { clusters, owners: Some(Owners { map, by_slot }) })
    }

    /// The epoch of the shard map; `None` for a single cluster.
    pub fn epoch(&self) -> Option<Epoch> {
        self.owners.as_ref().map(|owners| owners.map.epoch())
    }

    pub fn server_count(&self) -> usize {
        self.clusters.iter().map(Vec::len).sum()
    }

    pub fn cluster_count(&self) -> usize {
        self.clusters.len()
    }

    /// The index of the cluster that owns a key.
    fn cluster_of(&self, key_prefix: &str, number: u64) -> usize {
        let Some(Owners { map, by_slot }) = &self.owners else { return 0 };
        by_slot[usize::from(map.slot(&connection::key(key_prefix, number)).0)]
    }
}

/// Runs one client until the schedule ends.
pub async fn run_client(workload: Arc<Workload>, client_number: usize) -> Results {
    let mut results = Results::default();
    let mut random = Random::new(client_number);
    let mut target_updates = workload.targets.subscribe();
    let mut targets = Arc::clone(&target_updates.borrow_and_update());
    let mut connections = connections_to(&targets, client_number, Vec::new());
    while let Some(start) = workload.schedule.next().await {
        if target_updates.has_changed().unwrap_or(false) {
            targets = Arc::clone(&target_updates.borrow_and_update());
            connections = connections_to(&targets, client_number, connections);
        }
        let key = start.key.unwrap_or_else(|| random.below(workload.keys));
        let is_read = random.fraction() < workload.read_ratio;
        let connection = &mut connections[targets.cluster_of(workload.key_prefix, key)];
        match connection.request(&workload, is_read, key).await {
            Ok(key_exists) => {
                let latencies = if is_read { &mut results.reads } else { &mut results.writes };
                latencies.record(start.begin.elapsed());
                results.missing += u64::from(!key_exists);
                workload.succeeded.fetch_add(1, Ordering::Relaxed);
            }
            Err(kind) => {
                results.add_failure(kind);
                workload.failed.fetch_add(1, Ordering::Relaxed);
            }
        }
    }
    results
}

/// Returns one connection per cluster. Reuses a connection from `old` if its cluster's servers have
/// not changed.
fn connections_to(
    targets: &Targets,
    client_number: usize,
    mut old: Vec<ClusterConnection>,
) -> Vec<ClusterConnection> {
    let connection =
        |servers: &Vec<ServerUrl>| match old.iter().position(|it| it.servers == *servers) {
            Some(at) => old.swap_remove(at),
            None => ClusterConnection::new(servers, client_number),
        };
    targets.clusters.iter().map(connection).collect()
}

/// The connection of a client to one cluster.
struct ClusterConnection {
    servers: Vec<ServerUrl>,
    /// The server to ask, as an index modulo the number of servers.
    server_index: usize,
    open: Option<OpenConnection>,
}

/// A connection to one server, with the requests prepared for that server.
struct OpenConnection {
    connection: Connection,
    put: Request,
    get: Request,
}

impl ClusterConnection {
    /// Does not connect yet. The number of the client selects its first server, so that the clients
    /// are distributed over the servers.
    fn new(servers: &[ServerUrl], client: usize) -> ClusterConnection {
        ClusterConnection { servers: servers.to_vec(), server_index: client, open: None }
    }

    /// Sends a request. Returns whether the key exists, or the kind of the error.
    async fn request(
        &mut self,
        workload: &Workload,
        is_read: bool,
        key: u64,
    ) -> Result<bool, String> {
        // Retry while the key is moving to another cluster. The wait counts as latency, not as a
        // failure.
        let exchange = async {
            loop {
                match self.exchange(workload, is_read, key).await {
                    Ok(answer) if answer.problem == "moving" => sleep(RETRY_DELAY).await,
                    result => return result,
                }
            }
        };
        let result = timeout(workload.timeout, exchange).await;
        let answer = result.unwrap_or_else(|_| Err("timeout".to_owned()));
        match answer {
            Ok(connection::Answer { status: 200..300, .. }) => Ok(true),
            Ok(connection::Answer { status: 404, .. }) if is_read => Ok(false),
            Ok(connection::Answer { status, problem }) if problem.is_empty() => {
                Err(format!("status {status}"))
            }
            Ok(connection::Answer { problem, .. }) => Err(problem),
            Err(kind) => {
                // Continue with another server, over a new connection.
                self.open = None;
                self.server_index += 1;
                Err(kind)
            }
        }
    }

    async fn exchange(
        &mut self,
        workload: &Workload,
        is_read: bool,
        key: u64,
    ) -> Result<connection::Answer, String> {
        let open = match &mut self.open {
            Some(open) => open,
            None => {
                let server = &self.servers[self.server_index % self.servers.len()];
                let Ok(connection) = Connection::open(&workload.client, server).await else {
                    sleep(RETRY_DELAY).await;
                    return Err("cannot connect".to_owned());
                };
                let token = workload.client.settings().token.as_deref();
                let put = Request::put(server, token, workload.key_prefix, &workload.value);
                let get = Request::get(server, token, workload.key_prefix, workload.read_query);
                self.open.insert(OpenConnection { connection, put, get })
            }
        };
        let request = if is_read { open.get.for_key(key) } else { open.put.for_key(key) };
        let result = open.connection.request(request).await;
        result.map_err(|error| match error.kind() {
            std::io::ErrorKind::InvalidData => error.to_string(),
            _ => "connection lost".to_owned(),
        })
    }
}

/// Pseudo-random numbers. They depend only on the client's number, so each client gets the same
/// sequence in every run.
struct Random {
    next: u64,
}

impl Random {
    fn new(client: usize) -> Random {
        // Each client has its own part of the sequence.
        Random { next: (client as u64) << 40 }
    }

    fn next(&mut self) -> u64 {
        self.next += 1;
        splitmix64(self.next)
    }

    /// A number below `limit`, which must not be 0.
    fn below(&mut self, limit: u64) -> u64 {
        ((u128::from(self.next()) * u128::from(limit)) >> 64) as u64
    }

    /// A number in the range `0.0..1.0`.
    fn fraction(&mut self) -> f64 {
        (self.next() >> 11) as f64 / (1u64 << 53) as f64
    }
}
