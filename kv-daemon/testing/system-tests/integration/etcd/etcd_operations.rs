//! What operators of etcd rely on, on etcd and on raft-kv: large ranges, probes, metrics, alarms, and
//! members that are added before they start.

use kv_proto::status::{Code, Status};
use kv_proto::{HealthCheckRequest, HealthCheckResponse, RangeRequest, RangeResponse};
use serde_json::{Value, json};

use crate::support::budget;
use crate::support::cluster::Cluster;
use crate::support::etcd::{Etcd, GrpcClient, base64, beside_etcd, message_from_json, post_json};
use crate::support::http::{Request, send_once};
use crate::support::one_node::OneNode;
use crate::support::{wait_for, wait_until};

fn start_and_choose_follower(cluster: &mut Cluster) -> u16 {
    cluster.start_nodes(0..3);
    cluster.ports()[(cluster.settle() + 1) % 3]
}

#[test]
fn a_range_can_be_larger_than_the_memory_for_responses() {
    budget::run_alone();
    let mut cluster = Cluster::start(1, &["--quota=64MiB", "--disk-quota=1GiB"]);
    cluster.daemon(0).wait_ready();
    let value = |number: u32| number.to_le_bytes().repeat(250_000);
    beside_etcd(cluster.ports()[0], &[], |port| {
        let grpc = GrpcClient::connect(port);
        (0..270).for_each(|number| _ = grpc.put(&format!("big/{number:03}"), &value(number)));
        let mut range =
            json!({ "key": base64("big/"), "range_end": base64("big0"), "limit": 10_000 });
        let request: RangeRequest = message_from_json(range.clone());
        let all: RangeResponse = grpc.call("KV/Range", &request).unwrap();
        assert!(all.kvs.iter().map(|it| it.value.clone()).eq((0..270).map(value)) && !all.more);
        (range["limit"], range["sort_order"]) = (3.into(), "DESCEND".into());
        let last: RangeResponse = message_from_json(post_json(port, "kv/range", range));
        assert!(last.kvs.iter().eq(all.kvs.iter().rev().take(3)));
        assert_eq!((last.count, last.more, last.header), (270, true, all.header));
    });
}

#[test]
fn the_probes_of_etcd_are_answered() {
    let mut cluster = Cluster::prepare(3, &[]);
    let port = start_and_choose_follower(&mut cluster);
    let get = |port, target| send_once(port, &Request::get(target)).unwrap();
    let local_probe = "/health?exclude=NOSPACE&exclude=CORRUPT&serializable=true";
    beside_etcd(port, &[], |port| {
        for target in [local_probe, "/health?serializable=false"] {
            wait_until(target, || get(port, target).json()["health"] == "true");
        }
        let grpc = GrpcClient::connect(port);
        let request = |service: &str| HealthCheckRequest { service: service.into() };
        let check = |service| grpc.call("grpc.health.v1.Health/Check", &request(service));
        let serving = HealthCheckResponse { status: 1 };
        assert_eq!(check(""), Ok(serving));
        assert_eq!(check("other"), Err(Status::new(Code::NotFound, "unknown service")));
        let mut watch = grpc.open_stream("grpc.health.v1.Health/Watch");
        watch.send(&request(""));
        watch.send_bytes(Default::default(), true);
        assert_eq!(grpc.block_on(watch.receive()), Ok(Some(serving)));
    });
    // The control is older than the rest.
    for (i, _) in cluster.ports().into_iter().enumerate().filter(|it| it.1 != port) {
        cluster.kill(i);
    }
    wait_until("the leader is missed", || get(port, "/health").status == 503);
    assert_eq!(get(port, local_probe).status, 200);
    assert_eq!(get(port, "/livez?verbose").text(), "[+]serializable_read ok\nok\n");
    assert_eq!(get(port, "/readyz?exclude=linearizable_read&exclude=data_corruption").status, 200);
}

#[test]
fn the_families_of_etcd_have_its_types_and_values() {
    let Some(etcd) = Etcd::start() else { return };
    let node = OneNode::start("");
    let [theirs, ours] = [etcd.port, node.port()].map(|port| {
        GrpcClient::connect(port).put("a", b"1");
        send_once(port, &Request::get("/metrics")).unwrap()
    });
    let is_shared = |line: &&str| {
        let name = line.trim_start_matches("# TYPE ");
        // Without peers, etcd leaves out their families.
        name != *line && name.starts_with("etcd_") && !name.contains("_peer_")
            || ["grpc_", "etcd_server_is_", "etcd_server_has_", "etcd_debugging_"]
                .iter()
                .any(|it| name.starts_with(it))
    };
    assert_eq!(ours.text().lines().filter(is_shared).count(), 23);
    for line in ours.text().lines().filter(is_shared) {
        assert!(theirs.text().lines().any(|it| it == line), "{line}");
    }
}

#[test]
fn every_member_lists_the_alarm_once_a_write_is_refused() {
    let mut cluster = Cluster::prepare(3, &["--quota=1MiB"]);
    let port = start_and_choose_follower(&mut cluster);
    let alarms = |port| post_json(port, "maintenance/alarm", json!({}))["alarms"].take();
    let fill = |port| {
        let mut key = 0_u8;
        let refusal = wait_for("a write is refused", || {
            key += 1;
            let put = json!({ "key": base64([key]), "value": base64(vec![key; 400_000]) });
            Some(post_json(port, "kv/put", put))
                .filter(|it| it["code"] == Status::NO_SPACE.code as u16)
        });
        assert_eq!(refusal["message"], *Status::NO_SPACE.message);
    };
    beside_etcd(port, &["--quota-backend-bytes=1048576"], |port| {
        assert_eq!(alarms(port), Value::Null);
        fill(port);
        let mut alarm = wait_for("the alarm", || alarms(port).get(0).cloned());
        assert_eq!(alarm["alarm"], "NOSPACE");
        alarm["action"] = "DEACTIVATE".into();
        assert_eq!(post_json(port, "maintenance/alarm", alarm)["alarms"][0]["alarm"], "NOSPACE");
    });
    assert_eq!(alarms(port), Value::Null);
    fill(port);
    for port in cluster.ports() {
        wait_until("each member lists the alarm", || alarms(port)[0]["alarm"] == "NOSPACE");
    }
    post_json(port, "kv/deleterange", json!({ "key": base64([1]) }));
    assert_eq!(alarms(port), Value::Null);
}

#[test]
fn a_member_is_added_before_it_starts() {
    let mut cluster = Cluster::prepare(5, &[]);
    for i in 0..5 {
        cluster.node_setup_mut(i).peers.truncate(if i < 3 { 2 } else { 0 });
    }
    let port = start_and_choose_follower(&mut cluster);
    let urls = [3, 4].map(|i| json!([format!("http://{}", cluster.node_setup_mut(i).address())]));
    let call = |port, method: &str, body: &Value| {
        post_json(port, &format!("cluster/member/{method}"), body.clone())
    };
    let find = |port, urls: &Value| {
        let list = call(port, "list", &json!({ "linearizable": true }));
        list["members"].as_array()?.iter().find(|it| it["peerURLs"] == *urls).cloned()
    };
    let (learner, our_port) = (json!({ "peerURLs": urls[0], "isLearner": true }), port);
    beside_etcd(port, &[], |port| {
        let added = call(port, "add", &learner)["member"].take();
        assert_eq!(added, json!({ "ID": added["ID"], "peerURLs": urls[0], "isLearner": true }));
        assert_eq!(find(port, &urls[0]).as_ref(), Some(&added));
        assert!(
            call(port, "promote", &added)["message"]
                .as_str()
                .unwrap()
                .ends_with("in sync with leader")
        );
        // etcd derives the id from the URL and the second, and reports a taken id first.
        let message = call(port, "add", &learner)["message"].take();
        let is_same_second = port != our_port && message == "etcdserver: member ID already exist";
        assert!(message == "etcdserver: Peer URLs already exists" || is_same_second, "{message}");
        call(port, "remove", &added);
        assert_eq!(find(port, &urls[0]), None);
    });

    let voter = call(port, "add", &json!({ "peerURLs": urls[0] }))["member"].take();
    call(port, "update", &json!({ "ID": voter["ID"], "peerURLs": urls[1] }));
    let reserved = call(port, "add", &learner)["member"].take();
    for i in [3, 4] {
        cluster.join_through(i, 0);
        cluster.start_node(i);
    }
    wait_until("the voter votes", || {
        find(port, &urls[1]).is_some_and(|it| it["isLearner"].is_null())
    });
    cluster.settle();
    let [learner, voter] = urls.each_ref().map(|urls| find(port, urls).unwrap());
    assert_eq!((&voter["name"], &voter["isLearner"]), (&json!(cluster.name(4)), &Value::Null));
    assert!(learner["isLearner"] == true && learner["ID"] != reserved["ID"], "{learner}");
    wait_until("it is promoted", || call(port, "promote", &reserved).get("error").is_none());
    wait_until("it votes", || find(port, &urls[0]).is_some_and(|it| it.get("isLearner").is_none()));
    wait_until("the new voter leads", || {
        post_json(port, "maintenance/transfer-leadership", json!({ "targetID": voter["ID"] }));
        post_json(port, "maintenance/status", json!({}))["leader"] == voter["ID"]
    });
    wait_until("it is removed", || {
        call(port, "remove", &reserved);
        call(port, "list", &json!({}))["members"].as_array().is_some_and(|it| it.len() == 4)
    });
    assert_eq!(call(port, "remove", &learner)["code"], Code::NotFound as u16);
}
