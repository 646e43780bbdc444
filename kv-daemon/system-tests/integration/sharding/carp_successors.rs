//! The store takes no old or foreign backup for the present state of its coordinator.

use std::fs;

use super::carp_restores::{assert_waits_for_map, back_up, restore, start};
use crate::support::daemon::Setup;
use crate::support::forwarded_port::ForwardedPort;
use crate::support::kv::{kv_at, kv_ok};
use crate::support::process::Exit;
use crate::support::rights::Caller;
use crate::support::sharded_clusters::{ShardedClusters, ShardingLayout};
use crate::support::wait_for;

#[test]
fn the_file_of_another_cluster_is_refused() {
    let store = start(2, 1);
    back_up(&store, &Caller::nobody(store.port(1)));
    let sandbox = &store.clusters[0].sandbox;
    let run = |extra: &[&str]| {
        let mut setup = Setup::new(sandbox.root(), "restored", sandbox.reserve_port());
        setup.flags = vec![format!("--restore={}", store.path("backup").display())];
        setup.flags.extend(["--cluster-name=a"].iter().chain(extra).map(|it| it.to_string()));
        setup.run_until_exit()
    };
    for extra in [&["--check"][..], &[]] {
        let (exit, node) = run(extra);
        assert_eq!(exit, Exit::Code(2));
        assert!(node.stderr().contains("of cluster b, but --cluster-name is a"), "{extra:?}");
    }
    assert_eq!(run(&["--check", "--restore-alone"]).0, Exit::Code(0));
}

/// `a` is backed up while the map lists no other cluster. Then `b` gets all slots, and `a` is lost.
fn lose_a_after_a_lone_backup() -> ShardedClusters {
    let mut store = start(2, 1);
    let a = Caller::nobody(store.port(0));
    for line in ["carp drain b", "carp remove b", "put k old"] {
        kv_ok(a.port, line, "");
    }
    back_up(&store, &a);
    kv_ok(a.port, &format!("carp add b --url http://127.0.0.1:{}", store.port(1)), "");
    for line in ["carp drain a", "put k new"] {
        kv_ok(a.port, line, "");
    }
    store.clusters[0].kill(0);
    store
}

#[test]
fn a_cluster_that_was_alone_in_its_backup_waits_for_the_members_of_an_older_file() {
    let mut store = lose_a_after_a_lone_backup();
    store.clusters[1].kill(0);
    let flags = store.clusters[0].node_setup_mut(0).flags.clone();
    let (node, a) = restore(&store, Some(store.port(0)), &flags);
    node.wait_problem("shard-map", "taken over slots");
    assert_waits_for_map(&a, "PUT /kv/k?timeout=200ms");
    store.clusters[1].start_node(0);
    assert_eq!(a.expect(200, "GET /kv/k").text(), "new");
}

#[test]
fn the_doctor_does_not_advise_forgetting_a_cluster_that_answers_it() {
    let layout =
        ShardingLayout { member_count: 2, spare_count: 0, nodes_per_cluster: 1, slot_bits: 8 };
    let mut store = ShardedClusters::prepare(&layout);
    let (a, b) = (Caller::nobody(store.port(0)), store.port(1));
    let listed = store.clusters[1].sandbox.reserve_port();
    let map = fs::read_to_string(store.path("carp.json")).unwrap();
    fs::write(store.path("carp.json"), map.replace(&format!(":{b}\""), &format!(":{listed}\"")))
        .unwrap();
    let link = ForwardedPort::open(listed, b);
    store.start_all(2);
    store.settle();
    back_up(&store, &a);
    store.clusters[0].kill(0);
    drop(link);
    let (node, _) = restore(&store, Some(a.port), &[]);
    node.wait_problem("shard-map", "kv carp forget b");
    assert!(kv_at(a.port, "doctor").text().contains("forget b"));
    let problem_of_a = format!("{}: shard-map", node.setup().name);
    let findings = wait_for("the doctor has examined a", || {
        Some(kv_at(b, "doctor")).filter(|it| it.text().contains(&problem_of_a))
    });
    assert!(!findings.text().contains("forget"), "{findings:?}");
    assert!(findings.text().contains("check the network between them"), "{findings:?}");
}
