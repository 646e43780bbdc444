//! `kv carp check`: asks every node of every cluster for its shard map, and compares the maps.
//! Exits with code 8 if they differ or if a node does not answer. While slots move, the map changes
//! all the time, so an older map is accepted if it has the same plan: the same members, and the
//! same final owner for each slot.

use carp::ShardMap;
use futures_util::future::join_all;
use kv_client::ServerUrl;
use kv_client::pool::Call;
use serde_json::json;

use crate::exit::{CliError, UNHEALTHY};
use crate::output::{self, Table};
use crate::session::Session;

const SAME_PLAN: &str = "same plan; slots are moving";

pub async fn check(session: &Session) -> Result<(), CliError> {
    let newest = super::load(session, None).await?;
    let nodes: Vec<(String, ServerUrl)> = newest
        .members()
        .iter()
        .flat_map(|member| super::servers(member).into_iter().map(|it| (member.id.to_string(), it)))
        .collect();
    let node_maps = join_all(nodes.iter().map(|(_, server)| fetch_map(session, server))).await;
    // A node may have a newer map than the one fetched first. Compare every node's map with the
    // newest of them.
    let newest = node_maps
        .iter()
        .flatten()
        .fold(&newest, |newest, copy| if newest.epoch() < copy.epoch() { copy } else { newest });

    let mut table = Table::new(&["cluster", "server", ">epoch", "shard map"]);
    let mut nodes_json = Vec::new();
    let mut mismatch_count = 0;
    for ((cluster, server), copy) in nodes.iter().zip(&node_maps) {
        let result = match copy {
            Ok(copy) if copy == newest => "same".to_owned(),
            Ok(copy) if copy.epoch() == newest.epoch() => "differs, with the same epoch".to_owned(),
            Ok(copy) if has_same_plan(copy, newest) => SAME_PLAN.to_owned(),
            Ok(copy) => format!("outdated; {} slots have moved since", copy.diff(newest).len()),
            Err(why) => why.clone(),
        };
        let agrees = result == "same" || result == SAME_PLAN;
        mismatch_count += usize::from(!agrees);
        let epoch = copy.as_ref().ok().map(ShardMap::epoch);
        nodes_json.push(json!({
            "cluster": cluster, "server": server.to_string(), "epoch": epoch, "agrees": agrees,
            "result": result,
        }));
        let epoch = epoch.map_or("-".to_owned(), |epoch| epoch.to_string());
        table.row([cluster.clone(), server.to_string(), epoch, result]);
    }
    let document =
        json!({ "epoch": newest.epoch(), "agree": mismatch_count == 0, "nodes": nodes_json });
    output::print_data(session.format, &table, &document)?;
    if mismatch_count == 0 {
        session.note(format!(
            "all {} nodes have the {} of epoch {}",
            nodes.len(),
            if newest.slots_left() == 0 { "shard map" } else { "plan" },
            newest.epoch()
        ));
        return Ok(());
    }
    Err(CliError::new(
        UNHEALTHY,
        format!(
            "{mismatch_count} of {} nodes do not have the newest shard map, or did not answer",
            nodes.len()
        ),
    ))
}

/// Whether slots are moving, and both maps have the same members and the same final owner for each
/// slot.
fn has_same_plan(copy: &ShardMap, newest: &ShardMap) -> bool {
    newest.slots_left() != 0
        && copy.members() == newest.members()
        && newest.slots().all().all(|slot| copy.target(slot) == newest.target(slot))
}

async fn fetch_map(session: &Session, server: &ServerUrl) -> Result<ShardMap, String> {
    let reply = session.client.request_from(server, Call::get("/carp")).await;
    let reply = reply.map_err(|error| error.to_string())?;
    match reply.status.as_u16() {
        200 => ShardMap::from_json(&reply.body).map_err(|error| error.to_string()),
        404 => Err("has no shard map".to_owned()),
        status => Err(format!("unexpected status {status}")),
    }
}
