//! Checks that a cluster serves requests again after the simulator has stopped injecting faults,
//! and that it continues to serve them.
//!
//! When the faults end, the nodes of one quorum can reach each other again. One node outside that
//! quorum might still start elections. Four conditions then have to become true in this order, each
//! within its time limit ([`TimeLimits`]):
//!
//! 1. The quorum follows one leader.
//! 2. A write that began after the faults succeeds, and then a read.
//! 3. All pending requests have ended, and all nodes of the quorum hold the same log.
//! 4. The leader is not replaced.
//!
//! The simulator calls [`Liveness::check`] regularly.

use std::fmt;
use std::time::Duration;

use raft_core::types::Time;

use crate::plan::OpKind;

/// How long each condition may take.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TimeLimits {
    /// The time limit until the whole quorum follows one leader.
    pub elect_within: Duration,
    /// The time limit until a write and a read have succeeded. It must leave time to send a
    /// snapshot to the nodes of the quorum that lag far behind.
    pub serve_within: Duration,
    /// The time limit until all pending requests have ended and all nodes hold the same log.
    pub settle_within: Duration,
    /// How long the leader must then remain the leader.
    pub stable_for: Duration,
}

/// Tracks which of the conditions a cluster has met since the faults ended.
#[derive(Clone, Debug)]
pub struct Liveness {
    faults_ended_at: Time,
    limits: TimeLimits,
    had_leader: bool,
    has_written: bool,
    has_read: bool,
    settled: Option<Settled>,
}

/// The time at which conditions 1 to 3 first held together, and the number of elections until then.
#[derive(Clone, Copy, Debug)]
struct Settled {
    since: Time,
    election_count: u64,
}

/// The state of a cluster at some time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ClusterStatus {
    /// Whether all nodes of the quorum follow one leader.
    pub has_leader: bool,
    /// Whether all client requests have ended.
    pub is_idle: bool,
    /// Whether all nodes of the quorum hold and have applied the same log.
    pub has_converged: bool,
    /// How many elections there have been so far.
    pub election_count: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LivenessVerdict {
    /// Not all conditions are met yet, but no time limit has passed.
    Waiting,
    /// All four conditions were met in time.
    Live,
    /// A condition did not become true in time.
    NotLive(LivenessFailure),
}

/// Which condition a cluster did not meet. All variants but the last hold the missed time limit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LivenessFailure {
    NoLeader(Duration),
    NoWrite(Duration),
    NoRead(Duration),
    PendingRequests(Duration),
    NotConverged(Duration),
    /// The leader was replaced after conditions 1 to 3 had been met. Holds the number of elections
    /// since that moment, and the time since that moment.
    ReElected(u64, Duration),
}

impl Liveness {
    /// Starts tracking. The time limits count from `faults_ended_at`.
    pub fn begin(faults_ended_at: Time, limits: TimeLimits) -> Liveness {
        Liveness {
            faults_ended_at,
            limits,
            had_leader: false,
            has_written: false,
            has_read: false,
            settled: None,
        }
    }

    /// No election was possible for this long.
    pub fn postpone_election(&mut self, time: Duration) {
        self.limits.elect_within += time;
    }

    /// The probe (test request) to send next: a write until one has succeeded, then a read.
    pub fn next_probe(&self) -> OpKind {
        if self.has_written { OpKind::Get } else { OpKind::Put }
    }

    /// Records that the last probe has succeeded: first the write, and then the read.
    pub fn record_probe_success(&mut self) {
        self.has_read |= self.has_written;
        self.has_written = true;
    }

    pub fn have_probes_succeeded(&self) -> bool {
        self.has_written && self.has_read
    }

    /// Checks the conditions. `status` is the current state of the cluster.
    pub fn check(&mut self, now: Time, status: ClusterStatus) -> LivenessVerdict {
        let TimeLimits { elect_within, serve_within, settle_within, stable_for } = self.limits;
        self.had_leader |= status.has_leader;
        if let Some(Settled { since, election_count }) = self.settled {
            let new_elections = status.election_count - election_count;
            // Tolerate one election: a leadership transfer may still have been in progress.
            return if 1 < new_elections {
                LivenessVerdict::NotLive(LivenessFailure::ReElected(
                    new_elections,
                    now.since(since),
                ))
            } else if since + stable_for <= now {
                LivenessVerdict::Live
            } else {
                LivenessVerdict::Waiting
            };
        }
        if self.have_probes_succeeded()
            && status.has_leader
            && status.is_idle
            && status.has_converged
        {
            self.settled = Some(Settled { since: now, election_count: status.election_count });
        }
        let elapsed = now.since(self.faults_ended_at);
        let conditions = [
            (
                !self.had_leader,
                elect_within,
                LivenessFailure::NoLeader as fn(Duration) -> LivenessFailure,
            ),
            (!self.has_written, serve_within, LivenessFailure::NoWrite),
            (!self.has_read, serve_within, LivenessFailure::NoRead),
            (!status.is_idle, settle_within, LivenessFailure::PendingRequests),
            (
                !(status.has_converged && status.has_leader),
                settle_within,
                LivenessFailure::NotConverged,
            ),
        ];
        let missed_condition =
            conditions.into_iter().find(|(is_unmet, bound, _)| *is_unmet && *bound <= elapsed);
        missed_condition.map_or(LivenessVerdict::Waiting, |(_, bound, reason)| {
            LivenessVerdict::NotLive(reason(bound))
        })
    }
}

impl fmt::Display for LivenessFailure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (what, time_limit) = match self {
            LivenessFailure::NoLeader(after) => ("the quorum does not follow one leader", after),
            LivenessFailure::NoWrite(after) => ("no new write has succeeded", after),
            LivenessFailure::NoRead(after) => ("no new read has succeeded", after),
            LivenessFailure::PendingRequests(after) => ("open requests have not ended", after),
            LivenessFailure::NotConverged(after) => ("not all nodes hold the same log", after),
            LivenessFailure::ReElected(election_count, elapsed) => {
                return write!(
                    f,
                    "{election_count} elections within {elapsed:?} although there was no fault"
                );
            }
        };
        write!(f, "{what} {time_limit:?} after the faults ended")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LIMITS: TimeLimits = TimeLimits {
        elect_within: Duration::from_nanos(10),
        serve_within: Duration::from_nanos(20),
        settle_within: Duration::from_nanos(30),
        stable_for: Duration::from_nanos(100),
    };
    const HEALTHY: ClusterStatus =
        ClusterStatus { has_leader: true, is_idle: true, has_converged: true, election_count: 7 };

    fn new_liveness() -> Liveness {
        Liveness::begin(Time(1_000), LIMITS)
    }

    #[test]
    fn a_cluster_is_live_after_it_was_healthy_for_long_enough() {
        let mut liveness = new_liveness();
        assert_eq!(liveness.check(Time(1_001), HEALTHY), LivenessVerdict::Waiting);
        (0..2).for_each(|_| liveness.record_probe_success());
        assert_eq!(liveness.check(Time(1_002), HEALTHY), LivenessVerdict::Waiting);
        assert_eq!(liveness.check(Time(1_101), HEALTHY), LivenessVerdict::Waiting);
        assert_eq!(liveness.check(Time(1_102), HEALTHY), LivenessVerdict::Live);
    }

    #[test]
    fn each_condition_has_its_time_limit() {
        let cases = [
            (
                ClusterStatus { has_leader: false, ..HEALTHY },
                10,
                LivenessFailure::NoLeader(LIMITS.elect_within),
            ),
            (
                ClusterStatus { is_idle: false, ..HEALTHY },
                30,
                LivenessFailure::PendingRequests(LIMITS.settle_within),
            ),
            (
                ClusterStatus { has_converged: false, ..HEALTHY },
                30,
                LivenessFailure::NotConverged(LIMITS.settle_within),
            ),
        ];
        for (status, bound, reason) in cases {
            let mut liveness = new_liveness();
            (0..2).for_each(|_| liveness.record_probe_success());
            assert_eq!(liveness.check(Time(1_000 + bound - 1), status), LivenessVerdict::Waiting);
            assert_eq!(
                liveness.check(Time(1_000 + bound), status),
                LivenessVerdict::NotLive(reason)
            );
        }
        let mut never_served = new_liveness();
        assert_eq!(never_served.check(Time(1_019), HEALTHY), LivenessVerdict::Waiting);
        let reason = LivenessFailure::NoWrite(LIMITS.serve_within);
        assert_eq!(never_served.check(Time(1_020), HEALTHY), LivenessVerdict::NotLive(reason));
        assert_eq!(reason.to_string(), "no new write has succeeded 20ns after the faults ended");
    }

    #[test]
    fn a_healthy_leader_must_not_be_replaced() {
        let mut liveness = new_liveness();
        (0..2).for_each(|_| liveness.record_probe_success());
        assert_eq!(liveness.check(Time(1_002), HEALTHY), LivenessVerdict::Waiting);
        let one_more_election = ClusterStatus { election_count: 8, ..HEALTHY };
        assert_eq!(liveness.check(Time(1_050), one_more_election), LivenessVerdict::Waiting);
        let two_more_elections = ClusterStatus { election_count: 9, ..HEALTHY };
        let reason = LivenessFailure::ReElected(2, Duration::from_nanos(58));
        assert_eq!(
            liveness.check(Time(1_060), two_more_elections),
            LivenessVerdict::NotLive(reason)
        );
        assert_eq!(reason.to_string(), "2 elections within 58ns although there was no fault");
    }
}
