//! Asks another node for the settings that should be the same everywhere, or for its status.

use bytes::Bytes;
use hyper::{HeaderMap, Method};
use kv_api::json::status::ClusterReport;
use kv_service::rights::Principal;
use serde_json::Value;

use crate::node::KvNode;
use crate::transport::discovery::send_as;

pub async fn fetch_settings(node: &KvNode, address: &str) -> Option<Value> {
    let (tls, request) = (node.tls.between_nodes.as_deref(), (Method::POST, "/raft/settings"));
    let (body, headers, timeout) = (Bytes::new(), HeaderMap::new(), node.deadlines().call);
    let answer = send_as(&Principal::Trusted, address, tls, request, body, headers, timeout);
    serde_json::from_slice(&answer.await.ok()?.body)
        .ok()
        .filter(|it: &Value| it["tokens"].is_boolean())
}

pub async fn fetch_status(node: &KvNode, address: &str) -> Option<ClusterReport> {
    let (tls, path) = (node.tls.between_nodes.as_deref(), "/cluster/status");
    let (body, headers) = (Bytes::new(), HeaderMap::new());
    let response = send_as(
        &Principal::Trusted,
        address,
        tls,
        (Method::GET, path),
        body,
        headers,
        node.deadlines_for_client().brief,
    );
    serde_json::from_slice(&response.await.ok()?.body).ok()
}
