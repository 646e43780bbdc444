//! What clients of one cluster meet when a second one is added: their leases, and their ranges.

use carp::{Change, Member, ShardMap};
use serde_json::json;

use crate::support::cluster::Cluster;
use crate::support::etcd::{base64, post_json};
use crate::support::http::{Request, send_once};
use crate::support::kv::{kv, spawn_kv};
use crate::support::sharded_clusters::{is_moving, to_cluster_name};
use crate::support::wait_until;

#[test]
fn a_lease_follows_its_keys_and_a_range_can_ask_for_all_clusters() {
    let (mut first, second) = (Cluster::start(3, &[]), Cluster::start(1, &[]));
    let leader = first.wait_leader();
    let port = first.ports()[first.others(leader)[0]];
    let run = |line: &str| {
        let output = kv(&Vec::from_iter(format!("-p {port} --timeout 60s {line}").split(' ')));
        assert_eq!(output.code, Some(0), "{line}: {}", output.stderr);
        output
    };
    let member = |name| Member::new(to_cluster_name(name), Vec::new());
    let mut map = ShardMap::new("kv", member("cluster-1")).unwrap();
    map.start_plan(&map.plan(Change::Add(member("b"))).unwrap()).unwrap();
    let (moving, staying): (Vec<_>, Vec<_>) =
        (0..40).map(|number| format!("web/{number:02}")).partition(|key| is_moving(&map, key));
    let lease_with = |keys: &[&String]| {
        let id = run("lease grant 1h").text().trim().to_owned();
        keys.iter().for_each(|key| drop(run(&format!("put {key} v --lease {id}"))));
        id
    };
    let alone = lease_with(&[&moving[0]]);
    let together = lease_with(&Vec::from_iter(&moving[1..6]));
    let split = lease_with(&[&moving[6], &staying[0]]);

    let add = format!("carp add b --url http://127.0.0.1:{}", second.ports()[0]);
    let warnings = run(&format!("{add} --dry-run")).stderr;
    assert!(warnings.contains("Clients of etcd's API"), "{warnings}");
    let is_named = [&alone, &together, &split].map(|id| warnings.contains(&format!("lease {id} ")));
    assert_eq!(is_named, [false, false, true], "{warnings}");
    run(&format!("lease revoke {split}"));
    let short = run("lease grant 20s").text().trim().to_owned();
    let _keepalive = spawn_kv(&["-p", &port.to_string(), "lease", "keepalive", &short]);
    run(&format!("put {} v --lease {short}", moving[7]));
    run(&add);

    run(&format!("lease keepalive {alone} --once"));
    let renewed = post_json(port, "lease/keepalive", json!({ "ID": together }));
    assert_eq!(renewed["result"]["TTL"], "3600");
    assert_eq!(run(&format!("lease show {together}")).json()["key_count"], 5);
    assert!(run(&format!("lease revoke {together}")).stderr.contains("deleted 5 keys"));
    assert_eq!(Vec::from_iter(run("list --keys").text().lines()), [&moving[0], &moving[7]]);

    (0..40).for_each(|number| drop(run(&format!("put web/{number:02} v"))));
    let range = |headers: &[&str], more: &str| {
        let body =
            format!(r#"{{"key":"{}","range_end":"{}"{more}}}"#, base64("web/"), base64("web0"));
        let request = Request::post("/v3/kv/range", body.as_bytes()).with_headers(headers);
        send_once(port, &request).unwrap()
    };
    let (refused, scatter) = (range(&[], ""), &["Grpc-Metadata-Scatter: true"]);
    assert!(refused.status == 400 && refused.text().contains("scatter"), "{refused:?}");
    assert_eq!(range(scatter, "").json()["kvs"].as_array().unwrap().len(), 40);
    let page = range(scatter, r#","limit":3,"sort_order":"DESCEND""#).json();
    assert_eq!(
        json!([page["kvs"][2]["key"], page["more"], page["count"]]),
        json!([base64("web/37"), true, "40"])
    );
    assert_eq!(range(scatter, r#","revision":5"#).status, 400);

    let left_ms = || {
        let lease = send_once(second.ports()[0], &Request::get(&format!("/leases/{short}")));
        lease.unwrap().json()["left_ms"].as_u64().expect("the lease exists")
    };
    let mut last = left_ms();
    wait_until("the lease is renewed", || std::mem::replace(&mut last, left_ms()) < last);
    first.kill_all();
    last = left_ms();
    wait_until("it is renewed without its first cluster", || {
        std::mem::replace(&mut last, left_ms()) < last
    });
}
