//! The only source of random numbers in a simulation: a small generator with independent streams.
//!
//! A run has one root seed. Every subsystem (network, each disk, each clock, the scheduler ...)
//! draws from its own stream, which is identified by a name and a number. Drawing one more random
//! value from one stream does not change the values of the other streams.

use std::ops::Range;
use std::time::Duration;

use crate::types::split_mix;

/// A stream of random numbers (xoshiro256**). The same seed always gives the same numbers.
#[derive(Clone, Debug)]
pub struct Rng {
    state: [u64; 4],
}

impl Rng {
    /// A stream with this seed.
    pub fn new(seed: u64) -> Rng {
        let mut z = seed;
        let state = [(); 4].map(|()| split_mix(&mut z));
        Rng { state }
    }

    /// The stream of the subsystem `name` in the run with the seed `root_seed`. `number`
    /// distinguishes subsystems with the same name, such as several disks.
    pub fn stream(root_seed: u64, name: &str, number: u64) -> Rng {
        let mut z = root_seed ^ number.wrapping_mul(0xd6e8_feb8_6659_fd93);
        for byte in name.bytes() {
            z = split_mix(&mut z) ^ u64::from(byte);
        }
        Rng::new(z)
    }

    /// 64 random bits.
    pub fn bits(&mut self) -> u64 {
        let [a, b, c, d] = self.state;
        let result = b.wrapping_mul(5).rotate_left(7).wrapping_mul(9);
        let (c, d) = (c ^ a, d ^ b);
        self.state = [a ^ d, b ^ c, c ^ (b << 17), d.rotate_left(45)];
        result
    }

    /// A number from 0 up to, but not including, `bound`, which must be above 0. Uniform except
    /// for a bias of `bound` / 2^64.
    pub fn below(&mut self, bound: u64) -> u64 {
        assert!(0 < bound, "`bound` must be above 0");
        ((u128::from(self.bits()) * u128::from(bound)) >> 64) as u64
    }

    /// A number in this range, which must not be empty.
    pub fn range(&mut self, range: Range<u64>) -> u64 {
        range.start + self.below(range.end - range.start)
    }

    /// True with a probability of `ppm` parts per million.
    pub fn chance_ppm(&mut self, ppm: u32) -> bool {
        // A chance of 0 consumes no random number, so a disabled fault does not shift the numbers
        // that this stream returns later.
        0 < ppm && self.below(1_000_000) < u64::from(ppm)
    }

    /// True with a probability of one half.
    pub fn coin(&mut self) -> bool {
        self.bits() & 1 == 1
    }

    /// One of these items; there must be at least one.
    pub fn pick<'a, T>(&mut self, items: &'a [T]) -> &'a T {
        &items[self.below(items.len() as u64) as usize]
    }

    /// A number from `low` to `high`, drawn so that each order of magnitude is equally likely.
    pub fn log_uniform(&mut self, low: u64, high: u64) -> u64 {
        assert!(low <= high, "`low` must not exceed `high`");
        let (ln_low, ln_high) = (((low + 1) as f64).ln(), ((high + 1) as f64).ln());
        let exponent = ln_low + (ln_high - ln_low) * self.fraction();
        (exponent.exp() as u64 - 1).clamp(low, high)
    }

    /// A duration from `low` to `high`, uniform, in whole nanoseconds.
    pub fn uniform_duration(&mut self, low: Duration, high: Duration) -> Duration {
        let (low, high) = (low.as_nanos() as u64, high.as_nanos() as u64);
        Duration::from_nanos(if low < high { self.range(low..high + 1) } else { low })
    }

    /// A duration from `low` to `high`, drawn so that each order of magnitude is equally likely.
    pub fn log_uniform_duration(&mut self, low: Duration, high: Duration) -> Duration {
        Duration::from_nanos(self.log_uniform(low.as_nanos() as u64, high.as_nanos() as u64))
    }

    /// A number from 0 up to, but not including, 1.
    pub fn fraction(&mut self) -> f64 {
        (self.bits() >> 11) as f64 / (1u64 << 53) as f64
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn streams_are_independent_and_reproducible() {
        let draw = |name, number| Rng::stream(7, name, number).bits();
        assert_eq!(draw("network", 0), draw("network", 0));
        assert_ne!(draw("network", 0), draw("network", 1));
        assert_ne!(draw("network", 0), draw("disk", 0));
        assert_ne!(Rng::stream(7, "disk", 0).bits(), Rng::stream(8, "disk", 0).bits());
    }

    #[test]
    fn draws_cover_their_range_and_stay_in_it() {
        let mut rng = Rng::new(1);
        let mut counts = [0; 3];
        for _ in 0..300 {
            counts[rng.below(3) as usize] += 1;
            assert!((5..=500).contains(&rng.log_uniform(5, 500)));
        }
        assert!(counts.iter().all(|count| 50 < *count), "{counts:?}");
        let hits = (0..10_000).filter(|_| rng.chance_ppm(250_000)).count();
        assert!((2200..2800).contains(&hits), "{hits}");
        assert!(!rng.chance_ppm(0) && rng.chance_ppm(1_000_000));
    }
}
