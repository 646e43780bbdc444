//! The only source of random numbers in the core. It is seeded by the config, so the same inputs
//! give the same outputs. Not for secrets.

use std::time::Duration;

use crate::types::split_mix;

/// A seeded stream of random numbers.
#[derive(Clone, Debug)]
pub(crate) struct Random(u64);

impl Random {
    pub(crate) fn new(seed: u64) -> Random {
        Random(seed)
    }

    pub(crate) fn next(&mut self) -> u64 {
        split_mix(&mut self.0)
    }

    /// A uniformly distributed duration from `low` up to but not including `high`; `low` when the
    /// range is empty.
    pub(crate) fn between(&mut self, low: Duration, high: Duration) -> Duration {
        let width = high.saturating_sub(low).as_nanos();
        let offset_nanos = (u128::from(self.next()) * width) >> 64;
        // `offset_nanos` is at most `width`, so it fits in a u64 unless the range exceeds 584
        // years.
        low + Duration::from_nanos(u64::try_from(offset_nanos).unwrap_or(u64::MAX))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stays_in_range_and_repeats() {
        let (low, high) = (Duration::from_millis(400), Duration::from_millis(800));
        let draw = |seed| {
            let mut random = Random::new(seed);
            (0..1000).map(|_| random.between(low, high)).collect::<Vec<_>>()
        };
        assert_eq!(draw(7), draw(7));
        assert_ne!(draw(7), draw(8));
        assert!(draw(7).iter().all(|wait| low <= *wait && *wait < high));
        let spread = draw(7).iter().max().unwrap().saturating_sub(*draw(7).iter().min().unwrap());
        assert!(spread > Duration::from_millis(350), "draws cover the range");
        assert_eq!(Random::new(1).between(low, low), low);
    }
}
