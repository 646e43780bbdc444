//! `RUST_LOG` selects whether a server logs the decisions of Raft.

use crate::support::budget;
use crate::support::cluster::Cluster;
use crate::support::daemon::{Exit, Setup};
use crate::support::http::Request;
use crate::support::sandbox::Sandbox;
use crate::support::wait_until;

/// Regression: the node never asked the consensus core for its decisions, so `debug` added none.
#[test]
fn the_level_debug_shows_the_decisions_of_raft() {
    budget::reserve(4);
    let filters = ["debug", "distributed_kv_store::raft=trace", "distributed_kv_store=debug"];
    let mut cluster = Cluster::prepare(3, &[]);
    for (i, filter) in filters.into_iter().enumerate() {
        cluster.node_setup_mut(i).log_filter = Some(filter.to_owned());
    }
    cluster.start_all();
    cluster.put(0, "/kv/color", b"blue");

    let sandbox = Sandbox::new();
    let mut setup = Setup::new(sandbox.root(), "quiet", sandbox.reserve_port());
    setup.flags = vec!["--join".to_owned(), cluster.node_setup_mut(0).address()];
    setup.log_filter = Some("info".to_owned());
    let mut quiet_node = setup.start();
    quiet_node.wait_ready();

    // Which node makes these decisions depends on who is elected.
    for decision in ["vote? from", "leads, elected by", " commits ", "changes the membership"] {
        wait_until(decision, || (0..3).any(|i| cluster.daemon(i).stderr().contains(decision)));
    }
    // Every node decides about its own snapshot, so this tests each of the filters.
    let snapshot = Request { method: "POST", target: "/cluster/snapshot", headers: &[], body: b"" };
    cluster.settle();
    for i in 0..3 {
        assert_eq!(cluster.call(i, &snapshot).status, 200);
        cluster.daemon(i).wait_for_log_text("own snapshot");
    }

    assert_eq!(quiet_node.terminate(), Exit::Code(0));
    let log = quiet_node.stderr();
    assert!(!log.contains("DEBUG"), "{log}");
}
