//! Waits for entries in the list of a node's problems.

use serde_json::Value;

use super::cluster::Cluster;
use super::daemon::Daemon;
use super::http::Request;
use super::{poll, wait_until};

impl Daemon {
    /// Waits until the list has this code with this text in its message.
    pub fn wait_problem(&self, code: &str, text: &str) -> Value {
        let fits =
            |it: &&Value| it["code"] == code && it["message"].as_str().unwrap().contains(text);
        let found = poll(|| self.health()?["problems"].as_array()?.iter().find(fits).cloned());
        let found = found.unwrap_or_else(|| panic!("no {code} with {text:?}: {:?}", self.health()));
        assert_ne!(found["advice"], "");
        found
    }

    pub fn wait_no_problem(&self, code: &str) {
        wait_until(&format!("{code} has ended"), || {
            let problems = self.health().and_then(|it| it["problems"].as_array().cloned());
            problems.is_some_and(|it| it.iter().all(|it| it["code"] != code))
        });
    }
}

impl Cluster {
    pub fn take_snapshot(&self, i: usize) {
        let snapshot = Request::post("/cluster/snapshot", b"");
        wait_until("a snapshot is taken", || self.call(i, &snapshot).status == 200);
    }
}
