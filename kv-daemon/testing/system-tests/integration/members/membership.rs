//! Nodes join a running cluster, are replaced after their disk was lost, move to other addresses,
//! and leave. The tests use real processes and the commands that an operator types.

use std::fs;
use std::sync::Arc;

use kv_api::json::upgrade::LEVEL_FLOOR;
use kv_service::store::level::LEVEL_MAX;
use raft_core::internal::bootstrap::{Hello, Identity, NodeState, PROTOCOL_VERSION};
use raft_core::node;
use raft_core::storage::StorageOptions;
use raft_core::storage::disk::FileDisk;
use raft_core::storage::meta::DataDir;
use raft_core::types::ClusterId;
use serde_json::Value;

use crate::support::cluster::Cluster;
use crate::support::daemon::Exit;
use crate::support::fake_server::{FakeServer, answer, closed_address};
use crate::support::http::Request;
use crate::support::kv::kv;
use crate::support::{wait_for, wait_until};

fn put_numbered_keys(cluster: &Cluster, node: usize, count: usize) {
    for n in 0..count {
        cluster.put(node, &format!("/kv/{n}"), n.to_string().as_bytes());
    }
}

fn check_numbered_keys(cluster: &Cluster, node: usize, count: usize) {
    for n in 0..count {
        assert_eq!(cluster.get(node, &format!("/kv/{n}")), n.to_string().as_bytes(), "key {n}");
    }
}

#[test]
fn a_cluster_of_one_grows_to_three() {
    let mut cluster = Cluster::start_only_first(3);
    put_numbered_keys(&cluster, 0, 50);
    cluster.spawn_node(1);
    // The first new node becomes a voter only when a second one has joined. The cluster must report
    // this reason, because the node would otherwise look stuck.
    let waiting_reason = "node2 has caught up and waits for one more node";
    cluster.daemon(1).wait_for_log_text(waiting_reason);
    let learner = wait_for("the first new node has the log and waits", || {
        cluster.members(0).into_iter().find(|it| it["waiting"].is_string() && it["lag"] == 0)
    });
    assert!(learner["waiting"].to_string().contains(waiting_reason), "{learner}");
    let list = cluster.kv_member(0, &["list"]);
    assert!(list.code == Some(0) && list.text().contains(waiting_reason), "{list:?}");
    let log = cluster.daemon(1).stderr() + &cluster.daemon(0).stderr();
    assert!(!log.contains("not a member"), "a joining node must not be reported as a non-member");
    let metrics = cluster.call(0, &Request::get("/metrics"));
    for (name, value) in [("voters", 1), ("learners", 1), ("is_joint", 0)] {
        assert_eq!(metrics.metric(&format!("kv_raft_{name}")), value, "{name}");
    }
    assert_eq!(metrics.metric("kv_peer_lag_entries{peer=\"node2\"}"), 0);
    assert!(metrics.text().contains("\nkv_peer_last_contact_seconds{peer=\"node2\"} "));
    cluster.start_node(2);
    cluster.wait_voters(&[0, 1, 2]);
    // This write also commits the end of the change, before which the first node is needed.
    cluster.put(0, "/kv/color", b"blue");
    cluster.kill(0);
    cluster.settle();
    check_numbered_keys(&cluster, 1, 50);
    // The original node restarts as one of three members, not as a cluster of one.
    cluster.start_node(0);
    cluster.wait_voters(&[0, 1, 2]);
    check_numbered_keys(&cluster, 0, 50);
}

/// A node that rejoins after losing its disk reports that it is ready only once it is a voter. So
/// an operator can safely replace all disks one after the other, waiting only for `/readyz` in
/// between.
#[test]
fn all_disks_are_replaced_one_after_the_other() {
    let mut cluster = Cluster::start(3, &[]);
    cluster.settle();
    put_numbered_keys(&cluster, 0, 50);
    for wiped_node in 0..3 {
        cluster.kill(wiped_node);
        fs::remove_dir_all(cluster.node_setup_mut(wiped_node).data_dir.clone())
            .expect("the data of a stopped node");
        cluster.start_node(wiped_node);
    }
    check_numbered_keys(&cluster, 0, 50);
}

#[test]
fn a_removed_member_does_not_disturb_the_cluster() {
    let mut cluster = Cluster::start(4, &[]);
    let leader = cluster.settle();
    let (name, others) = (cluster.name(leader).to_owned(), cluster.others(leader));
    // Any node accepts a request to remove a member, even if that member is the leader.
    let path = format!("/cluster/nodes/{name}");
    let reply = wait_for("the leader has recently heard from a majority", || {
        let reply = cluster.call(others[0], &Request::new("DELETE", &path));
        (reply.status != 409).then_some(reply)
    });
    assert_eq!(reply.status, 204, "{reply:?}");
    cluster.wait_voters(&others);
    cluster.wait_health(leader, "knows that it was removed", |health| {
        health.status.contains("removed from its cluster")
    });
    assert_eq!(cluster.call(leader, &Request::get("/metrics")).metric("kv_raft_is_removed"), 1);
    cluster.put(others[1], "/kv/color", b"blue");

    // Restarting the removed node with its old data causes no election.
    cluster.wait_caught_up(others[0]);
    let term = cluster.health(others[0]).expect("the node runs").term;
    cluster.kill(leader);
    cluster.spawn_node(leader);
    cluster.wait_health(leader, "learns that it was removed", |health| {
        health.status.contains("removed from its cluster")
    });
    assert_eq!(cluster.health(others[0]).expect("the node runs").term, term);

    // With one of three nodes down, removing a live node is refused: only one of the two remaining
    // voters would be running, which is not a majority.
    cluster.kill(leader);
    cluster.kill(others[0]);
    let leader = cluster.settle();
    wait_until("the leader notices that the node is down", || {
        let is_down = |member: &Value| {
            member["id"] == cluster.name(others[0]) && member["reachable"] == false
        };
        cluster.members(leader).iter().any(is_down)
    });
    let follower = if leader == others[1] { others[2] } else { others[1] };
    let path = format!("/cluster/nodes/{}", cluster.name(follower));
    let refusal = cluster.call(follower, &Request::new("DELETE", &path));
    assert_eq!(refusal.problem_kind(), "no-quorum");
    let detail = refusal.json()["detail"].to_string();
    assert!(detail.contains("Only 1 of 2 voters can be reached, but 2 are needed"), "{detail}");
}

#[test]
fn the_command_line_changes_the_members() {
    let mut cluster = Cluster::prepare(4, &[]);
    let ports = cluster.ports();
    for i in 0..3 {
        cluster.node_setup_mut(i).peers.retain(|peer| !peer.ends_with(&format!(":{}", ports[3])));
        cluster.spawn_node(i);
    }
    cluster.settle();
    let (port, address) = (ports[0].to_string(), format!("127.0.0.1:{}", ports[3]));
    let run_kv = |args: &[&str]| kv(&[&["-p", &port, "--timeout", "60s"], args].concat());
    let add_before_start = run_kv(&["member", "add", "node4", &address]);
    assert!(
        add_before_start.code == Some(1) && add_before_start.stderr.contains("Start it first"),
        "{add_before_start:?}"
    );

    // The fourth node lists the members in `--peers`, but the members do not know that node yet.
    cluster.spawn_node(3);
    cluster.wait_health(3, "says how to add it", |it| it.status.contains("kv member add node4"));
    let add_output = wait_for("the node answers the leader in time", || {
        Some(run_kv(&["member", "add", "node4", &address, "--learner"]))
            .filter(|it| it.code == Some(0))
    });
    assert!(add_output.stderr.contains("read replica"), "{add_output:?}");
    cluster.settle();
    let promote_output = run_kv(&["member", "promote", "node4"]);
    assert!(
        promote_output.code == Some(0) && promote_output.stderr.contains("a voter"),
        "{promote_output:?}"
    );
    cluster.wait_voters(&[0, 1, 2, 3]);
    // A transfer can time out.
    wait_until("node4 leads", || run_kv(&["leader", "transfer", "node4"]).code == Some(0));
    cluster.settle();
    let list = run_kv(&["member", "list"]);
    assert!(list.text().contains("node4\tleader"), "{list:?}");
    cluster.retry_kv_member(0, &["remove", "node4"]);
    cluster.wait_voters(&[0, 1, 2]);
}

/// Only a leader once took note of a new address, so these two never elected one.
#[test]
fn a_member_that_has_moved_is_found_while_its_vote_is_missing() {
    let mut cluster = Cluster::start(3, &[]);
    let leader = cluster.settle();
    let [moving, lost] = cluster.others(leader)[..] else { unreachable!() };
    cluster.kill(moving);
    // With a shorter log, it cannot win the election itself.
    cluster.put(leader, "/kv/color", b"blue");
    cluster.kill(lost);
    cluster.kill(leader);
    cluster.spawn_node(leader);
    cluster.node_setup_mut(moving).port = cluster.sandbox.reserve_port();
    cluster.start_node(moving);
    assert_eq!(cluster.get(moving, "/kv/color"), b"blue");
}

/// Creates the data directory of a new member whose log is still empty, as if the member had
/// stopped before the leader sent it anything.
fn prepare_new_member(cluster: &mut Cluster, i: usize) -> Identity {
    let status = cluster.call(0, &Request::get("/cluster/status")).json();
    let id = status["cluster"].as_str().and_then(|id| u64::from_str_radix(id, 16).ok());
    let (name, address) = (cluster.name(i).to_owned(), cluster.node_setup_mut(i).address());
    let disk = FileDisk::open(&cluster.node_setup_mut(i).data_dir).expect("a new directory");
    let mut dir = DataDir::open(Arc::new(disk), Some(&name), 7).expect("new data");
    let options = StorageOptions::new(7);
    node::join(&mut dir, ClusterId(id.expect("a cluster id")), &options).expect("an empty log");
    Identity { node_id: dir.meta().node_id, name, address }
}

#[test]
fn a_member_that_was_removed_before_it_had_data_reports_its_removal() {
    let mut cluster = Cluster::start_only_first(2);
    put_numbered_keys(&cluster, 0, 20);
    let Identity { name, address, .. } = prepare_new_member(&mut cluster, 1);
    cluster.spawn_node(1);
    cluster.wait_health(1, "says how to add it again", |health| {
        health.status.contains(&format!("kv member add {name} {address}"))
    });
    cluster.retry_kv_member(0, &["add", &name, &address, "--learner"]);
    cluster.wait_caught_up(1);
    check_numbered_keys(&cluster, 1, 20);
}

#[test]
fn a_member_without_data_is_found_at_its_new_address() {
    const VERSION: &str = env!("CARGO_PKG_VERSION");
    let mut cluster = Cluster::start_only_first(2);
    put_numbered_keys(&cluster, 0, 20);
    // Add the member at the address of a fake server. The real node later runs at another address.
    let mut identity = prepare_new_member(&mut cluster, 1);
    let real_address = std::mem::replace(&mut identity.address, closed_address().to_string());
    let fake_server = FakeServer::start(move |request, _| {
        if request.target == "/raft/level" {
            let levels = serde_json::json!({
                "version": VERSION, "max_level": LEVEL_MAX, "prepared_level": LEVEL_MAX, "floor": LEVEL_FLOOR,
            });
            return answer(200, levels.to_string());
        }
        let hello = Hello {
            identity: identity.clone(),
            state: NodeState::Fresh { proposed_cluster: None },
            known_nodes: vec![identity.clone()],
            peers: Vec::new(),
            protocol: PROTOCOL_VERSION,
            version: VERSION.to_owned(),
        };
        answer(200, serde_json::to_string(&hello).expect("JSON"))
    });
    let add_body = format!(r#"{{"address":"{}","voter":false}}"#, fake_server.address);
    let reply = cluster.call(0, &Request::post("/cluster/nodes", add_body.as_bytes()));
    assert!(reply.status < 300, "{reply:?}");
    assert!(cluster.members(0).iter().all(|member| member["address"] != real_address.as_str()));
    cluster.start_node(1);
    cluster.wait_caught_up(1);
    check_numbered_keys(&cluster, 1, 20);
    assert!(cluster.members(0).iter().any(|member| member["address"] == real_address.as_str()));
}

/// The seed (the node that the others joined) was started without `--peers`, and starts alone again
/// after its disk was lost.
#[test]
fn a_seed_that_lost_its_disk_refuses_requests_once_its_cluster_contacts_it() {
    let mut cluster = Cluster::start_only_first(3);
    cluster.start_nodes([1, 2]);
    cluster.wait_voters(&[0, 1, 2]);
    cluster.put(0, "/kv/color", b"blue");
    (0..3).for_each(|i| cluster.stop(i));
    fs::remove_dir_all(&cluster.node_setup_mut(0).data_dir).expect("the data of a stopped node");
    cluster.node_setup_mut(0).flags = Vec::new();
    cluster.start_node(0);
    cluster.start_nodes([1, 2]);
    wait_until("the seed refuses writes", || {
        let answer = cluster.call(0, &Request::put("/kv/color", b"red"));
        answer.json()["type"] == "urn:kv:expected-elsewhere"
    });
    assert_eq!(cluster.call(0, &Request::get("/kv/color")).status, 503);
    assert_eq!(cluster.get(1, "/kv/color"), b"blue");
    // Neither silence nor a restart lets it serve again.
    let mark = cluster.node_setup_mut(0).data_dir.join("ALONE");
    wait_until("the fence is stored", || fs::read(&mark).is_ok_and(|it| !it.is_empty()));
    cluster.kill_all();
    cluster.spawn_node(0);
    cluster.daemon(0).wait_for_log_text("ERROR kv_daemon::node::standing");
    cluster.wait_health(0, "is still fenced", |it| it.status.contains("expects a member"));
    assert_eq!(cluster.call(0, &Request::put("/kv/color", b"red")).status, 503);
    cluster.spawn_all();
    // Follow the advice of `/health`: delete the data directory and restart with `--join`.
    cluster.stop(0);
    fs::remove_dir_all(&cluster.node_setup_mut(0).data_dir).expect("the data of a stopped node");
    cluster.join_through(0, 1);
    cluster.start_node(0);
    cluster.wait_voters(&[0, 1, 2]);
    assert_eq!(cluster.get(0, "/kv/color"), b"blue");
}

#[test]
fn a_node_whose_data_directory_is_deleted_exits_and_can_rejoin() {
    let mut cluster = Cluster::start(3, &[]);
    cluster.put(0, "/kv/color", b"blue");
    // Otherwise the node may fill a folder again before it is removed.
    cluster.pause(2);
    fs::remove_dir_all(&cluster.node_setup_mut(2).data_dir)
        .expect("a directory in use can be deleted");
    cluster.resume(2);
    assert_eq!(cluster.daemon(2).wait(), Exit::Code(15));
    cluster.kill(2);
    cluster.start_node(2);
    cluster.wait_voters(&[0, 1, 2]);
    assert_eq!(cluster.get(2, "/kv/color"), b"blue");
}

/// The only voter keeps running when its data directory is deleted, because no other node could
/// restore the data.
#[test]
fn the_only_voter_writes_its_deleted_data_directory_again() {
    let mut cluster = Cluster::start_only_first(1);
    cluster.put(0, "/kv/color", b"blue");
    cluster.pause(0);
    fs::remove_dir_all(&cluster.node_setup_mut(0).data_dir)
        .expect("a directory in use can be deleted");
    cluster.resume(0);
    cluster.daemon(0).wait_for_log_text("healed: no damaged file is needed any more");
    cluster.kill(0);
    cluster.start_node(0);
    assert_eq!(cluster.get(0, "/kv/color"), b"blue");
}

/// A node that joins with another member's address in `--advertise` does not affect that member.
#[test]
fn a_wrong_address_changes_no_other_member() {
    let mut cluster = Cluster::start_only_first(5);
    cluster.start_nodes([1, 2]);
    cluster.wait_voters(&[0, 1, 2]);
    cluster.node_setup_mut(3).flags.push("--learner".to_owned());
    cluster.start_node(3);
    cluster.wait_caught_up(3);
    let advertised = cluster.node_setup_mut(3).address();
    cluster.node_setup_mut(4).flags.extend(["--advertise".to_owned(), advertised]);
    cluster.spawn_node(4);
    cluster.wait_health(4, "names the member at that address", |it| it.status.contains("is node4"));
    let voters = cluster.members(0).iter().filter(|member| member["voter"] == true).count();
    assert_eq!(voters, 3);
}
