//! A partial partition: two nodes cannot reach each other, but the third reaches both.

use crate::support::host_cluster::HostCluster;
use crate::support::http::Request;
use crate::support::{wait_for, wait_until};

#[test]
fn a_follower_that_is_cut_off_from_its_leader_serves_through_another_member() {
    let Some(cluster) = HostCluster::start(3) else { return };
    let succeed = |i, request: Request<'_>| {
        wait_for("a successful answer", || cluster.ask(i, &request).filter(|it| it.status < 300))
    };
    let leader = cluster.wait_leader();
    let [hub, follower] = cluster.others(leader)[..] else { panic!("there are three nodes") };
    let has_no_leader = || {
        cluster.ask(follower, &Request::get("/cluster/leader")).is_some_and(|it| it.status == 503)
    };
    cluster.hosts.disconnect_pair(leader, follower);
    wait_until("the follower has lost its leader", has_no_leader);

    succeed(follower, Request::put("/kv/color?timeout=2s", b"blue"));
    assert_eq!(succeed(hub, Request::get("/kv/color")).text(), "blue");
    succeed(hub, Request::put("/kv/color", b"red"));
    assert_eq!(succeed(follower, Request::get("/kv/color")).text(), "red");
    assert_eq!(succeed(follower, Request::get("/kv")).json()["items"][0]["value"], "red");
    let range = Request::post("/v3/kv/range", br#"{"key":"YQ==","range_end":"eg=="}"#);
    assert_eq!(succeed(follower, range).json()["kvs"][0]["value"], "cmVk");
    // Folders are listed from the node's own store, which is behind unless the hub leads by now.
    let folder = Request::get("/kv?separator=/&timeout=300ms");
    let folder = wait_for("an answer", || cluster.ask(follower, &folder));
    assert!(500 < folder.status || folder.text().contains("red"), "{}", folder.text());

    // The connection to the hub stays open, so a write that was sent there would be `unknown`.
    cluster.hosts.disconnect_pair(hub, follower);
    wait_until("the follower has no leader", has_no_leader);
    let write = Request::put("/kv/color?timeout=1s", b"green");
    let refusal = wait_for("an answer", || cluster.ask(follower, &write));
    assert_eq!(refusal.json()["outcome"], "not_applied", "{}", refusal.text());
}
