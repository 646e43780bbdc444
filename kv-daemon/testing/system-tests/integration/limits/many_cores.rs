//! On a machine with 192 cores, the threads follow the limits on open files and on processes.

use std::fs::{self, Permissions};
use std::net::TcpStream;
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::process::Command;

use crate::support::daemon::{Exit, Setup};
use crate::support::http::{Connection, Request};
use crate::support::sandbox::Sandbox;

const MANY_CORES: &str = "#include <string.h>
int sched_getaffinity(int pid, size_t size, void *set) {
    memset(set, 0, size);
    memset(set, 255, 192 / 8);
    return 0;
}";

/// A wrapper whose program sees 192 cores, and has a limit such as `--nofile=1024`.
fn with_many_cores(sandbox: &Sandbox, limit: &str) -> Command {
    let [source, library] = ["cores.c", "cores.so"].map(|it| sandbox.path(it));
    fs::write(&source, MANY_CORES).unwrap();
    let mut compiler = Command::new("cc");
    compiler.args(["-shared", "-fPIC", "-o"]).args([&library, &source]);
    assert!(compiler.status().unwrap().success());
    let mut wrapper = Command::new("prlimit");
    wrapper.arg(limit).env("LD_PRELOAD", library);
    wrapper
}

#[test]
fn the_threads_leave_enough_files_for_the_clients_and_the_log() {
    let sandbox = Sandbox::new();
    let setup = Setup::new(sandbox.root(), "node1", sandbox.reserve_port());
    let mut daemon = setup.start_with_wrapper(with_many_cores(&sandbox, "--nofile=1024"));
    daemon.wait_ready();
    let mut client = Connection::to_port(setup.port);
    let files = client.call(&Request::get("/metrics")).unwrap().metric("process_open_fds");
    assert!(files < 128, "{files} files are open");
    let connect = |_| TcpStream::connect(("127.0.0.1", setup.port)).expect("a connection");
    let _idle = Vec::from_iter((0..300).map(connect));
    let response = client.call(&Request::put("/kv/a?timeout=100s", &vec![7; 1 << 20])).unwrap();
    assert_eq!(response.status, 201, "{response:?}");
}

/// Root is not held to the limit, but the node follows it all the same.
#[test]
fn the_threads_follow_the_limit_on_processes() {
    let sandbox = Sandbox::new();
    let setup = Setup::new(sandbox.root(), "node1", sandbox.reserve_port());
    if !is_root(&sandbox) {
        return crate::support::skip("the other processes of this user count towards the limit");
    }
    let mut daemon = setup.start_with_wrapper(with_many_cores(&sandbox, "--nproc=300"));
    daemon.wait_ready();
    let threads = daemon.get("/metrics").unwrap().metric("process_threads");
    assert!(threads < 150, "{threads} threads");
}

#[test]
fn a_start_without_room_for_its_threads_names_the_limit() {
    let sandbox = Sandbox::new();
    fs::set_permissions(sandbox.root(), Permissions::from_mode(0o777)).unwrap();
    let setup = Setup::new(sandbox.root(), "node1", sandbox.reserve_port());
    // Root is not held to the limit. Another user may not get at the program by its path.
    let user =
        if is_root(&sandbox) { "setpriv --reuid=65534 --regid=65534 --clear-groups" } else { "" };
    for limit in [1, 3, 20] {
        let mut shell = Command::new("sh");
        let script = format!(r#"exec {user} prlimit --nproc={limit} /proc/self/fd/3 "$@" 3<"$0""#);
        shell.args(["-c", &script]);
        let mut daemon = setup.start_with_wrapper(shell);
        let (exit, stderr) = (daemon.wait(), daemon.stderr());
        assert_eq!(exit, Exit::Code(1), "{stderr}");
        assert!(stderr.contains(&format!("`ulimit -u` is {limit};")), "{stderr}");
    }
}

fn is_root(sandbox: &Sandbox) -> bool {
    fs::metadata(sandbox.root()).unwrap().uid() == 0
}
