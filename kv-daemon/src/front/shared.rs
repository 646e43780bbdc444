//! The state that the HTTP API and etcd's gRPC API share: the node, and the limits that
//! apply to all clients together.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Instant;

use bytes::Bytes;
use futures_util::{Stream, stream};
use kv_api::failure::{Failure, Reason};
use kv_api::keys::ReadLevel;
use kv_service::backup::next_backup_piece;
use kv_service::sharding::scatter::several_clusters;
use raft_core::types::Index;
use tokio::runtime::Handle;
use tokio::sync::Semaphore;

use crate::config::HttpLimits;
use crate::connection::body::{MemoryBudget, SMALL_BODY_BYTES};
use crate::connection::list_threads;
use crate::node::KvNode;
use crate::node::access::client::Client;
use crate::node::access::rights::unix_time;
use crate::node::admin::backup;
use crate::node::admin::passwords::Passwords;
use crate::node::observe::etcd_calls::EtcdCallMetrics;
use crate::spawn;
use crate::telemetry::prometheus::MetricsWriter;

/// The maximum number of backups that are sent at a time. Each holds a read-only copy of the store,
/// which keeps deleted values in memory until that backup is complete.
const BACKUPS_MAX: usize = 4;

/// Values above this size are written in the background, because copying and hashing them takes
/// more than a millisecond.
pub const SMALL_VALUE_BYTES_MAX: usize = 1 << 20;

/// The size of `unauthenticated_budget`.
const UNAUTHENTICATED_BYTES_MAX: u64 = 8 << 20;

pub struct Shared {
    pub node: Arc<KvNode>,
    pub limits: HttpLimits,
    /// Limits the memory of all large uploads together.
    pub body_budget: MemoryBudget,
    /// Limits the memory of all large JSON responses and large messages of etcd's API together.
    /// Values sent as plain bytes count only if they come from a file or from another node. Values
    /// that are sent in pieces (`large_values`) do not count.
    pub response_budget: MemoryBudget,
    /// Limits the memory of all calls, watches and small messages of etcd's API together.
    pub call_budget: MemoryBudget,
    /// Limits the memory of etcd calls that need no token, such as logins. This budget is separate,
    /// so that those calls cannot use up the memory of authenticated calls.
    pub unauthenticated_budget: MemoryBudget,
    pub passwords: Passwords,
    pub etcd_call_metrics: EtcdCallMetrics,
    /// A backup holds one permit while it is being sent.
    backup_permits: Arc<Semaphore>,
    /// When the last backup was sent to its end, in Unix seconds; 0 before the first.
    backup_sent_at: Arc<AtomicU64>,
    /// The runtime for slow work. On a connection's thread, such work would delay other clients and
    /// the messages from other nodes.
    background_runtime: Handle,
    list_runtime: Handle,
}

impl Shared {
    /// Call this on a runtime that serves no connections, because slow requests will run on that
    /// runtime.
    pub fn new(node: Arc<KvNode>, limits: HttpLimits, list_runtime: Handle) -> Shared {
        let (shares, bytes_max) = (node.shares, limits.total_body_bytes_max);
        let pools = &node.pools;
        let budget = |name, share| MemoryBudget::for_share(pools, name, shares, share, bytes_max);
        Shared {
            body_budget: budget("the memory for request bodies", shares.requests),
            response_budget: budget("the memory for unread responses", shares.responses)
                .with_spare(),
            call_budget: MemoryBudget::new(
                pools,
                "the memory for calls and watches of etcd's API",
                shares.calls,
            ),
            unauthenticated_budget: MemoryBudget::new(
                pools,
                "the memory for logins",
                UNAUTHENTICATED_BYTES_MAX.min(shares.calls / 4),
            ),
            node,
            limits,
            passwords: Passwords::default(),
            etcd_call_metrics: EtcdCallMetrics::default(),
            backup_permits: Arc::new(Semaphore::new(BACKUPS_MAX)),
            backup_sent_at: Arc::default(),
            background_runtime: Handle::current(),
            list_runtime,
        }
    }

    /// Begins a backup. Returns its revision, the pause that it was taken in, and the file as a stream
    /// of chunks. One of several clusters sends it only for a `set`, or if the client `wants_part`.
    pub async fn backup(
        &self,
        client: &Client,
        (set, wants_part): (Option<u64>, bool),
        deadline: Instant,
    ) -> Result<(u64, Option<Index>, impl Stream<Item = io::Result<Bytes>> + use<>), Failure> {
        let permit = Arc::clone(&self.backup_permits).try_acquire_owned();
        let permit = permit.map_err(|_| Failure::from(Reason::Busy))?;
        let store = self.node.whole_store(client, ReadLevel::Linearizable, deadline).await?;
        if set.is_none()
            && !wants_part
            && store.ownership().is_some_and(|it| it.has_other_clusters())
        {
            return Err(several_clusters(
                "and a file holds only one: use kv backup, or GET /backup?cluster=NAME for one of them",
            )
            .into());
        }
        let raft = self.node.require_serving().map_err(Failure::from)?;
        // Damage that is known gets its own error, instead of a connection that breaks off.
        if raft.has_damaged_values() {
            let view = store.clone();
            let check = move || {
                view.first_damaged_key().map_or(Ok(()), |it| Err(Failure::damaged(Some(it))))
            };
            raft.reader.for_sorting().run(check).await?;
        }
        let sent_at = Arc::clone(&self.backup_sent_at);
        let state = (backup::begin(raft, &store, set), raft.reader.clone(), permit, sent_at);
        let chunks = stream::try_unfold(state, |(encoder, reader, permit, sent_at)| async move {
            let read = reader.run_with(encoder, |it| it.with(next_backup_piece).transpose());
            let (encoder, piece) =
                read.await.map_err(|failure| unreadable("a backup", &failure))?;
            let piece = piece.ok_or_else(|| cancelled("a backup"))?;
            if piece.is_none() {
                sent_at.store(unix_time(), Ordering::Relaxed);
            }
            Ok(piece.map(|piece| (piece, (encoder, reader, permit, sent_at))))
        });
        Ok((store.revision(), store.paused_at(), chunks))
    }

    pub fn write_metrics(&self, text: &mut MetricsWriter) {
        self.etcd_call_metrics.write_metrics(text);
        text.gauge(
            "kv_backup_last_sent_timestamp_seconds",
            "When this node last sent a whole backup; 0 if it has sent none since its start.",
            self.backup_sent_at.load(Ordering::Relaxed),
        );
    }

    /// Runs slow work on a thread that serves no connections.
    pub fn run_in_background<F>(&self, work: F) -> Pin<Box<dyn Future<Output = F::Output> + Send>>
    where
        F: Future<Output: Send> + Send + 'static,
    {
        let runtime = self.background_runtime.clone();
        Box::pin(async move { spawn::run_on(&runtime, work).await })
    }

    /// Parses a small body at once, and a large one in the background.
    pub async fn parse<T: Send + 'static>(
        &self,
        body: Bytes,
        parse: impl FnOnce(Bytes) -> T + Send + 'static,
    ) -> T {
        match body.len() as u64 <= SMALL_BODY_BYTES {
            true => parse(body),
            false => self.run_in_background(async move { parse(body) }).await,
        }
    }

    /// Like [`Shared::run_in_background`], but on all cores. The memory of `work` must be reserved,
    /// or be at most that of a page: see [`list_threads`].
    pub fn run_on_list_thread<F>(&self, work: F) -> Pin<Box<dyn Future<Output = F::Output> + Send>>
    where
        F: Future<Output: Send> + Send + 'static,
    {
        let runtime = self.list_runtime.clone();
        Box::pin(async move { list_threads::run_on(&runtime, work).await })
    }
}

/// Logs that a reader has lost its view of the store, and returns the error that ends its response.
pub fn cancelled(reader: &str) -> io::Error {
    let why = format!(
        "{reader} was cancelled, because the data that changed meanwhile no longer fits into \
         memory or onto the disk: read it faster, or while fewer keys are overwritten"
    );
    log::warn!("{why}");
    io::Error::other(why)
}

/// Logs that a reader cannot get a value, and returns the error that ends its response.
pub fn unreadable(reader: &str, failure: &Failure) -> io::Error {
    let cause = match &failure.reason {
        Reason::DamagedValue { key: Some(key) } => {
            format!("the value of \"{}\" is damaged", key.escape_ascii())
        }
        Reason::DamagedValue { key: None } => "a value is damaged".to_owned(),
        _ => "a value could not be read".to_owned(),
    };
    let why = format!("{reader} was ended, because {cause}");
    log::warn!("{why}");
    io::Error::other(why)
}
