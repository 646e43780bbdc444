//! Asks another node for the settings that should be the same everywhere, or for its status.

use bytes::Bytes;
use hyper::{HeaderMap, Method, StatusCode};
use kv_client::json::status::ClusterReport;
use kv_service::internal::rights::Principal;
use serde_json::Value;

use crate::cluster::discovery::send_as;
use crate::node::KvNode;

/// With `needs_tokens`, a program that cannot tell its settings is asked whether it has tokens.
pub async fn fetch_settings(node: &KvNode, address: &str, needs_tokens: bool) -> Option<Value> {
    let send = |method, path| {
        let tls = node.tls.between_nodes.as_deref();
        send_as(
            &Principal::Trusted,
            address,
            tls,
            (method, path),
            Bytes::new(),
            HeaderMap::new(),
            node.deadlines().call,
        )
    };
    let answer = send(Method::POST, "/raft/settings").await.ok()?;
    // An older program writes an audit line for each request to /config, so that is asked only at need.
    if answer.status == StatusCode::NOT_FOUND && needs_tokens {
        let config: Value =
            serde_json::from_slice(&send(Method::GET, "/config").await.ok()?.body).ok()?;
        return config["settings"]["tokens"]
            .as_bool()
            .map(|it| serde_json::json!({ "tokens": it }));
    }
    serde_json::from_slice(&answer.body).ok().filter(|it: &Value| it["tokens"].is_boolean())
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
