//! Builds a store from a snapshot, or refuses the snapshot as a whole.

use std::borrow::Cow;
use std::collections::LinkedList;
use std::fmt::Display;
use std::mem;
use std::num::NonZeroU64;
use std::sync::Arc;

use bytes::{Buf, Bytes};
use carp::Ownership;
use carp::ownership::OWNERSHIP_BYTES_MAX;
use kv_api::keys::{EventId, KEY_BYTES_MAX, Record, VALUE_BYTES_MAX};
use kv_api::store_id::StoreId;
use raft_core::internal::buffer;
use raft_core::state_machine::{Malformed, PIECE_BYTES_MAX};
use raft_core::types::Index;
use raft_core::values::ValueStore;
use raft_core::yielding::yield_if_due;

use super::rewind::Rewind;
use super::{
    CHANGE_HEAD_BYTES, DUMMY_CHANGE_NUMBER, Extras, HAD_TTL_SHIFT, HEADER_BYTES, RECORD_HEAD_BYTES,
    VERSION_WITH_LEVEL, VERSION_WITHOUT_LEVEL,
};
use crate::reference::{Records, Reference};
use crate::store::answers::{AnswerList, SavedAnswers};
use crate::store::control::CONTROL_LEVEL;
use crate::store::files::{FILES_LEVEL, Files, Layout};
use crate::store::history::{Change, History};
use crate::store::leases::Leases;
use crate::store::lineage::Lineage;
use crate::store::ordered_map::Builder;
use crate::store::other_versions::advice_for_unknown_format;
use crate::store::place::{Place, Seat};
use crate::store::record::{COUNTER_MAX, Key, StoredRecord, is_valid_at};
use crate::store::reservations::RESERVATIONS_LEVEL;
use crate::store::{Store, codec, legacy, level};

/// How many bytes the decoder reads before it lets other threads run. Reading them takes about
/// 100 microseconds, mostly for allocating memory.
const BYTES_PER_YIELD: usize = 16 << 10;

/// Builds a store from the pieces of a snapshot, which may be cut anywhere. A field that lies
/// within one piece is read in place; only a field that spans pieces is collected in a buffer
/// first.
pub(crate) struct SnapshotDecoder {
    /// The store that is being built. Its map stays empty until all records have been read.
    store: Store,
    map_builder: Builder<Key, StoredRecord>,
    /// The number of records that the header announced.
    record_count: u64,
    /// The length of the encoded `Extras`.
    extras_length: usize,
    /// The changes of the history, the newest first. A list frees its memory bit by bit while the
    /// history is built from it.
    changes: LinkedList<(EventId, Change)>,
    /// The number of changes that the header announced.
    change_count: u64,
    rewind: Rewind,
    /// The field that is expected next.
    next_field: Field,
    /// The bytes of `next_field` that arrived in earlier pieces.
    partial_field: Vec<u8>,
    next_field_length: usize,
    has_begun: bool,
    /// Reads the whole snapshot instead, if release ac9c422 wrote it.
    legacy: Option<legacy::Decoder>,
    level_max: u32,
    values: ValueStore,
    /// For a backup: how to convert its values while they are read, if its level allows that.
    new_layout: Option<Layout>,
}

/// The field of the snapshot that the decoder expects next.
enum Field {
    Version,
    Level,
    Pause,
    FilesLength,
    Files,
    ReservationsLength,
    Reservations,
    StoreId,
    Lineage,
    Place,
    Header,
    Ownership,
    Extras,
    RecordHead,
    /// A key comes next. Holds the record so far (without its value) and the value's length.
    Key(Record, usize),
    Value(Key, Record),
    ChangeHead,
    /// The key of a change comes next. Also holds the record before the change (without its value)
    /// and the value's length.
    ChangeKey(ChangeHead, Record, usize),
    ChangeValue(ChangeHead, Key, Record),
    /// No field is expected: the snapshot is complete.
    End,
    /// No field is expected: a piece was refused, so the whole snapshot is invalid.
    Invalid,
}

/// What it takes to read the records of a snapshot without a store.
pub(crate) struct Preamble {
    pub ownership: Option<Arc<Ownership>>,
    pub leases: Leases,
    pub record_count: u64,
}

struct ChangeHead {
    id: EventId,
    /// The lease after the change.
    lease_after: u64,
    had_ttl: Option<bool>,
}

impl SnapshotDecoder {
    pub fn up_to_level(level_max: u32) -> SnapshotDecoder {
        SnapshotDecoder {
            store: Store::default(),
            map_builder: Builder::new(),
            record_count: 0,
            extras_length: 0,
            changes: LinkedList::new(),
            change_count: 0,
            rewind: Rewind::default(),
            next_field: Field::Version,
            partial_field: Vec::new(),
            has_begun: false,
            legacy: None,
            next_field_length: 1,
            level_max,
            values: ValueStore::default(),
            new_layout: None,
        }
    }

    pub fn with_values(self, values: ValueStore, new_layout: Option<Layout>) -> SnapshotDecoder {
        SnapshotDecoder { values, new_layout, ..self }
    }

    /// Reads the next piece.
    pub fn read_piece(&mut self, piece: &[u8]) -> Result<(), Malformed> {
        if piece.is_empty() || PIECE_BYTES_MAX < piece.len() {
            self.next_field = Field::Invalid;
            return Err(malformed(format_args!("invalid piece size: {} bytes", piece.len())));
        }
        if matches!(self.next_field, Field::Invalid) {
            return Err(malformed(format_args!("an earlier piece was refused")));
        }
        let is_first_piece = !mem::replace(&mut self.has_begun, true);
        if self.legacy.is_some() || is_first_piece && piece[0] == legacy::FORMAT_VERSION {
            let result = self.legacy.get_or_insert_with(legacy::Decoder::new).read_piece(piece);
            return result.inspect_err(|_| self.next_field = Field::Invalid);
        }
        let (mut unread, mut unread_at_last_yield) = (piece, piece.len());
        loop {
            if BYTES_PER_YIELD <= unread_at_last_yield - unread.len() {
                unread_at_last_yield = unread.len();
                yield_if_due();
            }
            if matches!(self.next_field, Field::End) {
                if unread.is_empty() {
                    return Ok(());
                }
                self.next_field = Field::Invalid;
                return Err(malformed(format_args!("{} bytes after the end", unread.len())));
            }
            let Some((bytes, rest)) =
                unread.split_at_checked(self.next_field_length - self.partial_field.len())
            else {
                self.extend_partial_field(unread);
                return Ok(());
            };
            unread = rest;
            if self.partial_field.is_empty() {
                self.read_field(Cow::Borrowed(bytes))?;
            } else {
                self.extend_partial_field(bytes);
                let field = mem::take(&mut self.partial_field);
                self.read_field(Cow::Owned(field))?;
            }
        }
    }

    /// The buffer never grows beyond the field, since it may become a value: an allocator need not
    /// take back spare capacity.
    fn extend_partial_field(&mut self, bytes: &[u8]) {
        let field = &mut self.partial_field;
        let length = field.len() + bytes.len();
        if field.capacity() < length {
            field.reserve_exact(self.next_field_length.min(8 * length) - field.len());
        }
        field.extend_from_slice(bytes);
    }

    /// The store without its keys, as soon as its ownership has been read.
    pub fn head(&self) -> Option<&Store> {
        use Field::{Files, FilesLength, Header, Invalid, Level, Ownership, Pause, Version};
        let is_unread = matches!(
            self.next_field,
            Version
                | Level
                | Pause
                | FilesLength
                | Files
                | Field::ReservationsLength
                | Field::Reservations
                | Field::StoreId
                | Field::Lineage
                | Field::Place
                | Header
                | Ownership
                | Invalid
        );
        (!is_unread).then_some(&self.store)
    }

    /// How long the next piece may be without reaching into the records; `None` once they come next.
    pub fn wanted_preamble_bytes(&self) -> Option<usize> {
        (self.head().is_none() || matches!(self.next_field, Field::Extras))
            .then(|| self.next_field_length - self.partial_field.len())
    }

    pub fn into_preamble(self) -> Preamble {
        let Store { ownership, leases, .. } = self.store;
        Preamble { ownership, leases, record_count: self.record_count }
    }

    /// The records that have been read so far, without history.
    pub fn finish_early(mut self) -> Option<Store> {
        if matches!(self.next_field, Field::RecordHead | Field::Key(..) | Field::Value(..)) {
            self.record_count = self.map_builder.len() as u64;
            self.expect_record();
        }
        let store = self.head()?;
        Some(Store { history: History::starting_at(store.revision + 1), ..store.clone() })
    }

    /// Returns the store if the snapshot was complete.
    pub fn finish(self) -> Result<Store, Malformed> {
        if let Some(legacy) = self.legacy.filter(|_| !matches!(self.next_field, Field::Invalid)) {
            return legacy.finish();
        }
        match self.next_field {
            Field::End => {
                drop(self.rewind);
                let history = History::restore(self.store.history.oldest_revision(), self.changes);
                Ok(Store { history, ..self.store })
            }
            Field::Invalid => Err(malformed(format_args!("one of the pieces was refused"))),
            Field::Version
            | Field::Level
            | Field::Pause
            | Field::FilesLength
            | Field::Files
            | Field::ReservationsLength
            | Field::Reservations
            | Field::StoreId
            | Field::Lineage
            | Field::Place
            | Field::Header
            | Field::Ownership
            | Field::Extras
            | Field::RecordHead
            | Field::Key(..)
            | Field::Value(..) => {
                let (read_count, expected_count) = (self.map_builder.len(), self.record_count);
                Err(malformed(format_args!(
                    "it ends after {read_count} of {expected_count} records"
                )))
            }
            Field::ChangeHead | Field::ChangeKey(..) | Field::ChangeValue(..) => {
                let (read_count, expected_count) = (self.changes.len(), self.change_count);
                Err(malformed(format_args!(
                    "it ends after {read_count} of {expected_count} changes"
                )))
            }
        }
    }

    fn read_field(&mut self, field: Cow<'_, [u8]>) -> Result<(), Malformed> {
        match mem::replace(&mut self.next_field, Field::Invalid) {
            Field::Version => match field[0] {
                VERSION_WITHOUT_LEVEL => self.expect_field(Field::Header, HEADER_BYTES),
                VERSION_WITH_LEVEL => self.expect_field(Field::Level, 4),
                version => {
                    let advice = advice_for_unknown_format(version < VERSION_WITHOUT_LEVEL);
                    return Err(malformed(format_args!("version {version} is unknown. {advice}")));
                }
            },
            Field::Level => {
                let level = level::check_supported((&*field).get_u32_le(), self.level_max);
                self.store.level = level.map_err(|why| {
                    malformed(format_args!("{why}. {}", advice_for_unknown_format(false)))
                })?;
                if self.store.level == 0 {
                    return Err(malformed(format_args!("version 6 at level 0")));
                }
                match CONTROL_LEVEL <= self.store.level {
                    true => self.expect_field(Field::Pause, 8),
                    false => self.expect_field(Field::Header, HEADER_BYTES),
                }
            }
            Field::Pause => {
                self.store.paused_at = Some(Index((&*field).get_u64_le())).filter(|it| it.0 != 0);
                match FILES_LEVEL <= self.store.level {
                    true => self.expect_field(Field::FilesLength, 4),
                    false => self.expect_field(Field::Header, HEADER_BYTES),
                }
            }
            Field::FilesLength => self.expect_field(Field::Files, (&*field).get_u32_le() as usize),
            Field::Files => {
                let values = self.values.clone();
                self.store.files = match field.is_empty() {
                    true => self.new_layout.map(|layout| Files::new(values, layout)),
                    false => Some(Files::decode(&field, values).map_err(|why| {
                        malformed(format_args!("invalid layout or uploads: {why}"))
                    })?),
                };
                match RESERVATIONS_LEVEL <= self.store.level {
                    true => self.expect_field(Field::ReservationsLength, 4),
                    false => self.expect_field(Field::Header, HEADER_BYTES),
                }
            }
            Field::ReservationsLength => {
                self.expect_field(Field::Reservations, (&*field).get_u32_le() as usize);
            }
            Field::Reservations => {
                let invalid =
                    |why| malformed(format_args!("invalid reservations or rights: {why}"));
                let rest;
                (self.store.reservations, rest) = codec::decode_start(&field).map_err(invalid)?;
                match rest {
                    [] => {}
                    _ if self.store.knows_rights() => {
                        self.store.rights = codec::decode(rest).map_err(invalid)?;
                        self.store.recount_quotas();
                    }
                    _ => return Err(invalid(format!("{} bytes after the end", rest.len()))),
                }
                match level::STORE_ID_LEVEL <= self.store.level {
                    true => self.expect_field(Field::StoreId, 8),
                    false => self.expect_field(Field::Header, HEADER_BYTES),
                }
            }
            Field::StoreId => {
                self.store.store_id = NonZeroU64::new((&*field).get_u64_le()).map(StoreId);
                match level::LINEAGE_LEVEL <= self.store.level {
                    true => self.expect_field(Field::Lineage, 1),
                    false => self.expect_field(Field::Header, HEADER_BYTES),
                }
            }
            Field::Lineage => {
                let lineage = Lineage::from_byte(field[0]);
                self.store.lineage = lineage.ok_or_else(|| {
                    malformed(format_args!("the lineage {} is unknown", field[0]))
                })?;
                match level::MEMBER_ID_LEVEL <= self.store.level {
                    true => self.expect_field(Field::Place, 9),
                    false => self.expect_field(Field::Header, HEADER_BYTES),
                }
            }
            Field::Place => {
                let (promised, seat) = (carp::Epoch((&*field).get_u64_le()), field[8]);
                let unknown = || malformed(format_args!("the seat {seat} is unknown"));
                let seat = *Seat::ALL.get(usize::from(seat)).ok_or_else(unknown)?;
                self.store.place = Place { promised, seat };
                self.expect_field(Field::Header, HEADER_BYTES);
            }
            Field::Header => {
                let mut fields = &*field;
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
                        self.expect_field(Field::Ownership, length)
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
                let invalid_extras = |why: &dyn Display| {
                    malformed(format_args!("invalid leases, answers or moves: {why}"))
                };
                let (mut extras, rest): (Extras, _) =
                    codec::decode_start(&field).map_err(|why| invalid_extras(&why))?;
                extras.moves.validate().map_err(|why| invalid_extras(&why))?;
                self.store.moves = extras.moves;
                self.hold_references(&mut extras.answers)?;
                self.store.leases =
                    Leases::restore(extras.leases).map_err(|why| invalid_extras(&why))?;
                self.store.recount_quotas();
                let rest = self.store.read_holders(rest).map_err(|why| invalid_extras(&why))?;
                self.store.saved_answers =
                    SavedAnswers::restore(extras.answers).map_err(|why| invalid_extras(&why))?;
                let rest = self.store.read_owners(rest).map_err(|why| invalid_extras(&why))?;
                self.store.read_departures(rest).map_err(|why| invalid_extras(&why))?;
                self.expect_record();
            }
            Field::RecordHead => {
                let (stored, value_length, key_length) = read_record_head(&field);
                self.check_record(&stored, value_length, key_length)?;
                self.expect_field(Field::Key(stored, value_length), key_length);
            }
            Field::Key(stored, value_length) => {
                let key = Key::new(&field);
                if self.map_builder.last_key().is_some_and(|last| key <= *last) {
                    return Err(malformed(format_args!("key {key:?} is out of order")));
                }
                self.expect_field(Field::Value(key, stored), value_length);
            }
            Field::Value(key, head) => {
                let files = self.store.files.as_ref().filter(|_| self.new_layout.is_some());
                let stored = match files {
                    Some(files) if !head.is_reference() && files.layout.is_filed(field.len()) => {
                        Files::store(Some(files), Record { value: into_value(field), ..head })
                    }
                    _ => self.record_of(head, &field)?,
                };
                self.store.count_in(key.as_bytes(), &stored);
                self.map_builder.push(key, stored);
                self.expect_record();
            }
            Field::ChangeHead => {
                let mut fields = &*field;
                let (revision, number) = (fields.get_u64_le(), fields.get_u32_le());
                let (id, lease_after) = (EventId { revision, number }, fields.get_u64_le());
                let (before, value_length, key_length) = read_record_head(fields);
                let (had_ttl, key_length) = match key_length >> HAD_TTL_SHIFT {
                    bits @ (1 | 2) if self.store.records_ttls() => {
                        (Some(bits == 2), key_length - (bits << HAD_TTL_SHIFT))
                    }
                    _ => (None, key_length),
                };
                // Version 0 means that the key did not exist before the change. The other numbers
                // of the record must then be 0 too.
                if before.version != 0 {
                    self.check_record(&before, value_length, key_length)?;
                }
                let previous_id = self.changes.back().map(|(id, _)| *id);
                let other_numbers =
                    (before.create_revision, before.mod_revision, before.lease, value_length);
                let is_consistent = before.version != 0 || other_numbers == (0, 0, 0, 0);
                let is_in_order = previous_id
                    .is_none_or(|it| id < it || number == DUMMY_CHANGE_NUMBER)
                    && (self.store.history.oldest_revision()..=self.store.revision)
                        .contains(&revision)
                    && before.mod_revision <= revision;
                if !is_in_order || !is_consistent || key_length == 0 || KEY_BYTES_MAX < key_length {
                    return Err(malformed(format_args!("an invalid change {id}")));
                }
                self.expect_field(
                    Field::ChangeKey(ChangeHead { id, lease_after, had_ttl }, before, value_length),
                    key_length,
                );
            }
            Field::ChangeKey(head, before, value_length) => {
                self.expect_field(Field::ChangeValue(head, Key::new(&field), before), value_length);
            }
            Field::ChangeValue(head, key, before) => {
                let before = (before.version != 0).then(|| self.record_of(before, &field));
                self.add_change(head, key, before.transpose()?)?;
                self.expect_change();
            }
            Field::End | Field::Invalid => unreachable!("no field is expected any more"),
        }
        Ok(())
    }

    fn record_of(&self, head: Record, value: &[u8]) -> Result<StoredRecord, Malformed> {
        Ok(match head.is_reference() {
            true => Record { value: self.hold(value)?, ..head }.into(),
            false => StoredRecord::with_value(&head, value),
        })
    }

    fn hold_references(&self, answers: &mut AnswerList) -> Result<(), Malformed> {
        let mut result = Ok(());
        for (_, answer) in answers {
            answer.for_each_record(&mut |record| {
                if record.is_reference() && result.is_ok() {
                    result = self.hold(&record.value).map(|reference| record.value = reference);
                }
            });
        }
        result
    }

    fn hold(&self, ids: &[u8]) -> Result<Bytes, Malformed> {
        let reference = self.store.files.as_ref().and_then(|files| files.hold(ids));
        reference.ok_or_else(|| malformed(format_args!("an impossible version or reference")))
    }

    fn expect_extras(&mut self) {
        match self.extras_length {
            0 => self.expect_record(),
            length => self.expect_field(Field::Extras, length),
        }
    }

    fn expect_record(&mut self) {
        if (self.map_builder.len() as u64) < self.record_count {
            self.expect_field(Field::RecordHead, RECORD_HEAD_BYTES);
        } else {
            self.store.map = mem::replace(&mut self.map_builder, Builder::new()).finish();
            self.expect_change();
        }
    }

    fn expect_change(&mut self) {
        if (self.changes.len() as u64) < self.change_count {
            self.expect_field(Field::ChangeHead, CHANGE_HEAD_BYTES);
        } else {
            self.expect_field(Field::End, 0);
        }
    }

    /// Adds a change to the history, and derives the key's record after the change.
    ///
    /// A dummy change is not added. It only supplies the "after" record for the change read next.
    fn add_change(
        &mut self,
        ChangeHead { id, lease_after, had_ttl }: ChangeHead,
        key: Key,
        before: Option<StoredRecord>,
    ) -> Result<(), Malformed> {
        if id.number == DUMMY_CHANGE_NUMBER {
            self.rewind.set(key, before);
            return Ok(());
        }
        let after = self.rewind.undo(&self.store, id, &key, before.clone());
        let after = after.map(|after| after.with_lease(lease_after));
        // After a write, the record must have the revision of the change. After a delete, there
        // must be no lease.
        if after.as_ref().map_or(lease_after != 0, |after| after.mod_revision != id.revision) {
            return Err(malformed(format_args!("change {id} does not lead to the next state")));
        }
        self.changes.push_back((id, Change { key, after, before, had_ttl }));
        Ok(())
    }

    /// Sets the next field and its length. No memory is allocated for the field until its bytes
    /// arrive, so a corrupt length does no harm.
    fn expect_field(&mut self, next: Field, length: usize) {
        self.next_field = next;
        self.next_field_length = length;
    }

    fn check_record(
        &self,
        stored: &Record,
        value_length: usize,
        key_length: usize,
    ) -> Result<(), Malformed> {
        if key_length == 0 || KEY_BYTES_MAX < key_length || VALUE_BYTES_MAX < value_length as u64 {
            return Err(malformed(format_args!(
                "invalid length: key of {key_length}, value of {value_length} bytes"
            )));
        }
        let Record { create_revision, mod_revision, version, .. } = *stored;
        let revision = self.store.revision;
        if !is_valid_at(stored, revision.max(self.store.moves.source_revision_max)) {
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
#[inline]
pub(crate) fn read_record_head(mut field: &[u8]) -> (Record, usize, usize) {
    let stored = Record {
        value: Bytes::new(),
        create_revision: field.get_u64_le(),
        mod_revision: field.get_u64_le(),
        version: field.get_u64_le(),
        lease: field.get_u64_le(),
    };
    (stored, field.get_u32_le() as usize, usize::from(field.get_u16_le()))
}

/// Converts the bytes of a field to a value for the store.
fn into_value(field: Cow<'_, [u8]>) -> Bytes {
    match field {
        Cow::Borrowed(bytes) => buffer::from_slice(bytes),
        Cow::Owned(bytes) => buffer::from_vec(bytes),
    }
}

fn malformed(text: std::fmt::Arguments<'_>) -> Malformed {
    Malformed::new(format!("snapshot of the store: {text}"))
}
