//! For the program `sim` and the tests of this workspace. Nothing here is offered to other programs,
//! and any release may change or remove it.

use std::collections::VecDeque;

use bytes::{Buf, Bytes};
use raft_core::state_machine::{Malformed, RestoreStep, SnapshotSource, StateMachine};
use raft_core::types::LogPosition;

use crate::app::OpId;
use crate::app::simple::SimpleApp;
pub use crate::disk::{Crash, CrashEffects, MachineDisk, WrongFile};
pub use crate::observers::report::Report;
pub use crate::observers::transcript::install_library_logger;
use crate::plan::{ClientOp, OpKind};
pub use crate::wrong_files::forge;

#[cfg(feature = "kv")]
pub mod kv {
    pub use crate::kv::*;
}

const RECENT_COMMANDS_MAX: usize = 8;

/// The state of a program that embeds the library: a count of its commands, and the last few.
#[derive(Debug, Default)]
pub struct Journal {
    count: u64,
    recent: VecDeque<Bytes>,
}

impl StateMachine for Journal {
    type Reply = u64;

    fn apply(&mut self, _: LogPosition, command: &Bytes) -> u64 {
        self.recent.truncate(RECENT_COMMANDS_MAX - 1);
        self.recent.push_front(command.slice(..command.len().min(200)));
        self.count += 1;
        self.count
    }

    fn snapshot(&self) -> Box<dyn SnapshotSource> {
        let count = Bytes::copy_from_slice(&self.count.to_be_bytes());
        Box::new(self.recent.clone().into_iter().chain([count]))
    }

    fn restore(&mut self, step: RestoreStep) -> Result<(), Malformed> {
        match step {
            RestoreStep::Begin => self.recent.clear(),
            RestoreStep::Piece(piece) => self.recent.push_back(piece),
            RestoreStep::End => {
                let count = self.recent.pop_back().and_then(|mut it| it.try_get_u64().ok());
                self.count = count.ok_or_else(|| Malformed::new("expected a count"))?;
            }
        }
        Ok(())
    }
}

impl SimpleApp for Journal {
    const USES_SUBMIT: bool = true;
    const USES_LEADERSHIP: bool = true;

    fn command(op: &ClientOp, id: OpId) -> Option<Bytes> {
        let command = || [&id.0.to_be_bytes()[..], &vec![0; op.size as usize]].concat().into();
        (!matches!(op.kind, OpKind::Get | OpKind::GetStale | OpKind::List)).then(command)
    }
}
