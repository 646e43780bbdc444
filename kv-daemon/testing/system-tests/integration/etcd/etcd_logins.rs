//! What clients with a password do next, when their node or their login ends.

use std::process::Command;

use kv_proto::WatchRequest;
use kv_proto::status::{Code, Status};
use serde_json::json;

use crate::support::certificates::peer_flags;
use crate::support::cluster::Cluster;
use crate::support::etcd::{base64, beside_etcd, is_installed, message_from_json};
use crate::support::one_node::OneNode;
use crate::support::process::{Exit, Process};
use crate::support::rights::Caller;
use crate::support::wait_until;

fn call(caller: &Caller, path: &str, request: serde_json::Value) {
    caller.expect(200, &format!("POST /v3/{path} {request}"));
}

/// Adds `root` and `ada`, who both have the password `p` and may do everything.
fn add_users(port: u16) -> Caller {
    let nobody = Caller::nobody(port);
    for name in ["root", "ada"] {
        call(&nobody, "auth/user/add", json!({ "name": name, "password": "p" }));
        call(&nobody, "auth/user/grant", json!({ "user": name, "role": "root" }));
    }
    nobody
}

fn enable(nobody: &Caller) -> Caller {
    call(nobody, "auth/enable", json!({}));
    nobody.log_in("root", "p")
}

fn three_nodes() -> Option<(Cluster, Caller)> {
    let mut cluster = is_installed("etcdctl", &["version"]).then(|| Cluster::prepare(3, &[]))?;
    let flags = peer_flags(&cluster.sandbox.path("certs"));
    (0..3).for_each(|i| cluster.node_setup_mut(i).flags.extend(flags.clone()));
    cluster.start_all();
    cluster.settle();
    let root = enable(&add_users(cluster.ports()[0]));
    Some((cluster, root))
}

fn etcdctl_as_ada(port: u16, line: &str) -> Process {
    let all = format!("--endpoints=127.0.0.1:{port} --dial-timeout=100s --user=ada:p {line}");
    Process::start(line, Command::new("etcdctl").args(all.split(' ')))
}

fn expect_event(root: &Caller, watcher: &Process, value: &str) {
    call(root, "kv/put", json!({ "key": base64("k"), "value": base64(value) }));
    wait_until(value, || {
        assert!(!watcher.has_ended(), "{value}");
        watcher.log().contains(value)
    });
}

#[test]
fn a_watch_outlasts_the_restart_of_its_only_node() {
    let Some((mut cluster, root)) = three_nodes() else { return };
    let watcher = etcdctl_as_ada(root.port, "watch k --rev 1");
    expect_event(&root, &watcher, "at-first");
    // An unfinished request keeps the node stopping for as long as it may.
    let _upload = root.begin("PUT /kv/slow", &["Content-Length: 1"]);
    wait_until("the upload has begun", || {
        2 <= root.expect(200, "GET /metrics").metric("kv_http_inflight")
    });
    cluster.stop(0);
    cluster.start_node(0);
    expect_event(&root, &watcher, "restarted");
}

#[test]
fn a_mirror_outlasts_the_loss_of_the_majority() {
    let Some((mut cluster, root)) = three_nodes() else { return };
    let copy = OneNode::start("");
    let mirror = etcdctl_as_ada(root.port, &format!("make-mirror 127.0.0.1:{}", copy.port()));
    let wait_until_mirror = |what: &str, is_done: &dyn Fn() -> bool| {
        wait_until(what, || {
            assert!(!mirror.has_ended());
            is_done()
        })
    };
    wait_until_mirror("watches", &|| root.expect(200, "GET /metrics").metric("kv_watchers") == 1);
    [1, 2].into_iter().for_each(|i| cluster.pause(i));
    wait_until_mirror("fails to log in", &|| mirror.log().contains("getToken failed"));
    [1, 2].into_iter().for_each(|i| cluster.resume(i));
    wait_until("the cluster takes a write again", || {
        root.etcd("kv/put", json!({ "key": base64("k") }))["header"].is_object()
    });
    wait_until_mirror("copies", &|| copy.get("/kv/k").status == 200);
}

#[test]
fn a_watch_and_a_waiting_lock_log_in_again() {
    if !is_installed("etcdctl", &["version"]) {
        return;
    }
    let node = OneNode::start("");
    let nobody = add_users(node.port());
    nobody.expect(201, "PUT /kv/x/holder");
    let [mut watcher, mut waiter] =
        ["watch k --rev 1", "lock x true"].map(|it| etcdctl_as_ada(node.port(), it));
    wait_until("both wait", || 2 <= node.get("/metrics").metric("kv_watchers"));
    let root = enable(&nobody);
    let wait_for_reopening = |count| {
        wait_until("both have opened a new stream", || {
            assert!(!waiter.has_ended());
            let metrics = root.expect(200, "GET /metrics");
            metrics.text().contains(&format!("Watch/Watch\",code=\"Unavailable\"}} {count}"))
                && 2 <= metrics.metric("kv_watchers")
        })
    };
    expect_event(&root, &watcher, "rights-are-on");
    wait_for_reopening(2);
    root.set_password("ada", "p");
    expect_event(&root, &watcher, "same-password");
    wait_for_reopening(4);
    call(&root, "kv/deleterange", json!({ "key": base64("x/holder") }));
    assert_eq!(waiter.wait(), Exit::Code(0));

    root.set_password("ada", "another");
    call(&root, "kv/put", json!({ "key": base64("k"), "value": base64("secret") }));
    assert_ne!(watcher.wait(), Exit::Code(0));
    assert!(!watcher.log().contains("secret"));
}

#[test]
fn a_watch_without_a_valid_login_is_created_and_cancelled() {
    let node = OneNode::start("");
    beside_etcd(node.port(), &[], |port| {
        let nobody = add_users(port);
        let (root, ada) = (enable(&nobody), nobody.log_in("ada", "p"));
        root.set_password("ada", "p");
        for (caller, Status { code, message }) in
            [(ada, Status::INVALID_TOKEN), (nobody, Status::NO_TOKEN)]
        {
            let grpc = caller.grpc();
            let mut stream = grpc.open_stream("Watch/Watch");
            stream.send(&message_from_json::<WatchRequest>(
                json!({ "create_request": { "key": "YQ==" } }),
            ));
            let it = grpc.next_response(&mut stream);
            let reason = format!("rpc error: code = {code:?} desc = {message}");
            assert_eq!(
                (it.created, it.canceled, it.watch_id, it.cancel_reason),
                (true, true, -1, reason)
            );
        }
    });
}

#[test]
fn a_password_is_set_by_its_hash() {
    let node = OneNode::start("");
    let hash = bcrypt::hash("new", 4).unwrap();
    let request = |name, hash: &str| json!({ "name": name, "hashedPassword": base64(hash) });
    beside_etcd(node.port(), &[], |port| {
        let root = enable(&add_users(port));
        call(&root, "auth/user/changepw", request("ada", &hash));
        root.log_in("ada", "new");
    });
    let root = Caller::nobody(node.port()).log_in("root", "p");
    call(&root, "auth/user/add", request("bob", &hash));
    for unusable in ["plain", &hash.replace("$04$", "$31$"), &format!("$2b$04$a{}", "é".repeat(26))]
    {
        assert_eq!(
            root.etcd("auth/user/changepw", request("bob", unusable))["code"],
            Code::InvalidArgument as u16
        );
    }
    root.log_in("bob", "new");
}
