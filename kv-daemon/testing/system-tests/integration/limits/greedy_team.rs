//! One team uses up a limit of the store. The other works on, and the operator finds the cause and ends it.

use serde_json::json;

use crate::support::cluster::Cluster;
use crate::support::kv::{KvOutput, kv_ok, new_token};
use crate::support::rights::Caller;
use crate::support::{wait_for, wait_until};

const GRANT: &str = r#"POST /leases?timeout=100s {"ttl":"1h"}"#;

/// Returns `root`, the greedy team `pay`, and `web`.
fn start(quota: &str) -> (Cluster, [Caller; 3]) {
    let mut cluster = Cluster::prepare(1, &[quota]);
    cluster.start_node(0);
    let root = Caller::nobody(cluster.ports()[0]).enable();
    let [pay, web] = ["pay", "web"].map(|it| root.add_team(it));
    root.change_role("web", "grant", "locks/", "read write");
    (cluster, [root, pay, web])
}

fn kv(who: &Caller, line: &str) -> KvOutput {
    kv_ok(who.port, &format!("--token {} {line}", who.token), "")
}

/// Repeats a request until it is refused with this status.
fn exhaust(status: u16, send: impl Fn(u32) -> u16) {
    assert_eq!((0..2000).map(send).find(|it| !matches!(it, 200 | 201 | 503 | 504)), Some(status));
}

fn fill(who: &Caller, prefix: &str) {
    for size in [50_000, 2000, 0] {
        let line = |number| format!("PUT /kv/{prefix}/{size}-{number} {}", "v".repeat(size));
        exhaust(507, |number| who.send(&line(number), &[]).status);
    }
}

fn check_that_others_work(root: &Caller, web: &Caller) {
    let mut watch = web.begin("GET /watch?key=web/a&timeout=100s", &[]);
    assert!(watch.read_head().unwrap().0.contains("200"));
    for (who, key) in [(web, "web/a"), (root, "root")] {
        let put = who.send(&format!("PUT /kv/{key}?timeout=100s hello"), &["Idempotency-Key: a"]);
        assert_eq!(put.status, 201, "{}", put.text());
    }
    assert_eq!(web.expect(200, "GET /kv/web/a").text(), "hello");
    wait_until("the event arrives", || {
        String::from_utf8_lossy(&watch.read_chunk().unwrap()).contains("hello")
    });
    kv(web, "lock web/l --ttl 10m -- /bin/sh -c :");
}

/// The command at the end of the problem that names `user`, but only to an administrator.
fn remedy(root: &Caller, web: &Caller, code: &str, user: &str) -> String {
    assert!(!wait_for("the problem", || web.problems(code).pop()).contains(user));
    let message = wait_for("the problem", || root.problems(code).pop());
    assert!(message.contains(&format!("user {user} holds most")), "{message}");
    message.rsplit_once(" kv ").unwrap().1.to_owned()
}

#[test]
fn with_saved_answers() {
    let (_cluster, [root, pay, web]) = start("--quota=32MiB");
    // The last answer passes the limit by more than the reserve.
    kv_ok(pay.port, &format!("--token {} put pay/big -", pay.token), &"v".repeat(7_500_000));
    let put = json!({ "put": { "key": "pay/a", "value": "" } });
    let body = json!({ "success": [{ "get": { "key": "pay/big" } }, put] });
    let line = format!("POST /txn?timeout=100s {body}");
    let put_once = || pay.send("PUT /kv/pay/b?timeout=100s", &["Idempotency-Key: b"]).status;
    assert_eq!(put_once(), 201);
    exhaust(429, |number| pay.send(&line, &[&format!("Idempotency-Key: {number}")]).status);
    assert_eq!(put_once(), 201, "a retry needs no room");
    check_that_others_work(&root, &web);
    kv(&root, &remedy(&root, &web, "limit", "pay"));
    assert!(root.problems("limit").is_empty());
    let retry = web.send("PUT /kv/web/a?timeout=100s hello", &["Idempotency-Key: a"]);
    assert_eq!(retry.status, 201, "the answers of others stay");
}

#[test]
fn with_a_token_of_the_file_at_a_follower() {
    let mut cluster = Cluster::prepare(2, &["--quota=1MiB"]);
    let file = cluster.sandbox.path("tokens").display().to_string();
    let tokens = [
        new_token(&file, "admin", &["--role", "admin"]),
        new_token(&file, "pay", &["--role", "write", "--prefix", "pay/"]),
        new_token(&file, "web", &["--role", "write", "--prefix", "web/"]),
    ];
    let certificates = tempfile::TempDir::new().unwrap();
    let mut flags = crate::support::certificates::peer_flags(certificates.path());
    flags.push(format!("--auth-file={file}"));
    for i in 0..2 {
        cluster.node_setup_mut(i).flags.extend(flags.clone());
        cluster.spawn_node(i);
    }
    let follower = wait_for("a follower at the newest level", || {
        cluster.ports().iter().copied().find(|port| {
            let admin = Caller::nobody(*port).with_token(&tokens[0]);
            std::net::TcpStream::connect(("127.0.0.1", *port)).is_ok()
                && admin.send("DELETE /kv/a?redirect", &[]).status == 307
                && admin.send(GRANT, &[]).status == 201
                && admin.send("GET /leases?user=file:admin", &[]).json()["leases"].get(0).is_some()
        })
    });
    let [root, pay, web] = tokens.map(|it| Caller::nobody(follower).with_token(&it));
    let id = pay.expect(201, GRANT).json()["id"].to_string();
    fill(&pay, "pay");
    check_that_others_work(&root, &web);
    assert_eq!(remedy(&root, &web, "quota", "file:pay"), "du");
    assert!(kv(&root, "lease list --user file:pay").text().contains(&id));
    assert!(kv(&root, "du").stderr.contains("file:pay has 1"));
    assert!(!web.expect(200, "GET /usage?prefix=web/").text().contains("pay"));
    assert!(kv(&pay, "lease list").text().contains(&id));
    web.expect(403, "GET /leases?user=file:pay");
    assert_eq!(kv(&root, &format!("lease show {id}")).json()["user"], "file:pay");
    assert!(pay.send(&format!("GET /leases/{id}"), &[]).json()["user"].is_null());

    kv(&root, "user add file:web --no-password");
    kv(&root, "user delete file:web");
    let retry = web.send("PUT /kv/web/a?timeout=100s hello", &["Idempotency-Key: a"]);
    assert_eq!(retry.status, 201, "the answers of a token do not end with a user of its name");
}
