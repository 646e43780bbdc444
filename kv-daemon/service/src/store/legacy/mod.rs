//! Reads what release ac9c422 stored, in place: its commands, its shard maps and its snapshots.
//!
//! The commands are applied by the rules of that release, so every key keeps its revisions:
//!
//! - An empty store was at revision 0, and a shard map did not change the revision.
//! - There was no history. A replica that replays these commands therefore keeps none, and equals
//!   a replica that restores a snapshot. The empty history starts at the revision that ac9c422
//!   counted, which tells its revision 0 from its revision 1.
//! - Only slots without keys changed their owner; see `map`.
//!
//! Two states of a shard map do not fit into today's [`carp::Ownership`]. While one of them lasts,
//! the store has an `OldMap`, and writes its snapshots in the old format.
//!
//! **Slots are arriving.** The next entries of the log usually end that state. If the log ends
//! first, only ac9c422 can finish the change, and the node must not start.
//!
//! **No key was ever written.** Release 21019b6f opens such a log, takes the map for invalid, and
//! accepts writes for all slots. These writes must stay. So here too the map is not in force, and
//! the first command of today discards it. A node that finds no such command in its log holds
//! requests back until it has [put the map into the log again](Store::legacy_map_command).

mod command;
mod map;
mod snapshot;

use std::sync::Arc;

use bytes::Bytes;
use carp::{MapRefused, ShardMap, ShardMapError};
use kv_api::transaction::Command;
use raft_core::state_machine::Malformed;

use self::command::{ADOPT_TAG, OldCommand, TRANSACTION_TAG};
use super::command::Reply;
use super::history::History;
use super::level::LEVEL_MAX;
use super::moves::Moves;
use super::ownership::{Access, SET_MAP_TAG, SetMap, WrongCluster, check_ownership};
use super::snapshot::SnapshotDecoder;
use super::{LogCommand, Store};
use crate::legacy_map::is_map;

pub(crate) use self::map::OldMap;
pub(super) use self::snapshot::{Decoder, FORMAT_VERSION, encode_snapshot};

/// Whether a command has a format that only ac9c422 wrote.
#[inline]
pub fn is_command(bytes: &Bytes) -> bool {
    match bytes.first() {
        Some(&(TRANSACTION_TAG | ADOPT_TAG)) => true,
        Some(&SET_MAP_TAG) => SetMap::decode(bytes).is_ok_and(|it| is_map(&it.map_json)),
        _ => false,
    }
}

/// Whether a snapshot that begins with this piece has the format of ac9c422.
pub fn is_snapshot(first_piece: &[u8]) -> bool {
    first_piece.first() == Some(&FORMAT_VERSION)
}

/// Describes a command of ac9c422 for people; `None` for other commands.
pub fn describe(bytes: &Bytes) -> Option<String> {
    is_command(bytes).then(|| match OldCommand::decode(bytes) {
        Ok(OldCommand::Transaction(command)) => format!("ac9c422: {command:?}"),
        Ok(command) => format!("ac9c422: {command:?}"),
        Err(why) => format!("ac9c422: refused, because it is not a valid command: {why}"),
    })
}

/// What became of the shard map of ac9c422 by the end of a log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MapState {
    /// There is no such map, or it is in force.
    Settled,
    /// This many slots wait for their former owners.
    SlotsArriving(usize),
    /// The map comes into force when [`Store::legacy_map_command`] is committed.
    Unconfirmed,
    /// Release 21019b6f has gone on without the map.
    Dropped,
}

impl MapState {
    /// Examines a data directory, given the pieces of its snapshot and the commands that follow.
    /// Reads only one piece unless there is a shard map of ac9c422.
    pub fn of(
        pieces: impl Iterator<Item = Bytes>,
        commands: &[&Bytes],
    ) -> Result<MapState, Malformed> {
        let old_count = commands.iter().take_while(|it| is_command(it)).count();
        let (old_commands, later_commands) = commands.split_at(old_count);
        let mut pieces = pieces.peekable();
        if !pieces.peek().is_some_and(|first| snapshot::may_have_old_map(first))
            && old_commands.iter().all(|it| it[0] == TRANSACTION_TAG)
        {
            return Ok(MapState::Settled);
        }
        let mut store = Store::default();
        if pieces.peek().is_some() {
            let mut decoder = SnapshotDecoder::up_to_level(LEVEL_MAX);
            pieces.try_for_each(|piece| decoder.read_piece(&piece))?;
            store = decoder.finish()?;
        }
        for command in old_commands {
            store.apply_legacy(command)?;
        }
        // A checkpoint does not change the store, so it does not discard a map either.
        let checkpoint = LogCommand::encode_checkpoint();
        let later: Vec<&Bytes> =
            later_commands.iter().copied().filter(|it| **it != checkpoint).collect();
        let sets_map = |command: &&Bytes| command.first() == Some(&SET_MAP_TAG);
        Ok(match store.legacy_slots_arriving() {
            _ if store.old_map.is_none() => MapState::Settled,
            count @ 1.. if later.is_empty() || store.ownership.is_some() => {
                MapState::SlotsArriving(count)
            }
            // A single command that confirms the map may not be committed.
            _ if later.len() <= 1 && later.iter().all(sets_map) => MapState::Unconfirmed,
            _ if later.iter().any(sets_map) => MapState::Settled,
            _ => MapState::Dropped,
        })
    }
}

impl Store {
    /// Applies a command for which [`is_command`] holds. Fails if ac9c422 was started again after a
    /// later release had written: it skipped those writes, so the log has two different histories.
    pub(super) fn apply_legacy(&mut self, bytes: &Bytes) -> Result<Reply, Malformed> {
        if !self.has_only_legacy_state() {
            if bytes.first() == Some(&SET_MAP_TAG) {
                // The answer of 21019b6f.
                let error = ShardMapError::MissingField("slot_owners");
                return Ok(Reply::MapRefused(Box::new(MapRefused::Invalid(error))));
            }
            return Err(Malformed::new(
                "an older program (release ac9c422) wrote this entry after a newer one had \
                 written to the log, and did not see those writes: go back to a copy of the data \
                 directory; kv debug log shows the writes of both",
            ));
        }
        let reply = match OldCommand::decode(bytes) {
            Ok(OldCommand::Transaction(command)) => {
                self.apply_old_transaction(command, bytes.len())
            }
            Ok(OldCommand::SetMap(command)) => self
                .set_old_map(&command)
                .unwrap_or_else(|refused| Reply::MapRefused(Box::new(refused))),
            Ok(OldCommand::Adopt(reports)) => Reply::ImportStep {
                changed: self.old_map.as_mut().is_some_and(|it| Arc::make_mut(it).adopt(&reports)),
            },
            // Every replica of ac9c422 refused such a command, and went on.
            Err(malformed) => Reply::Malformed(malformed),
        };
        self.publish_old_map();
        Ok(reply)
    }

    /// How many slots ac9c422 had given to this cluster that their former owners had not released.
    pub fn legacy_slots_arriving(&self) -> usize {
        self.old_map.as_ref().map_or(0, |map| map.arriving.len())
    }

    /// The command that puts a shard map of ac9c422 in force, if one is waiting for that.
    pub fn legacy_map_command(&self) -> Option<Bytes> {
        let ownership = &self.old_map.as_ref().filter(|it| it.arriving.is_empty())?.ownership;
        let map_json = ownership.shard_map().to_json().into();
        Some(SetMap { cluster: ownership.cluster().clone(), map_json }.encode())
    }

    /// How many keys this cluster would drop if it took `map` from another cluster.
    ///
    /// In that release a cluster refused a map that gave its keys away, while the other clusters
    /// might use it. Today such a map means that the keys have moved. They cannot have moved if
    /// this cluster is still a member and has never released a slot. That holds at every level, since a
    /// cluster rises without the others.
    ///
    /// Only for a store that ac9c422 has written: any other may be an old copy of its directory.
    pub fn legacy_keys_lost_under(&self, map: &ShardMap) -> usize {
        let Some(ownership) = &self.ownership else { return 0 };
        let cluster = ownership.cluster();
        if map.member(cluster).is_none() || self.moves.boundaries.last_move_revision() != 0 {
            return 0;
        }
        let keys = self.map.keys().map(|key| key.as_bytes());
        keys.filter(|key| ownership.serves(key) && map.route(key).member.id != *cluster).count()
    }

    fn has_only_legacy_state(&self) -> bool {
        self.level == 0
            && self.history.len() == 0
            && self.revision == self.old_revision().max(1)
            && !self.leases.were_ever_granted()
            && self.saved_answers.oldest_index().is_none()
            && self.moves == Moves::default()
    }

    /// The revision as ac9c422 counted it.
    fn old_revision(&self) -> u64 {
        self.history.oldest_revision()
    }

    fn set_old_revision(&mut self, revision: u64) {
        self.revision = revision.max(1);
        self.history = History::starting_at(revision);
    }

    fn apply_old_transaction(&mut self, command: Command, length: usize) -> Reply {
        let old_map = self.old_map.as_deref();
        if let Some(ownership) = old_map.map(|it| &it.ownership).or(self.ownership.as_ref()) {
            let keys = command::keys_of(&command);
            if let Err(wrong_cluster) = check_ownership(ownership, &keys, Access::Write) {
                return Reply::WrongCluster(wrong_cluster);
            }
            if old_map.is_some_and(|map| keys.iter().any(|key| map.is_arriving(key))) {
                return Reply::WrongCluster(WrongCluster::Elsewhere);
            }
        }
        self.revision = self.old_revision();
        let reply = self.execute(command, length, super::files::Prepared::NOTHING);
        self.set_old_revision(self.revision);
        reply
    }

    /// Puts `old_map` in force once a key has been written, and forgets it when `ownership` says
    /// all that it says.
    fn publish_old_map(&mut self) {
        let Some(old_map) = &self.old_map else { return };
        if self.old_revision() != 0 || self.ownership.is_some() {
            self.ownership = Some(Arc::clone(&old_map.ownership));
            self.old_map.take_if(|it| it.arriving.is_empty());
        }
    }
}
