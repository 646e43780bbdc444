//! Rule I22 of `rules.rs`: snapshots are sent without waste. A leader does not resend a chunk that
//! is still in transit, and keeps the part of the log that the receiver needs next.

use std::collections::BTreeMap;
use std::time::Duration;

use raft_core::consensus::Raft;
use raft_core::types::{Index, LogPosition, NodeId, Time};
use raft_core::write::{SnapshotMeta, SnapshotWrite, Write};

use crate::plan::{Machine, Settings};
use crate::rules::{CheckResult, Rule, ensure};

/// A *repeat* is a chunk that is resent without waiting for a timeout. The allowed number of
/// repeats is this constant plus a quarter of all chunks sent. Broken connections and restarts of
/// the follower cause some resends.
const REPEATS_MAX: u64 = 4;

/// The maximum size of an entry in a simulation run. Logs are cut between entries, so the log that
/// a leader keeps can be this much smaller than `retained_bytes_max`.
const ENTRY_BYTES_MAX: u64 = 32 << 10;

/// A snapshot that a leader sends to a follower.
#[derive(Debug, Default)]
pub struct Transfer {
    /// The position of the snapshot's last entry.
    position: LogPosition,
    /// Where the last chunk began, and when it was sent.
    last: Option<(u64, Time)>,
    chunks: u64,
    /// How many chunks were sent again without a pause.
    repeats: u64,
}

impl Transfer {
    /// Records that a chunk was sent. A resend after at least `pause` does not count as a repeat,
    /// because the chunk was probably lost.
    pub fn record_chunk(&mut self, now: Time, pause: Duration, meta: &SnapshotMeta, offset: u64) {
        if self.position != meta.position {
            *self = Transfer { position: meta.position, ..Transfer::default() };
        }
        // When the offset jumps back, only that one chunk counts as a repeat. The following chunks
        // do not, because a receiver that has lost everything needs them all again.
        let is_repeat = self.last.is_some_and(|(last, at)| offset <= last && now < at + pause);
        self.chunks += 1;
        self.repeats += u64::from(is_repeat);
        self.last = Some((offset, now));
    }

    /// The process of the receiver has ended, so the last chunk may be lost.
    pub fn on_receiver_exit(&mut self) {
        self.last = None;
    }

    /// Checks that the number of repeats is within the limit.
    pub fn check(&self, machine: Machine) -> CheckResult {
        let Transfer { position, chunks, repeats, .. } = self;
        ensure(*repeats <= REPEATS_MAX + chunks / 4, Rule::I22, || {
            format!("{machine} resent {repeats} of {chunks} chunks of snapshot {position} too soon")
        })
    }
}

/// Checks a leader that has just compacted its log; `start` is where the log began before the
/// compaction. Unless the leader has reached its limit (`retained_bytes_max`), it must keep the
/// entries that each reachable follower needs next. These are the entries after the snapshot that
/// is being sent to the follower, or else after the last entry that the follower has acknowledged.
pub fn check_needed_entries_kept(
    machine: Machine,
    raft: &Raft,
    start: Index,
    transfers: &BTreeMap<NodeId, Transfer>,
    settings: &Settings,
) -> CheckResult {
    let log = raft.log();
    let kept_bytes = log.size_between(log.start().index, log.snapshot().position.index);
    if settings.retained_bytes_max <= kept_bytes + ENTRY_BYTES_MAX {
        return Ok(());
    }
    let peers = raft.status().peers;
    // If the leader is the only voter, `raft.contact()` is the present time.
    let newest_contact =
        peers.iter().map(|peer| peer.contact).chain([raft.contact()]).flatten().max();
    for peer in &peers {
        let timeout = settings.election_timeout_min / 2;
        let is_reachable = peer
            .contact
            .zip(newest_contact)
            .is_some_and(|(at, newest_contact)| newest_contact < at + timeout);
        let needs_entries_after = match (peer.state, transfers.get(&peer.id)) {
            ("snapshot", Some(transfer)) => transfer.position.index,
            _ => peer.matched,
        };
        let is_lost =
            is_reachable && start <= needs_entries_after && needs_entries_after < log.start().index;
        ensure(!is_lost, Rule::I22, || {
            format!(
                "{machine} removed entries after {needs_entries_after}, which {} needs, and kept \
                 {kept_bytes} bytes",
                peer.id
            )
        })?;
    }
    Ok(())
}

/// For each snapshot chunk in a write, the position of its snapshot.
pub fn chunk_positions(write: &Write) -> impl Iterator<Item = LogPosition> {
    write.snapshots.iter().filter_map(|it| match it {
        SnapshotWrite::Chunk { meta, .. } => Some(meta.position),
        SnapshotWrite::Install(_) | SnapshotWrite::RecordInLog(_) => None,
    })
}

#[cfg(test)]
mod tests {
    use raft_core::types::Term;

    use super::*;
    use crate::rules::broken_rule;

    /// Sends chunks of one byte with these offsets, one every `millis`.
    fn send(millis: u64, offsets: impl Iterator<Item = u64>) -> CheckResult {
        let position = LogPosition::new(Index(9), Term(2));
        let meta = SnapshotMeta { position, body_bytes: 100, ..SnapshotMeta::default() };
        let (mut transfer, mut now) = (Transfer::default(), Time(0));
        for offset in offsets {
            now = now + Duration::from_millis(millis);
            transfer.record_chunk(now, Duration::from_millis(300), &meta, offset);
        }
        transfer.check(Machine(0))
    }

    #[test]
    fn i22_a_chunk_is_sent_again_only_after_a_pause() {
        let once = || 0..100;
        let twice = || once().flat_map(|offset| [offset, offset]);
        assert!(send(1, once()).is_ok());
        assert!(send(1, once().chain(once())).is_ok(), "the receiver has lost everything");
        assert!(send(1, once().chain(5..100)).is_ok(), "the receiver resumes at chunk 5");
        assert!(send(400, twice()).is_ok(), "each chunk was lost");
        assert_eq!(broken_rule(send(1, twice())), Rule::I22);
        assert_eq!(broken_rule(send(1, (0..20).map(|_| 0))), Rule::I22);
    }
}
