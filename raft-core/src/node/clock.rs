//! The clock of a node: gives the consensus core the monotonic time since the node started.

use std::time::Instant;

use crate::types::Time;

/// Converts an `Instant` to a [`Time`]. All copies of a clock show the same time.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Clock {
    started_at: Instant,
}

impl Clock {
    pub(crate) fn start() -> Clock {
        Clock { started_at: Instant::now() }
    }

    pub(crate) fn now(self) -> Time {
        self.time_at(Instant::now())
    }

    /// Converts `moment`; the result is 0 if it is before the clock was started.
    pub(crate) fn time_at(self, moment: Instant) -> Time {
        Time(0) + moment.saturating_duration_since(self.started_at)
    }

    /// Converts an optional deadline; `None` becomes [`Time::NEVER`].
    pub(crate) fn deadline(self, moment: Option<Instant>) -> Time {
        moment.map_or(Time::NEVER, |moment| self.time_at(moment))
    }
}
