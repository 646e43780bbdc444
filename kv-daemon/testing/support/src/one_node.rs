//! A single node in the test process.

use std::sync::mpsc::channel;
use std::time::Duration;

use clap::Parser;
use kv_daemon::config::{Config, Flags};
use kv_daemon::run::Server;
use tempfile::TempDir;
use tokio::runtime::Runtime;

use super::budget;
use super::http::{Connection, Request, Response, send_once};
use super::sharded_clusters::{has_member_ids, shard_map_at};
use super::{wait_for, wait_until};

/// The exit code of a server whose data directory is locked by another server.
const EXIT_CODE_DIR_IN_USE: u8 = 11;

/// A single node in this process. Its data directory is deleted on drop.
pub struct OneNode {
    runtime: Runtime,
    server: Option<Server>,
    flags: String,
    change_config: Box<dyn Fn(&mut Config)>,
    dir: TempDir,
}

impl OneNode {
    /// Starts a node on a free port with these additional flags.
    pub fn start(flags: &str) -> OneNode {
        OneNode::start_with(flags, |_| {})
    }

    /// Like [`OneNode::start`], but `change_config` can change settings that have no flag.
    pub fn start_with(flags: &str, change_config: impl Fn(&mut Config) + 'static) -> OneNode {
        budget::reserve(1);
        let mut node = OneNode {
            runtime: Runtime::new().expect("threads"),
            server: None,
            flags: flags.to_owned(),
            change_config: Box::new(change_config),
            dir: TempDir::new().expect("a folder"),
        };
        node.start_server();
        node
    }

    /// Stops the node cleanly and starts it again with the same data and settings.
    pub fn restart(&mut self) {
        self.stop();
        self.start_server();
    }

    pub fn port(&self) -> u16 {
        self.server.as_ref().expect("the node is running").address().port()
    }

    pub fn connect(&self) -> Connection {
        Connection::to_port(self.port())
    }

    /// Sends one request on a new connection.
    pub fn request(&self, method: &str, target: &str, headers: &[&str], body: &[u8]) -> Response {
        let answer = self.connect().call(&Request { method, target, headers, body });
        answer.unwrap_or_else(|error| panic!("{method} {target}: {error}"))
    }

    pub fn get(&self, target: &str) -> Response {
        self.request("GET", target, &[], b"")
    }

    pub fn put(&self, target: &str, value: &[u8]) -> Response {
        self.request("PUT", target, &[], value)
    }

    /// Waits until the shard map has the ids of its members, which gives it a new epoch. Returns that epoch.
    pub fn wait_for_member_ids(&self) -> u64 {
        let map = || Some(shard_map_at(self.port())).filter(has_member_ids);
        wait_for("the map has the ids of all members", map).epoch().0
    }

    /// Runs `action` while the threads for background work do nothing else, as during a long request.
    pub fn while_background_is_busy(&self, action: impl FnOnce()) {
        let occupy = |_| {
            let ((started, has_started), (release, released)) = (channel(), channel::<()>());
            self.runtime.spawn(async move { started.send(()).map(|()| released.recv()) });
            has_started.recv().expect("the task starts");
            release
        };
        let _releases = Vec::from_iter((0..self.runtime.metrics().num_workers()).map(occupy));
        action();
    }

    fn start_server(&mut self) {
        let dir = self.dir.path().join("node").display().to_string();
        let args = ["kv-daemon", "--port", "0", "--id", "node1", "--data-dir", &dir];
        let args = args.into_iter().chain(self.flags.split_whitespace());
        let mut flags = Flags::parse_from(args);
        // Form a cluster at once, without first waiting to be contacted by an existing one.
        flags.form_after.get_or_insert(Duration::ZERO);
        let mut config = Config::from_flags(flags).expect("good flags");
        (self.change_config)(&mut config);
        // Retry while the directory is locked. `stop` waits only a limited time for the disk, so
        // the previous server's threads may still hold the lock.
        wait_until("the directory is free", || {
            self.server = match self.runtime.block_on(Server::start(config.clone())) {
                Err(exit) if exit.code == EXIT_CODE_DIR_IN_USE => None,
                result => Some(result.unwrap_or_else(|exit| panic!("{exit:?}"))),
            };
            self.server.is_some()
        });
        // A node with short timeouts may close the connection before it has read the request.
        wait_until("the node is ready", || {
            send_once(self.port(), &Request::get("/readyz")).is_ok_and(|it| it.status == 200)
        });
    }

    fn stop(&mut self) {
        if let Some(server) = self.server.take() {
            self.runtime.block_on(server.stop());
        }
    }
}

impl Drop for OneNode {
    fn drop(&mut self) {
        self.stop();
    }
}
