//! Serves what is readable in a directory, whether its node runs, is being repaired, or has lost its
//! identity. Changes nothing.

use std::sync::{Arc, Mutex, OnceLock};

use bytes::Bytes;

use super::message::ONE_VOTER;
use super::{Answer, Copies, Query};
use crate::consensus::event::Status;
use crate::membership::Membership;
use crate::storage::disk::Disk;
use crate::storage::error::StorageError;
use crate::storage::packs::Packs;
use crate::storage::salvage::{self, EntryCopy, Salvage};
use crate::storage::snapshot::{FileOwner, SnapshotStore};
use crate::storage::trust;
use crate::types::{Index, LogPosition, Payload};
use crate::values::{ValueId, ValueMessage, ValuePin, ValueStore, lock};

/// About how large an answer is, unless one entry is larger.
const ANSWER_BYTES: u64 = 4 << 20;
const WAITING_MAX: usize = 8;
const SNAPSHOTS_MAX: usize = 8;

/// A directory that others repair themselves from.
pub struct Source {
    disk: Arc<dyn Disk>,
    /// An answer takes the memory of a segment, so there is one at a time. Holds the snapshot that was
    /// verified for a transfer, in case that took longer than the peer waited.
    turn: Arc<Mutex<Option<LogPosition>>>,
    /// The pin keeps the values of a node that does not run.
    values: Mutex<Option<(ValueStore, Option<ValuePin>)>>,
    /// The membership of a node that does not run.
    stored_membership: OnceLock<Option<Membership>>,
}

impl Source {
    /// Reads nothing yet.
    pub fn new(disk: Arc<dyn Disk>) -> Source {
        Source {
            disk,
            turn: Arc::default(),
            values: Mutex::default(),
            stored_membership: OnceLock::new(),
        }
    }

    /// Answers an encoded [`Query`]. `status` is that of the node, if it runs. Waits for the disk.
    pub fn answer(&self, query: &[u8], status: Option<&Status>) -> Result<Bytes, String> {
        let (cluster, query) = Query::decode(query).map_err(|why| why.to_string())?;
        let owner = salvage::owner_of(&self.disk).filter(|it| it.cluster == cluster);
        let owner = owner.ok_or("it has no data of this cluster")?;
        let membership = match (&query, status) {
            (Query::Chunk(..) | Query::Values(_), _) => None,
            (_, Some(status)) => Some(&status.membership),
            (_, None) => {
                self.stored_membership.get_or_init(|| self.newest_membership(owner)).as_ref()
            }
        };
        let members = membership.into_iter().flat_map(Membership::members);
        let mut answer = Answer {
            has_leader: status
                .is_some_and(|it| it.leader.is_some() && it.committed_term == it.term),
            addresses: members.map(|(_, member)| member.address.clone()).collect(),
            ..Answer::default()
        };
        if membership.is_some_and(|it| it.voters().len() == 1 && !it.is_joint()) {
            answer.chunk = ONE_VOTER;
        }
        self.read(owner, query, &mut answer)?;
        Ok(answer.encode())
    }

    /// Call this once the node runs, because it then moves its values.
    pub fn read_values_from(&self, store: &ValueStore) {
        *lock(&self.values) = Some((store.clone(), None));
    }

    /// A value, if it is intact.
    pub fn value(&self, id: ValueId) -> Option<Bytes> {
        let mut values = lock(&self.values);
        if values.is_none() {
            let (owner, store) = (salvage::owner_of(&self.disk)?, ValueStore::default());
            let (_, pin) = Packs::open(Arc::clone(&self.disk), owner, &store).ok()?;
            *values = Some((store, Some(pin)));
        }
        values.as_ref()?.0.read_once(id).ok()
    }

    fn read(&self, owner: FileOwner, query: Query, answer: &mut Answer) -> Result<(), String> {
        let snapshots = SnapshotStore::open_read_only(Arc::clone(&self.disk), owner);
        let turn = Arc::clone(&self.turn);
        if WAITING_MAX < Arc::strong_count(&turn) {
            return Err("it is busy with other repairs".to_owned());
        }
        match query {
            Query::Leader => {}
            Query::Values(request) => {
                let Ok(ValueMessage::Request(ids)) = ValueMessage::decode(&request) else {
                    return Err("a malformed request".to_owned());
                };
                answer.chunk =
                    ValueMessage::Answer(ids.into_iter().filter_map(|id| self.value(id)).collect())
                        .to_bytes();
            }
            // The entries of a distrusted node may be made up. Its values are known by their hashes.
            _ if trust::check(&*self.disk).is_err() => {}
            Query::Entries(last) => {
                let _turn = lock(&turn);
                answer.copies = self.copies_through(owner, last).map_err(|it| it.to_string())?;
                let positions =
                    snapshots.list().unwrap_or_default().into_iter().rev().take(SNAPSHOTS_MAX);
                answer.snapshots = positions.filter_map(|it| snapshots.meta(it).ok()).collect();
            }
            Query::Chunk(position, offset) => {
                let mut verified = lock(&turn);
                let is_intact = offset != 0
                    || *verified == Some(position)
                    || snapshots.verify(position).is_ok();
                *verified = (is_intact && offset == 0).then_some(position);
                let read = || {
                    let reader = snapshots.reader(position).ok().filter(|_| is_intact)?;
                    let length = reader.meta().body_bytes.checked_sub(offset)?.min(ANSWER_BYTES);
                    reader.read_body(offset, length).ok()?
                };
                answer.chunk = read().unwrap_or_default();
            }
        }
        Ok(())
    }

    /// The newest one that is readable in the snapshots and the log of a trusted node.
    fn newest_membership(&self, owner: FileOwner) -> Option<Membership> {
        trust::check(&*self.disk).ok()?;
        let snapshots = SnapshotStore::open_read_only(Arc::clone(&self.disk), owner);
        let positions = snapshots.list().unwrap_or_default().into_iter();
        let in_snapshots =
            positions.filter_map(|at| Some((at, snapshots.meta(at).ok()?.membership)));
        let segments = salvage::segments(&*self.disk).unwrap_or_default();
        let in_log = segments.into_iter().flat_map(|sequence| {
            let mut salvage = Salvage::default();
            _ = salvage.read_segment(&*self.disk, owner, sequence);
            let in_entries = salvage.copies.into_iter().filter_map(|copy| match copy.payload {
                Some(Payload::Membership(membership)) => Some((copy.position, membership)),
                _ => None,
            });
            in_entries.chain(salvage.membership)
        });
        in_snapshots.chain(in_log).max_by_key(|it| it.0).map(|it| it.1)
    }

    /// Copies from the newest segments that have this entry, or at least its head.
    fn copies_through(
        &self,
        owner: FileOwner,
        last: LogPosition,
    ) -> Result<Vec<EntryCopy>, StorageError> {
        let mut copies = Copies::default();
        // This one tells what came before `last`.
        let neighbour = LogPosition { index: Index(last.index.0.saturating_sub(1)), ..last };
        for sequence in salvage::segments(&*self.disk)?.into_iter().rev() {
            let mut salvage = Salvage::default();
            // A running node may have removed the file meanwhile.
            if salvage.read_segment(&*self.disk, owner, sequence).is_ok()
                && salvage.copies.iter().any(|it| [last, neighbour].contains(&it.position))
            {
                copies.add(salvage.copies);
            }
            // Without the entry before it, the asker might have nothing by which to notice another history.
            let is_complete = |before| before != neighbour || copies.has_head(before);
            if copies.entry(last).is_some() && copies.before(last).is_some_and(is_complete) {
                break;
            }
        }
        let mut bytes = 0;
        let fitting = copies.through(last).take_while(|copy| {
            let is_first = bytes == 0;
            bytes += 64
                + if let Some(Payload::Command(it)) = &copy.payload { it.len() as u64 } else { 0 };
            is_first || bytes <= ANSWER_BYTES
        });
        Ok(fitting.cloned().collect())
    }
}
