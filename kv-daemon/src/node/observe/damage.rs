//! Damage and differences between replicas, for `/health`, the metrics and the page.

use crate::node::KvNode;
use crate::telemetry::prometheus::MetricsWriter;

/// The damage that is not healed yet.
pub fn unhealed(node: &KvNode) -> Vec<String> {
    let files = node.raft().map(|it| it.handle.damage_report().unhealed).unwrap_or_default();
    files.into_iter().last().into_iter().chain(damaged_values(node)).collect()
}

/// A value that only the history or a saved answer has leaves an operator nothing to do.
fn damaged_values(node: &KvNode) -> Option<String> {
    let count = Some(node.raft()?.store.values().stats().damaged).filter(|it| *it != 0)?;
    let key = match (node.integrity().damaged_key.as_ref()?, node.has_secret_keys()) {
        (_, true) => "the key that the log names".to_owned(),
        (key, false) => format!("\"{}\"", key.escape_ascii()),
    };
    Some(format!(
        "{count} chunks of values are damaged here, and no peer has sent them yet, such as that of {key}"
    ))
}

/// What has been found since the start, and what was done about it.
pub fn history(node: &KvNode) -> Option<String> {
    let report = node.raft().map(|it| it.handle.damage_report()).unwrap_or_default();
    let (latest, known) = (report.latest.filter(|_| 1 < report.found), node.integrity());
    let replaced = known.replaced.as_ref().map(|why| format!("{why}; a new node takes its place"));
    [replaced, report.first, latest, known.last_difference.clone()]
        .into_iter()
        .flatten()
        .map(|it| node.without_secret_keys(it))
        .reduce(|a, b| format!("{a}. Also: {b}"))
}

pub fn add_families(text: &mut MetricsWriter, node: &KvNode) {
    let report = node.raft().map(|it| it.handle.damage_report()).unwrap_or_default();
    let (values, known) = (damaged_values(node), node.integrity());
    let is_replacing = known.replaced.is_some() && node.raft().is_none();
    let unhealed = report.unhealed.len()
        + usize::from(values.is_some())
        + usize::from(known.repair.is_some() || is_replacing);
    let found = report.found + u64::from(known.replaced.is_some() || known.repair.is_some());
    text.counter("kv_scrub_passes_total", "How often all files were read.", report.passes);
    text.counter("kv_damage_found_total", "Damage found at the start or since.", found);
    text.gauge("kv_damage_unhealed", "Damaged data that the node still needs.", unhealed);
    text.counter(
        "kv_comparisons_total",
        "Comparisons with other replicas.",
        known.comparison_count,
    );
    text.counter(
        "kv_comparison_differences_total",
        "Replicas that were found to differ.",
        known.difference_count,
    );
}
