//! Finds out for `kv_service` whether a client may have come to a copy through a URL of the shard map.

use std::time::Instant;

use hyper::header::{HOST, HeaderMap};
use kv_service::internal::Unready;
use kv_service::internal::serving::Event;

use super::KvNode;
use super::admin::own_urls::{find_targets, names, probe_timeout};

impl KvNode {
    pub(super) async fn check_way_in(
        &self,
        headers: &HeaderMap,
        may_write: bool,
    ) -> Result<(), Unready> {
        let (serving, connection_count) =
            (&self.sharding.serving, self.lifecycle.connection_count());
        let listed = serving.with(|it| it.way_in_to_check(connection_count, may_write).cloned());
        if let Some((raft, listed)) = self.raft().zip(listed) {
            let asked_at = Instant::now();
            let targets = find_targets(self, raft, &listed).await;
            let has_timed_out = probe_timeout(self) <= asked_at.elapsed();
            serving.tell(Event::WayInChecked { connection_count, targets, has_timed_out });
        }
        let hosts = [HOST.as_str(), "x-forwarded-host"].map(|it| headers.get(it)?.to_str().ok());
        let addresses = hosts
            .iter()
            .flatten()
            .flat_map(|host| ["", ":80", ":443"].map(|port| format!("{host}{port}")));
        let is_named = |url: &String| addresses.clone().any(|it| names(url, &it));
        serving.with(|it| it.check_way_in((connection_count, may_write), is_named))
    }
}
