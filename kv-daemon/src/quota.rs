//! The quota (the memory limit for keys and values), and how much of it is used. Every write checks
//! the quota, so the check has to be cheap. The usage is therefore only an estimate, kept in one
//! atomic counter. The background task in `upkeep.rs` corrects the estimate regularly.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use log::Level;

/// At or above this usage, the log and `/health` show a warning.
const WARN_PERCENT: u64 = 80;

/// The limit and the estimated usage, in bytes.
#[derive(Debug)]
pub struct Quota {
    pub bytes_max: u64,
    used_bytes: AtomicU64,
    /// Whether the warning has been logged since the usage last reached `WARN_PERCENT`.
    is_warning_logged: AtomicBool,
}

impl Quota {
    pub fn new(bytes_max: u64) -> Quota {
        Quota {
            bytes_max,
            used_bytes: AtomicU64::new(0),
            is_warning_logged: AtomicBool::new(false),
        }
    }

    /// Whether a write of this size would bring the estimated usage up to the quota or above it.
    pub fn would_be_reached_by(&self, bytes: u64) -> bool {
        self.bytes_max <= self.used_bytes.load(Ordering::Relaxed).saturating_add(bytes)
    }

    /// Adds an accepted write to the estimate. The next [`update`](Quota::update) replaces the
    /// estimate with the real usage.
    pub fn add(&self, bytes: u64) {
        self.used_bytes.fetch_add(bytes, Ordering::Relaxed);
    }

    /// Sets how much memory is used now. Logs when the usage crosses `WARN_PERCENT`, up or down.
    pub fn update(&self, used_bytes: u64) {
        if let Some((level, line)) = self.record_usage(used_bytes) {
            log::log!(level, "{line}");
        }
    }

    /// Stores the usage. Returns a line to log if the usage has crossed `WARN_PERCENT`.
    fn record_usage(&self, used_bytes: u64) -> Option<(Level, String)> {
        self.used_bytes.store(used_bytes, Ordering::Relaxed);
        let warning = self.warning_at(used_bytes);
        match (self.is_warning_logged.swap(warning.is_some(), Ordering::Relaxed), warning) {
            (false, Some(warning)) => Some((Level::Warn, warning)),
            (true, None) => Some((Level::Info, "the store has room again".to_owned())),
            _ => None,
        }
    }

    /// The warning for operators, if the usage is at least `WARN_PERCENT`.
    pub fn warning(&self) -> Option<String> {
        self.warning_at(self.used_bytes.load(Ordering::Relaxed))
    }

    fn warning_at(&self, used_bytes: u64) -> Option<String> {
        let percent = used_bytes.saturating_mul(100) / self.bytes_max;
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

    /// Regression: `update` used to assume that an estimate above 80 % meant that the warning had
    /// been logged. But `add` raises the estimate without logging. As a result, `update` skipped
    /// the warning if the real usage was high. If the real usage was low, `update` logged "the
    /// store has room again" although it had never warned.
    #[test]
    fn writes_between_two_updates_do_not_change_what_is_logged() {
        let quota = Quota::new(1000);
        quota.add(850);
        assert_eq!(quota.record_usage(100), None, "the real usage stayed low: nothing to log");
        quota.add(750);
        assert!(matches!(quota.record_usage(850), Some((Level::Warn, _))));
        assert_eq!(quota.record_usage(900), None, "the warning is logged only once");
        assert!(matches!(quota.record_usage(100), Some((Level::Info, _))));
    }
}
