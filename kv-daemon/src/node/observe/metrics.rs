//! The metrics of a node on `/metrics`: Raft, the write-ahead log, peers, sharding and the process.
//! The metrics of HTTP requests are in `front::http::metrics`. *Family* is Prometheus's term for
//! all samples that have the same metric name.

use std::sync::atomic::{AtomicU64, Ordering};

use carp::SlotState;
use kv_service::admin::members::node_id_hex;
use kv_service::store::Store;
use raft_core::consensus::event::{PeerStatus, Status};
use raft_core::node::{NodeStatus, SYNC_BUCKETS_MICROS};
use raft_core::types::{NodeId, Time};
use rustix::process::{Resource, getrlimit};

use crate::node::{KvNode, RunningRaft, name_of};
use crate::telemetry::log_lines;
use crate::telemetry::prometheus::{BUCKET_BOUNDS_MICROS, MetricsWriter};
use crate::transport::PeerStats;

/// Adds all metrics of the node to `text`.
pub fn write(node: &KvNode, text: &mut MetricsWriter) {
    text.start_family(
        "kv_build_info",
        "gauge",
        "Always 1. The label is the version of the program.",
    );
    text.sample("kv_build_info", &[("version", env!("CARGO_PKG_VERSION"))], 1);
    text.gauge(
        "kv_node_has_certificates",
        "1 if this node uses certificates with other nodes.",
        u8::from(node.has_certificates()),
    );
    if let Some(raft) = node.raft() {
        add_raft_families(text, node, raft);
        add_peer_families(text, raft);
        super::disk::add_families(text, raft);
        super::slowness::add_families(text, node, raft);
        let store = raft.store.view();
        let levels = raft.handle.level_mark().report();
        text.gauge("kv_cluster_level", "The level of the cluster.", store.level());
        text.gauge(
            "kv_max_level",
            "The highest level that this node supports.",
            levels.level_max(),
        );
        text.gauge(
            "kv_prepared_level",
            "The level that the data directory is prepared for.",
            levels.prepared(),
        );
        text.gauge("kv_store_keys", "Keys in the store.", store.key_count());
        text.gauge("kv_store_bytes", "Total size of all keys and values.", store.bytes());
        text.gauge("kv_store_revision", "The store's revision.", store.revision());
        let oldest = store.oldest_revision();
        text.gauge("kv_store_oldest_revision", "The oldest revision that can be read.", oldest);
        let (changes, bytes) = store.history_size();
        text.gauge("kv_store_history_changes", "Changes in the history.", changes);
        text.gauge("kv_store_history_bytes", "Approximate memory used by the history.", bytes);
        text.gauge(
            "kv_store_used_bytes",
            "How much of the quota the keys and values use.",
            node.quota.meter.measure(&raft.store),
        );
        text.gauge(
            "kv_store_quota_bytes",
            "Memory limit for keys and values.",
            node.quota.meter.limit(),
        );
        text.gauge("kv_leases", "Leases, including per-key TTLs.", store.lease_count());
        text.gauge("kv_watchers", "Open watches.", node.watches.count());
        super::values::add_families(text, node, &store, raft.store.values());
        add_carp_families(text, node, &store);
        super::etcd_families::add_families(text, node, raft);
    }
    super::damage::add_families(text, node);
    super::problems::add_families(text, node);
    add_process_families(text, node);
}

fn add_raft_families(text: &mut MetricsWriter, node: &KvNode, raft: &RunningRaft) {
    let status = raft.handle.status();
    let (core, metrics) = (&status.core, raft.handle.metrics());
    text.gauge("kv_raft_term", "The current term.", core.term);
    text.gauge("kv_raft_is_leader", "1 if this node is the leader.", u8::from(status.is_leader()));
    let has_leader = u8::from(status.leader().is_some());
    text.gauge("kv_raft_has_leader", "1 if this node knows a leader.", has_leader);
    text.gauge("kv_raft_commit_index", "Index of the last committed log entry.", core.committed);
    text.gauge("kv_raft_applied_index", "Index of the last applied log entry.", core.applied);
    text.gauge("kv_raft_last_log_index", "Index of the last log entry.", core.last_entry.index);
    text.gauge(
        "kv_raft_snapshot_index",
        "Index of the last log entry in the newest snapshot.",
        core.snapshot.index,
    );
    let membership = &core.membership;
    text.gauge("kv_raft_voters", "Number of voting members.", membership.voters().len());
    let learners = membership.learners().len();
    text.gauge("kv_raft_learners", "Number of members without a vote.", learners);
    text.gauge(
        "kv_raft_is_joint",
        "1 during joint consensus, while the set of voters changes.",
        u8::from(membership.is_joint()),
    );
    text.gauge(
        "kv_raft_is_removed",
        "1 if this node was removed from its cluster.",
        u8::from(node.is_removed(&status)),
    );
    text.counter(
        "kv_raft_leader_changes_total",
        "Leader changes that this node has seen.",
        metrics.leader_changes,
    );
    let name = "kv_raft_elections_total";
    text.start_family(name, "counter", "Elections that this node started, and those it won.");
    text.sample(name, &[("outcome", "begun")], metrics.elections);
    let won = node.elections_won.load(Ordering::Relaxed);
    text.sample(name, &[("outcome", "won")], won);
    let name = "kv_raft_proposals_total";
    text.start_family(name, "counter", "Proposals by result.");
    for (result, count) in [
        ("applied", metrics.proposals_applied),
        ("not_leader", metrics.proposals_not_leader),
        ("busy", metrics.proposals_busy),
        ("refused", metrics.proposals_refused),
        ("not_applied", metrics.proposals_not_applied),
        ("unknown", metrics.proposals_unknown),
    ] {
        text.sample(name, &[("result", result)], count);
    }
    text.gauge("kv_raft_proposals_pending", "Proposals in progress.", metrics.proposals_pending);
    let name = "kv_raft_commit_duration_seconds";
    text.start_family(name, "histogram", "Time from a proposal to its result, on the leader.");
    let (counts, sum_micros) = node.commit_durations.counts_and_sum();
    text.histogram(name, &[], &BUCKET_BOUNDS_MICROS, &counts, sum_micros);
    text.counter("kv_raft_reads_total", "Linearizable reads received.", metrics.reads);
    text.counter(
        "kv_raft_messages_received_total",
        "Raft messages received from peers.",
        metrics.messages_received,
    );
    text.counter(
        "kv_raft_messages_sent_total",
        "Raft messages sent to peers.",
        metrics.messages_sent,
    );
    let dropped = metrics.messages_dropped + core.dropped_messages;
    text.counter(
        "kv_raft_messages_dropped_total",
        "Raft messages dropped because of overload or because they were invalid.",
        dropped,
    );
    text.counter("kv_raft_snapshots_total", "Snapshots taken.", metrics.snapshots_taken);
    text.counter(
        "kv_raft_snapshot_failures_total",
        "Snapshots that failed.",
        metrics.snapshots_failed,
    );

    let name = "kv_wal_fsync_duration_seconds";
    text.start_family(name, "histogram", "Time to write and sync one batch of the log.");
    text.histogram(name, &[], &SYNC_BUCKETS_MICROS, &metrics.sync_buckets, metrics.sync_micros);
    text.counter(
        "kv_wal_slow_fsyncs_total",
        "Syncs of the log that took more than 100 ms.",
        metrics.slow_syncs,
    );
    text.counter("kv_wal_written_bytes_total", "Bytes written to the log.", metrics.written_bytes);
    text.gauge(
        "kv_wal_bytes",
        "Size of all log files, including the preallocated next one.",
        metrics.wal_bytes,
    );
    text.gauge("kv_wal_segments", "Number of log files in use.", metrics.wal_segments);
    text.gauge("kv_wal_has_room", "0 while the disk is full.", u8::from(status.disk_has_room));
}

/// Adds the metrics of sharding, whose names begin with `kv_carp_`. A slot is a hash bucket of
/// keys, and the shard map assigns each slot to a cluster.
fn add_carp_families(text: &mut MetricsWriter, node: &KvNode, store: &Store) {
    let (sharding, ownership) = (&node.sharding, store.ownership());
    let load = |counter: &AtomicU64| counter.load(Ordering::Relaxed);
    let epoch = ownership.map_or(0, |ownership| ownership.shard_map().epoch().0);
    text.gauge("kv_carp_epoch", "Epoch of the current shard map; 0 without one.", epoch);
    let slots_serving = ownership.map_or(0, |ownership| ownership.slots_serving());
    text.gauge("kv_carp_slots_serving", "Slots that this cluster serves.", slots_serving);
    text.start_family("kv_carp_slots", "gauge", "Slots by their state in this cluster.");
    for state in SlotState::ALL {
        let count = ownership.map_or(0, |ownership| ownership.slot_count_in(state));
        text.sample("kv_carp_slots", &[("state", state.name())], count);
    }
    let slots_left = ownership.map_or(0, |ownership| ownership.shard_map().slots_to_move());
    text.gauge("kv_carp_slots_left", "Slots that still have to move, in all clusters.", slots_left);
    let totals = store.import_totals();
    text.start_family("kv_carp_moves_total", "counter", "Moves of slots to this cluster.");
    text.sample("kv_carp_moves_total", &[("result", "completed")], totals.completed);
    text.sample("kv_carp_moves_total", &[("result", "failed")], totals.failed);
    text.counter("kv_carp_imported_keys_total", "Keys copied to this cluster.", totals.keys);
    text.counter("kv_carp_imported_bytes_total", "Bytes copied to this cluster.", totals.bytes);
    let help = "Time from freezing slots to serving them here, if this node led the move.";
    text.start_family("kv_carp_pause_seconds", "histogram", help);
    let (counts, sum_micros) = sharding.write_pause_durations.counts_and_sum();
    text.histogram("kv_carp_pause_seconds", &[], &BUCKET_BOUNDS_MICROS, &counts, sum_micros);
    let delayed_requests = load(&sharding.requests_delayed_by_moves);
    text.counter(
        "kv_carp_held_total",
        "Requests that waited because their key was moving.",
        delayed_requests,
    );
    let forwarded = load(&sharding.forwarded_requests);
    text.counter("kv_carp_forwarded_total", "Requests forwarded to other clusters.", forwarded);
    let redirected = load(&sharding.redirected_requests);
    text.counter(
        "kv_carp_misdirected_total",
        "Requests answered with a redirect to the cluster that owns the key.",
        redirected,
    );
}

fn add_peer_families(text: &mut MetricsWriter, raft: &RunningRaft) {
    type ReadGauge = fn(&PeerStatus, &Status, Time) -> Option<f64>;
    type ReadCounter = fn(&PeerStats) -> u64;
    let status = raft.handle.status();
    let now = raft.handle.now();
    let label = |id| peer_label(&status, id);
    let gauges: [(&str, &str, ReadGauge); 5] = [
        ("kv_peer_is_voter", "1 if the peer has a vote. Only on the leader.", |peer, leader, _| {
            Some(leader.membership.is_voter(peer.id).into())
        }),
        (
            "kv_peer_match_index",
            "Last log entry known to be durable on the peer. Only on the leader.",
            |peer, _, _| Some(peer.matched.0 as f64),
        ),
        (
            "kv_peer_lag_entries",
            "Log entries of the leader that are not known to be durable on the peer.",
            |peer, leader, _| Some(leader.last_entry.index.0.saturating_sub(peer.matched.0) as f64),
        ),
        (
            "kv_peer_inflight",
            "Bytes of log entries sent to the peer and not acknowledged yet.",
            |peer, _, _| Some(peer.inflight_bytes as f64),
        ),
        (
            "kv_peer_last_contact_seconds",
            "Time since the last answer of the peer.",
            |peer, _, now| peer.last_contact.map(|contact| now.since(contact).as_secs_f64()),
        ),
    ];
    for (family, help, read_gauge) in gauges {
        text.start_family(family, "gauge", help);
        for peer in &status.core.peers {
            if let Some(value) = read_gauge(peer, &status.core, now) {
                text.sample(family, &[("peer", &label(peer.id))], value);
            }
        }
    }
    let peers = raft.peers.stats();
    text.start_family("kv_peer_rtt_seconds", "gauge", "Round-trip time of heartbeats, smoothed.");
    for peer in &peers {
        if let Some(rtt) = peer.rtt {
            text.sample("kv_peer_rtt_seconds", &[("peer", &label(peer.id))], rtt.as_secs_f64());
        }
    }
    let counters: [(&str, &str, ReadCounter); 2] = [
        ("kv_peer_sent_bytes_total", "Bytes of Raft messages sent to the peer.", |peer| {
            peer.sent_bytes
        }),
        ("kv_peer_errors_total", "Failed connections and connection attempts.", |peer| {
            peer.error_count
        }),
    ];
    for (family, help, read_counter) in counters {
        text.start_family(family, "counter", help);
        for peer in &peers {
            text.sample(family, &[("peer", &label(peer.id))], read_counter(peer));
        }
    }
}

/// The name of a member, or its node id if another member has the same name. Two members share a
/// name while a new node replaces a member that lost its data.
fn peer_label(status: &NodeStatus, id: NodeId) -> String {
    let name = name_of(status, id);
    let others = status.core.membership.members().filter(|(other, _)| *other != id);
    match others.into_iter().any(|(_, other)| other.name == name) {
        true => node_id_hex(id),
        false => name,
    }
}

/// Metrics about the process. On systems without `/proc`, only the dropped log lines and the
/// uptime are reported.
fn add_process_families(text: &mut MetricsWriter, node: &KvNode) {
    text.counter(
        "kv_log_lines_dropped_total",
        "Log lines dropped because stderr did not accept them in time.",
        log_lines::dropped_line_count(),
    );
    let uptime = node.started_at.elapsed().as_secs_f64();
    text.gauge("process_uptime_seconds", "Time since the process started.", uptime);
    let proc_status_field = |name: &str| {
        let status = std::fs::read_to_string("/proc/self/status").ok()?;
        let line = status.lines().find_map(|line| line.strip_prefix(name))?;
        line.trim_start_matches(':').trim().trim_end_matches(" kB").parse::<u64>().ok()
    };
    if let Some(seconds) = cpu_seconds() {
        text.counter("process_cpu_seconds_total", "User and system CPU time.", seconds);
    }
    if let Some(kib) = proc_status_field("VmRSS") {
        text.gauge("process_resident_memory_bytes", "Resident memory.", kib * 1024);
    }
    if let Some(threads) = proc_status_field("Threads") {
        text.gauge("process_threads", "Number of threads.", threads);
    }
    if let Ok(open_fds) = std::fs::read_dir("/proc/self/fd") {
        text.gauge("process_open_fds", "Number of open files and sockets.", open_fds.count());
        let limit = getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX);
        text.gauge("process_max_fds", "The limit on open files and sockets.", limit);
    }
}

/// The CPU time of all threads: fields 14 and 15 of `/proc/self/stat`, see proc(5). Linux always
/// reports them in hundredths of a second. The process name in field 2 can contain spaces, so the
/// fields are counted from its closing parenthesis.
fn cpu_seconds() -> Option<f64> {
    let stat = std::fs::read_to_string("/proc/self/stat").ok()?;
    let after_name = stat.rsplit_once(") ")?.1;
    // Skip fields 3 to 13.
    let mut fields = after_name.split(' ').skip(11);
    let mut next_ticks = || fields.next()?.parse::<u64>().ok();
    Some((next_ticks()? + next_ticks()?) as f64 / 100.0)
}
