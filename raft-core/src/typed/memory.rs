//! What a state with [sessions](crate::session) remembers beside the program's data: its time, and the
//! replies to commands with ids. Everything here follows from the log alone.
//!
//! ```text
//! a command    STAMP_PREFIX | bincode of `Stamp` | the typed command, or nothing
//! a snapshot   SNAPSHOT_PREFIX | length: u64 | bincode of `Memory` | what `save` has returned
//! ```

use std::collections::BTreeMap;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::codec::{decode_leading_value, encode_value, user_value};
use crate::session::CommandId;
use crate::state_machine::Malformed;

const STAMP_PREFIX: &[u8] = b"\xffses";
const SNAPSHOT_PREFIX: &[u8] = b"\xffraft sessions 1\xff";

/// How long after its issue a new id is accepted. Like the next two, this is part of `apply`.
const AGE_MS_MAX: u64 = 10 * 60_000;
/// Beyond this size, the oldest ids are forgotten. Age is no reason: an id from a clock that is ahead would
/// grow old by that clock, and then all ids up to its time would be refused.
const BYTES_MAX: usize = 32 << 20;
/// What an id takes beside its name and its reply.
const OVERHEAD_BYTES: usize = 96;

/// What the submitting node adds to a command.
#[derive(Serialize, Deserialize)]
pub struct Stamp {
    /// The level from which its program has sessions.
    pub level: u32,
    /// Its clock, in milliseconds since 1970.
    pub time_ms: u64,
    /// `None` for a command that is not repeated.
    pub id: Option<CommandId>,
}

impl Stamp {
    /// With an empty `command`, the result only moves the time. Programs without sessions skip that.
    pub fn encode(&self, command: &[u8]) -> Bytes {
        [STAMP_PREFIX, &encode_value(self), command].concat().into()
    }

    /// The stamp of an entry, and the rest.
    pub fn decode(entry: &[u8]) -> Option<(Stamp, &[u8])> {
        let bytes = entry.strip_prefix(STAMP_PREFIX)?;
        let (stamp, length) = decode_leading_value(bytes, "a stamp").ok()?;
        Some((stamp, &bytes[length..]))
    }
}

#[derive(Debug, Default, Serialize, Deserialize)]
pub(super) struct Memory {
    pub time_ms: u64,
    /// `None` for a reply that could not be encoded.
    replies: BTreeMap<CommandId, Option<Bytes>>,
    /// The newest id that is forgotten. No id up to here is applied, because it may be a repeat.
    forgotten: Option<CommandId>,
    bytes: usize,
}

/// What is known about an id.
pub(super) enum Recall<'a> {
    New,
    Replied(&'a [u8]),
    TooOld,
}

impl Memory {
    /// The age counts from the stamp. The state's time never goes back, so after one wrong clock it would
    /// make all ids too old.
    pub fn recall(&self, id: &CommandId, stamp: &Stamp) -> Recall<'_> {
        let is_too_old = id.issued_ms < stamp.time_ms.saturating_sub(AGE_MS_MAX);
        match self.replies.get(id) {
            Some(reply) => reply.as_deref().map_or(Recall::TooOld, Recall::Replied),
            None if is_too_old || Some(id) <= self.forgotten.as_ref() => Recall::TooOld,
            None => Recall::New,
        }
    }

    pub fn remember(&mut self, id: CommandId, reply: Option<Bytes>) {
        self.bytes += size_of_entry(&id, &reply);
        self.replies.insert(id, reply);
        while BYTES_MAX < self.bytes
            && let Some((id, reply)) = self.replies.pop_first()
        {
            self.bytes -= size_of_entry(&id, &reply);
            self.forgotten = Some(id);
        }
    }

    /// Puts the memory in front of a saved state.
    pub fn save_with(&self, state: &[u8]) -> Result<Bytes, Malformed> {
        let own = user_value::encode(self)?;
        Ok([SNAPSHOT_PREFIX, &(own.len() as u64).to_le_bytes(), &own, state].concat().into())
    }

    /// The memory in a snapshot, if it has one, and the saved state.
    pub fn load_from(snapshot: &[u8]) -> Result<(Option<Memory>, &[u8]), Malformed> {
        let Some(rest) = snapshot.strip_prefix(SNAPSHOT_PREFIX) else {
            return Ok((None, snapshot));
        };
        let parts = rest.split_first_chunk().and_then(|(length, rest)| {
            rest.split_at_checked(usize::try_from(u64::from_le_bytes(*length)).ok()?)
        });
        let (own, state) = parts.ok_or_else(|| Malformed::new("its sessions end too early"))?;
        Ok((Some(user_value::decode(own)?), state))
    }
}

fn size_of_entry(id: &CommandId, reply: &Option<Bytes>) -> usize {
    OVERHEAD_BYTES + id.name.len() + reply.as_ref().map_or(0, Bytes::len)
}
