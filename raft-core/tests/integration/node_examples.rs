//! Runs the examples. Most are compiled into this test binary, which is faster than building each
//! one separately.

#[path = "../../examples/lock_service.rs"]
mod lock_service;
#[path = "../../examples/queue.rs"]
mod queue;
#[path = "../../examples/three_processes.rs"]
#[expect(dead_code, reason = "the test passes the arguments, not `main`")]
mod three_processes;

use std::io::{BufRead, BufReader, Write};
use std::net::TcpListener;
use std::path::Path;
use std::process::{Child, Command, Output, Stdio};
use std::sync::mpsc::{Receiver, channel};

use raft_core::node::random_bits;

use crate::node_support::TIMEOUT;

/// If this environment variable is set, the test binary acts as one process of the example
/// `three_processes`. The value contains its arguments, one per line.
const ARGUMENTS_VARIABLE: &str = "THREE_PROCESSES_ARGUMENTS";

#[test]
fn the_single_node_keeps_its_data_after_a_restart() {
    // With the manifest of the workspace, cargo reuses what it has built for the tests.
    let mut cargo = Command::new(env!("CARGO"));
    let locate_output =
        cargo.args(["locate-project", "--workspace", "--message-format=plain"]).output();
    let manifest = String::from_utf8(locate_output.unwrap().stdout).unwrap();
    let (manifest, folder) = (manifest.trim_end(), tempfile::tempdir().unwrap());
    for runs in 1..=3 {
        let mut cargo = Command::new(env!("CARGO"));
        cargo.args(["run", "--quiet", "--manifest-path", manifest, "--example", "single_node"]);
        let Output { stdout, stderr, .. } = cargo.current_dir(folder.path()).output().unwrap();
        assert_eq!(
            stdout,
            format!("runs: {runs}\n").as_bytes(),
            "{}",
            String::from_utf8_lossy(&stderr)
        );
    }
}

/// The examples show how little code a durable state machine needs.
#[test]
fn the_examples_stay_within_their_limits_on_lines_of_code() {
    let lines = |text: &str| {
        let is_code =
            |line: &&str| !line.is_empty() && !line.starts_with("//") && !line.starts_with("#![");
        text.lines().map(str::trim).filter(is_code).count()
    };
    assert!(lines(include_str!("../../examples/single_node.rs")) <= 20);
    assert!(lines(include_str!("../../examples/three_processes.rs")) <= 60);
}

#[test]
fn the_lock_service_grants_increasing_tokens() {
    lock_service::main().unwrap();
}

#[test]
fn the_queue_hands_out_each_job_once() {
    queue::main().unwrap();
}

/// A process of the example `three_processes`. Dropping it kills it.
struct Process {
    child: Child,
    lines: Receiver<String>,
}

impl Process {
    fn start(dir: &Path, address: &str, members: &[String]) -> Process {
        let mut command = Command::new(std::env::current_exe().unwrap());
        command.args(["three_processes_lose_no_word", "--nocapture"]);
        command.env(
            ARGUMENTS_VARIABLE,
            format!("{}\n{address}\n{}", dir.display(), members.join("\n")),
        );
        let mut child = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
        let (output, (sender, lines)) = (BufReader::new(child.stdout.take().unwrap()), channel());
        std::thread::spawn(move || {
            output.lines().map_while(Result::ok).try_for_each(|it| sender.send(it))
        });
        Process { child, lines }
    }

    /// Waits until the node is a member, and returns its id. Skips the test harness's output.
    fn wait_until_ready(&self) -> String {
        let mut lines = std::iter::from_fn(|| self.lines.recv_timeout(TIMEOUT).ok());
        lines
            .find_map(|line| Some(line.split_once("ready: ")?.1.to_owned()))
            .expect("the process did not become ready in time")
    }

    fn ask(&mut self, line: &str) -> String {
        writeln!(self.child.stdin.as_mut().unwrap(), "{line}").unwrap();
        self.lines.recv_timeout(TIMEOUT).expect("the process did not answer in time")
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        self.child.kill().and_then(|()| self.child.wait()).unwrap();
    }
}

/// Three free addresses. Their ports are below the ephemeral range, so no outgoing connection takes
/// them while a process restarts.
fn free_addresses() -> Vec<String> {
    let first = 20_001 + random_bits() % 12_000;
    let addresses = (first..first + 100).map(|port| format!("127.0.0.1:{port}"));
    addresses.filter(|it| TcpListener::bind(it).is_ok()).take(3).collect()
}

/// Clients add words to the replicated state. Each process in turn is killed and loses its
/// directory, and at the end all are killed at once. No acknowledged word may be lost.
#[test]
fn three_processes_lose_no_word() {
    if let Ok(arguments) = std::env::var(ARGUMENTS_VARIABLE) {
        return three_processes::run(&arguments.lines().map(str::to_owned).collect::<Vec<_>>())
            .unwrap();
    }
    let (root, members) = (tempfile::tempdir().unwrap(), free_addresses());
    let dir = |at: usize| root.path().join(at.to_string());
    let start = |at: usize| Process::start(&dir(at), &members[at], &members);
    let mut processes: Vec<Process> = (0..3).map(start).collect();
    let mut ids: Vec<String> = processes.iter().map(Process::wait_until_ready).collect();
    let mut acknowledged = Vec::new();
    let mut add = |process: &mut Process, word: &str| {
        // If the leader has just died, the outcome can be unknown. Then try another word.
        let mut attempts = (0..5).map(|attempt| format!("{word}.{attempt}"));
        acknowledged.push(attempts.find(|word| process.ask(word).starts_with("added")).unwrap());
    };
    add(&mut processes[0], "first");
    for (at, id) in ids.iter_mut().enumerate() {
        drop(processes.remove(at));
        std::fs::remove_dir_all(dir(at)).unwrap();
        processes.insert(at, start(at));
        add(&mut processes[(at + 1) % 3], &format!("without{at}"));
        assert_ne!(
            std::mem::replace(id, processes[at].wait_until_ready()),
            *id,
            "the node id must be new"
        );
        add(&mut processes[at], &format!("with{at}"));
    }
    processes.clear();
    processes.extend((0..3).map(start));
    assert_eq!(processes.iter().map(Process::wait_until_ready).collect::<Vec<_>>(), ids);
    for process in &mut processes {
        let words = process.ask("");
        let kept_words = words.split(' ').filter(|word| acknowledged.iter().any(|it| it == word));
        assert_eq!(kept_words.collect::<Vec<_>>(), acknowledged, "{words}");
    }
}
