//! Checks that a cluster serves again after the faults, and continues to serve.
//!
//! When the faults end, the nodes of one quorum can reach each other again. One node outside that
//! quorum might still start elections. Four conditions then have to become true in this order, each
//! within its time limit ([`Bounds`]):
//!
//! 1. The quorum follows one leader.
//! 2. A write that began after the faults succeeds, and then a read.
//! 3. All open requests have ended, and all nodes of the quorum hold the same log.
//! 4. The leader is not replaced.
//!
//! The simulator calls [`Liveness::check`] regularly.

use std::fmt;
use std::time::Duration;

use raft_core::types::Time;

use crate::plan::OpKind;

/// How long each condition may take.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Bounds {
    /// The time limit until the whole quorum follows one leader.
    pub elect_within: Duration,
    /// The time limit until a write and a read have succeeded. Some nodes of the quorum may need a
    /// snapshot first.
    pub serve_within: Duration,
    /// The time limit until all open requests have ended and all nodes hold the same log.
    pub settle_within: Duration,
    /// How long the leader must then remain the leader.
    pub stable_for: Duration,
}

/// Tracks which of the conditions a cluster has met since the faults ended.
#[derive(Clone, Debug)]
pub struct Liveness {
    faults_ended: Time,
    bounds: Bounds,
    had_leader: bool,
    has_written: bool,
    has_read: bool,
    settled: Option<Settled>,
}

/// When conditions 1 to 3 first held together, and how many elections there had been by then.
#[derive(Clone, Copy, Debug)]
struct Settled {
    since: Time,
    elections: u64,
}

/// The state of a cluster at some time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ClusterStatus {
    /// Whether all nodes of the quorum follow one leader.
    pub has_leader: bool,
    /// Whether no request is open.
    pub is_idle: bool,
    /// Whether all nodes of the quorum hold and have applied the same log.
    pub has_converged: bool,
    /// How many elections there have been so far.
    pub elections: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Progress {
    /// Not all conditions are met yet, but no time limit has passed.
    Waiting,
    /// All four conditions were met in time.
    Live,
    /// A condition did not become true in time.
    NotLive(NotLive),
}

/// Which condition did not become true in time (with its time limit), or did not stay true.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NotLive {
    NoLeader(Duration),
    NoWrite(Duration),
    NoRead(Duration),
    PendingRequests(Duration),
    Diverged(Duration),
    /// There were this many elections within this time, without a fault.
    ReElected(u64, Duration),
}

impl Liveness {
    /// Starts tracking. The time limits count from `faults_ended`.
    pub fn begin(faults_ended: Time, bounds: Bounds) -> Liveness {
        Liveness {
            faults_ended,
            bounds,
            had_leader: false,
            has_written: false,
            has_read: false,
            settled: None,
        }
    }

    /// The probe (test request) to send next: a write until one has succeeded, then a read.
    pub fn next_probe(&self) -> OpKind {
        if self.has_written { OpKind::Get } else { OpKind::Put }
    }

    /// Records that the last probe has succeeded.
    pub fn record_probe_success(&mut self) {
        self.has_read |= self.has_written;
        self.has_written = true;
    }

    pub fn has_served(&self) -> bool {
        self.has_written && self.has_read
    }

    /// Checks the conditions. `status` is the current state of the cluster.
    pub fn check(&mut self, now: Time, status: ClusterStatus) -> Progress {
        let Bounds { elect_within, serve_within, settle_within, stable_for } = self.bounds;
        self.had_leader |= status.has_leader;
        if let Some(Settled { since, elections }) = self.settled {
            let new_elections = status.elections - elections;
            // A transfer of leadership that had already begun may cause one election.
            return if 1 < new_elections {
                Progress::NotLive(NotLive::ReElected(new_elections, now.since(since)))
            } else if since + stable_for <= now {
                Progress::Live
            } else {
                Progress::Waiting
            };
        }
        if self.has_served() && status.has_leader && status.is_idle && status.has_converged {
            self.settled = Some(Settled { since: now, elections: status.elections });
        }
        let elapsed = now.since(self.faults_ended);
        let conditions = [
            (!self.had_leader, elect_within, NotLive::NoLeader as fn(Duration) -> NotLive),
            (!self.has_written, serve_within, NotLive::NoWrite),
            (!self.has_read, serve_within, NotLive::NoRead),
            (!status.is_idle, settle_within, NotLive::PendingRequests),
            (!(status.has_converged && status.has_leader), settle_within, NotLive::Diverged),
        ];
        let missed_condition =
            conditions.into_iter().find(|(is_unmet, bound, _)| *is_unmet && *bound <= elapsed);
        missed_condition
            .map_or(Progress::Waiting, |(_, bound, reason)| Progress::NotLive(reason(bound)))
    }
}

impl fmt::Display for NotLive {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (what, after) = match self {
            NotLive::NoLeader(after) => ("the quorum does not follow one leader", after),
            NotLive::NoWrite(after) => ("no new write has succeeded", after),
            NotLive::NoRead(after) => ("no new read has succeeded", after),
            NotLive::PendingRequests(after) => ("open requests have not ended", after),
            NotLive::Diverged(after) => ("not all nodes hold the same log", after),
            NotLive::ReElected(times, within) => {
                return write!(
                    f,
                    "{times} elections within {within:?} although there was no fault"
                );
            }
        };
        write!(f, "{what} {after:?} after the faults ended")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const BOUNDS: Bounds = Bounds {
        elect_within: Duration::from_nanos(10),
        serve_within: Duration::from_nanos(20),
        settle_within: Duration::from_nanos(30),
        stable_for: Duration::from_nanos(100),
    };
    const HEALTHY: ClusterStatus =
        ClusterStatus { has_leader: true, is_idle: true, has_converged: true, elections: 7 };

    fn after_faults() -> Liveness {
        Liveness::begin(Time(1_000), BOUNDS)
    }

    #[test]
    fn a_cluster_is_live_after_it_was_healthy_for_long_enough() {
        let mut liveness = after_faults();
        assert_eq!(liveness.check(Time(1_001), HEALTHY), Progress::Waiting);
        (0..2).for_each(|_| liveness.record_probe_success());
        assert_eq!(liveness.check(Time(1_002), HEALTHY), Progress::Waiting);
        assert_eq!(liveness.check(Time(1_101), HEALTHY), Progress::Waiting);
        assert_eq!(liveness.check(Time(1_102), HEALTHY), Progress::Live);
    }

    #[test]
    fn each_condition_has_its_time_limit() {
        let cases = [
            (
                ClusterStatus { has_leader: false, ..HEALTHY },
                10,
                NotLive::NoLeader(BOUNDS.elect_within),
            ),
            (
                ClusterStatus { is_idle: false, ..HEALTHY },
                30,
                NotLive::PendingRequests(BOUNDS.settle_within),
            ),
            (
                ClusterStatus { has_converged: false, ..HEALTHY },
                30,
                NotLive::Diverged(BOUNDS.settle_within),
            ),
        ];
        for (status, bound, reason) in cases {
            let mut liveness = after_faults();
            (0..2).for_each(|_| liveness.record_probe_success());
            assert_eq!(liveness.check(Time(1_000 + bound - 1), status), Progress::Waiting);
            assert_eq!(liveness.check(Time(1_000 + bound), status), Progress::NotLive(reason));
        }
        let mut never_served = after_faults();
        assert_eq!(never_served.check(Time(1_019), HEALTHY), Progress::Waiting);
        let reason = NotLive::NoWrite(BOUNDS.serve_within);
        assert_eq!(never_served.check(Time(1_020), HEALTHY), Progress::NotLive(reason));
        assert_eq!(reason.to_string(), "no new write has succeeded 20ns after the faults ended");
    }

    #[test]
    fn a_healthy_leader_must_not_be_replaced() {
        let mut liveness = after_faults();
        (0..2).for_each(|_| liveness.record_probe_success());
        assert_eq!(liveness.check(Time(1_002), HEALTHY), Progress::Waiting);
        let once = ClusterStatus { elections: 8, ..HEALTHY };
        assert_eq!(liveness.check(Time(1_050), once), Progress::Waiting);
        let twice = ClusterStatus { elections: 9, ..HEALTHY };
        let reason = NotLive::ReElected(2, Duration::from_nanos(58));
        assert_eq!(liveness.check(Time(1_060), twice), Progress::NotLive(reason));
        assert_eq!(reason.to_string(), "2 elections within 58ns although there was no fault");
    }
}
