//! The results of the benchmark: latency histograms, and errors by kind.

use std::collections::BTreeMap;
use std::time::Duration;

use hdrhistogram::Histogram;
use serde_json::{Value, json};

/// The results of one client, or of all clients together.
#[derive(Default)]
pub struct Results {
    /// Latencies of writes.
    pub writes: Latencies,
    /// Latencies of reads.
    pub reads: Latencies,
    /// Reads that found no value. They are counted in `reads` too.
    pub read_misses: u64,
    /// The number of failed requests by kind of error: a server error such as `no-leader`, or a
    /// connection failure such as `timeout`.
    pub errors: BTreeMap<String, u64>,
}

/// The latencies of successful requests, as an HdrHistogram in microseconds with 3 significant
/// digits.
pub struct Latencies {
    histogram: Histogram<u32>,
}

impl Default for Latencies {
    fn default() -> Latencies {
        // Each client has its own histograms. To save memory, they start small and grow on demand.
        Latencies { histogram: Histogram::new(3).expect("3 significant digits are supported") }
    }
}

impl Latencies {
    pub fn record(&mut self, latency: Duration) {
        let micros = u64::try_from(latency.as_micros()).unwrap_or(u64::MAX);
        // Latencies above one hour are recorded as one hour.
        let micros = micros.clamp(1, 3_600_000_000);
        self.histogram.record(micros).expect("a growing histogram accepts every value");
    }

    pub fn count(&self) -> u64 {
        self.histogram.len()
    }

    /// The latency that the given `share` (0 to 1) of the requests did not exceed.
    pub fn quantile(&self, share: f64) -> Duration {
        Duration::from_micros(self.histogram.value_at_quantile(share))
    }

    pub fn mean(&self) -> Duration {
        Duration::from_secs_f64(self.histogram.mean() / 1e6)
    }

    pub fn max(&self) -> Duration {
        Duration::from_micros(self.histogram.max())
    }

    pub fn merge(&mut self, other: &Latencies) {
        self.histogram.add(&other.histogram).expect("a growing histogram accepts every value");
    }

    /// A JSON summary with stable field names. `run_duration` is used to compute the request rate.
    pub fn to_json(&self, run_duration: Duration) -> Value {
        let micros = |duration: Duration| duration.as_micros() as u64;
        json!({
            "requests": self.count(),
            "per_second": per_second(self.count(), run_duration).round(),
            "mean_us": micros(self.mean()),
            "p50_us": micros(self.quantile(0.5)),
            "p90_us": micros(self.quantile(0.9)),
            "p99_us": micros(self.quantile(0.99)),
            "p999_us": micros(self.quantile(0.999)),
            "max_us": micros(self.max()),
        })
    }
}

impl Results {
    pub fn record_error(&mut self, kind: String) {
        *self.errors.entry(kind).or_default() += 1;
    }

    pub fn error_count(&self) -> u64 {
        self.errors.values().sum()
    }

    pub fn merge(&mut self, other: Results) {
        self.writes.merge(&other.writes);
        self.reads.merge(&other.reads);
        self.read_misses += other.read_misses;
        for (kind, count) in other.errors {
            *self.errors.entry(kind).or_default() += count;
        }
    }
}

/// `count` divided by `duration` in seconds; 0 if `duration` is zero.
pub fn per_second(count: u64, duration: Duration) -> f64 {
    if duration.is_zero() { 0.0 } else { count as f64 / duration.as_secs_f64() }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quantiles_have_three_correct_digits_even_after_merging() {
        let (mut even, mut odd) = (Latencies::default(), Latencies::default());
        for micros in 1..=10_000u64 {
            let latencies = if micros % 2 == 0 { &mut even } else { &mut odd };
            latencies.record(Duration::from_micros(micros));
        }
        even.merge(&odd);
        assert_eq!(even.count(), 10_000);
        for (share, expected) in [(0.5, 5_000.0), (0.9, 9_000.0), (0.999, 9_990.0)] {
            let micros = even.quantile(share).as_micros() as f64;
            assert!((micros / expected - 1.0).abs() < 0.001, "{share}: {micros}");
        }
        // Even the longest possible duration can be recorded: it is capped at one hour.
        even.record(Duration::MAX);
        assert!(Duration::from_secs(3590) < even.max());
    }

    #[test]
    fn errors_are_merged_by_kind() {
        let (mut total, mut one_client) = (Results::default(), Results::default());
        one_client.record_error("busy".into());
        one_client.record_error("busy".into());
        total.record_error("no-leader".into());
        total.merge(one_client);
        assert_eq!(total.error_count(), 3);
        assert_eq!(total.errors["busy"], 2);
        assert_eq!(per_second(10, Duration::from_secs(4)), 2.5);
        assert_eq!(per_second(10, Duration::ZERO), 0.0);
    }
}
