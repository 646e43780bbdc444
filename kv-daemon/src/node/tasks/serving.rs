//! Carries out the steps by which `kv_service` decides whether this cluster may serve.

use std::sync::Arc;
use std::time::{Duration, Instant};

use carp::Epoch;
use futures_util::future::join_all;
use kv_api::failure::Failure;
use kv_client::ServerUrl;
use kv_service::admin::map_change::MapChange;
use kv_service::request::Request;
use kv_service::sharding::serving::{Event, Input, Node, Step};
use kv_service::store::map_order::MapOrder;
use raft_core::storage::disk::Disk;
use serde_json::Value;

use crate::node::access::client::Client;
use crate::node::admin::map_change::change_map;
use crate::node::admin::{Admin, Arrival};
use crate::node::events::members_event;
use crate::node::requests::clusters::survey_maps;
use crate::node::ticks::next_tick;
use crate::node::{KvNode, RequestOrigin};
use crate::sharding::serving::store;
use crate::spawn;
use crate::transport::discovery::fetch_hello;

const FOLLOW_TASK: &str = "list the new nodes in the shard map";

pub async fn run(node: Arc<KvNode>, disk: Arc<dyn Disk>) {
    let Some(raft) = node.raft() else { return };
    let (serving, mut input) = (&node.sharding.serving, Input::Done(true));
    let (mut epochs, mut leaders) =
        (node.sharding.subscribe_to_epochs(), node.leadership_changes.subscribe());
    while !node.is_stopping() {
        let Ok(view) = raft.whole_view() else {
            next_tick(Duration::from_millis(100)).await;
            continue;
        };
        let epoch = view.ownership().map_or(0, |it| it.shard_map().epoch().0);
        let status = raft.handle.status();
        let facts = Node { is_leader: status.is_leader(), cluster_id: raft.cluster.0 };
        if !facts.is_leader {
            node.note_attempt(FOLLOW_TASK, None);
        }
        serving.with(|it| it.on(members_event(&node, &status.core.membership)));
        let (stepping, now, has_maps) =
            (Arc::clone(&node), raft.handle.now(), !matches!(input, Input::Done(_)));
        let step = move || stepping.sharding.serving.with(|it| it.step(now, &view, facts, input));
        let Ok(step) = (if has_maps { spawn::blocking(step).await } else { Ok(step()) }) else {
            return;
        };
        input = match step {
            Step::Wait(pause) => {
                tokio::select! {
                    () = pause.map_or_else(|| next_tick(Duration::from_secs(1)), tokio::time::sleep) => {}
                    () = serving.events.notified() => {}
                    _ = epochs.wait_for(|it| epoch < *it) => {}
                    _ = leaders.changed() => {}
                }
                Input::Done(true)
            }
            Step::Record(record) => {
                let disk = Arc::clone(&disk);
                let Ok(stored) = spawn::blocking(move || store(&*disk, &record)).await else {
                    return;
                };
                conclude(
                    &node,
                    "record its place in the shard map",
                    stored.err().map(|it| it.to_string()),
                )
            }
            Step::CatchUp => {
                Input::Done(raft.read_barrier(Instant::now() + node.deadlines().work).await.is_ok())
            }
            Step::Survey(members) => Input::Surveyed(survey_maps(&node, &members).await),
            Step::FindTwin(urls) => {
                let answers = join_all(Vec::from_iter(urls.iter().map(|it| is_twin(&node, it))));
                Input::Done(answers.await.contains(&true))
            }
            Step::Resign(epoch) => Input::Done(resign(&node, epoch).await.is_some()),
            Step::FollowNodes { listed, urls } => {
                let followed = follow_nodes(&node, MapChange::FollowNodes { listed, urls }).await;
                conclude(&node, FOLLOW_TASK, followed.err().map(|it| format!("{:?}", it.reason)))
            }
        };
    }
}

/// A store asks only the nodes that its map lists, and only while it runs.
pub fn learn_from_peer(node: &KvNode, settings: &Value) {
    if !node.cluster().is_some_and(|it| settings["cluster"] == it.to_string()) {
        return;
    }
    if let Some(epoch) = settings["replaced_at"].as_u64() {
        node.sharding.serving.tell(Event::PeerIsReplaced(Epoch(epoch)));
    }
    if let Some(name) = settings["asked_as"].as_str().and_then(carp::ClusterName::new) {
        node.sharding.serving.tell(Event::AskedAsMember(name));
    }
}

fn conclude(node: &KvNode, task: &'static str, failure: Option<String>) -> Input {
    let input = Input::Done(failure.is_none());
    node.note_attempt(task, failure);
    input
}

/// Whether the process at `url` is another one that runs on a copy of this node's directory.
async fn is_twin(node: &KvNode, url: &str) -> bool {
    let Ok(url) = url.parse::<ServerUrl>() else { return false };
    let tls = node.tls.between_nodes.as_deref();
    let hello = fetch_hello(url.authority(), tls, node.deadlines_for_client()).await;
    hello.is_ok_and(|it| {
        it.identity.node_id == node.me.node_id && it.identity.address != node.me.address
    })
}

async fn resign(node: &KvNode, epoch: Epoch) -> Option<()> {
    let (cluster, map_json) = (node.cluster_name()?, MapOrder::Resign(epoch).encode());
    let (deadline, name) = (Instant::now() + node.deadlines().work, cluster.clone());
    let request = Request::SetMap { cluster, map_json };
    node.serve_request(request, deadline, RequestOrigin::of_node()).await.ok()?;
    log::warn!("the shard map of epoch {epoch} shows that this cluster is not the member {name}");
    Some(())
}

async fn follow_nodes(node: &KvNode, intent: MapChange) -> Result<(), Failure> {
    let client = Client::trusted();
    let deadline = Instant::now() + node.deadlines().change;
    let admin = Admin::new(Arrival::local(node, &client, deadline))?;
    change_map(admin, intent).await.map(drop)
}
