//! Asks the other members of this cluster who loads them.

use std::time::Instant;

use bytes::Bytes;
use futures_util::future::join_all;
use hyper::header::AUTHORIZATION;
use hyper::{HeaderMap, Method, StatusCode};
use kv_api::headers::{CLUSTER_ID, FORWARDED, cluster_id_value};
use kv_api::json::top::TopReport;

use super::Admin;
use crate::transport::discovery::send_as;

/// A report for each other member; none if a member asks.
pub async fn of_other_members(admin: Admin<'_>) -> Vec<TopReport> {
    let Admin { node, raft, deadline, arrival } = admin;
    let time_left = deadline.saturating_duration_since(Instant::now());
    let timeout = node.deadlines().within(time_left).work.min(time_left);
    let mut headers = HeaderMap::new();
    headers.insert(&FORWARDED, 1.into());
    headers.insert(&CLUSTER_ID, cluster_id_value(Some(raft.cluster.0)));
    headers.extend(arrival.token.map(|token| (AUTHORIZATION, token.clone())));
    let (user, tls) = (arrival.client.principal(), node.tls.between_nodes.as_deref());
    let of_cluster = node.cluster_name().map_or(String::new(), |it| format!(" of cluster {it}"));
    let (membership, mut asking) = (raft.handle.status().core.membership.clone(), Vec::new());
    for (id, member) in membership.members() {
        if arrival.is_forwarded || id == node.me.node_id {
            continue;
        }
        let (name, request) = (format!("{}{of_cluster}", member.name), (Method::GET, "/top"));
        let answer =
            send_as(user, &member.address, tls, request, Bytes::new(), headers.clone(), timeout);
        asking.push(
            async move { report_in(&name, answer.await.ok().map(|it| (it.status, it.body))) },
        );
    }
    join_all(asking).await
}

/// The report in the answer of a node or a cluster, or one that says why it is missing.
pub fn report_in(name: &str, answer: Option<(StatusCode, Bytes)>) -> TopReport {
    let why = match answer {
        None => "does not answer".to_owned(),
        Some((status, body)) => match serde_json::from_slice(&body) {
            Ok(report) => return report,
            Err(_) => format!("answers {status}"),
        },
    };
    TopReport { missing: vec![format!("{name} {why}")], ..TopReport::default() }
}
