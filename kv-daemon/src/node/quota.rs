//! Warns when the store nears one of its quotas. Their rules are in `kv_service::quota`.

use std::sync::atomic::{AtomicBool, Ordering};

use kv_service::quota::Meter;
use kv_service::store::shared::SharedStore;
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
    pub fn new(bytes_max: u64, disk_bytes_max: Option<u64>) -> Quota {
        let meter = disk_bytes_max.into_iter().fold(Meter::new(bytes_max), Meter::with_disk_quota);
        Quota { meter, is_warning_logged: AtomicBool::new(false) }
    }

    /// Measures the usage. Logs when it crosses `WARN_PERCENT`, up or down.
    pub fn update(&self, store: &SharedStore) {
        if let Some(disk) = self.meter.disk() {
            disk.set_used_bytes(disk.measure(store));
        }
        if let Some((level, line)) = self.record_usage(self.meter.measure(store)) {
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
        let warning = |flag: &str, used_bytes: u64, bytes_max: u64| {
            let percent = used_bytes.saturating_mul(100) / bytes_max;
            (WARN_PERCENT <= percent).then(|| {
                format!(
                    "the store uses {percent} % of its quota ({flag} {bytes_max}). At 100 %, it \
                     refuses writes that need more room: delete keys, or raise the quota on all nodes"
                )
            })
        };
        let of_disk = |disk: &Meter| warning("--disk-quota", disk.used_bytes(), disk.bytes_max);
        warning("--quota", used_bytes, self.meter.bytes_max).or_else(|| of_disk(self.meter.disk()?))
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
        let quota = Quota::new(1000, None);
        quota.meter.set_used_bytes(850);
        assert_eq!(quota.record_usage(100), None, "the real usage stayed low: nothing to log");
        quota.meter.set_used_bytes(850);
        assert!(matches!(quota.record_usage(850), Some((Level::Warn, _))));
        assert_eq!(quota.record_usage(900), None, "the warning is logged only once");
        assert!(matches!(quota.record_usage(100), Some((Level::Info, _))));
    }
}
