//! The counters of a node: plain numbers, for the embedding program to export. Counting costs one
//! relaxed atomic addition. Counters do not affect behavior, with one exception: the snapshot
//! writer pauses to leave disk time for the log, and shortens these pauses as `written_bytes` grows
//! (`throttle.rs`).

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use super::handle::Handle;
use super::prometheus::MetricsWriter;
use crate::consensus::event::ProposalRefusal;
use crate::proposals::Outcome;
use crate::state_machine::StateMachine;

/// Upper bounds of the buckets in the histogram of sync times, in microseconds. One more bucket
/// counts the syncs above the last bound.
pub const SYNC_BUCKETS_MICROS: [u64; 13] = [
    250, 500, 1_000, 2_000, 5_000, 10_000, 25_000, 50_000, 100_000, 250_000, 500_000, 1_000_000,
    5_000_000,
];

/// Declares each counter once, for [`NodeMetrics`] and for [`Counters`].
macro_rules! counters {
    ($($(#[doc = $doc:literal])* $name:ident,)*) => {
        /// The counters of a node at one moment. They count from the start of the node; sizes are
        /// in bytes.
        #[derive(Clone, Debug, Default, PartialEq, Eq)]
        pub struct NodeMetrics {
            $($(#[doc = $doc])* pub $name: u64,)*
            /// A histogram of sync times, with one count per bucket: see [`SYNC_BUCKETS_MICROS`].
            /// Unlike in Prometheus, a bucket does not include the counts of the lower buckets.
            pub sync_buckets: [u64; SYNC_BUCKETS_MICROS.len() + 1],
        }

        /// The atomic counters of which [`NodeMetrics`] is a copy.
        #[derive(Debug, Default)]
        pub(crate) struct Counters {
            $(pub(crate) $name: Counter,)*
            sync_buckets: [Counter; SYNC_BUCKETS_MICROS.len() + 1],
        }

        impl NodeMetrics {
            /// The name, the description and the value of each counter.
            fn all(&self) -> impl Iterator<Item = (&'static str, &'static str, u64)> {
                [$((stringify!($name), concat!($($doc),*), self.$name),)*].into_iter()
            }
        }

        impl Counters {
            /// The current values. Each is exact, but the counters are read one after another, not
            /// all at the same instant.
            pub(crate) fn read(&self) -> NodeMetrics {
                NodeMetrics {
                    $($name: self.$name.get(),)*
                    sync_buckets: std::array::from_fn(|i| self.sync_buckets[i].get()),
                }
            }
        }
    };
}

counters! {
    /// Proposals that came in, refused ones included.
    proposals,
    /// Proposals that were applied.
    proposals_applied,
    /// Proposals refused because this node was not the leader, or was transferring leadership.
    proposals_not_leader,
    /// Proposals refused because too many requests were in progress.
    proposals_busy,
    /// Proposals refused for another reason (too large, no space, past its deadline, stopping).
    proposals_refused,
    /// Proposals whose place in the log was taken by another entry.
    proposals_not_applied,
    /// Proposals with an unknown outcome.
    proposals_unknown,
    /// Proposals without an outcome yet.
    proposals_pending,
    /// Reads that came in.
    reads,
    /// Reads that were refused.
    reads_refused,
    /// Messages that came in from peers.
    messages_received,
    /// Messages handed to the transport.
    messages_sent,
    /// Incoming messages dropped because too many were queued, or because the node was stopping.
    messages_dropped,
    /// Times this node asked for votes.
    elections,
    /// Times this node saw a new leader (itself included).
    leader_changes,
    /// Passes (iterations) of the loop that runs Raft. Each handles the events that were waiting.
    passes,
    /// Batches written to the log, each with one sync.
    syncs,
    /// Time spent in these syncs, in microseconds.
    sync_micros,
    /// Syncs that took longer than `NodeOptions::slow_sync_threshold`.
    slow_syncs,
    /// Write requests from the consensus core that have been synced. A batch may contain several.
    writes,
    /// Bytes written to the log.
    written_bytes,
    /// The number of log files that were in use after the last batch was written.
    wal_segments,
    /// The size of the log files, including the next file, which is created in advance.
    wal_bytes,
    /// Snapshots that this node has written of its own state (not those received from a leader).
    snapshots_taken,
    /// Failed attempts of this node to write a snapshot of its own state.
    snapshots_failed,
}

impl<S: StateMachine> Handle<S> {
    /// The node's status and counters in the text format of Prometheus, as the body of `GET /metrics`.
    /// All names begin with `raft_`.
    pub fn prometheus_metrics(&self) -> String {
        let (status, metrics, mut text) = (self.status(), self.metrics(), MetricsWriter::default());
        let core = &status.core;
        for (name, help, value) in [
            ("raft_ready", "Whether this node should get clients.", self.is_ready().into()),
            ("raft_is_leader", "Whether this node leads.", status.is_leader().into()),
            ("raft_has_leader", "Whether this node knows a leader.", core.leader.is_some().into()),
            ("raft_term", "The current term.", core.term.0),
            ("raft_committed_index", "The last entry known to be committed.", core.committed.0),
            ("raft_applied_index", "The last entry that the state has.", core.applied.0),
            ("raft_voters", "The members that vote.", core.membership.voters().len() as u64),
        ] {
            text.gauge(name, help, value);
        }
        for (name, help, value) in metrics.all() {
            match name {
                "syncs" | "sync_micros" => {}
                "proposals_pending" | "wal_segments" | "wal_bytes" => {
                    text.gauge(&format!("raft_{name}"), help.trim(), value);
                }
                _ => text.counter(&format!("raft_{name}_total"), help.trim(), value),
            }
        }
        let name = "raft_sync_seconds";
        text.start_family(name, "histogram", "The time that a sync of the log takes.");
        text.histogram(name, &[], &SYNC_BUCKETS_MICROS, &metrics.sync_buckets, metrics.sync_micros);
        text.finish()
    }
}

impl Counters {
    /// Counts one synced batch; `writes` is the number of write requests in it. If `bytes` is 0,
    /// nothing is counted: the batch contained only snapshot chunks, so the log was neither written
    /// nor synced.
    pub(crate) fn count_sync(&self, duration: Duration, writes: u64, bytes: u64) {
        if bytes == 0 {
            return;
        }
        let micros = u64::try_from(duration.as_micros()).unwrap_or(u64::MAX);
        self.syncs.add(1);
        self.sync_micros.add(micros);
        self.sync_buckets[SYNC_BUCKETS_MICROS.partition_point(|&bound| bound < micros)].add(1);
        self.writes.add(writes);
        self.written_bytes.add(bytes);
    }

    pub(crate) fn count_outcome<R>(&self, outcome: &Outcome<R>) {
        let counter = match outcome {
            Outcome::Applied { .. } => &self.proposals_applied,
            Outcome::Refused(
                ProposalRefusal::NotLeader { .. } | ProposalRefusal::Transferring { .. },
            ) => &self.proposals_not_leader,
            Outcome::Refused(ProposalRefusal::Busy) => &self.proposals_busy,
            Outcome::Refused(_) => &self.proposals_refused,
            Outcome::NotApplied => &self.proposals_not_applied,
            Outcome::Unknown(_) => &self.proposals_unknown,
        };
        counter.add(1);
    }
}

/// One number that many threads may change.
#[derive(Debug, Default)]
pub(crate) struct Counter(AtomicU64);

impl Counter {
    pub(crate) fn add(&self, n: u64) {
        self.0.fetch_add(n, Ordering::Relaxed);
    }

    pub(crate) fn set(&self, n: u64) {
        self.0.store(n, Ordering::Relaxed);
    }

    pub(crate) fn get(&self) -> u64 {
        self.0.load(Ordering::Relaxed)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_sync_is_counted_in_the_lowest_bucket_that_fits() {
        let counters = Counters::default();
        for micros in [1, 250, 251, 6_000_000] {
            counters.count_sync(Duration::from_micros(micros), 2, 10);
        }
        // Only a chunk of a snapshot was written.
        counters.count_sync(Duration::ZERO, 1, 0);
        let metrics = counters.read();
        assert_eq!((metrics.syncs, metrics.writes, metrics.written_bytes), (4, 8, 40));
        assert_eq!(metrics.sync_buckets[..2], [2, 1]);
        assert_eq!(metrics.sync_buckets[SYNC_BUCKETS_MICROS.len()], 1);
    }
}
