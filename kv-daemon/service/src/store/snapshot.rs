//! Writes the store as a snapshot, and builds a store from a snapshot. A snapshot is a stream of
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
//! | bytes | field |
//! |---|---|
//! | 1 | version of the format: 5 |
//! | 8 | revision |
//! | 8 | number of records |
//! | 8 | the oldest revision of the history |
//! | 8 | number of changes in the history |
//! | 4 | length of the ownership (0 without a shard map) |
//! | 4 | length of the leases, answers and moves (0 if there are none) |
//! | n | the `carp::Ownership` as JSON |
//! | n | the leases, the answers for retries, and the moves of slots ([`Extras`]) in bincode |
//! | | the records, in strictly ascending order of their keys |
//! | | the changes, the newest first |
//!
//! | record | field |
//! |---|---|
//! | 8, 8, 8, 8 | create_revision, mod_revision, version, lease |
//! | 4 | value length |
//! | 2, n | key length (1 to 4096), key |
//! | n | value |
//!
//! | change | field |
//! |---|---|
//! | 8, 4 | its [`EventId`]: revision and number |
//! | 8 | the key's lease after the change; needed because switching a key to another lease later adds no change to the history |
//! | | the record of the key before the change; its numeric fields, except the key length, are 0 if the key did not exist |
//!
//! The record after a change is not written: it equals the "before" record of the key's next change
//! or, if there is none, the key's current record. So no value is written twice, and after a
//! restore the history again shares its values with the records. The exception is a key whose slot
//! (group of keys) has moved between clusters since the change. For such a key, the "after" record
//! is written just before the change, as a dummy change whose number is 2^32 - 1. The header does
//! not count dummy changes.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::fmt::Display;
use std::hash::Hasher;
use std::mem;
use std::ops::Bound;
use std::sync::Arc;

use bytes::{Buf, BufMut, Bytes};
use carp::Ownership;
use carp::ownership::OWNERSHIP_BYTES_MAX;
use raft_core::buffer;
use raft_core::state_machine::{Malformed, PIECE_BYTES_MAX, SnapshotSource};
use raft_core::yielding::yield_if_due;
use serde::Deserialize;
use twox_hash::XxHash64;

use crate::request::{EventId, KEY_BYTES_MAX, VALUE_BYTES_MAX};
use crate::store::answers::{Answers, StoredAnswers};
use crate::store::history::{Change, History};
use crate::store::leases::{Leases, StoredLeases};
use crate::store::moves::Moves;
use crate::store::ordered_map::Builder;
use crate::store::record::{COUNTER_MAX, Key, Stored};
use crate::store::{Store, codec};

const VERSION: u8 = 5;
const HEADER_BYTES: usize = 41;
const RECORD_HEAD_BYTES: usize = 38;
const CHANGE_HEAD_BYTES: usize = 20 + RECORD_HEAD_BYTES;

/// The `EventId::number` that marks a dummy change. A dummy change holds the "after" record of the
/// change that follows it.
const DUMMY_CHANGE: u32 = u32::MAX;

/// The size of the pieces that the encoder writes; the decoder also accepts larger pieces. Larger
/// pieces keep a core busy for longer while clients wait (1 MiB takes 2 ms). Smaller pieces mean
/// more pauses between them.
pub(crate) const PIECE_BYTES: usize = 256 << 10;

/// How many bytes the decoder reads before it lets other threads run. Reading them takes about 100
/// us, mostly for allocating memory.
const BYTES_PER_YIELD: usize = 16 << 10;

/// The parts of the store that are small compared with the records, and so are encoded in one go.
#[derive(Deserialize)]
struct Extras {
    leases: StoredLeases,
    answers: StoredAnswers,
    moves: Moves,
}

/// Encodes a view (copy-on-write clone) of a store, piece by piece.
pub(crate) struct SnapshotEncoder {
    view: Store,
    /// Whether the header has been encoded.
    has_begun: bool,
    /// The key of the last record that has been encoded.
    last_key: Option<Key>,
    /// The last change that has been encoded. Changes are encoded after all records.
    last_change: Option<EventId>,
    /// Whether the "after" record of the next change has already been encoded, as a dummy change.
    has_written_dummy: bool,
    /// The bytes that did not fit into the last piece: the end of the ownership and extras, or the
    /// end of a value.
    rest: Bytes,
}

impl SnapshotEncoder {
    pub fn new(view: Store) -> SnapshotEncoder {
        let (last_key, last_change, rest) = (None, None, Bytes::new());
        SnapshotEncoder {
            view,
            has_begun: false,
            last_key,
            last_change,
            has_written_dummy: false,
            rest,
        }
    }

    /// The capacity for a piece: about the size of the whole snapshot if that is less than a full
    /// piece, so that small stores make small buffers. `other_bytes` is the size of everything but
    /// the records and the changes.
    fn piece_capacity(&self, other_bytes: u64) -> usize {
        let total = other_bytes
            + self.view.bytes
            + self.view.history.bytes()
            + RECORD_HEAD_BYTES as u64 * self.view.map.len() as u64;
        usize::try_from(total).map_or(PIECE_BYTES, |total| total.min(PIECE_BYTES))
    }

    /// Encodes the header, the ownership and the extras. They may take more than a piece.
    fn encode_beginning(&self) -> Vec<u8> {
        let store = &self.view;
        // A typical answer is encoded in less than half of the memory that is counted for it.
        let estimate = 1024 + store.answers_size().1 / 2;
        let mut out = Vec::with_capacity(self.piece_capacity(estimate));
        out.resize(HEADER_BYTES, 0);
        put_ownership(&mut out, store);
        let ownership_length = out.len() - HEADER_BYTES;
        put_extras(&mut out, store);
        let extras_length = out.len() - HEADER_BYTES - ownership_length;
        assert!(extras_length <= codec::BYTES_MAX, "the extras take more than 3 GiB");
        put_header(&mut &mut out[..HEADER_BYTES], store, ownership_length, extras_length);
        out
    }
}

impl SnapshotSource for SnapshotEncoder {
    fn next_piece(&mut self) -> Option<Bytes> {
        let mut piece = match mem::replace(&mut self.has_begun, true) {
            false => self.encode_beginning(),
            true => Vec::new(),
        };
        if PIECE_BYTES < piece.len() {
            self.rest = piece.into();
            return Some(self.rest.split_to(PIECE_BYTES));
        }
        if piece.is_empty() {
            piece.reserve_exact(self.piece_capacity(self.rest.len() as u64));
        }
        self.rest.advance(append_what_fits(&mut piece, &self.rest));
        if !self.rest.is_empty() {
            return Some(Bytes::from(piece));
        }
        if self.last_change.is_none() {
            self.put_records(&mut piece);
        }
        if self.rest.is_empty() {
            self.put_changes(&mut piece);
        }
        (!piece.is_empty()).then(|| Bytes::from(piece))
    }
}

impl SnapshotEncoder {
    /// Adds as many records as fit.
    fn put_records(&mut self, piece: &mut Vec<u8>) {
        let from = match &self.last_key {
            Some(key) => Bound::Excluded(key.as_bytes()),
            None => Bound::Unbounded,
        };
        let mut last = None;
        for (key, stored) in self.view.map.range(from) {
            if PIECE_BYTES < piece.len() + RECORD_HEAD_BYTES + key.as_bytes().len() {
                break;
            }
            piece.extend_from_slice(&record_head(key, Some(stored)));
            piece.extend_from_slice(key.as_bytes());
            last = Some(key);
            // Clone the value only if it does not fit: a clone writes to a reference count that is
            // probably not in the CPU cache.
            let copied = append_what_fits(piece, &stored.value);
            if copied < stored.value.len() {
                self.rest = stored.value.slice(copied..);
                break;
            }
        }
        if let Some(last) = last {
            self.last_key = Some(last.clone());
        }
    }

    /// Adds as many changes as fit, if all records have been encoded.
    fn put_changes(&mut self, piece: &mut Vec<u8>) {
        let last_key = self.view.map.range_down(Bound::Unbounded::<&[u8]>).next();
        if last_key.map(|(key, _)| key) != self.last_key.as_ref() {
            return;
        }
        let mut changes = self.view.history.before(self.last_change).peekable();
        while let Some(&(id, change)) = changes.peek()
            && self.rest.is_empty()
            && piece.len() + CHANGE_HEAD_BYTES + change.key.as_bytes().len() <= PIECE_BYTES
        {
            self.has_written_dummy = !self.has_written_dummy
                && self.view.has_moved_since(change.key.as_bytes(), id.revision);
            let (number, record) = if self.has_written_dummy {
                (DUMMY_CHANGE, change.after.as_ref())
            } else {
                self.last_change = changes.next().map(|(id, _)| *id);
                (id.number, change.before.as_ref())
            };
            let lease = change.after.as_ref().map_or(0, |after| after.lease);
            let mut head = [0; CHANGE_HEAD_BYTES];
            head[..8].copy_from_slice(&id.revision.to_le_bytes());
            head[8..12].copy_from_slice(&number.to_le_bytes());
            head[12..20].copy_from_slice(&lease.to_le_bytes());
            head[20..].copy_from_slice(&record_head(&change.key, record));
            piece.extend_from_slice(&head);
            piece.extend_from_slice(change.key.as_bytes());
            let Some(Stored { value, .. }) = record else { continue };
            let copied = append_what_fits(piece, value);
            if copied < value.len() {
                self.rest = value.slice(copied..);
            }
        }
    }
}

fn put_header(out: &mut impl BufMut, store: &Store, ownership_length: usize, extras_length: usize) {
    out.put_u8(VERSION);
    out.put_u64_le(store.revision);
    out.put_u64_le(store.key_count());
    out.put_u64_le(store.history.first());
    out.put_u64_le(store.history.len() as u64);
    out.put_u32_le(
        u32::try_from(ownership_length).expect("the ownership is at most 32 MiB of JSON"),
    );
    out.put_u32_le(extras_length as u32);
}

/// Appends the leases, answers and moves; nothing if there are none.
fn put_extras(out: &mut Vec<u8>, Store { leases, answers, moves, .. }: &Store) {
    if answers.oldest().is_some() || leases.were_ever_granted() || *moves != Moves::default() {
        // bincode encodes the fields of `Extras` one after the other.
        codec::encode(&leases.to_stored(), out);
        answers.encode(out);
        codec::encode(moves, out);
    }
}

/// Appends the ownership of the cluster as JSON; nothing without a shard map.
fn put_ownership(out: &mut Vec<u8>, store: &Store) {
    if let Some(ownership) = store.ownership() {
        out.extend_from_slice(ownership.to_json().as_bytes());
    }
}

/// Encodes a record without its key and value. `stored` is `None` if the key does not exist.
fn record_head(key: &Key, stored: Option<&Stored>) -> [u8; RECORD_HEAD_BYTES] {
    let mut head = [0; RECORD_HEAD_BYTES];
    if let Some(stored) = stored {
        let numbers = [stored.create_revision, stored.mod_revision, stored.version, stored.lease];
        head[..32].copy_from_slice(numbers.map(u64::to_le_bytes).as_flattened());
        head[32..36].copy_from_slice(&(stored.value.len() as u32).to_le_bytes());
    }
    head[36..].copy_from_slice(&(key.as_bytes().len() as u16).to_le_bytes());
    head
}

/// Copies as much of `value` into the piece as fits. Returns the number of bytes copied.
fn append_what_fits(piece: &mut Vec<u8>, value: &[u8]) -> usize {
    let copied = value.len().min(PIECE_BYTES - piece.len());
    piece.extend_from_slice(&value[..copied]);
    copied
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

/// A digest of everything in a store but the contents of its history and of its answers.
pub(crate) fn partial_digest(store: &Store) -> u64 {
    let Store { map, revision, bytes, history, leases, answers: _, ownership: _, moves } = store;
    let mut out = Vec::with_capacity(PIECE_BYTES.min(1024 + *bytes as usize + 64 * map.len()));
    let sizes = (store.history_size(), store.answers_size());
    codec::encode(&(revision, history.first(), sizes, leases.to_stored(), moves), &mut out);
    put_ownership(&mut out, store);
    for (key, stored) in map {
        out.extend_from_slice(&record_head(key, Some(stored)));
        out.extend_from_slice(key.as_bytes());
        out.extend_from_slice(&stored.value);
    }
    XxHash64::oneshot(0, &out)
}

/// Builds a store from the pieces of a snapshot, which may be cut anywhere. A field that lies
/// within one piece is read in place; only a field that spans pieces is collected in a buffer
/// first.
pub(crate) struct SnapshotDecoder {
    /// The store. Its map is complete when all records have been read.
    store: Store,
    map: Builder<Key, Stored>,
    /// The number of records that the header announced.
    record_count: u64,
    /// The length of the encoded `Extras`.
    extras_length: usize,
    /// The changes of the history, the newest first.
    changes: Vec<(EventId, Change)>,
    /// The number of changes that the header announced.
    change_count: u64,
    /// For each key in `changes`: its record before the oldest change read so far.
    oldest_records: BTreeMap<Key, Option<Stored>>,
    /// The field that is expected next.
    next: Field,
    /// The bytes of the `next` field that arrived in earlier pieces.
    field: Vec<u8>,
    field_length: usize,
}

enum Field {
    Header,
    Ownership,
    Extras,
    RecordHead,
    /// A key comes next. Holds the record so far (without its value) and the value's length.
    Key(Stored, usize),
    Value(Key, Stored),
    ChangeHead,
    /// The key of a change comes next. Also holds the record before the change (without its value)
    /// and the value's length.
    ChangeKey(ChangeHead, Stored, usize),
    ChangeValue(ChangeHead, Key, Stored),
    /// No field is expected: the snapshot is complete.
    End,
    /// No field is expected: a piece was refused, so the whole snapshot is invalid.
    Refused,
}

struct ChangeHead {
    id: EventId,
    /// The lease after the change.
    lease: u64,
}

impl SnapshotDecoder {
    pub fn new() -> SnapshotDecoder {
        SnapshotDecoder {
            store: Store::default(),
            map: Builder::new(),
            record_count: 0,
            extras_length: 0,
            changes: Vec::new(),
            change_count: 0,
            oldest_records: BTreeMap::new(),
            next: Field::Header,
            field: Vec::new(),
            field_length: HEADER_BYTES,
        }
    }

    /// Reads the next piece.
    pub fn read_piece(&mut self, piece: &[u8]) -> Result<(), Malformed> {
        if piece.is_empty() || PIECE_BYTES_MAX < piece.len() {
            self.next = Field::Refused;
            return Err(malformed(format_args!("invalid piece size: {} bytes", piece.len())));
        }
        if matches!(self.next, Field::Refused) {
            return Err(malformed(format_args!("an earlier piece was refused")));
        }
        let (mut unread, mut unread_at_last_yield) = (piece, piece.len());
        loop {
            if BYTES_PER_YIELD <= unread_at_last_yield - unread.len() {
                unread_at_last_yield = unread.len();
                yield_if_due();
            }
            if matches!(self.next, Field::End) {
                if unread.is_empty() {
                    return Ok(());
                }
                self.next = Field::Refused;
                return Err(malformed(format_args!("{} bytes after the end", unread.len())));
            }
            let Some((bytes, rest)) = unread.split_at_checked(self.field_length - self.field.len())
            else {
                self.field.extend_from_slice(unread);
                return Ok(());
            };
            unread = rest;
            if self.field.is_empty() {
                self.read_field(Cow::Borrowed(bytes))?;
            } else {
                let mut field = mem::take(&mut self.field);
                field.extend_from_slice(bytes);
                self.read_field(Cow::Owned(field))?;
            }
        }
    }

    /// Returns the store if the snapshot was complete.
    pub fn finish(self) -> Result<Store, Malformed> {
        match self.next {
            Field::End => {
                let history = History::restore(self.store.history.first(), self.changes);
                Ok(Store { history, ..self.store })
            }
            Field::Refused => Err(malformed(format_args!("one of the pieces was refused"))),
            Field::Header
            | Field::Ownership
            | Field::Extras
            | Field::RecordHead
            | Field::Key(..)
            | Field::Value(..) => {
                let (read, count) = (self.map.len(), self.record_count);
                Err(malformed(format_args!("it ends after {read} of {count} records")))
            }
            Field::ChangeHead | Field::ChangeKey(..) | Field::ChangeValue(..) => {
                let (read, count) = (self.changes.len(), self.change_count);
                Err(malformed(format_args!("it ends after {read} of {count} changes")))
            }
        }
    }

    fn read_field(&mut self, field: Cow<'_, [u8]>) -> Result<(), Malformed> {
        match mem::replace(&mut self.next, Field::Refused) {
            Field::Header => {
                let mut fields = &*field;
                let version = fields.get_u8();
                if version != VERSION {
                    return Err(malformed(format_args!(
                        "version {version}, only {VERSION} is known"
                    )));
                }
                self.store.revision = fields.get_u64_le();
                if COUNTER_MAX < self.store.revision {
                    let revision = self.store.revision;
                    return Err(malformed(format_args!("revision {revision} is too large")));
                }
                self.record_count = fields.get_u64_le();
                self.store.history = History::starting_at(fields.get_u64_le());
                self.change_count = fields.get_u64_le();
                let ownership_length = fields.get_u32_le() as usize;
                self.extras_length = fields.get_u32_le() as usize;
                if codec::BYTES_MAX < self.extras_length {
                    let length = self.extras_length;
                    return Err(malformed(format_args!(
                        "leases, answers and moves are too large: {length} bytes"
                    )));
                }
                match ownership_length {
                    0 => self.expect_extras(),
                    length if length <= OWNERSHIP_BYTES_MAX => {
                        self.expect(Field::Ownership, length)
                    }
                    length => {
                        return Err(malformed(format_args!("ownership too large: {length} bytes")));
                    }
                }
            }
            Field::Ownership => {
                let ownership = Ownership::from_json(&field);
                let ownership =
                    ownership.map_err(|why| malformed(format_args!("invalid ownership: {why}")))?;
                self.store.ownership = Some(Arc::new(ownership));
                self.expect_extras();
            }
            Field::Extras => {
                let invalid = |why: &dyn Display| {
                    malformed(format_args!("invalid leases, answers or moves: {why}"))
                };
                let extras: Extras = codec::decode(&field).map_err(|why| invalid(&why))?;
                extras.moves.validate().map_err(|why| invalid(&why))?;
                self.store.moves = extras.moves;
                self.store.leases = Leases::restore(extras.leases).map_err(|why| invalid(&why))?;
                self.store.answers =
                    Answers::restore(extras.answers).map_err(|why| invalid(&why))?;
                self.expect_record();
            }
            Field::RecordHead => {
                let (stored, value_length, key_length) = read_record_head(&field);
                self.check_record(&stored, value_length, key_length)?;
                self.expect(Field::Key(stored, value_length), key_length);
            }
            Field::Key(stored, value_length) => {
                let key = Key::new(&field);
                if self.map.last_key().is_some_and(|last| key <= *last) {
                    return Err(malformed(format_args!("key {key:?} is out of order")));
                }
                self.expect(Field::Value(key, stored), value_length);
            }
            Field::Value(key, mut stored) => {
                stored.value = value_of(field);
                self.store.bytes += (key.as_bytes().len() + stored.value.len()) as u64;
                self.map.push(key, stored);
                self.expect_record();
            }
            Field::ChangeHead => {
                let mut fields = &*field;
                let (revision, number) = (fields.get_u64_le(), fields.get_u32_le());
                let (id, lease) = (EventId { revision, number }, fields.get_u64_le());
                let (before, value_length, key_length) = read_record_head(fields);
                if before.version != 0 {
                    self.check_record(&before, value_length, key_length)?;
                }
                let previous = self.changes.last().map(|(id, _)| *id);
                let numbers =
                    (before.create_revision, before.mod_revision, before.lease, value_length);
                let is_consistent = before.version != 0 || numbers == (0, 0, 0, 0);
                let is_in_order = previous.is_none_or(|it| id < it || number == DUMMY_CHANGE)
                    && (self.store.history.first()..=self.store.revision).contains(&revision)
                    && before.mod_revision <= revision;
                if !is_in_order || !is_consistent || key_length == 0 || KEY_BYTES_MAX < key_length {
                    return Err(malformed(format_args!("an invalid change {id}")));
                }
                self.expect(
                    Field::ChangeKey(ChangeHead { id, lease }, before, value_length),
                    key_length,
                );
            }
            Field::ChangeKey(head, before, value_length) => {
                self.expect(Field::ChangeValue(head, Key::new(&field), before), value_length);
            }
            Field::ChangeValue(head, key, mut before) => {
                before.value = value_of(field);
                self.add_change(head, key, (before.version != 0).then_some(before))?;
                self.expect_change();
            }
            Field::End | Field::Refused => unreachable!("no field is expected any more"),
        }
        Ok(())
    }

    fn expect_extras(&mut self) {
        match self.extras_length {
            0 => self.expect_record(),
            length => self.expect(Field::Extras, length),
        }
    }

    fn expect_record(&mut self) {
        if (self.map.len() as u64) < self.record_count {
            self.expect(Field::RecordHead, RECORD_HEAD_BYTES);
        } else {
            self.store.map = mem::replace(&mut self.map, Builder::new()).finish();
            self.expect_change();
        }
    }

    fn expect_change(&mut self) {
        if (self.changes.len() as u64) < self.change_count {
            self.expect(Field::ChangeHead, CHANGE_HEAD_BYTES);
        } else {
            self.expect(Field::End, 0);
        }
    }

    /// Adds a change. Changes arrive newest first, so its "after" record is already known: it is
    /// the "before" record of the key's next newer change or, if there is none, the record in the
    /// map.
    fn add_change(
        &mut self,
        ChangeHead { id, lease }: ChangeHead,
        key: Key,
        before: Option<Stored>,
    ) -> Result<(), Malformed> {
        let before_newer_change = self.oldest_records.insert(key.clone(), before.clone());
        if id.number == DUMMY_CHANGE {
            return Ok(());
        }
        let after = before_newer_change.unwrap_or_else(|| self.store.map.get(&key).cloned());
        let after = after.map(|after| Stored { lease, ..after });
        // A deleted key has no lease.
        if after.as_ref().map_or(lease != 0, |after| after.mod_revision != id.revision) {
            return Err(malformed(format_args!("change {id} does not lead to the next state")));
        }
        self.changes.push((id, Change { key, after, before }));
        Ok(())
    }

    /// Sets the next field and its length. No memory is allocated for the field until its bytes
    /// arrive, so a corrupt length does no harm.
    fn expect(&mut self, next: Field, length: usize) {
        self.next = next;
        self.field_length = length;
    }

    fn check_record(
        &self,
        stored: &Stored,
        value_length: usize,
        key_length: usize,
    ) -> Result<(), Malformed> {
        if key_length == 0 || KEY_BYTES_MAX < key_length || VALUE_BYTES_MAX < value_length as u64 {
            return Err(malformed(format_args!(
                "invalid length: key of {key_length}, value of {value_length} bytes"
            )));
        }
        let Stored { create_revision, mod_revision, version, .. } = *stored;
        let revision = self.store.revision;
        if !stored.is_valid_at(revision.max(self.store.moves.source_revision)) {
            return Err(malformed(format_args!(
                "impossible revisions: a record created at {create_revision}, changed at \
                 {mod_revision}, written {version} times in a store at {revision}"
            )));
        }
        Ok(())
    }
}

/// Reads the head of a record: the record without its value, the length of the value, and the
/// length of the key.
fn read_record_head(mut field: &[u8]) -> (Stored, usize, usize) {
    let stored = Stored {
        value: Bytes::new(),
        create_revision: field.get_u64_le(),
        mod_revision: field.get_u64_le(),
        version: field.get_u64_le(),
        lease: field.get_u64_le(),
    };
    (stored, field.get_u32_le() as usize, usize::from(field.get_u16_le()))
}

/// Converts the bytes of a field to a value for the store.
fn value_of(field: Cow<'_, [u8]>) -> Bytes {
    match field {
        Cow::Borrowed(bytes) => buffer::from_slice(bytes),
        Cow::Owned(bytes) => buffer::from_vec(bytes),
    }
}

fn malformed(text: std::fmt::Arguments<'_>) -> Malformed {
    Malformed::new(format!("snapshot of the store: {text}"))
}
