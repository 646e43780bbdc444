//! Histograms of durations, for the Prometheus text format. The metrics themselves are defined in
//! `observe::metrics` and in `front::http::metrics`.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

pub use raft_core::internal::MetricsWriter;

/// The upper bound of each histogram bucket, in microseconds. An extra bucket at the end counts all
/// longer durations.
pub const BUCKET_BOUNDS_MICROS: [u64; 14] = [
    100, 250, 500, 1_000, 2_500, 5_000, 10_000, 25_000, 50_000, 100_000, 250_000, 500_000,
    1_000_000, 5_000_000,
];

/// Counts durations in buckets.
#[derive(Debug, Default)]
pub struct Histogram {
    buckets: [AtomicU64; BUCKET_BOUNDS_MICROS.len() + 1],
    /// The sum of all durations.
    sum_micros: AtomicU64,
}

impl Histogram {
    pub fn observe(&self, duration: Duration) {
        let micros = u64::try_from(duration.as_micros()).unwrap_or(u64::MAX);
        let bucket = BUCKET_BOUNDS_MICROS.partition_point(|bound| *bound < micros);
        self.buckets[bucket].fetch_add(1, Ordering::Relaxed);
        self.sum_micros.fetch_add(micros, Ordering::Relaxed);
    }

    /// Returns the count of each bucket (not cumulative) and the sum of all durations in
    /// microseconds.
    pub fn counts_and_sum(&self) -> (Vec<u64>, u64) {
        let counts = self.buckets.iter().map(|bucket| bucket.load(Ordering::Relaxed)).collect();
        (counts, self.sum_micros.load(Ordering::Relaxed))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn histograms_are_cumulative() {
        let histogram = Histogram::default();
        for micros in [1, 100, 101, 9_000_000] {
            histogram.observe(Duration::from_micros(micros));
        }
        let (counts, sum_micros) = histogram.counts_and_sum();
        let mut text = MetricsWriter::default();
        text.histogram("h", &[], &BUCKET_BOUNDS_MICROS, &counts, sum_micros);
        let text = text.finish();
        assert!(text.starts_with("h_bucket{le=\"0.0001\"} 2\nh_bucket{le=\"0.00025\"} 3\n"));
        assert!(text.contains("h_bucket{le=\"5\"} 3\nh_bucket{le=\"+Inf\"} 4\n"));
        assert!(text.ends_with("h_sum 9.000202\nh_count 4\n"), "{text}");
    }
}
