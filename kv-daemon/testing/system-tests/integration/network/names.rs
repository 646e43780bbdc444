//! Name servers that are slow, fail, or give outdated answers.

use std::time::Duration;

use raft_core::prelude::*;
use serde_json::Value;

use crate::support::budget;
use crate::support::cluster::SHORT_ELECTION_TIMEOUT;
use crate::support::daemon::{Daemon, Setup};
use crate::support::kv::{KvOutput, kv_output};
use crate::support::name_server::NameServer;
use crate::support::paths::kv_program;
use crate::support::process::Process;
use crate::support::{TIMEOUT, wait_for, wait_until};

const PORT: u16 = 18901;
const NAMES: [&str; 3] = ["node0.test:18901", "node1.test:18901", "node2.test:18901"];

fn start_node(dns: &NameServer, i: usize, last_byte: u8) -> Daemon {
    let mut setup = Setup::new(dns.sandbox.root(), &format!("node{i}"), PORT);
    setup.peers = NAMES.map(str::to_owned).into();
    let host = format!("127.0.0.{last_byte}");
    setup.flags = ["--host", &host, "--advertise", NAMES[i]].map(str::to_owned).into();
    // Slow lookups and stale records have to outlast the timeout.
    setup.flags.extend(SHORT_ELECTION_TIMEOUT.iter().map(|flag| flag.to_string()));
    setup.start_with_wrapper(dns.command())
}

fn kv(dns: &NameServer, arguments: &[&str]) -> KvOutput {
    kv_output(dns.command().arg(kv_program()).args(arguments).output().unwrap())
}

fn wait_until_serving(dns: &NameServer, last_bytes: &[u8]) {
    for server in last_bytes.iter().map(|byte| format!("127.0.0.{byte}:{PORT}")) {
        let put = || kv(dns, &["-s", &server, "--timeout", "900ms", "put", "a", "1"]);
        wait_until(&format!("{server} serves"), || put().code == Some(0));
    }
}

fn health(dns: &NameServer, last_byte: u8) -> Value {
    let url = format!("127.0.0.{last_byte}:{PORT}/health");
    let output = dns.command().args(["curl", "-s", "--noproxy", "*", &url]).output().unwrap();
    serde_json::from_slice(&output.stdout).unwrap_or_default()
}

fn wait_leader(dns: &NameServer, last_bytes: [u8; 3]) -> usize {
    wait_for("a node leads", || {
        last_bytes.iter().position(|it| health(dns, *it)["role"] == "leader")
    })
}

#[test]
fn nodes_and_clients_work_with_a_slow_or_failing_name_server() {
    budget::reserve(3);
    let Some(dns) = NameServer::start(1) else { return };
    let bytes = [10, 11, 12];
    let mut nodes = [0, 1, 2].map(|i| start_node(&dns, i, bytes[i]));
    wait_until_serving(&dns, &bytes);
    nodes[0].kill();
    nodes[0] = start_node(&dns, 0, 10);
    wait_until_serving(&dns, &bytes);

    // The resolver's default, and as long as the default timeout of `kv`.
    dns.set_delay(5);
    wait_until("kv reads", || kv(&dns, &["-s", &NAMES.join(","), "get", "a"]).code == Some(0));
    dns.set_delay(30);
    let hurried = kv(&dns, &["-s", NAMES[0], "put", "a", "2", "--timeout", "200ms"]);
    assert!(hurried.code == Some(3) && hurried.stderr.contains("name server"), "{hurried:?}");

    dns.set_delay(0);
    dns.set_records(None);
    let leader = wait_leader(&dns, bytes);
    nodes[leader].kill();
    wait_until_serving(&dns, &[bytes[(leader + 1) % 3], bytes[(leader + 2) % 3]]);
    let cause = format!("retrying: cannot look up {}", NAMES[leader]);
    wait_until("the log has the cause", || nodes.iter().any(|it| it.stderr().contains(&cause)));
}

#[test]
fn a_new_member_with_an_unknown_name_is_not_said_to_be_down() {
    budget::reserve(1);
    let Some(dns) = NameServer::start(0) else { return };
    let _node = Setup::new(dns.sandbox.root(), "node0", PORT).start_with_wrapper(dns.command());
    let server = format!("127.0.0.1:{PORT}");
    let run = |args: &[&str]| kv(&dns, &[&["-s", &server, "--timeout", "60s"], args].concat());
    wait_until("the node serves", || run(&["put", "a", "1"]).code == Some(0));
    let error = run(&["member", "add", "node3", "node3.test:18901"]).stderr;
    assert!(error.contains("Check the name") && !error.contains("Start it"), "{error}");
}

/// Regression: a node kept the name at which it had found a peer, although that was another's name.
#[test]
fn nodes_that_swap_addresses_under_stale_dns_all_serve() {
    budget::reserve(3);
    let Some(dns) = NameServer::start(0) else { return };
    let (old, new) = ([10, 11, 12], [11, 12, 10]);
    let nodes = [0, 1, 2].map(|i| start_node(&dns, i, old[i]));
    wait_until_serving(&dns, &old);
    drop(nodes);
    let mut nodes = [0, 1, 2].map(|i| start_node(&dns, i, new[i]));
    wait_until("the nodes have searched for each other", || {
        new.iter().all(|it| Some(5) <= health(&dns, *it)["uptime_s"].as_u64())
    });
    dns.set_records(Some(new));
    wait_until_serving(&dns, &new);
    let leader = wait_leader(&dns, new);
    nodes[leader].kill();
    nodes[leader] = start_node(&dns, leader, new[leader]);
    wait_until_serving(&dns, &new);
}

#[derive(Default, serde::Serialize, serde::Deserialize)]
struct Count(u32);

impl TypedState for Count {
    type Command = u32;
    type Reply = ();

    fn apply(&mut self, step: u32) {
        self.0 += step;
    }
}

/// Runs itself on the simulated host, once for each member.
#[test]
fn members_of_the_library_work_with_slow_and_stale_dns() {
    if let Ok(address) = std::env::var("MEMBER_ADDRESS") {
        return run_member(&std::env::var("MEMBER_NAME").unwrap(), &address);
    }
    budget::reserve(3);
    let Some(dns) = NameServer::start(1) else { return };
    let start_all = |last_bytes: [u8; 3]| {
        [0, 1, 2].map(|i| {
            let mut command = dns.command();
            command.arg(std::env::current_exe().unwrap()).current_dir(dns.sandbox.root());
            command.args(["--nocapture", "names::members_of_the_library"]);
            command.env("MEMBER_ADDRESS", format!("127.0.0.{}:{PORT}", last_bytes[i]));
            Process::start(NAMES[i], command.env("MEMBER_NAME", NAMES[i]))
        })
    };
    start_all([10, 11, 12]).iter().for_each(|it| it.wait_for_log_text("submitted: true"));
    dns.set_delay(0);
    let members = start_all([11, 12, 10]);
    members.iter().for_each(|it| it.wait_for_log_text("submitted: false"));
    dns.set_records(Some([11, 12, 10]));
    members.iter().for_each(|it| it.wait_for_log_text("submitted: true"));
}

fn run_member(name: &str, address: &str) {
    let options = TcpOptions { advertise: Some(name.to_owned()), ..TcpOptions::default() };
    let transport = TcpTransport::bind_with(address, options).unwrap();
    let mut options = MemberOptions { join_timeout: TIMEOUT, ..MemberOptions::form(NAMES) };
    options.node.request_timeout = Duration::from_secs(2);
    let node = Node::open_member(name, options, Typed::new(Count(0)), transport).unwrap();
    wait_until("the test ends this process", || {
        println!("submitted: {}", node.submit(1).wait().is_ok());
        std::thread::sleep(Duration::from_millis(200));
        false
    });
}
