//! The settings of a node, and the check that they are valid.

use std::time::Duration;

use super::errors::OpenError;
use super::inbox::InboxLimits;
use super::open::random_bits;
use crate::config::Config;
use crate::storage::StorageOptions;
use crate::types::NodeId;

/// The settings of a node. [`NodeOptions::default`] is safe, and right for most programs.
#[derive(Clone, Debug)]
pub struct NodeOptions {
    /// The settings of the consensus core: timeouts, sizes, when to take snapshots. Leave `id` at
    /// 0: a node uses the random id stored in its data directory, and rejects any other id. `seed`
    /// is mixed with new random bits at each start.
    pub config: Config,
    /// The log's settings. `seed` is mixed with new random bits at each start.
    pub storage: StorageOptions,
    /// How long [`submit`](super::Handle::submit) and [`read`](super::Handle::read) keep trying
    /// before they give up. Default 10 s. With a shorter timeout, requests might fail during an
    /// election. With a longer timeout, callers wait longer while there is no majority.
    pub request_timeout: Duration,
    /// How many messages, proposals and reads may be queued for the node to process.
    pub inbox: InboxLimits,
    /// The maximum number of proposals that may wait for an answer. The same limit applies
    /// separately to reads. Default 131,072. A lower limit refuses requests sooner. A higher limit
    /// uses more memory while no majority answers.
    pub waiting_max: usize,
    /// A disk sync slower than this is logged and counted. Default 100 ms.
    pub slow_sync_threshold: Duration,
    /// Lets a thread that proposes or reads run the node's event loop itself, instead of waking
    /// another thread. The calling thread runs the loop only if no other request is waiting.
    /// Default `false`.
    ///
    /// This option makes a single client faster, but can cause a deadlock. A thread that calls
    /// [`propose`](super::Handle::propose) or [`read`](super::Handle::read) may then run the
    /// transport's `send`, and the wakers of other clients. So the thread must not hold a lock that
    /// any of this code needs.
    pub step_on_caller: bool,
}

impl Default for NodeOptions {
    fn default() -> NodeOptions {
        NodeOptions {
            config: Config::new(NodeId(0)),
            storage: StorageOptions::new(random_bits()),
            request_timeout: Duration::from_secs(10),
            inbox: InboxLimits::default(),
            waiting_max: 131_072,
            slow_sync_threshold: Duration::from_millis(100),
            step_on_caller: false,
        }
    }
}

impl NodeOptions {
    /// Returns an error for settings with which the node `id` could not work.
    pub(super) fn check(&self, id: NodeId) -> Result<(), OpenError> {
        let refuse = |why: &str| Err(OpenError::Config(why.to_owned()));
        if ![NodeId(0), id].contains(&self.config.id) {
            return refuse(
                "leave `config.id` at 0: a node uses the random id stored in its data directory",
            );
        }
        if let Some(error) = self.config.first_error() {
            return refuse(error);
        }
        let InboxLimits { messages_max, proposals_max, reads_max, .. } = self.inbox;
        if [messages_max, proposals_max, reads_max, self.waiting_max].contains(&0) {
            return refuse(
                "`waiting_max` and the count limits in `inbox` must be larger than zero",
            );
        }
        if self.request_timeout.is_zero() {
            return refuse("`request_timeout` must be longer than zero");
        }
        check_storage(&self.storage)
    }
}

/// Rejects invalid log segment sizes.
pub(super) fn check_storage(options: &StorageOptions) -> Result<(), OpenError> {
    let (first_bytes, bytes_max) = (options.segment_bytes_first, options.segment_bytes_max);
    if 16 << 10 <= first_bytes
        && first_bytes <= bytes_max
        && first_bytes % 4096 == 0
        && bytes_max % 4096 == 0
    {
        return Ok(());
    }
    Err(OpenError::Config(format!(
        "invalid segment sizes (first {first_bytes}, maximum {bytes_max} bytes): both must be multiples of \
         4096 and at least 16 KiB, and the first must not exceed the maximum"
    )))
}
