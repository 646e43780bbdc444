//! Runs the example `seats` on three processes.

#[path = "../../../examples/seats.rs"]
#[expect(dead_code, reason = "`main` is unused, because the test calls `run` directly")]
mod seats;

use std::collections::BTreeMap;
use std::process::{Child, Command, Stdio};
use std::sync::mpsc::channel;
use std::thread;
use std::time::Duration;

use kv_test_support::http::{Request, Response, send_once};
use kv_test_support::{wait_for, wait_until};
use raft_core::CommandId;
use rustix::process::{Pid, Signal, kill_process};

use crate::node_examples::free_addresses;
use crate::node_support::write_certificates;

/// If this is set, the test binary is one process of the example. It has the arguments, one per line.
const ARGUMENTS_VARIABLE: &str = "SEATS_ARGUMENTS";
const TEST: &str = "no_sale_is_lost_or_counted_twice";

/// Three nodes. Dropping them kills them.
struct Service {
    dir: tempfile::TempDir,
    members: Vec<String>,
    ports: Vec<u16>,
    hold_seconds: u64,
    processes: Vec<Child>,
}

impl Service {
    fn start(hold_seconds: u64) -> Service {
        let port = |address: String| address.rsplit(':').next().unwrap().parse().unwrap();
        let (dir, members) = (tempfile::tempdir().unwrap(), free_addresses());
        let ports = free_addresses().into_iter().map(port).collect();
        write_certificates(&dir.path().join("tls"));
        let mut service = Service { dir, members, ports, hold_seconds, processes: Vec::new() };
        service.processes = (0..3).map(|node| service.spawn(node)).collect();
        service
    }

    fn spawn(&self, node: usize) -> Child {
        let (dir, members) = (self.dir.path().display(), self.members.join("\n"));
        let (seconds, port, own) = (self.hold_seconds, self.ports[node], &self.members[node]);
        let arguments =
            format!("{seconds}\n{dir}/{node}\n{dir}/tls\n127.0.0.1:{port}\n{own}\n{members}");
        let mut command = Command::new(std::env::current_exe().unwrap());
        command.arg(TEST).env(ARGUMENTS_VARIABLE, arguments).stdout(Stdio::null()).spawn().unwrap()
    }

    /// Returns whether the process has ended with success.
    fn restart(&mut self, node: usize, signal: Signal) -> bool {
        wait_until("the node is ready", || {
            call(&self.ports[node..=node], "GET /ready", "").status == 200
        });
        kill_process(Pid::from_child(&self.processes[node]), signal).unwrap();
        let status = self.processes[node].wait().unwrap();
        self.processes[node] = self.spawn(node);
        status.success()
    }
}

impl Drop for Service {
    fn drop(&mut self) {
        self.processes.iter_mut().for_each(|it| drop(it.kill().and_then(|()| it.wait())));
    }
}

/// Repeats the request at these nodes in turn, until one has an answer.
fn call(ports: &[u16], line: &str, id: &str) -> Response {
    let ((method, target), header) = (line.split_once(' ').unwrap(), format!("Request-Id: {id}"));
    let mut ports = ports.iter().cycle();
    wait_for(line, || {
        let headers = [&*header];
        let request = Request::new(method, target).with_headers(&headers);
        send_once(*ports.next()?, &request).ok().filter(|it| it.status != 503)
    })
}

/// Sends a command, and then again at other nodes, as after a lost answer. Returns the seat.
fn command(ports: &[u16], target: &str) -> Option<u64> {
    let (line, id) = (format!("POST {target}"), CommandId::random().to_string());
    let [first, again] = [ports, &ports[1..]].map(|it| call(it, &line, &id));
    assert_eq!((first.status, first.text()), (again.status, again.text()));
    (first.status != 409).then(|| first.json().as_u64().unwrap())
}

/// Three customers buy all seats, while nodes are killed and stopped. A hold that was applied twice would
/// leave its seat unsold.
#[test]
fn no_sale_is_lost_or_counted_twice() {
    if let Ok(arguments) = std::env::var(ARGUMENTS_VARIABLE) {
        let arguments = Vec::from_iter(arguments.lines().map(str::to_owned));
        let hold_time = Duration::from_secs(arguments[0].parse().unwrap());
        return seats::run(&arguments[1..], hold_time).unwrap();
    }
    let (mut service, (sales, sold)) = (Service::start(3600), channel());
    for customer in 0..3 {
        let (mut ports, sales) = (service.ports.clone(), sales.clone());
        ports.rotate_left(customer);
        thread::spawn(move || {
            while let Some(seat) = command(&ports, &format!("/hold/c{customer}")) {
                assert_eq!(command(&ports, &format!("/buy/{seat}/c{customer}")), Some(seat));
                sales.send((seat.to_string(), format!("c{customer}"))).unwrap();
            }
        });
    }
    drop(sales);
    let mut buyers = BTreeMap::new();
    for (count, (seat, buyer)) in sold.iter().enumerate() {
        assert_eq!(buyers.insert(seat, buyer), None);
        if count % 10 == 0 {
            let signal = if count % 40 == 0 { Signal::TERM } else { Signal::KILL };
            assert_eq!(service.restart(count % 3, signal), signal == Signal::TERM);
        }
    }
    assert_eq!(buyers.len(), 100);
    for port in &service.ports {
        assert_eq!(call(&[*port], "GET /sold", "").json(), serde_json::json!(buyers));
        assert_eq!(call(&[*port], "GET /metrics", "").metric("raft_voters"), 3);
    }
}

#[test]
fn the_leader_frees_a_seat_whose_hold_has_ended() {
    let service = Service::start(0);
    assert_eq!(command(&service.ports, "/hold/ada"), Some(1));
    assert_eq!(command(&service.ports, "/buy/1/ada"), None);
    wait_until("the seat is free", || command(&service.ports, "/hold/bob") == Some(1));
}
