//! Saves a state to a file while commands run, and starts a new cluster from that file.
//!
//! `cargo run --example backup`

#![allow(clippy::print_stdout, reason = "an example shows what it does")]

use std::fs::{self, File};

use raft_core::prelude::*;

#[derive(Default, serde::Serialize, serde::Deserialize)]
struct Counter(u64);

impl TypedState for Counter {
    type Command = u64;
    type Reply = ();

    fn apply(&mut self, amount: u64) {
        self.0 = self.0.saturating_add(amount);
    }
}

pub(crate) fn main() -> Result<(), Box<dyn std::error::Error>> {
    let dir = tempfile::tempdir()?;
    let path = |name| dir.path().join(name);
    let node = Node::open(path("old"), Typed::new(Counter::default()))?;
    node.submit(1000).wait()?;
    let handle = node.handle();
    let writer = std::thread::spawn(move || while handle.submit(1).wait().is_ok() {});

    // The state between two commands, with all that were acknowledged before.
    let bytes = node.read(|counter| counter.save()).wait()??;
    // A crash leaves either the previous backup or this one.
    fs::write(path("backup.tmp"), bytes)?;
    File::open(path("backup.tmp"))?.sync_all()?;
    fs::rename(path("backup.tmp"), path("backup"))?;
    File::open(dir.path())?.sync_all()?;
    node.stop()?;
    writer.join().expect("the writer does not panic");

    let saved = Counter::load(&fs::read(path("backup"))?)?;
    Node::restore(path("new"), None, Typed::new(saved))?;
    let node = Node::open(path("new"), Typed::new(Counter::default()))?;
    let count = node.read(|counter| counter.0).wait()?;
    assert!(1000 <= count);
    println!("restored: {count}");
    Ok(node.stop()?)
}
