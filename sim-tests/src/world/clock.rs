//! The monotonic clock of a machine. It can drift, that is, run too fast or too slow. "World time"
//! is the simulator's exact global time. Wall clocks are not simulated, because no node reads one.

use raft_core::types::Time;

#[derive(Clone, Copy, Debug)]
pub struct Clock {
    /// The world's time at which the current drift began.
    world: u64,
    /// The time that the clock showed then.
    local: u64,
    /// The drift in parts per million; positive if the clock runs fast.
    ppm: i32,
}

const MILLION: u64 = 1_000_000;

impl Clock {
    /// A clock that shows `local` at world time 0.
    pub fn new(local: Time, ppm: i32) -> Clock {
        Clock { world: 0, local: local.0, ppm }
    }

    pub fn set_drift(&mut self, now: Time, ppm: i32) {
        *self = Clock { world: now.0, local: self.read(now).0, ppm };
    }

    pub fn read(&self, now: Time) -> Time {
        if now == Time::NEVER {
            return now;
        }
        if self.ppm == 0 {
            return Time(self.local + (now.0 - self.world));
        }
        // Whole millions and the rest are scaled separately, so that 64 bits are enough.
        let (elapsed, speed) = (now.0 - self.world, self.speed());
        Time(self.local + elapsed / MILLION * speed + elapsed % MILLION * speed / MILLION)
    }

    /// The earliest world time at which the clock shows `local` or more. If the clock reached
    /// `local` before the last change of the drift, the result is the time of that change.
    pub fn world_time(&self, local: Time) -> Time {
        if local == Time::NEVER {
            return local;
        }
        let left = local.0.saturating_sub(self.local);
        if self.ppm == 0 {
            return Time(self.world + left);
        }
        let speed = self.speed();
        Time(self.world + left / speed * MILLION + (left % speed * MILLION).div_ceil(speed))
    }

    /// How far the clock advances while world time advances by a million.
    fn speed(&self) -> u64 {
        MILLION.saturating_add_signed(self.ppm.into())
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
                let when = clock.world_time(Time(local));
                assert!(Time(local) <= clock.read(when), "{ppm} {local}");
                assert!(clock.read(Time(when.0 - 1)) < Time(local), "{ppm} {local}");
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
