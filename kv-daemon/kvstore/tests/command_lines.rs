//! Checks that command lines written for other key-value stores work unchanged. Only the ports are
//! replaced, with free ones.

use std::net::TcpListener;
use std::process::{Child, Command, Output, Stdio};
use std::time::{Duration, Instant};

use tempfile::TempDir;

/// Runs command lines in a temporary directory. Dropping it kills the servers that it started.
struct Shell {
    dir: TempDir,
    /// Pairs of a port in the command lines and the free port that replaces it.
    port_replacements: Vec<(u16, u16)>,
    servers: Vec<Child>,
}

impl Shell {
    fn new(ports: &[u16]) -> Shell {
        // Bind all listeners at the same time, so that the OS hands out no port twice.
        let listeners: Vec<TcpListener> =
            ports.iter().map(|_| TcpListener::bind("127.0.0.1:0").unwrap()).collect();
        let free_ports = listeners.iter().map(|it| it.local_addr().unwrap().port());
        let port_replacements = ports.iter().copied().zip(free_ports).collect();
        Shell { dir: TempDir::new().unwrap(), port_replacements, servers: Vec::new() }
    }

    fn command(&self, line: &str) -> Command {
        let mut line = line
            .replace("cargo run --bin kvstore-server --", r#""$SERVER""#)
            .replace("cargo run --bin kvstore-client --", r#""$CLIENT""#);
        if let Some(arguments) = line.strip_prefix("kv ") {
            line = format!(r#""$CLIENT" {arguments}"#);
        }
        for (original, replacement) in &self.port_replacements {
            line = line.replace(&original.to_string(), &replacement.to_string());
        }
        let mut command = Command::new("sh");
        command.args(["-c", &format!("exec {line}")]).current_dir(&self.dir);
        command.env("SERVER", env!("CARGO_BIN_EXE_kvstore-server"));
        command.env("CLIENT", env!("CARGO_BIN_EXE_kvstore-client"));
        command.env("KV_CONF_DIR", concat!(env!("CARGO_MANIFEST_DIR"), "/.."));
        command
    }

    fn start_server(&mut self, line: &str) {
        let mut command = self.command(line);
        command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null());
        self.servers.push(command.spawn().unwrap());
    }

    /// Repeats a command until it succeeds and its output contains `expected`.
    fn retry_until_output(&self, line: &str, expected: &str) {
        let deadline = Instant::now() + Duration::from_secs(60);
        loop {
            let Output { status, stdout, stderr } = self.command(line).output().unwrap();
            let (out, err) = (String::from_utf8_lossy(&stdout), String::from_utf8_lossy(&stderr));
            if status.success() && out.contains(expected) {
                return;
            }
            assert!(Instant::now() < deadline, "{line}: {status}\n{out}\n{err}");
            std::thread::sleep(Duration::from_millis(100));
        }
    }
}

impl Drop for Shell {
    fn drop(&mut self) {
        for server in &mut self.servers {
            let _ = server.kill();
            let _ = server.wait();
        }
    }
}

#[test]
fn three_servers_with_two_ports_each() {
    let mut shell = Shell::new(&[7001, 7002, 7003, 8081, 8082, 8083]);
    shell.start_server("cargo run --bin kvstore-server -- --node-id node1 --bind-address 127.0.0.1:7001 --http-port 8081 --bootstrap");
    shell.retry_until_output("curl -sf http://127.0.0.1:8081/health", r#""id":"node1""#);
    shell.start_server("cargo run --bin kvstore-server -- --node-id node2 --bind-address 127.0.0.1:7002 --http-port 8082 --peers 127.0.0.1:7001");
    shell.start_server("cargo run --bin kvstore-server -- --node-id node3 --bind-address 127.0.0.1:7003 --http-port 8083 --peers 127.0.0.1:7001");
    shell.retry_until_output(r#"curl -sf -X POST http://127.0.0.1:8081/api/v1/cluster/nodes -H "Content-Type: application/json" -d '{"node_id": "node2", "address": "127.0.0.1:7002"}'"#, r#""id":"node2""#);
    shell.retry_until_output(r#"curl -sf -X POST http://127.0.0.1:8081/api/v1/cluster/nodes -H "Content-Type: application/json" -d '{"node_id": "node3", "address": "127.0.0.1:7003"}'"#, r#""id":"node3""#);
    shell.retry_until_output(r#"curl -sf -X PUT http://127.0.0.1:8081/api/v1/kv/mykey -H "Content-Type: application/json" -d '{"key":"mykey","value":"SGVsbG8sIFdvcmxkIQ=="}'"#, "mykey");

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
            shell
                .retry_until_output(&format!("cargo run --bin kvstore-client -- {line}"), expected);
        }
    }
}

#[test]
fn a_node_joins_another_one_by_its_address() {
    let mut shell = Shell::new(&[3001, 3002]);
    shell.start_server("kv serve -p 3001");
    shell.retry_until_output("kv put -p 3001 -k foo -v bar", "");
    shell.start_server("kv join-cluster -p 3002 --known-cluster-node 127.0.0.1:3001");
    shell.retry_until_output("kv get -p 3002 -k foo", "bar");
}

#[test]
fn settings_come_from_files() {
    let mut shell = Shell::new(&[8001]);
    shell.start_server(
        "cargo run --bin kvstore-server -- --config-path conf/standalone.json --port 8001",
    );
    shell.retry_until_output("curl -sf http://127.0.0.1:8001/health", r#""id":"standalone""#);
    std::fs::write(shell.dir.path().join("env"), "KV_ID=other\nKV_DATA_DIR=other\n").unwrap();
    shell.retry_until_output("cargo run --bin kvstore-server -- --env-file env --check", "other");
    for n in 1..=3 {
        let line = format!("--config-path conf/cluster_node_{n}.json --check");
        shell.retry_until_output(
            &format!("cargo run --bin kvstore-server -- {line}"),
            &format!("node{n}"),
        );
    }
}
