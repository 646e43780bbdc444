//! The parts of our etcd API that cannot be tested by comparison with a real etcd: tokens, members,
//! several clusters, limits, and `kv --protocol grpc`.

use std::fs;

use kv_proto::status::{Code, Status};
use kv_proto::{StatusRequest, StatusResponse, WatchRequest, WatchResponse};
use serde_json::{Value, json};

use crate::support::cluster::Cluster;
use crate::support::dev::DevDir;
use crate::support::etcd::{Grpc, base64, message, post};
use crate::support::kv::kv;
use crate::support::one_node::OneNode;
use crate::support::sandbox::Sandbox;
use crate::support::{wait_for, wait_until};

#[test]
fn every_method_checks_the_token() {
    let sandbox = Sandbox::new();
    let file = sandbox.path("tokens").display().to_string();
    let tokens =
        ["r", "w --role write", "a --role admin", "o --role write --prefix log/"].map(|it| {
            let words = ["token", "new", "--file", &file].into_iter().chain(it.split(' '));
            kv(&words.collect::<Vec<_>>()).text().trim().to_owned()
        });
    let node = OneNode::start(&format!("--auth-file {file}"));
    let (key, lease) = (json!({ "key": "YQ==" }), json!({ "ID": 7, "TTL": 99 }));
    let nested_in_failure_branch =
        |kind: &str| json!({ "failure": [{ "request_txn": { "success": [{ kind: key }] } }] });
    // The third column lists the accepted tokens: r = reader, w = writer, a = admin, o = writer
    // that is limited to other keys (the prefix `log/`).
    for (paths, body, accepted_tokens) in [
        ("kv/range", &key, "rwa"),
        ("kv/range", &json!({ "key": base64("log/"), "range_end": "AA==" }), "rwa"),
        ("kv/range", &json!({ "key": base64("log/"), "range_end": base64("log0") }), "rwao"),
        ("kv/put kv/deleterange", &key, "wa"),
        ("kv/txn", &json!({ "compare": [key] }), "rwa"),
        ("kv/txn", &nested_in_failure_branch("request_range"), "rwa"),
        ("kv/txn", &nested_in_failure_branch("request_put"), "wa"),
        ("lease/grant lease/keepalive", &lease, "wao"),
        ("kv/lease/revoke", &lease, "wa"),
        ("lease/leases", &lease, "rwa"),
        (
            "lease/timetolive cluster/member/list maintenance/status maintenance/alarm",
            &lease,
            "rwao",
        ),
        ("cluster/member/add cluster/member/remove cluster/member/update", &key, "a"),
        ("cluster/member/promote maintenance/transfer-leadership kv/compaction", &key, "a"),
        (
            "maintenance/hash maintenance/hashkv maintenance/snapshot maintenance/defragment",
            &key,
            "a",
        ),
    ] {
        for path in paths.split(' ') {
            let ask = |headers: &[&str]| {
                node.ask("POST", &format!("/v3/{path}"), headers, body.to_string().as_bytes())
            };
            assert_eq!(ask(&[]).json()["error"], *Status::NO_TOKEN.message, "{path}");
            assert_eq!(ask(&["Authorization: wrong"]).status, 401, "{path}");
            for (name, token) in "rwao".chars().zip(&tokens) {
                let status = ask(&[&format!("Authorization: {token}")]).status;
                assert_ne!(status, 500, "{path}");
                assert_eq!(
                    [401, 403].contains(&status),
                    !accepted_tokens.contains(name),
                    "{path} {body} as {name}"
                );
            }
        }
    }
    let ask = |token_index: usize, path: &str, body: Value| {
        let token = format!("Authorization: {}", tokens[token_index]);
        node.ask("POST", &format!("/v3/{path}"), &[&token], body.to_string().as_bytes()).json()
    };
    ask(1, "lease/grant", lease);
    ask(1, "kv/put", json!({ "key": "YQ==", "lease": 7 }));
    let keys = |token_index| {
        ask(token_index, "lease/timetolive", json!({ "ID": 7, "keys": true }))["keys"].take()
    };
    assert_eq!(
        [keys(0), keys(3)],
        [json!(["YQ=="]), Value::Null],
        "a token must see only its keys"
    );
    let login = |name| {
        post(node.port(), "auth/authenticate", json!({ "name": name, "password": tokens[3] }))
    };
    assert_eq!(login("o")["token"], tokens[3]);
    assert_eq!(login("a")["error"], *Status::AUTH_FAILED.message);

    let mut grpc = Grpc::to(node.port());
    assert_eq!(
        grpc.wait(grpc.open("Watch/Watch").receive::<WatchResponse>()),
        Err(Status::NO_TOKEN)
    );
    grpc.channel.metadata.insert("token", tokens[3].parse().unwrap());
    let mut watch = grpc.watch(json!({ "key": base64("log/a") }));
    watch.send(&message::<WatchRequest>(json!({ "create_request": key })));
    assert!(grpc.next(&mut watch).cancel_reason.ends_with("permission denied"));
    fs::write(&file, "").unwrap();
    assert_eq!(grpc.wait(watch.receive::<WatchResponse>()), Err(Status::INVALID_TOKEN));
}

#[test]
fn members_are_changed_through_a_follower() {
    let mut cluster = Cluster::start(4, &[]);
    let leader = cluster.wait_leader();
    let (port, leaving_name) = (cluster.ports()[(leader + 1) % 4], cluster.name((leader + 2) % 4));
    let change = |path: &str, body: Value| {
        let ask = || post(port, &format!("cluster/member/{path}"), body.clone());
        let answer = wait_for(path, || Some(ask()).filter(|it| it.get("error").is_none()));
        answer["members"].as_array().unwrap().iter().find(|it| it["name"] == leaving_name).cloned()
    };
    let member = change("list", json!({})).unwrap();
    assert_eq!(change("remove", member.clone()), None);
    assert_eq!(post(port, "cluster/member/remove", member.clone())["code"], 5);
    let added = change("add", json!({ "peerURLs": member["peerURLs"], "isLearner": true }));
    assert_eq!(added.unwrap()["isLearner"], true);
    assert_eq!(change("promote", member.clone()), Some(member.clone()));
    assert_eq!(change("update", member.clone()), Some(member.clone()));
    wait_until("the re-added member is the leader", || {
        post(port, "maintenance/transfer-leadership", json!({ "targetID": member["ID"] }));
        post(port, "maintenance/status", json!({}))["leader"] == member["ID"]
    });
}

#[test]
fn single_keys_reach_their_cluster_and_ranges_need_a_tag() {
    let dir = DevDir::new();
    let port = dir.up(2, 1)[0];
    for number in 0..16 {
        let [key, end] = ["/", "0"].map(|it| base64(format!("{{{number}}}{it}")));
        post(port, "kv/put", json!({ "key": key }));
        assert_eq!(post(port, "kv/range", json!({ "key": key }))["count"], "1");
        assert_eq!(post(port, "kv/range", json!({ "key": key, "range_end": end }))["count"], "1");
    }
    for path in ["kv/range", "kv/deleterange"] {
        let refused = post(port, path, json!({ "key": "AA==", "range_end": "AA==" }));
        assert!(refused["error"].as_str().unwrap().contains("span the clusters"), "{refused}");
    }
}

#[test]
fn requests_beyond_the_limits_are_refused() {
    let node = OneNode::start("--quota 1MiB --max-value-size 512KiB");
    let (port, long_key) = (node.port(), base64([7; 5000]));
    let nested = (0..8).fold(json!({}), |it, _| json!({ "success": [{ "request_txn": it }] }));
    for (path, request, why) in [
        ("kv/put", json!({ "key": long_key }), "at most 4096"),
        ("kv/put", json!({ "key": "!" }), "Invalid"),
        ("kv/put", json!({ "key": "YQ==", "value": base64(vec![7; 600_000]) }), "too large"),
        ("kv/txn", nested, "at most 8 levels"),
        ("kv/txn", json!({ "compare": vec![json!({}); 50_000] }), "too many operations"),
        ("auth/enable", json!({}), "does not serve"),
    ] {
        let answer = post(port, path, request);
        assert!(answer["error"].as_str().is_some_and(|it| it.contains(why)), "{why}: {answer}");
    }
    let deleted = post(
        port,
        "kv/deleterange",
        json!({ "key": long_key, "range_end": long_key, "prev_kv": true }),
    );
    assert_eq!(deleted["header"]["revision"], "1");
    let unknown = Grpc::to(port).call::<StatusResponse>("Auth/UserList", &StatusRequest {});
    assert_eq!(unknown.unwrap_err().code, Code::Unimplemented);

    let put =
        |n: u8| post(port, "kv/put", json!({ "key": base64([n]), "value": base64(vec![7; 8000]) }));
    assert!((0..200).any(|n| put(n)["error"] == *Status::NO_SPACE.message));
    assert_eq!(post(port, "maintenance/alarm", json!({}))["alarms"][0]["alarm"], "NOSPACE");
}

#[test]
fn kv_prints_the_same_over_grpc_as_over_http() {
    let sandbox = Sandbox::new();
    let port = sandbox.port();
    let (http, grpc) = (OneNode::start(""), OneNode::start(&format!("--grpc-port {port}")));
    let puts: Vec<Value> =
        (0..1500).map(|n| json!({ "request_put": { "key": base64(format!("k/{n}")) } })).collect();
    for port in [http.port(), port] {
        post(port, "kv/txn", json!({ "success": puts }));
    }
    for line in [
        "put a 1",
        "put a 2 --create",
        "put a 2 --if-rev 3",
        "put b 3 --ttl 1h",
        "get a",
        "get none",
        "list --all",
        "list k/ --all --reverse --keys",
        "list --start b --limit 2",
        "delete a --if-rev 3",
        "delete a",
        "delete k/ --prefix",
    ] {
        let [expected, found] = [(http.port(), "http"), (port, "grpc")].map(|(port, protocol)| {
            let line = format!("-p {port} --protocol {protocol} --format json --timeout 1m {line}");
            let output = kv(&line.split(' ').collect::<Vec<_>>());
            (output.code, output.text().to_owned(), output.err)
        });
        assert_eq!(found, expected, "{line}");
    }
    let hung = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let servers = format!("{},127.0.0.1:{port}", hung.local_addr().unwrap());
    // `kv` gives the hung server half of the timeout, so the tests' usual long timeout would make
    // this test slow.
    let put = kv(&["--timeout", "20s", "-s", &servers, "--protocol", "grpc", "put", "a", "1"]);
    assert_eq!(put.code, Some(0));
    let metrics = grpc.get("/metrics");
    assert_eq!(metrics.metric(r#"kv_etcd_calls_total{method="KV/Range",code="Ok"}"#), 7);
    assert!(!metrics.text().contains(r#"route="/kv"#));
}
