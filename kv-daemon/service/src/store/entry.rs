//! Every kind of log entry. An entry is decoded here, once, and whoever looks at entries matches
//! [`Entry`] without a wildcard. So a new kind does not compile until each of them has handled it.

use bytes::Bytes;
use raft_core::state_machine::Malformed;

use super::control::{CONTROL_LEVEL, CONTROL_TAG, Control};
use super::files::{FILES_LEVEL, FILES_TAG, FileCommand};
use super::fingerprint::{COMPARE_LEVEL, COMPARE_TAG, Compare};
use super::level::{RAISE_TAG, decode_raise};
use super::reservations::{RESERVATIONS_LEVEL, RESERVATIONS_TAG, ReservationCommand};
use super::{LogCommand, legacy};
use crate::rights::spread::RIGHTS_TAG;
use crate::rights::{GUARD_TAG, Principal, RIGHTS_LEVEL, RightsCommand};

/// The command of a log entry.
#[derive(Debug)]
pub enum Entry {
    /// A command of release ac9c422, which only the store can decode.
    Legacy,
    /// One of the commands that need no level. Only these can stand inside another command, so they have a
    /// type and a decoder of their own, and no bytes make the decoder recurse without an end.
    Command(LogCommand),
    /// Raises the level.
    Raise {
        /// The new level.
        level: u32,
        /// Moves the lease ids.
        random_bits: Option<u64>,
    },
    /// Pauses or resumes the store.
    Control(Control),
    /// Concerns values in files.
    File(FileCommand),
    /// Concerns the place of a member.
    Reservation(ReservationCommand),
    /// Compares the replicas.
    Compare(Compare),
    /// Concerns users, roles and tokens.
    Rights(RightsCommand),
    /// Another command, and who has sent it.
    Guarded(Principal, Bytes),
}

type Decoder = fn(&Bytes) -> Option<Result<Entry, Malformed>>;

impl Entry {
    /// Decodes the command of an entry.
    pub fn decode(bytes: &Bytes) -> Result<Entry, Malformed> {
        match bytes.first().and_then(|tag| decoder_of(*tag)).and_then(|decode| decode(bytes)) {
            Some(entry) => entry,
            None if legacy::is_command(bytes) => Ok(Entry::Legacy),
            None => LogCommand::decode(bytes).map(Entry::Command),
        }
    }

    /// The level that a program has to support to apply this entry.
    pub fn level(&self) -> u32 {
        match self {
            Entry::Legacy | Entry::Command(_) => 0,
            Entry::Raise { level, .. } => *level,
            Entry::Control(_) => CONTROL_LEVEL,
            Entry::File(_) => FILES_LEVEL,
            Entry::Reservation(_) => RESERVATIONS_LEVEL,
            Entry::Compare(_) => COMPARE_LEVEL,
            Entry::Rights(command) => command.level(),
            Entry::Guarded(..) => RIGHTS_LEVEL,
        }
    }
}

/// The decoder for a first byte; `None` for those of [`LogCommand`].
pub(super) fn decoder_of(tag: u8) -> Option<Decoder> {
    Some(match tag {
        RAISE_TAG => |bytes| {
            Some(
                decode_raise(bytes)?
                    .map(|(level, random_bits)| Entry::Raise { level, random_bits }),
            )
        },
        CONTROL_TAG => |bytes| Some(Control::decode(bytes)?.map(Entry::Control)),
        FILES_TAG => |bytes| Some(FileCommand::decode(bytes)?.map(Entry::File)),
        RESERVATIONS_TAG => {
            |bytes| Some(ReservationCommand::decode(bytes)?.map(Entry::Reservation))
        }
        COMPARE_TAG => |bytes| Some(Compare::decode(bytes)?.map(Entry::Compare)),
        RIGHTS_TAG => |bytes| Some(RightsCommand::decode(bytes)?.map(Entry::Rights)),
        GUARD_TAG => |bytes| {
            Some(Principal::unguard(bytes)?.and_then(|(who, command)| match command.first() {
                Some(&GUARD_TAG) => Err(Malformed::new("a command has two users")),
                _ => Ok(Entry::Guarded(who, command)),
            }))
        },
        _ => return None,
    })
}
