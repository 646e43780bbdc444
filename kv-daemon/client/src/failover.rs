//! What HTTP, gRPC and watches share when they go from server to server: records each attempt for
//! the rules in [`crate::health`] and [`crate::cluster_ids`], and probes a server that is silent.

use std::sync::atomic::Ordering;
use std::sync::{MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use carp::Epoch;
use hyper::HeaderMap;
use kv_api::headers::{
    CLUSTER, CLUSTER_ID, EPOCH, SERVED_BY, SHARD_MAP, cluster_id_value, parse_cluster_id,
};
use kv_api::url::ServerUrl;

use crate::Client;
use crate::cluster_ids::ClusterIds;
use crate::error::Error;
use crate::health::{Failure, Health, Round};
use crate::pool::HttpRequest;

/// How long to wait for an answer that needs neither a disk nor another node.
pub(super) const PROBE_TIMEOUT: Duration = Duration::from_secs(2);

/// How often a wait checks whether its server is still there.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// An attempt that ends sooner without an answer was refused, or given up by the caller.
const SILENCE_MIN: Duration = Duration::from_millis(100);

/// One request to one server. If it is dropped without an answer, the server counts as silent.
pub(super) struct Attempt<'a> {
    client: &'a Client,
    server: &'a ServerUrl,
    waiting_since: Option<Instant>,
}

impl Attempt<'_> {
    /// Records the headers of the response. Returns the cluster that they name.
    pub fn on_answer(mut self, headers: &HeaderMap) -> Option<u64> {
        self.waiting_since = None;
        let (client, server, now) = (self.client, self.server, Instant::now());
        let routes = &client.inner.routes;
        let text = |name| headers.get(name).and_then(|it| it.to_str().ok());
        client.health().of(server).on_answer(now);
        let id = headers.get(&CLUSTER_ID).and_then(parse_cluster_id);
        let peers = || routes.peers_of(server);
        if id.is_some_and(|id| {
            !client.cluster_ids().on_answer(server, (id, text(&CLUSTER)), peers, now)
        }) {
            client.on_refused(server);
        } else if let Some(Ok(epoch)) = text(&EPOCH).map(str::parse) {
            routes.note_server_epoch(Epoch(epoch));
        }
        if id.is_some() || headers.contains_key(&SERVED_BY) {
            client.start_discovery();
        }
        id
    }
}

impl Drop for Attempt<'_> {
    fn drop(&mut self) {
        if self.waiting_since.is_some_and(|since| SILENCE_MIN <= since.elapsed()) {
            self.client.health().of(self.server).on_failure(Failure::Silent, Instant::now());
        }
    }
}

impl Client {
    pub(super) fn next_server(&self, round: &mut Round, servers: &[ServerUrl]) -> ServerUrl {
        round.next(servers, &self.health())
    }

    pub(super) fn expected_cluster(&self, server: &ServerUrl) -> Option<u64> {
        self.cluster_ids().expected(server, || self.inner.routes.peers_of(server))
    }

    /// Makes a request valid only for `cluster`, or else for the one that is expected at `server`.
    pub(super) fn address_to_cluster(
        &self,
        headers: &mut HeaderMap,
        server: &ServerUrl,
        cluster: Option<u64>,
    ) {
        headers.insert(
            &CLUSTER_ID,
            cluster_id_value(cluster.or_else(|| self.expected_cluster(server))),
        );
        if !self.settings().servers.contains(server) {
            headers.extend(self.inner.routes.map_name().map(|name| (SHARD_MAP.clone(), name)));
        }
    }

    pub(super) fn begin_attempt<'a>(&'a self, server: &'a ServerUrl) -> Attempt<'a> {
        Attempt { client: self, server, waiting_since: Some(Instant::now()) }
    }

    pub(super) fn on_served(&self, server: &ServerUrl) {
        self.health().of(server).failure = None;
    }

    pub(super) fn on_refused(&self, server: &ServerUrl) {
        self.health().of(server).on_failure(Failure::Refused, Instant::now());
    }

    /// Called when each of `servers` has failed. The shard map of a replaced cluster is dropped,
    /// because that of the new cluster may have a lower epoch.
    pub(super) fn on_round_failed(&self, servers: &[ServerUrl]) {
        let routes = &self.inner.routes;
        let mut ids = self.cluster_ids();
        if ids.conclude(servers, |server| routes.peers_of(server), Instant::now()) {
            routes.forget_map();
        }
    }

    /// The number of replaced clusters that this clone of the client has reported.
    pub(super) fn reported_count(&self) -> u64 {
        self.reported_count.load(Ordering::Relaxed)
    }

    /// Fails if more than `reported_count` clusters were replaced.
    pub(super) fn report_replacement(&self, reported_count: u64) -> Result<(), Error> {
        match &self.cluster_ids().last_replacement {
            Some((count, report)) if reported_count < *count => {
                self.reported_count.store(*count, Ordering::Relaxed);
                self.inner.reported_count.store(*count, Ordering::Relaxed);
                Err(report.clone())
            }
            _ => Ok(()),
        }
    }

    /// Waits for `work`, but gives up if `server` does not even answer a probe. That tells a server
    /// that hangs from a slow request or a quiet watch. All waits for one server share the probes.
    pub(super) async fn unless_silent<T>(
        &self,
        server: &ServerUrl,
        work: impl Future<Output = T>,
    ) -> Option<T> {
        let started_at = Instant::now();
        let silence = async {
            loop {
                tokio::time::sleep(CHECK_INTERVAL).await;
                if self.health().of(server).claim_probe(Instant::now()) {
                    Box::pin(self.probe(server)).await;
                }
                if Some(started_at) < self.health().of(server).probe_failed_at {
                    return None;
                }
            }
        };
        tokio::select! {
            biased;
            result = work => Some(result),
            none = silence => none,
        }
    }

    async fn probe(&self, server: &ServerUrl) {
        // A slow name server does not show that this server hangs.
        if !matches!(raft_kv_names::known(server.authority()), Some(Ok(_))) {
            return;
        }
        let (request, started_at) = (HttpRequest::get("/livez"), Instant::now());
        let result = self.inner.pool.exchange(server, &request, started_at + PROBE_TIMEOUT).await;
        // A server that shuts down refuses connections at once, but completes its requests.
        if result.is_err() && SILENCE_MIN <= started_at.elapsed() {
            let (mut health, now) = (self.health(), Instant::now());
            health.of(server).probe_failed_at = Some(now);
            health.of(server).on_failure(Failure::Silent, now);
        }
    }

    /// May be held while the routes are locked, but must be locked first.
    pub(super) fn cluster_ids(&self) -> MutexGuard<'_, ClusterIds> {
        self.inner.cluster_ids.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn health(&self) -> MutexGuard<'_, Health> {
        self.inner.health.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
