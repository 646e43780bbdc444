//! The state machine of the simulated nodes: a list of all applied commands with their positions.
//! Its snapshot is the whole list, so tests notice commands that are lost, repeated or out of
//! order.

use bytes::{Buf, BufMut, Bytes, BytesMut};
use raft_core::state_machine::{
    Malformed, RestoreStep, SnapshotSource, SpacePriority, StateMachine,
};
use raft_core::types::{Index, LogPosition, Term};

/// The commands that one node has applied.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct App {
    pub commands: Vec<(LogPosition, Bytes)>,
    /// The commands read so far from the snapshot that is being restored.
    restored_commands: Vec<(LogPosition, Bytes)>,
}

impl App {
    /// A snapshot of the state: one piece (block of bytes) for each command.
    pub fn snapshot_pieces(&self) -> Vec<Bytes> {
        let encode_piece = |(position, command): &(LogPosition, Bytes)| {
            let mut piece = BytesMut::new();
            piece.put_u64(position.index.0);
            piece.put_u64(position.term.0);
            piece.put_slice(command);
            piece.freeze()
        };
        self.commands.iter().map(encode_piece).collect()
    }
}

impl StateMachine for App {
    /// The number of commands applied so far.
    type Reply = usize;

    fn apply(&mut self, at: LogPosition, command: &Bytes) -> usize {
        self.commands.push((at, command.clone()));
        self.commands.len()
    }

    fn snapshot(&self) -> Box<dyn SnapshotSource> {
        Box::new(self.snapshot_pieces().into_iter())
    }

    fn space_priority(&self, command: &Bytes) -> SpacePriority {
        match command.starts_with(b"delete") {
            true => SpacePriority::FreesSpace,
            false => SpacePriority::Ordinary,
        }
    }

    /// Refuses a snapshot that contains the command `bad`, so that tests can make a restore fail.
    fn restore(&mut self, step: RestoreStep) -> Result<(), Malformed> {
        match step {
            RestoreStep::Begin => self.restored_commands.clear(),
            RestoreStep::Piece(mut piece) => {
                let position = LogPosition::new(Index(piece.get_u64()), Term(piece.get_u64()));
                if piece == "bad" {
                    return Err(Malformed::new("a bad piece"));
                }
                self.restored_commands.push((position, piece));
            }
            RestoreStep::End => self.commands = std::mem::take(&mut self.restored_commands),
        }
        Ok(())
    }
}
