//! A request at a sharded store is answered for all clusters, or refused. Each once got the part of one cluster.

use std::sync::atomic::{AtomicBool, Ordering};

use carp::Change;
use serde_json::{Value, json};

use crate::support::etcd::{base64, post_json};
use crate::support::http::{Request, Response};
use crate::support::kv::kv_at;
use crate::support::sharded_clusters::{ShardedClusters, ShardingLayout};

const NDJSON: &[&str] = &["Accept: application/x-ndjson"];

pub(super) fn start(member_count: usize, spare_count: usize) -> ShardedClusters {
    let layout = ShardingLayout { member_count, spare_count, nodes_per_cluster: 1, slot_bits: 8 };
    ShardedClusters::start(layout)
}

/// Sends `METHOD TARGET [BODY]` to a cluster.
pub(super) fn send(store: &ShardedClusters, cluster: usize, line: &str) -> Response {
    let words = Vec::from_iter(line.splitn(3, ' ').chain([""]));
    let target = words[1].replace('{', "%7B").replace('}', "%7D");
    let target = format!("{target}{}timeout=100s", if target.contains('?') { '&' } else { '?' });
    store.call(cluster, &Request { body: words[2].as_bytes(), ..Request::new(words[0], &target) })
}

#[track_caller]
pub(super) fn assert_refused(response: Response, kind: &str, advice: &str) {
    assert_eq!(response.json()["type"], format!("urn:kv:{kind}"), "{}", response.text());
    assert!(response.text().contains(advice), "{}", response.text());
}

/// The keys of a page, or of a stream of lines.
#[track_caller]
pub(super) fn keys_in(response: &Response) -> Vec<String> {
    assert_eq!(response.status, 200, "{}", response.text());
    let items = match response.header("content-type").contains("ndjson") {
        true => response.text().lines().map(|it| it.parse::<Value>().unwrap()).collect(),
        false => response.json()["items"].as_array().unwrap().clone(),
    };
    items.iter().map(|it| it["key"].as_str().unwrap().to_owned()).collect()
}

fn put_with_lease(key: &str, id: u64) -> [Value; 2] {
    [json!({"put": {"key": key, "value": "v"}}), json!({"expire": {"key": key, "lease": id}})]
}

fn write_numbered_keys(store: &ShardedClusters, prefix: &str, count: usize) -> Vec<String> {
    let keys = Vec::from_iter((0..count).map(|it| format!("{prefix}{it:04}")));
    store.write_keys(&keys, 8);
    keys
}

#[test]
fn every_form_of_a_list_has_all_keys_and_a_position_that_reads_them_again() {
    let store = start(2, 0);
    assert_eq!(send(&store, 0, "GET /kv").json()["position"], "a=1,b=1");
    // More than one page of a stream.
    let keys = write_numbered_keys(&store, "app/", 1100);
    let forms =
        [("", &[][..]), ("&keys", &[]), ("&sizes&ttl", &[]), ("&separator=/", &[]), ("", NDJSON)];
    let list = |cluster, (form, headers): (&str, &[&str]), more: &str| {
        let target = format!("/kv?prefix=app/&limit=2000{form}{more}");
        store.call(cluster, &Request::get(&target).with_headers(headers))
    };
    let position = send(&store, 0, "GET /kv?count").json()["position"].as_str().unwrap().to_owned();
    for form in forms {
        for (cluster, more) in [(0, ""), (1, "&stale"), (1, "&scatter")] {
            let response = list(cluster, form, more);
            assert_eq!(keys_in(&response), keys, "{form:?}{more}");
            assert_eq!(response.header("kv-position"), position);
        }
        let parts = ["a", "b"].map(|it| keys_in(&list(0, form, &format!("&cluster={it}"))));
        assert!(parts.iter().all(|it| !it.is_empty()));
        assert_eq!(parts[1], keys_in(&list(1, (form.0, &["KV-Own-Part: 1"]), "")));
        assert_eq!(parts.concat().len(), keys.len());
    }
    assert_eq!(keys_in(&send(&store, 1, "GET /kv?separator=/")), ["app/"]);

    let of_b = send(&store, 0, "DELETE /kv?prefix=app/&cluster=b").json();
    let rest = send(&store, 1, "DELETE /kv?prefix=app/").json();
    assert_eq!(of_b["cluster"], "b");
    let counts = [of_b, rest].map(|it| it["deleted"].as_u64().unwrap());
    assert!(!counts.contains(&0) && counts[0] + counts[1] == 1100, "{counts:?}");
    for form in forms {
        assert_eq!(keys_in(&list(1, form, &format!("&position={position}"))), keys, "{form:?}");
        assert_eq!(keys_in(&list(1, form, "&position=a=1,b=1")), [""; 0]);
    }
    for (more, advice) in
        [("rev=5", "`position`"), ("position=5", "`position`"), ("position=a=5", "of b")]
    {
        assert_refused(send(&store, 0, &format!("GET /kv?{more}")), "several-clusters", advice);
    }
    for command in ["list", "export"] {
        let output = kv_at(store.port(0), &format!("{command} --at a=5"));
        assert!(output.code == Some(1) && output.stderr.contains("b=REV"), "{output:?}");
    }
}

#[test]
fn a_tag_needs_only_its_owner_and_keeps_its_revisions() {
    let mut store = start(3, 0);
    let tag = format!("{{{}}}/", store.key_of(1, "tag"));
    let keys = write_numbered_keys(&store, &tag, 3);
    send(&store, 0, &format!("PUT /kv/{tag}0003?ttl=1h v"));
    store.clusters[2].kill_all();
    let list = |more: &str| send(&store, 0, &format!("GET /kv?prefix={tag}{more}"));
    for more in
        ["", "&stale", "&ttl", "&separator=/&ttl", "&count", &format!("&stale&start={tag}1")]
    {
        let page = list(more).json();
        assert_eq!(
            (&page["revision"], &page["position"]),
            (&json!(5), &json!("5")),
            "{more}: {page}"
        );
        assert_eq!(page["items"][3]["ttl_ms"] == 3_600_000, more.contains("ttl"));
    }
    for more in ["&rev=4", "&position=4", "&position=a=1,b=4,c=1"] {
        assert_eq!(keys_in(&list(more)), keys);
    }
    assert_eq!(send(&store, 0, &format!("GET /usage?prefix={tag}")).json()["keys"], 4);
    assert_eq!(keys_in(&send(&store, 0, &format!("GET /history?key={}", keys[0]))), keys[..1]);
    let target = format!("/kv?prefix={}", tag.replace('{', "%7B").replace('}', "%7D"));
    assert_eq!(store.call(0, &Request::get(&target).with_headers(&["Carp-Epoch: 1"])).status, 421);

    let refusal = send(&store, 0, "DELETE /kv?all").json();
    assert_eq!((&refusal["cluster"], &refusal["outcome"]), (&json!("c"), &json!("not_applied")));
}

#[test]
fn lists_stay_whole_while_the_first_map_comes_and_slots_move() {
    let mut store = start(0, 2);
    let keys = write_numbered_keys(&store, "app/", 200);
    store.settle();
    let is_done = AtomicBool::new(false);
    std::thread::scope(|scope| {
        let lister = scope.spawn(|| {
            for (form, headers) in
                [("", &[][..]), ("&separator=/", &[]), ("", NDJSON)].iter().cycle()
            {
                let is_last = is_done.load(Ordering::Relaxed);
                let target = format!("/kv?prefix=app/&keys{form}");
                let response = store.call(0, &Request::get(&target).with_headers(headers));
                if response.status != 503 || is_last {
                    assert_eq!(keys_in(&response), keys);
                }
                if is_last {
                    return response.header("kv-position").to_owned();
                }
                std::thread::sleep(std::time::Duration::from_millis(2));
            }
            unreachable!("the forms repeat")
        });
        let url = format!("http://127.0.0.1:{}", store.port(1));
        let output = store.kv(&["carp", "add", "b", "--url", &url]);
        is_done.store(true, Ordering::Relaxed);
        assert_eq!(output.code, Some(0), "{output:?}");
        assert!(lister.join().unwrap().contains(",b="));
    });
}

#[test]
fn what_is_about_one_cluster_is_refused_with_the_command_for_all() {
    let mut store = start(1, 1);
    write_numbered_keys(&store, "app/", 20);
    assert_eq!(send(&store, 0, "PUT /quotas?prefix=app/&limit=1MiB").status, 200);
    let requests = [
        ("GET /history", "kv history"),
        ("GET /usage", "kv du"),
        ("GET /quotas", "kv quota list"),
        ("GET /backup", "kv backup"),
        ("GET /leases?user=root", "kv lease list"),
        ("POST /undo?rev=1&dry_run", "kv undo"),
        (r#"POST /txn {"success":[{"list":{"prefix":""}}]}"#, "GET /kv"),
        (r#"POST /txn {"success":[{"delete":{"prefix":"none/"}}]}"#, "DELETE /kv"),
    ];
    // A map with one cluster changes nothing.
    for (line, _) in requests {
        let response = send(&store, 0, line);
        assert_eq!(response.status, 200, "{line}: {}", response.text());
        assert!(!line.contains("txn") || response.json()["succeeded"] == true);
    }
    assert_eq!(send(&store, 0, "GET /kv?rev=20").json()["position"], "20");
    store.change_and_wait(Change::Add(store.member(1)));
    store.settle();
    for (line, advice) in requests {
        assert_refused(send(&store, 0, line), "several-clusters", advice);
    }
    for (path, advice) in [
        ("maintenance/snapshot", "kv backup"),
        ("maintenance/hashkv", "kv check consistency"),
        ("kv/compaction", "--history-age"),
    ] {
        let refusal = post_json(store.port(0), path, json!({})).to_string();
        assert!(refusal.contains(advice), "{path}: {refusal}");
    }

    let part = store.path("part.backup").display().to_string();
    std::fs::write(&part, send(&store, 0, "GET /backup?cluster=b").body).unwrap();
    let output = store.kv(&["backup", "verify", &part]);
    assert!(output.code == Some(1) && output.stderr.contains("only the keys of b"), "{output:?}");
}

#[test]
fn a_lease_of_another_cluster_is_not_taken_for_one_that_has_ended() {
    let mut store = start(2, 0);
    let [key_of_a, key_of_b] = [0, 1].map(|it| store.key_of(it, "k"));
    let id = send(&store, 0, r#"POST /leases {"ttl":"1h"}"#).json()["id"].as_u64().unwrap();
    let put = format!("PUT /kv/{key_of_b}?lease={id} v");
    let transaction = json!({"success": put_with_lease(&key_of_b, id)});
    let etcd_put = json!({"key": base64(&key_of_b), "lease": id});
    for cluster in [0, 1] {
        for line in
            [&put, &format!("{put}{}", "v".repeat(3 << 20)), &format!("POST /txn {transaction}")]
        {
            assert_refused(send(&store, cluster, line), "lease-elsewhere", "POST /leases?key=");
        }
        let port = store.port(cluster);
        assert!(post_json(port, "kv/put", etcd_put.clone()).to_string().contains("lease-key"));
        let output = kv_at(port, &format!("put {key_of_b} v --lease {id}"));
        assert!(output.stderr.contains("--key KEY"), "{output:?}");

        assert_eq!(send(&store, cluster, "GET /leases").json()["leases"], json!([id]));
        assert_eq!(send(&store, cluster, &format!("GET /leases/{id}")).json()["id"], id);
        assert_eq!(send(&store, cluster, &format!("POST /leases/{id}/keepalive")).status, 200);
        assert_eq!(post_json(port, "lease/keepalive", json!({"ID": id}))["result"]["TTL"], "3600");
        assert_eq!(post_json(port, "lease/leases", json!({}))["leases"][0]["ID"], id.to_string());
    }
    let with_wrong_key = send(&store, 0, &format!("DELETE /leases/{id}?key={key_of_b}"));
    assert_refused(with_wrong_key, "lease-elsewhere", "?key=");
    // Such an id may have been chosen in both clusters, for unrelated leases.
    send(&store, 0, r#"POST /leases {"ttl":"1h","id":7}"#);
    assert_refused(send(&store, 1, "DELETE /leases/7"), "lease-elsewhere", "cluster a");

    send(&store, 0, &format!("PUT /kv/{key_of_a}?lease={id} v"));
    assert_eq!(send(&store, 1, &format!("DELETE /leases/{id}")).json()["deleted"], 1);
    assert_refused(send(&store, 0, &put), "no-lease", "has ended");
    store.clusters[0].kill_all();
    for line in [&format!("PUT /kv/{key_of_b}?lease=7 v"), "POST /leases/7/keepalive"] {
        assert_refused(send(&store, 1, line), "unreachable", "not_applied");
    }
}

/// Regression: the answer ended after 1000 keys.
#[test]
fn etcd_shows_all_keys_of_a_lease() {
    let store = start(2, 0);
    let tag = store.key_of(0, "tag");
    let id = send(&store, 0, r#"POST /leases {"ttl":"1h"}"#).json()["id"].as_u64().unwrap();
    let puts = (0..1001).flat_map(|it| put_with_lease(&format!("{{{tag}}}/{it}"), id));
    let puts = json!({"success": Vec::from_iter(puts)});
    assert_eq!(send(&store, 0, &format!("POST /txn {puts}")).status, 200);
    let show = |it| post_json(store.port(it), "lease/timetolive", json!({"ID": id, "keys": true}));
    assert_eq!(show(0)["keys"].as_array().unwrap().len(), 1001);
    assert!(show(1).to_string().contains("kv lease show"), "{}", show(1));
}
