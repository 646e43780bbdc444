//! The only source of random numbers in the core. The seed comes from the config, so the core stays
//! deterministic. The numbers are predictable: do not use them for secrets.

use std::time::Duration;

use crate::types::split_mix;

/// A seeded stream of random numbers.
#[derive(Clone, Debug)]
pub(crate) struct Random(u64);

impl Random {
    pub(crate) fn new(seed: u64) -> Random {
        Random(seed)
    }

    pub(crate) fn next_u64(&mut self) -> u64 {
        split_mix(&mut self.0)
    }

    /// A uniformly distributed duration from `low` up to but not including `high`; `low` when the
    /// range is empty.
    pub(crate) fn duration_between(&mut self, low: Duration, high: Duration) -> Duration {
        let width_nanos = high.saturating_sub(low).as_nanos();
        let offset_nanos = (u128::from(self.next_u64()) * width_nanos) >> 64;
        // `offset_nanos` is at most `width_nanos`, so it fits in a u64 unless the range exceeds 584
        // years.
        low + Duration::from_nanos(u64::try_from(offset_nanos).unwrap_or(u64::MAX))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durations_stay_in_range_and_depend_only_on_the_seed() {
        let (low, high) = (Duration::from_millis(400), Duration::from_millis(800));
        let draw_durations = |seed| {
            let mut random = Random::new(seed);
            (0..1000).map(|_| random.duration_between(low, high)).collect::<Vec<_>>()
        };
        assert_eq!(draw_durations(7), draw_durations(7));
        assert_ne!(draw_durations(7), draw_durations(8));
        assert!(draw_durations(7).iter().all(|wait| low <= *wait && *wait < high));
        let spread = draw_durations(7)
            .iter()
            .max()
            .unwrap()
            .saturating_sub(*draw_durations(7).iter().min().unwrap());
        assert!(spread > Duration::from_millis(350), "the durations must cover most of the range");
        assert_eq!(Random::new(1).duration_between(low, low), low);
    }
}
