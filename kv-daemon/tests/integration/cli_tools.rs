//! Tests of the `kv` subcommands `check`, `doctor`, `debug`, `leader`, `snapshot`, `shell`,
//! `completions` and `man`, of `kv list --format ndjson`, and of `kv serve --print-config`; and what
//! `watch`, `lock`, `member` and `dev up` report with at most one node.

use serde_json::{Value, json};
use tempfile::TempDir;

use crate::support::fake_server::{FakeServer, answer, error_answer};
use crate::support::kv::{kv, kv_at, kv_command, kv_output};
use crate::support::one_node::OneNode;
use crate::support::sandbox::Sandbox;
use crate::support::{budget, wait_until};

/// Regression: `kv check perf` used to delete the keys of an earlier `kv bench` too.
#[test]
fn check_perf_does_not_delete_other_keys() {
    budget::reserve(8);
    let node = OneNode::start("");
    node.put("/kv/bench/0000000007", b"1");
    node.put("/kv/kv-check-perf/0000000007", b"1");
    let check_output = kv(&["-p", &node.port().to_string(), "check", "perf", "--format", "json"]);
    // Exit code 8 (the speed check failed) is accepted, because the test machine might be slow.
    assert!([Some(0), Some(8)].contains(&check_output.code), "{check_output:?}");
    assert_eq!(check_output.json()["ok"], check_output.code == Some(0), "{check_output:?}");
    let remaining_keys = kv(&["-p", &node.port().to_string(), "list", "--keys"]);
    assert_eq!(remaining_keys.text(), "bench/0000000007\nkv-check-perf/0000000007\n");
}

/// Regression: a script went on after a failure, and ended with the code 0.
#[test]
fn a_script_of_the_shell_ends_at_its_first_failure() {
    let node = OneNode::start("");
    let port = node.port().to_string();
    let dir = TempDir::new().unwrap();
    let file = dir.path().join("lines");
    for (line, code, error, is_continued) in [
        ("get nothing", 4, "does not exist", false),
        ("get 'a", 2, "missing closing quote", false),
        ("no-such-command", 2, "no-such-command", false),
        ("ping", 2, "health", false),
        ("exit", 0, "", false),
        ("get --help", 0, "", true),
        ("", 0, "", true),
    ] {
        std::fs::write(&file, format!("# comment\nput 'a b' last\n{line}\nget 'a b'")).unwrap();
        let mut shell = kv_command(&["-p", &port, "shell"]);
        // An empty environment variable counts as unset, also for the commands that the shell runs.
        let shell = shell.env("KV_SERVER", "").stdin(std::fs::File::open(&file).unwrap());
        let output = kv_output(shell.output().unwrap());
        assert!(output.code == Some(code) && output.stderr.contains(error), "{line}: {output:?}");
        assert_eq!(output.text().ends_with("last"), is_continued, "{line}: {output:?}");
        assert_eq!(output.stderr.contains("line 3 has failed"), code != 0, "{line}: {output:?}");
    }
}

/// Regression: `kv shell` used to drop every argument that was the word `shell`, even if that word
/// was an option's value.
#[test]
fn the_shell_keeps_an_option_whose_value_is_the_word_shell() {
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
        let output = kv_command(&arguments).stdin(std::fs::File::open(&file).unwrap()).output();
        let output = kv_output(output.unwrap());
        assert_eq!(output.text(), "blue", "{arguments:?}: {output:?}");
    }
}

#[test]
fn the_shell_does_not_start_with_an_option_that_is_given_twice() {
    let output = kv(&["-p", "1", "shell", "-p", "2"]);
    assert!(output.code == Some(2) && output.stderr.contains("each option once"), "{output:?}");
}

#[test]
fn completions_and_man_pages_are_generated() {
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
    let snapshot = kv(&["-p", &port, "snapshot", "--format", "json"]).json();
    assert!(0 < snapshot["bytes"].as_u64().unwrap(), "{snapshot}");
    wait_until("the node reports the snapshot", || {
        node.get("/cluster/status").json()["snapshot_index"] == snapshot["index"]
    });
}

#[test]
fn a_list_is_printed_as_lines_of_json() {
    let node = OneNode::start("");
    node.put("/kv/a", b"1");
    node.put("/kv/b", b"2");
    let output = kv(&["-p", &node.port().to_string(), "list", "--format", "ndjson"]);
    let value_of_line = |line| serde_json::from_str::<Value>(line).unwrap()["value"].clone();
    assert_eq!(output.text().lines().map(value_of_line).collect::<Vec<_>>(), ["1", "2"]);
}

#[test]
fn the_settings_of_a_file_and_of_flags_are_printed() {
    let output =
        kv(&["serve", "--config", "conf/standalone.json", "--quota=2MiB", "--print-config"]);
    let config_file: Value =
        serde_json::from_str(include_str!("../../conf/standalone.json")).unwrap();
    assert_eq!(output.code, Some(0), "{output:?}");
    assert_eq!(output.json()["id"].as_str(), Some(config_file["id"].as_str().unwrap()));
    assert_eq!(output.json()["quota"], 2 << 20);
}

#[test]
fn the_consistency_check_names_the_invalid_url_of_the_only_member() {
    let server = FakeServer::start(|request, _| match request.path() {
        "/cluster/status" => answer(200, r#"{"members":[{"id":"a","url":"http://a:0"}]}"#),
        _ => error_answer(404, "no-map", None),
    });
    let output = kv(&["-s", &server.url(), "check", "consistency"]);
    assert!(output.code == Some(8) && output.stderr.contains("`http://a:0`"), "{output:?}");
}

#[test]
fn the_doctor_names_a_slow_node_once_and_fails_only_if_it_leads() {
    for (code, exit_code) in [("slow-follower", 0), ("slow-leader", 8)] {
        let server = FakeServer::start(move |request, _| {
            let url = format!("http://{}", request.header("host"));
            let members = ["a", "b", "c"]
                .map(|id| json!({ "id": id, "node_id": "1", "url": url, "voter": true }));
            let body = match request.path() {
                "/cluster/status" => json!({ "id": "a", "leader": "a", "members": members }),
                "/health" | "/version" => json!({
                    "node_id": "1", "status": "ok", "version": env!("CARGO_PKG_VERSION"),
                    "problems": [{ "code": code, "message": "it answers in 1s", "advice": "" }],
                }),
                _ => return error_answer(404, "no-map", None),
            };
            answer(200, body.to_string())
        });
        let output = kv(&["-s", &server.url(), "doctor"]);
        let mentions = output.text().matches("it answers in 1s").count();
        assert_eq!((output.code, mentions), (Some(exit_code), 1), "{output:?}");
    }
}

#[test]
fn the_doctor_examines_a_node_that_knows_no_members_yet() {
    let server = FakeServer::start(|request, _| {
        let body = match request.path() {
            "/cluster/status" => json!({ "id": "a", "members": [] }),
            "/health" | "/version" => json!({
                "node_id": "1", "status": "no leader yet", "version": env!("CARGO_PKG_VERSION"),
                "problems": [{ "code": "no-leader", "message": "restore again", "advice": "" }],
            }),
            _ => return error_answer(404, "no-map", None),
        };
        answer(200, body.to_string())
    });
    let output = kv(&["-s", &server.url(), "doctor"]);
    assert!(
        output.text().contains("restore again") && !output.text().contains("voters"),
        "{output:?}"
    );
}

#[test]
fn checks_do_not_skip_a_member_whose_url_is_invalid() {
    let server = FakeServer::start(|request, _| {
        let members = json!([
            { "id": "a", "node_id": "1", "url": format!("http://{}", request.header("host")) },
            { "id": "b", "node_id": "2", "url": "http://b:0" },
        ]);
        let body = match request.path() {
            "/cluster/status" => json!({ "id": "a", "leader": "a", "members": members }),
            "/cluster/digest" => json!({ "index": 5, "revision": 1, "digest": "d" }),
            "/health" | "/version" => json!({ "node_id": "1", "status": "ok" }),
            _ => return error_answer(404, "no-map", None),
        };
        answer(200, body.to_string())
    });
    let port = server.address.port().to_string();
    for command in [&["health"][..], &["doctor"], &["check", "consistency"]] {
        let output = kv(&[&["-p", &port], command].concat());
        let is_reported = format!("{}{}", output.text(), output.stderr)
            .contains("`http://b:0` is not a server URL");
        assert!(output.code == Some(8) && is_reported, "{command:?}: {output:?}");
    }
    // The other member is still checked.
    assert_eq!(server.requests_to("/metrics").len(), 1, "the doctor must examine member a");
    let report = kv(&["-p", &port, "check", "consistency", "--format", "json"]).json();
    assert_eq!((&report["equal"], &report["members"][0]["member"]), (&json!(null), &json!("a")));
}

#[test]
fn a_watch_reports_a_command_that_fails() {
    let node = OneNode::start("");
    node.put("/kv/color", b"blue");
    node.put("/kv/color", b"red");
    let port = node.port().to_string();
    let watch = ["-p", &port, "-q", "watch", "color", "--from", "1", "--count", "2"];
    let run = |script: &str| kv(&[&watch[..], &["--", "/bin/sh", "-c", script]].concat());
    let output = run("true");
    assert_eq!((output.code, &*output.stderr), (Some(0), ""));
    // A later success does not hide the failure.
    let output = run("echo $KV_VALUE; test $KV_VALUE = red");
    assert_eq!((output.code, output.text()), (Some(8), "blue\nred\n"), "{output:?}");
    let line = "/bin/sh has failed for `color`, with exit status: 1\n";
    assert!(output.stderr.starts_with(line), "{output:?}");
}

#[test]
fn only_locks_of_the_same_name_are_waited_for() {
    let node = OneNode::start("");
    let port = node.port().to_string();
    let lease: u64 = kv(&["-p", &port, "lease", "grant", "1h"]).text().trim().parse().unwrap();
    for rest in [
        "note".to_owned(),
        "0123456789abcdef".to_owned(),
        format!("fedcba9876543210?lease={lease}"),
        // The holder of the lock `{a}/b`.
        format!("b/{lease:016x}?lease={lease}"),
        // The name that the next lease would give its key.
        format!("{:016x}", lease + 1),
    ] {
        node.put(&format!("/kv/locks/%7Ba%7D/{rest}"), b"mine");
    }
    for (name, code) in [("a", 0), ("a/b", 0), ("{a}/b", 5)] {
        let output = kv(&["-p", &port, "lock", "--wait", "0s", name, "--", "true"]);
        assert_eq!(output.code, Some(code), "{name}: {output:?}");
    }
    assert_eq!(kv(&["-p", &port, "list"]).text().matches("mine").count(), 5);
}

/// Regression: a command with a mistyped member name used to succeed silently.
#[test]
fn a_wrong_name_is_answered_with_the_names_of_the_members() {
    let node = OneNode::start("");
    for line in ["member remove node4", "member promote node4"] {
        let output = kv_at(node.port(), line);
        let expected_error = "`node4` is not among the members: node1";
        assert!(output.code == Some(1) && output.stderr.contains(expected_error), "{output:?}");
    }
}

#[test]
fn dev_up_reports_a_port_that_is_in_use() {
    let (sandbox, listener) = (Sandbox::new(), std::net::TcpListener::bind("127.0.0.1:0").unwrap());
    let (dir, port) = (sandbox.path("kv-dev"), listener.local_addr().unwrap().port().to_string());
    let up = kv(&["dev", "up", "-n", "1", "--port-base", &port, "--dir", dir.to_str().unwrap()]);
    assert_eq!(up.code, Some(1));
    assert!(up.stderr.contains(&format!("port {port} is already in use")), "{up:?}");
    assert!(!dir.join("dev.json").exists(), "nothing must be started");
}
