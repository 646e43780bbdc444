//! Finds out why slots that should move do not. Every node does so, since a page or an alert may look at
//! any of them. It sends nothing while no slots have to move.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use kv_service::rights::Principal;

use crate::node::KvNode;
use crate::node::requests::clusters;
use crate::node::ticks::next_tick;

const CHECK_INTERVAL: Duration = Duration::from_secs(2);

pub async fn run(node: Arc<KvNode>) {
    let mut had_obstacle = false;
    while !node.is_stopping() {
        next_tick(CHECK_INTERVAL).await;
        // One failure may be an election.
        let obstacle = find_obstacle(&node).await;
        let lasts = std::mem::replace(&mut had_obstacle, obstacle.is_some());
        node.surroundings().stuck_move = obstacle.filter(|_| lasts);
    }
}

async fn find_obstacle(node: &KvNode) -> Option<String> {
    let ownership = node.raft()?.store.ownership()?;
    let map = Some(ownership.shard_map()).filter(|map| !map.pace().paused)?;
    let moves = map.moves();
    let names = BTreeSet::from_iter(moves.iter().flat_map(|it| [&it.from, &it.to]));
    let members = Vec::from_iter(names.into_iter().filter_map(|name| map.member(name)));
    let deadline = Instant::now() + node.deadlines().change;
    let reports =
        clusters::fetch_reports(node, &Principal::Trusted, members.clone(), map.epoch(), deadline)
            .await;
    members.iter().zip(reports).find_map(|(member, report)| match report {
        Err(why) => {
            Some(format!("slots cannot move, because cluster {} gives no report: {why}", member.id))
        }
        Ok(report) => {
            let is_destination = moves.iter().any(|it| it.to == member.id);
            let (id, why) = report.imported.last_failure.filter(|_| is_destination)?;
            Some(format!("{id} has failed: {why}"))
        }
    })
}
