//! The monotonic clock of a machine. It can drift, that is, run too fast or too slow. "World time"
//! is the simulator's exact global time. Wall clocks are not simulated, because no node reads one.

use raft_core::types::Time;

#[derive(Clone, Copy, Debug)]
pub struct Clock {
    /// The world's time at which the current drift began.
    world_base: u64,
    /// The time that the clock showed then.
    local_base: u64,
    /// The drift in parts per million; positive if the clock runs fast.
    drift_ppm: i32,
}

const MILLION: u64 = 1_000_000;

impl Clock {
    /// A clock that shows `local` at world time 0.
    pub fn new(local: Time, drift_ppm: i32) -> Clock {
        Clock { world_base: 0, local_base: local.0, drift_ppm }
    }

    pub fn set_drift(&mut self, now: Time, drift_ppm: i32) {
        *self = Clock { world_base: now.0, local_base: self.read(now).0, drift_ppm };
    }

    pub fn read(&self, now: Time) -> Time {
        if now == Time::NEVER {
            return now;
        }
        if self.drift_ppm == 0 {
            return Time(self.local_base + (now.0 - self.world_base));
        }
        // This computes `elapsed * speed / MILLION`. The whole millions of `elapsed` and the
        // remainder are scaled separately, so that the product does not overflow 64 bits.
        let (elapsed, speed) = (now.0 - self.world_base, self.speed_ppm());
        Time(self.local_base + elapsed / MILLION * speed + elapsed % MILLION * speed / MILLION)
    }

    /// The earliest world time at which the clock shows `local` or more. If the clock reached
    /// `local` before the last change of the drift, the result is the time of that change.
    pub fn world_time(&self, local: Time) -> Time {
        if local == Time::NEVER {
            return local;
        }
        let local_elapsed = local.0.saturating_sub(self.local_base);
        if self.drift_ppm == 0 {
            return Time(self.world_base + local_elapsed);
        }
        let speed = self.speed_ppm();
        Time(
            self.world_base
                + local_elapsed / speed * MILLION
                + (local_elapsed % speed * MILLION).div_ceil(speed),
        )
    }

    /// How far the clock advances while world time advances by a million.
    fn speed_ppm(&self) -> u64 {
        MILLION.saturating_add_signed(self.drift_ppm.into())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn world_time_is_the_first_moment_at_which_the_clock_shows_a_time() {
        for ppm in [-100_000, -7, 0, 13, 100_000] {
            let mut clock = Clock::new(Time(5_000), ppm);
            clock.set_drift(Time(1_000), ppm / 2);
            for local in [7_000, 7_001, 123_456_789] {
                let world_time = clock.world_time(Time(local));
                assert!(Time(local) <= clock.read(world_time), "{ppm} {local}");
                assert!(clock.read(Time(world_time.0 - 1)) < Time(local), "{ppm} {local}");
            }
        }
    }

    #[test]
    fn a_clock_never_goes_back_when_its_drift_changes() {
        let mut clock = Clock::new(Time(0), 100_000);
        let before = clock.read(Time(999));
        clock.set_drift(Time(999), -100_000);
        assert_eq!(clock.read(Time(999)), before);
        assert_eq!(clock.read(Time::NEVER), Time::NEVER);
    }
}
