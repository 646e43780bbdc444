//! A web page whose name has come to resolve to a node got its keys and its backup, and could write.

use std::fs;
use std::process::Command;

use serde_json::json;

use crate::support::cluster::Cluster;
use crate::support::http::Connection;
use crate::support::kv::{kv, new_token};
use crate::support::one_node::OneNode;
use crate::support::rights::Caller;
use crate::support::wait_until;

/// `head` is a request without its last, empty line.
fn status_of(port: u16, head: &str) -> u16 {
    let mut connection = Connection::to_port(port);
    connection.send(format!("{head}\r\nContent-Length: 0\r\n\r\n").as_bytes()).unwrap();
    let response = connection.receive("GET").unwrap();
    assert!(response.status != 403 || response.text().contains("is not a name of this node"));
    response.status
}

fn list_as(port: u16, host: &str) -> u16 {
    status_of(port, &format!("GET /kv HTTP/1.1\r\nHost: {host}"))
}

/// The headers and the body of an answer over HTTP/2.
fn curl_as(host: &str, arguments: &[&str]) -> String {
    let mut curl = Command::new("curl");
    curl.args([
        "-ski",
        "--noproxy",
        "*",
        "--http2-prior-knowledge",
        "-H",
        &format!("Host: {host}"),
    ]);
    String::from_utf8_lossy(&curl.args(arguments).output().unwrap().stdout).into_owned()
}

#[test]
fn a_node_without_credentials_answers_only_to_its_own_names() {
    let mut cluster = Cluster::prepare(1, &[]);
    let (port, map) = (cluster.ports()[0], cluster.sandbox.path("map.json"));
    let members = json!([{"id": "a", "urls": [format!("http://map.test:{port}")]}]);
    fs::write(&map, json!({"carp": 2, "name": "kv", "members": members}).to_string()).unwrap();
    cluster.node_setup_mut(0).flags = vec![
        format!("--advertise=db1.test:{port}"),
        "--cluster-name=a".to_owned(),
        format!("--carp={}", map.display()),
    ];
    cluster.start_all();
    cluster.put(0, "/kv/a", b"1");
    for host in ["127.0.0.1:1", "[::1]", "kv", "app.localhost", "DB1.test.:1", "map.test"] {
        assert_eq!(list_as(port, host), 200, "{host}");
    }
    assert_eq!(status_of(port, "GET /kv HTTP/1.0"), 200);
    for request in [
        "GET /kv/a",
        "PUT /kv/a",
        "GET /api/v1/kv",
        "GET /watch?key=a",
        "GET /backup",
        "GET /health",
        "GET /ui",
        "POST /auth/enable",
        "POST /v3/kv/range",
        "POST /v3/auth/authenticate",
        "GET /raft/hello",
        "POST /carp/ask",
    ] {
        let head =
            format!("{request} HTTP/1.1\r\nHost: news.example\r\nContent-Type: application/grpc");
        assert_eq!(status_of(port, &head), 403, "{request}");
    }
    assert_eq!(status_of(port, "GET http://news.example/kv HTTP/1.1\r\nHost: localhost"), 403);

    let url = |path| format!("http://127.0.0.1:{port}{path}");
    assert!(curl_as("db1.test", &[&url("/kv")]).starts_with("HTTP/2 200"));
    assert!(curl_as("news.example", &[&url("/kv")]).starts_with("HTTP/2 403"));
    let empty_message = cluster.sandbox.path("message");
    fs::write(&empty_message, [0; 5]).unwrap();
    let (body, url) =
        (format!("@{}", empty_message.display()), url("/etcdserverpb.Maintenance/Status"));
    let answer = curl_as(
        "news.example",
        &["-H", "Content-Type: application/grpc", "--data-binary", &body, &url],
    );
    assert!(answer.contains("grpc-status: 0"), "{answer}");

    // The store has the shard map and the members, whatever the flags say.
    cluster.stop(0);
    cluster.node_setup_mut(0).flags.pop();
    cluster.start_all();
    assert_eq!(["map.test", "news.example"].map(|it| list_as(port, it)), [200, 403]);
}

#[test]
fn with_tls_the_names_in_the_certificate_count_and_grpc_is_checked_too() {
    let mut cluster = Cluster::prepare(1, &[]);
    let (port, certs) = (cluster.ports()[0], cluster.sandbox.path("certs").display().to_string());
    assert_eq!(kv(&["dev", "certs", &certs, "balancer.test"]).code, Some(0));
    cluster.node_setup_mut(0).flags =
        vec![format!("--tls-cert={certs}/node.pem"), format!("--tls-key={certs}/node-key.pem")];
    cluster.spawn_node(0);
    wait_until("the node serves", || cluster.daemon(0).stdout().contains("try: curl"));
    let url = |path| format!("https://127.0.0.1:{port}{path}");
    assert!(curl_as("balancer.test", &[&url("/kv")]).starts_with("HTTP/2 200"));
    assert!(curl_as("news.example", &[&url("/kv")]).starts_with("HTTP/2 403"));
    let call = ["-H", "Content-Type: application/grpc", "-d", "", &url("/etcdserverpb.KV/Range")];
    let answer = curl_as("news.example", &call);
    assert!(answer.contains("grpc-status: 7"), "{answer}");
}

#[test]
fn any_name_will_do_with_credentials_or_on_a_node_that_was_opened() {
    let node = OneNode::start("--insecure");
    assert_eq!(list_as(node.port(), "news.example"), 200);

    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("tokens").display().to_string();
    let with = |token: &str| format!("news.example\r\nAuthorization: Bearer {token}");
    let token = new_token(&file, "ada", &[]);
    let node = OneNode::start(&format!("--auth-file {file}"));
    assert_eq!(list_as(node.port(), &with(&token)), 200);

    let node = OneNode::start("");
    let root = Caller::nobody(node.port()).enable();
    assert_eq!([&with(&root.token), "news.example"].map(|it| list_as(node.port(), it)), [200, 401]);
}
