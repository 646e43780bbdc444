//! The counts that `kv bench` reports are those of the server. Speed is not tested.

use crate::support::daemon::{Daemon, Setup};
use crate::support::kv::kv;
use crate::support::sandbox::Sandbox;

fn count_keys_with_prefix(daemon: &Daemon, prefix: &str) -> u64 {
    let page = daemon.get(&format!("/kv?prefix={prefix}&count")).unwrap().json();
    page["count"].as_u64().unwrap()
}

fn revision(daemon: &Daemon) -> u64 {
    daemon.get("/kv?count").unwrap().json()["revision"].as_u64().unwrap()
}

#[test]
fn bench_counts_what_the_server_did() {
    let sandbox = Sandbox::new();
    let mut daemon = Setup::new(sandbox.root(), "node1", sandbox.reserve_port()).start();
    daemon.wait_ready();
    let url = format!("127.0.0.1:{}", daemon.setup().port);
    let revision_before = revision(&daemon);

    // This run only writes, as fast as it can (no `--rate`). Each answered write adds one revision.
    let args =
        ["-s", &url, "bench", "--seconds", "0.3", "--clients", "3", "--keys", "50", "--json"];
    let report = kv(&args).json();
    let writes = report["writes"]["requests"].as_u64().unwrap();
    assert_eq!(report["errors"], serde_json::json!({}), "{report}");
    assert_eq!(revision(&daemon) - revision_before, writes);
    assert_eq!(report["reads"]["requests"], 0);
    // A slow machine writes only some of the keys, so check the first key that exists.
    let first_page = daemon.get("/kv?prefix=bench/&keys&limit=1").unwrap().json();
    let key_response =
        daemon.get(&format!("/kv/{}", first_page["items"][0]["key"].as_str().unwrap())).unwrap();
    assert_eq!((key_response.status, key_response.body.len()), (200, 256));

    // This run has a `--rate` and only reads. `bench` first writes all keys, so no read finds a key
    // missing.
    let args = [
        "-s",
        &url,
        "bench",
        "--seconds",
        "3",
        "--rate",
        "20",
        "--read-ratio",
        "1",
        "--keys",
        "70",
        "--size",
        "9",
        "--json",
    ];
    let report = kv(&args).json();
    assert_eq!(count_keys_with_prefix(&daemon, "bench/"), 70);
    assert_eq!((&report["missing"], &report["writes"]["requests"]), (&0.into(), &0.into()));
    // At 20 requests per second, 60 are due in 3 s. Each request is either answered or, if
    // `bench` could not send it before the run ended, counted as `not_started`.
    let (reads, not_started) =
        (report["reads"]["requests"].as_u64(), report["not_started"].as_u64());
    assert_eq!(reads.unwrap() + not_started.unwrap(), 60, "{report}");
}
