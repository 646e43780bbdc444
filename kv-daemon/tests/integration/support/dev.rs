//! Starts and controls local development clusters with `kv dev`.

use std::process::Command;

use serde_json::Value;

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
    pub fn dev(&self, args: &[&str]) -> KvOutput {
        let dir = self.sandbox.path("kv-dev");
        kv(&[&["dev"], args, &["--dir", dir.to_str().unwrap()]].concat())
    }

    /// Starts clusters in the background. Returns the ports of all nodes, ordered by node name.
    pub fn up(&self, clusters: u16, nodes: u16) -> Vec<u16> {
        let first = self.sandbox.ports(clusters * nodes);
        let [clusters_text, nodes_text, first_text] =
            [clusters, nodes, first].map(|number| number.to_string());
        let size = ["--clusters", &clusters_text, "-n", &nodes_text];
        let up = self.dev(&[&["up", "--detach", "--port-base", &first_text], &size[..]].concat());
        let ports: Vec<u16> = (first..first + clusters * nodes).collect();
        assert_eq!((up.code, up.text().lines().count()), (Some(0), ports.len()), "{up:?}");
        ports
    }

    /// The contents of `dev.json`.
    pub fn state(&self) -> Value {
        let text = std::fs::read(self.sandbox.path("kv-dev/dev.json")).unwrap();
        serde_json::from_slice(&text).unwrap()
    }

    /// The output of all nodes.
    pub fn log(&self) -> String {
        std::fs::read_to_string(self.sandbox.path("kv-dev/log")).unwrap_or_default()
    }

    /// Kills a node, or the `supervisor`, by its process id in `dev.json`.
    pub fn kill_9(&self, name: &str) {
        let state = self.state();
        let process = state["nodes"].get(name).unwrap_or(&state[name]);
        let pid = process["pid"].as_u64().expect("a process id").to_string();
        assert!(Command::new("kill").args(["-9", &pid]).status().unwrap().success());
    }
}

impl Drop for DevDir {
    fn drop(&mut self) {
        self.dev(&["down"]);
        print_end_of_log("kv dev up", || self.log());
    }
}
