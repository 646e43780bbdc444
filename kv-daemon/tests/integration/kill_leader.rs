//! Leaders are killed with `kill -9` under load. No acknowledged write is lost, and writes continue
//! after a short gap (a time without acknowledged writes).
//!
//! `KILLS=100 cargo test --release -p kv-daemon --test integration kill_leader -- --nocapture`
//! prints each gap, the median and the longest.

use std::time::{Duration, Instant};

use crate::support::cluster::Cluster;
use crate::support::load::Load;
use crate::support::number_from_env;

/// Pitfall 32 of `docs/raft.md`: an acknowledged write is durable on a majority, whichever node is
/// killed.
#[test]
fn pitfall_32_killing_leaders_loses_nothing_and_clients_go_on() {
    let mut cluster = Cluster::start(3, &[]);
    let load = Load::start(&cluster.ports());
    let mut gaps = Vec::new();
    for kill in 1..=number_from_env("KILLS", 3) {
        let leader = cluster.wait_leader();
        load.wait_for_acknowledged_write();
        let killed_at = Instant::now();
        cluster.kill(leader);
        // `wait_for_acknowledged_write` counts only writes that begin after the kill.
        let gap = load.wait_for_acknowledged_write() - killed_at;
        let name = cluster.name(leader);
        println!("kill {kill}: {name} was the leader; writes continued after {gap:.0?}");
        gaps.push(gap);
        let new_leader = cluster.wait_leader();
        assert_ne!(new_leader, leader, "a node that is not running cannot lead");
        cluster.start_node(leader);
        cluster.wait_caught_up(leader);
    }
    gaps.sort();
    let median = gaps.get(gaps.len() / 2).copied().unwrap_or(Duration::ZERO);
    let longest = gaps.last().copied().unwrap_or(Duration::ZERO);
    println!("gaps of {} kills: median {median:.0?}, longest {longest:.0?}", gaps.len());
    cluster.wait_leader();
    load.stop_and_check();
}
