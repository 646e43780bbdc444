//! Starts and controls local development clusters with `kv dev`.

use std::process::Command;

use serde_json::Value;

use super::budget;
use super::kv::{KvOutput, kv};
use super::print_end_of_log;
use super::sandbox::Sandbox;

/// The directory `kv-dev` in a sandbox. Its clusters are stopped on drop. If the test failed, the
/// end of their log is printed.
pub struct DevDir {
    pub sandbox: Sandbox,
}

impl DevDir {
    pub fn new() -> DevDir {
        DevDir { sandbox: Sandbox::new() }
    }

    /// Runs `kv dev` for this directory.
    pub fn run_dev(&self, args: &[&str]) -> KvOutput {
        let dir = self.sandbox.path("kv-dev");
        kv(&[&["dev"], args, &["--dir", dir.to_str().unwrap()]].concat())
    }

    /// Starts clusters in the background. Returns the ports of all nodes, ordered by node name.
    pub fn up(&self, cluster_count: u16, nodes_per_cluster: u16) -> Vec<u16> {
        budget::reserve((cluster_count * nodes_per_cluster).into());
        let first_port = self.sandbox.reserve_ports(cluster_count * nodes_per_cluster);
        let [clusters_text, nodes_text, first_port_text] =
            [cluster_count, nodes_per_cluster, first_port].map(|number| number.to_string());
        let size_args = ["--clusters", &clusters_text, "-n", &nodes_text];
        let output = self.run_dev(
            &[&["up", "--detach", "--port-base", &first_port_text], &size_args[..]].concat(),
        );
        let ports: Vec<u16> =
            (first_port..first_port + cluster_count * nodes_per_cluster).collect();
        assert_eq!(
            (output.code, output.text().lines().count()),
            (Some(0), ports.len()),
            "{output:?}"
        );
        ports
    }

    /// The contents of `dev.json`, in which `kv dev` records the clusters and their processes.
    pub fn state(&self) -> Value {
        let text = std::fs::read(self.sandbox.path("kv-dev/dev.json")).unwrap();
        serde_json::from_slice(&text).unwrap()
    }

    /// The output of all nodes.
    pub fn log(&self) -> String {
        std::fs::read_to_string(self.sandbox.path("kv-dev/log")).unwrap_or_default()
    }

    /// Sends SIGKILL to a process that `dev.json` lists. `name` is the name of a node, or
    /// `supervisor` for the process that runs the nodes.
    pub fn kill_process(&self, name: &str) {
        let state = self.state();
        let process = state["nodes"].get(name).unwrap_or(&state[name]);
        let pid = process["pid"].as_u64().expect("a process id").to_string();
        assert!(Command::new("kill").args(["-9", &pid]).status().unwrap().success());
    }
}

impl Drop for DevDir {
    fn drop(&mut self) {
        self.run_dev(&["down"]);
        print_end_of_log("kv dev up", || self.log());
    }
}
