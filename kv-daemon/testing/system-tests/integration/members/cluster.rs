//! Clusters of real processes: they form in any start order, report why they cannot form, serve
//! requests at every node, and transfer leadership on request.

use std::time::Instant;

use crate::support::cluster::Cluster;
use crate::support::daemon::Setup;
use crate::support::http::Request;
use crate::support::kv::kv;
use crate::support::sandbox::Sandbox;
use crate::support::wait_until;
use serde_json::json;

#[test]
fn three_nodes_form_in_any_order_and_serve_at_every_node() {
    let mut cluster = Cluster::prepare(3, &[]);
    let started_at = Instant::now();
    for i in [2, 0, 1] {
        cluster.spawn_node(i);
        // Imitate a person who starts the nodes by hand: wait for each node before the next.
        cluster.daemon(i).wait_alive();
    }
    cluster.settle();
    // A node logs a warning only after it has waited a few seconds for its peers, so normally there
    // is no warning. Allow one warning per 3 s, in case the machine is slow.
    let warnings_max = started_at.elapsed().as_secs() / 3;
    for i in 0..3 {
        let log = cluster.daemon(i).stderr();
        assert!(log.matches("not forming yet").count() as u64 <= warnings_max, "{log}");
    }
    for writer in 0..3 {
        let (key, value) = (format!("/kv/by/{writer}"), format!("value {writer}"));
        cluster.put(writer, &key, value.as_bytes());
        for reader in 0..3 {
            assert_eq!(cluster.get(reader, &key), value.as_bytes(), "read at node{}", reader + 1);
        }
    }
    let cluster_ids: Vec<_> =
        (0..3).map(|i| cluster.health(i).expect("the node runs").cluster).collect();
    assert!(
        cluster_ids[0].is_some() && cluster_ids.iter().all(|id| *id == cluster_ids[0]),
        "all nodes must have the same cluster id: {cluster_ids:?}"
    );
}

/// The reported failure tolerance drops as the followers are killed one after the other.
#[test]
fn the_status_says_how_many_more_nodes_may_fail() {
    let mut cluster = Cluster::start(3, &[]);
    let leader = cluster.settle();
    let [first_follower, second_follower] = cluster.others(leader)[..] else {
        panic!("three nodes")
    };
    let urls: Vec<String> =
        cluster.ports().iter().map(|port| format!("127.0.0.1:{port}")).collect();
    let check = |cluster: &Cluster, tolerance: Option<u64>, text: &str| {
        wait_until(&format!("the failure tolerance is {tolerance:?}"), || {
            let status = cluster.call(leader, &Request::get("/cluster/status")).json();
            let members = status["members"].as_array().into_iter().flatten();
            let reached_count = members.filter(|it| it["reachable"] == true).count() as u64;
            status["failure_tolerance"].as_u64() == tolerance
                && status["leader"].is_null() == tolerance.is_none()
                && reached_count == tolerance.map_or(1, |it| it + 2)
        });
        let output = kv(&["-s", &urls.join(","), "cluster-status"]);
        assert!(output.stderr.contains(text), "{output:?}");
    };
    check(&cluster, Some(1), "failure tolerance: 1");
    cluster.kill(first_follower);
    check(&cluster, Some(0), "failure tolerance: 0");
    cluster.kill(second_follower);
    check(&cluster, None, "reaches 1 of 3 voters, and 2 are needed");
}

/// `--peers` may use `localhost` or `127.0.0.1`, in any order, and may include the node itself.
#[test]
fn spelling_and_order_of_peers_do_not_matter() {
    let mut cluster = Cluster::prepare(3, &[]);
    let ports = cluster.ports();
    cluster.node_setup_mut(0).peers =
        vec![format!("localhost:{}", ports[2]), format!("localhost:{}", ports[1])];
    let all_addresses = ports.iter().map(|port| format!("127.0.0.1:{port}"));
    cluster.node_setup_mut(1).peers =
        all_addresses.chain([format!("localhost:{}", ports[0])]).collect();
    cluster.start_all();
    cluster.put(0, "/kv/color", b"blue");
    assert_eq!(cluster.get(2, "/kv/color"), b"blue");
}

#[test]
fn a_first_start_names_the_missing_node() {
    let mut cluster = Cluster::prepare(3, &[]);
    cluster.spawn_node(0);
    cluster.spawn_node(1);
    let missing_address = format!("127.0.0.1:{}", cluster.ports()[2]);
    for i in [0, 1] {
        cluster.daemon(i).wait_alive();
        let what = "names the missing node";
        let health =
            cluster.wait_health(i, what, |health| health.status.contains(&missing_address));
        assert_eq!((health.http_status, health.role.as_str()), (503, "forming"));
        cluster.daemon(i).wait_for_log_text(&missing_address);
    }
    for target in ["/kv/color", "/carp"] {
        let refused = cluster.call(0, &Request::put(target, b"blue"));
        assert_eq!(refused.status, 503);
        assert_eq!(refused.json()["outcome"], "not_applied", "{target}: {}", refused.text());
    }
}

/// Before it forms its own cluster, a new node waits (here 1.5 s) in case an existing cluster
/// contacts it. Regression: requests used to fail during that wait, including the example request
/// that the node prints at startup.
#[test]
fn the_first_request_to_a_new_node_is_served() {
    let sandbox = Sandbox::new();
    let mut setup = Setup::new(sandbox.root(), "alone", sandbox.reserve_port());
    setup.flags = vec!["--form-after".to_owned(), "1500ms".to_owned()];
    let mut daemon = setup.start();
    daemon.wait_alive();
    let put = daemon.call(&Request::put("/kv/color", b"blue")).expect("an answer");
    assert_eq!(put.status, 201, "{}", put.text());
    wait_until("the node prints a request to try", || daemon.stdout().contains("try: curl"));
}

#[test]
fn leadership_is_transferred_on_request() {
    let mut cluster = Cluster::start(3, &[]);
    let leader = cluster.settle();
    let follower = cluster.others(leader)[0];
    let body = format!("{{\"id\":\"{}\"}}", cluster.name(follower));
    let transfer = Request::post("/cluster/leader", body.as_bytes());
    // Any node accepts the request.
    let answer = cluster.call(follower, &transfer);
    assert_eq!((answer.status, &answer.json()["id"]), (200, &json!(cluster.name(follower))));
    assert_eq!(cluster.settle(), follower);

    // If the request names no node, the leader chooses its successor.
    let answer = cluster.call(follower, &Request::post("/cluster/leader", b""));
    let leader = cluster.settle();
    assert_eq!((answer.status, &answer.json()["id"]), (200, &json!(cluster.name(leader))));
    assert_ne!(leader, follower);
    cluster.put(follower, "/kv/color", b"blue");

    // A paused node cannot take over. The request times out before the leader abandons the
    // transfer.
    cluster.pause(follower);
    let transfer = Request::post("/cluster/leader?timeout=1ms", body.as_bytes());
    let answer = cluster.call(leader, &transfer);
    assert_eq!((answer.status, answer.problem_kind().as_str()), (504, "deadline"));
}
