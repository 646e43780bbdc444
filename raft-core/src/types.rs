//! The basic types that everything else uses: ids, terms, log positions and log entries.
//!
//! Every id has its own type, so that a term cannot be compared with an index by mistake. Ids are
//! printed the same way in logs, simulator transcripts, status pages and docs: `n1@2` is node 1 in
//! term 2, and `5@2` is the entry with index 5 and term 2.

use std::cmp::Ordering;
use std::fmt;
use std::ops::Add;
use std::time::Duration;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::membership::Membership;

/// Identifies a node: 64 random bits that are generated when its data directory is created. A
/// machine whose disk was wiped has forgotten its vote. It therefore gets a new id, so that no id
/// votes twice in a term. Printed as `n` and lower-case hex: `n1`, `n9f3a0c...`.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(transparent)]
pub struct NodeId(pub u64);

/// Identifies a cluster: a hash of its first membership. A cluster that was rebuilt by disaster
/// recovery gets a random id. Printed as 16 hex digits.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(transparent)]
pub struct ClusterId(pub u64);

/// A Raft term (section 3.3 of Ongaro's Raft thesis). Each term has at most one leader. The term of
/// a node never decreases. Term 0 comes before any election.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Term(pub u64);

/// An index in the log. The first entry has index 1; 0 is the index before it.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Index(pub u64);

/// The index of an entry, and the term in which it was created. If two logs contain the same
/// position, they are identical up to that entry (thesis 3.5, Log Matching).
///
/// Positions are ordered by term first, then by index. So the log with the greater last position is
/// the "more up-to-date" one (thesis 3.6.1).
#[derive(Clone, Copy, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct LogPosition {
    /// Its index in the log.
    pub index: Index,
    /// The term in which it was created.
    pub term: Term,
}

/// A point in time: nanoseconds since some fixed origin. The consensus core never reads a clock:
/// its caller passes in the time.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Time(pub u64);

/// One entry of the log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Entry {
    /// Its index and term.
    pub position: LogPosition,
    /// Its contents.
    pub payload: Payload,
}

/// The contents of a log entry.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Payload {
    /// An empty entry. A new leader appends one first, so that it can commit entries of earlier
    /// terms (thesis 6.4).
    Noop,
    /// A command for the state machine. Log, network and state machine share its bytes without
    /// copying.
    Command(Bytes),
    /// A new cluster membership. It takes effect as soon as it is appended (thesis 4.1).
    Membership(Membership),
}

/// The state that must survive a crash in addition to the log (thesis figure 3.1), so that a node
/// votes at most once in a term.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct HardState {
    /// The highest term seen.
    pub term: Term,
    /// The node that got our vote in that term.
    pub vote: Option<NodeId>,
}

/// Identifies a disk write that the consensus core requests: 1, 2, 3 ... within one run of a node.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct WriteId(pub u64);

/// Identifies a proposal. The proposer chooses the id, and never uses it twice.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ProposalId(pub u64);

/// Identifies an administrative request. Chosen by the sender, who never uses it twice.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct AdminRequestId(pub u64);

/// Identifies a read. Chosen by the reader, who never uses it twice.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ReadId(pub u64);

impl Index {
    /// The index before the first entry.
    pub const ZERO: Index = Index(0);

    /// The index after this one.
    #[must_use]
    pub fn next(self) -> Index {
        Index(self.0 + 1)
    }

    /// The index before this one; 0 for index 0.
    #[must_use]
    pub fn prev(self) -> Index {
        Index(self.0.saturating_sub(1))
    }
}

impl Term {
    /// The term after this one.
    #[must_use]
    pub fn next(self) -> Term {
        Term(self.0 + 1)
    }
}

impl LogPosition {
    /// The position before the first entry: `0@0`.
    pub const ORIGIN: LogPosition = LogPosition { index: Index(0), term: Term(0) };

    /// The entry with which a cluster is founded.
    pub(crate) const FIRST: LogPosition = LogPosition { index: Index(1), term: Term(1) };

    /// The position `index@term`.
    pub fn new(index: Index, term: Term) -> LogPosition {
        LogPosition { index, term }
    }
}

impl Ord for LogPosition {
    fn cmp(&self, other: &LogPosition) -> Ordering {
        (self.term, self.index).cmp(&(other.term, other.index))
    }
}

impl PartialOrd for LogPosition {
    fn partial_cmp(&self, other: &LogPosition) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl Time {
    /// The latest time there is: a deadline that never comes.
    pub const NEVER: Time = Time(u64::MAX);

    /// The time that has passed since `earlier`; zero if `earlier` is after `self`.
    #[must_use]
    pub fn since(self, earlier: Time) -> Duration {
        Duration::from_nanos(self.0.saturating_sub(earlier.0))
    }
}

impl Add<Duration> for Time {
    type Output = Time;

    fn add(self, duration: Duration) -> Time {
        let nanos = u64::try_from(duration.as_nanos()).unwrap_or(u64::MAX);
        Time(self.0.saturating_add(nanos))
    }
}

impl Entry {
    /// The entry's index.
    pub fn index(&self) -> Index {
        self.position.index
    }

    /// The entry's term.
    pub fn term(&self) -> Term {
        self.position.term
    }

    /// The approximate size of the entry in memory and on the network: its payload and a fixed
    /// overhead.
    pub fn size(&self) -> u64 {
        const OVERHEAD_BYTES: u64 = 48;
        OVERHEAD_BYTES
            + match &self.payload {
                Payload::Noop => 0,
                Payload::Command(bytes) => bytes.len() as u64,
                Payload::Membership(membership) => 64 * membership.members().count() as u64,
            }
    }
}

impl fmt::Display for NodeId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "n{:x}", self.0)
    }
}

impl fmt::Display for ClusterId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016x}", self.0)
    }
}

impl fmt::Display for LogPosition {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}@{}", self.index, self.term)
    }
}

impl fmt::Display for Entry {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.position)
    }
}

/// Implements `Display` and `Debug` to print the plain number, because log lines use both.
macro_rules! print_as_number {
    ($($name:ident),*) => {$(
        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                write!(f, "{}", self.0)
            }
        }
        impl fmt::Debug for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                write!(f, "{}", self.0)
            }
        }
    )*};
}
print_as_number!(Term, Index, Time);

macro_rules! debug_as_display {
    ($($name:ident),*) => {$(
        impl fmt::Debug for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                fmt::Display::fmt(self, f)
            }
        }
    )*};
}
debug_as_display!(NodeId, ClusterId, LogPosition);

/// Advances `state` and returns the next pseudo-random number, using SplitMix64 (Steele, Lea, Flood
/// 2014). The numbers are not cryptographically secure.
pub(crate) fn split_mix(state: &mut u64) -> u64 {
    *state = state.wrapping_add(0x9e37_79b9_7f4a_7c15);
    let mut z = *state;
    z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    z ^ (z >> 31)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn position(index: u64, term: u64) -> LogPosition {
        LogPosition::new(Index(index), Term(term))
    }

    /// Pitfall 24 of `docs/raft.md`: "more up-to-date" compares terms first, and indexes only
    /// within a term.
    #[test]
    fn pitfall_24_positions_compare_by_term_first() {
        assert!(position(9, 2) < position(1, 3));
        assert!(position(1, 3) < position(2, 3));
        assert_eq!(position(2, 3).cmp(&position(2, 3)), Ordering::Equal);
    }

    #[test]
    fn display_and_debug_print_the_same() {
        assert_eq!(format!("{} {:?}", NodeId(1), NodeId(0x2f)), "n1 n2f");
        assert_eq!(format!("{} {:?}", position(5, 2), position(5, 2)), "5@2 5@2");
        assert_eq!(ClusterId(0xabc).to_string(), "0000000000000abc");
    }

    #[test]
    fn time_saturates_at_both_ends() {
        assert_eq!(Time::NEVER + Duration::from_secs(1), Time::NEVER);
        assert_eq!(Time(3).since(Time(5)), Duration::ZERO);
    }
}
