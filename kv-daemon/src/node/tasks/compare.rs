//! Compares the replicas (`kv_service::store::fingerprint`). The leader appends the command. Each node
//! then fetches the fingerprints of the others, and judges only itself.

use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures_util::stream::{FuturesUnordered, StreamExt};
use hyper::{HeaderMap, Method};
use kv_service::rights::Principal;
use kv_service::store::comparison::Comparison;
use kv_service::store::fingerprint::{Compare, Fingerprint, Fingerprinter};
use kv_service::store::pins::Pinned;
use raft_core::membership::Membership;
use raft_core::transport::stream::PeerLink;
use raft_core::types::NodeId;
use tokio::time::sleep;

use crate::node::ticks::next_tick;
use crate::node::{KvNode, RunningRaft};
use crate::spawn;
use crate::transport::PeerServer;
use crate::transport::discovery::send_as;
use crate::transport::headers::insert_peer_headers;

pub const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// How often a member is asked that has not finished yet.
const POLLS_MAX: usize = 60;
/// Hashing takes a quarter of a core.
const REST_TO_WORK_RATIO: u32 = 3;

/// Returns when a majority has outvoted this node, and says how it differs.
pub async fn until_outvoted(
    node: &Arc<KvNode>,
    peer_server: &PeerServer,
    interval: Duration,
) -> String {
    let raft = node.raft().expect("Raft has started");
    let mut compared_at = Instant::now();
    loop {
        next_tick(POLL_INTERVAL).await;
        let status = raft.handle.status();
        let membership = &status.core.committed_membership;
        if status.core.is_ready_leader
            && 1 < membership.members().len()
            && let Some(command) =
                { Compare::if_due(&raft.store.view(), compared_at.elapsed(), interval) }
        {
            compared_at = Instant::now();
            raft.handle
                .propose(command.encode(), Some(compared_at + node.deadlines().change))
                .await;
        }
        let Some(view) = raft.store.take_comparison() else { continue };
        let Ok(Some(own)) = spawn::blocking(move || hash(&view)).await else {
            continue;
        };
        peer_server.set_fingerprint(own.encode());
        let comparison = collect(node, raft, membership, own).await;
        compared_at = Instant::now();
        record(node, &comparison);
        if let Some(why) = comparison.why_outvoted() {
            return why;
        }
    }
}

/// `None` if the view has kept too much memory alive.
fn hash(view: &Pinned<Fingerprinter>) -> Option<Fingerprint> {
    loop {
        let started_at = Instant::now();
        match view.with(Fingerprinter::step)? {
            None => std::thread::sleep(REST_TO_WORK_RATIO * started_at.elapsed()),
            fingerprint => return fingerprint,
        }
    }
}

async fn collect(
    node: &KvNode,
    raft: &RunningRaft,
    membership: &Membership,
    own: Fingerprint,
) -> Comparison {
    let (from, tls) = (node.me.node_id, node.tls.between_nodes.as_deref());
    let fetch = |to: NodeId, poll_count: usize| async move {
        let (address, mut headers) = (&membership.member(to)?.address, HeaderMap::new());
        insert_peer_headers(PeerLink { cluster: raft.cluster, from, to }, &mut headers);
        if poll_count != 0 {
            sleep(POLL_INTERVAL).await;
        }
        let path = "/raft/fingerprint";
        let answer = send_as(
            &Principal::Trusted,
            address,
            tls,
            (Method::POST, path),
            Bytes::new(),
            headers,
            node.deadlines().change,
        );
        Some((to, poll_count + 1, answer.await.ok().filter(|it| it.status.is_success())?.body))
    };
    let others = Vec::from_iter(membership.members().map(|it| it.0).filter(|id| *id != from));
    let mut answers = FuturesUnordered::from_iter(others.into_iter().map(|to| fetch(to, 0)));
    let mut comparison = Comparison::new(from, own, membership.clone());
    while comparison.why_outvoted().is_none()
        && let Some(answer) = answers.next().await
    {
        if let Some((to, poll_count, body)) = answer
            && comparison.on_answer(to, &body)
            && poll_count < POLLS_MAX
        {
            answers.push(fetch(to, poll_count));
        }
    }
    comparison
}

fn record(node: &KvNode, comparison: &Comparison) {
    let (found, mut known) = (comparison.differences(), node.integrity());
    known.comparison_count += u64::from(comparison.has_answers());
    known.difference_count += found.len() as u64;
    known.differences = found.iter().map(|it| it.text.clone()).collect();
    for difference in found {
        log::error!("{}", difference.text);
        known.last_difference = Some(difference.text);
    }
}
