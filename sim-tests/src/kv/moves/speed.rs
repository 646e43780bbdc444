//! Checks that a cluster which imports keys from another cluster obeys the speed limit that the
//! shard map sets for such moves (rule I18 of `rules.rs`).
//!
//! A move copies its data in pieces. This checker sees only when each piece is applied, not when it
//! was fetched. A leader fetches a piece only after the previous piece was applied. So the apply
//! time of one piece is a lower bound for the fetch time of the next.

use std::time::Duration;

use raft_core::types::{Term, Time};

use super::ImportedPiece;
use crate::rules::{CheckResult, Rule, ensure};

/// Checks the speed of the imports of one cluster.
#[derive(Default)]
pub(super) struct SpeedChecker {
    /// In bytes per second; 0 for no limit.
    bytes_per_second_max: u64,
    /// The term and the apply time of the last piece; `None` after the limit has changed.
    last_piece: Option<(Term, Time)>,
    /// The earliest time at which the limit allows the next piece.
    next_piece_allowed_at: Time,
}

impl SpeedChecker {
    pub fn set_limit(&mut self, bytes_per_second_max: u64) {
        if self.bytes_per_second_max != bytes_per_second_max {
            *self = SpeedChecker { bytes_per_second_max, ..SpeedChecker::default() };
        }
    }

    /// Whether it is still too early for the next piece.
    pub fn must_wait(&self, now: Time) -> bool {
        now < self.next_piece_allowed_at
    }

    /// Checks a piece that was just applied. The check restarts in each term, because a new leader
    /// does not know how fast its predecessor fetched. A move first copies all its keys once, and
    /// only that first pass must obey the limit. Later pieces, which contain keys that changed
    /// during the copy, may come early.
    pub fn check_piece(&mut self, now: Time, term: Term, piece: &ImportedPiece) -> CheckResult {
        let previous_piece = self.last_piece.replace((term, now));
        let Some((_, earliest_fetch_time)) =
            previous_piece.filter(|it| it.0 == term && self.bytes_per_second_max != 0)
        else {
            self.next_piece_allowed_at = Time::default();
            return Ok(());
        };
        ensure(piece.start.is_past_initial_copy() || !self.must_wait(now), Rule::I18, || {
            format!(
                "a limit of {} bytes/s allows no piece before {}",
                self.bytes_per_second_max, self.next_piece_allowed_at
            )
        })?;
        // After this piece, the leader must wait `bytes / bytes_per_second_max` seconds before it
        // fetches the next. Require only 90 % of that time (900,000 microseconds per second),
        // because the leader's clock may run 10 % fast.
        let transfer_time =
            Duration::from_micros(piece.byte_count as u64 * 900_000 / self.bytes_per_second_max);
        self.next_piece_allowed_at =
            self.next_piece_allowed_at.max(earliest_fetch_time) + transfer_time;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn i18_pieces_obey_the_speed_limit() {
        // Each piece is given as its term and the millisecond at which it is applied.
        let are_allowed = |pieces: &[(u64, u64)]| {
            let mut checker = SpeedChecker::default();
            checker.set_limit(100);
            let piece = ImportedPiece { byte_count: 100, ..ImportedPiece::default() };
            pieces.iter().all(|(term, millis)| {
                checker
                    .check_piece(Time(0) + Duration::from_millis(*millis), Term(*term), &piece)
                    .is_ok()
            })
        };
        assert!(are_allowed(&[(1, 0), (1, 1000), (1, 2000), (1, 3000)]));
        assert!(!are_allowed(&[(1, 0), (1, 500), (1, 1000), (1, 1500)]));
        assert!(are_allowed(&[(1, 0), (1, 500), (1, 1000), (2, 1500)]));
    }
}
