//! The rules by which a mirror of a pair follows changes. No IO.
//!
//! Two changes of a key conflict if each was made before the other had arrived. The mirror from the
//! primary cluster copies every change. The one from the secondary cluster drops a change that
//! conflicts, because the primary's change is about to replace it. Copies are not copied back.

use std::collections::BTreeMap;

use bytes::Bytes;
use kv_client::{Event, EventId};

use super::Stop;
use super::mark::Mark;
use super::origin::has_record_name;
use crate::batch::Batch;
use crate::user_keys::is_user_key;

/// The memory for changes of the target that the other mirror has not dealt with yet.
const UNSEEN_BYTES_MAX: usize = 256 << 20;
const UNSEEN_OVERHEAD_BYTES: usize = 128;

/// A change in the source.
pub struct Change {
    /// `None` for a delete.
    pub value: Option<Bytes>,
    /// Whether the other mirror has made it.
    is_copy: bool,
    /// Whether a client has made it, or an earlier change of the key in the same batch.
    is_news: bool,
    /// The changes of the target before this one had arrived in the source at that time.
    pub seen: EventId,
    /// The position after it.
    pub next: EventId,
}

pub enum Verdict {
    Write,
    /// Write unless the key has changed in the target since the verdict.
    WriteIfUnchanged,
    Conflict,
    Echo,
}

/// Collects the events of the source.
pub struct SourceChanges {
    pub batch: Batch<Change>,
    /// The values for the mark that is written with the batch.
    pub next: EventId,
    pub seen: EventId,
    /// Whether the other mirror has left the round.
    pub has_round_ended: bool,
    mark_key: Bytes,
    round: u64,
    marked_revision: u64,
}

impl SourceChanges {
    /// Expects the events from the beginning of the revision of `own.next`.
    pub fn new(other_mark_key: Bytes, own: &Mark) -> SourceChanges {
        SourceChanges {
            batch: Batch::default(),
            next: own.next,
            seen: own.seen,
            has_round_ended: false,
            mark_key: other_mark_key,
            round: own.round,
            marked_revision: 0,
        }
    }

    pub fn push(&mut self, Event { id, key, record, .. }: Event) {
        if key == self.mark_key {
            match record.as_ref().and_then(Mark::from_record) {
                Some(other) if other.round == self.round => self.seen = self.seen.max(other.next),
                _ => self.has_round_ended = true,
            }
            (self.marked_revision, self.next) = (id.revision, self.next.max(id));
        } else if self.next <= id
            && record.as_ref().map_or_else(|| !has_record_name(&key), |it| is_user_key(&key, it))
        {
            self.next = EventId { number: id.number + 1, ..id };
            let (value, is_copy) = (record.map(|it| it.value), id.revision == self.marked_revision);
            let value_bytes = value.as_ref().map_or(0, Bytes::len);
            let is_news = !is_copy || self.batch.changes.get(&key).is_some_and(|it| it.is_news);
            let change = Change { value, is_copy, is_news, seen: self.seen, next: self.next };
            self.batch.add(key, value_bytes, change);
        }
    }

    /// Whether there is something to write. A mark alone is answered only if it shows that the last
    /// revision, the merge or the round is complete; otherwise the mirrors would answer each other for ever.
    pub fn is_due(&self, own: &Mark) -> bool {
        !self.batch.changes.is_empty()
            || self.has_round_ended
            || (own.next.number != 0 && own.next < self.next)
            || (own.seen.number != 0 && own.seen < self.seen)
            || (own.seen.revision..self.seen.revision).contains(&own.cut)
    }
}

/// The last change of each key of the target, until the source has seen it.
#[derive(Default)]
pub struct TargetChanges {
    /// The revision of the last mark. All earlier revisions have been pushed.
    pub marked_revision: u64,
    /// The last revision at which a client, not this mirror, may have changed a key.
    pub changed_revision: u64,
    mark_key: Bytes,
    /// Whether the source is the primary cluster.
    is_primary: bool,
    /// The position of each change, and whether it is a copy.
    unseen: BTreeMap<Bytes, (EventId, bool)>,
    keys_by_position: BTreeMap<EventId, Bytes>,
    unseen_bytes: usize,
}

impl TargetChanges {
    /// Expects the events from the beginning of the revision of `from`.
    pub fn new(mark_key: Bytes, is_primary: bool, from: EventId) -> TargetChanges {
        let changed_revision = from.revision - 1;
        TargetChanges { mark_key, is_primary, changed_revision, ..TargetChanges::default() }
    }

    pub fn push(&mut self, Event { id, key, record, .. }: Event) -> Result<(), Stop> {
        if key == self.mark_key {
            // The other mirror waits until a deleted mark is written again.
            self.marked_revision = record.ok_or(Stop::Restart)?.mod_revision;
        } else if record.is_none_or(|it| is_user_key(&key, &it)) {
            let is_copy = id.revision == self.marked_revision;
            self.changed_revision = if is_copy { self.changed_revision } else { id.revision };
            self.forget(&key);
            if self.is_primary || !is_copy {
                self.unseen_bytes += UNSEEN_OVERHEAD_BYTES + key.len();
                self.keys_by_position.insert(id, key.clone());
                self.unseen.insert(key, (id, is_copy));
            }
        }
        if self.unseen_bytes <= UNSEEN_BYTES_MAX { Ok(()) } else { Err(Stop::Gap) }
    }

    pub fn contains(&self, key: &Bytes) -> bool {
        self.unseen.contains_key(key)
    }

    /// Whether the verdict on this change depends on the changes of the target.
    pub fn affect(&self, change: &Change) -> bool {
        self.is_primary == change.is_copy
    }

    pub fn verdict(&self, key: &Bytes, change: &Change) -> Verdict {
        let rival = self.unseen.get(key).filter(|(id, _)| change.seen <= *id);
        match (self.is_primary, change.is_copy, rival) {
            (true, false, _) => Verdict::Write,
            (false, false, None) => Verdict::WriteIfUnchanged,
            (false, false, Some(_)) => Verdict::Conflict,
            (false, true, _) if change.is_news => Verdict::Conflict,
            // Two copies have crossed. A deleted key has no revision, so a condition cannot notice
            // that the primary has deleted it since the verdict. What the primary has now stays.
            (true, true, Some((_, true))) => Verdict::WriteIfUnchanged,
            (_, true, _) => Verdict::Echo,
        }
    }

    pub fn forget_before(&mut self, seen: EventId) {
        while let Some((_, key)) = self.keys_by_position.range(..seen).next() {
            self.forget(&key.clone());
        }
    }

    fn forget(&mut self, key: &Bytes) {
        if let Some((id, _)) = self.unseen.remove(key) {
            self.keys_by_position.remove(&id);
            self.unseen_bytes -= UNSEEN_OVERHEAD_BYTES + key.len();
        }
    }
}
