//! Keeps the addresses of a long-lived client up to date, in the background: the members of the
//! cluster of the given servers, and the shard map. It cannot wait for a failure, since by then no
//! known address may be left to ask.

use std::sync::atomic::AtomicU64;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use futures_util::future::join_all;
use kv_api::json::status::ClusterStatus;
use kv_api::url::ServerUrl;

use crate::failover::PROBE_TIMEOUT;
use crate::health::Round;
use crate::keys::parse_json;
use crate::pool::{HttpRequest, HttpResponse};
use crate::retry::Target;
use crate::route_cache::Servers;
use crate::{Client, Inner};

/// A client that ends sooner than this sends no request for discovery.
const FIRST_DELAY: Duration = Duration::from_secs(1);
const INTERVAL: Duration = Duration::from_secs(2);
const MEMBERS_MAX: usize = 64;
const STATUS_PATH: &str = "/cluster/status";

impl Client {
    /// The given servers, then the other members of their cluster that the client has found.
    #[doc(hidden)]
    pub fn known_servers(&self) -> Vec<ServerUrl> {
        self.inner.routes.home_servers().list().to_vec()
    }

    /// Starts the task, unless it runs. It ends after the last clone of the client is dropped.
    pub(super) fn start_discovery(&self) {
        if self.settings().use_shard_map {
            self.inner.discovery.spawn_unless_running(|| {
                let first_at = self.inner.first_answer_at.get_or_init(Instant::now);
                Client::discover(
                    Arc::downgrade(&self.inner),
                    FIRST_DELAY.saturating_sub(first_at.elapsed()),
                )
            });
        }
    }

    async fn discover(inner: Weak<Inner>, first_delay: Duration) {
        for turn in 0.. {
            tokio::time::sleep(if turn == 0 { first_delay } else { INTERVAL }).await;
            let Some(inner) = inner.upgrade() else { return };
            let client = Client { inner, reported_count: AtomicU64::new(0) };
            tokio::join!(
                client.learn_members(),
                client.return_to_given_servers(),
                client.check_shard_map(turn)
            );
        }
    }

    async fn learn_members(&self) {
        let routes = &self.inner.routes;
        let known = routes.home_servers();
        let Some((server, reply)) = self.ask_in_turn(known.list(), STATUS_PATH).await else {
            return;
        };
        let Ok(mut status) = parse_json::<ClusterStatus>(&reply) else { return };
        if status.cluster.is_empty() {
            return;
        }
        // A node that is cut off does not hear of new members.
        if status.leader.is_none() {
            return self.on_refused(&server);
        }
        // The node that has answered comes last: it may be a given server under another name.
        status.members.sort_by_key(|member| member.id == status.id);
        let urls = status
            .members
            .iter()
            .take(MEMBERS_MAX)
            .filter_map(|it| it.url.parse::<ServerUrl>().ok());
        let urls = urls.filter(|url| url.uses_tls() || !server.uses_tls());
        let (known, cluster) = (known.list(), &status.cluster);
        let checks = Vec::from_iter(urls.map(|url| async move {
            (known.contains(&url) || self.belongs_to(&url, cluster).await).then_some(url)
        }));
        routes.set_learned_servers(join_all(checks).await.into_iter().flatten().collect());
    }

    /// From the client's network, the address of a member may lead nowhere, or to something else.
    async fn belongs_to(&self, server: &ServerUrl, cluster: &str) -> bool {
        let (request, deadline) = (HttpRequest::get(STATUS_PATH), Instant::now() + PROBE_TIMEOUT);
        let reply = self.inner.pool.exchange(server, &request, deadline).await;
        reply.is_ok_and(|it| parse_json::<ClusterStatus>(&it).is_ok_and(|it| it.cluster == cluster))
    }

    /// Learned servers are used only until a given one is ready again.
    async fn return_to_given_servers(&self) {
        let (given, home) = (&self.settings().servers, self.inner.routes.home_servers());
        if !given.contains(&self.next_server(&mut Round::default(), home.list())) {
            let checks = Vec::from_iter(given.iter().map(|server| self.ask(server, "/readyz")));
            for (server, reply) in given.iter().zip(join_all(checks).await) {
                if reply.is_some() {
                    self.on_served(server);
                }
            }
        }
    }

    /// Asks the members of the map in turn, and at first all of them. An answer has the id of its
    /// cluster and the epoch of its map.
    async fn check_shard_map(&self, turn: usize) {
        let members = self.inner.routes.members();
        let clusters = Vec::from_iter(members.iter().filter_map(|it| Servers::from_urls(&it.urls)));
        let due =
            clusters.iter().enumerate().filter(|(i, _)| turn == 0 || *i == turn % clusters.len());
        let checks =
            Vec::from_iter(due.map(|(_, servers)| self.ask_in_turn(servers.list(), "/livez")));
        join_all(checks).await;
        if self.inner.routes.knows_map_exists() {
            self.refresh_map(Instant::now() + 2 * PROBE_TIMEOUT, Target::default()).await;
        }
    }

    async fn ask_in_turn(
        &self,
        servers: &[ServerUrl],
        path: &str,
    ) -> Option<(ServerUrl, HttpResponse)> {
        let mut round = Round::default();
        while !round.is_complete(servers) {
            let server = self.next_server(&mut round, servers);
            match self.ask(&server, path).await {
                Some(reply) => return Some((server, reply)),
                None => self.on_refused(&server),
            }
        }
        self.on_round_failed(servers);
        None
    }

    /// The response to a `GET`, if it is quick, a success, and from the expected cluster.
    pub(super) async fn ask(&self, server: &ServerUrl, path: &str) -> Option<HttpResponse> {
        let mut request = HttpRequest::get(path);
        self.address_to_cluster(&mut request.headers, server, None);
        let attempt = self.begin_attempt(server);
        let reply = self
            .inner
            .pool
            .exchange(server, &request, Instant::now() + PROBE_TIMEOUT)
            .await
            .ok()?;
        attempt.on_answer(&reply.headers);
        reply.status.is_success().then_some(reply)
    }
}
