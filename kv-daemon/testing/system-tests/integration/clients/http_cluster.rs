//! The HTTP API on three nodes: redirects and events.

use serde_json::Value;

use crate::support::cluster::Cluster;
use crate::support::events::EventStream;
use crate::support::http::Request;
use crate::support::wait_until;

#[test]
fn a_follower_redirects_a_write_only_on_request() {
    let mut cluster = Cluster::start(3, &[]);
    let leader = cluster.settle();
    let (follower, port) = (cluster.others(leader)[0], cluster.ports()[leader]);
    assert_eq!(cluster.call(follower, &Request::put("/kv/a%20b", b"1")).status, 201);
    for request in [
        Request::put("/kv/a%20b?redirect&timeout=9s", b"2"),
        Request::put("/kv/a%20b?timeout=9s", b"2")
            .with_headers(&["Prefer: return=minimal, redirect"]),
        Request::new("DELETE", "/api/v1/kv/a%20b?redirect&timeout=9s"),
    ] {
        let response = cluster.call(follower, &request);
        let location = format!("http://127.0.0.1:{port}{}", request.target);
        assert_eq!((response.status, response.header("location")), (307, location.as_str()));
    }
    assert_eq!(cluster.get(leader, "/kv/a%20b"), b"1");
    assert_eq!(cluster.call(leader, &Request::put("/kv/a%20b?redirect", b"2")).status, 200);
}

#[test]
fn a_follower_reports_the_log_indexes_of_all_members_and_the_next_election() {
    let mut cluster = Cluster::start(3, &[]);
    let leader = cluster.wait_leader();
    let follower = cluster.others(leader)[0];
    let mut events = EventStream::open(cluster.ports()[follower], "").unwrap();
    cluster.put(leader, "/kv/a", b"1");
    let commit_index = cluster.health(leader).unwrap().commit_index;
    let all_have_applied = |status: &Value| {
        let index_fields = ["match_index", "commit_index", "applied_index"];
        status["members"].as_array().unwrap().iter().all(|member| {
            let has_reached = |field: &&str| Some(commit_index) <= member[field].as_u64();
            member["term"] == status["term"] && index_fields.iter().all(has_reached)
        })
    };
    let status = events.wait_for_event("status", all_have_applied);
    assert_eq!(status["id"], cluster.name(follower));
    wait_until("/cluster/status of the leader has the same indexes", || {
        let leader = cluster.wait_leader();
        all_have_applied(&cluster.call(leader, &Request::get("/cluster/status")).json())
    });

    let leader = cluster.wait_leader();
    let follower = cluster.others(leader)[0];
    let mut events = EventStream::open(cluster.ports()[follower], "").unwrap();
    let term = cluster.health(leader).unwrap().term;
    cluster.kill(leader);
    events.wait_for_event("role", |role| {
        Some(term) < role["term"].as_u64() && role["leader"].is_string()
    });
    // An open stream does not keep a node from stopping.
    cluster.stop(follower);
}
