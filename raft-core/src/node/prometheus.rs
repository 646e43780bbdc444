//! The text format of Prometheus.

use std::fmt::{self, Display, Write as _};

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

    /// The text.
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
}
