//! Partial partitions: some pairs of nodes cannot reach each other, but one node reaches all. The
//! cluster should accept writes again after a few election timeouts. The scenarios are from the
//! OmniPaxos paper (EuroSys 2023). In these scenarios, some Raft implementations make no progress
//! until the partition ends.
//!
//! `PARTITION_ROUNDS=20` in the environment makes the tests longer.

use std::time::{Duration, Instant};

use crate::support::cluster::SHORT_ELECTION_TIMEOUT;
use crate::support::host_cluster::HostCluster;
use crate::support::http::Request;
use crate::support::{number_from_env, wait_for, wait_until};

/// What [`SHORT_ELECTION_TIMEOUT`] sets.
const ELECTION_TIMEOUT: Duration = Duration::from_millis(400);

/// Only the links between one follower (the hub) and each other node (the spokes) still work. The
/// leader is a spoke, so it reaches only the hub and has no majority.
#[test]
fn writes_resume_when_only_one_follower_reaches_all_nodes() {
    check_recovery(5, |leader, others| {
        let hub = others[0];
        let spokes: Vec<usize> = others[1..].iter().copied().chain([leader]).collect();
        let links_to_later_spokes =
            |(i, a): (usize, &usize)| spokes[i + 1..].iter().map(|b| (*a, *b)).collect();
        (hub, spokes.iter().enumerate().flat_map::<Vec<_>, _>(links_to_later_spokes).collect())
    });
}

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

/// In each round, cuts some links, writes through the hub (the node that still reaches all others)
/// for a few seconds, and restores the links.
/// `choose_partition` gets the leader and the other nodes, and returns the hub and the links to
/// cut.
fn check_recovery(
    node_count: usize,
    choose_partition: impl Fn(usize, &[usize]) -> (usize, Vec<(usize, usize)>),
) {
    let Some(cluster) = HostCluster::start_with_flags(node_count, SHORT_ELECTION_TIMEOUT) else {
        return;
    };
    let can_write = |i: usize| {
        let answer = cluster.ask(i, &Request::put("/kv/color?timeout=200ms", b"blue"));
        answer.is_some_and(|answer| answer.status < 300)
    };
    for _ in 0..number_from_env("PARTITION_ROUNDS", 1) {
        let leader = cluster.wait_leader();
        let (hub, links_to_cut) = choose_partition(leader, &cluster.others(leader));
        wait_until("writes succeed", || can_write(hub));
        links_to_cut.iter().for_each(|(a, b)| cluster.hosts.disconnect_pair(*a, *b));
        let cut_at = Instant::now();
        // Keep writing for ten election timeouts, which is long enough to notice a leader that is
        // replaced again and again.
        while cut_at.elapsed() < ELECTION_TIMEOUT * 10 {
            wait_until("writes succeed again", || can_write(hub));
        }
        links_to_cut.iter().for_each(|(a, b)| cluster.hosts.reconnect_pair(*a, *b));
    }
}
