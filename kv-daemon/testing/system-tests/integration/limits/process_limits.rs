//! A node keeps enough open files for itself, no matter how many clients connect.

use std::net::TcpStream;
use std::process::Command;

use crate::support::daemon::{Daemon, Exit, Setup};
use crate::support::http::{Connection, Request};
use crate::support::sandbox::Sandbox;

fn start_with_ulimit(setup: &Setup, limit: &str) -> Daemon {
    let mut shell = Command::new("sh");
    shell.args(["-c", &format!("ulimit {limit} && exec \"$0\" \"$@\"")]);
    setup.start_with_wrapper(shell)
}

#[test]
fn idle_clients_leave_enough_file_descriptors_for_the_log() {
    let sandbox = Sandbox::new();
    let setup = Setup::new(sandbox.root(), "node1", sandbox.reserve_port());
    let mut daemon = start_with_ulimit(&setup, "-n 700");
    daemon.wait_ready();
    let mut client = Connection::to_port(setup.port);
    client.call(&Request::put("/kv/first", b"1")).expect("an answer");
    let connect = |_| TcpStream::connect(("127.0.0.1", setup.port)).expect("a connection");
    let _idle: Vec<TcpStream> = (0..800).map(connect).collect();
    // These writes are large enough that the log has to open new files.
    let value = vec![7; 1 << 20];
    for number in 0..20 {
        let target = format!("/kv/{number}?timeout=100s");
        let response = client.call(&Request::put(&target, &value)).expect("an answer");
        assert_eq!(response.status, 201, "{response:?}");
    }
    assert_eq!(daemon.exit_status(), None);
}

#[test]
fn a_node_raises_a_low_open_file_limit_or_says_how_to() {
    let sandbox = Sandbox::new();
    let setup = Setup::new(sandbox.root(), "node1", sandbox.reserve_port());
    let mut daemon = start_with_ulimit(&setup, "-n 100");
    assert_eq!(daemon.wait(), Exit::Code(1));
    assert!(daemon.stderr().contains("ulimit -n"), "{}", daemon.stderr());
    start_with_ulimit(&setup, "-Sn 100").wait_ready();
}
