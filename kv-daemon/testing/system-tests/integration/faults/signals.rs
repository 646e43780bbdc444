//! A program that is asked to stop does so promptly, and leaves nothing behind.

use std::io::{self, Read};
use std::net::{TcpListener, TcpStream};
use std::process::Command;
use std::{fs, thread};

use rustix::process::{Pid, Signal, kill_process};

use crate::disks::value_files::{metric, start, value};
use crate::support::http::{Connection, Request};
use crate::support::kv::{kv_command, spawn_kv};
use crate::support::process::{Exit, Process};
use crate::support::wait_until;

#[test]
fn a_node_that_stops_during_an_upload_drops_its_chunks() {
    // A stopping node has only 400 ms for that.
    crate::support::budget::run_alone();
    let mut cluster = start(3, &[]);
    let leader = cluster.settle();
    let mut upload = Connection::to_port(cluster.ports()[leader]);
    upload.begin_chunked_put("/kv/a").unwrap();
    upload.send_chunk(&value(1, 5 << 20)).unwrap();
    let other = cluster.others(leader)[0];
    wait_until("chunks are staged", || {
        4 << 20 <= metric(&cluster, other, "kv_values_staged_bytes")
    });
    cluster.stop(leader);
    wait_until("they are gone", || metric(&cluster, other, "kv_values_staged_bytes") == 0);
}

#[test]
fn a_hangup_is_logged_and_stops_no_node() {
    let mut cluster = start(1, &[]);
    cluster.daemon(0).signal(Signal::HUP);
    cluster.daemon(0).wait_for_log_text("SIGHUP changes nothing");
    assert_eq!(cluster.call(0, &Request::put("/kv/a", b"")).status, 201);
}

#[test]
fn an_interrupted_backup_leaves_no_file() {
    let cluster = start(1, &[]);
    cluster.put(0, "/kv/a", &value(0, 12 << 20));
    let port = start_stalling_proxy(cluster.ports()[0], 6 << 20).to_string();
    let dir = cluster.sandbox.path("backups");
    fs::create_dir(&dir).unwrap();
    let files = || fs::read_dir(&dir).unwrap().flatten();
    let mut backup = spawn_kv(&["-p", &port, "backup", dir.join("file").to_str().unwrap()]);
    wait_until("a part of the backup is written", || {
        files().any(|it| it.metadata().is_ok_and(|it| 0 < it.len()))
    });
    assert_eq!(backup.terminate(), Exit::Signal);
    assert_eq!(files().count(), 0);
}

/// Returns a port that leads to the node. Each connection falls silent after `response_bytes_max`.
fn start_stalling_proxy(node_port: u16, response_bytes_max: u64) -> u16 {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let port = listener.local_addr().unwrap().port();
    thread::spawn(move || {
        for client in listener.incoming().map_while(Result::ok) {
            let node = TcpStream::connect(("127.0.0.1", node_port)).unwrap();
            for (from, to, limit) in
                [(&client, &node, u64::MAX), (&node, &client, response_bytes_max)]
            {
                let (from, mut to) = (from.try_clone().unwrap(), to.try_clone().unwrap());
                thread::spawn(move || io::copy(&mut from.take(limit), &mut to));
            }
        }
    });
    port
}

#[cfg(target_os = "linux")]
#[test]
fn the_first_process_of_a_container_ends_at_a_signal() {
    let unshare = || {
        let mut command = Command::new("unshare");
        command.args(["--user", "--map-root-user", "--pid", "--fork", "--kill-child"]);
        command
    };
    if !unshare().arg("true").status().is_ok_and(|it| it.success()) {
        return crate::support::skip("this system allows no namespace for process ids");
    }
    let cluster = start(1, &[]);
    let watch = kv_command(&["-p", &cluster.ports()[0].to_string(), "watch", "a"]);
    let mut outer = Process::start("kv", unshare().arg(watch.get_program()).args(watch.get_args()));
    wait_until("it watches", || metric(&cluster, 0, "kv_watchers") == 1);
    let children = fs::read_to_string(format!("/proc/{0}/task/{0}/children", outer.pid())).unwrap();
    kill_process(Pid::from_raw(children.trim().parse().unwrap()).unwrap(), Signal::TERM).unwrap();
    assert_eq!(outer.wait(), Exit::Code(143));
}
