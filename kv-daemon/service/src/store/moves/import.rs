//! The destination cluster's side of a move, called an import. A move transfers slots (groups of
//! keys) between clusters. The destination adds the pieces (chunks of data) that the source cluster
//! sends. After the last piece, the import is "ready". At the end the destination either starts to
//! serve the slots, or discards their keys.

use std::fmt;
use std::sync::Arc;

use carp::moves::{CancelReason, Import, MoveId};
use carp::{Slot, SlotState};
use raft_core::buffer;
use raft_core::types::Index;
use serde::{Deserialize, Serialize};

use super::Moves;
use super::piece::{
    Cursor, Ending, MOVED_COUNTER_MAX, MovedLease, MovedRecord, Piece, digest_of, is_valid_lease,
};
use crate::store::record::Key;
use crate::store::{Store, codec};

/// The state of the import in progress. The imported keys themselves are in the store's map.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct OpenImport {
    progress: ImportProgress,
    /// The XOR of the digests (checksums) of all keys imported so far.
    digest: u64,
    /// The arriving leases. They are granted only when this cluster starts to serve the slots, so
    /// that they begin with their full time to live.
    leases: Vec<MovedLease>,
}

/// The progress of an import.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ImportProgress {
    /// Where the next piece begins.
    pub next: Cursor,
    /// Whether the source had nothing more to send when it read the last piece.
    pub is_up_to_date: bool,
}

/// Totals over all imports of a cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ImportTotals {
    /// The number of moves that were completed.
    pub completed: u64,
    /// The number of moves that failed.
    pub failed: u64,
    /// The number of keys in all pieces. A key that was sent twice counts twice.
    pub keys: u64,
    /// The size of all pieces.
    pub bytes: u64,
    /// If the last move to end was a failure: that move, and why it failed.
    pub problem: Option<(MoveId, ImportProblem)>,
}

/// Why an import was given up. The slots stay with the source, and the move is tried again.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ImportProblem {
    /// The source has cancelled the move.
    Cancelled(CancelReason),
    /// The destination has reached its quota, or its limit for leases or for the answers that it
    /// keeps for retries.
    NoRoom,
    /// A value is larger than the destination allows.
    TooLarge,
    /// The destination has another lease with the id of a lease that would move.
    LeaseExists(u64),
    /// A piece is invalid, or the digest shows that the keys differ from those of the source.
    Corrupt,
}

impl fmt::Display for ImportProblem {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            ImportProblem::Cancelled(reason) => write!(f, "the source cancelled it: {reason}"),
            ImportProblem::NoRoom => {
                write!(f, "the destination has no room; raise its --quota, or lower its weight")
            }
            ImportProblem::TooLarge => {
                write!(f, "a value is too large for the destination; raise its --max-value-size")
            }
            ImportProblem::LeaseExists(id) => {
                write!(f, "both clusters have a lease with id {id}; revoke one, or let it expire")
            }
            ImportProblem::Corrupt => write!(f, "the copy differs from the data of the source"),
        }
    }
}

impl OpenImport {
    pub fn is_valid(&self) -> bool {
        self.leases.iter().all(is_valid_lease)
    }
}

impl Moves {
    /// Whether a lease with this id is about to arrive.
    pub fn is_lease_arriving(&self, id: u64) -> bool {
        self.staged.iter().flat_map(|staged| &staged.leases).any(|(lease, _)| lease.id == id)
    }
}

impl Store {
    /// The progress of the open import.
    pub fn import_progress(&self) -> ImportProgress {
        self.moves.staged.as_ref().map(|staged| staged.progress.clone()).unwrap_or_default()
    }

    /// What this cluster has imported so far.
    pub fn import_totals(&self) -> &ImportTotals {
        &self.moves.totals
    }

    /// Returns whether the import was begun.
    pub(super) fn begin_import(&mut self, id: MoveId, slots: Vec<Slot>) -> bool {
        self.change_ownership(None, |ownership| ownership.begin_import(id, slots))
    }

    /// Adds the next piece of the open import. Any other piece is ignored, and the result is false.
    /// If the piece cannot be added, the import is discarded. That is safe without asking the
    /// source, because the source releases the slots only after the last piece was added.
    pub(super) fn stage(&mut self, id: &MoveId, bytes: &[u8], index: Index) -> bool {
        let Some(ownership) = self.ownership.clone() else { return false };
        if ownership.import().is_none_or(|import| import.id != *id || import.is_ready()) {
            return false;
        }
        let is_moving = |key: &Key| ownership.state_of_key(key.as_bytes()) == SlotState::Importing;
        let piece = codec::decode::<Piece>(bytes).ok().filter(|piece| piece.is_valid(is_moving));
        let Some(piece) = piece else { return self.discard(id, ImportProblem::Corrupt) };
        if piece.from != self.import_progress().next {
            return false;
        }
        let totals = Arc::make_mut(&mut self.moves.totals);
        totals.keys = totals.keys.saturating_add(piece.records.len() as u64);
        totals.bytes = totals.bytes.saturating_add(bytes.len() as u64);
        match self.add_piece(piece, index) {
            Ok(()) => true,
            Err(problem) => self.discard(id, problem),
        }
    }

    fn add_piece(&mut self, piece: Piece, index: Index) -> Result<(), ImportProblem> {
        let Piece { next, revision, records, answers, is_up_to_date, ending, .. } = piece;
        if self.leases.are_full() || !self.answers.has_room_for_imports() {
            return Err(ImportProblem::NoRoom);
        }
        self.moves.source_revision = self.moves.source_revision.max(revision);
        let mut digest = self.moves.staged.as_ref().map_or(0, |staged| staged.digest);
        for (key, record) in records {
            // After the first pass over all keys, a record may replace an earlier copy. Remove that
            // copy first.
            if next.is_past_first_pass() {
                digest ^= self.digest_of_key(key.as_bytes());
                self.remove_hidden(key.as_bytes());
            }
            digest ^= record.map_or(0, |record| self.insert_hidden(key, record));
        }
        for (retry_key, answered) in answers {
            self.answers.keep_imported(retry_key, answered, index);
        }
        let leases = ending.map(|ending| self.check_ending(ending, digest)).transpose()?;
        let (progress, leases) =
            (ImportProgress { next, is_up_to_date }, leases.unwrap_or_default());
        self.moves.staged = Some(Arc::new(OpenImport { progress, digest, leases }));
        Ok(())
    }

    /// Adds a key that this cluster does not serve yet, and returns its digest. If the key has its
    /// own time to live, the countdown restarts now, so the key never expires early.
    fn insert_hidden(&mut self, key: Key, record: MovedRecord) -> u64 {
        let MovedRecord { mut stored, ttl_ms } = record;
        let digest = digest_of(key.as_bytes(), &stored, ttl_ms);
        stored.value = buffer::from_vec(stored.value.into());
        self.leases.detach(key.as_bytes());
        if let Some(ttl_ms) = ttl_ms {
            self.leases.grant_private(key.as_bytes(), ttl_ms);
        }
        let key_length = key.as_bytes().len();
        self.bytes += (key_length + stored.value.len()) as u64;
        // Only an invalid piece replaces a key. The digest check after the last piece then fails.
        if let Some(replaced) = self.map.insert(key, stored) {
            self.bytes -= (key_length + replaced.value.len()) as u64;
        }
        digest
    }

    /// Checks the `Ending` of the last piece, and makes the import ready. Returns the leases that
    /// move.
    fn check_ending(
        &mut self,
        ending: Ending,
        digest: u64,
    ) -> Result<Vec<MovedLease>, ImportProblem> {
        let mut ids = ending.leases.iter().map(|(lease, _)| lease.id);
        if let Some(id) = ids.find(|id| self.leases.number_of(*id).is_some()) {
            return Err(ImportProblem::LeaseExists(id));
        }
        let is_complete = ending.digest == digest
            && self.change_ownership(None, |ownership| ownership.complete_import(ending.slots));
        if is_complete { Ok(ending.leases) } else { Err(ImportProblem::Corrupt) }
    }

    /// Starts to serve the imported slots, and grants their leases. Returns false if the command
    /// was repeated or came too late.
    pub(super) fn activate(&mut self, id: &MoveId, released_at: u64) -> bool {
        let staged = self.moves.staged.clone();
        let released_at = Some(released_at.min(MOVED_COUNTER_MAX));
        if !self.change_ownership(released_at, |ownership| ownership.activate(id)) {
            return false;
        }
        for (lease, keys) in staged.iter().flat_map(|staged| &staged.leases) {
            let existing_number = self.leases.number_of(lease.id);
            let number = existing_number.unwrap_or_else(|| self.leases.grant(lease.clone()));
            for key in keys {
                self.leases.detach(key.as_bytes());
                self.leases.attach(key.as_bytes(), number);
            }
        }
        let totals = Arc::make_mut(&mut self.moves.totals);
        (totals.completed, totals.problem) = (totals.completed.saturating_add(1), None);
        true
    }

    /// Gives up the import. Returns whether it was discarded.
    pub(super) fn discard(&mut self, id: &MoveId, problem: ImportProblem) -> bool {
        // Never discard a ready import unless the source has cancelled the move: the source may
        // already have released the slots. The leader that proposed the discard may not have known
        // that the import was ready.
        let import = self.ownership.as_ref().and_then(|ownership| ownership.import());
        if import.is_some_and(Import::is_ready) && !matches!(problem, ImportProblem::Cancelled(_)) {
            return false;
        }
        let changed = self.change_ownership(None, |ownership| ownership.discard(id));
        if changed {
            let totals = Arc::make_mut(&mut self.moves.totals);
            totals.failed = totals.failed.saturating_add(1);
            totals.problem = Some((id.clone(), problem));
        }
        changed
    }
}
