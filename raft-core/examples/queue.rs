//! A replicated work queue on three nodes in one process. The leader is stopped while jobs are
//! added and taken, and still each job is handed out exactly once.
//!
//! Sometimes a client cannot know whether its command was applied. So each client numbers its
//! commands, and the state remembers each client's last command number and reply. This makes it
//! safe to repeat a command.
//!
//! `cargo run --example queue`

#![allow(clippy::print_stdout, reason = "an example shows what it does")]

use std::collections::{BTreeMap, VecDeque};
use std::error::Error;
use std::thread;

use raft_core::prelude::*;
use serde::{Deserialize, Serialize};

#[derive(Default, Serialize, Deserialize)]
struct Queue {
    jobs: VecDeque<String>,
    /// For each client: the number of its last command, and the reply to it.
    last_reply_by_client: BTreeMap<String, (u64, Option<String>)>,
}

#[derive(Clone, Serialize, Deserialize)]
struct Command {
    client: String,
    number: u64,
    action: Action,
}

#[derive(Clone, Serialize, Deserialize)]
enum Action {
    Add(String),
    Take,
}

impl TypedState for Queue {
    type Command = Command;
    /// The job that was taken, if any.
    type Reply = Option<String>;

    fn apply(&mut self, command: Command) -> Option<String> {
        let (last_number, reply) = self.last_reply_by_client.entry(command.client).or_default();
        if *last_number < command.number {
            *last_number = command.number;
            *reply = match command.action {
                Action::Add(job) => {
                    self.jobs.push_back(job);
                    None
                }
                Action::Take => self.jobs.pop_front(),
            };
        }
        reply.clone()
    }
}

/// A client sends one command at a time, because the queue remembers only one reply per client. A
/// new client must not reuse an old client's name: its command numbers start at 1 again, so the
/// queue would mistake its first commands for repeats.
struct Client {
    name: &'static str,
    last_number: u64,
    node: Handle<Typed<Queue>>,
}

impl Client {
    fn call(&mut self, action: Action) -> Result<Option<String>, SubmitError> {
        self.last_number += 1;
        let command = Command { client: self.name.to_owned(), number: self.last_number, action };
        loop {
            match self.node.submit(command.clone()).wait() {
                Err(SubmitError::Unknown(why)) => println!("{}: trying again: {why}", self.name),
                result => return result,
            }
        }
    }
}

pub(crate) fn main() -> Result<(), Box<dyn Error>> {
    let (root, network) = (tempfile::tempdir()?, InMemoryNetwork::new());
    let members = ["a:1", "b:1", "c:1"];
    // `open_member` blocks until the other new nodes are up, so each node starts on its own thread.
    let startup_threads = members.map(|address| {
        let (dir, transport) = (root.path().join(&address[..1]), network.bind(address));
        let (options, state) = (MemberOptions::form(members), Typed::new(Queue::default()));
        thread::spawn(move || Node::open_member(dir, options, state, transport))
    });
    let mut nodes = Vec::new();
    for thread in startup_threads {
        nodes.push(thread.join().expect("opening does not panic")?);
    }
    // This read waits until there is a leader. Then sort the leader to the end, so that the clients
    // use the two followers, and `nodes.pop()` below stops the leader.
    nodes[0].read(|_| ()).wait()?;
    nodes.sort_by_key(|node| node.status().is_leader());
    let mut producer = Client { name: "producer", last_number: 0, node: nodes[0].handle() };
    let mut worker = Client { name: "worker", last_number: 0, node: nodes[1].handle() };

    for job in ["resize", "upload", "notify"] {
        producer.call(Action::Add(job.to_owned()))?;
    }
    let mut done = Vec::from_iter(worker.call(Action::Take)?);
    println!("the leader stops");
    drop(nodes.pop());
    producer.call(Action::Add("clean up".to_owned()))?;
    while let Some(job) = worker.call(Action::Take)? {
        done.push(job);
    }
    println!("done: {done:?}");
    assert_eq!(done, ["resize", "upload", "notify", "clean up"]);
    Ok(())
}
