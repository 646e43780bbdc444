//! The memory limit for keys and values, and their current usage. Every write checks the quota, so
//! the usage is only an estimate, kept in one atomic counter. The background task in `upkeep.rs`
//! corrects the estimate regularly.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use log::Level;

/// At or above this usage, the log and `/health` show a warning.
const WARN_PERCENT: u64 = 80;

/// The limit and the estimated usage, in bytes.
#[derive(Debug)]
pub struct Quota {
    pub bytes_max: u64,
    used: AtomicU64,
    /// Whether the warning has been logged since the usage last reached `WARN_PERCENT`.
    warning_logged: AtomicBool,
}

impl Quota {
    pub fn new(bytes_max: u64) -> Quota {
        Quota { bytes_max, used: AtomicU64::new(0), warning_logged: AtomicBool::new(false) }
    }

    /// Whether a write of this size would bring the estimated usage up to the quota or above it.
    pub fn may_be_reached_by(&self, bytes: u64) -> bool {
        self.bytes_max <= self.used.load(Ordering::Relaxed).saturating_add(bytes)
    }

    /// Adds an accepted write to the estimate. The next [`update`](Quota::update) replaces the
    /// estimate with the real usage.
    pub fn add(&self, bytes: u64) {
        self.used.fetch_add(bytes, Ordering::Relaxed);
    }

    /// Sets how much memory is used now. Logs when the usage crosses `WARN_PERCENT`, up or down.
    pub fn update(&self, used: u64) {
        if let Some((level, line)) = self.set_used(used) {
            log::log!(level, "{line}");
        }
    }

    /// Stores the usage. Returns a line to log if the usage has crossed `WARN_PERCENT`.
    fn set_used(&self, used: u64) -> Option<(Level, String)> {
        self.used.store(used, Ordering::Relaxed);
        let warning = self.warning_at(used);
        match (self.warning_logged.swap(warning.is_some(), Ordering::Relaxed), warning) {
            (false, Some(warning)) => Some((Level::Warn, warning)),
            (true, None) => Some((Level::Info, "the store has room again".to_owned())),
            _ => None,
        }
    }

    /// The warning for operators, if the usage is at least `WARN_PERCENT`.
    pub fn warning(&self) -> Option<String> {
        self.warning_at(self.used.load(Ordering::Relaxed))
    }

    fn warning_at(&self, used: u64) -> Option<String> {
        let percent = used.saturating_mul(100) / self.bytes_max;
        (WARN_PERCENT <= percent).then(|| {
            format!(
                "the store uses {percent} % of its quota (--quota {}). At 100 %, it refuses \
                 writes that need more memory: delete keys, or raise the quota on all nodes",
                self.bytes_max
            )
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Regression: `add` can raise the estimate above 80 %, and logs nothing. The next update used
    /// to assume that the warning had been logged. So it skipped the warning if the real usage was
    /// high, and logged "the store has room again" if the real usage was low.
    #[test]
    fn writes_between_two_updates_do_not_change_what_is_logged() {
        let quota = Quota::new(1000);
        quota.add(850);
        assert_eq!(quota.set_used(100), None, "an overwrite must log nothing");
        quota.add(750);
        assert!(matches!(quota.set_used(850), Some((Level::Warn, _))));
        assert_eq!(quota.set_used(900), None, "the warning is logged only once");
        assert!(matches!(quota.set_used(100), Some((Level::Info, _))));
    }
}
