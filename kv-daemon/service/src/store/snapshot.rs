//! Writes the store as a snapshot, which the module `decoder` reads. A snapshot is a stream of
//! bytes, handed over in pieces.
//!
//! A piece ends when it is full, even in the middle of a value, so no piece is larger than
//! [`PIECE_BYTES`]. Only the first piece can be slow to produce, because it requires encoding all
//! leases and all answers that are saved for retried writes. The code that stores or sends the
//! pieces adds checksums. The decoder checks lengths, revisions and key order, and refuses an
//! invalid snapshot as a whole.
//!
//! # Bytes
//!
//! A *record* is a key with its value and metadata. The *history* lists the recent *changes* (puts
//! and deletes) of keys.
//!
//! | bytes | field |
//! |---|---|
//! | 1 | version of the format: 5 at level 0, and 6 above |
//! | 4 | the level; only in version 6 |
//! | 8 | the index of the pause that is in force, or 0; only from level 2 on |
//! | 4, n | length and bincode of the layout, the conversion and the staged chunks (`Files`), or 0; only from level 3 on |
//! | 4, n | length and bincode of the reservations for members; only from level 4 on. From level 7 on, followed by the rights, if there are any |
//! | 8 | the id of the store that the cluster belongs to, or 0; only from level 7 on |
//! | 1 | 1 if it was restored, plus 2 if it has to skip epochs with other members, 4 if also without, or 6 if a member may lack its skip; only from level 10 on |
//! | 8, 1 | the term that the cluster has promised; 0 if it may serve, 1 if it waits for its id, and 2 if it is not the member; only from level 11 on |
//! | 8 | revision |
//! | 8 | number of records |
//! | 8 | the oldest revision of the history |
//! | 8 | number of changes in the history |
//! | 4 | length of the ownership, which says which keys this cluster owns (0 without a shard map) |
//! | 4 | length of the leases, answers and moves (0 if there are none) |
//! | n | the `carp::Ownership` as JSON |
//! | n | the leases, the answers for retries, and the moves of slots ([`Extras`]) in bincode; from level 8 on, followed by the holders of leases; from level 9 on, by the byte 0 and the owners of leases and answers, if there are any; from level 6 on, by the ids and keys of departed leases, if there are any; from level 11 on, by the last gap and the former members (`moves::gaps`), if there are any. The owners and the departed leases then precede them even if they are empty |
//! | | the records, in strictly ascending order of their keys |
//! | | the changes, the newest first |
//!
//! | record | field |
//! |---|---|
//! | 8, 8, 8, 8 | create_revision, mod_revision, version, lease |
//! | 4 | value length |
//! | 2, n | key length (1 to 4096), key |
//! | n | value; a [`crate::reference`] if the highest bit of the version is set |
//!
//! | change | field |
//! |---|---|
//! | 8, 4 | its [`EventId`]: revision and number |
//! | 8 | the key's lease after the change; stored because the key can later get another lease without a new change in the history |
//! | | the record of the key before the change; its numeric fields, except the key length, are 0 if the key did not exist |
//!
//! From level 9 on, the two highest bits of a change's key length say whether the key had a time to live of
//! its own: 0 if that is not known, 1 if it had none, and 2 if it had one.
//!
//! In memory, a change has a "before" record and an "after" record. The snapshot stores only the
//! "before" record, so that no value is written twice. The decoder derives the "after" record. For
//! example, if a key was set to A and then to B, the snapshot stores A as the "before" record of
//! the second put, and B as the key's current record. These are the "after" records of the two
//! puts.
//!
//! The decoder cannot derive the "after" record if the key's slot (group of keys) has moved between
//! clusters since the change: the key may have left this store, or changed in another cluster. The
//! encoder then writes a *dummy change* in front of the real change. The dummy has the number
//! 2^32 - 1 and holds the "after" record. The header does not count dummy changes.

mod decoder;
mod rewind;

use std::hash::Hasher;
use std::mem;
use std::ops::Bound;

use bytes::{Buf, BufMut, Bytes};
use kv_api::failure::Reason;
use kv_api::keys::EventId;
use raft_core::state_machine::SnapshotSource;
use raft_core::values::{ValueId, ValueStore};
use serde::Deserialize;
use twox_hash::XxHash64;

use crate::store::answers::AnswerList;
use crate::store::control::CONTROL_LEVEL;
use crate::store::files::FILES_LEVEL;
use crate::store::leases::StoredLeases;
use crate::store::level::{LINEAGE_LEVEL, MEMBER_ID_LEVEL, STORE_ID_LEVEL};
use crate::store::moves::Moves;
use crate::store::record::{Key, StoredRecord};
use crate::store::reservations::RESERVATIONS_LEVEL;
use crate::store::rights::ClusterRights;
use crate::store::{Store, codec};

pub(crate) use self::decoder::{Preamble, SnapshotDecoder, read_record_head};

const VERSION_WITHOUT_LEVEL: u8 = 5;
const VERSION_WITH_LEVEL: u8 = 6;
/// The length of the header after the version and the level.
const HEADER_BYTES: usize = 40;
/// The *head* of a record or a change is its part of fixed size, before the key and the value.
pub(crate) const RECORD_HEAD_BYTES: usize = 38;
pub(super) const CHANGE_HEAD_BYTES: usize = 20 + RECORD_HEAD_BYTES;

/// The `EventId::number` that marks a dummy change. A dummy change holds the "after" record of the
/// change that follows it.
const DUMMY_CHANGE_NUMBER: u32 = u32::MAX;

/// Where `Change::had_ttl` begins in the key length of a change.
const HAD_TTL_SHIFT: u32 = 14;

/// The size of the pieces that the encoder writes; the decoder also accepts larger pieces. Larger
/// pieces keep a CPU busy for longer while clients wait (1 MiB takes 2 ms). Smaller pieces mean
/// more pauses between them.
pub(crate) const PIECE_BYTES: usize = 256 << 10;

/// The parts of the store that are small compared with the records, and so are encoded in one go.
#[derive(Deserialize)]
struct Extras {
    leases: StoredLeases,
    answers: AnswerList,
    moves: Moves,
}

/// Encodes a view (copy-on-write clone) of a store, piece by piece.
pub(crate) struct SnapshotEncoder {
    view: Store,
    /// Whether the preamble (header, ownership and extras) has been encoded.
    has_encoded_preamble: bool,
    /// The key of the last record that has been encoded.
    last_key: Option<Key>,
    /// The last change that has been encoded. Changes are encoded after all records.
    last_change: Option<EventId>,
    /// Whether the "after" record of the next change has already been encoded, as a dummy change.
    has_written_dummy: bool,
    /// The bytes that did not fit into the last piece: the end of the ownership and extras, or the
    /// end of a value.
    overflow: Bytes,
    /// For a backup: where to read the values that are written in the place of references.
    inlined: Option<ValueStore>,
    /// The chunks of such a value that come after `overflow`.
    unread_ids: Bytes,
}

impl SnapshotEncoder {
    pub fn new(view: Store) -> SnapshotEncoder {
        let (last_key, last_change, overflow) = (None, None, Bytes::new());
        SnapshotEncoder {
            view,
            has_encoded_preamble: false,
            last_key,
            last_change,
            has_written_dummy: false,
            overflow,
            inlined: None,
            unread_ids: Bytes::new(),
        }
    }

    /// Encodes a view as if it had neither history nor files.
    pub fn for_backup(view: &Store) -> SnapshotEncoder {
        let mut view = view.for_new_cluster();
        let inlined = view.files.take().map(|files| files.values);
        SnapshotEncoder { inlined, ..SnapshotEncoder::new(view) }
    }

    /// The next piece of a backup. May wait for the disk, and can be called again after an error.
    pub fn read_next_piece(&mut self) -> Result<Option<Bytes>, Reason> {
        if let Some(values) = &self.inlined {
            if !self.has_encoded_preamble {
                self.view.saved_answers = self.view.saved_answers.loaded(values);
            }
            let next_id = ValueId::list(&self.unread_ids).next();
            if let Some(id) = next_id.filter(|_| self.overflow.is_empty()) {
                self.overflow =
                    values.read_once(id).map_err(|_| Reason::DamagedValue { key: None })?;
                self.unread_ids.advance(ValueId::BYTES);
            }
        }
        Ok(self.next_piece())
    }

    /// The key of the record that is being encoded.
    pub fn last_key(&self) -> Option<Bytes> {
        self.last_key.as_ref().map(Key::to_bytes)
    }

    /// The buffer size for a piece: the estimated size of the whole snapshot, but at most
    /// `PIECE_BYTES`. So a small store allocates only a small buffer. `other_bytes` is the size of
    /// everything but the records and the changes.
    fn piece_capacity(&self, other_bytes: u64) -> usize {
        let total = other_bytes
            + self.view.bytes
            + self.view.history.bytes()
            + RECORD_HEAD_BYTES as u64 * self.view.map.len() as u64;
        usize::try_from(total).map_or(PIECE_BYTES, |total| total.min(PIECE_BYTES))
    }

    /// Encodes the header, the ownership and the extras. They may be larger than one piece.
    fn encode_preamble(&self) -> Vec<u8> {
        let store = &self.view;
        // Estimate the size of the preamble from the answers that are saved for retried writes. A
        // typical answer is less than half as large when encoded as it is in memory.
        let estimated_bytes = 1024 + store.answer_count_and_bytes().1 / 2;
        let mut out = Vec::with_capacity(self.piece_capacity(estimated_bytes));
        put_version(&mut out, store);
        let header = out.len()..out.len() + HEADER_BYTES;
        out.resize(header.end, 0);
        put_ownership(&mut out, store);
        let ownership_length = out.len() - header.end;
        put_extras(&mut out, store);
        let extras_length = out.len() - header.end - ownership_length;
        assert!(extras_length <= codec::BYTES_MAX, "the extras take more than 3 GiB");
        put_header(&mut &mut out[header], store, ownership_length, extras_length);
        out
    }
}

impl SnapshotSource for SnapshotEncoder {
    fn value_ids(&self) -> Vec<ValueId> {
        self.view.value_ids()
    }

    fn next_piece(&mut self) -> Option<Bytes> {
        let mut piece = match mem::replace(&mut self.has_encoded_preamble, true) {
            false => self.encode_preamble(),
            true => Vec::new(),
        };
        if PIECE_BYTES < piece.len() {
            self.overflow = piece.into();
            return Some(self.overflow.split_to(PIECE_BYTES));
        }
        if piece.is_empty() {
            piece.reserve_exact(self.piece_capacity(self.overflow.len() as u64));
        }
        self.overflow.advance(append_what_fits(&mut piece, &self.overflow));
        if !self.overflow.is_empty() || !self.unread_ids.is_empty() {
            return Some(Bytes::from(piece));
        }
        if self.last_change.is_none() {
            self.put_records(&mut piece);
        }
        if self.overflow.is_empty() {
            self.put_changes(&mut piece);
        }
        (!piece.is_empty()).then(|| Bytes::from(piece))
    }
}

impl SnapshotEncoder {
    /// Adds as many records as fit.
    fn put_records(&mut self, piece: &mut Vec<u8>) {
        // Let go of what is written, so that the store can change or free it without a copy.
        if let Some(last_key) = &self.last_key {
            self.view.map.remove_first_while(|key, _| key < last_key);
        }
        let from = match &self.last_key {
            Some(key) => Bound::Excluded(key.as_bytes()),
            None => Bound::Unbounded,
        };
        let mut last_key = None;
        for (key, stored) in self.view.map.range(from) {
            if PIECE_BYTES < piece.len() + RECORD_HEAD_BYTES + key.as_bytes().len() {
                break;
            }
            last_key = Some(key);
            if let Some(values) = self.inlined.as_ref().filter(|_| stored.is_reference()) {
                self.unread_ids = put_inlined_record(piece, key, stored, values);
                if self.unread_ids.is_empty() {
                    continue;
                }
                break;
            }
            piece.extend_from_slice(&encode_record_head(key, Some(stored)));
            piece.extend_from_slice(key.as_bytes());
            // Keep a reference to the value (in `overflow`) only if the value does not fit. A new
            // reference is slow, because the reference count is probably not in the CPU cache.
            let copied_bytes = append_what_fits(piece, stored.bytes());
            if copied_bytes < stored.bytes().len() {
                self.overflow = stored.to_bytes().slice(copied_bytes..);
                break;
            }
        }
        if let Some(last_key) = last_key {
            self.last_key = Some(last_key.clone());
        }
    }

    /// Adds as many changes as fit, if all records have been encoded.
    fn put_changes(&mut self, piece: &mut Vec<u8>) {
        let last_record = self.view.map.reverse_range(Bound::Unbounded::<&[u8]>).next();
        if last_record.map(|(key, _)| key) != self.last_key.as_ref() {
            return;
        }
        let mut changes = self.view.history.changes_before(self.last_change).peekable();
        while let Some(&(id, change)) = changes.peek()
            && self.overflow.is_empty()
            && piece.len() + CHANGE_HEAD_BYTES + change.key.as_bytes().len() <= PIECE_BYTES
        {
            // A change that needs a dummy takes two rounds of this loop: the first writes the
            // dummy, and the second writes the change itself.
            self.has_written_dummy = !self.has_written_dummy
                && self.view.has_moved_since(change.key.as_bytes(), id.revision);
            let (number, record) = if self.has_written_dummy {
                (DUMMY_CHANGE_NUMBER, change.after.as_ref())
            } else {
                self.last_change = changes.next().map(|(id, _)| *id);
                (id.number, change.before.as_ref())
            };
            let lease = change.after.as_ref().map_or(0, StoredRecord::lease);
            let mut head = [0; CHANGE_HEAD_BYTES];
            head[..8].copy_from_slice(&id.revision.to_le_bytes());
            head[8..12].copy_from_slice(&number.to_le_bytes());
            head[12..20].copy_from_slice(&lease.to_le_bytes());
            head[20..].copy_from_slice(&encode_record_head(&change.key, record));
            let had_ttl = change.had_ttl.map_or(0, |it| 1 + u8::from(it));
            head[CHANGE_HEAD_BYTES - 1] |= had_ttl << (HAD_TTL_SHIFT - 8);
            piece.extend_from_slice(&head);
            piece.extend_from_slice(change.key.as_bytes());
            let Some(record) = record else { continue };
            let copied_bytes = append_what_fits(piece, record.bytes());
            if copied_bytes < record.bytes().len() {
                self.overflow = record.to_bytes().slice(copied_bytes..);
            }
        }
    }
}

/// Adds a record with its value in the place of its reference, up to the first chunk that does not
/// fit or cannot be read. Returns the ids from that chunk on.
fn put_inlined_record(
    piece: &mut Vec<u8>,
    key: &Key,
    stored: &StoredRecord,
    values: &ValueStore,
) -> Bytes {
    let mut head = encode_record_head(key, Some(stored));
    head[16..24].copy_from_slice(&stored.version().to_le_bytes());
    head[32..36].copy_from_slice(&(stored.value_length() as u32).to_le_bytes());
    piece.extend_from_slice(&head);
    piece.extend_from_slice(key.as_bytes());
    let mut unread_ids = stored.to_bytes();
    for id in ValueId::list(stored.bytes()) {
        let fits = piece.len() + id.length() <= PIECE_BYTES;
        let Some(Ok(chunk)) = fits.then(|| values.read_once(id)) else { break };
        piece.extend_from_slice(&chunk);
        unread_ids.advance(ValueId::BYTES);
    }
    unread_ids
}

fn put_version(
    out: &mut Vec<u8>,
    &Store {
        level,
        paused_at,
        ref files,
        ref reservations,
        ref rights,
        store_id,
        lineage,
        place,
        ..
    }: &Store,
) {
    if level == 0 {
        return out.put_u8(VERSION_WITHOUT_LEVEL);
    }
    out.put_u8(VERSION_WITH_LEVEL);
    out.put_u32_le(level);
    if CONTROL_LEVEL <= level {
        out.put_u64_le(paused_at.map_or(0, |index| index.0));
    }
    if FILES_LEVEL <= level {
        put_with_length(out, |out| files.iter().for_each(|files| files.encode(out)));
    }
    if RESERVATIONS_LEVEL <= level {
        put_with_length(out, |out| {
            codec::encode(reservations, out);
            if *rights != ClusterRights::default() {
                codec::encode(rights, out);
            }
        });
    }
    if STORE_ID_LEVEL <= level {
        out.put_u64_le(store_id.map_or(0, |id| id.0.get()));
    }
    if LINEAGE_LEVEL <= level {
        out.put_u8(lineage.to_byte());
    }
    if MEMBER_ID_LEVEL <= level {
        out.put_u64_le(place.promised.0);
        out.put_u8(place.seat as u8);
    }
}

fn put_with_length(out: &mut Vec<u8>, encode: impl FnOnce(&mut Vec<u8>)) {
    let mut encoded = Vec::new();
    encode(&mut encoded);
    out.put_u32_le(encoded.len() as u32);
    out.put_slice(&encoded);
}

fn put_header(out: &mut impl BufMut, store: &Store, ownership_length: usize, extras_length: usize) {
    out.put_u64_le(store.revision);
    out.put_u64_le(store.key_count());
    out.put_u64_le(store.history.oldest_revision());
    out.put_u64_le(store.history.len() as u64);
    out.put_u32_le(
        u32::try_from(ownership_length).expect("the ownership is at most 32 MiB of JSON"),
    );
    out.put_u32_le(extras_length as u32);
}

/// Appends the leases, answers and moves; nothing if there are none.
fn put_extras(out: &mut Vec<u8>, store: &Store) {
    let Store { leases, saved_answers, moves, .. } = store;
    if saved_answers.oldest_index().is_some()
        || leases.were_ever_granted()
        || *moves != Moves::default()
    {
        // bincode encodes the fields of `Extras` one after the other.
        codec::encode(leases, out);
        saved_answers.encode(out);
        codec::encode(moves, out);
        store.put_holders(out);
        store.put_owners(out);
        store.put_departures(out);
    }
}

/// Appends the ownership of the cluster as JSON; nothing without a shard map.
fn put_ownership(out: &mut Vec<u8>, store: &Store) {
    if let Some(ownership) = store.ownership() {
        out.extend_from_slice(ownership.to_json().as_bytes());
    }
}

/// Encodes a record without its key and value. `stored` is `None` if the key does not exist.
pub(super) fn encode_record_head(
    key: &Key,
    stored: Option<&StoredRecord>,
) -> [u8; RECORD_HEAD_BYTES] {
    let mut head = [0; RECORD_HEAD_BYTES];
    if let Some(stored) = stored {
        let numbers =
            [stored.create_revision, stored.mod_revision, stored.marked_version, stored.lease()];
        head[..32].copy_from_slice(numbers.map(u64::to_le_bytes).as_flattened());
        head[32..36].copy_from_slice(&(stored.bytes().len() as u32).to_le_bytes());
    }
    head[36..].copy_from_slice(&(key.as_bytes().len() as u16).to_le_bytes());
    head
}

/// Copies as much of `value` into the piece as fits. Returns the number of bytes copied.
fn append_what_fits(piece: &mut Vec<u8>, value: &[u8]) -> usize {
    let copied_bytes = value.len().min(PIECE_BYTES - piece.len());
    piece.extend_from_slice(&value[..copied_bytes]);
    copied_bytes
}

/// The XXH64 of the snapshot of a store.
pub(crate) fn digest(store: &Store) -> u64 {
    let mut hasher = XxHash64::with_seed(0);
    let mut encoder = SnapshotEncoder::new(store.clone());
    while let Some(piece) = encoder.next_piece() {
        hasher.write(&piece);
    }
    hasher.finish()
}

/// A digest of a store that covers only the sizes of the history and of the saved answers, not
/// their contents. Everything else is covered in full.
pub(crate) fn partial_digest(store: &Store) -> u64 {
    let Store {
        map,
        revision,
        bytes,
        history,
        leases,
        saved_answers: _,
        ownership: _,
        store_id: _,
        lineage: _,
        place: _,
        moves,
        old_map: _,
        filed: _,
        files: _,
        level: _,
        paused_at: _,
        reservations: _,
        rights: _,
        prefix_usage: _,
    } = store;
    let mut out = Vec::with_capacity(PIECE_BYTES.min(1024 + *bytes as usize + 64 * map.len()));
    let sizes = (store.history_size(), store.answer_count_and_bytes());
    codec::encode(&(revision, history.oldest_revision(), sizes, leases, moves), &mut out);
    store.put_holders(&mut out);
    store.put_owners(&mut out);
    store.put_departures(&mut out);
    put_version(&mut out, store);
    put_ownership(&mut out, store);
    for (key, stored) in map {
        out.extend_from_slice(&encode_record_head(key, Some(stored)));
        out.extend_from_slice(key.as_bytes());
        out.extend_from_slice(stored.bytes());
    }
    XxHash64::oneshot(0, &out)
}
