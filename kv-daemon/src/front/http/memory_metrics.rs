//! The metrics that show where the memory goes: each share, and how much of it is used.

use crate::front::shared::Shared;
use crate::telemetry::prometheus::MetricsWriter;

pub fn write(shared: &Shared, text: &mut MetricsWriter) {
    let Shared { node, body_budget, response_budget, call_budget, .. } = shared;
    let (Some(raft), shares) = (node.raft(), &node.shares) else { return };
    let (used, current) = (raft.memory_use(), node.current_shares());
    let parts = [
        ("store", used.store, current.store),
        ("history", used.history, current.history),
        ("log", used.log, shares.log),
        ("pinned", raft.pins().bytes(), shares.pinned),
        ("cache", raft.values().stats().cached_bytes, shares.values),
        ("answers", used.answers, shares.answers),
        ("requests", body_budget.used_bytes(), body_budget.bytes_max),
        ("responses", response_budget.used_bytes(), response_budget.bytes_max),
        ("calls", call_budget.used_bytes(), call_budget.bytes_max),
    ];
    text.gauge("kv_memory_limit_bytes", "The memory that this node plans with.", current.limit);
    let name = "kv_memory_used_bytes";
    text.start_family(name, "gauge", "Approximate memory used by each part of the node.");
    parts.iter().for_each(|(part, used, _)| text.sample(name, &[("part", part)], used));
    let name = "kv_memory_share_bytes";
    text.start_family(name, "gauge", "Each part's share of the memory limit.");
    parts.iter().for_each(|(part, _, share)| text.sample(name, &[("part", part)], share));
    text.gauge(
        "kv_memory_slows_writes",
        "1 while writes are slowed down, so that a snapshot or a backup can finish.",
        u8::from(used.slows_writes),
    );
    text.counter(
        "kv_memory_cancelled_readers_total",
        "Backups, lists, checkpoints and downloads that kept too much old data in memory or on disk.",
        raft.pins().cancelled_count(),
    );
}
