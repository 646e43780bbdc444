//! Rolling upgrades on real processes.
//!
//! `PREVIOUS_KV_DAEMON` names the server of the last release, beside which its `kv` lies. `.ci/rolling-upgrade` builds
//! them, and runs these tests. Without the variable, today's programs stand in, the server with `--max-level`.

use std::path::PathBuf;
use std::process::Command;

use carp::Change;
use kv_api::json::upgrade::LEVEL_FLOOR;
use kv_client::MapChange;
use kv_service::store::level::LEVEL_MAX;
use raft_core::storage::disk::FileDisk;
use raft_core::storage::meta::Meta;
use serde_json::Value;

use super::sharded_upgrade::wait_for_member_ids;
use crate::support::cluster::Cluster;
use crate::support::daemon::{Exit, Setup};
use crate::support::files::read_all;
use crate::support::http::Request;
use crate::support::kv::{KvOutput, kv, kv_ok, kv_output, spawn_kv};
use crate::support::load::Load;
use crate::support::paths::{daemon_program, kv_program};
use crate::support::sharded_clusters::{ShardedClusters, ShardingLayout};
use crate::support::{wait_for, wait_until};

pub const STAND_IN: &str = "--max-level=10";

/// Chooses the program of a node.
pub type Program = fn(&mut Setup);

pub fn previous_release() -> Option<PathBuf> {
    std::env::var_os("PREVIOUS_KV_DAEMON").map(PathBuf::from)
}

pub fn use_old_program(setup: &mut Setup) {
    match previous_release() {
        Some(program) => setup.program = program,
        None => setup.flags.push(STAND_IN.to_owned()),
    }
}

pub fn use_new_program(setup: &mut Setup) {
    setup.program = daemon_program().into();
    setup.flags.retain(|flag| flag != STAND_IN);
}

pub fn restart_with(cluster: &mut Cluster, i: usize, choose_program: Program) {
    cluster.stop(i);
    choose_program(cluster.node_setup_mut(i));
    cluster.start_node(i);
}

pub fn kv_at(cluster: &Cluster, i: usize, args: &[&str]) -> KvOutput {
    kv(&[&["-p", &cluster.ports()[i].to_string()], args].concat())
}

/// Repeats a command that can fail during an election. A cluster under load cannot settle.
fn kv_until_done(cluster: &Cluster, i: usize, args: &[&str]) {
    wait_until(&format!("kv {args:?} succeeds"), || kv_at(cluster, i, args).code == Some(0));
}

/// Repeats `kv upgrade` until it has heard from all members but the stopped ones, and checks what it
/// says then.
pub fn check_upgrade(cluster: &Cluster, i: usize, command: &str, code: i32, text: &str) {
    let stopped_count = cluster.ports().len() - cluster.running().len();
    let has_heard_all = |report: &Value| {
        let members = report["status"]["members"].as_array();
        members.map(|it| it.iter().filter(|it| it["max_level"].is_null()).count())
            == Some(stopped_count)
    };
    let output = wait_for(&format!("kv upgrade {command} hears from the members"), || {
        let output = kv_at(cluster, i, &["upgrade", command, "--format", "json"]);
        let json: Value = serde_json::from_str(output.text()).ok()?;
        json["clusters"].as_array()?.iter().all(has_heard_all).then_some(output)
    });
    assert!(output.code == Some(code) && output.stderr.contains(text), "{text}: {output:?}");
}

/// A node may serve before its new cluster has risen, if another founder is slow.
pub fn wait_level(cluster: &Cluster, level: u32) {
    for i in cluster.running() {
        wait_until(&format!("{} is at level {level}", cluster.name(i)), || {
            status(cluster, i)["level"] == level
        });
    }
}

pub fn check_digests(cluster: &Cluster) {
    wait_until("all digests are known", || {
        let output = kv_at(cluster, 0, &["check", "consistency", "--format", "json"]);
        assert!(!output.stderr.contains("different data"), "{output:?}");
        output.code == Some(0)
    });
}

fn status(cluster: &Cluster, i: usize) -> Value {
    cluster.call(i, &Request::get("/cluster/status")).json()
}

pub fn prepared_level(setup: &Setup) -> u32 {
    let meta = Meta::load_up_to_level(&FileDisk::read_only(&setup.data_dir), LEVEL_MAX);
    meta.unwrap().unwrap().prepared_level()
}

pub fn check_start_is_refused(setup: &Setup, reason: &str) {
    let files = read_all(&setup.data_dir);
    let (exit, daemon) = setup.run_until_exit();
    assert_eq!(exit, Exit::Code(14), "{}", daemon.stderr());
    assert!(daemon.stderr().contains(reason), "{}", daemon.stderr());
    assert!(files == read_all(&setup.data_dir), "the directory has changed");
}

#[test]
fn three_nodes_are_upgraded_one_by_one_under_load() {
    let mut cluster = Cluster::prepare(3, &["--snapshot-entries", "200"]);
    (0..3).for_each(|i| use_old_program(cluster.node_setup_mut(i)));
    cluster.start_all();
    wait_level(&cluster, LEVEL_FLOOR);
    let load = Load::start(&cluster.ports());
    let (new, old): (Program, Program) = (use_new_program, use_old_program);
    for (i, program) in [(0, new), (1, new), (1, old), (1, new)] {
        restart_with(&mut cluster, i, program);
        // Each program leads in turn, and has to read its own snapshot after the next restart.
        kv_until_done(&cluster, i, &["leader", "transfer", cluster.name(i)]);
        load.wait_for_acknowledged_write();
        kv_until_done(&cluster, i, &["snapshot"]);
        let reason = format!("node3 supports levels up to {LEVEL_FLOOR}");
        check_upgrade(&cluster, 2, "finish", 8, &reason);
        wait_until("the HTTP API names the same reason", || {
            let refusal = cluster.call(0, &Request::post("/cluster/upgrade/finish", b""));
            assert!(refusal.status != 200, "{}", refusal.text());
            refusal.problem_kind() == "member-too-old"
        });
        check_digests(&cluster);
    }
    restart_with(&mut cluster, 2, new);
    check_digests(&cluster);
    assert!((0..3).all(|i| prepared_level(cluster.node_setup_mut(i)) == LEVEL_FLOOR));
    check_unfinished_upgrade(&mut cluster);
    check_upgrade(&cluster, 0, "finish", 0, &format!("at level {LEVEL_MAX}"));
    load.wait_for_acknowledged_write();
    check_digests(&cluster);
    wait_level(&cluster, LEVEL_MAX);
    for i in 0..3 {
        let metrics = cluster.call(i, &Request::get("/metrics"));
        assert_eq!(metrics.metric("kv_cluster_level"), u64::from(LEVEL_MAX));
    }

    cluster.stop(1);
    if let Some(program) = previous_release() {
        let setup = Setup { program, ..cluster.node_setup_mut(1).clone() };
        check_start_is_refused(&setup, "Start the newer program");
    }
    cluster.start_node(1);
    cluster.wait_caught_up(1);
    load.stop_and_check();
}

fn check_unfinished_upgrade(cluster: &mut Cluster) {
    check_upgrade(cluster, 0, "status", 0, &format!("all members support level {LEVEL_MAX}"));
    let findings = kv_at(cluster, 0, &["doctor"]);
    assert!(
        findings.code == Some(8) && findings.text().contains(" upgrade finish, which"),
        "{findings:?}"
    );

    cluster.kill(2);
    check_upgrade(cluster, 0, "finish", 8, "node3 does not confirm");
    assert_eq!(prepared_level(cluster.node_setup_mut(0)), LEVEL_FLOOR);
    // As if an attempt had been interrupted between its two steps.
    let node_id = cluster.daemon(1).health().unwrap()["node_id"].clone();
    let prepare = serde_json::json!({ "node_id": node_id, "level": LEVEL_MAX }).to_string();
    assert_eq!(cluster.call(1, &Request::post("/raft/level", prepare.as_bytes())).status, 200);
    check_upgrade(cluster, 0, "finish", 8, "older programs refuse node2 already");
    cluster.start_node(2);
    check_upgrade(cluster, 0, "status", 0, "older programs refuse node2 already");
}

#[test]
fn two_clusters_are_upgraded_while_slots_move() {
    let layout =
        ShardingLayout { member_count: 2, spare_count: 0, nodes_per_cluster: 3, slot_bits: 10 };
    let mut sharded = ShardedClusters::start_with(layout, use_old_program);
    sharded.clusters.iter().for_each(|cluster| wait_level(cluster, LEVEL_FLOOR));
    let mut keys: Vec<String> = (0..600).map(|i| format!("key{i}")).collect();
    sharded.write_keys(&keys, 1000);
    sharded.start_change(MapChange::LimitCopyRate(2000));
    sharded.start_change(MapChange::Members(Change::Drain(sharded.member(1).id)));
    let (new, old): (Program, Program) = (use_new_program, use_old_program);
    let steps =
        [(0, 0, new), (1, 0, new), (1, 0, old), (0, 1, new), (0, 2, new), (1, 0, new), (1, 1, new)];
    for (step, (cluster, node, program)) in steps.into_iter().enumerate() {
        restart_with(&mut sharded.clusters[cluster], node, program);
        keys.push(format!("step{step}"));
        sharded.write_keys(&keys[keys.len() - 1..], 1000);
        check_digests(&sharded.clusters[0]);
    }
    check_upgrade(&sharded.clusters[0], 0, "finish", 8, "b: level");
    assert_eq!(status(&sharded.clusters[0], 0)["level"], LEVEL_FLOOR, "one cluster has gone ahead");

    // Slots move between clusters of different levels too.
    wait_until("the first cluster has risen", || {
        sharded.clusters[0].call(0, &Request::post("/cluster/upgrade/finish", b"")).status == 200
    });
    wait_level(&sharded.clusters[0], LEVEL_MAX);
    let moves = sharded.clusters[0].call(0, &Request::get("/carp/moves")).json();
    assert_ne!(moves["slots_left"], 0, "the move has ended too early");
    sharded.wait_for_moves(sharded.start_change(MapChange::LimitCopyRate(0)));
    check_digests(&sharded.clusters[0]);
    restart_with(&mut sharded.clusters[1], 2, new);
    check_upgrade(&sharded.clusters[0], 0, "finish", 0, &format!("b: at level {LEVEL_MAX}"));
    wait_for_member_ids(&sharded);
    check_digests(&sharded.clusters[0]);
    keys.sort();
    assert_eq!(sharded.kv(&["list", "--keys", "--all"]).text().lines().collect::<Vec<_>>(), keys);
}

#[test]
fn old_and_new_nodes_form_a_cluster_that_stays_at_the_floor() {
    let mut cluster = Cluster::prepare(3, &[]);
    use_old_program(cluster.node_setup_mut(2));
    if previous_release().is_some() {
        cluster.spawn_all();
        for i in [0, 1] {
            cluster.wait_health(i, "says what to do", |it| it.status.contains("--max-level 10"));
            cluster.kill(i);
            cluster.node_setup_mut(i).flags.push(STAND_IN.to_owned());
        }
    }
    cluster.start_all();
    wait_level(&cluster, LEVEL_FLOOR);
    (0..3).for_each(|i| restart_with(&mut cluster, i, use_new_program));
    check_upgrade(&cluster, 2, "status", 0, "at level 10; all members support");
}

#[test]
fn old_and_new_nodes_join_heal_and_move_under_each_others_lead() {
    let programs: [Program; 2] = [use_old_program, use_new_program];
    for [leader, others] in [programs, [programs[1], programs[0]]] {
        let mut cluster = Cluster::prepare(4, &[]);
        cluster.node_setup_mut(0).peers.clear();
        use_old_program(cluster.node_setup_mut(0));
        cluster.start_node(0);
        cluster.put(0, "/kv/color", b"blue");
        use_new_program(cluster.node_setup_mut(0));
        restart_with(&mut cluster, 0, leader);
        for i in [1, 2] {
            cluster.join_through(i, 0);
            others(cluster.node_setup_mut(i));
            cluster.spawn_node(i);
        }
        cluster.wait_voters(&[0, 1, 2]);

        cluster.kill(1);
        std::fs::remove_dir_all(&cluster.node_setup_mut(1).data_dir).unwrap();
        cluster.start_node(1);
        cluster.wait_voters(&[0, 1, 2]);

        cluster.stop(2);
        cluster.node_setup_mut(2).port = cluster.ports()[3];
        let address = cluster.node_setup_mut(2).address();
        cluster.spawn_node(2);
        wait_until("the address is recorded", || cluster.members(0)[2]["address"] == *address);
        cluster.wait_voters(&[0, 1, 2]);
        (0..3).for_each(|i| assert_eq!(cluster.get(i, "/kv/color"), b"blue"));
        assert_eq!(prepared_level(cluster.node_setup_mut(1)), LEVEL_FLOOR);
    }
}

#[test]
fn a_node_that_is_too_old_is_not_admitted() {
    let mut cluster = Cluster::start_only_first(2);
    use_old_program(cluster.node_setup_mut(1));
    cluster.spawn_node(1);
    cluster.wait_health(1, "says why it cannot join", |health| {
        health.status.contains(&format!("this cluster needs level {LEVEL_MAX}"))
    });
    assert_eq!(cluster.members(0).len(), 1);
    restart_with(&mut cluster, 1, use_new_program);
    assert_eq!(prepared_level(cluster.node_setup_mut(1)), LEVEL_MAX);
}

/// A node of 0.7.0 shows no time to live in lists and events, so `kv` asks it about the keys.
#[test]
fn no_copy_from_the_old_program_makes_a_key_permanent() {
    let layout =
        ShardingLayout { member_count: 2, spare_count: 1, nodes_per_cluster: 1, slot_bits: 8 };
    let mut sharded = ShardedClusters::start_with(layout, use_old_program);
    restart_with(&mut sharded.clusters[0], 0, use_new_program);
    sharded.clusters[0].wait_leader();
    let run = |cluster: usize, line: &str| kv_ok(sharded.port(cluster), line, "");

    run(2, "put session 1 --ttl 1h");
    run(2, "put turns 1");
    let mirror =
        spawn_kv(&["-p", &sharded.port(2).to_string(), "mirror", &sharded.member(0).urls[0]]);
    mirror.wait_for_log_text("copied 1 key; left out 1 key");
    for put in ["turns 2 --ttl 1h", "new 1 --ttl 1h", "plain 1"] {
        run(2, &format!("put {put}"));
    }
    wait_until("the changes have arrived", || run(0, "list --keys --start a").text() == "plain\n");
    drop(mirror);
    // The stand-in shows times to live itself.
    if previous_release().is_some() {
        let revision = run(2, "get plain --rev").text().trim().to_owned();
        run(2, "put plain 2 --ttl 1h");
        assert!(!run(2, &format!("export plain --at {revision}")).text().contains("ttl_ms"));
    }

    for cluster in 0..2 {
        run(0, &format!("put {} 1 --ttl 1h", sharded.key_of(cluster, "session")));
    }
    for cluster in 0..2 {
        let export = run(cluster, "export");
        let ttls = export.text().lines().map(|it| it.contains(r#""ttl_ms":3600000"#));
        assert_eq!(Vec::from_iter(ttls), [false, true, true], "{export:?}");
    }
}

#[test]
fn no_cluster_joins_or_leaves_until_the_upgrade_is_finished() {
    let layout =
        ShardingLayout { member_count: 2, spare_count: 1, nodes_per_cluster: 1, slot_bits: 4 };
    let mut sharded = ShardedClusters::start_with(layout, |it| it.flags.push(STAND_IN.to_owned()));
    sharded.settle();
    sharded.change_and_wait(Change::Drain(sharded.member(1).id));
    let check_refused = |sharded: &ShardedClusters, args: &[&str]| {
        let output = sharded.kv(&[&["carp"], args].concat());
        assert!(output.code != Some(0) && output.stderr.contains(" upgrade finish."), "{output:?}");
    };
    check_refused(&sharded, &["add", "c", "--url", &sharded.member(2).urls[0]]);
    check_refused(&sharded, &["remove", "b"]);
    sharded.clusters[1].kill_all();
    let output = sharded.kv(&["carp", "forget", "b", "--accept-data-loss"]);
    assert!(output.code == Some(1) && output.stderr.contains("finish its upgrade"), "{output:?}");
}

/// `kv` of 0.7.0 asks each cluster, and a node of today would answer for all of them.
#[test]
fn the_last_kv_gets_all_keys_of_a_sharded_store_once_or_an_error() {
    let layout =
        ShardingLayout { member_count: 2, spare_count: 0, nodes_per_cluster: 1, slot_bits: 8 };
    // That `kv` refuses the backups of a higher level.
    let mut sharded = ShardedClusters::start_with(layout, |it| it.flags.push(STAND_IN.to_owned()));
    sharded.settle();
    let keys = Vec::from_iter((0..6).map(|it| sharded.key_of(it % 2, &format!("app/{it}."))));
    sharded.write_keys(&keys, 8);
    let program = previous_release().map_or(kv_program().into(), |it| it.with_file_name("kv"));
    let old_kv = |line: &str| {
        let line = format!("--timeout 100s -p {} {line}", sharded.port(0));
        kv_output(Command::new(&program).env_clear().args(line.split(' ')).output().unwrap())
    };
    let is_whole =
        |text: &str| keys.iter().all(|key| text.lines().filter(|it| it.contains(key)).count() == 1);

    let watch = old_kv("watch app/ --prefix --from 1 --count 6");
    let is_refused = watch.code != Some(0) && watch.stderr.contains("upgrade kv");
    assert!(is_whole(watch.text()) || is_refused && watch.stdout.is_empty(), "{watch:?}");
    for key in &keys[..2] {
        let watch = old_kv(&format!("watch {key} --from 1 --count 1"));
        assert!(watch.code == Some(0) && watch.text().contains(key), "{watch:?}");
    }
    let path = sharded.path("backup").display().to_string();
    let backup = old_kv(&format!("backup {path}"));
    assert_eq!(backup.code, Some(0), "{backup:?}");
    let export = kv(&["export", "--backup", &path]);
    assert!(is_whole(export.text()), "{export:?}");
}
