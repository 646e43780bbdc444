//! Warns when the store nears its quota (the memory limit for keys and values). The rule of the quota
//! is in `kv_service::quota`.

use std::sync::atomic::{AtomicBool, Ordering};

use kv_service::quota::Meter;
use log::Level;

/// At or above this usage, the log and `/health` show a warning.
const WARN_PERCENT: u64 = 80;

/// The limit and the estimated usage, in bytes.
#[derive(Debug)]
pub struct Quota {
    pub meter: Meter,
    /// Whether the warning has been logged since the usage last reached `WARN_PERCENT`.
    is_warning_logged: AtomicBool,
}

impl Quota {
    pub fn new(bytes_max: u64) -> Quota {
        Quota { meter: Meter::new(bytes_max), is_warning_logged: AtomicBool::new(false) }
    }

    /// Sets how much memory is used now. Logs when the usage crosses `WARN_PERCENT`, up or down.
    pub fn update(&self, used_bytes: u64) {
        if let Some((level, line)) = self.record_usage(used_bytes) {
            log::log!(level, "{line}");
        }
    }

    /// Stores the usage. Returns a line to log if the usage has crossed `WARN_PERCENT`.
    fn record_usage(&self, used_bytes: u64) -> Option<(Level, String)> {
        self.meter.set_used_bytes(used_bytes);
        let warning = self.warning_at(used_bytes);
        match (self.is_warning_logged.swap(warning.is_some(), Ordering::Relaxed), warning) {
            (false, Some(warning)) => Some((Level::Warn, warning)),
            (true, None) => Some((Level::Info, "the store has room again".to_owned())),
            _ => None,
        }
    }

    /// The warning for operators, if the usage is at least `WARN_PERCENT`.
    pub fn warning(&self) -> Option<String> {
        self.warning_at(self.meter.used_bytes())
    }

    fn warning_at(&self, used_bytes: u64) -> Option<String> {
        let percent = used_bytes.saturating_mul(100) / self.meter.bytes_max;
        (WARN_PERCENT <= percent).then(|| {
            format!(
                "the store uses {percent} % of its quota (--quota {}). At 100 %, it refuses \
                 writes that need more memory: delete keys, or raise the quota on all nodes",
                self.meter.bytes_max
            )
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Regression: `update` used to assume that an estimate above 80 % meant that the warning had
    /// been logged. But a write raises the estimate without logging. As a result, `update` skipped
    /// the warning if the real usage was high. If the real usage was low, `update` logged "the
    /// store has room again" although it had never warned.
    #[test]
    fn writes_between_two_updates_do_not_change_what_is_logged() {
        let quota = Quota::new(1000);
        quota.meter.set_used_bytes(850);
        assert_eq!(quota.record_usage(100), None, "the real usage stayed low: nothing to log");
        quota.meter.set_used_bytes(850);
        assert!(matches!(quota.record_usage(850), Some((Level::Warn, _))));
        assert_eq!(quota.record_usage(900), None, "the warning is logged only once");
        assert!(matches!(quota.record_usage(100), Some((Level::Info, _))));
    }
}
