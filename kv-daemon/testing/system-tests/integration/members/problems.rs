//! The list of a node's problems: its codes, and the places that show it. Codes that need more are
//! with their cause: in `changing_machine`, `open_by_mistake`, `no_space`, `lost_values` and `healing`.

use std::fs;

use carp::Change;
use kv_client::MapChange;

use crate::disks::value_files::{metric, restart, start, value};
use crate::support::budget;
use crate::support::certificates::{issue_for_node, peer_flags};
use crate::support::cluster::Cluster;
use crate::support::http::Request;
use crate::support::kv::kv_at;
use crate::support::sharded_clusters::{ShardedClusters, ShardingLayout};
use crate::support::{wait_for, wait_until};

/// Waits until the doctor reports a problem with this `code`, which may follow the name of a node.
#[track_caller]
fn assert_doctor_finds(cluster: &Cluster, code: &str, message: &str) {
    let code = format!("{code}: ");
    let output = wait_for(&code, || {
        Some(kv_at(cluster.ports()[0], "--timeout 5s doctor"))
            .filter(|it| it.text().contains(&code))
    });
    assert!(output.text().contains(&format!("{code}{message}")), "{output:?}");
}

#[test]
fn a_task_that_keeps_failing_shows_everywhere_until_it_works() {
    budget::run_alone();
    let mut cluster = start(1, &[]);
    assert_eq!(cluster.daemon(0).health().unwrap()["problems"], serde_json::json!([]));
    let folder = cluster.node_setup_mut(0).data_dir.join("values");
    fs::write(&folder, "no folder").unwrap();
    cluster.put(0, "/kv/a", &value(1, 5000));
    assert_eq!(cluster.call(0, &Request::post("/cluster/snapshot", b"")).status, 500);

    let problem = cluster.daemon(0).wait_problem("task-failing", "cannot write a snapshot");
    let message = problem["message"].as_str().unwrap();
    let health = cluster.call(0, &Request::get("/health"));
    assert!(health.status == 200 && health.text().contains(message));
    assert!(health.json()["warning"].as_str().unwrap().starts_with("the node cannot write"));
    cluster.daemon(0).wait_problem("task-failing", "write to its data directory");
    assert_doctor_finds(&cluster, "node1: task-failing", "the node cannot write a snapshot");
    assert_ne!(metric(&cluster, 0, "kv_problems{code=\"task-failing\"}"), 0);
    cluster.daemon(0).wait_for_log_text("task-failing: the node cannot write a snapshot");
    if let Some(browser) = crate::support::browser::Browser::start() {
        let tab = browser.open_panel(cluster.ports()[0], "cluster");
        tab.wait_text("#verdict", "Needs attention");
        tab.wait_text("#verdict", "cannot write a snapshot");
    }

    fs::remove_file(&folder).unwrap();
    cluster.take_snapshot(0);
    cluster.daemon(0).wait_no_problem("task-failing");
    cluster.daemon(0).wait_for_log_text("task-failing: this has ended");
    assert_eq!(metric(&cluster, 0, "kv_problems{code=\"task-failing\"}"), 0);
}

#[test]
fn a_cluster_that_forms_and_falls_apart_says_so() {
    let mut cluster = Cluster::prepare(3, &[]);
    cluster.spawn_node(0);
    cluster.daemon(0).wait_problem("not-serving", "forming");
    assert_doctor_finds(&cluster, "not-serving", "forming");
    cluster.start_all();
    let leader = cluster.settle();
    let [first, second] = cluster.others(leader)[..] else { unreachable!() };
    cluster.kill(first);
    let name = cluster.name(first).to_owned();
    wait_until("the leader misses a member", || {
        [leader, second].into_iter().any(|i| {
            let problems = cluster.daemon(i).health().unwrap()["problems"].to_string();
            problems.contains("member-down") && problems.contains(&name)
        })
    });
    cluster.kill(second);
    let missing = [name, cluster.name(second).to_owned()];
    for name in &missing {
        cluster.daemon(leader).wait_problem("no-leader", name);
    }
    let error = kv_at(cluster.ports()[leader], "--timeout 20s get k").stderr;
    assert!(error.contains("majority") && missing.iter().all(|it| error.contains(it)), "{error}");
}

#[test]
fn a_node_that_cannot_take_what_the_others_have_is_behind() {
    let mut cluster = start(3, &["--segment-bytes=64KiB"]);
    cluster.stop(2);
    cluster.wait_leader();
    for number in 0..4 {
        cluster.put(0, "/kv/a", &value(number, 100_000));
        cluster.get(1, "/kv/a");
        (0..2).for_each(|i| cluster.take_snapshot(i));
    }
    // Now node3 needs a snapshot, and has no place for its values.
    cluster.kill_all();
    cluster.spawn_node(2);
    cluster.daemon(2).wait_problem("no-leader", "");
    fs::write(cluster.node_setup_mut(2).data_dir.join("values"), "no folder").unwrap();
    cluster.spawn_all();
    cluster.daemon(2).wait_problem("task-failing", "value files");
    cluster.daemon(2).wait_problem("behind", "");
}

#[test]
fn quotas_that_are_too_small_too_large_or_different_are_problems() {
    let mut cluster = start(3, &["--quota=2MiB"]);
    (0..17).for_each(|it| cluster.put(0, &format!("/kv/{it}"), &value(it, 100_000)));
    cluster.daemon(1).wait_problem("quota", "(--quota 2097152)");
    cluster.stop(2);
    cluster.node_setup_mut(2).flags = vec!["--quota=1000GiB".to_owned()];
    restart(&mut cluster, 2);
    cluster.daemon(2).wait_problem("memory", "--quota needs");
    cluster.daemon(0).wait_problem("settings-differ", "node3 differs from this node in --quota");
    cluster.daemon(2).wait_problem("settings-differ", "node1");
    assert_doctor_finds(&cluster, "node3: settings-differ", "node1 differs");
}

#[test]
fn a_certificate_is_a_problem_before_its_end_and_after_it() {
    let mut cluster = Cluster::prepare(3, &[]);
    let dir = cluster.sandbox.path("certs");
    let flags = peer_flags(&dir);
    (0..3).for_each(|i| cluster.node_setup_mut(i).flags.clone_from(&flags));
    cluster.start_all();
    issue_for_node(&dir, 20 * 24 * 3600 + 3600);
    cluster.daemon(0).wait_problem("certificate", "node.pem expires in 20 days");
    issue_for_node(&dir, -3 * 3600);
    cluster.daemon(0).wait_problem("certificate", "node.pem has expired 3 hours ago");
    assert_doctor_finds(&cluster, "certificate", "--peer-cert");
    let other_dir = cluster.sandbox.path("other");
    peer_flags(&other_dir);
    ["node.pem", "node-key.pem"]
        .iter()
        .for_each(|it| _ = fs::copy(other_dir.join(it), dir.join(it)).unwrap());
    cluster.daemon(0).wait_problem("certificate", "unknown issuer");
    fs::write(dir.join("node.pem"), "no certificate").unwrap();
    cluster.daemon(0).wait_problem("unusable-file", "node.pem");
    peer_flags(&dir);
    ["certificate", "unusable-file"]
        .into_iter()
        .for_each(|it| cluster.daemon(0).wait_no_problem(it));
}

#[test]
fn a_move_that_cannot_finish_is_a_problem_in_its_source() {
    let layout =
        ShardingLayout { member_count: 1, spare_count: 1, nodes_per_cluster: 1, slot_bits: 8 };
    let mut sharded = ShardedClusters::start(layout);
    sharded.write_keys(&Vec::from_iter((0..200).map(|it| format!("key{it}"))), 5000);
    sharded.start_change(MapChange::LimitCopyRate(1024));
    sharded.start_change(MapChange::Members(Change::Add(sharded.member(1))));
    sharded.clusters[1].kill(0);
    sharded.clusters[0].daemon(0).wait_problem("move-stuck", "cluster b");
    sharded.clusters[1].spawn_node(0);
    sharded.clusters[0].daemon(0).wait_no_problem("move-stuck");
}
