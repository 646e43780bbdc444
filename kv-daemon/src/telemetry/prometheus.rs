//! The Prometheus text format, and histograms of durations. The metrics themselves are defined in
//! `observe::metrics` and in `front::http::metrics`.

use std::fmt::{self, Display, Write as _};
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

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

/// Builds a text in the Prometheus format, version 0.0.4. A *family* is all samples of one metric,
/// whatever their labels. It has a `# HELP` line, a `# TYPE` line, and one line for each sample.
#[derive(Debug, Default)]
pub struct MetricsWriter {
    out: String,
}

impl MetricsWriter {
    /// Starts a family. Its samples must follow. `kind` is `gauge`, `counter` or `histogram`.
    pub fn start_family(&mut self, name: &str, kind: &str, help: &str) {
        self.push(format_args!("# HELP {name} {help}\n# TYPE {name} {kind}\n"));
    }

    /// Adds one sample of the current family.
    pub fn sample(&mut self, name: &str, labels: &[(&str, &str)], value: impl Display) {
        self.push(format_args!("{name}"));
        for (at, (label, text)) in labels.iter().enumerate() {
            let separator = if at == 0 { '{' } else { ',' };
            let text = text.replace('\\', "\\\\").replace('"', "\\\"").replace('\n', "\\n");
            self.push(format_args!("{separator}{label}=\"{text}\""));
        }
        let closing_brace = if labels.is_empty() { "" } else { "}" };
        self.push(format_args!("{closing_brace} {value}\n"));
    }

    /// Adds a family with a single sample that can increase and decrease.
    pub fn gauge(&mut self, name: &str, help: &str, value: impl Display) {
        self.start_family(name, "gauge", help);
        self.sample(name, &[], value);
    }

    /// Adds a family with a single sample that never decreases.
    pub fn counter(&mut self, name: &str, help: &str, value: impl Display) {
        self.start_family(name, "counter", help);
        self.sample(name, &[], value);
    }

    /// Adds the samples of one histogram. `bounds` and `sum_micros` are in microseconds. `counts`
    /// has one element more than `bounds`, for all longer durations.
    pub fn histogram(
        &mut self,
        name: &str,
        labels: &[(&str, &str)],
        bounds: &[u64],
        counts: &[u64],
        sum_micros: u64,
    ) {
        let mut cumulative_count = 0;
        for (at, count) in counts.iter().enumerate() {
            cumulative_count += count;
            let bound = bounds.get(at).map_or("+Inf".to_owned(), |bound| format_as_seconds(*bound));
            let mut labels = labels.to_vec();
            labels.push(("le", &bound));
            self.sample(&format!("{name}_bucket"), &labels, cumulative_count);
        }
        self.sample(&format!("{name}_sum"), labels, format_as_seconds(sum_micros));
        self.sample(&format!("{name}_count"), labels, cumulative_count);
    }

    pub fn finish(self) -> String {
        self.out
    }

    fn push(&mut self, text: fmt::Arguments<'_>) {
        self.out.write_fmt(text).expect("writing to a string cannot fail");
    }
}

/// Formats microseconds as seconds, without rounding or trailing zeros: 250 becomes `0.00025`.
fn format_as_seconds(micros: u64) -> String {
    let text = format!("{}.{:06}", micros / 1_000_000, micros % 1_000_000);
    text.trim_end_matches('0').trim_end_matches('.').to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_text_has_the_prometheus_format() {
        let mut text = MetricsWriter::default();
        text.gauge("kv_a", "Help.", 7);
        text.start_family("kv_b", "counter", "More.");
        text.sample("kv_b", &[("x", "1"), ("y", "a\"b\\")], 0);
        assert_eq!(
            text.finish(),
            "# HELP kv_a Help.\n# TYPE kv_a gauge\nkv_a 7\n\
             # HELP kv_b More.\n# TYPE kv_b counter\nkv_b{x=\"1\",y=\"a\\\"b\\\\\"} 0\n"
        );
    }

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
