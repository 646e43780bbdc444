//! `kv lock` while leaders are killed.
//!
//! `LOCKS=20 KILLS=20 cargo test --release -p kv-daemon --test integration locks -- --nocapture`
//! runs a longer version.

use std::fs;
use std::process::{Child, Stdio};
use std::thread;
use std::time::Duration;

use tempfile::TempDir;

use crate::support::cluster::Cluster;
use crate::support::kv::{command, kv};
use crate::support::{number_from_env, wait_until};

/// The script that each lock holder runs: it appends its fencing token (`KV_FENCE`, a number that
/// grows with each holder) to a file at its start and at its end.
const HOLDER_SCRIPT: &str =
    r#"echo "$KV_FENCE begin" >> "$1"; sleep 0.05; echo "$KV_FENCE end" >> "$1""#;

#[test]
fn one_holder_at_a_time_while_leaders_are_killed() {
    let mut cluster = Cluster::start(3, &[]);
    let dir = TempDir::new().unwrap();
    let file = dir.path().join("holders");
    let servers = cluster.ports().into_iter().map(|port| format!("http://127.0.0.1:{port}"));
    let servers = servers.collect::<Vec<_>>().join(",");
    let (shells, kills) = (number_from_env("LOCKS", 6), number_from_env("KILLS", 2));
    let rounds = 20 * kills;
    let start = |number: usize| {
        let name = file.display().to_string();
        let script = format!(
            "for i in $(seq {rounds}); do \"$KV\" --timeout 60s -s {servers} lock --ttl 60s jobs -- sh -c '{HOLDER_SCRIPT}' - {name} || exit 1; done"
        );
        let mut shell = std::process::Command::new("sh");
        let kv = command(&[]).get_program().to_owned();
        shell.args(["-c", &script]).env("KV", kv);
        let child: Child = shell.stdin(Stdio::null()).spawn().expect("a shell");
        (number, child)
    };
    let mut children: Vec<_> = (0..shells).map(start).collect();
    for _ in 0..kills {
        thread::sleep(Duration::from_millis(700));
        let leader = cluster.wait_leader();
        cluster.kill(leader);
        cluster.wait_leader();
        cluster.start_node(leader);
        cluster.wait_caught_up(leader);
    }
    for (number, child) in &mut children {
        assert!(child.wait().unwrap().success(), "shell {number}");
    }
    let text = fs::read_to_string(&file).unwrap();
    let lines: Vec<(u64, &str)> = text
        .lines()
        .map(|line| line.split_once(' ').map(|(fence, what)| (fence.parse().unwrap(), what)))
        .collect::<Option<_>>()
        .unwrap();
    assert_eq!(lines.len(), 2 * shells * rounds);
    let mut last_fence = 0;
    for pair in lines.chunks(2) {
        let [(begun, "begin"), (ended, "end")] = pair else { panic!("two holders: {pair:?}") };
        assert!(begun == ended && last_fence < *begun, "{last_fence}, then {pair:?}");
        last_fence = *begun;
    }
    println!("{} holders, one after the other, while {kills} leaders were killed", lines.len() / 2);
}

#[test]
fn another_process_gets_the_lock_after_the_holder_was_killed() {
    let mut cluster = Cluster::start(1, &[]);
    cluster.wait_leader();
    let port = cluster.ports()[0].to_string();
    let lock = |ttl, wait, script| {
        command(&[
            "-p", &port, "lock", "--ttl", ttl, "--wait", wait, "job", "--", "sh", "-c", script,
        ])
    };
    let free = lock("2s", "0s", "true").output().unwrap();
    assert!(free.status.success(), "a free lock was not acquired: {free:?}");
    let mut holder = lock("2s", "60s", "exec sleep 30")
        .stdout(Stdio::null())
        .stderr(Stdio::null())
        .spawn()
        .unwrap();
    wait_until("the holder has the lock", || {
        kv(&["-p", &port, "list", "locks/"]).text().contains("process")
    });
    let refused = lock("2s", "100ms", "true").output().unwrap();
    assert_eq!(refused.status.code(), Some(5), "{refused:?}");
    // After SIGKILL, the holder cannot release the lock.
    holder.kill().unwrap();
    holder.wait().unwrap();
    // Each new holder gets a higher fencing token.
    let next = lock("2s", "60s", "test $KV_FENCE -gt 2 && exit 9").output().unwrap();
    assert_eq!(next.status.code(), Some(9), "{next:?}");
}
