//! A cluster with certificates and nothing else let everybody on the network read and write all keys.

use std::process::Command;

use kv_benchmark::hosts::Hosts;

use crate::support::daemon::{Daemon, Setup};
use crate::support::host_cluster::{PORT, create_hosts};
use crate::support::kv::{KvOutput, kv, kv_output};
use crate::support::paths::kv_program;
use crate::support::process::{Exit, Process};
use crate::support::sandbox::Sandbox;
use crate::support::wait_until;

/// The hosts before it each have a node.
const OUTSIDE: usize = 2;

struct Network {
    hosts: Hosts,
    sandbox: Sandbox,
}

impl Network {
    fn start_node(&self, i: usize, more_flags: &[&str]) -> Daemon {
        let certs = self.sandbox.path("certs").display().to_string();
        let mut setup = Setup::new(self.sandbox.root(), &format!("node{i}"), PORT);
        setup.peers = (0..OUTSIDE).map(|i| self.address(i)).collect();
        setup.flags = vec![
            "--host=0.0.0.0".to_owned(),
            format!("--advertise={}", self.address(i)),
            format!("--tls-cert={certs}/node.pem"),
            format!("--tls-key={certs}/node-key.pem"),
            format!("--peer-cert={certs}/node.pem"),
            format!("--peer-key={certs}/node-key.pem"),
            format!("--peer-ca={certs}/ca.pem"),
        ];
        setup.flags.extend(more_flags.iter().map(|it| it.to_string()));
        setup.start_with_wrapper(self.hosts.command_on(i))
    }

    fn address(&self, i: usize) -> String {
        format!("{}:{PORT}", self.hosts.address(i))
    }

    fn kv_command(&self, from: usize, node: usize, line: &str) -> Command {
        let mut command = self.hosts.command_on(from);
        command.arg(kv_program()).args(["--timeout", "100s"]).args(line.split(' '));
        command.env("KV_SERVER", format!("https://{}", self.address(node)));
        command.env("KV_CA", self.sandbox.path("certs/ca.pem"));
        command
    }

    fn kv(&self, from: usize, node: usize, line: &str) -> KvOutput {
        kv_output(self.kv_command(from, node, line).output().unwrap())
    }

    /// The status and the body. The headers claim in vain that a node sends the request, from its own machine.
    fn curl(&self, from: usize, method: &str, path: &str) -> (String, String) {
        let mut curl = self.hosts.command_on(from);
        curl.args([
            "curl",
            "-sk",
            "--noproxy",
            "*",
            "-m",
            "100",
            "-w",
            "%{stderr}%{http_code}",
            "-X",
            method,
        ]);
        for header in ["Host: localhost", "X-Forwarded-For: 127.0.0.1", "Kv-Forwarded: 1"] {
            curl.args(["-H", header]);
        }
        let output = curl.arg(format!("https://{}{path}", self.address(0))).output().unwrap();
        [output.stderr, output.stdout].map(|it| String::from_utf8_lossy(&it).into_owned()).into()
    }
}

#[test]
fn without_rights_a_node_serves_keys_only_to_its_own_machine() {
    let Some(hosts) = create_hosts(OUTSIDE + 1) else { return };
    let network = Network { hosts, sandbox: Sandbox::new() };
    let certs = network.sandbox.path("certs").display().to_string();
    let names = [0, 1].map(|i| network.hosts.address(i));
    assert_eq!(kv(&["dev", "certs", &certs, &names[0], &names[1]]).code, Some(0));
    let mut nodes = [0, 1].map(|i| network.start_node(i, &[]));
    wait_until("the nodes serve", || nodes.iter().all(|it| it.stdout().contains("try: curl")));
    let assert_closed = |line: &str| {
        for (from, node) in [(OUTSIDE, 0), (OUTSIDE, 1), (1, 0)] {
            let output = network.kv(from, node, line);
            assert!(
                output.code == Some(7) && output.stderr.contains("kv auth enable"),
                "{line}: {output:?}"
            );
        }
    };

    // One of the two forwards this.
    for i in [0, 1] {
        assert_eq!(network.kv(i, i, "put color blue").code, Some(0));
    }
    for line in
        ["get color", "--protocol grpc get color", "put color red", "watch color", "auth enable"]
    {
        assert_closed(line);
    }
    wait_until("the log names a refusal", || nodes[0].stderr().contains("turned a client at"));
    assert_eq!(network.kv(OUTSIDE, 0, "cluster-status").code, Some(0));
    for path in ["/livez", "/readyz", "/version", "/health", "/cluster/status", "/metrics"] {
        assert_eq!(network.curl(OUTSIDE, "GET", path).0, "200", "{path}");
    }
    for (method, path) in [
        ("GET", "/kv/color?stale"),
        ("GET", "/api/v1/kv"),
        ("GET", "/backup"),
        ("GET", "/events"),
        ("GET", "/config"),
        ("GET", "/carp"),
        ("GET", "/health?cluster=b"),
        ("DELETE", "/cluster/nodes/node1"),
        ("POST", "/v3/kv/range"),
        ("POST", "/v3/watch"),
        ("POST", "/v3/auth/authenticate"),
    ] {
        let (status, body) = network.curl(OUTSIDE, method, path);
        assert!(status == "403" && body.contains("kv auth enable"), "{path}: {status} {body}");
    }

    // Whoever is in by a token is out again when rights are turned off.
    let enabled = network.kv(1, 1, "auth enable");
    let as_root = |line: &str| format!("--token {} {line}", enabled.text().trim());
    assert_eq!(network.kv(OUTSIDE, 0, &as_root("get color")).text().trim(), "blue");
    let mut watch =
        Process::start("kv", &mut network.kv_command(OUTSIDE, 0, &as_root("watch color --from 1")));
    watch.wait_for_log_text("blue");
    assert_eq!(network.kv(OUTSIDE, 0, &as_root("auth disable")).code, Some(0));
    assert_eq!(network.kv(0, 0, "put color secret").code, Some(0));
    assert_eq!(watch.wait(), Exit::Code(7));
    assert!(!watch.log().contains("secret"), "{}", watch.log());
    assert_closed(&as_root("get color"));

    nodes[0].kill();
    nodes[0] = network.start_node(0, &["--insecure"]);
    wait_until("the node is open", || network.curl(OUTSIDE, "GET", "/kv/color").1 == "secret");
    wait_until("the node reports that it alone is open", || {
        network.curl(OUTSIDE, "GET", "/health").1.contains("--insecure (only here)")
    });
}
