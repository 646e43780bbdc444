//! How long a node waits for another node.
//!
//! The election timeout is the operator's statement of how late a healthy node can be, whether from
//! distance or from load. So these deadlines grow in proportion to it. They never fall below their
//! values at the default election timeout, because a short one says nothing about disks.
//!
//! A deadline is a constant at its place of use instead, if more than patience depends on it:
//!
//! - safety: how old a report, a claim or a last piece of a move may be, and how long slots stay frozen
//! - a promise to clients: the wait for a leader, the second in which a new shard map spreads, how
//!   stale a read may be, and the time in which a node stops

use std::time::Duration;

/// The election timeout up to which the deadlines have their smallest values.
const BASE_ELECTION_TIMEOUT: Duration = Duration::from_millis(400);

/// The deadlines between nodes, by the work that the other node has to do.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Deadlines {
    /// For an answer from memory. At least 500 ms.
    pub brief: Duration,
    /// For an answer on a new connection. At least 1 s.
    pub call: Duration,
    /// For an answer that needs a disk or a commit. At least 2 s.
    pub work: Duration,
    /// For such an answer from a cluster that may have to elect a leader first. At least 3 s.
    pub election: Duration,
    /// For several commits in a row, or a scan of the state. At least 5 s.
    pub change: Duration,
}

impl Deadlines {
    /// The deadlines of a node with this election timeout.
    pub fn new(election_timeout: Duration) -> Deadlines {
        let quarter = election_timeout.max(BASE_ELECTION_TIMEOUT) / 4;
        let [brief, call, work, election, change] =
            [5, 10, 20, 30, 50].map(|quarters| quarter.saturating_mul(quarters));
        Deadlines { brief, call, work, election, change }
    }

    /// The deadlines on behalf of a client that has `time_left`. They grow only up to half of it, so
    /// that the client can still be told which node is silent.
    #[must_use]
    pub fn within(self, time_left: Duration) -> Deadlines {
        let least = Deadlines::default();
        let limit = |deadline: Duration, least: Duration| deadline.min(time_left / 2).max(least);
        Deadlines {
            brief: limit(self.brief, least.brief),
            call: limit(self.call, least.call),
            work: limit(self.work, least.work),
            election: limit(self.election, least.election),
            change: limit(self.change, least.change),
        }
    }

    /// Like [`Deadlines::within`], for each of `node_count` nodes that are asked in turn.
    #[must_use]
    pub fn within_for_each(self, time_left: Duration, node_count: usize) -> Deadlines {
        self.within(time_left / u32::try_from(node_count.max(1)).unwrap_or(u32::MAX))
    }
}

impl Default for Deadlines {
    /// The smallest deadlines.
    fn default() -> Deadlines {
        Deadlines::new(BASE_ELECTION_TIMEOUT)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::Config;
    use crate::types::NodeId;

    const SMALLEST: [u128; 5] = [500, 1000, 2000, 3000, 5000];

    fn ms(count: u64) -> Duration {
        Duration::from_millis(count)
    }

    fn millis_of(Deadlines { brief, call, work, election, change }: Deadlines) -> [u128; 5] {
        [brief, call, work, election, change].map(|it| it.as_millis())
    }

    #[test]
    fn deadlines_grow_with_the_election_timeout_and_never_shrink() {
        for timeout in [ms(0), ms(150), Config::new(NodeId(1)).election_timeout_min] {
            assert_eq!(millis_of(Deadlines::new(timeout)), SMALLEST, "{timeout:?}");
        }
        assert_eq!(millis_of(Deadlines::new(ms(800))), SMALLEST.map(|it| 2 * it));
        assert_eq!(Deadlines::new(Duration::MAX).change, Duration::MAX);
    }

    #[test]
    fn a_client_keeps_half_of_its_time_unless_the_smallest_deadline_is_longer() {
        let long = Deadlines::new(ms(4000));
        assert_eq!(long.within(Duration::MAX), long);
        assert_eq!(millis_of(long.within(ms(5000))), [2500, 2500, 2500, 3000, 5000]);
        assert_eq!(millis_of(long.within(ms(0))), SMALLEST);
        assert_eq!(long.within_for_each(ms(6000), 3).brief, ms(1000));
        assert_eq!(long.within_for_each(ms(6000), 0).brief, ms(3000));
    }
}
