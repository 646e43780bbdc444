//! Fetches a snapshot from one peer, and then the values that it names from all. The file gets its name
//! only when they are durable, because it replaces the entries that had them. But if a peer that has the
//! snapshot lacks some too, the node starts without those that nobody has sent, and asks for them later.

use std::sync::Arc;

use bytes::Bytes;

use super::Query;
use crate::storage::disk::Disk;
use crate::storage::error::StorageError;
use crate::storage::packs::{Packer, Packs};
use crate::storage::remove_leftovers;
use crate::storage::snapshot::{ManifestDecoder, ReceiveError, SnapshotStore};
use crate::values::table::after;
use crate::values::{ValueId, ValueMessage, ValuePin, ValueStore, batch};
use crate::write::SnapshotMeta;

/// How often one request is tried.
const ATTEMPTS_MAX: u32 = 3;

pub(super) struct Transfer {
    pub meta: SnapshotMeta,
    snapshots: SnapshotStore,
    /// Who is still to be asked, the next one last.
    peers: Vec<String>,
    attempts: u32,
    offset: u64,
    manifest: ManifestDecoder,
    packs: Packs,
    pin: ValuePin,
    last_asked: Option<ValueId>,
    /// Whether a peer was asked for all missing values, and had the snapshot afterwards.
    is_rest_lost: bool,
}

impl Transfer {
    pub fn begin(
        disk: &Arc<dyn Disk>,
        snapshots: &SnapshotStore,
        (sender, meta): (String, SnapshotMeta),
        peers: &[String],
    ) -> Result<Transfer, StorageError> {
        snapshots.discard_received(None);
        remove_leftovers(&**disk)?;
        let (packs, pin) =
            Packs::open(Arc::clone(disk), snapshots.owner(), &ValueStore::default())?;
        Ok(Transfer {
            meta,
            snapshots: snapshots.clone(),
            peers: peers.iter().filter(|it| **it != sender).chain([&sender]).cloned().collect(),
            attempts: 0,
            offset: 0,
            manifest: ManifestDecoder::default(),
            packs,
            pin,
            last_asked: None,
            is_rest_lost: false,
        })
    }

    /// `None` if it is time to [`finish`](Transfer::finish).
    pub fn next_query(&mut self) -> Option<(String, Query)> {
        loop {
            let peer = self.peers.last()?.clone();
            let (lacks_body, ids) = (self.offset < self.meta.body_bytes, self.next_ids());
            match self.attempts < ATTEMPTS_MAX {
                true if lacks_body => {
                    return Some((peer, Query::Chunk(self.meta.position, self.offset)));
                }
                false if lacks_body => return None,
                true if !ids.is_empty() => {
                    return Some((peer, Query::Values(ValueMessage::Request(ids).to_bytes())));
                }
                true if !self.is_rest_lost && !self.packs.store().table().wanted.is_empty() => {
                    let last_byte = self.meta.body_bytes - 1;
                    return Some((peer, Query::Chunk(self.meta.position, last_byte)));
                }
                _ => self.turn_to_next_peer(),
            }
        }
    }

    pub fn on_answer(&mut self, answer: Option<Bytes>) -> Result<(), StorageError> {
        self.attempts = if answer.is_some() { 0 } else { self.attempts + 1 };
        let Some(bytes) = answer else { return Ok(()) };
        if self.meta.body_bytes <= self.offset {
            self.last_asked = self.next_ids().pop();
            if self.last_asked.is_none() {
                self.is_rest_lost = !bytes.is_empty();
                self.turn_to_next_peer();
                return Ok(());
            }
            if let Ok(ValueMessage::Answer(values)) = ValueMessage::decode(&bytes) {
                values.iter().for_each(|value| self.packs.store().accept_fetched(value));
            }
            return self.packs.spill();
        }
        if bytes.is_empty()
            || !is_accepted(self.snapshots.receive_chunk(&self.meta, self.offset, &bytes))?
        {
            self.peers.clear();
            return Ok(());
        }
        self.pin.add(ValueId::list(&self.manifest.feed(self.offset, &bytes)));
        self.offset += bytes.len() as u64;
        Ok(())
    }

    /// Returns whether the snapshot is in the directory. Fetched values stay in any case.
    pub fn finish(&self) -> Result<bool, StorageError> {
        let fetched = self.packs.store().table().unpacked.keys().copied().collect();
        Packer::of_unpacked(&self.packs, fetched).finish()?;
        Ok((self.pin.is_durable() || self.is_rest_lost)
            && is_accepted(self.snapshots.finish_receive(&self.meta))?)
    }

    fn turn_to_next_peer(&mut self) {
        self.peers.pop();
        (self.attempts, self.last_asked) = (0, None);
    }

    fn next_ids(&self) -> Vec<ValueId> {
        batch(self.packs.store().table().wanted.range(after(self.last_asked)), u64::MAX)
    }
}

fn is_accepted(result: Result<(), ReceiveError>) -> Result<bool, StorageError> {
    match result {
        Err(ReceiveError::Storage(error)) => Err(error),
        result => Ok(result.is_ok()),
    }
}
