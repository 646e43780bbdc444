//! The destination cluster's side of a move, called an import. A move transfers slots (groups of
//! keys) between clusters. The destination adds the pieces that the source cluster
//! sends. After the last piece, the import is "ready". At the end the destination either starts to
//! serve the slots, or discards their keys.

use std::sync::Arc;

use carp::moves::{Import, MoveId};
use carp::{Slot, SlotState};
use raft_core::internal::buffer;
use raft_core::types::Index;
use serde::{Deserialize, Serialize};

use super::Moves;
use super::piece::{MOVED_COUNTER_MAX, MovedLease, MovedRecord, Piece, Trailer, is_valid_lease};
use crate::reference::Reference;
use crate::reference::length_of;
use crate::shard_messages::{Cursor, ImportError, ImportTotals};
use crate::store::files::Files;
use crate::store::files::Prepared;
use crate::store::record::Key;
use crate::store::{Store, codec};

/// The state of the import in progress. The imported keys themselves are in `Store::map`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct OpenImport {
    progress: ImportProgress,
    /// The XOR of the digests (checksums) of all keys imported so far.
    digest: u64,
    /// The leases that move with the keys. They are granted only when this cluster starts to serve
    /// the slots, so that they begin with their full time to live.
    leases: Vec<MovedLease>,
}

/// The progress of an import.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ImportProgress {
    /// Where the next piece begins.
    pub next: Cursor,
    /// Whether the source had nothing more to send when it read the most recent piece.
    pub is_up_to_date: bool,
}

impl OpenImport {
    pub fn is_valid(&self) -> bool {
        self.leases.iter().all(is_valid_lease)
    }
}

impl Moves {
    /// Whether a lease with this id is about to arrive.
    pub fn is_lease_arriving(&self, id: u64) -> bool {
        self.open_import.iter().flat_map(|import| &import.leases).any(|(lease, _)| lease.id == id)
    }
}

impl Store {
    /// How far the current import has got; the default value if there is no import.
    pub fn import_progress(&self) -> ImportProgress {
        self.moves.open_import.as_ref().map(|import| import.progress.clone()).unwrap_or_default()
    }

    /// What this cluster has imported so far.
    pub fn import_totals(&self) -> &ImportTotals {
        &self.moves.import_totals
    }

    /// Begins to import these slots. Returns false if the import cannot begin.
    pub(super) fn begin_import(&mut self, id: MoveId, slots: Vec<Slot>) -> bool {
        self.change_ownership(None, |ownership| ownership.begin_import(id, slots))
    }

    /// Adds a piece to the import in progress. Ignores the piece and returns false if the piece
    /// belongs to another move, or is not the next one in order.
    ///
    /// If the piece is invalid or cannot be added, discards the whole import. No keys are lost: the
    /// source keeps the slots at least until this cluster has added the last piece.
    pub(super) fn import_piece(
        &mut self,
        id: &MoveId,
        bytes: &[u8],
        log_index: Index,
        prepared: &Prepared,
    ) -> bool {
        let Some(ownership) = self.ownership.clone() else { return false };
        if ownership.import().is_none_or(|import| import.id != *id || import.is_ready()) {
            return false;
        }
        let is_importing =
            |key: &Key| ownership.state_of_key(key.as_bytes()) == SlotState::Importing;
        let piece = codec::decode::<Piece>(bytes).ok().filter(|piece| piece.is_valid(is_importing));
        let Some(mut piece) = piece else { return self.discard_import(id, ImportError::Corrupt) };
        if piece.answers.iter_mut().any(|(_, answer)| answer.has_references()) {
            return self.discard_import(id, ImportError::Corrupt);
        }
        piece.insert_references(&prepared.references);
        let staged_bytes: usize =
            prepared.references.iter().flatten().map(|it| length_of(it)).sum();
        if piece.start != self.import_progress().next {
            return false;
        }
        let totals = Arc::make_mut(&mut self.moves.import_totals);
        totals.keys = totals.keys.saturating_add(piece.records.len() as u64);
        totals.bytes = totals.bytes.saturating_add((bytes.len() + staged_bytes) as u64);
        match self.add_piece(piece, log_index) {
            Ok(()) => true,
            Err(error) => self.discard_import(id, error),
        }
    }

    fn add_piece(&mut self, piece: Piece, log_index: Index) -> Result<(), ImportError> {
        let Piece { next, revision, records, answers, is_up_to_date, trailer, .. } = piece;
        if self.leases.are_full() || !self.saved_answers.has_room_for_imports() {
            return Err(ImportError::NoRoom);
        }
        self.moves.source_revision_max = self.moves.source_revision_max.max(revision);
        let mut digest = self.moves.open_import.as_ref().map_or(0, |import| import.digest);
        for (key, record) in records {
            // The source first sends all keys, and then resends the keys that have changed. A
            // resent key may already be here, so remove the old copy from the store and from the
            // digest (a second XOR undoes the first). `record` is `None` for a deleted key.
            if next.is_past_initial_copy() {
                digest ^= self.digest_of_key(key.as_bytes());
                self.remove_hidden_key(key.as_bytes());
            }
            digest ^= record.map_or(0, |record| self.insert_hidden_key(key, record));
        }
        for (idempotency_key, saved_answer) in answers {
            self.saved_answers.save_imported(idempotency_key, saved_answer, log_index);
        }
        let leases = trailer.map(|trailer| self.make_import_ready(trailer, digest)).transpose()?;
        let (progress, leases) =
            (ImportProgress { next, is_up_to_date }, leases.unwrap_or_default());
        self.moves.open_import = Some(Arc::new(OpenImport { progress, digest, leases }));
        Ok(())
    }

    /// Adds a hidden key (one that this cluster does not serve yet), and returns its digest. If the
    /// key has its own time to live, the countdown restarts now, so the key never expires early.
    fn insert_hidden_key(&mut self, key: Key, record: MovedRecord) -> u64 {
        let MovedRecord { mut stored, ttl_ms } = record;
        if !stored.is_reference() && self.layout().is_some_and(|it| it.is_filed(stored.value.len()))
        {
            stored.value = buffer::from_vec(stored.value.into());
        }
        let stored = Files::store(self.files.as_ref(), stored);
        let digest = self.digest_of(key.as_bytes(), &stored, ttl_ms);
        self.detach(key.as_bytes());
        if let Some(ttl_ms) = ttl_ms {
            self.grant_ttl(key.as_bytes(), ttl_ms);
        }
        self.count_in(key.as_bytes(), &stored);
        // `add_piece` has removed any earlier copy, so the key can exist only if the piece is
        // invalid. The digest check after the last piece then fails.
        if let Some(replaced) = self.map.insert(key.clone(), stored) {
            self.count_out(key.as_bytes(), &replaced);
        }
        digest
    }

    /// Checks the `Trailer` (the extra data in the last piece), and makes the import ready. Returns
    /// the leases that move.
    fn make_import_ready(
        &mut self,
        trailer: Trailer,
        digest: u64,
    ) -> Result<Vec<MovedLease>, ImportError> {
        let mut lease_ids = trailer.leases.iter().map(|(lease, _)| lease.id);
        if let Some(id) = lease_ids.find(|id| self.leases.number_of(*id).is_some()) {
            return Err(ImportError::LeaseExists(id));
        }
        let is_complete = trailer.digest == digest
            && self.change_ownership(None, |ownership| ownership.complete_import(trailer.slots));
        if is_complete { Ok(trailer.leases) } else { Err(ImportError::Corrupt) }
    }

    /// Starts to serve the imported slots, and grants their leases. `release_revision` is the
    /// source's revision when it gave up the slots. Returns false if the command was repeated or
    /// came too late.
    pub(super) fn activate_import(&mut self, id: &MoveId, release_revision: u64) -> bool {
        let open_import = self.moves.open_import.clone();
        let release_revision = Some(release_revision.min(MOVED_COUNTER_MAX));
        if !self.change_ownership(release_revision, |ownership| ownership.activate_import(id)) {
            return false;
        }
        open_import.inspect(|it| self.grant_moved_leases(it));
        let totals = Arc::make_mut(&mut self.moves.import_totals);
        (totals.completed, totals.last_failure) = (totals.completed.saturating_add(1), None);
        true
    }

    /// Call this once the slots of the import are served.
    pub(super) fn grant_moved_leases(&mut self, import: &OpenImport) {
        for (lease, keys) in &import.leases {
            let existing_number = self.leases.number_of(lease.id);
            let lease_number = existing_number.unwrap_or_else(|| self.leases.grant(lease.clone()));
            self.forget_departure(lease.id);
            for key in keys {
                self.detach(key.as_bytes());
                self.leases.attach(key.as_bytes(), lease_number);
            }
        }
    }

    /// Gives up the import. Returns whether it was discarded.
    pub(super) fn discard_import(&mut self, id: &MoveId, error: ImportError) -> bool {
        // Once the import is ready, the source may give up the slots at any time. Discarding the
        // import could then lose the only copy of the keys. So discard a ready import only if the
        // source has cancelled the move. The check has to be made here, because the import may have
        // become ready after the leader proposed the discard.
        let import = self.ownership.as_ref().and_then(|ownership| ownership.import());
        if import.is_some_and(Import::is_ready) && !matches!(error, ImportError::Cancelled(_)) {
            return false;
        }
        let was_discarded = self.change_ownership(None, |ownership| ownership.discard_import(id));
        if was_discarded {
            let totals = Arc::make_mut(&mut self.moves.import_totals);
            totals.failed = totals.failed.saturating_add(1);
            totals.last_failure = Some((id.clone(), error));
        }
        was_discarded
    }
}
