//! Commands of `kv` that look at a whole cluster, write to a terminal, or meet an etcd.

use std::process::Command;

use serde_json::{Value, json};

use crate::support::cluster::Cluster;
use crate::support::etcd::Etcd;
use crate::support::kv::{kv, kv_at, kv_ok, kv_output};
use crate::support::one_node::OneNode;
use crate::support::paths::kv_program;
use crate::support::wait_for;

#[test]
fn check_doctor_and_debug_report_the_state_of_a_cluster() {
    let mut cluster = Cluster::start(3, &[]);
    cluster.put(0, "/kv/a", b"1");
    let leader = cluster.settle();
    let port = cluster.ports()[cluster.others(leader)[0]].to_string();
    let check_output = kv(&["-p", &port, "check", "consistency", "--format", "json"]);
    assert_eq!(check_output.code, Some(0), "{check_output:?}");
    let report = check_output.json();
    let members = report["members"].as_array().unwrap();
    assert_eq!(members.len(), 3);
    assert!(members.iter().all(|it| it["result"]["revision"] == 2), "{report}");

    // A node that stalls for a second is reported until it has caught up.
    let healthy_doctor = wait_for("no node lags", || {
        let output = kv(&["-p", &port, "doctor", "--format", "json"]);
        let report = output.json();
        let is_lag = |it: &Value| it["code"] == "member-down" || it["code"] == "behind";
        (!report["problems"].as_array().unwrap().iter().any(is_lag)).then_some(output)
    });
    // The disk of a busy test machine may really be slow. Any other finding is wrong.
    let report = healthy_doctor.json();
    let findings = report["findings"].as_array().unwrap();
    assert!(findings.iter().all(|it| it.to_string().contains("slow-disk")), "{report}");
    let expected_code = if findings.is_empty() { 0 } else { 8 };
    assert_eq!(healthy_doctor.code, Some(expected_code), "{healthy_doctor:?}");
    let killed_node = cluster.others(leader)[1];
    cluster.kill(killed_node);
    let unhealthy_doctor = kv(&["-p", &port, "doctor"]);
    let killed_name = cluster.name(killed_node);
    // Exit code 8 means that a check failed.
    assert!(
        unhealthy_doctor.code == Some(8) && unhealthy_doctor.text().contains(killed_name),
        "{unhealthy_doctor:?}"
    );
    let check_output = kv(&["-p", &port, "check", "consistency", "--format", "json"]);
    assert!(
        check_output.code == Some(8) && check_output.stderr.contains(killed_name),
        "{check_output:?}"
    );
    assert_eq!(
        check_output.json()["equal"],
        json!(null),
        "equality must be unknown, because the digest of the killed node is missing"
    );

    cluster.stop(leader);
    let dir = cluster.node_setup_mut(leader).data_dir.display().to_string();
    let log = kv(&["debug", "log", &dir]);
    assert!(log.text().contains("no-op of a new leader"), "{log:?}");
    assert!(log.text().contains("Put { key: b\"a\", value: b\"1\" }"), "{log:?}");
    assert_eq!(kv(&["debug", "wal", &dir]).text(), log.text());
    let keys = kv(&["debug", "keys", &dir]).json();
    assert_eq!((&keys["key"], &keys["value"]), (&json!("a"), &json!("1")));
    for subcommand in ["log", "keys"] {
        assert_eq!(kv(&["debug", subcommand, "no/such/directory"]).code, Some(1));
    }
}

#[test]
fn a_mirror_from_etcd_names_the_command_that_works() {
    let Some(etcd) = Etcd::start() else { return };
    let node = OneNode::start("");
    let output = kv_at(etcd.port, &format!("mirror 127.0.0.1:{}", node.port()));
    assert!(output.code != Some(0) && output.stderr.contains("etcdctl make-mirror"), "{output:?}");
}

#[cfg(target_os = "linux")]
#[test]
fn keys_and_values_do_not_control_a_terminal() {
    let (node, text) = (OneNode::start(""), "a\x1b[2J\u{9b}\u{202e}z");
    let commands = r#"for c in "--verbose put $T $T" "get $T" list "--format json list" export \
        "put a b $T" "cas $T 1 2" "watch --from 1 --count 1"; do "$KV" --timeout 100s -p $PORT $c; done"#;
    let mut script = Command::new("script");
    script.args(["-qc", commands, "/dev/null"]).env("SHELL", "/bin/sh").env("T", text);
    script.env("KV", kv_program()).env("PORT", node.port().to_string());
    let shown = kv_output(script.output().unwrap()).text().replace("\r\x1b[K", "");
    assert!(
        shown.contains(r"a\u001b[2J\u009b\u202ez")
            && !shown.contains(['\x1b', '\u{9b}', '\u{202e}']),
        "{shown:?}"
    );
    assert_eq!(kv_ok(node.port(), &format!("get {text}"), "").text(), text);
}
