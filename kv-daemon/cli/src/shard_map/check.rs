//! `kv carp check`: asks every node of every cluster for its shard map, and compares the maps.
//! Exits with [`UNHEALTHY`] if the maps differ or if a node does not answer.
//!
//! While slots (groups of keys) move between clusters, the map and its epoch (version) change all
//! the time. So an older map is accepted if it has the same plan as the newest map. Two maps have
//! the same plan if they list the same members (clusters) and the same final owner for each slot.

use carp::ShardMap;
use futures_util::future::join_all;
use kv_client::internal::pool::HttpRequest;
use serde_json::json;

use crate::exit::{CliError, UNHEALTHY};
use crate::output::{self, Table};
use crate::session::Session;
use crate::survey::{Cluster, Node};

pub async fn check(session: &Session) -> Result<(), CliError> {
    let first_fetched_map = super::load_map(session, None).await?;
    let clusters = Cluster::all_of(session, &first_fetched_map);
    let surveys = join_all(clusters.iter().map(|it| it.survey(session))).await;
    let mut nodes = Vec::new();
    for (member, survey) in first_fetched_map.members().iter().zip(surveys) {
        nodes.extend(survey.listed.into_iter().map(|it| (member.id.to_string(), it)));
    }
    let node_maps = join_all(nodes.iter().map(|(_, node)| fetch_map(session, node))).await;
    // A node may have a newer map than the one fetched first. Compare every node's map with the
    // newest of them.
    let newest = node_maps.iter().flatten().fold(&first_fetched_map, |newest, node_map| {
        if newest.epoch() < node_map.epoch() { node_map } else { newest }
    });

    let mut table = Table::new(&["cluster", "server", ">epoch", "shard map"]);
    let mut nodes_json = Vec::new();
    let mut mismatch_count = 0;
    for ((cluster, Node { url: server, .. }), fetch_result) in nodes.iter().zip(&node_maps) {
        let (agrees, verdict) = match fetch_result {
            Ok(node_map) if node_map == newest => (true, "same".to_owned()),
            Ok(node_map) if node_map.epoch() == newest.epoch() => {
                (false, "differs, with the same epoch".to_owned())
            }
            Ok(node_map) if has_same_plan(node_map, newest) => {
                (true, "same plan; slots are moving".to_owned())
            }
            Ok(node_map) => {
                (false, format!("outdated; {} slots have moved since", node_map.diff(newest).len()))
            }
            Err(why) => (false, why.clone()),
        };
        mismatch_count += usize::from(!agrees);
        let epoch = fetch_result.as_ref().ok().map(ShardMap::epoch);
        nodes_json.push(json!({
            "cluster": cluster, "server": server.to_string(), "epoch": epoch, "agrees": agrees,
            "result": verdict,
        }));
        let epoch = epoch.map_or("-".to_owned(), |epoch| epoch.to_string());
        table.add_row([cluster.clone(), server.to_string(), epoch, verdict]);
    }
    let document =
        json!({ "epoch": newest.epoch(), "agree": mismatch_count == 0, "nodes": nodes_json });
    output::print_data(session.format, &table, &document)?;
    if mismatch_count == 0 {
        session.print_note(format!(
            "all {} nodes have the {} of epoch {}",
            nodes.len(),
            if newest.slots_to_move() == 0 { "shard map" } else { "plan" },
            newest.epoch()
        ));
        return Ok(());
    }
    let has_fork =
        node_maps.iter().flatten().any(|it| it.epoch() == newest.epoch() && it != newest);
    let advice = match has_fork {
        true => ". Choose one of the maps with kv carp adopt; kv health shows the whole command",
        false => "",
    };
    Err(CliError::new(
        UNHEALTHY,
        format!(
            "{mismatch_count} of {} nodes do not have the newest shard map, or did not answer{advice}",
            nodes.len()
        ),
    ))
}

/// Whether slots are moving, and both maps have the same members and the same final owner for each
/// slot.
fn has_same_plan(node_map: &ShardMap, newest: &ShardMap) -> bool {
    newest.slots_to_move() != 0
        && node_map.members() == newest.members()
        && newest.slot_bits().all_slots().all(|slot| node_map.target(slot) == newest.target(slot))
}

async fn fetch_map(session: &Session, node: &Node) -> Result<ShardMap, String> {
    node.reply.as_ref().map_err(String::clone)?;
    let reply = session.client.request_to_server(&node.url, HttpRequest::get("/carp")).await;
    let reply = reply.map_err(|error| error.to_string())?;
    match reply.status.as_u16() {
        200 => ShardMap::from_json(&reply.body).map_err(|error| error.to_string()),
        404 => Err("has no shard map".to_owned()),
        status => Err(format!("unexpected status {status}")),
    }
}
