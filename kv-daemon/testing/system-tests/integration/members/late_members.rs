//! A node answers the leader late, and meanwhile an operator changes the place that is reserved for
//! it. What counts is the place at the moment when the node is added.

use std::io;
use std::net::{Shutdown, TcpListener, TcpStream};
use std::thread;

use serde_json::{Value, json};

use crate::support::cluster::Cluster;
use crate::support::etcd::post_json;
use crate::support::fake_server::{FakeServer, Reaction};
use crate::support::http::Request;
use crate::support::{wait_for, wait_until};

/// A leader, and a node that it reaches only through the connections that the test lets pass.
struct Stage {
    cluster: Cluster,
    gate: TcpListener,
}

impl Stage {
    fn start(flags_of_node: impl Fn(String) -> String) -> Stage {
        let (mut cluster, gate) =
            (Cluster::start_only_first(2), TcpListener::bind("127.0.0.1:0").unwrap());
        gate.set_nonblocking(true).unwrap();
        let flag = flags_of_node(cluster.node_setup_mut(0).address());
        cluster.node_setup_mut(1).flags =
            vec![flag, format!("--advertise={}", gate.local_addr().unwrap())];
        cluster.spawn_node(1);
        cluster.daemon(1).wait_alive();
        Stage { cluster, gate }
    }

    /// The node does not ask to join, and waits for an invitation.
    fn with_waiting_node() -> Stage {
        Stage::start(|_| "--form-after=10m".to_owned())
    }

    fn urls(&self) -> Value {
        json!([format!("http://{}", self.gate.local_addr().unwrap())])
    }

    /// Calls a method of etcd's API for members. Meanwhile, no new connection reaches the node.
    fn call(&self, method: &str, body: Value) -> Value {
        let (port, path) = (self.cluster.ports()[0], format!("cluster/member/{method}"));
        let call = thread::spawn(move || post_json(port, &path, body));
        wait_until("the call has ended", || self.gate.accept().is_err() && call.is_finished());
        let answer = call.join().unwrap();
        assert!(answer.get("error").is_none(), "{answer}");
        answer
    }

    fn reserve(&self, is_learner: bool) -> Value {
        self.call("add", json!({ "peerURLs": self.urls(), "isLearner": is_learner }))["member"]
            .take()
    }

    fn next_connection(&self) -> TcpStream {
        wait_for("the leader calls the node", || self.gate.accept().ok()).0
    }

    fn pass(&self, caller: TcpStream) {
        let node = TcpStream::connect(("127.0.0.1", self.cluster.ports()[1])).unwrap();
        caller.set_nonblocking(false).unwrap();
        for (from, to) in [(&caller, &node), (&node, &caller)] {
            let (mut from, mut to) = (from.try_clone().unwrap(), to.try_clone().unwrap());
            thread::spawn(move || {
                let _ = io::copy(&mut from, &mut to);
                let _ = to.shutdown(Shutdown::Both);
            });
        }
    }

    /// Lets `held` and all later connections pass, until `is_done`.
    fn open_until(&self, held: TcpStream, what: &str, is_done: impl Fn() -> bool) {
        self.pass(held);
        wait_until(what, || {
            self.gate.incoming().map_while(Result::ok).for_each(|it| self.pass(it));
            is_done()
        });
    }

    fn member(&self) -> Option<Value> {
        self.cluster.members(0).into_iter().find(|it| it["id"] == self.cluster.name(1))
    }

    /// The leader calls `other` only after its round with the held invitation has ended.
    fn assert_not_added(&self, held: TcpStream, other: &FakeServer) {
        let calls = other.requests().len();
        self.open_until(held, "the next round has begun", || calls + 1 < other.requests().len());
        assert_eq!(self.member(), None);
    }

    /// The log shows every membership, also one that the next invitation would correct.
    fn assert_added_as_reader(mut self, held: TcpStream) {
        self.open_until(held, "the node is added", || self.member().is_some());
        let log = wait_for("the leader logs that", || {
            Some(self.cluster.daemon(0).stderr()).filter(|it| it.contains(" learners "))
        });
        assert!(!log.contains("-> voter"), "{log}");
    }
}

fn other_address() -> FakeServer {
    FakeServer::start(|_, _| Reaction::Close)
}

#[test]
fn the_node_at_a_former_address_is_not_added() {
    let (stage, other) = (Stage::with_waiting_node(), other_address());
    let reserved = stage.reserve(false);
    let invitation = stage.next_connection();
    stage.call("update", json!({ "ID": reserved["ID"], "peerURLs": [other.url()] }));
    stage.assert_not_added(invitation, &other);
}

#[test]
fn a_node_that_is_reserved_as_a_learner_while_it_asks_to_join_gets_no_vote() {
    let stage = Stage::start(|leader| format!("--join={leader}"));
    // That call may have waited for long.
    drop(stage.next_connection());
    let call = stage.next_connection();
    stage.reserve(true);
    stage.assert_added_as_reader(call);
}

/// The only voter promotes nobody before a second learner has come.
#[test]
fn a_learner_that_will_vote_is_not_confirmed_as_a_read_replica() {
    let mut cluster = Cluster::start_only_first(2);
    cluster.spawn_node(1);
    wait_until("the node is added", || cluster.members(0).len() == 2);
    let request =
        Request { body: br#"{"voter":false}"#, ..Request::new("PATCH", "/cluster/nodes/node2") };
    let response = cluster.call(0, &request);
    assert!(response.text().contains("cannot become a read replica"), "{response:?}");
}
