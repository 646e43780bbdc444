//! Tells the leader when this node's disk is short, so that it keeps less history and accepts only
//! what a quorum has room for (`raft_core::space`). A node with enough room sends nothing.

use std::sync::Arc;
use std::time::Duration;

use hyper::{HeaderMap, Method};
use kv_service::retention::concerns_leader;
use kv_service::rights::Principal;
use raft_core::transport::stream::PeerLink;

use crate::node::KvNode;
use crate::node::ticks::next_tick;
use crate::transport::PeerServer;
use crate::transport::discovery::send_as;
use crate::transport::headers::insert_peer_headers;

const REPORT_INTERVAL: Duration = Duration::from_millis(200);

pub async fn run(node: Arc<KvNode>, peer_server: PeerServer, history_bytes_max: u64) {
    let Some(raft) = node.raft() else { return };
    let handle = raft.handle.clone();
    peer_server.on_disk_report(move |member, report| {
        if handle.status().core.membership.contains(member) {
            handle.space_gauge().record_report(handle.now(), member, report);
        }
    });
    while !node.is_stopping() {
        next_tick(REPORT_INTERVAL).await;
        let (status, from) = (raft.handle.status(), node.me.node_id);
        if let Some(to) = status.leader().filter(|leader| *leader != from)
            && let Some(leader) = status.core.membership.member(to)
            && let Some(report) = raft.handle.space_gauge().usage().map(|usage| usage.report())
            && concerns_leader(&report, &raft.store, history_bytes_max)
        {
            let (tls, mut headers) = (node.tls.between_nodes.as_deref(), HeaderMap::new());
            insert_peer_headers(PeerLink { cluster: raft.cluster, from, to }, &mut headers);
            let (path, body) = ("/raft/disk", serde_json::json!(report).to_string().into());
            // The next report replaces a lost one.
            let _ = send_as(
                &Principal::Trusted,
                &leader.address,
                tls,
                (Method::POST, path),
                body,
                headers,
                node.deadlines().call,
            )
            .await;
        }
    }
}
