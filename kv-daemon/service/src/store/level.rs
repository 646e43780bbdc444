//! The level of the store: which formats it writes, and by which rules it applies commands
//! (`raft_core::level`). Code that depends on a level reads [`Store::level`], never [`LEVEL_MAX`]:
//! replicas agree on the first, and not on the second.
//!
//! | level | what it adds |
//! |---|---|
//! | 0 | the behaviour of release 21019b6f |
//! | 1 | snapshots have format 6, which holds the level |
//! | 2 | the commands of [`super::control`]; snapshots hold the pause; lease ids begin at a random place |
//! | 3 | the commands of [`super::files`]; snapshots hold references |
//! | 4 | the commands of [`super::reservations`]; snapshots hold them |
//! | 5 | the command of `super::fingerprint`; members share what they have acknowledged |
//! | 6 | segments of the log become packs of values; a lease moves whenever all its keys do |
//! | 7 | the store has an id, and its shard map can pin slots; a cluster remembers every lease that has left it; a transaction counts and pages ranges of any size; users, roles and tokens |
//! | 8 | the user of a shard map or a compaction is checked at its place in the log; snapshots hold who was granted each lease; a compare can tell that a deleted key is unchanged |
//! | 9 | leases and saved answers have owners, and their limits have reserves; voters probe each other, and the lead leaves a slow node; quotas for prefixes; the history knows whether a key had a time to live, and a compare whether it has one |
//! | 10 | the store knows whether it was restored, and the successor of a coordinator skips epochs (`super::lineage`); a time to live counts for the quota of its prefix |
//! | 11 | a key counts less towards a quota; an undo leaves a key alone that has a lease or a time to live; a key that begins or ceases to expire gets a new revision; whoever may write a key may ask whether it has a lease; a token of the file holds only its own leases; no change of the rights locks the administrators out; a cluster remembers former members, and the revision that no watch of a range may pass; a shard map has a term and the ids of its members, and a cluster logs its promises and whether it is the member (`super::place`) |
//!
//! The command that raises the level is the byte 12, followed by the level in LEB128. From level 2
//! on, random bits for the lease ids may follow, also in LEB128.

use bytes::Bytes;
use raft_core::state_machine::Malformed;

use super::Store;
use super::control::CONTROL_LEVEL;
use crate::reader::{Reader, put_varint};

/// The highest level that this program supports.
pub const LEVEL_MAX: u32 = 11;

/// From this level on, segments of the log can become packs.
pub(super) const LINK_LEVEL: u32 = 6;

/// From this level on, a lease moves with keys in any slots, and without a routing key.
pub(super) const LEASE_MOVES_LEVEL: u32 = 6;

/// From this level on, a cluster remembers also those departed leases that had a routing key.
pub(super) const ALL_DEPARTURES_LEVEL: u32 = 7;

/// From this level on, a cluster keeps the id of its store, and the pins of its shard map.
pub(crate) const STORE_ID_LEVEL: u32 = 7;

/// From this level on, the limit of a transaction counts the keys that a read visits, not its range.
pub(super) const QUERY_COST_LEVEL: u32 = 7;

/// From this level on, a shard map or a compaction that names its user needs `root` when it is applied.
pub(super) const ADMINISTRATION_LEVEL: u32 = 8;

/// From this level on, a lease remembers the user that has asked for it.
pub(super) const LEASE_HOLDER_LEVEL: u32 = 8;

/// From this level on, the write of an undo fails if its key was created and deleted again.
pub(super) const UNDO_GUARD_LEVEL: u32 = 8;

/// From this level on, a change records whether its key had a time to live of its own.
pub(super) const TTL_HISTORY_LEVEL: u32 = 9;

/// From this level on, a compare can tell that a key has no time to live of its own.
pub(super) const TTL_GUARD_LEVEL: u32 = 9;

/// From this level on, a restore is a stored fact, and a successor skips epochs.
pub(crate) const LINEAGE_LEVEL: u32 = 10;

/// From this level on, the lease of a key's own time to live counts for the quota of its prefix.
pub(super) const TTL_CHARGE_LEVEL: u32 = 10;

/// From this level on, every replica keeps its keys in little memory, so a key counts less towards a quota.
pub(super) const SMALL_KEYS_LEVEL: u32 = 11;

/// From this level on, an undo neither deletes nor overwrites a key that expires.
pub(super) const UNDO_SPARING_LEVEL: u32 = 11;

/// From this level on, a change of the rights that would lock the administrators out is refused when it is applied.
pub(crate) const LOCKOUT_LEVEL: u32 = 11;

/// From this level on, a key that begins or ceases to expire is written again, so that watches see it.
pub const EXPIRY_EVENT_LEVEL: u32 = 11;

/// From this level on, whoever may write a key may ask whether it has a lease.
pub(crate) const LEASE_QUESTION_LEVEL: u32 = 11;

/// From this level on, a token of the file does not hold the leases of other such tokens.
pub(super) const TOKEN_HOLDER_LEVEL: u32 = 11;

/// From this level on, a cluster records the changes of the members that a watch cannot pass.
pub(crate) const WATCH_GAP_LEVEL: u32 = 11;

/// From this level on, a shard map has the ids of its members, and a cluster has a [`Place`](super::place::Place).
pub const MEMBER_ID_LEVEL: u32 = 11;

pub(super) const RAISE_TAG: u8 = 12;

/// Encodes the command that raises the store to `level`.
pub fn encode_raise(level: u32) -> Bytes {
    let mut out = vec![RAISE_TAG];
    put_varint(&mut out, level.into());
    out.into()
}

/// Like [`encode_raise`]. A store that reaches level 2 by this command also moves its lease ids, so
/// that they differ from those of any cluster that ran at the same address before.
pub fn encode_raise_with_random_bits(level: u32, random_bits: u64) -> Bytes {
    let mut out = encode_raise(level).to_vec();
    if CONTROL_LEVEL <= level {
        put_varint(&mut out, random_bits);
    }
    out.into()
}

/// The level that a command raises the store to, and its random bits; `None` for a command of
/// another kind.
pub fn decode_raise(bytes: &Bytes) -> Option<Result<(u32, Option<u64>), Malformed>> {
    (bytes.first() == Some(&RAISE_TAG)).then(|| {
        let mut reader = Reader::new("command to raise the level", bytes);
        reader.u8("kind")?;
        let level = reader.varint("level")?;
        let level = u32::try_from(level).map_err(|_| reader.malformed("level too high"))?;
        let has_bits = CONTROL_LEVEL <= level && *bytes != encode_raise(level);
        let random_bits = has_bits.then(|| reader.varint("random bits")).transpose()?;
        reader.finish().map(|()| (level, random_bits))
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

    pub(super) fn raise_level(&mut self, level: u32, random_bits: Option<u64>) {
        if let Some(random_bits) = random_bits.filter(|_| self.level < CONTROL_LEVEL) {
            self.leases.move_ids(random_bits);
        }
        self.old_map = None;
        let had_rights = self.knows_rights();
        let seems_restored = self.level < LINEAGE_LEVEL && self.is_restored();
        let charges = (self.key_overhead(), self.ttl_charge());
        self.level = self.level.max(level);
        if charges != (self.key_overhead(), self.ttl_charge()) {
            self.recount_quotas();
        }
        if seems_restored {
            self.mark_restored();
        }
        if !had_rights {
            self.on_rights_level();
        }
    }
}
