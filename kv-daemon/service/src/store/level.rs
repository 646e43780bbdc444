//! The level of the store: which formats it writes, and by which rules it applies commands
//! (`raft_core::level`). Code that depends on a level reads [`Store::level`], never [`LEVEL_MAX`]:
//! replicas agree on the first, and not on the second.
//!
//! | level | what it adds |
//! |---|---|
//! | 0 | the behaviour of release 21019b6f |
//! | 1 | snapshots have format 6, which holds the level |
//!
//! The command that raises the level is the byte 12, followed by the level in LEB128.

use bytes::Bytes;
use raft_core::state_machine::Malformed;

use super::Store;
use crate::reader::{Reader, put_varint};

/// The highest level that this program supports.
pub const LEVEL_MAX: u32 = 1;

pub(super) const RAISE_TAG: u8 = 12;

/// Encodes the command that raises the store to `level`.
pub fn encode_raise(level: u32) -> Bytes {
    let mut out = vec![RAISE_TAG];
    put_varint(&mut out, level.into());
    out.into()
}

/// The level that a command raises the store to; `None` for a command of another kind.
pub fn decode_raise(bytes: &Bytes) -> Option<Result<u32, Malformed>> {
    (bytes.first() == Some(&RAISE_TAG)).then(|| {
        let mut reader = Reader::new("command to raise the level", bytes);
        reader.u8("kind")?;
        let level = reader.varint("level")?;
        let level = u32::try_from(level).map_err(|_| reader.malformed("level too high"))?;
        reader.finish().map(|()| level)
    })
}

/// Refuses a level that a program does not support.
pub(super) fn check_supported(level: u32, level_max: u32) -> Result<u32, Malformed> {
    if level <= level_max {
        return Ok(level);
    }
    Err(Malformed::new(format!(
        "it needs level {level}, and this program supports levels up to {level_max}"
    )))
}

impl Store {
    /// The level of the store.
    pub fn level(&self) -> u32 {
        self.level
    }

    pub(super) fn raise_level(&mut self, level: u32) {
        self.old_map = None;
        self.level = self.level.max(level);
    }
}
