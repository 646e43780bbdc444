//! The metrics of values in files.

use kv_service::store::Store;
use raft_core::values::ValueStore;

use crate::node::KvNode;
use crate::telemetry::prometheus::MetricsWriter;

pub fn add_families(text: &mut MetricsWriter, node: &KvNode, store: &Store, values: &ValueStore) {
    let stats = values.stats();
    let quota = node.quota.meter.disk().unwrap_or(&node.quota.meter).limit();
    text.gauge(
        "kv_values_bytes",
        "Size of the values in files, and of uploads.",
        store.file_bytes(),
    );
    text.gauge("kv_values_quota_bytes", "The quota that they count towards.", quota);
    text.gauge("kv_values_staged_bytes", "Size of unfinished uploads.", store.staged_bytes());
    let is_converting = u8::from(store.can_start_files() || store.is_converting());
    text.gauge("kv_values_converting", "1 while older values move to files.", is_converting);
    text.gauge(
        "kv_values_wanted_bytes",
        "Values still to be fetched from peers.",
        stats.wanted_bytes,
    );
    text.gauge("kv_values_damaged", "Chunks known to be damaged or missing here.", stats.damaged);
    text.counter("kv_values_reads_total", "Chunks read from files.", stats.reads);
    text.counter(
        "kv_values_fetched_bytes_total",
        "Values fetched from peers.",
        stats.fetched_bytes,
    );
    text.counter("kv_values_repaired_total", "Damaged chunks that were replaced.", stats.repaired);
}
