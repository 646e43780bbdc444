//! Shows where the space of the disk goes, and warns before it is full.

use super::problems::WARN_PERCENT;
use crate::node::RunningRaft;
use crate::telemetry::prometheus::MetricsWriter;

pub(super) fn add_families(text: &mut MetricsWriter, raft: &RunningRaft) {
    text.gauge(
        "kv_values_pinned_bytes",
        "Overwritten values in files that only slow readers still need.",
        raft.store.pins().file_bytes(),
    );
    let Some(usage) = raft.handle.space_gauge().usage() else { return };
    text.start_family("kv_disk_bytes", "gauge", "Size of the files that this node keeps.");
    for (part, bytes) in usage.parts() {
        text.sample("kv_disk_bytes", &[("part", part)], bytes);
    }
    text.gauge("kv_disk_free_bytes", "Free space of the file system.", usage.free_bytes());
    text.gauge(
        "kv_disk_capacity_bytes",
        "This node's files plus the free space.",
        usage.capacity_bytes(),
    );
    text.gauge(
        "kv_disk_needed_bytes",
        "The capacity below which the disk is full.",
        usage.needed_bytes(),
    );
}

pub(super) fn warning(raft: &RunningRaft) -> Option<String> {
    if let Some(shortage) = raft.handle.shortage() {
        let free = raft.handle.space_gauge().usage().map(|it| it.free_bytes() >> 20);
        let free = free.map_or(String::new(), |free| format!(" ({free} MiB are free)"));
        return Some(format!("{shortage}{free}: {}", shortage.advice()));
    }
    let usage = raft.handle.space_gauge().usage()?;
    let percent = usage.needed_bytes().saturating_mul(100) / usage.capacity_bytes().max(1);
    (WARN_PERCENT <= percent).then(|| {
        let parts = usage.parts().into_iter().chain([("free", usage.free_bytes())]);
        let parts =
            Vec::from_iter(parts.map(|(part, bytes)| format!("{part} {} MiB", bytes >> 20)));
        format!(
            "the node needs {percent} % of its disk, including space for the next snapshot ({})",
            parts.join(", ")
        )
    })
}

pub(super) fn full_log(raft: &RunningRaft) -> Option<String> {
    let message = "no snapshot can be written, and the log has used up its memory, so the node accepts only deletes";
    raft.handle.space_gauge().usage()?.is_log_full().then(|| message.to_owned())
}
