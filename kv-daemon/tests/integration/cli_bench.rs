//! What `kv bench` writes and reports, and the charts of `kv carp distribution`. Speed is not tested.

use std::time::Duration;

use crate::support::fake_server::{FakeServer, answer, error_answer, put_succeeded};
use crate::support::kv::{kv, kv_at};
use crate::support::one_node::OneNode;
use crate::support::sandbox::Sandbox;

#[test]
fn bench_overwrites_only_its_own_keys_and_says_that_they_stay() {
    let node = OneNode::start("");
    let url = format!("127.0.0.1:{}", node.port());
    let args = ["-s", &url, "bench", "--seconds", "0.3", "--clients", "1", "--keys", "20"];
    let bench = |flags: &[&str]| kv(&[&args[..], &["--read-ratio", "1"], flags].concat());
    node.put("/kv/bench/0000000003/note", b"mine");
    for size in ["3", "300", "30"] {
        let output = bench(&["--size", size]);
        assert!(output.stderr.contains("wrote 20 keys"), "{output:?}");
        assert!(output.stderr.contains(" delete bench/00000000 --prefix --yes"), "{output:?}");
    }
    node.put("/kv/bench/0000000019", b"abc");
    let output = bench(&[]);
    assert!(output.code == Some(1) && output.stderr.contains("bench/0000000019"), "{output:?}");
    assert_eq!(bench(&["--no-fill"]).code, Some(0), "this run only reads");
    bench(&["--prefix", "other/"]);
    assert_eq!(node.get("/kv?prefix=other/&count").json()["count"], 20);
    assert_eq!(node.get("/kv/bench/0000000019").body, b"abc");
    bench(&["--overwrite"]);
    assert_eq!(node.get("/kv/bench/0000000019").body.len(), 256);
}

#[test]
fn bench_does_not_measure_http_in_place_of_grpc() {
    let node = OneNode::start("");
    let output = kv_at(node.port(), "--protocol grpc bench --seconds 0.1");
    assert!(output.code == Some(2) && output.stderr.contains("only HTTP"), "{output:?}");
    assert_eq!(node.get("/kv?prefix=bench/&count").json()["count"], 0);
}

#[test]
fn bench_reports_errors_by_kind() {
    let node = OneNode::start("--max-value-size 1KiB");
    let url = format!("127.0.0.1:{}", node.port());
    let args = ["-s", &url, "bench", "--seconds", "0.2", "--clients", "1", "--size", "1025"];
    let output = kv(&args);
    assert_eq!(output.code, Some(3), "{output:?}");
    assert!(output.stderr.contains("no request succeeded: too-large"), "{output:?}");
    assert!(output.stdout.is_empty());
}

/// `bench` computes the server's time per request by fetching `/metrics` before and after the run.
/// This is a regression test: if the first fetch failed, `bench` used to count all requests since
/// the start of the server as part of the run.
#[test]
fn bench_reports_no_server_time_if_metrics_are_missing() {
    for first_status in [200, 503] {
        let server = FakeServer::start(move |request, earlier_requests| match request.path() {
            "/metrics" => {
                let name = "kv_http_request_duration_seconds";
                let line =
                    |kind| format!("{name}_{kind}{{route=\"/kv/{{key}}\"}} {earlier_requests}\n");
                answer(
                    if earlier_requests == 0 { first_status } else { 200 },
                    line("count") + &line("sum"),
                )
            }
            "/kv" => answer(200, r#"{"items":[],"count":0,"revision":1}"#),
            "/carp" => error_answer(404, "no-map", None),
            _ => put_succeeded(),
        });
        let output = kv(&["-s", &server.url(), "bench", "--seconds", "0.3", "--clients", "1"]);
        assert_eq!(output.code, Some(0), "{output:?}");
        assert_eq!(output.stderr.contains("the servers needed"), first_status == 200, "{output:?}");
    }
}

/// Regression: the clock of the run used to start before `bench` fetched `/metrics`. A slow fetch
/// shortened the run, or left no time for any request.
#[test]
fn the_time_to_fetch_metrics_is_not_part_of_the_run() {
    let server = FakeServer::start(|request, _| match request.path() {
        "/metrics" => {
            std::thread::sleep(Duration::from_millis(200));
            answer(200, "")
        }
        "/kv" => answer(200, r#"{"items":[],"count":0,"revision":1}"#),
        "/carp" => error_answer(404, "no-map", None),
        _ => put_succeeded(),
    });
    let output = kv(&["-s", &server.url(), "bench", "--seconds", "0.1", "--clients", "1"]);
    assert_eq!(output.code, Some(0), "{output:?}");
}

#[test]
fn charts_are_complete_svg_files() {
    let sandbox = Sandbox::new();
    for chart in ["bars", "bits", "sizes"] {
        let path = sandbox.root().join(format!("{chart}.svg"));
        let path_text = path.to_str().unwrap();
        let args = ["carp", "distribution", "--keys", "1000", "--svg", path_text, "--chart", chart];
        let output = kv(&args);
        assert_eq!(output.code, Some(0), "{output:?}");
        let svg = std::fs::read_to_string(&path).unwrap();
        assert!(svg.starts_with("<svg ") && svg.ends_with("</svg>\n"), "{svg}");
        for tag in ["<title>", "class=\"a\"", "class=\"b\""] {
            assert!(svg.contains(tag), "{chart}: {tag}");
        }
    }
}
