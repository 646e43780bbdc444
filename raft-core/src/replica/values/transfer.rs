//! The values of snapshots that are received or sent.
//!
//! A follower pins the ids at the head of the snapshot, which makes the missing ones wanted. It holds
//! back the chunk in which they end until all are durable; to the leader, that looks like a slow
//! disk. The leader keeps the snapshot, and so its values, for as long as the follower makes progress.
//!
//! The follower does not wait for a value that the leader itself asks for, once it has found no copy
//! elsewhere. An empty answer would not prove that the value is lost: the leader may have dropped it
//! together with that snapshot.

use std::collections::BTreeMap;
use std::time::Duration;

use super::Values;
use crate::consensus::Raft;
use crate::consensus::event::RoleName;
use crate::membership::Membership;
use crate::message::{Body, Message};
use crate::space::DiskUsage;
use crate::storage::snapshot::ManifestDecoder;
use crate::types::{LogPosition, NodeId, Time};
use crate::values::{ValueId, ValuePin};
use crate::write::SnapshotMeta;

/// After this long without progress, a leader no longer keeps a snapshot for a follower, and a
/// follower that has a leader no longer expects one.
const STALL_TIME: Duration = Duration::from_secs(10);

/// For how long after it was sent values a follower counts as fetching.
const FETCHING_TIME: Duration = Duration::from_secs(1);

const EARLIER_PINS_MAX: usize = 4;

pub(super) struct Transfers {
    incoming: Option<Incoming>,
    /// What was fetched for other snapshots or before a restart, until we know what is needed now.
    earlier: Vec<ValuePin>,
    /// Since when there is a leader that sends no snapshot.
    quiet_since: Option<Time>,
    outgoing: BTreeMap<NodeId, Outgoing>,
    /// The size of the state's values if a snapshot is being sent, else 0.
    value_bytes: u64,
}

struct Incoming {
    meta: SnapshotMeta,
    manifest: ManifestDecoder,
    pin: ValuePin,
    held_chunk: Option<Message>,
    /// Whether the core has got the last chunk. If the first comes again, the install has failed.
    is_delivered: bool,
}

#[derive(Clone, Copy, Default)]
struct Outgoing {
    chunk: (LogPosition, u64),
    pinned_until: Time,
    fetches_until: Time,
}

impl Transfers {
    pub fn new(found: ValuePin) -> Transfers {
        let (earlier, outgoing) = (vec![found], BTreeMap::new());
        Transfers { incoming: None, earlier, quiet_since: None, outgoing, value_bytes: 0 }
    }

    pub fn incoming_membership(&self) -> Option<&Membership> {
        self.incoming.as_ref().map(|it| &it.meta.membership)
    }

    pub fn note_served(&mut self, now: Time, follower: NodeId) {
        if let Some(it) = self.outgoing.get_mut(&follower) {
            (it.pinned_until, it.fetches_until) = (now + STALL_TIME, now + FETCHING_TIME);
        }
    }
}

impl Values {
    /// What a snapshot that is being sent takes beyond its file, and whether a follower fetches that.
    pub(in crate::replica) fn outgoing(&self, now: Time) -> (u64, bool) {
        let Transfers { outgoing, value_bytes, .. } = &self.transfers;
        (*value_bytes, !outgoing.is_empty() && outgoing.values().any(|it| now < it.fetches_until))
    }

    /// Looks at a chunk of the leader's snapshot. Returns whether it has to wait for values.
    pub(in crate::replica) fn holds_back(&mut self, now: Time, message: &Message) -> bool {
        let Body::InstallSnapshot { meta, offset, data } = &message.body else { return false };
        let Transfers { incoming, earlier, quiet_since, .. } = &mut self.transfers;
        *quiet_since = Some(now);
        if *offset == 0 {
            earlier.extend(
                incoming.take_if(|it| it.meta != *meta || it.is_delivered).map(|it| it.pin),
            );
            earlier.truncate(EARLIER_PINS_MAX);
            if incoming.is_none() && ManifestDecoder::may_begin(data) {
                *incoming = Some(Incoming {
                    meta: meta.clone(),
                    manifest: ManifestDecoder::default(),
                    pin: ValuePin::new(&self.store),
                    held_chunk: None,
                    is_delivered: false,
                });
            }
        }
        let Some(incoming) = incoming.as_mut().filter(|it| it.meta == *meta) else { return false };
        if !incoming.manifest.has_ended() {
            let ids = incoming.manifest.feed(*offset, data);
            incoming.pin.add(ValueId::list(&ids));
            self.store.for_each(ValueId::list(&ids), |table, id| {
                table.update(id, |entry| entry.is_due = entry.is_unpacked && !entry.is_durable());
            });
            if incoming.manifest.has_ended() {
                earlier.clear();
                self.fetcher.restart();
            }
            self.store.note_news();
        }
        if incoming.manifest.has_ended() && !incoming.pin.is_durable() {
            incoming.held_chunk.take_if(|held| (held.term, held.id) < (message.term, message.id));
            incoming.held_chunk.get_or_insert_with(|| message.clone());
            return true;
        }
        incoming.held_chunk = None;
        incoming.is_delivered |= offset.saturating_add(data.len() as u64) == meta.body_bytes;
        false
    }

    /// Looks at a peer's request for values, which shows that the peer lacks them.
    pub(super) fn note_request(&self, request: &Message, ids: &[ValueId]) {
        let held = self.transfers.incoming.as_ref().and_then(|it| it.held_chunk.as_ref());
        let is_from_sender =
            held.is_some_and(|it| (it.from, it.term) == (request.from, request.term));
        // Installing the snapshot discards the log, which may have the last copy.
        if is_from_sender && self.fetcher.has_tried_all {
            self.store.for_each(ids, |table, id| table.note_loss(*id));
        }
    }

    /// Brings the pins up to date. Returns the chunk that was held back, once its values are durable.
    pub(super) fn tend_transfers(
        &mut self,
        now: Time,
        raft: &Raft,
        usage: Option<&DiskUsage>,
    ) -> Option<Message> {
        let Transfers { incoming, earlier, quiet_since, outgoing, value_bytes } =
            &mut self.transfers;
        *outgoing = BTreeMap::from_iter(raft.snapshot_transfers().map(|(follower, chunk)| {
            let mut transfer = outgoing.get(&follower).copied().unwrap_or_default();
            if transfer.chunk != chunk {
                (transfer.chunk, transfer.pinned_until) = (chunk, now + STALL_TIME);
            }
            (follower, transfer)
        }));
        let has_room = usage.is_none_or(|usage| !usage.is_full);
        let pinned = outgoing.values().filter(|it| has_room && now < it.pinned_until);
        let mut table = self.store.table();
        table.pins.being_sent = pinned.map(|it| it.chunk.0).collect();
        *value_bytes = if outgoing.is_empty() { 0 } else { table.counts.live_bytes };
        drop(table);

        *quiet_since = raft.leader().map(|_| quiet_since.unwrap_or(now));
        // A leader repeats a chunk rarely if its answers have been slow.
        let timeout = if incoming.is_some() { 12 * STALL_TIME } else { STALL_TIME };
        if raft.role_name() == RoleName::Leader
            || quiet_since.is_some_and(|since| since + timeout <= now)
            || incoming.as_ref().is_some_and(|it| it.meta.position.index <= raft.log().committed())
        {
            *incoming = None;
            earlier.clear();
        }
        incoming.as_mut().filter(|it| it.pin.is_durable())?.held_chunk.take()
    }
}
