//! Clients and browsers, behind nginx with nothing but `proxy_pass`.

use crate::support::cluster::{Cluster, SHORT_ELECTION_TIMEOUT};
use crate::support::fake_server::{FakeServer, Reaction};
use crate::support::http::{Connection, Request, send_once};
use crate::support::kv::{kv, kv_with_stdin, spawn_kv};
use crate::support::nginx;
use crate::support::process::{Exit, Process};
use crate::support::wait_until;

/// One node, nginx, and its port.
fn start() -> Option<(Cluster, Process, u16)> {
    let cluster = Cluster::start(1, &[]);
    let (port, node_port) = (cluster.sandbox.reserve_port(), cluster.ports()[0]);
    let config = format!(
        "server {{ listen 127.0.0.1:{port}; location / {{ proxy_pass http://127.0.0.1:{node_port}; }} }}"
    );
    let nginx = nginx::start(&cluster.sandbox, port, &config)?;
    Some((cluster, nginx, port))
}

#[test]
fn streams_pass_through_nginx_at_once() {
    let Some((_cluster, _nginx, port)) = start() else { return };
    for (request, body, first_text) in [
        ("GET /watch?key=a", "", "progress"),
        ("GET /events", "", "event:"),
        ("POST /v3/watch", r#"{"create_request":{"key":"YQ=="}}"#, "created"),
    ] {
        let (mut connection, length) = (Connection::to_port(port), body.len());
        let text =
            format!("{request} HTTP/1.1\r\nhost: x\r\ncontent-length: {length}\r\n\r\n{body}");
        connection.send(text.as_bytes()).unwrap();
        connection.read_head().unwrap();
        let chunk = String::from_utf8(connection.read_chunk().unwrap()).unwrap();
        assert!(chunk.contains(first_text), "{request}: {chunk}");
    }
}

#[test]
fn kv_works_through_nginx() {
    let Some((cluster, _nginx, port)) = start() else { return };
    let port = &port.to_string();
    let wait_for_watchers = |count| {
        wait_until("the watch has begun", || {
            count <= cluster.call(0, &Request::get("/metrics")).metric("kv_watchers")
        });
    };
    let watch = spawn_kv(&["-p", port, "watch", "color"]);
    wait_for_watchers(1);
    assert_eq!(kv(&["-p", port, "put", "color", "blue"]).code, Some(0));
    watch.wait_for_log_text("blue");

    let lock = |job| spawn_kv(&["-p", port, "lock", "x", "--", "sh", "-c", job]);
    let holder = lock("echo first job; exec sleep 300");
    holder.wait_for_log_text("first job");
    // The holder watches its own key.
    wait_for_watchers(2);
    let mut waiter = lock("true");
    wait_for_watchers(3);
    holder.signal(rustix::process::Signal::TERM);
    assert_eq!(waiter.wait(), Exit::Code(0));

    let file = cluster.sandbox.path("backup").display().to_string();
    assert_eq!(kv(&["-p", port, "backup", &file]).code, Some(0));
    let large = kv_with_stdin(&["-p", port, "put", "a", "-"], &vec![0; (1 << 20) + 1]);
    assert!(large.code == Some(1) && large.stderr.contains("client_max_body_size"), "{large:?}");
}

#[test]
fn only_the_own_page_may_post_through_nginx() {
    let Some((_cluster, _nginx, port)) = start() else { return };
    for (header, status) in [
        ("Sec-Fetch-Site: same-origin", 200),
        ("X-Requested-With: fetch", 200),
        ("X-Forwarded-Host: kv.example", 200),
        ("Sec-Fetch-Site: same-site", 403),
        ("Sec-Fetch-Site: cross-site", 403),
        ("X-Requested-With: com.example.app", 403),
        ("X-Forwarded-Host: other.example", 403),
    ] {
        let headers = ["Origin: http://kv.example", header];
        let reply = send_once(port, &Request::post("/txn", b"{}").with_headers(&headers));
        assert_eq!(reply.unwrap().status, status, "{header}");
    }
}

#[test]
fn an_event_source_is_told_to_come_back_while_the_node_starts() {
    let mut cluster = Cluster::prepare(2, &[]);
    cluster.spawn_node(0);
    cluster.daemon(0).wait_alive();
    let as_browser = |target| {
        cluster.call(0, &Request::get(target).with_headers(&["Accept: text/event-stream"]))
    };
    for target in ["/watch?key=a", "/api/v1/watch", "/events"] {
        let reply = as_browser(target);
        assert_eq!(
            (reply.status, reply.header("content-type")),
            (200, "text/event-stream; charset=utf-8")
        );
        assert!(reply.text().starts_with("retry: 1000\n"), "{reply:?}");
        assert_eq!(cluster.call(0, &Request::get(target)).status, 503);
    }
    assert_eq!(as_browser("/watch?unknown").status, 400);
}

/// Istio's sidecar answers like the first. nginx leaves the headers out, so that the node answers like the second.
#[test]
fn a_node_names_a_proxy_that_does_not_pass_its_upgrade_on() {
    for status in [403, 426] {
        let mut cluster = Cluster::start(2, SHORT_ELECTION_TIMEOUT);
        cluster.kill(1);
        let headers = vec!["server: envoy".to_owned()];
        let _proxy = FakeServer::start_on(cluster.ports()[1], move |_, _| {
            Reaction::Answer(status, headers.clone(), String::new())
        });
        wait_until("the node names the proxy", || {
            let health = cluster.call(0, &Request::get("/health"));
            ["no leader", "a proxy (envoy)", "appProtocol: tcp"]
                .iter()
                .all(|it| health.text().contains(it))
                && !health.text().contains("kv recover")
        });
    }
}
