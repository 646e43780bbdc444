//! Makes any state keep itself on disk, as one with an `applied_position` does.

use bytes::Bytes;
use raft_core::state_machine::{Malformed, RestoreStep, StateMachine};
use raft_core::types::{Index, LogPosition};

/// The database saves itself, unasked, at each log index that is a multiple of this. A crash loses
/// only the changes after the last save.
pub const FLUSH_INTERVAL_ENTRIES: u64 = 8;

/// What a process leaves of its state. The default is an empty database.
#[derive(Clone, Default)]
pub struct Database {
    pub position: LogPosition,
    pub replies: Replies,
    /// The snapshot of the state at `position`.
    pieces: Vec<Bytes>,
}

/// A digest of all replies after an index.
#[derive(Clone, Copy, Default)]
pub struct Replies {
    pub after: Index,
    pub digest: u64,
}

impl Database {
    /// Leaves the database as it is if the state cannot be saved.
    pub fn store(&mut self, state: &impl StateMachine, position: LogPosition, replies: Replies) {
        let mut source = state.snapshot();
        if let Ok(pieces) = std::iter::from_fn(|| source.try_next_piece().transpose()).collect() {
            *self = Database { position, replies, pieces };
        }
    }

    pub fn load(&self, empty_state: &mut impl StateMachine) -> Result<(), Malformed> {
        if self.position == LogPosition::ORIGIN {
            return Ok(());
        }
        let pieces = self.pieces.iter().cloned().map(RestoreStep::Piece);
        let mut steps = [RestoreStep::Begin].into_iter().chain(pieces).chain([RestoreStep::End]);
        steps.try_for_each(|step| empty_state.restore(step))
    }
}
