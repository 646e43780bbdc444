//! Tests tokens and TLS: which clients and nodes are accepted or refused, and renewing certificates
//! under load.

use std::collections::BTreeSet;
use std::fs;
use std::process::Stdio;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::Duration;

use serde_json::json;
use tempfile::TempDir;

use crate::support::cluster::Cluster;
use crate::support::daemon::Setup;
use crate::support::http::Request;
use crate::support::kv::{command, kv, kv_output, new_token};
use crate::support::one_node::OneNode;
use crate::support::sandbox::Sandbox;
use crate::support::wait_until;

/// The method, target (path and query) and required role of each endpoint: `-` = no token, `r` =
/// reader, `w` = writer, `a` = admin, `n` = another node. A trailing `x` means that a token
/// restricted to a different key prefix is refused.
const ENDPOINTS: &[(&str, &str, &str)] = &[
    ("GET", "/kv/app/a", "rx"),
    ("PUT", "/kv/app/a", "wx"),
    ("DELETE", "/kv/app/a", "wx"),
    ("GET", "/kv?prefix=app/", "rx"),
    ("DELETE", "/kv?prefix=app/", "wx"),
    ("POST", "/txn", "wx"),
    ("GET", "/watch?key=app/a&from=99999", "rx"),
    ("GET", "/leases", "rx"),
    ("POST", "/leases", "w"),
    ("GET", "/leases/7", "r"),
    ("POST", "/leases/7/keepalive", "w"),
    ("DELETE", "/leases/7", "wx"),
    ("GET", "/api/v1/kv/app/a", "rx"),
    ("PUT", "/api/v1/kv/app/a", "wx"),
    ("DELETE", "/api/v1/kv/app/a", "wx"),
    ("GET", "/api/v1/kv", "rx"),
    ("GET", "/backup", "a"),
    ("GET", "/", "r"),
    ("GET", "/ui", "-"),
    ("GET", "/ui/main.js", "-"),
    // A valid stream would never end, so add an invalid parameter. The token is checked first.
    ("GET", "/events?unknown", "r"),
    ("GET", "/health", "r"),
    ("GET", "/livez", "-"),
    ("GET", "/readyz", "-"),
    ("GET", "/metrics", "r"),
    ("GET", "/version", "-"),
    ("GET", "/openapi.json", "r"),
    ("GET", "/config", "a"),
    ("GET", "/cluster/status", "r"),
    ("GET", "/cluster/nodes", "r"),
    ("POST", "/cluster/nodes", "a"),
    ("GET", "/cluster/nodes/x", "r"),
    ("PATCH", "/cluster/nodes/x", "a"),
    ("POST", "/cluster/nodes/x/promote", "a"),
    ("DELETE", "/cluster/nodes/x", "a"),
    ("GET", "/cluster/leader", "r"),
    ("POST", "/cluster/leader", "a"),
    ("GET", "/cluster/digest?index=1", "a"),
    ("POST", "/cluster/digest", "a"),
    ("POST", "/cluster/snapshot", "a"),
    ("GET", "/carp", "r"),
    ("PUT", "/carp", "a"),
    ("GET", "/carp.txt", "r"),
    ("GET", "/carp/route?key=a", "r"),
    ("GET", "/carp/slots/1", "r"),
    ("GET", "/carp/stats", "r"),
    ("POST", "/carp/plan", "a"),
    ("POST", "/carp/check", "a"),
    ("POST", "/carp/members", "a"),
    ("PATCH", "/carp/members/x", "a"),
    ("DELETE", "/carp/members/x", "a"),
    ("GET", "/carp/moves", "r"),
    ("POST", "/carp/moves/pause", "a"),
    ("POST", "/carp/moves/resume", "a"),
    ("POST", "/carp/moves/cancel", "a"),
    ("PUT", "/carp/limit", "a"),
    ("POST", "/carp/ask", "n"),
];

#[test]
fn every_endpoint_checks_who_asks() {
    let dir = TempDir::new().unwrap();
    let file = dir.path().join("tokens").display().to_string();
    let token = |name: &str, arguments: &[&str]| new_token(&file, name, arguments);
    let reader = token("reader", &[]);
    let writer = token("writer", &["--role", "write"]);
    let admin = token("admin", &["--role", "admin"]);
    let other = token("other", &["--role", "write", "--prefix", "log/"]);
    // The container image sets `--insecure`, which must not weaken tokens.
    let node = OneNode::start(&format!("--insecure --auth-file {file}"));
    // Admin requests are sent without a body, so they cannot reconfigure the cluster. That is
    // enough, because the token is checked before the body.
    let ask = |method: &str, target: &str, token: &str| {
        let authorization = format!("Authorization: Bearer {token}");
        // A valid watch would never end, so watches get an invalid `Last-Event-ID`.
        let headers: &[&str] = match (token, target.starts_with("/watch")) {
            ("", _) => &[],
            (_, false) => &[&authorization],
            (_, true) => &[&authorization, "Last-Event-ID: x"],
        };
        let body: &[u8] = match target {
            "/txn" => br#"{"success":[{"put":{"key":"app/a","value":"1"}}]}"#,
            "/leases" if method == "POST" => br#"{"ttl":"1h"}"#,
            "/api/v1/kv/app/a" => br#"{"value":""}"#,
            _ => b"",
        };
        node.ask(method, target, headers, body).status
    };
    for (method, target, needed) in ENDPOINTS {
        let anonymous = if needed.starts_with('-') { None } else { Some(401) };
        // The status that refuses `reader`, `writer`, `admin` and `other`; `None` if accepted.
        let refusals = match &needed[..1] {
            "-" => [None; 4],
            "r" => [None, None, None, None],
            "w" => [Some(403), None, None, None],
            "a" => [Some(403), Some(403), None, Some(403)],
            _ => [Some(403); 4],
        };
        let anonymous = if *needed == "n" { Some(403) } else { anonymous };
        let is_other_refused = needed.ends_with('x');
        let [reads, writes, admins, others] = refusals;
        let others = if is_other_refused { Some(403) } else { others };
        let expected = [
            ("", anonymous),
            ("wrong", anonymous),
            (&reader, reads),
            (&writer, writes),
            (&admin, admins),
            (&other, others),
        ];
        for (who, (token, expected_refusal)) in expected.into_iter().enumerate() {
            let status = ask(method, target, token);
            let refusal = Some(status).filter(|status| [401, 403].contains(status));
            assert_eq!(refusal, expected_refusal, "{method} {target} as {who}: {status}");
        }
    }
    // Of the keys attached to a lease, a client sees only those that its token allows.
    let bearer = |token: &str| format!("Authorization: Bearer {token}");
    let lease = br#"{"ttl":"1h","id":99}"#;
    assert_eq!(node.ask("POST", "/leases", &[&bearer(&admin)], lease).status, 201);
    assert_eq!(node.ask("PUT", "/kv/app/b?lease=99", &[&bearer(&admin)], b"1").status, 201);
    let keys =
        |token: &str| node.ask("GET", "/leases/99", &[&bearer(token)], b"").json()["keys"].clone();
    assert_eq!(keys(&reader), json!([{"key": "app/b"}]));
    assert_eq!(keys(&other), json!([]));
    // The endpoints for other nodes are refused even with an admin token.
    for path in ["/raft/hello", "/raft/control", "/raft/propose", "/raft/request-vote"] {
        assert_eq!(ask("GET", path, &admin), 403, "{path}");
    }

    let document =
        node.ask("GET", "/openapi.json", &[&format!("authorization: bearer {reader}")], b"");
    let document = document.json();
    let listed = ENDPOINTS.iter().map(|(method, target, _)| {
        let path = target.split('?').next().unwrap();
        (method.to_lowercase(), path.replace("/x", "/{id}").replace("/7", "/{id}"))
    });
    let listed: BTreeSet<_> = listed
        .map(|(method, path)| {
            let path = path.replace("main.js", "{file}");
            (method, path.replace("app/a", "{key}").replace("slots/1", "slots/{n}"))
        })
        .collect();
    for (path, methods) in document["paths"].as_object().unwrap() {
        for method in methods.as_object().unwrap().keys().filter(|name| *name != "parameters") {
            assert!(
                listed.contains(&(method.clone(), path.clone())),
                "{method} {path} is not in the table"
            );
        }
    }

    // Changes to the token file take effect without a restart.
    let late = token("late", &["--role", "write", "--prefix", "late/"]);
    wait_until("the new token is known", || ask("PUT", "/kv/late/a", &late) == 201);
    assert_eq!(ask("PUT", "/kv/late", &late), 403);
    fs::write(&file, "nonsense").unwrap();
    thread::sleep(Duration::from_millis(1500));
    assert_eq!(ask("PUT", "/kv/late/a", &late), 200, "the old tokens stay");

    // `kv` is refused without a token, and can take a lock with a writer's token.
    let port = node.port().to_string();
    let run = |token: &str, arguments: &[&str]| {
        let mut run = command(&[&["-p", &port], arguments].concat());
        kv_output(run.env("KV_TOKEN", token).output().unwrap())
    };
    assert_eq!(run("", &["get", "late/a"]).code, Some(7));
    assert_eq!(run(&writer, &["lock", "x", "--", "true"]).code, Some(0));
}

#[test]
fn a_page_of_another_site_cannot_write() {
    let node = OneNode::start("");
    for (origin, status) in [("http://evil.example", 403), ("null", 403), ("http://db:1", 200)] {
        let mut connection = node.connect();
        let head = format!("POST /txn HTTP/1.1\r\nhost: db:1\r\norigin: {origin}\r\n");
        connection.send(format!("{head}content-length: 2\r\n\r\n{{}}").as_bytes()).unwrap();
        assert_eq!(connection.receive("POST").unwrap().status, status, "{origin}");
    }
}

#[test]
fn each_token_has_its_own_retry_keys_and_removing_it_ends_its_open_requests() {
    let dir = TempDir::new().unwrap();
    let file = dir.path().join("tokens").display().to_string();
    let bearer =
        |name| format!("Authorization: Bearer {}", new_token(&file, name, &["--role", "write"]));
    let kept = bearer("stays");
    let one_token = fs::read(&file).unwrap();
    // Simulate a text editor that strips the final newline.
    fs::write(&file, one_token.trim_ascii_end()).unwrap();
    let revoked = bearer("leaves");
    // `kv token new` rejects this prefix, because a node would not start with it in the file.
    assert_eq!(kv(&["token", "new", "x", "--file", &file, "--prefix", "app"]).code, Some(2));
    let node = OneNode::start(&format!("--auth-file {file}"));
    for (token, revision) in [(&kept, 2), (&revoked, 3), (&kept, 2)] {
        let put = node.ask("PUT", "/kv/a", &[token, "Idempotency-Key: same"], b"1");
        assert_eq!(put.json()["revision"], revision);
    }

    let open = |target: &str| {
        let mut connection = node.connect();
        let request = format!("GET {target} HTTP/1.1\r\nhost: x\r\n{revoked}\r\n\r\n");
        connection.send(request.as_bytes()).unwrap();
        connection
    };
    let (_watch, mut long_poll) = (open("/watch?key=a"), open("/kv/a?wait=10m&index=3"));
    let mut upload = node.connect();
    let head = format!("PUT /kv/b HTTP/1.1\r\nhost: x\r\n{revoked}\r\ncontent-length: 1\r\n\r\n");
    upload.send(head.as_bytes()).unwrap();
    let watches = || node.ask("GET", "/metrics", &[&kept], b"").metric("kv_watchers");
    wait_until("the watch and the long poll are waiting", || watches() == 2);
    fs::write(&file, one_token).unwrap();
    wait_until("the watch has ended", || watches() == 1);
    node.ask("PUT", "/kv/a", &[&kept], b"secret");
    assert_eq!(long_poll.receive("GET").unwrap().status, 401);
    upload.send(b"1").unwrap();
    assert_eq!(upload.receive("PUT").unwrap().status, 401);
}

/// Creates a temporary directory with certificate authorities and certificates. Also returns a
/// function that maps a file name to its path in that directory.
fn certificates() -> (TempDir, impl Fn(&str) -> String) {
    let dir = TempDir::new().unwrap();
    let path = dir.path().to_owned();
    assert_eq!(kv(&["dev", "certs", path.to_str().unwrap()]).code, Some(0));
    (dir, move |name: &str| path.join(name).display().to_string())
}

/// Replaces each file name among the flags with its full path.
fn with_paths(flags: &[&str], file: &impl Fn(&str) -> String) -> Vec<String> {
    flags.iter().map(|it| if it.starts_with('-') { (*it).to_owned() } else { file(it) }).collect()
}

#[test]
fn nodes_with_certificates_of_the_same_authority_form_a_cluster() {
    let (_dir, file) = certificates();
    let flags = ["--peer-cert", "node.pem", "--peer-key", "node-key.pem", "--peer-ca", "ca.pem"];
    let flags = with_paths(&flags, &file);
    let flags: Vec<&str> = flags.iter().map(String::as_str).collect();
    let mut cluster = Cluster::start(3, &flags);
    let leader = cluster.wait_leader();
    cluster.put(cluster.others(leader)[0], "/kv/a", b"1");
    assert_eq!(cluster.get(cluster.others(leader)[1], "/kv/a"), b"1");
    let large = vec![7; 3 << 20];
    cluster.put(cluster.others(leader)[1], "/kv/large", &large);
    assert_eq!(cluster.get(leader, "/kv/large"), large);
    cluster.kill(leader);
    let next = cluster.wait_leader();
    cluster.put(next, "/kv/a", b"2");
    cluster.call(next, &Request::post("/cluster/snapshot", b""));
    cluster.daemon(next).wait_log("audit] somebody at 127.0.0.1: POST /cluster/snapshot: 200");

    // A node that presents a client's certificate is not accepted as a peer.
    let good_flags = cluster.setup(leader).flags.clone();
    for flag in &mut cluster.setup(leader).flags {
        *flag =
            flag.replace("/node.pem", "/client.pem").replace("/node-key.pem", "/client-key.pem");
    }
    cluster.start_node(leader);
    cluster.daemon(next).wait_log("a valid certificate from the same authority");
    assert_eq!(cluster.health(leader).map(|it| it.leader), Some(None), "no leader is found");
    cluster.setup(leader).flags = good_flags;
    cluster.kill(leader);
    cluster.start_node(leader);
    cluster.wait_caught_up(leader);
}

#[test]
fn clients_and_nodes_cannot_have_the_same_authority() {
    let ((_dir, file), sandbox) = (certificates(), Sandbox::new());
    let mut setup = Setup::new(sandbox.root(), "node1", sandbox.port());
    let nodes = ["--peer-cert", "node.pem", "--peer-key", "node-key.pem", "--peer-ca", "ca.pem"];
    let clients =
        ["--tls-cert", "node.pem", "--tls-key", "node-key.pem", "--tls-client-ca", "ca.pem"];
    setup.flags = with_paths(&[nodes, clients].concat(), &file);
    let (_, node) = setup.run();
    assert!(node.stderr().contains("have the same authority"), "{}", node.stderr());
}

/// Regression: `kv mirror` had no way to give a token or certificates to its target.
#[test]
fn a_mirror_has_its_own_token_and_certificates_for_the_target() {
    let ((_dir, file), sandbox) = (certificates(), Sandbox::new());
    let source_token = new_token(&file("source-tokens"), "source", &["--role", "write"]);
    let target_token = new_token(&file("target-tokens"), "target", &["--role", "write"]);
    let source = OneNode::start(&format!("--auth-file {}", file("source-tokens")));
    let bearer = format!("Authorization: Bearer {source_token}");
    assert_eq!(source.ask("PUT", "/kv/color", &[&bearer], b"blue").status, 201);

    let mut setup = Setup::new(sandbox.root(), "node1", sandbox.port());
    let tls =
        ["--tls-cert", "node.pem", "--tls-key", "node-key.pem", "--tls-client-ca", "client-ca.pem"];
    setup.flags = with_paths(&tls, &file);
    setup.flags.extend(["--auth-file".to_owned(), file("target-tokens")]);
    let _target = setup.start();
    let url = format!("https://127.0.0.1:{}", setup.port);
    let (ca, cert, key) = (file("ca.pem"), file("client.pem"), file("client-key.pem"));
    let at_target = |arguments: &[&str]| {
        let mut run = command(&["-s", &url, "--ca", &ca, "--cert", &cert, "--cert-key", &key]);
        kv_output(run.args(arguments).env("KV_TOKEN", &target_token).output().unwrap())
    };
    // This write also waits until the target has started.
    assert_eq!(at_target(&["put", "color", "red"]).code, Some(0));

    let mut mirror = command(&["-p", &source.port().to_string(), "mirror", &url]);
    mirror.args(["--dest-ca", &ca, "--dest-cert", &cert, "--dest-cert-key", &key]);
    mirror.env("KV_TOKEN", &source_token).env("KV_DEST_TOKEN", &target_token);
    let mut mirror = mirror.stderr(Stdio::null()).spawn().unwrap();
    wait_until("the key is copied", || at_target(&["get", "color"]).text().trim() == "blue");
    mirror.kill().unwrap();
    mirror.wait().unwrap();
}

/// Starts a node that requires a token. Returns the node, its URL, and a token that may write.
fn node_with_a_token_for_writing(dir: &TempDir) -> (OneNode, String, String) {
    let file = dir.path().join("tokens").display().to_string();
    let token = new_token(&file, "mirror", &["--role", "write"]);
    let node = OneNode::start(&format!("--auth-file {file}"));
    let url = format!("http://127.0.0.1:{}", node.port());
    (node, url, token)
}

/// One node is both source and target here, so the target would accept the source's token if the
/// mirror sent it. Once the mirror is authenticated, it notices that both are the same cluster, and
/// exits.
#[test]
fn a_mirror_does_not_send_the_token_of_the_source_to_the_target() {
    let dir = TempDir::new().unwrap();
    let (_node, url, token) = node_with_a_token_for_writing(&dir);
    let mirror = |arguments: &[&str]| {
        let mut run = command(&["-s", &url, "mirror", &url]);
        // An empty variable counts as unset.
        run.args(arguments).env("KV_TOKEN", &token).env("KV_DEST_CA", "");
        kv_output(run.output().unwrap())
    };
    let refused = mirror(&[]);
    assert!(refused.code == Some(7) && refused.err.contains("--dest-token"), "{refused:?}");
    let accepted = mirror(&["--dest-token", &token]);
    assert!(accepted.code == Some(2) && accepted.err.contains("same cluster"), "{accepted:?}");
}

/// Regression: `kv mirror` reported that no server could be reached if the source refused the
/// mirror's token, or if the target refused the token and another server of the target was down.
#[test]
fn a_mirror_reports_a_refused_token_with_the_reason_of_the_server() {
    let dir = TempDir::new().unwrap();
    let (_node, url, token) = node_with_a_token_for_writing(&dir);
    let source = kv(&["-s", &url, "mirror", &url, "--dest-token", &token]);
    assert_eq!(source.code, Some(7), "{source:?}");
    let reason = source.err.trim().strip_prefix("kv: ").unwrap();

    // Nothing listens on port 1.
    let servers = format!("{url},http://127.0.0.1:1");
    let target = kv(&["-s", &url, "--token", &token, "mirror", &servers]);
    assert!(target.code == Some(7) && target.err.contains(reason), "{target:?}");
}

#[test]
fn certificates_are_renewed_under_load() {
    let (dir, file) = certificates();
    let sandbox = Sandbox::new();
    let mut setup = Setup::new(sandbox.root(), "node1", sandbox.port());
    let flags =
        ["--tls-cert", "node.pem", "--tls-key", "node-key.pem", "--tls-client-ca", "client-ca.pem"];
    setup.flags = with_paths(&flags, &file);
    let node = setup.start();
    let (port, ca) = (setup.port.to_string(), file("ca.pem"));
    // The clients use a copy of their certificate, which the renewals below do not overwrite.
    let (cert, key) = (file("mine.pem"), file("mine-key.pem"));
    fs::copy(file("client.pem"), &cert).unwrap();
    fs::copy(file("client-key.pem"), &key).unwrap();
    let secure = ["-p", &port, "--ca", &ca, "--cert", &cert, "--cert-key", &key];
    assert_eq!(kv(&[&secure[..], &["put", "a", "1"]].concat()).code, Some(0));
    let shown =
        kv(&[&secure[..], &["cluster-status", "--format", "json"]].concat()).json().to_string();
    assert!(shown.contains("https://"), "{shown}");
    // Three clients fail: one has no certificate, one does not trust the node's authority, and one
    // uses no TLS.
    let url = format!("https://127.0.0.1:{port}");
    // In TLS 1.3, a client without a certificate learns of the refusal only after the handshake.
    // That can be before it sends the request (exit code 3) or after (exit code 6).
    let refused = kv(&["-p", &port, "--ca", &ca, "--timeout", "1s", "get", "a"]);
    assert!(matches!(refused.code, Some(3 | 6)) && refused.out.is_empty(), "{refused:?}");
    assert_eq!(kv(&["-s", &url, "--timeout", "1s", "get", "a"]).code, Some(3));
    let plain = node.get("/kv/a").unwrap();
    assert!(plain.status == 400 && plain.text().contains("https://"), "{}", plain.text());

    let is_done = AtomicBool::new(false);
    thread::scope(|scope| {
        let clients: Vec<_> = (0..3)
            .map(|client| {
                let (secure, is_done) = (&secure, &is_done);
                scope.spawn(move || {
                    let mut requests = 0;
                    while !is_done.load(Ordering::Relaxed) {
                        // Each run of `kv` opens a new connection.
                        let name = format!("client/{client}");
                        let put = kv(&[&secure[..], &["put", &name, "1"]].concat());
                        if put.code != Some(0) {
                            return Err(put);
                        }
                        requests += 1;
                    }
                    Ok(requests)
                })
            })
            .collect();
        for _ in 0..3 {
            let before = fs::read(dir.path().join("node.pem")).unwrap();
            assert_eq!(kv(&["dev", "certs", dir.path().to_str().unwrap()]).code, Some(0));
            assert_ne!(fs::read(dir.path().join("node.pem")).unwrap(), before);
            thread::sleep(Duration::from_millis(1300));
        }
        is_done.store(true, Ordering::Relaxed);
        for client in clients {
            assert!(0 < client.join().unwrap().expect("no request fails"));
        }
    });
    // Replace the authorities too. The node must pick up the new files without a restart.
    fs::remove_file(file("ca-key.pem")).unwrap();
    fs::remove_file(file("client-ca-key.pem")).unwrap();
    assert_eq!(kv(&["dev", "certs", dir.path().to_str().unwrap()]).code, Some(0));
    fs::copy(file("client.pem"), &cert).unwrap();
    fs::copy(file("client-key.pem"), &key).unwrap();
    wait_until("the new authority is in use", || {
        kv(&[&secure[..], &["--timeout", "1s", "get", "a"]].concat()).code == Some(0)
    });
}
