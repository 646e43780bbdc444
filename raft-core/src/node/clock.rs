//! The clock of a node: monotonic time since the node started, as the core counts it.

use std::time::Instant;

use crate::types::Time;

/// Converts an `Instant` to a [`Time`]. All copies of a clock show the
/// same time.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Clock {
    origin: Instant,
}

impl Clock {
    pub(crate) fn start() -> Clock {
        Clock { origin: Instant::now() }
    }

    pub(crate) fn now(self) -> Time {
        self.at(Instant::now())
    }

    /// Converts `moment`; the result is 0 if it is before the clock was started.
    pub(crate) fn at(self, moment: Instant) -> Time {
        Time(0) + moment.saturating_duration_since(self.origin)
    }

    /// Converts an optional deadline; `None` becomes [`Time::NEVER`].
    pub(crate) fn deadline(self, moment: Option<Instant>) -> Time {
        moment.map_or(Time::NEVER, |moment| self.at(moment))
    }
}
