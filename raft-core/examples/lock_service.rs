//! A lock service: locks that expire, with fencing tokens.
//!
//! A state machine must not read a clock, so each command carries the current time. A process that
//! holds a lock might be paused, and not notice that the lock has expired in the meantime. So each
//! grant of a lock has a fencing token: a number that is larger than in all earlier grants. The
//! protected resource refuses a token that is smaller than one it has already seen.
//!
//! The example runs on one node. For a cluster, start each node with `Node::open_member`; nothing
//! else changes.
//!
//! `cargo run --example lock_service`

#![allow(clippy::print_stdout, reason = "an example shows what it does")]

use std::collections::BTreeMap;
use std::error::Error;
use std::time::{Duration, SystemTime};

use raft_core::prelude::*;
use serde::{Deserialize, Serialize};

#[derive(Default, Serialize, Deserialize)]
struct Locks {
    /// The latest grant of each lock that has not been released, by lock name.
    held: BTreeMap<String, Grant>,
    last_token: u64,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
struct Grant {
    owner: String,
    token: u64,
    until: SystemTime,
}

/// Repeating a command does no harm, so a client can retry when the outcome is unknown.
#[derive(Serialize, Deserialize)]
enum Command {
    /// Takes the lock if it is free or has expired. If `owner` already holds the lock, extends it.
    Acquire {
        lock: String,
        owner: String,
        now: SystemTime,
        until: SystemTime,
    },
    Release {
        lock: String,
        token: u64,
    },
}

impl TypedState for Locks {
    type Command = Command;
    /// The lock's current grant after the command, if any.
    type Reply = Option<Grant>;

    fn apply(&mut self, command: Command) -> Option<Grant> {
        match command {
            Command::Acquire { lock, owner, now, until } => {
                match self.held.get_mut(&lock).filter(|grant| now < grant.until) {
                    Some(grant) if grant.owner == owner => grant.until = grant.until.max(until),
                    Some(_) => {}
                    None => {
                        self.last_token += 1;
                        self.held
                            .insert(lock.clone(), Grant { owner, token: self.last_token, until });
                    }
                }
                self.held.get(&lock).cloned()
            }
            Command::Release { lock, token } => {
                if self.held.get(&lock).is_some_and(|grant| grant.token == token) {
                    self.held.remove(&lock);
                }
                self.held.get(&lock).cloned()
            }
        }
    }
}

pub(crate) fn main() -> Result<(), Box<dyn Error>> {
    let dir = tempfile::tempdir()?;
    let node = Node::open(dir.path(), Typed::new(Locks::default()))?;
    let (start, minute) = (SystemTime::now(), Duration::from_secs(60));
    // Requests the lock for one minute from `now`. Returns the token if `owner` gets the lock.
    let acquire = |owner: &str, now: SystemTime| {
        let (lock, until) = ("printer".to_owned(), now + minute);
        let pending_reply =
            node.submit(Command::Acquire { lock, owner: owner.to_owned(), now, until });
        let token =
            pending_reply.wait()?.filter(|grant| grant.owner == owner).map(|grant| grant.token);
        println!("{owner} asks for the printer: {token:?}");
        Ok::<_, SubmitError>(token)
    };
    let release =
        |token| node.submit(Command::Release { lock: "printer".to_owned(), token }).wait();

    assert_eq!(acquire("alice", start)?, Some(1));
    assert_eq!(acquire("bob", start)?, None);
    // Alice's lock has expired, so Bob gets it. Her old token cannot release his lock.
    assert_eq!(acquire("bob", start + 2 * minute)?, Some(2));
    assert!(release(1)?.is_some_and(|grant| grant.owner == "bob"));
    assert!(release(2)?.is_none());
    assert_eq!(acquire("alice", start + 2 * minute)?, Some(3));
    Ok(node.stop()?)
}
