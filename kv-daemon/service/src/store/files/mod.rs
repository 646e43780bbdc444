//! The store's side of values in files. Once [`FileCommand::Start`] is applied, a value at or above
//! the threshold is handed to `raft_core::values`, and its record holds a [`crate::reference`].
//!
//! - `staging`: the chunks of uploads, until a command names them.
//! - `ranking`: how `apply` orders values without reading them.
//! - `conversion`: the values that were written before the start.
//! - `copies`: the values in the answers of other nodes.

mod command;
mod conversion;
pub mod copies;
mod layout;
mod ranking;
mod staging;

use std::fmt;

use bytes::Bytes;
use carp::moves::MoveId;
use kv_api::keys::{EventId, Record, TransactionResult};
use raft_core::types::LogPosition;
use raft_core::values::{ValueId, ValueStore};

use self::conversion::Conversion;
use super::command::Reply;
use super::ordered_map::OrderedMap;
use super::record::StoredRecord;
use super::{Store, codec};
use crate::reference::{REFERENCE_BIT, Reference, length_of};
use crate::rights::Principal;

pub(super) use self::command::FILES_TAG;
pub use self::command::{FileCommand, Finish};
pub use self::layout::Layout;
pub(crate) use self::layout::Value;
pub(crate) use self::ranking::OrdersValues;
pub(super) use self::ranking::Ranking;
pub use self::staging::CommandValues;
pub(crate) use self::staging::Prepared;

/// The level that values in files need.
pub const FILES_LEVEL: u32 = 3;

/// What a store has once it keeps values in files.
#[derive(Clone)]
pub(crate) struct Files {
    /// Local to this node; all other fields are replicated.
    pub values: ValueStore,
    pub layout: Layout,
    conversion: Conversion,
    /// References to single chunks, by upload and number.
    staged: OrderedMap<(u64, u64), Bytes>,
    pub staged_bytes: u64,
}

/// The fields of [`Files`] in a snapshot.
type StoredFiles = (Layout, Conversion, Vec<((u64, u64), Bytes)>);

/// How much of some records' values is in files.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Filed {
    pub bytes: u64,
    pub chunk_count: u64,
}

impl Filed {
    pub fn add(&mut self, stored: &StoredRecord) {
        if let Value::Reference(ids) = stored.value() {
            self.bytes += length_of(ids) as u64;
            self.chunk_count += ValueId::list(ids).len() as u64;
        }
    }

    pub fn subtract(&mut self, stored: &StoredRecord) {
        if let Value::Reference(ids) = stored.value() {
            self.bytes -= length_of(ids) as u64;
            self.chunk_count -= ValueId::list(ids).len() as u64;
        }
    }
}

impl Files {
    pub fn new(values: ValueStore, layout: Layout) -> Files {
        layout.explain_log_to(&values);
        let (conversion, staged) = (Conversion::Done, OrderedMap::default());
        Files { values, layout, conversion, staged, staged_bytes: 0 }
    }

    /// The record for the map. It gets a reference in place of a value that belongs in a file.
    pub fn store(files: Option<&Files>, mut record: Record) -> StoredRecord {
        if let Some(files) = files
            && !record.is_reference()
            && files.layout.is_filed(record.value.len())
        {
            record.value = files.values.add(files.layout.chunks(&record.value));
            record.version |= REFERENCE_BIT;
        }
        record.into()
    }

    fn should_convert(&self, stored: &StoredRecord) -> bool {
        matches!(stored.value(), Value::Inline(value) if self.layout.is_filed(value.len()))
    }

    /// Makes a reference from ids; `None` if no value has such ids.
    pub fn hold(&self, ids: &[u8]) -> Option<Bytes> {
        self.layout.is_valid_reference(ids).then(|| self.values.hold(ids))
    }

    pub fn staged_count(&self) -> u64 {
        self.staged.len() as u64
    }

    pub fn encode(&self, out: &mut Vec<u8>) {
        codec::encode(&self.to_stored(), out);
    }

    pub fn decode(bytes: &[u8], values: ValueStore) -> Result<Files, String> {
        let (layout, conversion, staged): StoredFiles = codec::decode(bytes)?;
        if !layout.is_valid() || staged.iter().any(|(_, id)| id.len() != ValueId::BYTES) {
            return Err("a size is impossible".to_owned());
        }
        let mut files = Files { conversion, ..Files::new(values, layout) };
        staged.iter().for_each(|(place, id)| files.stage(*place, files.values.hold(id)));
        Ok(files)
    }

    fn to_stored(&self) -> StoredFiles {
        let staged = self.staged.iter().map(|(place, id)| (*place, id.clone()));
        (self.layout, self.conversion.clone(), staged.collect())
    }
}

impl Store {
    /// The layout, if the store keeps values in files.
    pub fn layout(&self) -> Option<Layout> {
        self.files.as_ref().map(|files| files.layout)
    }

    /// The size of the current values that are in files, and of the staged chunks.
    pub fn file_bytes(&self) -> u64 {
        self.filed.bytes + self.staged_bytes()
    }

    /// The size of the chunks of unfinished uploads.
    pub fn staged_bytes(&self) -> u64 {
        self.files.as_ref().map_or(0, |files| files.staged_bytes)
    }

    /// Whether [`FileCommand::Start`] would take effect.
    pub fn can_start_files(&self) -> bool {
        self.exports_before_files().is_some_and(|exports| exports.is_empty())
    }

    /// The open exports, if nothing else keeps [`FileCommand::Start`] from taking effect.
    pub(crate) fn exports_before_files(&self) -> Option<Vec<MoveId>> {
        let is_importing = self.ownership().is_some_and(|it| it.import().is_some());
        let exports = self.ownership().into_iter().flat_map(|it| it.open_exports());
        (FILES_LEVEL <= self.level && self.files.is_none() && !is_importing)
            .then(|| exports.map(|(id, _)| id).collect())
    }

    /// The chunks that a snapshot names.
    pub fn value_ids(&self) -> Vec<ValueId> {
        let Some(files) = &self.files else { return Vec::new() };
        let mut ids = self.saved_answers.value_ids();
        ids.extend(files.staged.iter().flat_map(|(_, id)| ValueId::list(id)));
        let mut add = |stored: &StoredRecord| {
            if let Value::Reference(reference) = stored.value() {
                ids.extend(ValueId::list(reference));
            }
        };
        if self.filed.chunk_count != 0 {
            self.map.iter().for_each(|(_, stored)| add(stored));
        }
        if self.history.has_references() {
            let changes = self.history.changes_from(EventId::default());
            changes.flat_map(|(_, it)| it.before.iter().chain(&it.after)).for_each(add);
        }
        ids
    }

    /// The keys whose values cannot be read. Reads all files.
    pub fn damaged_keys(&self) -> Vec<Bytes> {
        let Some(files) = &self.files else { return Vec::new() };
        let damaged = self.map.iter().filter(|(_, stored)| {
            stored.is_reference()
                && ValueId::list(stored.bytes()).any(|id| files.values.read_once(id).is_err())
        });
        damaged.map(|(key, _)| key.to_bytes()).collect()
    }

    /// The first key whose value is known to be damaged. Visits all keys, and reads no file.
    pub fn first_damaged_key(&self) -> Option<Bytes> {
        let values = &self.files.as_ref()?.values;
        let is_damaged = |stored: &StoredRecord| {
            stored.is_reference() && ValueId::list(stored.bytes()).any(|id| values.is_wanted(id))
        };
        self.map.iter().find(|(_, stored)| is_damaged(stored)).map(|(key, _)| key.to_bytes())
    }

    pub(super) fn apply_file_command(
        &mut self,
        position: LogPosition,
        command: FileCommand,
        values: &ValueStore,
        guard: Option<&Principal>,
    ) -> Reply {
        let (can_start, had_files) = (self.can_start_files(), self.files.is_some());
        let succeeded = if let FileCommand::Start(_) = command { can_start } else { had_files };
        match (command, &mut self.files) {
            (FileCommand::Finish(finish), _) => {
                return self.finish_upload(position, finish, guard);
            }
            (FileCommand::Start(layout), files) if can_start => {
                let conversion = Conversion::of_keys(self.map.len());
                *files = Some(Files { conversion, ..Files::new(values.clone(), layout) });
            }
            (FileCommand::Start(_), _) | (_, None) => {}
            (FileCommand::Convert, _) => self.convert_next_values(),
            (FileCommand::Stage { upload, first, chunks }, Some(files)) => {
                for (number, chunk) in (first..).zip(chunks) {
                    files.stage((upload, number), files.values.add([chunk]));
                }
            }
            (FileCommand::Abandon(upload), Some(files)) => files.drop_upload(upload),
        }
        let (revision, operations) = (self.revision, Vec::new());
        Reply::Transaction(TransactionResult { succeeded, revision, operations })
    }
}

impl PartialEq for Files {
    fn eq(&self, other: &Files) -> bool {
        self.to_stored() == other.to_stored()
    }
}

impl Eq for Files {}

impl fmt::Debug for Files {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.to_stored().fmt(f)
    }
}
