//! A restored or recovered cluster serves only after `kv carp attach`, and then there is one store.

use std::fs;

use kv_proto::status::Code;
use kv_proto::{PutRequest, PutResponse};

use crate::support::backups::refusal_of;
use crate::support::budget;
use crate::support::cluster::Cluster;
use crate::support::daemon::{Exit, Setup};
use crate::support::etcd::GrpcClient;
use crate::support::forwarded_port::ForwardedPort;
use crate::support::kv::{KvOutput, kv, kv_at, kv_ok, spawn_kv};
use crate::support::restores::NOT_THE_MEMBER;
use crate::support::rights::Caller;
use crate::support::sharded_clusters::{NAMES, ShardedClusters, shard_map_at};
use crate::support::wait_until;

const A: usize = 0;
const B: usize = 1;
const C: usize = 2;

fn keys() -> Vec<String> {
    (0..40).map(|it| format!("k{it:02}")).collect()
}

fn write_all(store: &ShardedClusters, value: &str) {
    keys().iter().for_each(|key| store.clusters[A].put(0, &format!("/kv/{key}"), value.as_bytes()));
}

/// The keys that this cluster owns, by its own map.
fn keys_of(store: &ShardedClusters, cluster: usize) -> Vec<String> {
    let map = shard_map_at(store.port(cluster));
    let is_owned = |key: &String| map.route(key.as_bytes()).member.id.as_str() == NAMES[cluster];
    let owned = Vec::from_iter(keys().into_iter().filter(is_owned));
    assert!(!owned.is_empty(), "{} owns none of the keys", NAMES[cluster]);
    owned
}

/// Reads all keys through each of the first two clusters. Those in `kept` have the value `new`, and the others `old`.
#[track_caller]
fn assert_values(store: &ShardedClusters, kept: &[String]) {
    for key in keys() {
        let due = if kept.contains(&key) { "new" } else { "old" };
        let found = [A, B].map(|it| store.clusters[it].get(0, &format!("/kv/{key}")));
        assert_eq!(found.map(|it| String::from_utf8(it).unwrap()), [due; 2], "{key}");
    }
}

#[track_caller]
fn assert_refused(output: &KvOutput, why: &str) {
    assert!(output.code == Some(1) && output.stderr.contains(why), "{why}: {output:?}");
}

fn store_id_at(port: u16) -> String {
    Caller::nobody(port).expect(200, "GET /carp").header("kv-store-id").to_owned()
}

/// Stops the cluster, and returns what `kv debug keys` prints.
fn keys_on_disk(cluster: &mut Cluster) -> String {
    cluster.stop_all();
    let output = kv(&["debug", "keys", cluster.node_setup_mut(0).data_dir.to_str().unwrap()]);
    assert_eq!(output.code, Some(0), "{output:?}");
    output.text().to_owned()
}

/// Regression: `c` took the map of the restored clusters, and its acknowledged writes were reverted.
#[test]
fn a_cluster_that_was_added_after_the_set_stays_if_it_runs_and_stops_if_it_was_away() {
    let mut store = ShardedClusters::of_single_nodes(2, 1);
    write_all(&store, "old");
    let set = store.back_up("set");
    store.restore(A, &set);
    store.attach(&[A]);
    kv_ok(store.port(A), &format!("carp add c --url {}", store.member(C).urls[0]), "");
    write_all(&store, "new");
    let of_c = keys_of(&store, C);

    store.clusters[B].kill(0);
    [A, B].into_iter().for_each(|it| store.restore(it, &set));
    store.attach(&[A, B]);
    assert_eq!(keys_of(&store, C), of_c);
    assert_values(&store, &of_c);

    [B, C].into_iter().for_each(|it| store.clusters[it].kill(0));
    [A, B].into_iter().for_each(|it| store.restore(it, &set));
    store.attach(&[A, B]);
    let map = shard_map_at(store.port(A));
    store.clusters[C].spawn_all();
    store.clusters[C].assert_is_not_the_member(&of_c[0]);
    assert_eq!(kv_at(store.port(C), "health").code, Some(8));
    let kept = keys_on_disk(&mut store.clusters[C]);
    assert_eq!(kept.matches(r#""value":"new""#).count(), of_c.len(), "{kept}");
    assert_eq!(shard_map_at(store.port(A)), map);
    assert_values(&store, &[]);
}

/// Regression: behind a load balancer, only the node that `c` had called knew of it.
#[test]
fn a_later_cluster_stays_although_it_calls_another_node_than_the_command_asks() {
    budget::reserve(5);
    let mut store = ShardedClusters::of_single_nodes(2, 1);
    write_all(&store, "old");
    let set = store.back_up("set");
    kv_ok(store.port(A), &format!("carp add c --url {}", store.member(C).urls[0]), "");
    write_all(&store, "new");
    let of_c = keys_of(&store, C);

    [A, B].into_iter().for_each(|it| store.clusters[it].kill(0));
    let old = [store.replace(A, &set, 2), store.replace(B, &set, 1)];
    let ([called, asked], b) = ([0, 1].map(|it| store.clusters[A].ports()[it]), store.port(B));
    let balancer = ForwardedPort::open(old[A].ports()[0], called);
    wait_until("c has called", || 0 < balancer.call_count());
    kv_ok(asked, &format!("carp attach a=127.0.0.1:{asked} b=127.0.0.1:{b}"), "");
    assert_values(&store, &of_c);
}

#[test]
fn a_restored_cluster_serves_nobody_until_it_is_attached() {
    budget::reserve(3);
    let mut store = ShardedClusters::of_single_nodes(2, 0);
    let [key, foreign] = [A, B].map(|it| store.key_of(it, "k"));
    let (target, b) = (format!("/kv/{key}"), store.port(B));
    store.clusters[A].put(0, &target, b"old");
    let set = store.back_up("set");
    store.clusters[A].put(0, &target, b"new");
    let mut watch = spawn_kv(&["-p", &b.to_string(), "watch", &key, "--from", "1"]);
    watch.wait_for_log_text("new");

    let mut old = store.replace(A, &set, 1);
    let a = Caller::nobody(store.port(A));
    store.clusters[A].assert_is_not_the_member(&key);
    for line in [
        &format!("DELETE /kv/{foreign}"),
        "GET /kv?scatter",
        "DELETE /kv?prefix=k&scatter",
        &format!("GET /watch?key={key}"),
        "GET /backup",
    ] {
        assert_eq!(a.send(line, &[]).status, 503, "{line}");
    }
    let put = PutRequest { key: key.clone().into(), ..PutRequest::default() };
    let refusal = GrpcClient::connect(a.port).call::<PutResponse>("KV/Put", &put);
    assert_eq!(refusal.expect_err("it takes no write").code, Code::Unavailable);
    let refusal = kv_at(a.port, "--timeout 1s carp pause");
    assert!(refusal.code != Some(0) && refusal.stderr.contains("carp attach"), "{refusal:?}");
    assert_refused(&kv_at(a.port, "carp attach"), "stop it first");
    assert_eq!(store.clusters[B].get(0, &target), b"new");

    // Neither the end of the old cluster nor a restart changes that.
    old.kill(0);
    store.clusters[A].kill(0);
    store.clusters[A].spawn_all();
    store.clusters[A].assert_is_not_the_member(&key);
    kv_ok(a.port, "carp attach", "");
    assert_eq!(store.clusters[B].get(0, &target), b"old");
    a.expect(201, &format!("PUT /kv/{foreign}"));
    watch.wait();
    assert!(watch.log().contains("was restored"), "{}", watch.log());
}

/// Regression: the restored clusters took the newer map, and called the keys of the moved slots missing.
#[test]
fn no_slot_is_served_without_its_keys_after_slots_have_moved() {
    let mut store = ShardedClusters::of_single_nodes(2, 0);
    write_all(&store, "old");
    let (set, moved) = (store.back_up("set"), keys_of(&store, A));
    kv_ok(store.port(A), "carp drain a", "");

    store.restore(B, &set);
    store.clusters[B].assert_is_not_the_member(&moved[0]);
    assert_refused(&store.try_attach(&[B], ""), "--accept-data-loss");
    let read = format!("GET /kv/{}?timeout=500ms", moved[0]);
    assert_eq!(Caller::nobody(store.port(A)).send(&read, &[]).status, 503);

    store.restore(A, &set);
    [A, B].into_iter().for_each(|it| store.clusters[it].assert_is_not_the_member(&moved[0]));
    assert_refused(&store.try_attach(&[A], ""), "member has to answer, or be named");
    store.attach(&[A, B]);
    assert_values(&store, &[]);
}

#[test]
fn files_of_two_sets_are_attached_only_if_the_operator_accepts_the_loss() {
    let mut store = ShardedClusters::of_single_nodes(2, 0);
    write_all(&store, "old");
    let (before, of_b) = (store.back_up("before"), keys_of(&store, B));
    kv_ok(store.port(A), "carp drain a", "");
    let after = store.back_up("after");

    store.restore(B, &before);
    store.restore(A, &after);
    assert_refused(&store.try_attach(&[A, B], ""), "has the keys of 128 slots");
    [A, B].into_iter().for_each(|it| store.clusters[it].assert_is_not_the_member(&of_b[0]));
    let output = store.try_attach(&[A, B], "--accept-data-loss");
    assert!(output.code == Some(0) && output.stderr.contains("128 slots are lost"), "{output:?}");
    assert_eq!(Vec::from_iter(kv_ok(store.port(A), "list --keys", "").text().lines()), of_b);
    write_all(&store, "new");
    assert_values(&store, &keys());
}

#[test]
fn a_set_is_restored_at_new_addresses_with_one_command() {
    budget::reserve(4);
    let mut store = ShardedClusters::of_single_nodes(2, 0);
    write_all(&store, "old");
    let (set, id) = (store.back_up("set"), store_id_at(store.port(A)));
    store.clusters.iter_mut().for_each(Cluster::kill_all);
    let _old = [store.replace(A, &set, 1), store.replace(B, &set, 3)];
    store.clusters.iter_mut().for_each(|it| it.assert_is_not_the_member("k00"));

    store.attach(&[B, A]);
    store.settle();
    assert_values(&store, &[]);
    for port in store.ports() {
        assert_eq!(store_id_at(port), id);
        assert_eq!(shard_map_at(port).members(), [store.member(A), store.member(B)]);
    }
    kv_ok(store.port(A), "carp drain a", "");
    assert_values(&store, &[]);
}

#[test]
fn a_replaced_cluster_that_returns_stops_and_keeps_its_keys() {
    budget::reserve(3);
    let mut store = ShardedClusters::of_single_nodes(2, 0);
    let (key, set) = (store.key_of(B, "k"), store.back_up("set"));
    store.clusters[B].put(0, &format!("/kv/{key}"), b"late");
    store.clusters[B].kill(0);
    let mut old = store.replace(B, &set, 1);
    store.attach(&[B]);

    old.spawn_all();
    old.assert_is_not_the_member(&key);
    let port = old.ports()[0];
    assert_eq!(kv_at(port, "health").code, Some(8));
    assert_refused(&kv_at(port, "carp attach"), "stop it first");
    let epoch = shard_map_at(store.port(B)).epoch();
    let file = old.node_setup_mut(0).data_dir.join(format!("REPLACED-{epoch}"));
    wait_until("it is recorded", || file.exists());
    kv_ok(store.port(B), "import -", &keys_on_disk(&mut old));
    assert_eq!(store.clusters[A].get(0, &format!("/kv/{key}")), b"late");

    // Now it has to know by itself.
    store.clusters.iter_mut().for_each(Cluster::kill_all);
    old.spawn_all();
    old.assert_is_not_the_member(&key);
}

#[test]
fn all_nodes_of_a_cluster_that_was_cut_off_learn_that_it_is_forgotten() {
    budget::reserve(3);
    let mut store = ShardedClusters::of_single_nodes(1, 0);
    store.clusters.push(Cluster::start(2, &[]));
    kv_ok(store.port(A), &format!("carp add b --url {}", store.member(B).urls.join(",")), "");
    let key = store.key_of(B, "k");
    (0..2).for_each(|node| store.clusters[B].pause(node));
    kv_ok(store.port(A), "--timeout 20s carp forget b --accept-data-loss", "");
    let map = shard_map_at(store.port(A));

    for node in 0..2 {
        store.clusters[B].resume(node);
    }
    for node in 0..2 {
        store.clusters[B].daemon(node).wait_problem("shard-map", NOT_THE_MEMBER);
    }
    store.clusters[B].assert_is_not_the_member(&key);
    assert_eq!(shard_map_at(store.port(A)), map);
}

#[test]
fn a_recovered_cluster_is_attached_once_every_member_answers_or_is_named() {
    let mut store = ShardedClusters::of_single_nodes(3, 0);
    let (b, key) = (Caller::nobody(store.port(B)), store.key_of(B, "k"));
    b.expect(201, &format!("PUT /kv/{key} v"));
    [B, C].into_iter().for_each(|it| store.clusters[it].kill(0));
    let dir = store.clusters[B].node_setup_mut(0).data_dir.clone();
    kv_ok(b.port, &format!("recover {} --in-place --yes", dir.display()), "");
    store.clusters[B].spawn_all();
    store.clusters[B].assert_is_not_the_member(&key);

    assert_refused(&store.try_attach(&[B], ""), "c does not answer");
    assert_refused(&store.try_attach(&[B], "--forget c"), "--accept-data-loss");
    let output = store.try_attach(&[B], "--forget c --accept-data-loss");
    assert_eq!(output.code, Some(0), "{output:?}");
    assert_eq!(store.clusters[A].get(0, &format!("/kv/{key}")), b"v");
    assert_eq!(shard_map_at(b.port).slot_counts().len(), 2);
}

#[test]
fn a_backup_from_before_sharding_brings_back_the_keys_of_one_member() {
    let mut store = ShardedClusters::of_single_nodes(0, 2);
    let a = Caller::nobody(store.port(A));
    let grant = |key: &String| {
        let id = a.expect(201, r#"POST /leases {"ttl":"1h"}"#).json()["id"].to_string();
        store.clusters[A].put(0, &format!("/kv/{key}?lease={id}"), b"old");
        id
    };
    let leases = Vec::from_iter(keys().iter().map(grant));
    let file = store.back_up("backup");
    kv_ok(a.port, &format!("carp add b --url {}", store.member(B).urls[0]), "");
    write_all(&store, "new");
    let of_b = keys_of(&store, B);

    store.lose(A);
    store.clusters[A].start_from(&file);
    store.clusters[A].daemon(0).wait_problem("shard-map", "kv carp attach a=URL");
    store.clusters[A].assert_is_not_the_member(&of_b[0]);
    store.attach(&[A]);
    assert_values(&store, &of_b);
    let kept = a.expect(200, "GET /leases?cluster=a").json()["leases"].take();
    for (key, lease) in keys().iter().zip(leases) {
        let is_kept = kept.as_array().unwrap().contains(&lease.parse().unwrap());
        assert_eq!(is_kept, !of_b.contains(key), "the lease of {key}");
    }
    store.wait_key_count(keys().len() as u64);
    wait_until("the maps agree", || kv_at(store.port(B), "carp check").code == Some(0));
}

#[test]
fn a_restore_with_the_wrong_file_or_a_removed_flag_is_refused() {
    let store = ShardedClusters::of_single_nodes(2, 0);
    let (set, sandbox) = (store.back_up("set"), &store.clusters[A].sandbox);
    let setup = |file: &str, flags: &str| {
        let flags =
            Vec::from_iter(format!("--restore={file} {flags}").split(' ').map(String::from));
        Setup { flags, ..Setup::new(sandbox.root(), "restored", sandbox.reserve_port()) }
    };
    let file = format!("{set}.b");
    for flag in ["--restore-urls=b=127.0.0.1:1", "--restore-map=map.json"] {
        let refusal = refusal_of(&setup(&file, flag));
        assert!(refusal.contains("kv carp attach"), "{refusal}");
    }
    for (file, flags, why) in [
        (&file, "--cluster-name=a --check", "of cluster b, but --cluster-name is a"),
        (&file, "--cluster-name=a", "of cluster b, but --cluster-name is a"),
        (&file, "--max-level=10", "raise --max-level"),
        (&set, "--cluster-name=b", "this is the manifest of a set"),
    ] {
        let (exit, node) = setup(file, flags).run_until_exit();
        assert!(exit == Exit::Code(2) && node.stderr().contains(why), "{flags}: {}", node.stderr());
        fs::remove_dir_all(&node.setup().data_dir).ok();
    }
    let alone = setup(&file, "--cluster-name=a --check --restore-alone");
    assert_eq!(alone.run_until_exit().0, Exit::Code(0));
}
