//! Judges the disk and the elections by the recent growth of their counters. It reads no clock: `now`
//! is the uptime.

use std::collections::VecDeque;
use std::time::Duration;

/// Syncs are averaged over periods with at least this length and this many syncs. Each period counts
/// once, so neither one stall nor a million earlier syncs decide.
const PERIOD_MIN: Duration = Duration::from_secs(10);
const PERIOD_SYNCS_MIN: u64 = 20;
const PERIOD_COUNT: usize = 6;
const PERIOD_AGE_MAX: Duration = Duration::from_secs(600);
const SYNC_TIME_MAX: Duration = Duration::from_millis(10);

const HOUR: Duration = Duration::from_secs(3600);
const LEADER_CHANGES_PER_HOUR_MAX: u64 = 10;

#[derive(Default)]
pub struct RecentSyncs {
    /// The time and the two counters when the current period began.
    start: (Duration, u64, u64),
    /// The end and the mean sync time of each period.
    periods: VecDeque<(Duration, Duration)>,
}

impl RecentSyncs {
    pub fn record(&mut self, now: Duration, total_syncs: u64, total_micros: u64) {
        let (began_at, syncs_before, micros_before) = self.start;
        let syncs = total_syncs - syncs_before;
        if began_at + PERIOD_MIN <= now && PERIOD_SYNCS_MIN <= syncs {
            let mean = Duration::from_micros((total_micros - micros_before) / syncs);
            self.periods.truncate(PERIOD_COUNT - 1);
            self.periods.push_front((now, mean));
            self.start = (now, total_syncs, total_micros);
        }
        self.periods.retain(|(ended_at, _)| now < *ended_at + PERIOD_AGE_MAX);
    }

    /// How long a sync takes, if that was too long in most periods.
    pub fn slow_time(&self) -> Option<Duration> {
        if self.periods.len() < PERIOD_COUNT {
            return None;
        }
        let mut means: [Duration; PERIOD_COUNT] = std::array::from_fn(|i| self.periods[i].1);
        means.sort_unstable();
        Some(means[(PERIOD_COUNT - 1) / 2]).filter(|median| SYNC_TIME_MAX < *median)
    }
}

#[derive(Default)]
pub struct RecentLeaderChanges {
    total: u64,
    /// When the counter grew, and by how much.
    increases: Vec<(Duration, u64)>,
}

impl RecentLeaderChanges {
    pub fn record(&mut self, now: Duration, total: u64) {
        if self.total < total {
            self.increases.push((now, total - self.total));
            self.total = total;
        }
        self.increases.retain(|(at, _)| now < *at + HOUR);
    }

    /// The changes of the last hour, if they are too many.
    pub fn excessive_count(&self) -> Option<u64> {
        let count: u64 = self.increases.iter().map(|(_, count)| count).sum();
        (LEADER_CHANGES_PER_HOUR_MAX < count).then_some(count)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The verdict in ms after some phases: their seconds, syncs per second, and ms per sync.
    fn verdict_after(phases: &[(u64, u64, u64)]) -> Option<u128> {
        let (mut recent, mut now, mut syncs, mut micros) = (RecentSyncs::default(), 0, 0, 0);
        for (seconds, rate, ms) in phases {
            for _ in 0..*seconds {
                (now, syncs, micros) = (now + 1, syncs + rate, micros + rate * ms * 1000);
                recent.record(Duration::from_secs(now), syncs, micros);
            }
        }
        recent.slow_time().map(|it| it.as_millis())
    }

    #[test]
    fn a_disk_that_turns_slow_is_reported_soon_whatever_came_before() {
        assert_eq!(verdict_after(&[(86_400, 900, 1), (40, 20, 50)]), Some(50));
        assert_eq!(verdict_after(&[(86_400, 900, 1), (80, 1, 1000)]), Some(1000));
    }

    #[test]
    fn a_slow_disk_is_forgotten_when_it_recovers_or_rests() {
        assert_eq!(verdict_after(&[(86_400, 20, 50), (30, 20, 1)]), None);
        assert_eq!(verdict_after(&[(86_400, 20, 50), (600, 0, 0)]), None);
    }

    #[test]
    fn a_stall_a_short_time_or_few_syncs_make_no_disk_slow() {
        assert_eq!(verdict_after(&[(60, 20, 10), (1, 1, 30_000), (10, 20, 10)]), None);
        assert_eq!(verdict_after(&[(59, 20, 50)]), None);
        assert_eq!(verdict_after(&[(119, 1, 50)]), None);
    }

    #[test]
    fn leader_changes_count_for_one_hour() {
        let (mut recent, month) = (RecentLeaderChanges::default(), HOUR * 720);
        for (now, total, expected) in [
            (HOUR, 5, None),
            (month, 15, None),
            (month + HOUR / 2, 16, Some(11)),
            (month + HOUR, 16, None),
        ] {
            recent.record(now, total);
            assert_eq!(recent.excessive_count(), expected, "at {now:?}");
        }
    }
}
