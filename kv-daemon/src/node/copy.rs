//! Keeps the clients of a sharded store away from a copy of one of its clusters. A load balancer may begin to lead
//! to the copy at any time, and its slots may have moved on since the backup.

use std::time::Duration;

use futures_util::future::join_all;
use hyper::header::{HOST, HeaderMap};
use kv_service::internal::Unready;
use kv_service::sharding::own_urls::{Standing, Target};
use tokio::time::timeout;

use super::KvNode;
use super::admin::own_urls::{find_target, names};

/// Each new connection to a copy waits this long if the original's machines are silent.
const PROBE_TIMEOUT: Duration = Duration::from_millis(500);

impl KvNode {
    /// Whether it serves its slots without having asked the other clusters.
    pub(super) fn serves_as_copy(&self) -> bool {
        self.has_unchecked_slots()
            && matches!(self.sharding.identity.standing(), Standing::Unlisted | Standing::Copy)
    }

    /// Finds out whether a client may have come through a URL of the shard map. If one leads here by now, this cluster
    /// is no copy any more, and waits like any restored member.
    pub(super) async fn check_way_in(&self, headers: &HeaderMap) -> Result<(), Unready> {
        let identity = &self.sharding.identity;
        let raft = self.raft().filter(|_| self.serves_as_copy());
        let Some((raft, listed)) = raft.zip(identity.listed_member()) else { return Ok(()) };
        let connection_count = self.lifecycle.connection_count();
        if identity.checked_connection_count() < connection_count {
            let probes = listed.urls.iter().map(|url| find_target(self, raft, &listed, url));
            let found = join_all(Vec::from_iter(probes.map(|it| timeout(PROBE_TIMEOUT, it)))).await;
            let targets = Vec::from_iter(found.into_iter().map(|it| it.unwrap_or(Target::Nothing)));
            identity.note_check(connection_count, &targets);
        }
        // Some load balancers do not let a node reach itself.
        let hosts = [HOST.as_str(), "x-forwarded-host"].map(|it| headers.get(it)?.to_str().ok());
        let addresses = hosts
            .iter()
            .flatten()
            .flat_map(|host| ["", ":80", ":443"].map(|port| format!("{host}{port}")));
        let is_named = |url: &String| addresses.clone().any(|it| names(url, &it));
        match self.serves_as_copy() && (identity.is_reached() || listed.urls.iter().any(is_named)) {
            true => Err(Unready::Attachment(listed.id)),
            false => Ok(()),
        }
    }
}
