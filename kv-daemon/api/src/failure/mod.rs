//! Why a request has failed, and whether a write may still have been applied.

mod denial;
mod unready;

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use carp::{ClusterName, Moved};
use serde::{Deserialize, Serialize};

pub use self::denial::{Denial, OverQuota};
pub use self::unready::Unready;

/// Why a request failed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Failure {
    /// What went wrong.
    pub reason: Reason,
    /// Whether a failed write may still have been applied; `None` for reads.
    pub outcome: Option<Outcome>,
}

/// A failure whose `outcome` is `None`. Use it where no write is in doubt, such as for a read.
impl From<Reason> for Failure {
    fn from(reason: Reason) -> Failure {
        Failure { reason, outcome: None }
    }
}

impl Failure {
    /// The value of this key cannot be read.
    pub fn damaged(key: Option<Bytes>) -> Failure {
        Reason::DamagedValue { key }.into()
    }

    /// The same failure with another outcome.
    pub fn with_outcome(self, outcome: Option<Outcome>) -> Failure {
        Failure { outcome, ..self }
    }

    /// The same failure, if it kept the answer to a write from being sent. The write has been applied,
    /// so its client must not hear "busy, try again".
    pub fn after_write(self) -> Failure {
        let reason = if self.is_busy() { Reason::Deadline } else { self.reason };
        Failure { reason, outcome: Some(Outcome::Unknown) }
    }

    /// Whether the node had no thread or no memory to spare.
    pub fn is_busy(&self) -> bool {
        self.reason == Reason::Busy
    }
}

/// Whether a failed write may have been applied.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Outcome {
    /// The write was not applied and never will be.
    NotApplied,
    /// The write may have been applied, or may be applied later.
    Unknown,
}

/// What went wrong.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Reason {
    /// No leader could be found in time.
    NoLeader,
    /// The leader changed or became unreachable while the write was in progress.
    LeaderLost,
    /// The node has too many requests in progress; the client can retry after a moment.
    Busy,
    /// The request's deadline passed.
    Deadline,
    /// The disk is full. Reads still work.
    NoSpace,
    /// The store has reached its quota, and the write needs more memory.
    Quota,
    /// The value is larger than this node allows.
    TooLarge {
        /// The limit, in bytes.
        bytes_max: u64,
    },
    /// A read with `max_stale` reached a node that has not heard from the leader for longer than
    /// that.
    TooStale {
        /// The time since the last contact with a leader; `None` if there was none.
        last_contact: Option<Duration>,
    },
    /// The requested revision is so old that the store has discarded it from its history.
    Compacted {
        /// The oldest revision that can be read.
        oldest: u64,
    },
    /// The store of this node has not reached the requested revision.
    FutureRevision {
        /// The revision of the store.
        current: u64,
    },
    /// There is no such lease, or it has just ended.
    NoLease {
        /// The id of the lease.
        id: u64,
    },
    /// There is a lease with this id already.
    LeaseExists {
        /// The id of the lease.
        id: u64,
    },
    /// The idempotency key was already used for a different write.
    IdempotencyKeyReused,
    /// The write has an idempotency key, so its answer must be saved for retries, but the store has
    /// no room for more saved answers.
    TooManyIdempotencyKeys,
    /// The request was forwarded too many times, because nodes disagreed about the leader, or
    /// clusters disagreed about the owner of the key.
    TooManyHops,
    /// This node is stopping.
    ShuttingDown,
    /// This node has not formed or joined a cluster yet.
    Forming,
    /// This node is restoring its state from its log or a snapshot, and cannot serve the request
    /// yet.
    Restoring,
    /// The request breaks a rule of the store, or another node sent something that this version
    /// cannot read.
    Invalid {
        /// The rule, as a sentence for the client.
        why: String,
    },
    /// The ranges of a transaction cover too many keys for one atomic step, or a lease would get
    /// too many keys.
    TooManyKeys,
    /// The key belongs to another cluster. This reason is sent to clients that keep their own shard
    /// map, so that they can correct that map.
    Moved(#[serde(with = "moved_as_json")] Box<Moved>),
    /// The keys of the request belong to more than one cluster.
    SeveralClusters {
        /// The keys of each cluster.
        owners: BTreeMap<ClusterName, Vec<Bytes>>,
    },
    /// The key is moving to another cluster, and the request could not wait any longer for the last
    /// step of that move.
    Moving,
    /// No node of the cluster that owns the key could be reached.
    Unreachable {
        /// The name of that cluster.
        cluster: ClusterName,
    },
    /// Another cluster has a newer shard map. This cluster must get that map before it can answer.
    MapBehind {
        /// The epoch of the newer map.
        epoch: u64,
    },
    /// A cluster that is listed in the shard map has no shard map itself, so it may hold keys that
    /// belong to other clusters.
    MapMissing {
        /// The name of that cluster.
        cluster: ClusterName,
    },
    /// The shard map was rejected; the previous one stays in use.
    MapRefused {
        /// The reason, as a sentence for the client.
        why: String,
    },
    /// This node started with an empty disk and formed a cluster of its own, but another cluster
    /// expects a member at this node's address. This node is probably that member and has lost its
    /// disk, so it refuses to answer from its own store.
    ExpectedByOtherCluster {
        /// The id of the other cluster.
        cluster: String,
    },
    /// This node was removed from its cluster.
    Removed {
        /// The URLs of the other members at the time of the removal.
        others: Vec<String>,
    },
    /// A transaction has a `PutKeepingExpiry` operation for a key that does not exist. That
    /// operation can only update an existing key.
    KeyNotFound,
    /// A transaction puts a key more than once.
    DuplicateKey {
        /// The key.
        key: Bytes,
    },
    // The last release cannot decode the following, so the codec sends each as one of the above.
    /// The rights or a quota for a prefix do not allow the request.
    #[serde(skip)]
    Denied(Denial),
    /// A value cannot be read, and no member has sent a good copy.
    #[serde(skip)]
    DamagedValue {
        /// The value's key, if it is known. It does not reach other nodes.
        key: Option<Bytes>,
    },
    /// A transaction has a range that may span several clusters.
    #[serde(skip)]
    RangeNeedsTag,
    /// The request would be right for one cluster, but here its answer would cover only a part of the store.
    #[serde(skip)]
    PartOfStore {
        /// Goes on after [`SEVERAL_CLUSTERS`] and a comma, and says what to do.
        advice: String,
    },
    /// This node does not know enough to answer.
    #[serde(skip)]
    Unready(Unready),
}

/// The message for [`Reason::DamagedValue`]. The last release knows the reason by this text.
pub const DAMAGED_VALUE: &str = "a value is damaged on this node, and no member has sent a good copy: \
                                 try again later, or write the key anew";

/// How the message for [`Reason::PartOfStore`] begins.
pub const SEVERAL_CLUSTERS: &str = "This store has several clusters";

const SPANNING_KEYS: &str = "the keys span the clusters";

/// The message in etcd's API for a request whose keys are spread over these clusters. No status code
/// tells this failure from others, so clients know it by its beginning.
pub fn spanning_keys_message<'a>(clusters: impl Iterator<Item = &'a ClusterName>) -> String {
    let names = clusters.map(ClusterName::as_str).collect::<Vec<_>>().join(", ");
    let names = if names.is_empty() { "of this store" } else { &names };
    format!(
        "{SPANNING_KEYS} {names}; give them a prefix with a {{tag}}. Outside of a \
         transaction, a range can also be read or deleted with the metadata `scatter: true`"
    )
}

/// Whether `message` is a [`spanning_keys_message`].
pub fn is_spanning_keys_message(message: &str) -> bool {
    message.starts_with(SPANNING_KEYS)
}

impl Reason {
    /// Decodes the message of a [`Reason::PartOfStore`] that another node has sent.
    pub fn decode_part_of_store(message: &str) -> Option<Reason> {
        let advice = message.strip_prefix(SEVERAL_CLUSTERS)?.strip_prefix(", ")?;
        Some(Reason::PartOfStore { advice: advice.to_owned() })
    }

    /// Creates a [`Reason::Invalid`]. `why` states the rule that the request breaks.
    pub fn invalid(why: impl Into<String>) -> Reason {
        Reason::Invalid { why: why.into() }
    }
}

/// Encodes a [`carp::Moved`] (a redirect to the cluster that owns a key) as the same JSON that
/// clients get. JSON is used here because its parser also validates the redirect.
mod moved_as_json {
    use carp::Moved;
    use serde::de::Error;
    use serde::{Deserialize, Deserializer, Serialize, Serializer};

    pub fn serialize<S: Serializer>(moved: &Moved, serializer: S) -> Result<S::Ok, S::Error> {
        moved.to_json().serialize(serializer)
    }

    pub fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Box<Moved>, D::Error> {
        let json = String::deserialize(deserializer)?;
        let moved = Moved::from_json(json.as_bytes());
        moved.map(Box::new).ok_or_else(|| D::Error::custom("not a valid redirect"))
    }
}
