//! Checks that a destination obeys the speed limit of the shard map (rule I18).
//!
//! A move copies its data in pieces. This checker sees only when each piece is applied, not when it
//! was fetched. A leader fetches a piece only after the previous piece was applied. So the apply
//! time of one piece is a lower bound for the fetch time of the next.

use std::time::Duration;

use raft_core::types::{Term, Time};

use super::StagedPiece;
use crate::rules::{CheckResult, Rule, ensure};

/// The speed of the imports of one cluster.
#[derive(Default)]
pub(super) struct Speed {
    /// In bytes per second; 0 for no limit.
    limit: u64,
    /// The term and the apply time of the last piece; `None` after the limit has changed.
    last: Option<(Term, Time)>,
    /// The earliest time at which the limit allows the next piece.
    allowed_at: Time,
}

impl Speed {
    pub fn set_limit(&mut self, limit: u64) {
        if self.limit != limit {
            *self = Speed { limit, ..Speed::default() };
        }
    }

    /// Whether the limit allows no further piece at this time.
    pub fn must_wait(&self, now: Time) -> bool {
        now < self.allowed_at
    }

    /// Checks a piece that was applied now. Each new leader starts the rate limit afresh. The limit
    /// does not delay catch-up pieces, which contain keys that changed during the copy.
    pub fn check_piece(&mut self, now: Time, term: Term, piece: &StagedPiece) -> CheckResult {
        let last = self.last.replace((term, now));
        let Some((_, fetched_after)) = last.filter(|it| it.0 == term && self.limit != 0) else {
            self.allowed_at = Time::default();
            return Ok(());
        };
        ensure(piece.from.is_past_first_pass() || !self.must_wait(now), Rule::I18, || {
            format!("a limit of {} bytes/s allows no piece before {}", self.limit, self.allowed_at)
        })?;
        // Require only 90 % of the time (900,000 us per second), because a clock may run 10 % fast.
        let transfer_time = Duration::from_micros(piece.bytes as u64 * 900_000 / self.limit);
        self.allowed_at = self.allowed_at.max(fetched_after) + transfer_time;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn i18_pieces_keep_the_speed_limit() {
        // Each piece is given as its term and the millisecond at which it is applied.
        let are_allowed = |pieces: &[(u64, u64)]| {
            let mut speed = Speed::default();
            speed.set_limit(100);
            let piece = StagedPiece { bytes: 100, ..StagedPiece::default() };
            pieces.iter().all(|(term, millis)| {
                speed
                    .check_piece(Time(0) + Duration::from_millis(*millis), Term(*term), &piece)
                    .is_ok()
            })
        };
        assert!(are_allowed(&[(1, 0), (1, 1000), (1, 2000), (1, 3000)]));
        assert!(!are_allowed(&[(1, 0), (1, 500), (1, 1000), (1, 1500)]));
        assert!(are_allowed(&[(1, 0), (1, 500), (1, 1000), (2, 1500)]));
    }
}
