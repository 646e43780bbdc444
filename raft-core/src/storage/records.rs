//! Interprets the records of the write-ahead log, which is stored in files called *segments*.
//! [`LogRecord`] is one decoded record, and [`LogState`] is the state after replaying a sequence of
//! records. The code that writes the log and the code that recovers it both maintain a `LogState`,
//! so that they interpret the records in the same way. This module never accesses a file.

use bytes::Bytes;

use super::format::{Mismatch, Record, RecordKind};
use crate::buffer;
use crate::codec::{decode_payload, decode_snapshot_meta, encode_payload, encode_snapshot_meta};
use crate::state_machine::Malformed;
use crate::types::{Entry, HardState, Index, LogPosition, NodeId, Term};
use crate::write::SnapshotMeta;

/// How many snapshots are kept: the newest, and one to fall back to.
pub(super) const SNAPSHOTS_KEPT: usize = 2;

/// The payload of a state record without snapshots.
pub(super) const STATE_BYTES_MIN: usize = 17;

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum LogRecord {
    HardState(HardState),
    Entry(Entry),
    /// The log was truncated, and now ends with this entry.
    Truncate(LogPosition),
    /// A snapshot *mark* records that the snapshot's file is durable and has its final name.
    SnapshotMark {
        meta: SnapshotMeta,
        /// Whether the existing log is dropped, so that a new log begins after the snapshot.
        discards_log: bool,
    },
    /// This segment ends here.
    Close,
    /// The state at the beginning of this segment or batch.
    State {
        last_entry: LogPosition,
        hard_state: HardState,
        /// Oldest first.
        marked_snapshots: Vec<SnapshotMeta>,
    },
}

/// The state after replaying the records up to some point. Does not contain the entries themselves.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct LogState {
    pub hard_state: HardState,
    /// The snapshots that have a mark in the log, oldest first.
    pub marked_snapshots: Vec<SnapshotMeta>,
    pub positions: LogPositions,
}

/// The positions of a log: where it starts, where it ends, and where its terms change.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct LogPositions {
    /// The position before the first entry.
    start: LogPosition,
    /// The position of the first entry of each term, in order. For example, `[1@1, 3@4]` means that
    /// entries 1 and 2 have term 1, and that all later entries have term 4.
    term_starts: Vec<LogPosition>,
    /// The index of the last entry, or the index of `start` if the log is empty.
    last_index: Index,
}

impl LogRecord {
    /// Encodes the record. The bytes of a command are shared, not copied.
    pub fn encode(&self) -> Record<Bytes> {
        let record_at = |kind, position: LogPosition| {
            Record::<Bytes>::without_payload(kind, position.index.0, position.term.0)
        };
        match self {
            LogRecord::HardState(hard_state) => {
                let payload = match hard_state.vote {
                    Some(vote) => Bytes::copy_from_slice(&vote.0.to_le_bytes()),
                    None => Bytes::new(),
                };
                Record {
                    payload,
                    ..Record::without_payload(RecordKind::HardState, 0, hard_state.term.0)
                }
            }
            LogRecord::Entry(entry) => {
                let (sub_kind, payload) = encode_payload(&entry.payload);
                Record { sub_kind, payload, ..record_at(RecordKind::Entry, entry.position) }
            }
            LogRecord::Truncate(last) => record_at(RecordKind::Truncate, *last),
            LogRecord::SnapshotMark { meta, discards_log } => Record {
                sub_kind: u8::from(*discards_log),
                payload: encode_snapshot_meta(meta),
                ..record_at(RecordKind::SnapshotMark, meta.position)
            },
            LogRecord::Close => record_at(RecordKind::Close, LogPosition::default()),
            LogRecord::State { last_entry, hard_state, marked_snapshots } => Record {
                payload: encode_state(hard_state, marked_snapshots).into(),
                ..record_at(RecordKind::State, *last_entry)
            },
        }
    }

    /// Decodes a record. Payloads are copied into buffers of their own.
    pub fn decode(record: &Record<&[u8]>) -> Result<LogRecord, Malformed> {
        let position = LogPosition::new(Index(record.index), Term(record.term));
        match record.kind {
            RecordKind::HardState => {
                let vote = match record.payload {
                    [] => None,
                    payload => Some(NodeId(u64::from_le_bytes(
                        payload
                            .try_into()
                            .map_err(|_| Malformed::new("a vote that is not 8 bytes long"))?,
                    ))),
                };
                Ok(LogRecord::HardState(HardState { term: Term(record.term), vote }))
            }
            RecordKind::Entry => {
                let payload = decode_payload(record.sub_kind, buffer::from_slice(record.payload))?;
                Ok(LogRecord::Entry(Entry { position, payload }))
            }
            RecordKind::Truncate => Ok(LogRecord::Truncate(position)),
            RecordKind::SnapshotMark => {
                let meta = decode_snapshot_meta(record.payload)?;
                if meta.position != position {
                    let text = format!(
                        "a snapshot mark at {position} with metadata for {}",
                        meta.position
                    );
                    return Err(Malformed::new(text));
                }
                match record.sub_kind {
                    0 => Ok(LogRecord::SnapshotMark { meta, discards_log: false }),
                    1 => Ok(LogRecord::SnapshotMark { meta, discards_log: true }),
                    other => Err(Malformed::new(format!("a snapshot mark of sub-kind {other}"))),
                }
            }
            RecordKind::Close => Ok(LogRecord::Close),
            RecordKind::State => decode_state(position, record.payload),
        }
    }
}

fn encode_state(hard_state: &HardState, marked_snapshots: &[SnapshotMeta]) -> Vec<u8> {
    let mut bytes = Vec::with_capacity(STATE_BYTES_MIN);
    bytes.extend_from_slice(&hard_state.term.0.to_le_bytes());
    bytes.push(u8::from(hard_state.vote.is_some()));
    bytes.extend_from_slice(&hard_state.vote.map_or(0, |vote| vote.0).to_le_bytes());
    for snapshot in marked_snapshots {
        let meta = encode_snapshot_meta(snapshot);
        bytes.extend_from_slice(&(meta.len() as u32).to_le_bytes());
        bytes.extend_from_slice(&meta);
    }
    bytes
}

fn decode_state(last_entry: LogPosition, payload: &[u8]) -> Result<LogRecord, Malformed> {
    let too_short = || Malformed::new("a state record that ends early");
    let (term, rest) = payload.split_first_chunk::<8>().ok_or_else(too_short)?;
    let ([has_vote], rest) = rest.split_first_chunk::<1>().ok_or_else(too_short)?;
    let (vote, mut rest) = rest.split_first_chunk::<8>().ok_or_else(too_short)?;
    let vote = (*has_vote == 1).then(|| NodeId(u64::from_le_bytes(*vote)));
    let hard_state = HardState { term: Term(u64::from_le_bytes(*term)), vote };
    let mut marked_snapshots = Vec::new();
    while let Some((length, tail)) = rest.split_first_chunk::<4>() {
        let length = u32::from_le_bytes(*length) as usize;
        let (meta, tail) = tail.split_at_checked(length).ok_or_else(too_short)?;
        marked_snapshots.push(decode_snapshot_meta(meta)?);
        rest = tail;
    }
    match rest {
        [] => Ok(LogRecord::State { last_entry, hard_state, marked_snapshots }),
        _ => Err(too_short()),
    }
}

impl LogState {
    /// The state record with which the next segment begins.
    pub fn state_record(&self) -> LogRecord {
        let oldest_kept = self.marked_snapshots.len().saturating_sub(SNAPSHOTS_KEPT);
        LogRecord::State {
            last_entry: self.positions.last(),
            hard_state: self.hard_state,
            marked_snapshots: self.marked_snapshots[oldest_kept..].to_vec(),
        }
    }

    /// The state record with which a batch begins, so that damage before it can be repaired.
    pub fn batch_state_record(&self) -> LogRecord {
        let (last_entry, hard_state) = (self.positions.last(), self.hard_state);
        LogRecord::State { last_entry, hard_state, marked_snapshots: Vec::new() }
    }

    /// Applies a record to the state. If the record contradicts earlier records, returns an error
    /// and leaves the state unchanged. The file offset in the error is always 0, because only the
    /// caller knows where the record is stored.
    pub fn apply(&mut self, record: &LogRecord) -> Result<(), Mismatch> {
        match record {
            LogRecord::HardState(new) => {
                let old = self.hard_state;
                if new.term < old.term {
                    let expected = format!("a term of at least {}", old.term);
                    return Err(Mismatch::new(0, expected, new.term.to_string()));
                }
                // Raft thesis 3.4: a node votes at most once per term.
                if new.term == old.term && old.vote.is_some() && new.vote != old.vote {
                    let expected = format!("the same vote in term {} as before", old.term);
                    return Err(Mismatch::new(0, expected, "another one"));
                }
                self.hard_state = *new;
            }
            LogRecord::Entry(entry) => self.positions.append(entry.position)?,
            LogRecord::Truncate(last) => self.positions.truncate(*last)?,
            LogRecord::SnapshotMark { meta, discards_log } => {
                if *discards_log {
                    self.positions = LogPositions::starting_after(meta.position);
                } else if self.positions.contradicts(meta.position) {
                    let last = self.positions.last();
                    let expected = format!("a snapshot mark inside the log, which ends at {last}");
                    return Err(Mismatch::new(0, expected, meta.position.to_string()));
                }
                self.mark_snapshot(meta);
            }
            LogRecord::Close => {}
            LogRecord::State { last_entry, hard_state, marked_snapshots } => {
                let expected = (self.positions.last(), self.hard_state);
                let found = (*last_entry, *hard_state);
                if expected != found {
                    let describe =
                        |(last, hard_state)| format!("a state record of {last} and {hard_state:?}");
                    return Err(Mismatch::new(0, describe(expected), describe(found)));
                }
                marked_snapshots.iter().for_each(|meta| self.mark_snapshot_if_new(meta));
            }
        }
        Ok(())
    }

    /// Builds the state from which a replay starts, given the first record of the oldest segment.
    /// Returns `None` if `record` is not a state record.
    pub fn from_state_record(record: &LogRecord) -> Option<LogState> {
        let LogRecord::State { last_entry, hard_state, marked_snapshots } = record else {
            return None;
        };
        let positions = LogPositions::starting_after(*last_entry);
        Some(LogState {
            hard_state: *hard_state,
            marked_snapshots: marked_snapshots.clone(),
            positions,
        })
    }

    fn mark_snapshot(&mut self, meta: &SnapshotMeta) {
        self.marked_snapshots.retain(|known| known.position != meta.position);
        self.marked_snapshots.push(meta.clone());
    }

    fn mark_snapshot_if_new(&mut self, meta: &SnapshotMeta) {
        if self.marked_snapshots.iter().all(|known| known.position != meta.position) {
            self.marked_snapshots.push(meta.clone());
        }
    }
}

impl LogPositions {
    /// An empty log whose next entry follows `start`.
    pub fn starting_after(start: LogPosition) -> LogPositions {
        LogPositions { start, term_starts: Vec::new(), last_index: start.index }
    }

    /// The position before the first entry.
    pub fn start(&self) -> LogPosition {
        self.start
    }

    /// The last entry, or `start` when there is none.
    pub fn last(&self) -> LogPosition {
        match self.term_starts.last() {
            Some(term_start) => LogPosition::new(self.last_index, term_start.term),
            None => self.start,
        }
    }

    /// The position (index and term) of the entry with this index, if it is known.
    pub fn position_at(&self, index: Index) -> Option<LogPosition> {
        if index == self.start.index {
            return Some(self.start);
        }
        if self.last_index < index {
            return None;
        }
        let started_term_count = self.term_starts.partition_point(|first| first.index <= index);
        let term_start = self.term_starts.get(started_term_count.checked_sub(1)?)?;
        Some(LogPosition::new(index, term_start.term))
    }

    /// Whether the log has a different term at `position.index`, or ends before that index. Returns
    /// `false` for an index before the start of the log, where nothing is known.
    pub fn contradicts(&self, position: LogPosition) -> bool {
        self.start.index <= position.index && self.position_at(position.index) != Some(position)
    }

    fn append(&mut self, position: LogPosition) -> Result<(), Mismatch> {
        let last = self.last();
        let is_next_index = position.index.0.checked_sub(1) == Some(last.index.0);
        if !is_next_index || position.term < last.term {
            return Err(Mismatch::new(0, format!("the entry after {last}"), position.to_string()));
        }
        if self.term_starts.is_empty() || last.term < position.term {
            self.term_starts.push(position);
        }
        self.last_index = position.index;
        Ok(())
    }

    fn truncate(&mut self, new_last: LogPosition) -> Result<(), Mismatch> {
        if new_last.index < self.start.index {
            // The truncation point lies in a segment that was removed because a snapshot covers it.
            *self = LogPositions::starting_after(new_last);
            return Ok(());
        }
        if self.contradicts(new_last) {
            let expected = format!("a truncation inside the log, which ends at {}", self.last());
            return Err(Mismatch::new(0, expected, format!("a truncation to {new_last}")));
        }
        self.term_starts.retain(|first| first.index <= new_last.index);
        self.last_index = new_last.index;
        Ok(())
    }

    /// Removes the positions up to and including `new_start`; later ones stay.
    pub fn forget_through(&mut self, new_start: LogPosition) {
        if new_start.index <= self.start.index || self.contradicts(new_start) {
            return;
        }
        let started_term_count =
            self.term_starts.partition_point(|first| first.index <= new_start.index.next());
        self.term_starts.drain(..started_term_count.saturating_sub(1));
        if let Some(term_start) = self.term_starts.first_mut() {
            term_start.index = term_start.index.max(new_start.index.next());
        }
        self.start = new_start;
        if self.last_index == new_start.index {
            self.term_starts.clear();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(index: u64, term: u64) -> LogPosition {
        LogPosition::new(Index(index), Term(term))
    }

    fn log_of(entries: &[(u64, u64)]) -> LogPositions {
        let mut positions = LogPositions::default();
        for (index, term) in entries {
            positions.append(at(*index, *term)).expect("the test's entries follow each other");
        }
        positions
    }

    #[test]
    fn the_position_of_every_entry_is_known() {
        let positions = log_of(&[(1, 1), (2, 1), (3, 4), (4, 4), (5, 7)]);
        let known: Vec<_> = (0..7).map(|index| positions.position_at(Index(index))).collect();
        let expected =
            [(0, 0), (1, 1), (2, 1), (3, 4), (4, 4), (5, 7)].map(|(i, t)| Some(at(i, t)));
        assert_eq!(known[..6], expected);
        assert_eq!(known[6], None);
    }

    #[test]
    fn gaps_and_terms_that_decrease_are_refused() {
        let mut positions = log_of(&[(1, 1), (2, 3)]);
        assert!(positions.append(at(4, 3)).is_err());
        assert!(positions.append(at(3, 2)).is_err());
        assert!(positions.truncate(at(3, 3)).is_err());
        assert!(positions.truncate(at(1, 3)).is_err());
        assert_eq!(positions.last(), at(2, 3));
    }

    /// A record with a valid checksum can still contain any index. An append after index `u64::MAX`
    /// must fail instead of overflowing.
    #[test]
    fn nothing_follows_the_highest_index() {
        let mut positions = LogPositions::starting_after(at(u64::MAX, 1));
        assert!(positions.append(at(0, 1)).is_err() && positions.append(at(u64::MAX, 1)).is_err());
    }

    #[test]
    fn forgetting_a_prefix_keeps_the_later_positions() {
        for start in 0..=5 {
            let whole = log_of(&[(1, 1), (2, 1), (3, 4), (4, 4), (5, 7)]);
            let mut trimmed = whole.clone();
            trimmed.forget_through(whole.position_at(Index(start)).expect("a known index"));
            for index in start..7 {
                assert_eq!(
                    trimmed.position_at(Index(index)),
                    whole.position_at(Index(index)),
                    "start {start}"
                );
            }
            assert_eq!(trimmed.last(), whole.last());
            trimmed.append(at(6, 7)).expect("entry 6 follows the last entry");
            assert_eq!(trimmed.last(), at(6, 7));
        }
    }
}
