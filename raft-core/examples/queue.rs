//! A replicated work queue on three nodes in one process. The leader is stopped while jobs are
//! added and taken, and still each job is handed out exactly once.
//!
//! Sometimes a node cannot know whether its command was applied. So each command has an id, with
//! which it is safe to repeat.
//!
//! `cargo run --example queue`

#![allow(clippy::print_stdout, reason = "an example shows what it does")]

use std::collections::VecDeque;
use std::error::Error;
use std::thread;

use raft_core::prelude::*;
use serde::{Deserialize, Serialize};

#[derive(Default, Serialize, Deserialize)]
struct Queue(VecDeque<String>);

#[derive(Serialize, Deserialize)]
enum Command {
    Add(String),
    Take,
}

impl TypedState for Queue {
    type Command = Command;
    /// The job that was taken, if any.
    type Reply = Option<String>;
    const SESSIONS: Option<Sessions<Option<String>>> = Some(Sessions::from_level(0));

    fn apply(&mut self, command: Command) -> Option<String> {
        match command {
            Command::Add(job) => self.0.push_back(job),
            Command::Take => return self.0.pop_front(),
        }
        None
    }
}

/// Without a deadline, the node repeats the command until it has the reply.
fn call(node: &Handle<Typed<Queue>>, command: Command) -> Result<Option<String>, OnceError> {
    node.submit_once_with_deadline(None, &CommandId::random(), command).wait()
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
    let (producer, worker) = (nodes[0].handle(), nodes[1].handle());

    for job in ["resize", "upload", "notify"] {
        call(&producer, Command::Add(job.to_owned()))?;
    }
    let mut done = Vec::from_iter(call(&worker, Command::Take)?);
    println!("the leader stops");
    drop(nodes.pop());
    call(&producer, Command::Add("clean up".to_owned()))?;
    while let Some(job) = call(&worker, Command::Take)? {
        done.push(job);
    }
    println!("done: {done:?}");
    assert_eq!(done, ["resize", "upload", "notify", "clean up"]);
    Ok(())
}
