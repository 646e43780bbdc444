//! `kv dev`: the command starts nodes, stops them completely, and does not touch other processes.
//! Its clusters are named `a`, `b` and so on, and `a1` is the first node of cluster `a`. The
//! supervisor is the process that starts the nodes.
//!
//! Exit codes of `kv` in these tests: 1 is a general failure, 3 means that no server can be
//! reached, and 8 means unhealthy.

use std::net::TcpStream;
use std::process::Command;

use crate::support::dev::DevDir;
use crate::support::kv::{kv, kv_command};
use crate::support::wait_until;
use serde_json::Value;

/// Does not listen, because a process that another test starts would hold the port until its `exec`.
fn is_port_free(port: u16) -> bool {
    TcpStream::connect(("127.0.0.1", port)).is_err()
}

#[test]
fn dev_up_starts_nodes_and_dev_down_stops_them() {
    let dir = DevDir::new();
    let port = dir.up(1, 1)[0];
    let port_text = port.to_string();
    assert_eq!(kv(&["-p", &port_text, "put", "color", "blue"]).code, Some(0));
    let status = dir.run_dev(&["status"]);
    assert_eq!(status.code, Some(0), "{status:?}");
    assert!(status.text().starts_with("a\ta1\t") && status.text().ends_with("\tready\n"));
    let second_up = dir.run_dev(&["up"]);
    assert!(
        second_up.code == Some(1) && second_up.stderr.contains("are already running"),
        "{second_up:?}"
    );

    let down = dir.run_dev(&["down"]);
    assert_eq!(down.code, Some(0));
    assert!(down.stderr.contains("stopped") && down.stderr.contains("a1"), "{down:?}");
    assert!(is_port_free(port));
    assert_eq!(dir.run_dev(&["status"]).code, Some(3));
    assert_eq!(dir.run_dev(&["down"]).code, Some(0), "a second `down` is not an error");
    assert!(dir.state()["supervisor"].is_null());

    // Another `up` in the same directory restarts the clusters with their data, on the same ports.
    let restart = dir.run_dev(&["up", "--detach"]);
    assert_eq!(restart.code, Some(0), "{restart:?}");
    assert_eq!(kv(&["-p", &port_text, "get", "color"]).text(), "blue");
    assert_eq!(dir.run_dev(&["down"]).code, Some(0));
    let up_with_other_size = dir.run_dev(&["up", "--detach", "-n", "3"]);
    assert!(
        up_with_other_size.code == Some(2) && up_with_other_size.stderr.contains("already has"),
        "{up_with_other_size:?}"
    );
}

#[test]
fn nodes_stop_when_the_process_that_started_them_is_killed() {
    let dir = DevDir::new();
    let port = dir.up(1, 1)[0];
    dir.kill_process("supervisor");
    wait_until("the node ends", || is_port_free(port));
    wait_until("`status` reports that nothing is running", || {
        dir.run_dev(&["status"]).code == Some(3)
    });
    let log = dir.log();
    assert!(
        log.lines().all(|line| line.starts_with("a1  | ") || line.starts_with("dev | ")),
        "{log}"
    );
}

/// With two clusters, `kv` reaches every key through any node: requests are routed or forwarded.
#[test]
fn several_clusters_serve_every_key_at_every_node() {
    let dir = DevDir::new();
    let ports: Vec<String> = dir.up(2, 1).iter().map(u16::to_string).collect();
    let kv_at = |node: usize, args: &[&str]| kv(&[&["-p", &ports[node]], args].concat());
    for number in 0..20 {
        let (key, value) = (format!("key{number:02}"), format!("value{number}"));
        assert_eq!(kv_at(number % 2, &["put", &key, &value]).code, Some(0));
        assert_eq!(kv_at((number + 1) % 2, &["get", &key]).text(), value);
    }
    // The list has the keys of both clusters in order, even with a limit.
    let list = kv_at(0, &["list", "--keys"]);
    let keys: Vec<String> = (0..20).map(|number| format!("key{number:02}")).collect();
    assert_eq!(list.text().lines().collect::<Vec<_>>(), keys, "{list:?}");
    let list = kv_at(1, &["list", "key1", "--limit", "7", "--format", "json"]).json();
    assert_eq!((&list["count"], &list["more"]), (&Value::from(7), &Value::from(true)));

    let stats = kv_at(0, &["carp", "stats", "--format", "json"]).json();
    let clusters = stats["clusters"].as_array().unwrap();
    let key_counts = clusters.iter().map(|cluster| cluster["stats"]["keys"].as_u64().unwrap());
    assert_eq!(key_counts.clone().sum::<u64>(), 20);
    assert!(key_counts.min() != Some(0), "a cluster has no keys: {stats}");
    assert!(kv_at(0, &["carp", "show"]).text().starts_with("a\t1\tactive\t8192\t50.00%"));

    let check = kv_at(1, &["carp", "check"]);
    assert_eq!((check.code, check.text().matches("same").count()), (Some(0), 2), "{check:?}");
    assert_eq!(kv_at(0, &["health"]).code, Some(0));
    dir.kill_process("a1");
    let check = kv_at(1, &["carp", "check"]);
    assert_eq!(check.code, Some(8), "{check:?}");
    assert_eq!(kv_at(1, &["health"]).code, Some(8));
    assert_eq!(dir.run_dev(&["status"]).code, Some(8));

    // `kv dev` keeps its files in the folder `kv-dev`. When `kv` runs in the parent of that folder,
    // it connects to the running nodes by default. After `down`, it uses the default port, 8001.
    let kv_in_dir = |args: &[&str]| {
        let output = kv_command(args).current_dir(dir.sandbox.root()).output().unwrap();
        String::from_utf8(output.stdout).unwrap()
    };
    assert!(kv_in_dir(&["carp", "show"]).starts_with("a\t1\tactive\t8192\t50.00%"));
    dir.run_dev(&["down"]);
    assert!(kv_in_dir(&["--timeout", "1ms", "health"]).contains("http://127.0.0.1:8001"));
}

/// `kv dev down` does not kill an unrelated process that has reused a process id from `dev.json`.
#[test]
fn another_process_with_the_same_id_is_left_alone() {
    let dir = DevDir::new();
    dir.up(1, 1);
    dir.run_dev(&["down"]);
    let mut other_process = Command::new("sleep").arg("600").spawn().unwrap();
    let path = dir.sandbox.path("kv-dev/dev.json");
    let mut state = dir.state();
    let process = serde_json::json!({"pid": other_process.id(), "started": "at another time"});
    state["supervisor"] = process.clone();
    state["nodes"]["a1"] = process;
    std::fs::write(&path, state.to_string()).unwrap();
    let down = dir.run_dev(&["down"]);
    assert!(down.stderr.contains("no clusters are running"), "{down:?}");
    assert!(other_process.try_wait().unwrap().is_none(), "the other process must still run");
    other_process.kill().unwrap();
    other_process.wait().unwrap();
}
