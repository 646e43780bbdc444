//! What the last release stored opens whole. The system tests open the data of the earlier ones.

use crate::support::cluster::Cluster;
use crate::support::http::Request;
use crate::support::releases::{check_release, data_path};
use crate::support::wait_until;

#[test]
fn the_data_of_cf140012_opens_whole() {
    check_release("cf140012");
}

/// The rest of what nodes send each other is in `tests/wire`. This needs a running node.
#[test]
fn a_node_has_the_paths_and_the_settings_that_its_peers_ask_for() {
    let flags = "--quota=64MiB --disk-quota=1GiB --history-bytes=8MiB --max-value-size=1MiB \
                 --election-timeout=1s";
    let mut cluster = Cluster::start(1, &Vec::from_iter(flags.split(' ')));
    cluster.settle();
    let paths = "hello disk settings stake repair fingerprint level pre-vote request-vote heartbeat \
                 timeout-now read-index append-entries install-snapshot values control log propose \
                 propose-large";
    for path in paths.split(' ').map(|name| format!("/raft/{name}")) {
        let response = cluster.call(0, &Request::new("OPTIONS", &path));
        assert_eq!(response.status, 204, "{path}");
    }
    // A new node is healthy before it has recorded that it has no slots to check.
    let ask = || cluster.call(0, &Request::post("/raft/settings", b""));
    wait_until("the node has no slots to check", || ask().json()["has_unchecked_slots"] == false);
    let settings = ask();
    let id = cluster.call(0, &Request::get("/health")).json()["cluster"].to_string();
    let settings = settings.text().replace(&id, r#""00000000000000c1""#);
    let recorded = std::fs::read_to_string(data_path("../wire/recorded.txt")).unwrap();
    assert!(recorded.contains(&format!("\nsettings/plain {settings}\n")), "{settings}");
    let stake = cluster.call(0, &Request::post("/raft/stake", b""));
    let stake = stake.text().replace(&id, r#""00000000000000c1""#);
    assert!(recorded.contains(&format!("\nstake/empty {stake}\n")), "{stake}");
}
