//! What the probes to one voter say about the round trip to it.
//!
//! Each *period* (usually a second) gets the mean of its probes, so a link that delays only some
//! packets counts. The periods are then ranked, so a single pause does not.

use std::collections::VecDeque;
use std::time::Duration;

use super::verdict::FACTOR_MIN;
use crate::side_message::RoundTrip;
use crate::types::Time;

pub(super) const PROBES_PER_PERIOD: usize = 5;
const PERIODS_KEPT: usize = 12;
/// In how many of those a round trip is reached before it is typical.
const TYPICAL_PERIODS: usize = 7;
/// A voter that has missed so many probes in a row is down, not slow. Its silence counts as one lost
/// probe, and what was measured before still counts when it returns.
const SILENT_PROBES: usize = 3 * PROBES_PER_PERIOD;
/// A pause or a restart loses probes once. A link that does so this often is lossy.
const LOSSES_MIN: usize = 3;
/// A voter that has not come near its best for so long has moved away.
const BEST_LIFETIME: Duration = Duration::from_secs(3600);

#[derive(Default)]
pub(super) struct Probes {
    /// When each probe was sent, and when it was answered; oldest first.
    sent: VecDeque<(Time, Option<Time>)>,
    /// While the voter is down: when the first probe was sent that it has missed.
    silent_since: Option<Time>,
    /// The shortest round trip, and when one was last near it.
    best: Option<(Duration, Time)>,
}

impl Probes {
    pub fn record_sent(&mut self, now: Time) {
        if self.sent.len() == PERIODS_KEPT * PROBES_PER_PERIOD {
            self.sent.pop_front();
        }
        self.sent.push_back((now, None));
    }

    pub fn record_echo(&mut self, sent_at: Time, now: Time) {
        let Some((_, answered_at @ None)) = self.sent.iter_mut().rfind(|(at, _)| *at == sent_at)
        else {
            return;
        };
        *answered_at = Some(now);
        let time = now.since(sent_at);
        self.best = match self.best {
            Some((best, _)) if time <= best * FACTOR_MIN => Some((best.min(time), now)),
            Some((best, at)) if now < at + BEST_LIFETIME => Some((best, at)),
            _ => Some((time, now)),
        };
        if let Some(since) = self.silent_since.take() {
            self.sent.retain(|(at, _)| *at <= since || sent_at <= *at);
        }
    }

    /// `None` while too little is known. A missing answer counts as one that takes half a period.
    pub fn end_period(&mut self, now: Time, period: Duration) -> Option<RoundTrip> {
        let missed = self.sent.iter().rev().take_while(|(_, answered_at)| answered_at.is_none());
        if let Some((count, (first_at, _))) = (1..).zip(missed).last()
            && SILENT_PROBES <= count
        {
            self.silent_since.get_or_insert(*first_at);
        }
        if let Some(since) = self.silent_since {
            self.sent.retain(|(at, _)| *at <= since);
            return None;
        }
        let time_of = |probe| time_of(probe, now, period);
        let periods = self.sent.make_contiguous().rchunks_exact(PROBES_PER_PERIOD);
        let mut means = Vec::from_iter(
            periods.map(|it| it.iter().map(time_of).sum::<Duration>() / PROBES_PER_PERIOD as u32),
        );
        means.sort_unstable_by(|a, b| b.cmp(a));
        Some(RoundTrip { typical: *means.get(TYPICAL_PERIODS - 1)?, high: means[1] })
    }

    /// Whether the voter loses probes, or answers far more slowly than at its best. `None` if it is down.
    pub fn is_ailing(&self, now: Time, period: Duration, margin: Duration) -> Option<bool> {
        let (best, _) = self.best.filter(|_| self.silent_since.is_none())?;
        let times = Vec::from_iter(self.sent.iter().map(|it| time_of(it, now, period)));
        // Over TCP, a lost packet shows as an answer that is 200 ms late.
        let is_lost = |time: &Duration| best + period / 5 <= *time;
        let losses = times.chunk_by(|a, b| is_lost(a) == is_lost(b)).filter(|it| is_lost(&it[0]));
        let is_slow = |time: &&Duration| (best * FACTOR_MIN).max(best + margin) <= **time;
        let answered = self.sent.iter().zip(&times).filter(|(probe, _)| probe.1.is_some());
        let newest = answered.rev().take(SILENT_PROBES).map(|(_, time)| time);
        Some(LOSSES_MIN <= losses.count() || SILENT_PROBES / 2 < newest.filter(is_slow).count())
    }
}

fn time_of(
    &(sent_at, answered_at): &(Time, Option<Time>),
    now: Time,
    period: Duration,
) -> Duration {
    answered_at.unwrap_or(now.min(sent_at + period / 2)).since(sent_at)
}
