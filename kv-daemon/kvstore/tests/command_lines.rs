//! Checks that command lines written for other key-value stores work unchanged. Only the ports are
//! replaced, with free ones.

use std::process::{Command, Output, Stdio};

use kv_test_support::poll;
use kv_test_support::process::Process;
use kv_test_support::sandbox::Sandbox;

/// Runs command lines in a temporary directory. Dropping it kills the servers that it started.
struct Shell {
    servers: Vec<Process>,
    sandbox: Sandbox,
    /// Pairs of a port in the command lines and the free port that replaces it.
    port_replacements: Vec<(u16, u16)>,
}

impl Shell {
    fn new(ports: &[u16]) -> Shell {
        let sandbox = Sandbox::new();
        let port_replacements = ports.iter().map(|port| (*port, sandbox.reserve_port())).collect();
        Shell { servers: Vec::new(), sandbox, port_replacements }
    }

    fn command(&self, line: &str) -> Command {
        let mut line = line
            .replace("cargo run --bin kvstore-server --", r#""$SERVER""#)
            .replace("cargo run --bin kvstore-client --", r#""$CLIENT""#);
        if let Some(arguments) = line.strip_prefix("kv ") {
            line = format!(r#""$CLIENT" {arguments}"#);
        }
        // Only whole numbers are replaced, because a free port such as 17002 contains another port.
        let replace_port = |part: &str| {
            let number = part.trim_end_matches(|c: char| !c.is_ascii_digit());
            match self.port_replacements.iter().find(|it| it.0.to_string() == number) {
                Some((_, free_port)) => part.replace(number, &free_port.to_string()),
                None => part.to_owned(),
            }
        };
        let line: String =
            line.split_inclusive(|c: char| !c.is_ascii_digit()).map(replace_port).collect();
        let mut command = Command::new("sh");
        command.args(["-c", &format!("exec {line}")]).current_dir(self.sandbox.root());
        command.env("SERVER", env!("CARGO_BIN_EXE_kvstore-server"));
        command.env("CLIENT", env!("CARGO_BIN_EXE_kvstore-client"));
        command.env("KV_CONF_DIR", concat!(env!("CARGO_MANIFEST_DIR"), "/.."));
        command
    }

    fn start_server(&mut self, line: &str) {
        let mut command = self.command(line);
        // The leader must keep its lead on a busy machine, and no older cluster needs waiting for.
        command.env("KV_ELECTION_TIMEOUT", "3s").env("KV_FORM_AFTER", "0s");
        self.servers.push(Process::start(line, command.stdin(Stdio::null())));
    }

    /// Runs a command once. It has to succeed, and to print `expected`.
    fn run(&self, line: &str, expected: &str) {
        let Output { status, stdout, stderr } = self.command(line).output().unwrap();
        let (out, err) = (String::from_utf8_lossy(&stdout), String::from_utf8_lossy(&stderr));
        assert!(status.success() && out.contains(expected), "{line}: {status}\n{out}\n{err}");
    }

    fn wait_for(&self, port: u16, probe: &str) {
        let line = format!("curl -sf http://127.0.0.1:{port}/{probe}");
        let is_up = poll(|| self.command(&line).output().unwrap().status.success().then_some(()));
        assert!(is_up.is_some(), "{line}");
    }
}

#[test]
fn three_servers_with_two_ports_each() {
    let mut shell = Shell::new(&[7001, 7002, 7003, 8081, 8082, 8083]);
    shell.start_server("cargo run --bin kvstore-server -- --node-id node1 --bind-address 127.0.0.1:7001 --http-port 8081 --bootstrap");
    shell.wait_for(8081, "readyz");
    shell.run("curl -sf http://127.0.0.1:8081/health", r#""id":"node1""#);
    shell.start_server("cargo run --bin kvstore-server -- --node-id node2 --bind-address 127.0.0.1:7002 --http-port 8082 --peers 127.0.0.1:7001");
    shell.start_server("cargo run --bin kvstore-server -- --node-id node3 --bind-address 127.0.0.1:7003 --http-port 8083 --peers 127.0.0.1:7001");
    shell.wait_for(8082, "livez");
    shell.wait_for(8083, "livez");
    shell.run(r#"curl -sf -X POST http://127.0.0.1:8081/api/v1/cluster/nodes -H "Content-Type: application/json" -d '{"node_id": "node2", "address": "127.0.0.1:7002"}'"#, r#""id":"node2""#);
    shell.run(r#"curl -sf -X POST http://127.0.0.1:8081/api/v1/cluster/nodes -H "Content-Type: application/json" -d '{"node_id": "node3", "address": "127.0.0.1:7003"}'"#, r#""id":"node3""#);
    shell.run(r#"curl -sf -X PUT http://127.0.0.1:8081/api/v1/kv/mykey -H "Content-Type: application/json" -d '{"key":"mykey","value":"SGVsbG8sIFdvcmxkIQ=="}'"#, "mykey");

    // A new node is healthy only once it votes.
    shell.wait_for(8083, "health");
    shell.wait_for(8082, "health");

    // The client defaults to port 8081. This test replaces that port with a free one, so the client
    // needs an explicit `--server` flag.
    let server_flags = "--server http://127.0.0.1:8081 --timeout 30";
    for (line, expected) in [
        ("get mykey", "Hello, World!"),
        (r#"put mykey "Hello, World!""#, ""),
        ("get mykey --format plain", "Hello, World!"),
        ("list", "mykey"),
        ("cluster-status", "node3"),
        ("health", "node1"),
        ("delete mykey", ""),
    ] {
        for protocol in ["grpc", "http"] {
            let line = format!("{line} {server_flags} --protocol {protocol}");
            shell.run(&format!("cargo run --bin kvstore-client -- {line}"), expected);
        }
    }
}

#[test]
fn a_node_joins_another_one_by_its_address() {
    let mut shell = Shell::new(&[3001, 3002]);
    shell.start_server("kv serve -p 3001");
    shell.wait_for(3001, "readyz");
    shell.run("kv put -p 3001 -k foo -v bar", "");
    shell.start_server("kv join-cluster -p 3002 --known-cluster-node 127.0.0.1:3001");
    shell.wait_for(3002, "readyz");
    shell.run("kv get -p 3002 -k foo", "bar");
}

#[test]
fn settings_come_from_files() {
    let mut shell = Shell::new(&[8001]);
    shell.start_server(
        "cargo run --bin kvstore-server -- --config-path conf/standalone.json --port 8001",
    );
    shell.wait_for(8001, "readyz");
    shell.run("curl -sf http://127.0.0.1:8001/health", r#""id":"standalone""#);
    std::fs::write(shell.sandbox.path("env"), "KV_ID=other\nKV_DATA_DIR=other\n").unwrap();
    shell.run("cargo run --bin kvstore-server -- --env-file env --check", "other");
    for n in 1..=3 {
        let line = format!("--config-path conf/cluster_node_{n}.json --check");
        shell.run(&format!("cargo run --bin kvstore-server -- {line}"), &format!("node{n}"));
    }
}
