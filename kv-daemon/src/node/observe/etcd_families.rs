//! Our facts under the names that etcd's published alerts and dashboards ask for.

use kv_service::quota::Meter;
use raft_core::node::SYNC_BUCKETS_MICROS;

use crate::node::{KvNode, RunningRaft};
use crate::telemetry::prometheus::MetricsWriter;

pub fn add_families(text: &mut MetricsWriter, node: &KvNode, raft: &RunningRaft) {
    let (status, metrics, store) = (raft.handle.status(), raft.handle.metrics(), raft.store.view());
    let (core, meter) = (&status.core, &node.quota.meter);
    // etcd has one quota, so the fuller of ours stands for it.
    let share = |it: &Meter| it.measure(&raft.store) as f64 / it.limit() as f64;
    let quota = meter.disk().filter(|disk| share(meter) < share(disk)).unwrap_or(meter);
    let (used_bytes, is_learner) = (quota.measure(&raft.store), !core.membership.is_voter(core.id));
    for (name, help, value) in [
        ("etcd_server_has_leader", "1 if a leader is known.", status.leader().is_some().into()),
        ("etcd_server_is_leader", "1 on the leader.", status.is_leader().into()),
        ("etcd_server_is_learner", "1 without a vote.", is_learner.into()),
        ("etcd_server_proposals_committed_total", "The commit index.", core.committed.0),
        ("etcd_server_proposals_applied_total", "The applied index.", core.applied.0),
        ("etcd_server_proposals_pending", "Proposals in progress.", metrics.proposals_pending),
        ("etcd_server_quota_backend_bytes", "The fuller quota.", quota.limit()),
        ("etcd_mvcc_db_total_size_in_bytes", "The use of that quota.", used_bytes),
        ("etcd_mvcc_db_total_size_in_use_in_bytes", "The use of that quota.", used_bytes),
        ("etcd_debugging_mvcc_keys_total", "Keys in the store.", store.key_count()),
        ("etcd_debugging_mvcc_current_revision", "The store's revision.", store.revision()),
        ("etcd_debugging_mvcc_watcher_total", "Open watches.", node.watches.count()),
    ] {
        text.gauge(name, help, value);
    }
    text.counter(
        "etcd_server_leader_changes_seen_total",
        "Leader changes.",
        metrics.leader_changes,
    );
    let failed = metrics.proposals_busy
        + metrics.proposals_refused
        + metrics.proposals_not_applied
        + metrics.proposals_unknown;
    text.counter("etcd_server_proposals_failed_total", "Proposals that failed.", failed);
    let name = "etcd_disk_wal_fsync_duration_seconds";
    text.start_family(name, "histogram", "Time to write and sync one batch of the log.");
    text.histogram(name, &[], &SYNC_BUCKETS_MICROS, &metrics.sync_buckets, metrics.sync_micros);
    let peers = raft.peers.stats();
    for (name, help, counts_bytes) in [
        ("etcd_network_peer_sent_bytes_total", "Bytes of Raft messages.", true),
        ("etcd_network_peer_sent_failures_total", "Failed connections and attempts.", false),
    ] {
        text.start_family(name, "counter", help);
        for peer in &peers {
            let count = if counts_bytes { peer.sent_bytes } else { peer.error_count };
            text.sample(name, &[("To", &format!("{:x}", peer.id.0))], count);
        }
    }
}
