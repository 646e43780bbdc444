//! Requests for keys, mostly on a single node: status codes, conditions, lists, limits, redirects,
//! and which keys are valid.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde_json::{Value, json};

use crate::support::cluster::{Cluster, LONG_ELECTION_TIMEOUT};
use crate::support::http::{Request, Response};
use crate::support::one_node::OneNode;

#[test]
fn a_value_is_created_replaced_read_and_deleted() {
    let node = OneNode::start("");
    let created = node.put("/kv/app/color", b"blue");
    assert_eq!(created.status, 201);
    assert_eq!(
        created.json(),
        json!({"key": "app/color", "revision": 2, "version": 1, "created": true})
    );
    assert_eq!((created.header("etag"), created.header("kv-revision")), ("\"2\"", "2"));

    let replaced = node.put("/kv/app/color", b"red");
    assert_eq!(replaced.status, 200);
    assert_eq!(
        replaced.json(),
        json!({"key": "app/color", "revision": 3, "version": 2, "created": false})
    );

    let response = node.get("/kv/app/color");
    assert_eq!((response.status, response.text()), (200, "red"));
    for (name, value) in [
        ("content-type", "application/octet-stream"),
        ("x-content-type-options", "nosniff"),
        ("etag", "\"3\""),
        ("kv-revision", "3"),
        ("kv-create-revision", "2"),
        ("kv-version", "2"),
        ("kv-consistency", "linearizable"),
        ("kv-served-by", "node1"),
    ] {
        assert_eq!(response.header(name), value, "{name}");
    }

    let deleted = node.request("DELETE", "/kv/app/color", &[], b"");
    assert_eq!((deleted.status, deleted.json()), (200, json!({"deleted": 1, "revision": 4})));
    let deleted_again = node.request("DELETE", "/kv/app/color", &[], b"");
    assert_eq!(
        (deleted_again.status, deleted_again.json()),
        (200, json!({"deleted": 0, "revision": 4}))
    );

    let not_found = node.get("/kv/app/color");
    assert_eq!((not_found.status, not_found.problem_kind().as_str()), (404, "no-key"));
    assert_eq!(
        (not_found.header("kv-revision"), not_found.json()["revision"].clone()),
        ("4", json!(4))
    );
    assert!(not_found.json().get("outcome").is_none(), "the error of a read must have no outcome");
}

#[test]
fn head_is_get_without_a_body() {
    let node = OneNode::start("");
    node.put("/kv/a", b"12345");
    let mut client = node.connect();
    let get = client.call(&Request::get("/kv/a")).unwrap();
    let head = client.call(&Request::new("HEAD", "/kv/a")).unwrap();
    assert_eq!((head.status, head.header("content-length")), (200, "5"));
    assert_eq!(head.header("etag"), get.header("etag"));
    // If a body followed the response to HEAD, the client could not parse the next responses.
    assert_eq!(client.call(&Request::new("HEAD", "/kv/b")).unwrap().status, 404);
    assert_eq!(client.call(&Request::new("HEAD", "/health")).unwrap().status, 200);
    assert_eq!(client.call(&Request::get("/kv/a")).unwrap().text(), "12345");
}

#[test]
fn a_write_with_a_failed_condition_changes_nothing() {
    let node = OneNode::start("");
    let put = |header: &str, query: &str| {
        let headers = if header.is_empty() { vec![] } else { vec![header] };
        node.request("PUT", &format!("/kv/a{query}"), &headers, b"x")
    };
    let assert_failed = |reply: Response, current_revision: Value| {
        assert_eq!((reply.status, reply.problem_kind().as_str()), (412, "precondition"));
        let json = reply.json();
        assert_eq!(json["outcome"], "not_applied");
        assert_eq!(json.get("current_revision").cloned().unwrap_or_default(), current_revision);
    };
    assert_failed(put("if-match: *", ""), json!(null));
    assert_failed(put("if-match: \"2\"", ""), json!(null));
    assert_failed(put("", "?cas=2"), json!(null));
    assert_eq!(put("if-none-match: *", "").status, 201);
    assert_failed(put("if-none-match: *", ""), json!(2));
    assert_failed(put("", "?cas=0"), json!(2));
    assert_failed(put("if-match: \"3\"", ""), json!(2));
    assert_eq!(put("if-match: \"7\", \"2\"", "").header("etag"), "\"3\"");
    assert_eq!(put("", "?cas=3").header("etag"), "\"4\"");
    assert_eq!(put("if-match: *", "").header("etag"), "\"5\"");
    assert_failed(put("if-none-match: \"5\"", ""), json!(5));

    let delete = |query: &str| node.request("DELETE", &format!("/kv/a{query}"), &[], b"");
    assert_failed(delete("?cas=4"), json!(5));
    assert_eq!(delete("?cas=5").json(), json!({"deleted": 1, "revision": 6}));
    assert_eq!(
        node.get("/health").json()["revision"],
        6,
        "failed writes must not change the revision"
    );
}

#[test]
fn reads_can_be_conditional() {
    let node = OneNode::start("");
    node.put("/kv/a", b"x");
    let get = |header: &str| node.request("GET", "/kv/a", &[header], b"");
    let unchanged = get("if-none-match: \"2\"");
    assert_eq!((unchanged.status, unchanged.header("etag")), (304, "\"2\""));
    assert_eq!(get("if-none-match: *").status, 304);
    assert_eq!(get("if-none-match: \"3\"").text(), "x");
    assert_eq!(get("if-match: \"2\"").text(), "x");
    assert_eq!(get("if-match: \"3\"").status, 412);
}

#[test]
fn a_partial_or_compressed_body_does_not_replace_the_value() {
    let node = OneNode::start("");
    node.put("/kv/a", b"hello world");
    for (header, status) in [("Content-Range: bytes 6-10/11", 400), ("Content-Encoding: GZIP", 415)]
    {
        let reply = node.request("PUT", "/kv/a", &[header], b"world");
        assert_eq!((reply.status, &reply.json()["outcome"]), (status, &json!("not_applied")));
    }
    let mut connection = node.connect();
    let head = "PUT /kv/a HTTP/1.1\r\nhost: x\r\ntransfer-encoding: gzip, chunked\r\n\r\n";
    connection.send(format!("{head}0\r\n\r\n").as_bytes()).unwrap();
    assert_eq!(connection.receive("PUT").unwrap().status, 501);
    assert_eq!(node.get("/kv/a").text(), "hello world");
}

#[test]
fn headers_are_read_as_rfc_9110_says() {
    let node = OneNode::start("");
    node.put("/kv/a", b"x");
    for (method, target, header, status) in [
        ("GET", "/kv/a", "If-Modified-Since: Sat, 29 Oct 2094 19:43:31 GMT", 200),
        ("GET", "/ui", "If-Modified-Since: Sat, 29 Oct 2094 19:43:31 GMT", 200),
        ("GET", "/kv/a", "If-Range: \"1\"", 200),
        ("GET", "/kv/a", "Range: bytes=5-", 416),
        ("GET", "/kv/a", "If-Unknown: 1", 200),
        ("GET", "/kv", "If-None-Match: \"2\"", 200),
        ("GET", "/kv/a", "If-None-Match: , \"é\",, \"2\",", 304),
        ("GET", "/kv/b", "If-Match: \"2\"", 404),
        ("PUT", "/kv/a", "If-Match: ,", 412),
        ("PUT", "/kv/a", "If-Unmodified-Since: Sat, 29 Oct 1994 19:43:31 GMT", 200),
        ("PUT", "/kv/a", "Content-Encoding: identity", 200),
        ("PUT", "/kv/a", "Prefer: respond-async,, Return = \"minimal\"; x", 204),
        ("PUT", "/kv/a", "Prefer: return=representation", 200),
    ] {
        assert_eq!(node.request(method, target, &[header], b"").status, status, "{header}");
    }
    for (target, accept, subtype) in [
        ("/kv/a", "application/json;q=0", "octet-stream"),
        ("/kv/a", "application/json; Q=0.5, application/octet-stream", "octet-stream"),
        ("/kv/a", "*/*", "octet-stream"),
        ("/kv/a", "text/html,, Application/JSON;q=0.9", "json"),
        ("/kv/a", "application/json, text/plain, */*", "json"),
        ("/kv", "application/x-ndjson;q=0.000", "json"),
    ] {
        let reply = node.request("GET", target, &[&format!("Accept: {accept}")], b"");
        assert_eq!(reply.header("content-type"), format!("application/{subtype}"), "{accept}");
    }
}

#[test]
fn an_error_names_the_invalid_parameter_or_header() {
    let node = OneNode::start("");
    let cases: [(&str, &str, &[&str], &str); 16] = [
        ("PUT", "/kv/a?csa=1", &[], "`csa`"),
        ("PUT", "/kv/a?ttl=30", &[], "75ms"),
        ("PUT", "/kv/a?cas=x", &[], "`cas`"),
        ("PUT", "/kv/a?cas=1&cas=2", &[], "twice"),
        ("PUT", "/kv/a", &["if-match: 1"], "if-match"),
        ("PUT", "/kv/a", &["if-matches: 1"], "if-matches"),
        ("PUT", "/kv/a?ttl=10ms", &[], "1 second"),
        ("PUT", "/kv/a?cas=1", &["if-match: \"1\""], "not both"),
        ("PUT", "/kv/a?timeout=5", &[], "75ms"),
        ("GET", "/kv/a?wait=30s", &[], "`index`"),
        ("GET", "/kv/a?consistency=eventual", &[], "`eventual`"),
        ("GET", "/kv/a?max_stale=1s", &[], "consistency=stale"),
        ("GET", "/kv?limit=10001", &[], "between 1 and 10000"),
        ("DELETE", "/kv?prefix=a", &["if-none-match: \"1\""], "if-none-match"),
        ("GET", "/health?prety", &[], "`prety`"),
        ("GET", "/kv?prefix=%zz", &[], "hex digits"),
    ];
    for (method, target, headers, expected_text) in cases {
        let reply = node.request(method, target, headers, b"");
        assert_eq!((reply.status, reply.problem_kind().as_str()), (400, "invalid"), "{target}");
        let json = reply.json();
        assert!(json["detail"].as_str().unwrap().contains(expected_text), "{target}: {json}");
        if method == "PUT" {
            assert_eq!(json["outcome"], "not_applied", "{target}");
        }
    }
    assert_eq!(node.get("/kv/a").status, 404, "refused requests must not write the key");
}

#[test]
fn a_key_is_the_rest_of_the_path_decoded_once() {
    let node = OneNode::start("");
    let cases: [(&str, &str); 9] = [
        ("/kv//a", "/a"),
        ("/kv/a/", "a/"),
        ("/kv/a+b", "a+b"),
        ("/kv/..", ".."),
        ("/kv/../x", "../x"),
        ("/kv/%00", "\0"),
        ("/kv/%2541", "%41"),
        ("/kv/a%3Fb", "a?b"),
        ("/kv/%C3%A9", "é"),
    ];
    for (path, key) in cases {
        assert_eq!(node.put(path, path.as_bytes()).json()["key"], key, "{path}");
    }
    for (path, _) in cases {
        assert_eq!(node.get(path).text(), path);
    }
    assert_eq!(node.put("/kv/%ff", b"x").json()["key_b64"], "/w==");
    assert_eq!(node.get("/kv/%FF").text(), "x");

    for path in ["/kv/", "/kv/%", "/kv/%g0"] {
        assert_eq!(node.put(path, b"x").problem_kind(), "invalid", "{path}");
    }
    let longest_key = "k".repeat(4096);
    assert_eq!(node.put(&format!("/kv/{longest_key}"), b"x").status, 201);
    let reply = node.put(&format!("/kv/{longest_key}k"), b"x");
    assert_eq!((reply.status, reply.problem_kind().as_str()), (414, "key-too-long"));
    assert_eq!(node.put(&format!("/kv/{}", "%6b".repeat(4096)), b"y").status, 200);
}

#[test]
fn unknown_methods_and_paths_are_refused() {
    let node = OneNode::start("");
    let cases = [
        ("PATCH", "/kv/a", "GET, HEAD, PUT, DELETE, OPTIONS"),
        ("POST", "/kv/a", "GET, HEAD, PUT, DELETE, OPTIONS"),
        ("PUT", "/kv", "GET, HEAD, DELETE, OPTIONS"),
        ("GET", "/txn", "POST, OPTIONS"),
        ("GET", "/cluster/snapshot", "POST, OPTIONS"),
        ("HEAD", "/cluster/snapshot", "POST, OPTIONS"),
        ("DELETE", "/cluster/leader", "GET, HEAD, POST, OPTIONS"),
        ("PUT", "/metrics", "GET, HEAD, OPTIONS"),
    ];
    for (method, path, allow) in cases {
        let reply = node.request(method, path, &[], b"");
        assert_eq!((reply.status, reply.header("allow")), (405, allow), "{method} {path}");
        let options = node.request("OPTIONS", path, &[], b"");
        assert_eq!((options.status, options.header("allow")), (204, allow), "OPTIONS {path}");
    }
    for path in ["/nothing", "/kvx", "/health/", "/api/v2/health"] {
        assert_eq!(node.get(path).problem_kind(), "no-route", "{path}");
    }
}

#[test]
fn lists_have_pages_and_filters() {
    let node = OneNode::start("");
    for key in ["a/1", "a/2", "a/3", "b/1", "%ff"] {
        node.put(&format!("/kv/{key}"), key.as_bytes());
    }
    let list = |query: &str| node.get(&format!("/kv?{query}")).json();
    let keys = |list: &Value| -> Vec<String> {
        let items = list["items"].as_array().expect("items");
        let key_of = |item: &Value| {
            item.get("key").or(item.get("key_b64")).and_then(|key| key.as_str()).map(str::to_owned)
        };
        items.iter().map(|item| key_of(item).expect("a key")).collect()
    };
    assert_eq!(keys(&list("")), ["a/1", "a/2", "a/3", "b/1", "/w=="]);
    assert_eq!(keys(&list("prefix=a/")), ["a/1", "a/2", "a/3"]);
    assert_eq!(keys(&list("prefix=a%2F&start=a/2")), ["a/2", "a/3"]);
    assert_eq!(keys(&list("start=b")), ["b/1", "/w=="]);
    assert_eq!(list("prefix=a/&count"), json!({"count": 3, "revision": 6}));
    assert_eq!(
        list("prefix=b/"),
        json!({
            "items": [{
                "key": "b/1", "value": "b/1", "revision": 5, "create_revision": 5, "version": 1
            }],
            "next": null, "count": 1, "revision": 6
        })
    );
    assert!(list("keys")["items"][0].get("value").is_none());

    let mut listed_keys = Vec::new();
    let mut cursor = String::new();
    loop {
        let page = list(&format!("limit=2{cursor}"));
        listed_keys.extend(keys(&page));
        assert_eq!(page["count"], page["items"].as_array().unwrap().len());
        let Some(next) = page["next"].as_str() else { break };
        cursor = format!("&cursor={next}");
    }
    assert_eq!(listed_keys, ["a/1", "a/2", "a/3", "b/1", "/w=="]);
    assert_eq!(node.get("/kv?cursor=!").problem_kind(), "invalid");
}

/// `?ttl` and base64 also work for large values, which are handled on a different thread than small
/// values.
#[test]
fn a_large_value_can_be_written_with_a_ttl_or_in_base64() {
    let node = OneNode::start("");
    let value = vec![7; 2 << 20];
    assert_eq!(node.put("/kv/expires?ttl=1h", &value).status, 201);
    let json = json!({"value": STANDARD.encode(&value)}).to_string();
    assert_eq!(node.put("/api/v1/kv/encoded", json.as_bytes()).status, 201);
    for path in ["/kv/expires", "/kv/encoded"] {
        assert!(node.get(path).body == value, "{path}");
    }
}

#[test]
fn a_value_can_have_any_bytes_up_to_the_limit() {
    let node = OneNode::start("--max-value-size 1MiB");
    let value: Vec<u8> =
        (0..1 << 20).map(|offset: u32| offset.to_le_bytes()[offset as usize % 3]).collect();
    assert_eq!(node.put("/kv/big", &value).status, 201);
    assert_eq!(node.get("/kv/big").body, value);
    assert_eq!(node.put("/kv/empty", b"").status, 201);
    assert_eq!(node.get("/kv/empty").body, b"");

    let reply = node.put("/kv/more", &[0; (1 << 20) + 1]);
    assert_eq!((reply.status, reply.problem_kind().as_str()), (413, "too-large"));
    assert_eq!(reply.json()["outcome"], "not_applied");
    assert_eq!(node.get("/kv/more").status, 404);
}

#[test]
fn chunked_uploads_have_the_same_limit() {
    let node = OneNode::start("--max-value-size 1MiB");
    let mut client = node.connect();
    client.begin_chunked_put("/kv/a").unwrap();
    for piece in ["abc", "-", "def", ""] {
        client.send_chunk(piece.as_bytes()).unwrap();
    }
    assert_eq!(client.receive("PUT").unwrap().status, 201);
    assert_eq!(client.call(&Request::get("/kv/a")).unwrap().text(), "abc-def");

    client.begin_chunked_put("/kv/a").unwrap();
    for _ in 0..17 {
        client.send_chunk(&[7; 1 << 16]).unwrap();
    }
    // The node answers although the client has not finished the upload.
    let reply = client.receive("PUT").unwrap();
    assert_eq!((reply.status, reply.problem_kind().as_str()), (413, "too-large"));
    assert_eq!(node.get("/kv/a").text(), "abc-def");
}

#[test]
fn an_upload_above_the_limit_is_refused_before_it_is_sent() {
    let node = OneNode::start("--max-value-size 1KiB");
    let mut client = node.connect();
    let head = "PUT /kv/a HTTP/1.1\r\nhost: test\r\ncontent-length: 1025\r\n\
                expect: 100-continue\r\n\r\n";
    client.send(head.as_bytes()).unwrap();
    assert_eq!(client.receive("PUT").unwrap().status, 413);
}

#[test]
fn the_format_of_the_answer_can_be_chosen() {
    let node = OneNode::start("");
    let minimal = node.request("PUT", "/kv/a", &["prefer: return=minimal"], b"x");
    assert_eq!((minimal.status, minimal.header("etag")), (204, "\"2\""));
    assert_eq!(minimal.header("preference-applied"), "return=minimal");
    let json_response = node.request("GET", "/kv/a?pretty", &["accept: application/json"], b"");
    assert_eq!(
        json_response.json(),
        json!({"key": "a", "value": "x", "revision": 2, "create_revision": 2, "version": 1})
    );
    assert!(json_response.text().starts_with("{\n  \"key\": \"a\",\n"));
    for (target, status) in [("/kv/b?ttl=1h", 204), ("/kv/b?prev", 200)] {
        assert_eq!(node.request("PUT", target, &["prefer: return=minimal"], b"x").status, status);
    }
    // `curl -d` sends the content type of a form. The value is stored unchanged.
    let form_headers = ["content-type: application/x-www-form-urlencoded"];
    node.request("PUT", "/kv/form", &form_headers, b"a=1&b=%20");
    assert_eq!(node.get("/kv/form").text(), "a=1&b=%20");
}

#[test]
fn reads_have_consistency_levels() {
    let node = OneNode::start("");
    node.put("/kv/a", b"x");
    for (query, level) in [
        ("", "linearizable"),
        ("?consistency=strong", "linearizable"),
        ("?consistency=l", "linearizable"),
        ("?consistent", "linearizable"),
        ("?consistency=stale", "stale"),
        ("?consistency=none", "stale"),
        ("?consistency=s&max_stale=1h", "stale"),
        ("?stale", "stale"),
    ] {
        let reply = node.get(&format!("/kv/a{query}"));
        assert_eq!((reply.text(), reply.header("kv-consistency")), ("x", level), "{query}");
        let list = node.get(&format!("/kv{query}"));
        assert_eq!(list.header("kv-consistency"), level, "{query}");
        assert_eq!(reply.header("kv-last-contact-ms").is_empty(), level != "stale", "{query}");
    }
    assert_eq!(node.get("/kv/a?stale&consistent").problem_kind(), "invalid");
}

/// Pitfall 37 of `docs/raft.md`: a restarted single node applies the writes that it had
/// acknowledged.
#[test]
fn pitfall_37_acknowledged_writes_survive_a_restart() {
    let mut node = OneNode::start("");
    node.put("/kv/a", b"x");
    node.put("/kv/a", b"y");
    node.restart();
    let response = node.get("/kv/a");
    assert_eq!(
        (response.text(), response.header("etag"), response.header("kv-version")),
        ("y", "\"3\"", "2")
    );
    assert_eq!(node.put("/kv/a", b"z").json()["revision"], 4);
}

#[test]
fn keys_are_listed_as_folders_and_as_lines() {
    let node = OneNode::start("");
    for key in ["app/a", "app/db/host", "app/db/port", "b", "z/1"] {
        node.put(&format!("/kv/{key}"), b"1");
    }
    let listed_names = |target: &str| {
        let items = node.get(target).json()["items"].as_array().unwrap().clone();
        let name = |item: &Value| {
            let folder_suffix = if item["revision"].is_null() { "*" } else { "" };
            format!("{}{folder_suffix}", item["key"].as_str().unwrap())
        };
        items.iter().map(name).collect::<Vec<_>>().join(" ")
    };
    assert_eq!(listed_names("/kv?separator=/"), "app/* b z/*");
    assert_eq!(listed_names("/kv?separator=/&reverse&prefix=app/&keys"), "app/db/* app/a");
    let page = node.get("/kv?separator=/&limit=1").json();
    let next = page["next"].as_str().expect("there are more pages");
    assert_eq!(listed_names(&format!("/kv?separator=/&cursor={next}")), "b z/*");

    let get_json_lines = |target: &str| {
        let answer = node.request("GET", target, &["accept: application/x-ndjson"], b"");
        assert_eq!(answer.header("content-type"), "application/x-ndjson", "{}", answer.text());
        answer
            .text()
            .lines()
            .map(|line| serde_json::from_str(line).unwrap())
            .collect::<Vec<Value>>()
    };
    let all_items = get_json_lines("/kv");
    assert_eq!(all_items.len(), 5);
    assert_eq!(
        all_items[0],
        json!({"key": "app/a", "value": "1", "revision": 2, "create_revision": 2, "version": 1})
    );
    let last_items = get_json_lines("/kv?reverse&limit=1&keys");
    assert_eq!(
        (last_items.len(), &last_items[0]["key"], &last_items[0]["value"]),
        (1, &json!("z/1"), &json!(null))
    );

    for target in ["/kv?separator=//", "/kv?separator=/&rev=2", "/kv?separator=/&count"] {
        assert_eq!(node.get(target).status, 400, "{target}");
    }
}

#[test]
fn a_read_response_has_the_header_vary_accept() {
    let node = OneNode::start("");
    node.put("/kv/a", b"1");
    for header in ["Accept: */*", "Accept: application/json", "If-None-Match: *"] {
        assert_eq!(
            node.request("GET", "/kv/a", &[header], b"").header("vary"),
            "Accept",
            "{header}"
        );
    }
}

#[test]
fn a_stale_read_of_a_missing_key_says_that_the_node_may_be_behind() {
    let node = OneNode::start("");
    assert!(node.get("/kv/a?stale").text().contains("may be behind"));
    assert!(node.get("/kv/a").text().contains("Write it first"));
}

#[test]
fn a_follower_redirects_a_write_only_on_request() {
    let mut cluster = Cluster::start(3, LONG_ELECTION_TIMEOUT);
    let leader = cluster.wait_leader();
    let (follower, port) = (cluster.others(leader)[0], cluster.ports()[leader]);
    assert_eq!(cluster.call(follower, &Request::put("/kv/a%20b", b"1")).status, 201);
    for request in [
        Request::put("/kv/a%20b?redirect&timeout=9s", b"2"),
        Request::put("/kv/a%20b?timeout=9s", b"2")
            .with_headers(&["Prefer: return=minimal, redirect"]),
        Request::new("DELETE", "/api/v1/kv/a%20b?redirect&timeout=9s"),
    ] {
        let response = cluster.call(follower, &request);
        let location = format!("http://127.0.0.1:{port}{}", request.target);
        assert_eq!((response.status, response.header("location")), (307, location.as_str()));
    }
    assert_eq!(cluster.get(leader, "/kv/a%20b"), b"1");
    assert_eq!(cluster.call(leader, &Request::put("/kv/a%20b?redirect", b"2")).status, 200);
}
