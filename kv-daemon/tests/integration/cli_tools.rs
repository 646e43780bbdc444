//! `kv check`, `doctor`, `debug`, `leader`, `snapshot`, `shell`, `completions` and `man`, lists as
//! lines of JSON, and the settings that `kv serve` prints.

use serde_json::{Value, json};
use tempfile::TempDir;

use crate::support::cluster::Cluster;
use crate::support::kv::{command, kv, kv_output};
use crate::support::one_node::OneNode;
use crate::support::wait_until;

#[test]
fn check_doctor_and_debug_report_the_state_of_a_cluster() {
    let mut cluster = Cluster::start(3, &[]);
    let leader = cluster.wait_leader();
    cluster.put(leader, "/kv/a", b"1");
    let port = cluster.ports()[cluster.others(leader)[0]].to_string();
    let checked = kv(&["-p", &port, "check", "consistency", "--format", "json"]);
    assert_eq!(checked.code, Some(0), "{checked:?}");
    let report = checked.json();
    let members = report["members"].as_array().unwrap();
    assert_eq!(members.len(), 3);
    assert!(members.iter().all(|it| it["result"]["revision"] == 2), "{report}");

    let healthy = kv(&["-p", &port, "doctor"]);
    assert_eq!((healthy.code, healthy.text()), (Some(0), ""), "{healthy:?}");
    let down = cluster.others(leader)[1];
    cluster.kill(down);
    let unhealthy = kv(&["-p", &port, "--timeout", "2s", "doctor"]);
    let name = cluster.name(down);
    assert!(unhealthy.code == Some(8) && unhealthy.text().contains(name), "{unhealthy:?}");
    let checked = kv(&["-p", &port, "--timeout", "2s", "check", "consistency", "--format", "json"]);
    assert!(checked.code == Some(8) && checked.err.contains(name), "{checked:?}");
    assert_eq!(
        checked.json()["equal"],
        json!(null),
        "no difference was found, but a digest is missing"
    );

    cluster.stop(leader);
    let dir = cluster.setup(leader).data.display().to_string();
    let log = kv(&["debug", "log", &dir]);
    assert!(log.text().contains("no-op of a new leader"), "{log:?}");
    assert!(log.text().contains("Put { key: b\"a\", value: b\"1\" }"), "{log:?}");
    assert_eq!(kv(&["debug", "wal", &dir]).text(), log.text());
    let keys = kv(&["debug", "keys", &dir]).json();
    assert_eq!((&keys["key"], &keys["value"]), (&json!("a"), &json!("1")));
    for what in ["log", "keys"] {
        assert_eq!(kv(&["debug", what, "no/such/directory"]).code, Some(1));
    }
}

/// Regression: `kv check perf` used to delete the keys of an earlier `kv bench` too.
#[test]
fn check_perf_does_not_delete_other_keys() {
    let node = OneNode::start("");
    node.put("/kv/bench/0000000007", b"1");
    let checked = kv(&["-p", &node.port().to_string(), "check", "perf", "--format", "json"]);
    // Exit code 8 (the speed check failed) is accepted, because the test machine might be slow.
    assert!([Some(0), Some(8)].contains(&checked.code), "{checked:?}");
    let left = kv(&["-p", &node.port().to_string(), "list", "--keys"]);
    assert_eq!(left.text(), "bench/0000000007\n");
}

#[test]
fn the_shell_runs_each_line_and_continues_after_errors() {
    let node = OneNode::start("");
    let port = node.port().to_string();
    let lines = "# comment\nput 'a b' 1\n\nget 'a b'\nget nothing\nget 'a\nno-such-command\nget 'a b' --rev";
    let dir = TempDir::new().unwrap();
    let file = dir.path().join("lines");
    std::fs::write(&file, lines).unwrap();
    let mut shell = command(&["-p", &port, "shell"]);
    // An empty variable counts as unset, also for the lines of the shell.
    let shell = shell.env("KV_SERVER", "").stdin(std::fs::File::open(&file).unwrap());
    let output = kv_output(shell.output().unwrap());
    assert_eq!(output.text(), "12\n", "{output:?}");
    for error in ["does not exist", "missing closing quote", "no-such-command"] {
        assert!(output.err.contains(error), "{output:?}");
    }
}

/// Regression: the shell dropped every argument that was equal to its name.
#[test]
fn an_option_of_the_shell_may_have_the_value_shell() {
    let node = OneNode::start("");
    let port = node.port().to_string();
    let dir = TempDir::new().unwrap();
    let file = dir.path().join("lines");
    std::fs::write(&file, "put color blue\nget color").unwrap();
    for arguments in [
        ["--token", "shell", "-p", &port, "shell"],
        ["-p", &port, "--token", "shell", "shell"],
        ["shell", "-p", &port, "--token", "shell"],
    ] {
        let output = command(&arguments).stdin(std::fs::File::open(&file).unwrap()).output();
        let output = kv_output(output.unwrap());
        assert_eq!(output.text(), "blue", "{arguments:?}: {output:?}");
    }
}

#[test]
fn the_shell_does_not_start_with_an_option_that_is_given_twice() {
    let output = kv(&["-p", "1", "shell", "-p", "2"]);
    assert!(output.code == Some(2) && output.err.contains("each option once"), "{output:?}");
}

#[test]
fn completions_and_manual_pages_are_made() {
    assert!(kv(&["completions", "bash"]).text().contains("_kv()"));
    let dir = TempDir::new().unwrap();
    let path = dir.path().join("man");
    assert_eq!(kv(&["man", path.to_str().unwrap()]).code, Some(0));
    assert!(std::fs::read_to_string(path.join("kv-put.1")).unwrap().contains("Write a value"));
}

#[test]
fn the_leader_is_shown_and_a_snapshot_is_taken() {
    let node = OneNode::start("");
    let port = node.port().to_string();
    node.put("/kv/a", b"1");
    let leader = kv(&["-p", &port, "leader"]);
    assert!(leader.text().starts_with("node1\thttp://127.0.0.1:"), "{leader:?}");
    let taken = kv(&["-p", &port, "snapshot", "--format", "json"]).json();
    assert!(0 < taken["bytes"].as_u64().unwrap(), "{taken}");
    wait_until("the node reports the snapshot", || {
        node.get("/cluster/status").json()["snapshot_index"] == taken["index"]
    });
}

#[test]
fn a_list_is_printed_as_lines_of_json() {
    let node = OneNode::start("");
    node.put("/kv/a", b"1");
    node.put("/kv/b", b"2");
    let listed = kv(&["-p", &node.port().to_string(), "list", "--format", "ndjson"]);
    let value = |line| serde_json::from_str::<Value>(line).unwrap()["value"].clone();
    assert_eq!(listed.text().lines().map(value).collect::<Vec<_>>(), ["1", "2"]);
}

#[test]
fn the_settings_of_a_file_and_of_flags_are_printed() {
    let printed =
        kv(&["serve", "--config", "conf/standalone.json", "--quota=2MiB", "--print-config"]);
    let file: Value = serde_json::from_str(include_str!("../../conf/standalone.json")).unwrap();
    assert_eq!(printed.code, Some(0), "{printed:?}");
    assert_eq!(printed.json()["id"].as_str(), Some(file["id"].as_str().unwrap()));
    assert_eq!(printed.json()["quota"], 2 << 20);
}
