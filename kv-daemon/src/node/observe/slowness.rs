//! Which node is slow, and by how much, for the list of problems and the metrics.

use super::problems::Code;
use crate::node::{KvNode, RunningRaft, name_of};
use crate::telemetry::prometheus::MetricsWriter;

/// Every voter names all slow voters, so that it does not matter which one an operator asks.
pub fn answers(raft: &RunningRaft) -> Vec<(Code, String)> {
    Vec::from_iter(raft.handle.slow_nodes().into_iter().map(|slow| {
        let status = raft.handle.status();
        let is_leader = status.core.leader == Some(slow.id);
        let message = format!(
            "{} answers in {:.1?}, while the other voters answer each other in {:.1?}",
            name_of(&status, slow.id),
            slow.round_trip,
            slow.usual_round_trip
        );
        (if is_leader { Code::SlowLeader } else { Code::SlowFollower }, message)
    }))
}

pub fn disk(node: &KvNode) -> Option<String> {
    let time = node.surroundings().syncs.slow_time()?;
    Some(format!("a disk sync takes {time:.1?} on average at {}", node.me.name))
}

pub fn add_families(text: &mut MetricsWriter, node: &KvNode, raft: &RunningRaft) {
    let verdict = raft.handle.slow_nodes().into_iter().find(|it| it.id == node.me.node_id);
    let sync_time = node.surroundings().syncs.slow_time();
    let name = "kv_node_slow_seconds";
    text.start_family(name, "gauge", "The time of an answer or a sync if it is slow, or else 0.");
    for (part, time) in [("answers", verdict.map(|it| it.round_trip)), ("disk", sync_time)] {
        text.sample(name, &[("part", part)], time.unwrap_or_default().as_secs_f64());
    }
}
