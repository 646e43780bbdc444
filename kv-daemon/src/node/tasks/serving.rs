//! Carries out the steps by which `kv_service` decides whether this cluster may serve.

use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::future::join_all;
use kv_service::admin::map_change::MapChange;
use kv_service::internal::serving::{Event, Input, Node, Step};
use kv_service::internal::sharding::Intent;
use kv_service::request::Failure;
use raft_core::storage::disk::Disk;
use serde_json::Value;

use crate::node::admin::map_change::change_map;
use crate::node::admin::own_urls::{look_at, node_addresses};
use crate::node::admin::settings::fetch_settings;
use crate::node::admin::{Admin, Arrival};
use crate::node::client::Client;
use crate::node::clusters::survey_maps;
use crate::node::ticks::next_tick;
use crate::node::{KvNode, RunningRaft};
use crate::sharding::serving::store;
use crate::spawn;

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
        let facts = Node { is_leader: raft.handle.status().is_leader() };
        if !facts.is_leader {
            node.note_attempt(FOLLOW_TASK, None);
        }
        serving.with(|it| it.on(Event::Members(node_addresses(raft))));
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
            Step::AskPeers => Input::Done(has_serving_peer(&node, raft).await),
            Step::Survey(members) => Input::Surveyed(survey_maps(&node, &members).await),
            Step::Look(member) => Input::Seen(look_at(&node, raft, &member).await),
            Step::FollowNodes => conclude(
                &node,
                FOLLOW_TASK,
                follow_nodes(&node).await.err().map(|it| format!("{:?}", it.reason)),
            ),
        };
    }
}

/// A store asks only the nodes that its map lists, and only while it runs.
pub fn learn_from_peer(node: &KvNode, settings: &Value) {
    if settings["doubts_place"] == true {
        node.sharding.serving.tell(Event::PeerDoubts);
    }
    let name = settings["asked_as"].as_str().filter(|_| is_peer(node, settings));
    if let Some(name) = name.and_then(carp::ClusterName::new) {
        node.sharding.serving.tell(Event::AskedAsMember(name));
    }
}

fn is_peer(node: &KvNode, settings: &Value) -> bool {
    node.cluster().is_some_and(|it| settings["cluster"] == it.to_string())
}

fn conclude(node: &KvNode, task: &'static str, failure: Option<String>) -> Input {
    let input = Input::Done(failure.is_none());
    node.note_attempt(task, failure);
    input
}

async fn has_serving_peer(node: &KvNode, raft: &RunningRaft) -> bool {
    let status = raft.handle.status();
    let peers = status.core.membership.members().filter(|(id, _)| *id != node.me.node_id);
    let answers =
        join_all(Vec::from_iter(peers.map(|(_, it)| fetch_settings(node, &it.address)))).await;
    let serves = |it: &Value| it["has_unchecked_slots"] == false && it["doubts_place"] != true;
    answers.iter().flatten().any(|it| is_peer(node, it) && serves(it))
}

async fn follow_nodes(node: &KvNode) -> Result<(), Failure> {
    let client = Client::trusted();
    let deadline = Instant::now() + node.deadlines().change;
    let admin = Admin::new(Arrival::local(node, &client, deadline))?;
    change_map(admin, Intent::Change(MapChange::FollowNodes)).await.map(drop)
}
