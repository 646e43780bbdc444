//! The commands that concern the store as a whole, from level 2 on. They are encoded apart from
//! [`LogCommand`].
//!
//! | bytes | field |
//! |---|---|
//! | 1 | the kind of command: 13 |
//! | 1 | the action: 1 pause, 2 resume |
//! | LEB128 | for resume: the index of the pause |

use bytes::Bytes;
use raft_core::state_machine::Malformed;
use raft_core::types::Index;

use super::{LogCommand, Store};
use crate::reader::{Reader, put_varint};

/// The level that these commands need.
pub const CONTROL_LEVEL: u32 = 2;

pub(super) const CONTROL_TAG: u8 = 13;

/// A command for the whole store. Its reply is an empty transaction, which has succeeded if the
/// command took effect.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Control {
    /// Hold keys, leases and slots still, for a [backup of several clusters](crate::backup::set).
    /// No effect during another pause.
    Pause,
    /// End the pause that the entry with this index has begun.
    Resume(Index),
}

impl Control {
    /// Encodes the command for the log.
    pub fn encode(self) -> Bytes {
        let mut out = vec![CONTROL_TAG];
        match self {
            Control::Pause => out.push(1),
            Control::Resume(paused_at) => {
                out.push(2);
                put_varint(&mut out, paused_at.0);
            }
        }
        out.into()
    }

    /// Decodes a command; `None` if it is of another kind.
    pub fn decode(bytes: &Bytes) -> Option<Result<Control, Malformed>> {
        (bytes.first() == Some(&CONTROL_TAG)).then(|| {
            let mut reader = Reader::new("command for the store", bytes);
            reader.u8("kind")?;
            let control = match reader.u8("action")? {
                1 => Control::Pause,
                2 => Control::Resume(Index(reader.varint("index")?)),
                action => return Err(reader.malformed(format_args!("action {action} is unknown"))),
            };
            reader.finish().map(|()| control)
        })
    }
}

impl Store {
    /// The index of the [`Control::Pause`] that is in force.
    pub fn paused_at(&self) -> Option<Index> {
        self.paused_at
    }

    /// Returns whether the command of the entry at `index` took effect.
    pub(super) fn apply_control(&mut self, index: Index, control: Control) -> bool {
        match control {
            _ if self.level < CONTROL_LEVEL => false,
            Control::Pause => *self.paused_at.get_or_insert(index) == index,
            Control::Resume(paused_at) => self.paused_at.take_if(|it| *it == paused_at).is_some(),
        }
    }

    /// Whether a command has to be proposed again after the pause.
    pub(super) fn holds_back(&self, command: &LogCommand) -> bool {
        self.paused_at.is_some()
            && match command {
                LogCommand::Transaction(command, _) => !command.only_reads(),
                LogCommand::Compact(_) | LogCommand::ForgetAnswers(_) | LogCommand::Checkpoint => {
                    false
                }
                _ => true,
            }
    }
}
