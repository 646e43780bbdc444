//! The mark: the one key that each mirror of a pair keeps in its target. No IO.
//!
//! Every transaction of the mirror writes the mark first. So the other mirror can tell copies from
//! changes, and the position is stored atomically with the keys, also in backups.

use bytes::Bytes;
use kv_client::{EventId, Record};
use serde::{Deserialize, Serialize};

const NAME_INFIX: &[u8] = b".kv-mirror/";
pub const VALUE_PREFIX: &str = "kv mirror: ";
const COPY_RANGES_MAX: usize = if cfg!(test) { 2 } else { 256 };

/// The key of a mark. It has the mirrored prefix, because a token may allow nothing else.
pub fn mark_key(prefix: &[u8], name: &str) -> Bytes {
    [prefix, NAME_INFIX, name.as_bytes()].concat().into()
}

/// The reverse of [`mark_key`].
pub fn split_key(key: &[u8]) -> Option<(&[u8], &[u8])> {
    let (folder, name) = key.split_at(key.iter().rposition(|byte| *byte == b'/')? + 1);
    Some((folder.strip_suffix(NAME_INFIX)?, name))
}

pub fn has_mark_name(key: &[u8]) -> bool {
    split_key(key).is_some()
}

/// Whether a mirror has written this key for its own use.
pub fn is_mark(key: &[u8], value: &[u8]) -> bool {
    value.starts_with(VALUE_PREFIX.as_bytes()) && has_mark_name(key)
}

/// The value of a mark. It is padded, since a store at its quota refuses a value that grows.
pub fn encode(content: &impl Serialize) -> Bytes {
    let json = serde_json::to_string(content).expect("a mark has only strings and numbers");
    format!("{VALUE_PREFIX}{json:500}").into()
}

pub fn decode<'a, T: Deserialize<'a>>(value: &'a [u8]) -> Option<T> {
    serde_json::from_slice(value.strip_prefix(VALUE_PREFIX.as_bytes())?).ok()
}

/// The state of one mirror of a pair. All revisions but `next` are the target's.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Mark {
    /// The id of the target. If the mark is found in another cluster, that one was restored.
    pub target: String,
    /// The id that the target had before a restore. The source still has a mark of that name.
    pub former_target: Option<String>,
    /// The `create_revision` of the mark. It shows how far a restore has raised the revisions.
    pub created: u64,
    /// Counts the merges. The mirrors work only while they are in the same round.
    pub round: u64,
    /// The revision that began the round. Earlier changes are merged, later ones are followed.
    pub cut: u64,
    /// Whether this mirror has done its part of the round's merge.
    pub is_merged: bool,
    /// The changes of the source before this one are dealt with.
    pub next: EventId,
    /// The other mirror's `next`, as of this mirror's `next`.
    pub seen: EventId,
    /// Inclusive ranges of revisions, from `seen` on, in which only this mirror changed keys.
    pub copies: Vec<(u64, u64)>,
    /// Up to this revision, a key can be a copy although `copies` does not say so.
    pub unsure_until: u64,
    /// Whether the target was restored since this mirror's last merge.
    #[serde(default, skip_serializing_if = "is_default")]
    pub is_restored: bool,
    /// Whether the mark's transaction has nothing else.
    #[serde(default, skip_serializing_if = "is_default")]
    pub is_alone: bool,
    #[serde(default, skip_serializing_if = "is_default")]
    pub undecided: Undecided,
}

/// Spans the revisions of the values that the last merge has left undecided. They lie before `next`,
/// but the other cluster may never have had them.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Undecided {
    pub source: Span,
    pub target: Span,
}

/// The first and the last revision.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Span(Option<(u64, u64)>);

impl Span {
    pub fn add(&mut self, revision: u64) {
        let (first, last) = self.0.unwrap_or((revision, revision));
        self.0 = Some((first.min(revision), last.max(revision)));
    }

    pub fn contains(self, revision: u64) -> bool {
        self.0.is_some_and(|(first, last)| first <= revision && revision <= last)
    }
}

fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}

impl Mark {
    pub fn from_record(record: &Record) -> Option<Mark> {
        let mut mark: Mark = decode(&record.value)?;
        if mark.created != 0 {
            let raised_by = record.create_revision.checked_sub(mark.created)?;
            let ranges = mark.copies.iter_mut().chain(&mut mark.undecided.target.0);
            let ranges = ranges.flat_map(|(first, last)| [first, last]);
            for revision in ranges.chain([&mut mark.seen.revision]) {
                *revision = revision.checked_add(raised_by)?;
            }
        }
        mark.created = record.create_revision;
        // A write cannot know its own revision, so the first mark of a round has 0 for it.
        mark.cut = if mark.cut == 0 { record.mod_revision } else { mark.cut };
        mark.unsure_until = mark.unsure_until.min(record.mod_revision);
        mark.add_copies(record.mod_revision, u64::MAX);
        (mark.cut <= record.mod_revision).then_some(mark)
    }

    /// Notes the write of this mark. Nobody else has changed a key after `changed_revision`.
    pub fn add_copies(&mut self, revision: u64, changed_revision: u64) {
        match self.copies.last_mut() {
            _ if self.is_alone => {}
            Some((_, last)) if changed_revision <= *last => *last = revision,
            _ => self.copies.push((revision, revision)),
        }
        self.copies.retain(|(_, last)| self.seen.revision <= *last);
        if COPY_RANGES_MAX < self.copies.len() {
            self.unsure_until = self.unsure_until.max(self.copies.remove(0).1);
        }
    }
}

/// The position after all changes of a revision.
pub fn after(revision: u64) -> EventId {
    EventId { revision: revision + 1, number: 0 }
}
