//! Runs the examples. They are compiled into this test binary, which is faster than building each
//! one separately. The tests of the manual run `single_node` with cargo.

#[path = "../../../../raft-core/examples/database.rs"]
#[expect(dead_code, reason = "`main` is unused, because the test calls `run` directly")]
mod database;
#[path = "../../../../raft-core/examples/queue.rs"]
mod queue;
#[path = "../../../../raft-core/examples/three_processes.rs"]
#[expect(dead_code, reason = "`main` is unused, because the test calls `run` directly")]
mod three_processes;

use std::collections::BTreeMap;
use std::io::{BufRead, BufReader, Write};
use std::net::{TcpListener, UdpSocket};
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::sync::mpsc::{Receiver, channel};
use std::time::{Duration, Instant};

use raft_core::node::{NodeOptions, random_bits};

use crate::node_support::TIMEOUT;

/// If this environment variable is set, the test binary acts as one process of an example.
/// The value contains its arguments, one per line.
const ARGUMENTS_VARIABLE: &str = "THREE_PROCESSES_ARGUMENTS";

/// The examples show how little code a durable state machine needs.
#[test]
fn the_examples_stay_within_their_limits_on_lines_of_code() {
    let count_code_lines = |text: &str| {
        let is_code =
            |line: &&str| !line.is_empty() && !line.starts_with("//") && !line.starts_with("#![");
        text.lines().map(str::trim).filter(is_code).count()
    };
    assert!(count_code_lines(include_str!("../../../../raft-core/examples/single_node.rs")) <= 20);
    assert!(
        count_code_lines(include_str!("../../../../raft-core/examples/three_processes.rs")) <= 60
    );
}

#[test]
fn the_queue_hands_out_each_job_once() {
    queue::main().unwrap();
}

/// A process of the example `three_processes` or `database`. Dropping it kills it.
struct Process {
    child: Child,
    stdout_lines: Receiver<String>,
}

impl Process {
    fn start(dir: &Path, address: &str, members: &[String]) -> Process {
        Process::start_as("three_processes_lose_no_word", dir, address, members)
    }

    /// `test` is the test that runs the example when it finds the arguments.
    fn start_as(test: &str, dir: &Path, address: &str, members: &[String]) -> Process {
        let mut command = Command::new(std::env::current_exe().unwrap());
        command.args([test, "--nocapture"]);
        command.env(
            ARGUMENTS_VARIABLE,
            format!("{}\n{address}\n{}", dir.display(), members.join("\n")),
        );
        Process::spawn(&mut command)
    }

    fn spawn(command: &mut Command) -> Process {
        let mut child = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
        let (output, (sender, stdout_lines)) =
            (BufReader::new(child.stdout.take().unwrap()), channel());
        std::thread::spawn(move || {
            output.lines().map_while(Result::ok).try_for_each(|it| sender.send(it))
        });
        Process { child, stdout_lines }
    }

    /// Waits until the node is a member, and returns its id. Skips the test harness's output.
    fn wait_until_ready(&self) -> String {
        let mut lines = std::iter::from_fn(|| self.stdout_lines.recv_timeout(TIMEOUT).ok());
        lines
            .find_map(|line| Some(line.split_once("ready: ")?.1.to_owned()))
            .expect("the process did not become ready in time")
    }

    /// Sends a word to add, or an empty line to list all words. Returns the answer.
    fn ask(&mut self, line: &str) -> String {
        writeln!(self.child.stdin.as_mut().unwrap(), "{line}").unwrap();
        self.stdout_lines.recv_timeout(TIMEOUT).expect("the process did not answer in time")
    }

    /// If the leader has just died, the outcome can be unknown. Then this tries another word, and returns it.
    fn add(&mut self, word: &str) -> String {
        let started_at = Instant::now();
        let attempts = (0..).take_while(|_| started_at.elapsed() < TIMEOUT);
        let mut attempts = attempts.map(|attempt| format!("{word}.{attempt}"));
        attempts.find(|word| self.ask(word).starts_with("added")).unwrap()
    }

    fn assert_has(&mut self, acknowledged_words: &[String]) {
        let words = self.ask("");
        let kept_words =
            words.split(' ').filter(|word| acknowledged_words.iter().any(|it| it == word));
        assert_eq!(kept_words.collect::<Vec<_>>(), acknowledged_words, "{words}");
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        self.child.kill().and_then(|()| self.child.wait()).unwrap();
    }
}

/// Three free addresses. Their ports are below the ephemeral range (the ports of outgoing
/// connections), so no connection takes one of them while its process restarts.
///
/// Other tests keep off a TCP port whose UDP port is bound, so that stays bound until the process ends.
pub(crate) fn free_addresses() -> Vec<String> {
    let first_port = 22_000 + random_bits() % 10_000;
    let addresses = (first_port..first_port + 100).map(|port| format!("127.0.0.1:{port}"));
    let reserve = |address: &String| {
        UdpSocket::bind(address).map(std::mem::forget).is_ok() && TcpListener::bind(address).is_ok()
    };
    addresses.filter(reserve).take(3).collect()
}

/// Clients add words to the replicated state. The test kills each process in turn and deletes its
/// directory. At the end, it kills all processes at once. No acknowledged word may be lost.
#[test]
fn three_processes_lose_no_word() {
    if let Ok(arguments) = std::env::var(ARGUMENTS_VARIABLE) {
        return three_processes::run(&arguments.lines().map(str::to_owned).collect::<Vec<_>>())
            .unwrap();
    }
    let (root, members) = (tempfile::tempdir().unwrap(), free_addresses());
    let dir = |index: usize| root.path().join(index.to_string());
    let start = |index: usize| Process::start(&dir(index), &members[index], &members);
    let mut processes: Vec<Process> = (0..3).map(start).collect();
    let mut ids: Vec<String> = processes.iter().map(Process::wait_until_ready).collect();
    let mut acknowledged_words = Vec::new();
    let mut add_word =
        |process: &mut Process, word: &str| acknowledged_words.push(process.add(word));
    add_word(&mut processes[0], "first");
    for (index, id) in ids.iter_mut().enumerate() {
        drop(processes.remove(index));
        std::fs::remove_dir_all(dir(index)).unwrap();
        processes.insert(index, start(index));
        add_word(&mut processes[(index + 1) % 3], &format!("without{index}"));
        assert_ne!(
            std::mem::replace(id, processes[index].wait_until_ready()),
            *id,
            "the node id must be new"
        );
        add_word(&mut processes[index], &format!("with{index}"));
    }
    processes.clear();
    processes.extend((0..3).map(start));
    assert_eq!(processes.iter().map(Process::wait_until_ready).collect::<Vec<_>>(), ids);
    processes.iter_mut().for_each(|it| it.assert_has(&acknowledged_words));
}

/// `.ci/rolling-upgrade` names the example of the last release. Otherwise today's stands in. Each process is
/// upgraded, the first also goes back once, and one of each version loses its directory meanwhile.
#[test]
fn three_processes_upgrade_while_they_serve() {
    let (root, members) = (tempfile::tempdir().unwrap(), free_addresses());
    let dir = |index: usize| root.path().join(index.to_string());
    let start = |index: usize, is_new: bool| match std::env::var_os("PREVIOUS_THREE_PROCESSES") {
        Some(old) if !is_new => {
            Process::spawn(Command::new(old).arg(dir(index)).arg(&members[index]).args(&members))
        }
        _ => Process::start(&dir(index), &members[index], &members),
    };
    let mut processes = Vec::from_iter((0..3).map(|index| start(index, false)));
    processes.iter().for_each(|process| drop(process.wait_until_ready()));
    let mut words = vec![processes[0].add("first")];
    let (old, new, kept, lost) = (false, true, false, true);
    let steps = [
        (0, new, kept),
        (0, old, kept),
        (0, new, kept),
        (1, new, kept),
        (2, old, lost),
        (1, new, lost),
        (2, new, kept),
    ];
    for (step, (index, is_new, is_lost)) in steps.into_iter().enumerate() {
        drop(processes.remove(index));
        words.push(processes[0].add(&format!("without{step}")));
        if is_lost {
            std::fs::remove_dir_all(dir(index)).unwrap();
        }
        processes.insert(index, start(index, is_new));
        processes[index].wait_until_ready();
        words.push(processes[index].add(&format!("with{step}")));
    }
    processes.iter_mut().for_each(|it| it.assert_has(&words));
}

#[test]
fn a_wiped_first_process_stops_serving_when_its_cluster_returns() {
    let (root, members) = (tempfile::tempdir().unwrap(), free_addresses());
    let dir = |index: usize| root.path().join(index.to_string());
    let join_first = ["--join".to_owned(), members[0].clone()];
    let spawn = |index: usize| {
        Process::start(&dir(index), &members[index], &join_first[usize::from(index == 0)..])
    };
    let start = |index| {
        let process = spawn(index);
        process.wait_until_ready();
        process
    };
    let ask_until = |process: &mut Process, line: &str, text: &str| {
        let started_at = Instant::now();
        while !process.ask(line).contains(text) {
            assert!(started_at.elapsed() < TIMEOUT, "{line} never gets the answer {text}");
            std::thread::sleep(Duration::from_millis(10));
        }
    };
    let mut processes = [0, 1, 2].map(start);
    processes.iter_mut().for_each(|it| ask_until(it, "?", "this node votes"));
    // Commit an entry without the first process, so that the others can lead after a restart.
    let [first, mut second, third] = processes;
    drop(first);
    ask_until(&mut second, "old", "added");
    drop((second, third));
    std::fs::remove_dir_all(dir(0)).unwrap();
    ask_until(&mut start(0), "stray", "added");

    // The node is in doubt even after a restart.
    let mut first = start(0);
    let mut others = [1, 2].map(start);
    ask_until(&mut first, "lost", "has stopped or failed");
    assert!(first.ask("?").contains("expects a member at this address"));
    ask_until(&mut others[0], "new", "added");
    drop((first, others));
    let lines = Vec::from_iter(spawn(0).stdout_lines.iter().take_while(|it| !it.contains("ready")));
    assert!(lines.concat().contains("FAILED"), "a fenced node must not start: {lines:?}");

    std::fs::remove_file(dir(0).join("ALONE")).unwrap();
    assert!(start(0).ask("").starts_with("words: stray"));
}

/// Each round kills a process while all three count words; one round also deletes its directory,
/// and one kills all. A word is sent once, so a count of 2 would be a command that was applied twice.
#[test]
fn the_database_applies_each_command_once() {
    if let Ok(arguments) = std::env::var(ARGUMENTS_VARIABLE) {
        let mut options = NodeOptions::default();
        (options.config.snapshot_entries, options.config.retained_bytes_min) = (25, 0);
        return database::run(&Vec::from_iter(arguments.lines().map(str::to_owned)), options)
            .unwrap();
    }
    let (root, members) = (tempfile::tempdir().unwrap(), free_addresses());
    let dir = |index: usize| root.path().join(index.to_string());
    let test = "the_database_applies_each_command_once";
    let start = |index: usize| Process::start_as(test, &dir(index), &members[index], &members);
    let mut processes = Vec::from_iter((0..3).map(start));
    processes.iter().for_each(|process| drop(process.wait_until_ready()));
    let mut acknowledged = Vec::new();
    let rounds = std::env::var("ROUNDS").map_or(8, |it| it.parse().unwrap());
    for round in 0..rounds {
        let word = |index: usize, number: usize| format!("{round}.{index}.{number}");
        for (index, process) in processes.iter_mut().enumerate() {
            let stdin = process.child.stdin.as_mut().unwrap();
            (0..20).for_each(|number| writeln!(stdin, "{}", word(index, number)).unwrap());
        }
        let victims = if round % 8 == 5 { 0..3 } else { round % 3..round % 3 + 1 };
        let answers_before_kill = 1 + random_bits() as usize % 15;
        for index in (victims.start..3).chain(0..victims.start) {
            let count = if victims.contains(&index) { answers_before_kill } else { 20 };
            for number in 0..count {
                let answer = processes[index].stdout_lines.recv_timeout(TIMEOUT).unwrap();
                assert!(answer == "counted: 1" || answer.starts_with("failed"), "{answer}");
                acknowledged.extend((answer == "counted: 1").then(|| word(index, number)));
            }
            // All at once, so that none waits for a majority that is gone.
            if index + 1 == victims.end {
                processes[victims.clone()].iter_mut().for_each(|it| it.child.kill().unwrap());
            }
        }
        for index in victims.clone() {
            processes[index].child.wait().unwrap();
            if round % 8 == 3 {
                std::fs::remove_dir_all(dir(index)).unwrap();
            }
            processes[index] = start(index);
        }
        processes[victims].iter().for_each(|process| drop(process.wait_until_ready()));
    }
    assert!(10 * rounds < acknowledged.len());
    for process in &mut processes {
        let rows = process.ask("");
        let rows = serde_json::Deserializer::from_str(&rows).into_iter::<(String, u64)>();
        let counts = BTreeMap::from_iter(rows.map(Result::unwrap));
        assert!(counts.values().all(|count| *count == 1), "{counts:?}");
        assert!(acknowledged.iter().all(|word| counts.contains_key(word)));
    }
}
