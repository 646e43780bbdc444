//! All clusters of a shard map have the same rights, whichever of them is down, new or restored.

use serde_json::json;
use tempfile::TempDir;

use crate::support::certificates::peer_flags;
use crate::support::cluster::Cluster;
use crate::support::etcd::base64;
use crate::support::kv::{kv_at, kv_ok, new_token};
use crate::support::rights::{Caller, SecuredStore};
use crate::support::sharded_clusters::{ShardedClusters, ShardingLayout};
use crate::support::wait_until;

/// The exit code of `kv`.
const UNAUTHORIZED: i32 = 7;

fn start(cluster: &mut Cluster) {
    cluster.spawn_node(0);
    cluster.daemon(0).wait_alive();
}

#[test]
fn rights_reach_every_cluster() {
    let dir = TempDir::new().unwrap();
    let flags = peer_flags(dir.path());
    let layout =
        ShardingLayout { member_count: 3, spare_count: 1, nodes_per_cluster: 1, slot_bits: 8 };
    let mut store = ShardedClusters::start_with(layout, |setup| setup.flags.extend(flags.clone()));
    store.settle();
    assert_eq!(store.shard_map().coordinator().id.as_str(), "a");
    let [a, b, c, d] = [0, 1, 2, 3].map(|i| store.port(i));
    let keys = [0, 1, 2].map(|i| store.key_of(i, "pay/"));
    let reads = keys.each_ref().map(|key| format!("GET /kv/{key}"));
    let foreign_key = store.key_of(1, "other/");
    store.write_keys(&[&keys[..], std::slice::from_ref(&foreign_key)].concat(), 1);
    let expect_everywhere = |caller: &Caller, status, ports: &[u16]| {
        for port in ports {
            reads.iter().for_each(|line| _ = caller.at(*port).expect(status, line));
        }
    };

    let nobody = Caller::nobody(b);
    wait_until("the clusters are ready for rights", || {
        nobody.send(r#"POST /auth/roles {"name":"pay"}"#, &[]).status == 200
    });
    let root = nobody.enable();
    expect_everywhere(&nobody, 401, &[a, b, c]);
    let pay = root.add_team("pay");
    expect_everywhere(&pay, 200, &[c, b, a]);

    // A delete in all clusters has one line in the audit log.
    let range = json!({ "key": base64("pay/"), "range_end": base64("pay0") });
    for (line, port) in [
        ("DELETE /kv?prefix=pay/&scatter&timeout=100s", 0),
        (&format!("POST /v3/kv/deleterange {range}"), 2),
    ] {
        let response = pay.at(store.port(port)).send(line, &["Grpc-Metadata-Scatter: true"]);
        assert_eq!(response.status, 200, "{}", response.text());
        let text = "user pay at 127.0.0.1: delete the prefix \"pay/\": 3 keys deleted, revision ";
        store.clusters[port].daemon(0).wait_for_log_text(text);
        keys.iter().for_each(|key| _ = pay.expect(201, &format!("PUT /kv/{key}")));
    }

    // A cluster that is down is named, and catches up.
    let (revoked, revocation) = root.new_token("pay");
    store.clusters[2].stop(0);
    assert_eq!(root.expect(202, &revocation).json()["unreached"], json!(["c"]));
    revoked.at(a).expect(401, &reads[1]);
    let file = store.path("tokens").display().to_string();
    let declared =
        pay.with_token(&new_token(&file, "pay", &["--role", "write", "--prefix", "pay/"]));
    store.clusters[2].node_setup_mut(0).flags.push(format!("--auth-file={file}"));
    start(&mut store.clusters[2]);
    wait_until("c has caught up", || revoked.at(c).send(&reads[2], &[]).status == 401);

    // A node passes a request on with the rights of its client, not with its own.
    for caller in [pay.at(c), declared.at(c)] {
        assert!(caller.expect(200, "GET /kv?prefix=pay/&scatter").text().contains(&keys[1]));
        caller.expect(403, "GET /kv?prefix=other/&scatter");
        caller.expect(403, &format!("GET /kv/{foreign_key}"));
        caller.expect(403, "GET /kv?prefix=other/&cluster=b");
        assert!(!caller.expect(200, "GET /carp/stats?cluster=b").text().contains("other/"));
        caller.expect(403, "GET /backup?cluster=b");
    }

    store.clusters[0].stop(0);
    let response = root.send("DELETE /auth/users/pay?timeout=1s", &[]);
    assert!([503, 504].contains(&response.status), "{}", response.text());
    pay.at(b).expect(200, &reads[2]);
    pay.at(c).expect(200, &format!("PUT /kv/{}", keys[1]));
    start(&mut store.clusters[0]);
    pay.at(a).expect(200, &reads[0]);

    // Otherwise d would be a way around the file of c.
    store.clusters[3].stop(0);
    store.clusters[3].node_setup_mut(0).flags.push("--allow-no-tokens".to_owned());
    store.clusters[3].start_all();
    let member = json!({ "id": "d", "urls": [format!("http://127.0.0.1:{d}")] });
    root.at(a).expect(200, &format!("POST /carp/members {member}"));
    wait_until("d has the map", || root.at(d).send("GET /carp", &[]).status == 200);
    expect_everywhere(&nobody, 401, &[d]);
    expect_everywhere(&pay, 200, &[d]);
    wait_until("the slots have moved", || {
        let moves = store.kv(&["--token", &root.token, "carp", "moves", "--watch"]);
        moves.code == Some(0)
    });
}

/// The token was revoked after the backup, so only the restored clusters know it.
#[test]
fn a_token_of_the_backup_attaches_a_whole_set_but_no_cluster_to_one_that_stays() {
    let mut store = SecuredStore::with_nodes(1);
    let (key, set) = (store.key_of(1, "k"), store.path("set").display().to_string());
    let root = Caller::nobody(store.port(1)).enable();
    let (read, (revoked, revocation)) = (format!("GET /kv/{key}"), root.new_token("root"));
    let [as_root, as_revoked] = [&root, &revoked].map(|it| format!("--token {}", it.token));
    root.expect(201, &format!("PUT /kv/{key}"));
    kv_ok(root.port, &format!("{as_root} backup {set}"), "");
    root.expect(200, &revocation);

    store.restore(1, &set);
    revoked.expect(503, &read);
    for port in store.ports() {
        let attach = format!("{as_revoked} carp attach b={}", store.member(1).urls[0]);
        let refusal = kv_at(port, &attach);
        assert_eq!(refusal.code, Some(UNAUTHORIZED), "{refusal:?}");
    }
    root.expect(503, &read);
    let output = store.try_attach(&[1], &as_root);
    assert_eq!(output.code, Some(0), "{output:?}");
    revoked.expect(401, &read);
    root.expect(200, &read);

    [0, 1].into_iter().for_each(|it| store.restore(it, &set));
    assert_eq!(store.try_attach(&[1, 0], "").code, Some(UNAUTHORIZED));
    let output = store.try_attach(&[1, 0], &as_revoked);
    assert_eq!(output.code, Some(0), "{output:?}");
    for port in store.ports() {
        revoked.at(port).expect(200, &read);
        Caller::nobody(port).expect(401, &read);
    }
}
