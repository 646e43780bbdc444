//! Tests that `kv lock` has one holder at a time, even while leaders are killed.
//!
//! `LOCKS=20 KILLS=20 cargo test --release -p system-tests locks -- --nocapture`
//! runs a longer version.

use std::fs;
use std::process::{Child, Stdio};

use tempfile::TempDir;

use crate::support::cluster::Cluster;
use crate::support::kv::kv_command;
use crate::support::{number_from_env, wait_until};

/// The script that each lock holder runs. When it begins and when it ends, it appends a line with
/// its fencing token (`KV_FENCE`, a number that grows with each holder) to a file.
const HOLDER_SCRIPT: &str =
    r#"echo "$KV_FENCE begin" >> "$1"; sleep 0.05; echo "$KV_FENCE end" >> "$1""#;

#[test]
fn one_holder_at_a_time_while_leaders_are_killed() {
    let mut cluster = Cluster::start(3, &[]);
    let dir = TempDir::new().unwrap();
    let file = dir.path().join("holders");
    let servers = cluster.ports().into_iter().map(|port| format!("http://127.0.0.1:{port}"));
    let servers = servers.collect::<Vec<_>>().join(",");
    let (shell_count, kill_count) = (number_from_env("LOCKS", 6), number_from_env("KILLS", 2));
    // The shells go on while `running` exists, and add a line to `rounds` for each lock they got.
    let [running, rounds] = ["running", "rounds"].map(|name| dir.path().join(name));
    [&running, &rounds].into_iter().for_each(|path| fs::write(path, "").unwrap());
    let round_count = || fs::read_to_string(&rounds).unwrap().lines().count();
    let wait_for_rounds = || {
        let goal = round_count() + 40;
        wait_until("the lock has changed hands", || goal <= round_count());
    };
    let spawn_shell = |number: usize| {
        let file_path = file.display().to_string();
        let script = format!(
            "while [ -e running ]; do \"$KV\" --timeout 60s -s {servers} lock --ttl 60s jobs -- sh -c '{HOLDER_SCRIPT}' - {file_path} || exit 1; echo >> rounds; done"
        );
        let mut shell = std::process::Command::new("sh");
        let kv_program = kv_command(&[]).get_program().to_owned();
        shell.args(["-c", &script]).env("KV", kv_program).current_dir(dir.path());
        let child: Child = shell.stdin(Stdio::null()).spawn().expect("a shell");
        (number, child)
    };
    let mut children: Vec<_> = (0..shell_count).map(spawn_shell).collect();
    for _ in 0..kill_count {
        wait_for_rounds();
        let leader = cluster.wait_leader();
        cluster.kill(leader);
        cluster.wait_leader();
        cluster.start_node(leader);
        cluster.wait_caught_up(leader);
    }
    wait_for_rounds();
    fs::remove_file(&running).unwrap();
    for (number, child) in &mut children {
        assert!(child.wait().unwrap().success(), "shell {number}");
    }
    let text = fs::read_to_string(&file).unwrap();
    let lines: Vec<(u64, &str)> = text
        .lines()
        .map(|line| line.split_once(' ').map(|(fence, event)| (fence.parse().unwrap(), event)))
        .collect::<Option<_>>()
        .unwrap();
    assert_eq!(lines.len(), 2 * round_count());
    let mut last_fence = 0;
    for pair in lines.chunks(2) {
        let [(begin_fence, "begin"), (end_fence, "end")] = pair else {
            panic!("two holders: {pair:?}")
        };
        assert!(
            begin_fence == end_fence && last_fence < *begin_fence,
            "{last_fence}, then {pair:?}"
        );
        last_fence = *begin_fence;
    }
    println!(
        "{} holders, one after the other, while {kill_count} leaders were killed",
        lines.len() / 2
    );
}
