//! No process of a job outlives `kv lock` or its lock, and terminals work as without a lock.

use std::io::Write;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Command, Stdio};

use rustix::process::{Pid, Signal, kill_process, kill_process_group};
use tokio::signal::unix::{SignalKind, signal};

use crate::support::cluster::Cluster;
use crate::support::kv::{kv, kv_command};
use crate::support::paths::kv_program;
use crate::support::process::{Exit, Process};
use crate::support::wait_until;

/// Starts a child, a daemon, and a child that ignores SIGTERM. Ends when it has read a line.
const SCRIPT: &str = r#"
    sleep 200 & child=$!
    daemon=$(setsid sleep 200 > /dev/null & echo $!)
    trap '' TERM; sleep 200 & trap 'echo cleaning up; exit 9' TERM
    echo $KV_LOCK_KEY $PPID $$ $child $daemon $! started
    read line"#;

struct Holder {
    kv: Process,
    key: String,
    /// The parent of the script, then the processes of the job.
    pids: Vec<i32>,
}

impl Holder {
    fn start(port: &str, name: &str, ttl: &str) -> Holder {
        let mut command =
            kv_command(&["-p", port, "lock", "--ttl", ttl, name, "--", "sh", "-c", SCRIPT]);
        let kv = Process::start("kv lock", command.stdin(Stdio::piped()).process_group(0));
        kv.wait_for_log_text("started");
        let output = kv.log();
        let (key, pids) = output.split_once(' ').unwrap();
        let pids = Vec::from_iter(pids.split(' ').map_while(|pid| pid.parse().ok()));
        let holder = Holder { kv, key: key.to_owned(), pids };
        assert_eq!(holder.process_count(), 4, "{output}");
        holder
    }

    fn process_count(&self) -> usize {
        self.pids[1..].iter().filter(|pid| Path::new(&format!("/proc/{pid}")).exists()).count()
    }

    #[track_caller]
    fn assert_ends(mut self, code: i32, text: &str) {
        assert_eq!((self.kv.wait(), self.process_count()), (Exit::Code(code), 0));
        assert!(self.kv.log().contains(text));
    }
}

fn start_node() -> (Cluster, String) {
    let cluster = Cluster::start(1, &[]);
    let port = cluster.ports()[0].to_string();
    (cluster, port)
}

#[test]
fn the_whole_job_stops_however_the_lock_ends() {
    let (mut cluster, port) = start_node();
    // With this TTL, no renewal is due during the test.
    let [revoked, deleted, overwritten, wiped] =
        ["a", "b", "c", "d"].map(|name| Holder::start(&port, name, "1h"));
    let lease = u64::from_str_radix(revoked.key.rsplit('/').next().unwrap(), 16).unwrap();
    kv(&["-p", &port, "lease", "revoke", &lease.to_string()]);
    kv(&["-p", &port, "delete", &deleted.key]);
    kv(&["-p", &port, "put", &overwritten.key, "without a lease"]);
    for holder in [revoked, deleted, overwritten] {
        holder.assert_ends(6, "lost the lock");
    }
    let cut_off = Holder::start(&port, "e", "5s");
    cluster.pause(0);
    wait_until("the job has ended", || cut_off.process_count() == 0);
    cluster.kill(0);
    std::fs::remove_dir_all(&cluster.node_setup_mut(0).data_dir).unwrap();
    cluster.spawn_node(0);
    cut_off.assert_ends(6, "could not be renewed");
    wiped.assert_ends(6, "lost the lock `d`: another cluster answers");
}

#[test]
fn the_whole_job_stops_however_kv_or_the_script_ends() {
    // Children would inherit an ignored SIGHUP, as under `nohup cargo test`, but not a handler.
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let _handler = runtime.block_on(async { signal(SignalKind::hangup()) }).unwrap();
    let (_cluster, port) = start_node();
    let [killed, group_killed, unguarded] =
        ["a", "b", "c"].map(|name| Holder::start(&port, name, "1h"));
    let [terminated, hung_up, suspended, mut finished] =
        ["d", "e", "f", "g"].map(|name| Holder::start(&port, name, "10s"));
    killed.kv.signal(Signal::KILL);
    kill_process_group(Pid::from_raw(group_killed.kv.pid() as i32).unwrap(), Signal::KILL).unwrap();
    kill_process(Pid::from_raw(unguarded.pids[0]).unwrap(), Signal::KILL).unwrap();
    terminated.kv.signal(Signal::TERM);
    hung_up.kv.signal(Signal::HUP);
    suspended.kv.signal(Signal::STOP);
    writeln!(finished.kv.take_stdin()).unwrap();

    let is_gone = format!("! test -e /proc/{}", terminated.pids[4]);
    let next_holder = kv(&["-p", &port, "lock", "d", "--", "sh", "-c", &is_gone]);
    assert_eq!(next_holder.code, Some(0), "{next_holder:?}");
    for holder in [&killed, &group_killed, &suspended] {
        wait_until("the job has ended", || holder.process_count() == 0);
    }
    suspended.kv.signal(Signal::CONT);
    suspended.assert_ends(6, "lost the lock");
    terminated.assert_ends(9, "cleaning up");
    hung_up.assert_ends(9, "cleaning up");
    finished.assert_ends(0, "");
    unguarded.assert_ends(137, "");
}

#[test]
fn a_job_under_nohup_survives_a_hangup() {
    let (_cluster, port) = start_node();
    let mut nohup = Command::new("nohup");
    nohup.args([kv_program(), "--timeout", "100s", "-p", &port, "lock", "a", "--"]);
    nohup.args(["sh", "-c", "kill -HUP 0; sleep 0.2; exit 7"]).process_group(0);
    assert_eq!(Process::start("nohup", &mut nohup).wait(), Exit::Code(7));
}

#[test]
fn a_job_reads_the_terminal_and_gets_ctrl_z_and_ctrl_c() {
    let (_cluster, port) = start_node();
    let mut script = Command::new("script");
    script
        .args(["-qfc", "exec bash --norc --noediting +o history -i", "/dev/null"])
        .stdin(Stdio::piped());
    let mut terminal = Process::start("script", script.env("KV", kv_program()));
    let mut keyboard = terminal.take_stdin();
    let job = r#"echo ready-$KV_LOCK; while read line < /dev/tty; do echo "got-$line"; done"#;
    for (keys, expected) in [
        ("PS1='code-$? '\n", "code-0"),
        (
            &format!("\"$KV\" --timeout 100s -p {port} lock --ttl 1h a -- sh -c '{job}'\n"),
            "ready-a",
        ),
        ("one\n", "got-one"),
        ("\x1a", "code-148"),
        ("fg\ntwo\n", "got-two"),
        ("\x03", "code-130"),
    ] {
        keyboard.write_all(keys.as_bytes()).unwrap();
        terminal.wait_for_log_text(expected);
    }
    assert_eq!(kv(&["-p", &port, "list", "locks/"]).text(), "");
    keyboard.write_all(b"exit 0\n").unwrap();
    terminal.wait();
}

#[test]
fn ctrl_c_ends_a_command_of_the_shell() {
    let (cluster, port) = start_node();
    cluster.put(0, "/kv/color", b"blue");
    let mut script = Command::new("script");
    // Tests that a script has started with `&` inherit that SIGINT is ignored.
    let reset = Command::new("env").args(["--default-signal=INT", "true"]).output().unwrap();
    let env = if reset.status.success() { "env --default-signal=INT" } else { "" };
    let shell = format!(r#"exec {env} "$KV" --timeout 100s -p {port} shell"#);
    script.args(["-qfc", &shell, "/dev/null"]).env("TERM", "xterm").stdin(Stdio::piped());
    let mut terminal = Process::start("script", script.env("KV", kv_program()));
    let mut keyboard = terminal.take_stdin();
    for (expected, keys) in [("kv> ", "watch color --from 1\n"), ("blue", "\x03")] {
        terminal.wait_for_log_text(expected);
        keyboard.write_all(keys.as_bytes()).unwrap();
    }
    wait_until("the watch has ended", || terminal.has_ended());
}
