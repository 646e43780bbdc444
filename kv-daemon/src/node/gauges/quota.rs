//! The quotas in force. Their rules are in `kv_service::quota`.

use kv_service::quota::Meter;
use kv_service::store::shared::SharedStore;

use crate::config::memory::Shares;

/// The limits and the estimated usage, in bytes.
#[derive(Debug)]
pub struct Quota {
    pub meter: Meter,
}

impl Quota {
    pub fn new(shares: &Shares) -> Quota {
        Quota {
            meter: shares.disk.into_iter().fold(Meter::new(shares.store), Meter::with_disk_quota),
        }
    }

    pub fn follow(&self, shares: &Shares) {
        self.meter.set_limit(shares.store);
        self.meter.disk().zip(shares.disk).inspect(|(meter, bytes)| meter.set_limit(*bytes));
    }

    /// Measures the usage.
    pub fn update(&self, store: &SharedStore) {
        self.meters().for_each(|(_, meter)| meter.set_used_bytes(meter.measure(store)));
    }

    /// Describes the first quota of which at least `percent_min` is used.
    pub fn usage_from(&self, percent_min: u64) -> Option<String> {
        self.first_from(percent_min).map(|(usage, _)| usage)
    }

    /// The same, with its meter.
    pub fn first_from(&self, percent_min: u64) -> Option<(String, &Meter)> {
        self.meters().find_map(|(flag, meter)| {
            let percent = meter.used_bytes().saturating_mul(100) / meter.limit().max(1);
            let describe =
                || format!("the cluster uses {percent} % of its quota ({flag} {})", meter.limit());
            (percent_min <= percent).then(|| (describe(), meter))
        })
    }

    /// Each with the flag that sets it.
    pub fn meters(&self) -> impl Iterator<Item = (&'static str, &Meter)> {
        [("--quota", &self.meter)]
            .into_iter()
            .chain(self.meter.disk().map(|it| ("--disk-quota", it)))
    }
}
