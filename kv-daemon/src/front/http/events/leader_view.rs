//! Only the leader knows each member's replication progress. A follower therefore fetches the
//! leader's `/cluster/status`, so that `GET /events` shows the same progress on every node. The
//! answer is cached and shared by all streams.

use std::time::{Duration, Instant};

use bytes::Bytes;
use serde_json::Value;
use tokio::sync::Mutex;
use warp::http::{HeaderMap, Method};

use crate::cluster::discovery;
use crate::node::{KvNode, Serving};

/// How long an answer is cached. This limits the rate of requests to the leader.
const CACHE_DURATION: Duration = Duration::from_millis(200);
/// How long an event stream waits for the leader's answer.
const ANSWER_TIMEOUT: Duration = Duration::from_millis(500);

/// The leader's last status and when it arrived. The status is null if the request failed.
#[derive(Default)]
pub struct LeaderStatusCache(Mutex<Option<(Instant, Value)>>);

impl LeaderStatusCache {
    /// Overwrites the fields about members in this node's `status` with the leader's values.
    /// Changes nothing if this node leads, knows no leader, or gets no answer.
    pub async fn merge_into(&self, status: &mut Value, node: &KvNode, serving: &Serving) {
        let own_status = serving.handle.status();
        let leader = own_status.leader().filter(|_| !own_status.is_leader());
        let Some(leader) = leader.and_then(|id| own_status.core.membership.member(id)) else {
            return;
        };
        let mut last = self.0.lock().await;
        let (_, answer) = match &mut *last {
            Some(fresh) if fresh.0.elapsed() < CACHE_DURATION => fresh,
            stale => {
                let answer = fetch_status(node, &leader.address).await.unwrap_or_default();
                stale.insert((Instant::now(), answer))
            }
        };
        // Use the answer only if both nodes agree on the leader, and the leader itself sent it.
        let agrees = ["cluster", "term", "leader"].iter().all(|it| answer[it] == status[it]);
        if agrees && answer["id"] == answer["leader"] {
            for field in ["members", "quorum", "failure_tolerance", "changing"] {
                status[field] = answer[field].clone();
            }
        }
    }
}

/// Fetches the leader's status. No token is sent: in a cluster that requires tokens, nodes
/// authenticate each other with certificates.
async fn fetch_status(node: &KvNode, address: &str) -> Option<Value> {
    let (tls, path) = (node.tls.nodes.as_deref(), "/cluster/status");
    let (body, headers) = (Bytes::new(), HeaderMap::new());
    let answer =
        discovery::send_request(address, tls, Method::GET, path, body, headers, ANSWER_TIMEOUT);
    serde_json::from_slice(&answer.await.ok()?.body).ok()
}
