//! Data below the floor on real processes: the gate, the rise, and upgrades that are begun by mistake.

use std::io::Write as _;
use std::path::PathBuf;

use carp::Change;
use kv_api::json::upgrade::LEVEL_FLOOR;
use kv_client::MapChange;
use kv_service::store::level::LEVEL_MAX;

use super::upgrade::{check_digests, kv_at, previous_release, use_new_program, wait_level};
use crate::support::cluster::Cluster;
use crate::support::daemon::{Daemon, Exit, Setup};
use crate::support::files::read_all;
use crate::support::http::Request;
use crate::support::kv::kv;
use crate::support::releases::{call, unpack};
use crate::support::sandbox::Sandbox;
use crate::support::sharded_clusters::{ShardedClusters, ShardingLayout};
use crate::support::{budget, wait_until};

const FIXTURE_PORTS: [u16; 3] = [21_140, 21_141, 21_142];

fn wait_for_gate(node: &Daemon, text: &str) {
    wait_until(&format!("the gate says {text}"), || {
        let Ok(answer) = node.call(&Request::put("/kv/early?timeout=100ms", b"1")) else {
            return false;
        };
        assert!([503, 504].contains(&answer.status), "{answer:?}");
        answer.text().contains(text)
    });
    node.wait_problem("not-serving", text);
}

#[test]
fn old_data_waits_for_all_members_until_the_lost_one_is_removed() {
    budget::reserve(2);
    for release in ["21019b6f", "88186d2e"] {
        let sandbox = unpack(&format!("{release}/three-nodes-clean"));
        sandbox.ports.reserve_fixed(&FIXTURE_PORTS);
        let setups =
            [0, 1].map(|i| Setup::new(sandbox.root(), &format!("n{}", i + 1), FIXTURE_PORTS[i]));
        let files = read_all(&setups[0].data_dir);
        let first = setups[0].start();
        wait_for_gate(&first, "n2 does not answer");
        assert!(files == read_all(&setups[0].data_dir), "the directory has changed");

        let mut nodes = [first, setups[1].start()];
        for node in &nodes {
            wait_for_gate(node, "but n3 does not answer");
            for target in ["/cluster/status", "/cluster/upgrade", "/metrics", "/livez"] {
                assert_eq!(call(node, &Request::get(target)).status, 200, "{target}");
            }
            for target in
                ["/kv/early", "/kv/early?stale", "/kv?stale", "/watch", "/backup", "/usage"]
            {
                let joint = if target.contains('?') { '&' } else { '?' };
                let answer = node.get(&format!("{target}{joint}timeout=100ms")).unwrap();
                assert!([503, 504].contains(&answer.status), "{target}: {answer:?}");
            }
        }
        let removal = kv(&["-p", &FIXTURE_PORTS[0].to_string(), "member", "remove", "n3"]);
        assert_eq!(removal.code, Some(0), "{removal:?}");
        for node in &mut nodes {
            node.wait_ready();
            assert_eq!(call(node, &Request::get("/cluster/status")).json()["level"], LEVEL_MAX);
            assert_eq!(call(node, &Request::get("/kv?count")).json()["count"], 16);
        }
    }
}

#[test]
fn a_level_below_the_floor_is_refused_as_a_limit() {
    let sandbox = Sandbox::new();
    let mut setup = Setup::new(sandbox.root(), "node1", sandbox.reserve_port());
    setup.flags.push(format!("--max-level={}", LEVEL_FLOOR - 1));
    let (exit, node) = setup.run_until_exit();
    assert!(
        exit == Exit::Code(2) && node.stderr().contains("only from level 10"),
        "{}",
        node.stderr()
    );
}

/// Three nodes of this program at level 9, with one key. `flags` bring them there, and are then dropped.
fn old_cluster(program: PathBuf, flags: &[&str]) -> Cluster {
    let mut cluster = Cluster::prepare(3, flags);
    (0..3).for_each(|i| cluster.node_setup_mut(i).program.clone_from(&program));
    cluster.start_all();
    wait_level(&cluster, LEVEL_FLOOR - 1);
    cluster.put(0, "/kv/color", b"blue");
    cluster.stop_all();
    (0..3).for_each(|i| cluster.node_setup_mut(i).flags.retain(|it| !flags.contains(&it.as_str())));
    cluster
}

pub fn leave_out() {
    // `eprintln!` would show nothing for a test that passes.
    let line = b"\nleft out: an upgrade that needs a release: see .ci/rolling-upgrade\n";
    std::io::stderr().write_all(line).unwrap();
}

fn upgrade(cluster: &mut Cluster, i: usize) {
    cluster.stop(i);
    use_new_program(cluster.node_setup_mut(i));
    cluster.spawn_node(i);
}

fn check_migrated(cluster: &mut Cluster) {
    cluster.start_all();
    wait_level(cluster, LEVEL_MAX);
    check_digests(cluster);
    assert_eq!(kv_at(cluster, 0, &["list", "--keys", "--all"]).text(), "color\nsize\n");
}

/// `OLDER_KV_DAEMON` names the server of 0.6.0. Otherwise 0.7.0 with `--max-level` stands in.
#[test]
fn an_upgrade_by_mistake_from_before_the_last_release_changes_nothing() {
    let older = std::env::var_os("OLDER_KV_DAEMON").map(PathBuf::from);
    let Some(program) = older.clone().or_else(previous_release) else {
        return leave_out();
    };
    let mut cluster = old_cluster(program.clone(), &["--max-level=9"]);
    if older.is_none() {
        (0..3).for_each(|i| cluster.node_setup_mut(i).flags.push("--max-level=9".to_owned()));
    }
    let old_setup = cluster.node_setup_mut(0).clone();
    let files = read_all(&old_setup.data_dir);
    cluster.node_setup_mut(0).flags.retain(|it| it != "--max-level=9");
    use_new_program(cluster.node_setup_mut(0));
    // It comes first, so it cannot know the others yet.
    cluster.spawn_node(0);
    cluster.daemon(0).wait_alive();
    cluster.start_nodes([1, 2]);
    wait_for_gate(cluster.daemon(0), "upgrade to 0.7.0 first");
    cluster.put(1, "/kv/size", b"large");
    cluster.stop(0);
    assert!(files == read_all(&old_setup.data_dir), "the directory has changed");

    *cluster.node_setup_mut(0) = old_setup;
    cluster.start_node(0);
    assert_eq!(cluster.get(0, "/kv/size"), b"large");

    // One old node returns after the others have begun without it.
    cluster.stop_all();
    for i in [0, 1] {
        cluster.node_setup_mut(i).flags.retain(|it| it != "--max-level=9");
        use_new_program(cluster.node_setup_mut(i));
        cluster.spawn_node(i);
    }
    cluster.wait_health(0, "has a leader", |it| it.leader.is_some());
    cluster.spawn_node(2);
    wait_for_gate(cluster.daemon(0), "node3 runs an older release");
    cluster.wait_health(2, "is refused", |it| it.status.contains("before 0.7.0"));
    cluster.node_setup_mut(2).flags.retain(|it| it != "--max-level=9");
    upgrade(&mut cluster, 2);
    check_migrated(&mut cluster);
}

#[test]
fn an_upgrade_by_mistake_from_below_the_floor_leaves_the_lead_to_the_last_release() {
    let Some(program) = previous_release() else {
        return leave_out();
    };
    let mut cluster = old_cluster(program, &["--max-level=9"]);
    cluster.start_all();
    upgrade(&mut cluster, 0);
    wait_for_gate(cluster.daemon(0), "node2 runs an older release");
    let transfer = kv_at(&cluster, 1, &["leader", "transfer", "node1", "--timeout", "3s"]);
    assert_ne!(transfer.code, Some(0), "{transfer:?}");
    // The majority now needs the new node.
    cluster.wait_health(1, "has a leader", |it| it.leader.is_some());
    upgrade(&mut cluster, 1);
    wait_until("the last old node serves", || {
        kv_at(&cluster, 2, &["put", "size", "large"]).code == Some(0)
    });
    upgrade(&mut cluster, 2);
    check_migrated(&mut cluster);
}

#[test]
fn a_cluster_rises_without_the_others_and_takes_no_slots_from_an_old_one() {
    let Some(program) = previous_release() else { return leave_out() };
    let layout =
        ShardingLayout { member_count: 2, spare_count: 0, nodes_per_cluster: 1, slot_bits: 4 };
    let mut sharded = ShardedClusters::start_with(layout, |it| {
        it.program.clone_from(&program);
        it.flags.push("--max-level=9".to_owned());
    });
    sharded.clusters.iter().for_each(|it| wait_level(it, LEVEL_FLOOR - 1));
    let keys = [0, 1].map(|it| sharded.key_of(it, "key"));
    sharded.write_keys(&keys, 8);
    let migrate = |cluster: &mut Cluster| {
        cluster.node_setup_mut(0).flags.retain(|it| it != "--max-level=9");
        upgrade(cluster, 0);
        cluster.start_all();
        wait_level(cluster, LEVEL_MAX);
    };
    migrate(&mut sharded.clusters[0]);
    let epoch = sharded.start_change(MapChange::Members(Change::Drain(sharded.member(1).id)));
    wait_until("the move says why it waits", || {
        sharded.get(0, "/carp/moves").text().contains("below level 10")
    });
    assert_eq!(sharded.shard_map().route(keys[1].as_bytes()).member.id.as_str(), "b");

    migrate(&mut sharded.clusters[1]);
    sharded.wait_for_moves(epoch);
    assert!(keys.iter().all(|key| sharded.clusters[0].get(0, &format!("/kv/{key}")).len() == 8));
}

/// As when the migration is tried on the copy.
#[test]
fn old_data_migrates_at_new_addresses() {
    budget::reserve(3);
    let sandbox = unpack("88186d2e/three-nodes-clean");
    sandbox.ports.reserve_fixed(&FIXTURE_PORTS);
    let ports = [(); 3].map(|()| sandbox.reserve_port());
    let mut nodes = [0, 1, 2].map(|i| {
        let mut setup = Setup::new(sandbox.root(), &format!("n{}", i + 1), ports[i]);
        let peers = ports.iter().filter(|it| **it != ports[i]).map(|it| format!("127.0.0.1:{it}"));
        setup.flags.push(format!("--peers={}", Vec::from_iter(peers).join(",")));
        setup.start()
    });
    for node in &mut nodes {
        node.wait_ready();
        assert_eq!(call(node, &Request::get("/kv?count")).json()["count"], 16);
    }
}
