//! Rule I22 of `rules.rs`: snapshots are sent without waste. A leader does not resend a chunk that
//! is still in transit, and keeps the part of the log that the receiver needs next.

use std::collections::BTreeMap;
use std::time::Duration;

use raft_core::consensus::Raft;
use raft_core::types::{Index, LogPosition, NodeId, Time};
use raft_core::write::{SnapshotMeta, SnapshotWrite, Write};

use crate::plan::{Machine, Settings};
use crate::rules::{CheckResult, Rule, ensure};

/// A *repeat* is a chunk that is resent without waiting for a timeout. Even a correct leader sends
/// some repeats, after a connection breaks or the follower restarts. So a transfer may have this
/// many repeats, plus one for every four chunks sent.
const REPEAT_ALLOWANCE: u64 = 4;

/// The maximum size of an entry in a simulation run. Compaction removes only whole entries, so the
/// log that a leader keeps can be this much smaller than `retained_bytes_max`.
const ENTRY_BYTES_MAX: u64 = 32 << 10;

/// Counts the chunks of the snapshot that a leader is sending to one follower.
#[derive(Debug, Default)]
pub struct TransferStats {
    /// The position of the snapshot's last entry.
    position: LogPosition,
    /// The offset of the chunk that was sent last, and when it was sent.
    last_chunk: Option<(u64, Time)>,
    chunk_count: u64,
    /// How many chunks were resent without waiting for a timeout.
    repeat_count: u64,
}

impl TransferStats {
    /// Records that a chunk was sent. A resend after at least `resend_pause` does not count as a
    /// repeat, because the chunk was probably lost.
    pub fn record_chunk(
        &mut self,
        now: Time,
        resend_pause: Duration,
        meta: &SnapshotMeta,
        offset: u64,
    ) {
        if self.position != meta.position {
            *self = TransferStats { position: meta.position, ..TransferStats::default() };
        }
        // When the offset jumps back, only that one chunk counts as a repeat. The following chunks
        // do not, because a receiver that has lost everything needs them all again.
        let is_repeat = self.last_chunk.is_some_and(|(last_offset, sent_at)| {
            offset <= last_offset && now < sent_at + resend_pause
        });
        self.chunk_count += 1;
        self.repeat_count += u64::from(is_repeat);
        self.last_chunk = Some((offset, now));
    }

    /// Records that the receiver's process has ended. The last chunk may be lost, so resending it
    /// does not count as a repeat.
    pub fn on_receiver_exit(&mut self) {
        self.last_chunk = None;
    }

    /// Checks that the number of repeats is within the limit.
    pub fn check(&self, machine: Machine) -> CheckResult {
        let TransferStats { position, chunk_count, repeat_count, .. } = self;
        ensure(*repeat_count <= REPEAT_ALLOWANCE + chunk_count / 4, Rule::I22, || {
            format!(
                "{machine} resent {repeat_count} of {chunk_count} chunks of snapshot {position} too soon"
            )
        })
    }
}

/// Checks a leader that has just compacted its log; `old_log_start` is where the log began before
/// the compaction. The leader must keep the entries that each reachable follower needs next, up to
/// a total of `retained_bytes_max`. A follower that is receiving a snapshot needs the entries after
/// that snapshot. Any other follower needs the entries after the last one that it has acknowledged.
pub fn check_needed_entries_kept(
    machine: Machine,
    raft: &Raft,
    old_log_start: Index,
    transfers: &BTreeMap<NodeId, TransferStats>,
    settings: &Settings,
    has_lacked_room: impl Fn(NodeId) -> bool,
) -> CheckResult {
    let log = raft.log();
    let kept_bytes = log.size_between(log.start().index, log.snapshot().position.index);
    if settings.retained_bytes_max <= kept_bytes + ENTRY_BYTES_MAX {
        return Ok(());
    }
    let peers = raft.status().peers;
    // A follower counts as reachable if the leader has heard from it recently. This function has no
    // clock, so it estimates the present time as the last time that the leader heard from any node.
    // That estimate is too old if all followers are silent. `raft.last_contact()`, the time of the
    // last contact with a quorum, corrects it for a leader that is the only voter: such a leader is
    // a quorum by itself, so the call returns the present time.
    let estimated_now =
        peers.iter().map(|peer| peer.last_contact).chain([raft.last_contact()]).flatten().max();
    for peer in &peers {
        let timeout = settings.election_timeout_min / 2;
        let is_reachable = peer
            .last_contact
            .zip(estimated_now)
            .is_some_and(|(peer_contact, now)| now < peer_contact + timeout);
        let needs_entries_after = match (peer.replication_state, transfers.get(&peer.id)) {
            // A follower without room for the log is switched to the new snapshot at once.
            ("snapshot", _) if has_lacked_room(peer.id) => continue,
            // The leader may have turned to a newer snapshot, and sent no chunk of it yet.
            ("snapshot", Some(transfer)) => {
                let current = raft.snapshot_transfers().find(|(id, _)| *id == peer.id);
                current.map_or(transfer.position, |(_, (position, _))| position).index
            }
            _ => peer.matched,
        };
        let has_removed_needed_entries = is_reachable
            && old_log_start <= needs_entries_after
            && needs_entries_after < log.start().index;
        ensure(!has_removed_needed_entries, Rule::I22, || {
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

    /// Sends chunks of one byte with these offsets, one every `interval_ms`.
    fn check_transfer(interval_ms: u64, offsets: impl Iterator<Item = u64>) -> CheckResult {
        let position = LogPosition::new(Index(9), Term(2));
        let meta = SnapshotMeta { position, body_bytes: 100, ..SnapshotMeta::default() };
        let (mut transfer, mut now) = (TransferStats::default(), Time(0));
        for offset in offsets {
            now = now + Duration::from_millis(interval_ms);
            transfer.record_chunk(now, Duration::from_millis(300), &meta, offset);
        }
        transfer.check(Machine(0))
    }

    #[test]
    fn i22_a_chunk_is_sent_again_only_after_a_pause() {
        let once = || 0..100;
        let twice = || once().flat_map(|offset| [offset, offset]);
        assert!(check_transfer(1, once()).is_ok());
        assert!(
            check_transfer(1, once().chain(once())).is_ok(),
            "the receiver has lost everything"
        );
        assert!(check_transfer(1, once().chain(5..100)).is_ok(), "the receiver resumes at chunk 5");
        assert!(check_transfer(400, twice()).is_ok(), "each chunk was lost");
        assert_eq!(broken_rule(check_transfer(1, twice())), Rule::I22);
        assert_eq!(broken_rule(check_transfer(1, (0..20).map(|_| 0))), Rule::I22);
    }
}
