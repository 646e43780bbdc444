//! Nodes are killed with `kill -9` under load, all at once. No acknowledged write may be lost.

use crate::support::cluster::{Cluster, SHORT_ELECTION_TIMEOUT};
use crate::support::http::Request;
use crate::support::load::Load;
use crate::support::random::Random;
use crate::support::{number_from_env, wait_until};

/// Pitfalls 32, 44 and 46 of `docs/raft.md`. With small segments (log files) and frequent snapshots,
/// some kills happen while the node starts a new segment, writes a snapshot or removes old segments.
///
/// The kernel keeps what a killed process wrote, even without a sync. So this test notices if a node
/// acknowledges an entry without writing it, but not if the node omits the sync.
/// `raft-core/tests/integration/node_single.rs` tests syncing. For a long run:
/// `ROUNDS=50 cargo test --release -p system-tests kill_all -- --nocapture`.
#[test]
fn pitfall_32_killing_all_nodes_at_once_loses_nothing() {
    let flags =
        ["--snapshot-entries", "200", "--snapshot-bytes", "64KiB", "--segment-bytes", "64KiB"];
    let mut cluster = Cluster::start(3, &[&flags, SHORT_ELECTION_TIMEOUT].concat());
    let load = Load::start(&cluster.ports());
    wait_until("snapshots are taken", || {
        let status = cluster.call(0, &Request::get("/cluster/status")).json();
        200 <= status["snapshot_index"].as_u64().unwrap_or(0)
    });
    let mut random = Random::new(1);
    for round in 1..=number_from_env("ROUNDS", 2) {
        for _ in 0..20 + random.below(20) {
            load.wait_for_acknowledged_write();
        }
        cluster.kill_all();
        cluster.start_all();
        let leader = cluster.wait_leader();
        println!("round {round}: all nodes restarted, {} is the leader", cluster.name(leader));
    }
    load.wait_for_acknowledged_write();
    load.stop_and_check();
}
