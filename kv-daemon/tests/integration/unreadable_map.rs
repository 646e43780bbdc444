//! A client that cannot read the shard map fails, instead of reporting one cluster as the whole.

use carp::{Member, ShardMap};
use kv_api::key_range::KeyRange;
use kv_client::{Client, Error, Settings, WatchOptions};
use serde_json::json;

use crate::support::fake_server::{FakeServer, Reaction, answer, get_succeeded, put_succeeded};
use crate::support::kv::kv;
use crate::support::sandbox::Sandbox;
use crate::support::sharded_clusters::to_cluster_name;

const FUTURE_MAP: &str = r#"{"carp":3}"#;

/// A healthy node that answers `GET /carp` with this status and body. It sends the epoch of a map
/// if `has_map`. Like a node of ac9c422, it does not say that a list covers only its own cluster.
fn node(map_status: u16, map: &'static str, has_map: bool) -> FakeServer {
    FakeServer::start(move |request, _| {
        let item = |key| json!({"key": key, "value": "v", "create_revision": 2, "revision": 2, "version": 1});
        let (status, body) = match request.path() {
            "/carp" => (map_status, map.to_owned()),
            "/kv/here" => return get_succeeded("v"),
            "/kv" => {
                let keys = if request.target.contains("scatter") {
                    &["here", "there"][..]
                } else {
                    &["here"]
                };
                let items: Vec<_> = keys.iter().map(item).collect();
                (200, json!({"items": items, "count": 1, "revision": 2, "deleted": 1}).to_string())
            }
            "/watch" => (200, String::new()),
            _ => {
                (200, json!({"status": "ok", "id": "a", "leader": "a", "members": []}).to_string())
            }
        };
        Reaction::Answer(
            status,
            has_map.then(|| "carp-epoch: 1".to_owned()).into_iter().collect(),
            body,
        )
    })
}

#[test]
fn every_command_for_all_clusters_fails() {
    let (server, sandbox) = (node(200, FUTURE_MAP, true), Sandbox::new());
    let (url, file) = (server.url(), sandbox.path("backup").display().to_string());
    for command in [
        &["export"][..],
        &["list"],
        &["delete", "--prefix", "h"],
        &["watch", "--prefix", "h"],
        &["backup", &file],
        &["backup", "-"],
        &["health"],
        &["cluster-status"],
        &["check", "consistency"],
        &["doctor"],
    ] {
        let output = kv(&[&["-s", &url], command].concat());
        let text = format!("{}{}", output.text(), output.stderr);
        assert_ne!(output.code, Some(0), "{command:?}: {output:?}");
        assert!(text.contains("format 3 is not supported"), "{command:?}: {output:?}");
    }
    // `kv backup` lists one key to see whether a node works.
    assert!(server.requests_to("/kv").iter().all(|it| it.target.starts_with("/kv?limit=1&keys")));
    assert!(server.requests_to("/backup").is_empty());
    // A server forwards the request for a single key, so that needs no map.
    assert_eq!(kv(&["-s", &url, "get", "here"]).code, Some(0));
}

#[test]
fn a_server_that_sends_its_map_late_does_not_pass_for_one_cluster() {
    for (command, path, parameter) in [
        (&["get", "k", "--at", "a=5"][..], "/kv/k", "rev=5"),
        (&["list", "--at", "a=5"], "/kv", "scatter"),
        (&["history"], "/history", "cluster=a"),
    ] {
        let member = Member::new(to_cluster_name("a"), Vec::new());
        let map = ShardMap::new("kv", member).unwrap().to_json();
        let server = FakeServer::start(move |request, earlier_count| match earlier_count {
            _ if request.path() != "/carp" => answer(400, ""),
            0 => Reaction::Close,
            1 | 2 => answer(503, ""),
            _ => answer(200, map.clone()),
        });
        let output = kv(&[&["-s", &server.url()], command].concat());
        let is_sent = server.requests_to(path).iter().any(|it| it.target.contains(parameter));
        assert!(is_sent, "{command:?}: {output:?}");
    }
}

#[test]
fn a_copy_that_refuses_to_send_its_map_is_still_asked_for_its_history() {
    let server = node(400, r#"{"type":"urn:kv:invalid","title":"a copy"}"#, false);
    let output = kv(&["-s", &server.url(), "--timeout", "10s", "history"]);
    assert!(!server.requests_to("/history").is_empty(), "{output:?}");
}

#[test]
fn a_write_that_has_succeeded_does_not_wait_for_the_map() {
    let server = FakeServer::start(|request, _| match request.path() {
        "/carp" => answer(503, ""),
        _ => put_succeeded(),
    });
    assert_eq!(kv(&["-s", &server.url(), "--timeout", "10s", "put", "k", "v"]).code, Some(0));
    assert!(server.requests_to("/carp").len() <= 2, "{:?}", server.requests());
}

#[test]
fn a_server_without_a_map_does_not_hide_an_unreadable_one() {
    let (unreadable, without_map) =
        (node(200, FUTURE_MAP, false), FakeServer::start(|_, _| answer(404, "")));
    let output = kv(&["-s", &format!("{},{}", unreadable.url(), without_map.url()), "export"]);
    assert!(output.code != Some(0) && output.stderr.contains("format 3"), "{output:?}");
}

#[test]
fn a_map_that_is_not_sent_fails_a_command_that_needs_all_clusters() {
    for (status, code) in [(503, 3), (403, 7)] {
        let url = node(status, "", true).url();
        for command in [&["health"][..], &["cluster-status"], &["backup", "-"]] {
            let output = kv(&[&["-s", &url], command].concat());
            assert_eq!(output.code, Some(code), "{command:?}: {output:?}");
        }
    }
    // An export waits for a map that is late, to read each cluster at one moment. Without the right to it, the
    // server still merges the clusters.
    for (status, code, line_count) in [(503, 3, 0), (403, 0, 2)] {
        let export = kv(&["-s", &node(status, "", true).url(), "export"]);
        let result = (export.code, export.text().lines().count());
        assert_eq!(result, (Some(code), line_count), "{export:?}");
    }
}

#[test]
fn a_single_cluster_is_checked_without_the_permission_to_read_the_map() {
    let output = kv(&["-s", &node(403, "", false).url(), "health"]);
    assert_eq!(output.code, Some(0), "{output:?}");
}

#[tokio::test]
async fn a_watch_ends_if_it_may_not_read_the_map() {
    let server = node(403, "", true);
    let client = Client::new(Settings::new(vec![server.url().parse().unwrap()]));
    let options =
        WatchOptions { range: KeyRange::with_prefix(b"h"), from: None, with_previous: false };
    let mut watcher = client.watch(options).await;
    let error = loop {
        match watcher.next().await {
            // The fake server was too slow, and the watch tries again.
            Some(Err(Error::Unavailable(_))) if server.requests_to("/watch").is_empty() => {}
            other => break other,
        }
    };
    assert!(matches!(error, Some(Err(Error::Denied(_)))), "{error:?}");
}
