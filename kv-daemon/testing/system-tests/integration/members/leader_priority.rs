//! `--leader-priority` on real processes.

use serde_json::json;

use crate::support::cluster::Cluster;
use crate::support::http::Request;
use crate::support::kv::kv_at;
use crate::support::wait_until;

#[test]
fn the_preferred_node_gets_the_lead_back_after_a_restart() {
    let mut cluster = Cluster::start(3, &[]);
    let leader = cluster.settle();
    let preferred = cluster.others(leader)[0];
    cluster.node_setup_mut(preferred).flags.push("--leader-priority=7".to_owned());
    for _ in 0..2 {
        cluster.stop(preferred);
        cluster.put(leader, "/kv/color", b"blue");
        cluster.start_node(preferred);
        wait_until("the preferred node leads", || cluster.wait_leader() == preferred);
    }
    let mut priorities = json!({ "node1": 0, "node2": 0, "node3": 0 });
    priorities[cluster.name(preferred)] = json!(7);
    wait_until("the leader knows all priorities", || {
        let status = cluster.call(preferred, &Request::get("/cluster/status"));
        status.json()["leader_priorities"] == priorities
    });
    let output = kv_at(cluster.ports()[preferred], "cluster-status");
    let shown = format!("leader priorities: {} 7", cluster.name(preferred));
    assert!(output.stderr.contains(&shown), "{output:?}");
}
