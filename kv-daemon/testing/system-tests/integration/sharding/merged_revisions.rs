//! What one cluster knows is not passed off as that of the store: its revision, its history, or its health.

use carp::Change;
use serde_json::json;

use super::whole_answers::{assert_refused, keys_in, send, start};
use crate::support::etcd::{base64, post_json};
use crate::support::http::Request;
use crate::support::sharded_clusters::{ShardedClusters, ShardingLayout, to_cluster_name};
use crate::support::wait_for;

const MERGED: u64 = 9_000_000_000_000_000;

/// Regression: it was the revision of the asked cluster, so a watch of another's key lost changes.
#[test]
fn the_revision_of_a_merged_answer_is_refused_wherever_it_comes_back() {
    let store = start(2, 0);
    let [own, foreign] = [0, 1].map(|it| store.key_of(it, "s/"));
    store.write_keys(&[own.clone(), foreign.clone()], 8);
    for line in [
        "GET /kv",
        "GET /kv?count",
        "GET /kv?sizes",
        "GET /kv?separator=/",
        "DELETE /kv?prefix=none/",
    ] {
        let response = send(&store, 0, line);
        assert_eq!(response.json()["revision"], MERGED, "{line}");
        assert_eq!(response.header("kv-revision"), MERGED.to_string(), "{line}");
    }
    for (method, target, accept) in [
        ("GET", "/kv", "Accept: application/x-ndjson"),
        ("HEAD", "/watch?prefix=s/", "Accept: */*"),
    ] {
        let response = store.call(0, &Request::new(method, target).with_headers(&[accept]));
        assert_eq!(response.header("kv-revision"), MERGED.to_string(), "{target}");
    }
    for line in ["GET /kv?cluster=b", "GET /kv?prefix={t}/", "DELETE /kv?prefix={t}/"] {
        assert!(send(&store, 0, line).json()["revision"].as_u64().unwrap() < 10, "{line}");
    }

    let next = MERGED + 1;
    for key in [&own, &foreign] {
        let unchanged =
            json!({"compare": [{"key": key, "target": "revision", "op": "<", "value": next}]});
        for line in [
            format!("GET /kv/{key}?rev={MERGED}"),
            format!("GET /kv/{key}?wait=10m&index={MERGED}"),
            format!("GET /kv?prefix={{t}}/&rev={MERGED}"),
            format!("GET /kv?position=a=1,b={MERGED}"),
            format!("GET /watch?key={key}&from={next}"),
            format!("GET /watch?prefix={{t}}/&position={MERGED}"),
            format!("GET /watch?prefix=s/&position=a={MERGED},b=1"),
            format!("GET /history?key={key}&before={next}"),
            format!("POST /undo?cluster=b&key={key}&to={MERGED}"),
            format!("POST /undo?cluster=a&rev={MERGED}"),
            format!("POST /txn {unchanged}"),
        ] {
            assert_refused(send(&store, 0, &line), "several-clusters", "`position`");
        }
        let (target, id) = (format!("/watch?key={key}"), format!("Last-Event-ID: {MERGED}"));
        let resumed = store.call(0, &Request::get(&target).with_headers(&[&id]));
        assert_refused(resumed, "several-clusters", "`position`");
        let output = store.kv(&["watch", key, "--from", &next.to_string()]);
        assert!(output.code == Some(1) && output.stderr.contains("only marks"), "{output:?}");
    }

    let all = json!({"key": base64("s/"), "range_end": base64("s0")}).to_string();
    let range = Request { body: all.as_bytes(), ..Request::new("POST", "/v3/kv/range") };
    let scattered = store.call(0, &range.with_headers(&["Grpc-Metadata-Scatter: true"])).json();
    assert_eq!(scattered["header"]["revision"], MERGED.to_string());
    let key = base64(&own);
    for (path, body) in [
        ("kv/range", json!({"key": key, "min_mod_revision": next})),
        (
            "kv/txn",
            json!({"compare": [{"key": key, "target": "MOD", "result": "LESS", "mod_revision": next}]}),
        ),
    ] {
        let refusal = post_json(store.port(0), path, body).to_string();
        assert!(refusal.contains("only marks"), "{path}: {refusal}");
    }
}

/// Regression: the answer was 200, without what the former owner had done.
#[test]
fn the_history_of_a_moved_key_is_refused_unless_the_page_lies_after_the_move() {
    let mut store = start(2, 0);
    let tag = format!("{{{}}}", store.key_of(0, "tag"));
    send(&store, 0, &format!("PUT /kv/{tag} before"));
    store.move_tag(&tag, "b");
    send(&store, 0, &format!("PUT /kv/{tag} after"));
    for cluster in [0, 1] {
        let history = |more: &str| send(&store, cluster, &format!("GET /history?key={tag}{more}"));
        assert_refused(history(""), "several-clusters", "kv history");
        let newest = history("&limit=1").json();
        assert_eq!(newest["items"][0]["value"], "after");
        let older = history(&format!("&limit=1&before={}", newest["next"]));
        assert_refused(older, "several-clusters", "cluster=NAME");
        assert_eq!(history("&cluster=a").json()["items"][0]["value"], "before");
    }
    let output = store.kv(&["history", &tag]);
    let text = String::from_utf8_lossy(&output.stdout);
    assert!(text.contains("before") && text.contains("after"), "{output:?}");

    // The former owner takes its part along.
    store.change_and_wait(Change::Drain(to_cluster_name("b")));
    store.change_and_wait(Change::Remove(to_cluster_name("b")));
    for line in [format!("GET /history?key={tag}"), "GET /history".to_owned()] {
        assert_refused(send(&store, 0, &line), "several-clusters", "cluster=NAME");
    }
    assert_eq!(store.kv(&["history", &tag]).code, Some(0));
}

/// Regression: the error was `deadline`, and pointed to the health of the cluster that was well.
#[test]
fn a_short_timeout_names_the_silent_cluster() {
    let mut store = start(2, 0);
    store.clusters[1].kill_all();
    for (method, target) in
        [("GET", "/kv?prefix=s/&"), ("DELETE", "/kv?prefix=s/&"), ("GET", "/leases?")]
    {
        // A node that stalls may use up the second before it asks the other cluster.
        let response = wait_for("the node has asked in time", || {
            let response = store.call(0, &Request::new(method, &format!("{target}timeout=1s")));
            Some(response).filter(|it| it.json()["type"] != "urn:kv:deadline")
        });
        assert_refused(response, "unreachable", "No node of b");
    }
}

/// Regression: a node of 0.7.0 refused the parameter. With `PREVIOUS_KV_DAEMON`, that program runs `b`.
#[test]
fn any_release_answers_for_the_cluster_that_is_named() {
    let layout =
        ShardingLayout { member_count: 2, spare_count: 0, nodes_per_cluster: 1, slot_bits: 8 };
    let mut store = ShardedClusters::prepare(&layout);
    if let Some(program) = std::env::var_os("PREVIOUS_KV_DAEMON") {
        store.clusters[1].node_setup_mut(0).program = program.into();
    }
    store.start_all(2);
    store.settle();
    let [of_a, of_b] = [0, 1].map(|it| format!("{{{}}}", store.key_of(it, "tag")));
    store.write_keys(&[of_a.clone(), of_b.clone()], 8);
    assert_eq!(keys_in(&send(&store, 0, "GET /kv?cluster=b")), [of_b]);
    assert_eq!(send(&store, 0, "GET /config?cluster=b").status, 200);
    assert_eq!(send(&store, 0, "DELETE /kv?all&scatter&cluster=b").status, 400);
    assert_eq!(send(&store, 0, &format!("DELETE /kv?prefix={of_a}&cluster=b")).status, 421);
    assert_eq!(send(&store, 0, "DELETE /kv?all&cluster=b").json()["deleted"], 1);
    assert_eq!(keys_in(&send(&store, 0, "GET /kv")), [of_a]);
}

/// Regression: the watch waited for that revision, and skipped every change until then.
#[test]
fn a_watch_of_a_key_refuses_a_revision_that_its_cluster_has_not_reached() {
    let store = start(2, 0);
    let keys = [0, 1].map(|it| store.key_of(it, "s/"));
    for key in &keys {
        for line in [
            format!("GET /kv/{key}?wait=1s&index=1000"),
            format!("HEAD /watch?key={key}&from=1000"),
        ] {
            assert_eq!(send(&store, 0, &line).status, 400, "{line}");
        }
        let watch = send(&store, 0, &format!("GET /watch?key={key}&from=1000"));
        assert_refused(watch, "several-clusters", "a read of this key");
    }
}
