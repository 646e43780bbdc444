//! Tests of `TypedState`, a state machine whose state and commands are serde types: its snapshots,
//! and what happens to commands and states that cannot be decoded.

use std::sync::Arc;

use raft_core::node::{NodeFailure, RecoverError, StoppedNode};
use raft_core::prelude::*;
use raft_core::state_machine::PIECE_BYTES_MAX;
use raft_core::storage::disk::FileDisk;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

/// A state that stores all applied commands in a list.
#[derive(Serialize, Deserialize)]
struct List<C>(Vec<C>);

impl<C: Serialize + DeserializeOwned + Send + 'static> TypedState for List<C> {
    type Command = C;
    type Reply = usize;

    fn apply(&mut self, command: C) -> usize {
        self.0.push(command);
        self.0.len()
    }
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
enum Command {
    Text(String),
    /// This variant always encodes, but decodes only if `number` is `Some`.
    WithSkippedField {
        #[serde(skip_serializing_if = "Option::is_none")]
        number: Option<u8>,
    },
}

/// [`Command`] in an older version of the program.
#[derive(Serialize, Deserialize)]
enum OldCommand {
    Text(String),
}

fn empty<C: Serialize + DeserializeOwned + Send + 'static>() -> Typed<List<C>> {
    Typed::new(List(Vec::new()))
}

#[test]
fn a_state_of_several_pieces_is_restored_from_its_snapshot_and_the_log() {
    let dir = tempfile::tempdir().unwrap();
    let commands = [Command::Text("x".repeat(2 * PIECE_BYTES_MAX)), Command::Text("after".into())];
    let node = Node::open(dir.path(), empty()).unwrap();
    assert_eq!(node.submit(commands[0].clone()).wait(), Ok(1));
    node.snapshot_now().wait().unwrap();
    assert_eq!(node.submit(commands[1].clone()).wait(), Ok(2));
    node.stop().unwrap();
    let node = Node::open(dir.path(), empty::<Command>()).unwrap();
    assert!(node.read(|list| list.0.clone()).wait().unwrap() == commands);
}

#[test]
fn commands_that_no_member_could_decode_change_nothing() {
    let dir = tempfile::tempdir().unwrap();
    let node = Node::open(dir.path(), empty()).unwrap();
    let refused = node.submit(Command::WithSkippedField { number: None }).wait();
    assert!(matches!(refused, Err(SubmitError::Invalid(_))), "{refused:?}");
    assert!(matches!(node.submit_bytes("not typed").wait(), Ok(Err(_))));
    assert_eq!(node.submit(Command::Text("typed".into())).wait(), Ok(1));
}

#[test]
fn an_older_program_fails_at_a_newer_command_instead_of_skipping_it() {
    let dir = tempfile::tempdir().unwrap();
    let node = Node::open(dir.path(), empty::<OldCommand>()).unwrap();
    let newer =
        Typed::<List<Command>>::encode(&Command::WithSkippedField { number: Some(1) }).unwrap();
    assert!(matches!(node.submit_bytes(newer).wait(), Err(SubmitError::Unknown(_))));
    assert_eq!(node.read(|list| list.0.len()).wait(), Err(ReadRefusal::Stopped));
    assert!(matches!(node.stop(), Err(NodeFailure::State(_))));
    let node = Node::open(dir.path(), empty::<Command>()).unwrap();
    assert_eq!(node.read(|list| list.0.len()).wait(), Ok(1));
}

/// Regression: recovery used to succeed, dropping the newer command and all commands after it.
#[test]
fn an_older_program_does_not_recover_a_directory_with_a_newer_command() {
    let dir = tempfile::tempdir().unwrap();
    let node = Node::open(dir.path(), empty()).unwrap();
    node.submit(Command::WithSkippedField { number: Some(1) }).wait().unwrap();
    node.stop().unwrap();
    let stopped = StoppedNode::open(Arc::new(FileDisk::open(dir.path()).unwrap())).unwrap();
    assert!(stopped.restore(&mut empty::<Command>()).is_ok());
    assert!(matches!(stopped.restore(&mut empty::<OldCommand>()), Err(RecoverError::Restore(_))));
}

#[test]
fn a_node_does_not_start_with_a_state_that_cannot_be_decoded() {
    let dir = tempfile::tempdir().unwrap();
    let opened =
        Node::open(dir.path(), Typed::new(List(vec![Command::WithSkippedField { number: None }])));
    assert!(matches!(opened, Err(OpenError::Failed(NodeFailure::State(_)))));
}

/// A state whose snapshot cannot be decoded once a command has been applied, because serde then
/// skips the first field. That field says whether a command has been applied.
#[derive(Default, Serialize, Deserialize)]
struct Unloadable(#[serde(skip_serializing_if = "Clone::clone")] bool, u8);

impl TypedState for Unloadable {
    type Command = ();
    type Reply = ();

    fn apply(&mut self, (): ()) {
        self.0 = true;
    }
}

#[test]
fn a_snapshot_that_could_not_be_loaded_does_not_replace_the_log() {
    let dir = tempfile::tempdir().unwrap();
    let node = Node::open(dir.path(), Typed::<Unloadable>::default()).unwrap();
    node.submit(()).wait().unwrap();
    assert!(node.snapshot_now().wait().is_err());
    assert!(matches!(node.stop(), Err(NodeFailure::State(_))));
    let node = Node::open(dir.path(), Typed::<Unloadable>::default()).unwrap();
    assert_eq!(node.read(|state| state.0).wait(), Ok(true));
}
