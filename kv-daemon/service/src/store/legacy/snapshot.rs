//! The snapshots of ac9c422. Integers are little-endian; a number in brackets is a length in bytes.
//!
//! ```text
//! snapshot  2 | revision [8] | records [8] | length of the map [4] | `OldMap` as JSON | each record
//! record    create_revision [8] | mod_revision [8] | version [8] | length of the value [4]
//!           | length of the key [2] | key | value
//! ```

use std::iter;
use std::ops::Bound;
use std::sync::Arc;

use bytes::{Buf, BufMut, Bytes};
use carp::ownership::OWNERSHIP_BYTES_MAX;
use kv_api::keys::{KEY_BYTES_MAX, Record, VALUE_BYTES_MAX};
use raft_core::state_machine::{Malformed, SnapshotSource};
use raft_core::yielding::yield_if_due;

use super::OldMap;
use crate::reference::Reference;
use crate::store::Store;
use crate::store::ordered_map::Builder;
use crate::store::record::{COUNTER_MAX, Key, StoredRecord, is_valid_at};
use crate::store::snapshot::PIECE_BYTES;

pub(in crate::store) const FORMAT_VERSION: u8 = 2;
const HEADER_BYTES: usize = 21;
const RECORD_HEAD_BYTES: usize = 30;

/// False if the first piece of a snapshot shows that it has no [`OldMap`].
pub(super) fn may_have_old_map(first_piece: &[u8]) -> bool {
    first_piece.first() == Some(&FORMAT_VERSION)
        && first_piece.get(HEADER_BYTES - 4..HEADER_BYTES) != Some(&[0; 4])
}

/// The snapshot of a store that has an [`OldMap`], for which today's format has no room. A node
/// may take a snapshot at any entry, also in the middle of the log of ac9c422.
pub(in crate::store) fn encode_snapshot(store: &Store) -> Option<Box<dyn SnapshotSource>> {
    let map_json = store.old_map.as_ref()?.to_json();
    let mut unsent = vec![FORMAT_VERSION];
    unsent.put_u64_le(store.old_revision());
    unsent.put_u64_le(store.key_count());
    unsent.put_u32_le(map_json.len() as u32);
    unsent.extend(map_json);
    let (records, mut unsent, mut last_key) = (store.map.clone(), Bytes::from(unsent), None);
    Some(Box::new(iter::from_fn(move || {
        if unsent.is_empty() {
            let mut batch = Vec::new();
            let from: Option<Key> = last_key.clone();
            for (key, record) in
                records.range(from.as_ref().map_or(Bound::Unbounded, Bound::Excluded))
            {
                put_record(&mut batch, key, record);
                last_key = Some(key.clone());
                if PIECE_BYTES <= batch.len() {
                    break;
                }
            }
            unsent = batch.into();
        }
        Some(unsent.split_to(unsent.len().min(PIECE_BYTES))).filter(|piece| !piece.is_empty())
    })))
}

fn put_record(out: &mut Vec<u8>, key: &Key, record: &StoredRecord) {
    for number in [record.create_revision, record.mod_revision, record.version()] {
        out.put_u64_le(number);
    }
    out.put_u32_le(record.bytes().len() as u32);
    out.put_u16_le(key.as_bytes().len() as u16);
    out.put_slice(key.as_bytes());
    out.put_slice(record.bytes());
}

/// Builds a store from pieces that may be cut anywhere.
pub(in crate::store) struct Decoder {
    store: Store,
    records: Builder<Key, StoredRecord>,
    /// `None` until the header has been read.
    record_count: Option<u64>,
    /// The beginning of a header or of a record whose end has not arrived.
    unread: Vec<u8>,
}

impl Decoder {
    pub fn new() -> Decoder {
        let (store, records) = (Store::default(), Builder::new());
        Decoder { store, records, record_count: None, unread: Vec::new() }
    }

    pub fn read_piece(&mut self, piece: &[u8]) -> Result<(), Malformed> {
        let mut unread = std::mem::take(&mut self.unread);
        unread.extend_from_slice(piece);
        let mut offset = 0;
        while offset < unread.len() {
            let length = match self.record_count {
                None => self.read_header(&unread)?,
                Some(count) if self.key_count() < count => self.read_record(&unread[offset..])?,
                Some(_) => return Err(malformed("there are bytes after the end")),
            };
            let Some(length) = length else { break };
            offset += length;
        }
        unread.drain(..offset);
        self.unread = unread;
        yield_if_due();
        Ok(())
    }

    pub fn finish(self) -> Result<Store, Malformed> {
        if self.record_count != Some(self.key_count()) {
            return Err(malformed(format_args!("it ends after {} records", self.key_count())));
        }
        let mut store = Store { map: self.records.finish(), ..self.store };
        store.publish_old_map();
        Ok(store)
    }

    fn key_count(&self) -> u64 {
        self.records.len() as u64
    }

    /// Reads the header and the map. Returns their length, or `None` if bytes are missing.
    fn read_header(&mut self, bytes: &[u8]) -> Result<Option<usize>, Malformed> {
        let Some(mut header) = bytes.get(1..HEADER_BYTES) else { return Ok(None) };
        let (revision, record_count) = (header.get_u64_le(), header.get_u64_le());
        let map_length = header.get_u32_le() as usize;
        if COUNTER_MAX < revision || OWNERSHIP_BYTES_MAX < map_length {
            return Err(malformed(format_args!("revision {revision}, map of {map_length} bytes")));
        }
        let Some(map_json) = bytes[HEADER_BYTES..].get(..map_length) else { return Ok(None) };
        if !map_json.is_empty() {
            let old_map = OldMap::from_json(map_json)
                .map_err(|why| malformed(format_args!("invalid ownership: {why}")))?;
            self.store.old_map = Some(Arc::new(old_map));
        }
        self.store.set_old_revision(revision);
        self.record_count = Some(record_count);
        Ok(Some(HEADER_BYTES + map_length))
    }

    /// Reads one record. Returns its length, or `None` if bytes are missing.
    fn read_record(&mut self, bytes: &[u8]) -> Result<Option<usize>, Malformed> {
        let Some((mut head, rest)) = bytes.split_at_checked(RECORD_HEAD_BYTES) else {
            return Ok(None);
        };
        let [create_revision, mod_revision, version] = [(); 3].map(|()| head.get_u64_le());
        let (value_length, key_length) = (head.get_u32_le() as usize, head.get_u16_le().into());
        let record =
            Record { value: Bytes::new(), create_revision, mod_revision, version, lease: 0 };
        if !(1..=KEY_BYTES_MAX).contains(&key_length)
            || VALUE_BYTES_MAX < value_length as u64
            || record.is_reference()
            || !is_valid_at(&record, self.store.old_revision())
        {
            return Err(malformed(format_args!("record {} is invalid", self.key_count())));
        }
        let Some(contents) = rest.get(..key_length + value_length) else { return Ok(None) };
        let key = Key::new(&contents[..key_length]);
        if self.records.last_key().is_some_and(|last| key <= *last) {
            return Err(malformed(format_args!("key {key:?} is out of order")));
        }
        self.store.bytes += contents.len() as u64;
        self.records.push(key, StoredRecord::with_value(&record, &contents[key_length..]));
        Ok(Some(RECORD_HEAD_BYTES + contents.len()))
    }
}

fn malformed(text: impl std::fmt::Display) -> Malformed {
    Malformed::new(format!("snapshot of the store, in the format of ac9c422: {text}"))
}
