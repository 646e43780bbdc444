//! An answer that covers only one of several clusters says so.

use carp::Change;

use crate::support::http::{Connection, Request};
use crate::support::sharded_clusters::{ShardedClusters, ShardingLayout};

/// Whether the header says that a watch is partial, and whether its first event does.
fn marks_of_watch(port: u16, prefix: &str) -> [bool; 2] {
    let mut connection = Connection::to_port(port);
    let request = format!("GET /watch?prefix={prefix} HTTP/1.1\r\nHost: localhost\r\n\r\n");
    connection.send(request.as_bytes()).unwrap();
    let (_, headers) = connection.read_head().unwrap();
    let event = String::from_utf8(connection.read_chunk().unwrap()).unwrap();
    [headers.contains_key("kv-partial"), event.contains(r#""partial":true"#)]
}

#[test]
fn only_answers_that_may_lack_keys_of_other_clusters_are_partial() {
    let layout =
        ShardingLayout { member_count: 1, spare_count: 1, nodes_per_cluster: 1, slot_bits: 8 };
    let mut sharded = ShardedClusters::start(layout);
    sharded.settle();
    let check = |request: Request<'_>, is_partial: bool| {
        let response = sharded.call(0, &request);
        let is_marked = response.header("kv-partial") == "1";
        assert_eq!((response.status, is_marked), (200, is_partial), "{request:?}");
        if request.target.contains("/kv?") && request.headers.is_empty() {
            assert_eq!(response.json()["partial"].as_bool(), is_partial.then_some(true));
        }
    };
    let check_reads = |prefix: &str, is_partial| {
        for path in ["/kv?", "/api/v1/kv?", "/kv?count&", "/kv?sizes&", "/kv?separator=/&"]
            .into_iter()
            .chain(["/history?", "/usage?"])
        {
            check(Request::get(&format!("{path}prefix={prefix}&timeout=100s")), is_partial);
        }
        let list = format!("/kv?prefix={prefix}");
        check(Request::get(&list).with_headers(&["Accept: application/x-ndjson"]), is_partial);
        check(Request::get(&format!("{list}&scatter")), false);
    };
    let check_untagged = |is_partial| {
        check_reads("app/", is_partial);
        let cluster_of = |target: &str| sharded.get(0, target).json()["cluster"].take();
        for list in ["/kv?keys", "/kv?count"] {
            assert_eq!(cluster_of(list).as_str(), is_partial.then_some("a"));
            assert!(cluster_of(&format!("{list}&scatter")).is_null());
        }
        assert_eq!(marks_of_watch(sharded.port(0), "app/"), [is_partial; 2]);
        check(Request::new("DELETE", "/kv?prefix=app/"), is_partial);
        check(Request::new("DELETE", "/kv?prefix=app/&scatter"), false);
        for operation in ["list", "delete"] {
            let body = format!(r#"{{"success":[{{"{operation}":{{"prefix":"app/"}}}}]}}"#);
            check(Request::post("/txn?timeout=100s", body.as_bytes()), is_partial);
        }
        check(Request::get("/leases?timeout=100s"), is_partial);
        check(Request::get("/backup?timeout=100s"), is_partial);
    };
    check_untagged(false);
    sharded.change_and_wait(Change::Add(sharded.member(1)));
    check_untagged(true);
    check(Request::get("/usage?cluster=b&timeout=100s"), true);
    check(Request::post("/txn?timeout=100s", br#"{"success":[{"get":{"key":"a"}}]}"#), false);

    let [own, foreign] = [0, 1].map(|it| format!("%7B{}%7D/", sharded.key_of(it, "tag")));
    check_reads(&own, false);
    assert_eq!(marks_of_watch(sharded.port(0), &own), [false; 2]);
    check_reads(&foreign, true);
    // Unlike a list, this is forwarded to the owner.
    check(Request::new("DELETE", &format!("/kv?prefix={foreign}")), false);
}
