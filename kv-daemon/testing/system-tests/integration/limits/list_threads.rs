//! Lists are not limited to one core.

use std::{fs, thread};

use serde_json::json;

use crate::support::daemon::Setup;
use crate::support::etcd::{base64, post_json};
use crate::support::http::Request;
use crate::support::sandbox::Sandbox;
use crate::support::wait_until;

/// For each thread named `list`, how often it has gone to sleep. An idle one never wakes.
fn sleeps_of_list_threads(pid: u32) -> Vec<u64> {
    let threads = fs::read_dir(format!("/proc/{pid}/task")).unwrap().flatten();
    let statuses = threads.filter_map(|it| fs::read_to_string(it.path().join("status")).ok());
    let sleeps = |status: String| {
        let count = status.lines().find_map(|it| it.strip_prefix("voluntary_ctxt_switches:"));
        count.unwrap().trim().parse().unwrap()
    };
    statuses.filter(|it| it.starts_with("Name:\tlist\n")).map(sleeps).collect()
}

#[test]
fn the_pages_of_both_apis_are_spread_over_several_threads() {
    let sandbox = Sandbox::new();
    let setup = Setup::new(sandbox.root(), "node1", sandbox.reserve_port());
    let mut daemon = setup.start();
    daemon.wait_ready();
    for number in 0..4 {
        daemon.put(&format!("/kv/k/{number}"), &[b'x'; 10_000]);
    }
    let thread_count = thread::available_parallelism().unwrap().get().min(2);
    wait_until("the threads have their names", || {
        thread_count <= sleeps_of_list_threads(daemon.pid()).len()
    });
    let http = || assert_eq!(daemon.get("/kv?prefix=k/").unwrap().status, 200);
    let etcd = || {
        let range = json!({ "key": base64("k/"), "range_end": base64("k0"), "limit": 500 });
        assert_eq!(post_json(setup.port, "kv/range", range)["count"], "4");
    };
    let ask = |method, target, body: &str| {
        let request = Request { method, target, headers: &[], body: body.as_bytes() };
        assert_eq!(daemon.call(&request).unwrap().status, 200);
    };
    // These are small requests with long work, which must leave the thread of their connection.
    let with_body = || ask("GET", "/kv?prefix=k/", "{}");
    let long_read = || ask("POST", "/txn", r#"{"success":[{"list":{"limit":2000,"keys":true}}]}"#);
    let gets = [r#"{"get":{"key":"k/0"}}"#; 7].join(",");
    let long_result = || ask("POST", "/txn", &format!(r#"{{"success":[{gets}]}}"#));
    for list in [&http as &dyn Fn(), &etcd, &with_body, &long_read, &long_result] {
        let before = sleeps_of_list_threads(daemon.pid());
        wait_until("several threads have been woken for lists", || {
            list();
            let after = sleeps_of_list_threads(daemon.pid());
            let woken = before.iter().zip(after).filter(|(before, after)| *before + 5 < *after);
            thread_count <= woken.count()
        });
    }
}
