//! The settings of a node's consensus core, with their defaults and trade-offs.

use std::time::Duration;

use crate::types::NodeId;

/// The settings of the core. Everything but the id has a default; see [`Config::new`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Config {
    /// This node.
    pub id: NodeId,
    /// Seeds the random numbers: election timeouts, and the first message id. The seed must differ
    /// between the nodes of a cluster, or their elections may collide forever. It must also change
    /// at each restart. Otherwise the node reuses its message ids, and may mistake a late answer to
    /// an old request for the answer to a new request.
    pub seed: u64,
    /// The interval between a leader's heartbeats. Default 75 ms. A shorter interval causes more
    /// idle traffic. With a longer interval, a lost append and a dead leader are noticed later.
    /// Should be at most a third of `election_timeout_min`.
    pub heartbeat_interval: Duration,
    /// The shortest election timeout. Each timeout is chosen at random between this value and twice
    /// this value. Default 400 ms. With a shorter timeout, leaders with slow disks or long pauses
    /// are replaced needlessly. With a longer timeout, a crashed leader is replaced later, unless a
    /// closed connection reveals the crash. Above the default, the other deadlines between members
    /// grow in proportion.
    pub election_timeout_min: Duration,
    /// The maximum total size of the entries in one append message. Default 1 MiB; can be set to at
    /// most 32 MiB. An entry above the limit is sent alone. A smaller limit means more messages; a
    /// larger limit means longer pauses between acknowledgements.
    pub append_bytes_max: u64,
    /// The maximum total size of the entries sent to one follower and not acknowledged yet. Default
    /// 8 MiB. With a smaller limit, distant followers fall behind. With a larger limit, more must
    /// be resent after a message is lost.
    pub inflight_bytes_max: u64,
    /// The maximum size of one command. Default 64 MiB + 64 KiB. A larger command is refused as
    /// `TooLarge`.
    pub entry_bytes_max: u64,
    /// The maximum total size of a leader's pending entries: those not yet committed, or not yet
    /// synced to its own disk. Default 256 MiB. Beyond this, proposals are refused as `Busy`. If no
    /// entry is pending, a single proposal is accepted even if it exceeds this limit.
    pub uncommitted_bytes_max: u64,
    /// The maximum total size of the entries passed to the state machine in one batch. Default 64
    /// KiB. A smaller limit needs more rounds of the node's event loop. With a larger limit,
    /// messages wait longer while a long log is replayed (applying a thousand small entries takes
    /// about a millisecond).
    pub apply_bytes_max: u64,
    /// The maximum number of reads that may wait at a time. On a leader, a read waits for a round
    /// of heartbeats to confirm the leadership; on a follower, it waits for the leader's answer.
    /// Default 65,536. Beyond this, reads are refused as `Busy`.
    pub reads_max: usize,
    /// A snapshot is due when the log since the last snapshot is larger than this many bytes, and
    /// also larger than that snapshot. Default 64 MiB. A smaller value causes more snapshots; a
    /// larger value uses more memory and slows down startup.
    pub snapshot_bytes: u64,
    /// A snapshot is also due when the log since the last snapshot holds this many entries, unless
    /// this node is sending a snapshot to a member. Default 1,000,000.
    pub snapshot_entries: u64,
    /// After a snapshot, the node drops the entries that the snapshot covers, but keeps this many
    /// bytes of them for slow followers. Default 16 MiB. With a smaller value, a follower that was
    /// offline needs a whole snapshot sooner. A larger value uses more memory.
    pub retained_bytes_min: u64,
    /// While a follower is catching up, a leader is allowed to keep more than `retained_bytes_min`
    /// after a snapshot: up to this many bytes. Default 256 MiB. With a smaller value and heavy
    /// writes, a follower that has just received a snapshot may immediately need another. A larger
    /// value uses more memory.
    pub retained_bytes_max: u64,
    /// How many bytes of a snapshot are sent in one message. Default 1 MiB; can be set to at most
    /// 32 MiB.
    pub chunk_bytes: u64,
}

impl Config {
    /// The defaults for this node. The seed is set to the id, which is good enough only for the
    /// first run. After a restart, the caller must set a different [`seed`](Config::seed).
    pub fn new(id: NodeId) -> Config {
        Config {
            id,
            seed: id.0,
            heartbeat_interval: Duration::from_millis(75),
            election_timeout_min: Duration::from_millis(400),
            append_bytes_max: 1 << 20,
            inflight_bytes_max: 8 << 20,
            entry_bytes_max: (64 << 20) + (64 << 10),
            uncommitted_bytes_max: 256 << 20,
            apply_bytes_max: 64 << 10,
            reads_max: 65_536,
            snapshot_bytes: 64 << 20,
            snapshot_entries: 1_000_000,
            retained_bytes_min: 16 << 20,
            retained_bytes_max: 256 << 20,
            chunk_bytes: 1 << 20,
        }
    }

    /// Validates the settings. Returns the first error, or `None` if they are valid.
    pub fn first_error(&self) -> Option<&'static str> {
        if self.heartbeat_interval.is_zero() {
            return Some("the heartbeat must be longer than zero");
        }
        if self.election_timeout_min < self.heartbeat_interval * 2 {
            return Some("the election timeout must be at least twice the heartbeat");
        }
        let sizes = [
            self.append_bytes_max,
            self.inflight_bytes_max,
            self.entry_bytes_max,
            self.uncommitted_bytes_max,
            self.apply_bytes_max,
            self.snapshot_bytes,
            self.snapshot_entries,
            self.chunk_bytes,
        ];
        if sizes.contains(&0) || self.reads_max == 0 {
            return Some("limits must be larger than zero");
        }
        if MESSAGE_BYTES_LIMIT < self.append_bytes_max.max(self.chunk_bytes) {
            return Some("a message may hold at most 32 MiB of entries or of a snapshot");
        }
        if ENTRY_BYTES_LIMIT < self.entry_bytes_max {
            return Some("an entry may hold at most 1 GiB + 16 MiB");
        }
        None
    }
}

/// The upper bound for `append_bytes_max` and `chunk_bytes`. The header of an encoded append grows
/// with the number of entries, and the codec refuses a header that is too long. Even if 32 MiB are
/// filled with the smallest possible entries, the header is still short enough.
const MESSAGE_BYTES_LIMIT: u64 = 32 << 20;

/// The upper bound for `entry_bytes_max`: 1 GiB for a value, and 16 MiB for the rest of its
/// command. An entry of this size plus its headers still fits the 32-bit length fields that are
/// used on disk and on the network.
pub(crate) const ENTRY_BYTES_LIMIT: u64 = (1 << 30) + (16 << 20);
