//! Leaders are killed with `kill -9` under load. No acknowledged write is lost, and writes continue
//! afterwards.
//!
//! `KILLS=100` in the environment makes the test longer.

use crate::support::cluster::Cluster;
use crate::support::load::Load;
use crate::support::number_from_env;

/// Pitfall 32 of `docs/raft.md`: an acknowledged write is durable on a majority, whichever node is
/// killed.
#[test]
fn pitfall_32_killing_leaders_loses_nothing_and_clients_go_on() {
    let mut cluster = Cluster::start(3, &[]);
    let load = Load::start(&cluster.ports());
    for _ in 0..number_from_env("KILLS", 3) {
        let leader = cluster.wait_leader();
        load.wait_for_acknowledged_write();
        cluster.kill(leader);
        // `wait_for_acknowledged_write` counts only writes that begin after the kill.
        load.wait_for_acknowledged_write();
        let new_leader = cluster.wait_leader();
        assert_ne!(new_leader, leader, "a node that is not running cannot lead");
        cluster.start_node(leader);
        cluster.wait_caught_up(leader);
    }
    cluster.wait_leader();
    load.stop_and_check();
}
