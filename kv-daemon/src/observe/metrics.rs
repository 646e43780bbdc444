//! The metrics of a node on `/metrics`: Raft, the write-ahead log, peers, sharding and the process.
//! The metrics of HTTP requests are in `front::http::metrics`.

use std::sync::atomic::{AtomicU64, Ordering};

use carp::SlotState;
use raft_core::consensus::event::{PeerStatus, Status};
use raft_core::node::{NodeStatus, SYNC_BUCKETS_MICROS};
use raft_core::types::{NodeId, Time};

use super::log_lines;
use super::prometheus::{BUCKETS_MICROS, Text};
use super::status::hex;
use crate::cluster::transport::PeerStats;
use crate::node::{KvNode, Serving, name_of};
use kv_service::store::Store;

/// Adds all metrics of the node to `text`.
pub fn write(node: &KvNode, text: &mut Text) {
    text.family("kv_build_info", "gauge", "Always 1. The label is the version of the program.");
    text.sample("kv_build_info", &[("version", env!("CARGO_PKG_VERSION"))], 1);
    if let Some(serving) = node.serving() {
        add_raft_families(text, node, serving);
        add_peer_families(text, serving);
        let store = serving.store.view();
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
            "Approximate memory used by keys and values.",
            store.used_bytes(),
        );
        text.gauge(
            "kv_store_quota_bytes",
            "Memory limit for keys and values.",
            node.quota.bytes_max,
        );
        text.gauge("kv_leases", "Leases, including per-key TTLs.", store.lease_count());
        text.gauge("kv_watchers", "Open watches.", node.watches.count());
        add_carp_families(text, node, &store);
    }
    add_process_families(text, node);
}

fn add_raft_families(text: &mut Text, node: &KvNode, serving: &Serving) {
    let status = serving.handle.status();
    let (core, raft) = (&status.core, serving.handle.metrics());
    text.gauge("kv_raft_term", "The current term.", core.term);
    text.gauge("kv_raft_is_leader", "1 if this node is the leader.", u8::from(status.is_leader()));
    let has_leader = u8::from(status.leader().is_some());
    text.gauge("kv_raft_has_leader", "1 if this node knows a leader.", has_leader);
    text.gauge("kv_raft_commit_index", "Index of the last committed log entry.", core.committed);
    text.gauge("kv_raft_applied_index", "Index of the last applied log entry.", core.applied);
    text.gauge("kv_raft_last_log_index", "Index of the last log entry.", core.last.index);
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
        u8::from(serving.is_removed(&status)),
    );
    text.counter(
        "kv_raft_leader_changes_total",
        "Leader changes that this node has seen.",
        raft.leader_changes,
    );
    let name = "kv_raft_elections_total";
    text.family(name, "counter", "Elections that this node started, and those it won.");
    text.sample(name, &[("outcome", "begun")], raft.elections);
    let won = node.elections_won.load(Ordering::Relaxed);
    text.sample(name, &[("outcome", "won")], won);
    let name = "kv_raft_proposals_total";
    text.family(name, "counter", "Proposals by result.");
    for (result, count) in [
        ("applied", raft.proposals_applied),
        ("not_leader", raft.proposals_not_leader),
        ("busy", raft.proposals_busy),
        ("refused", raft.proposals_refused),
        ("not_applied", raft.proposals_not_applied),
        ("unknown", raft.proposals_unknown),
    ] {
        text.sample(name, &[("result", result)], count);
    }
    text.gauge("kv_raft_proposals_pending", "Proposals in progress.", raft.proposals_pending);
    let name = "kv_raft_commit_duration_seconds";
    text.family(name, "histogram", "Time from a proposal to its result, on the leader.");
    let (counts, micros) = node.commit_durations.read();
    text.histogram(name, &[], &BUCKETS_MICROS, &counts, micros);
    text.counter("kv_raft_reads_total", "Linearizable reads received.", raft.reads);
    text.counter(
        "kv_raft_messages_received_total",
        "Raft messages received from peers.",
        raft.messages_received,
    );
    text.counter("kv_raft_messages_sent_total", "Raft messages sent to peers.", raft.messages_sent);
    let dropped = raft.messages_dropped + core.dropped;
    text.counter(
        "kv_raft_messages_dropped_total",
        "Raft messages dropped because of overload or because they were invalid.",
        dropped,
    );
    text.counter("kv_raft_snapshots_total", "Snapshots taken.", raft.snapshots_taken);
    text.counter(
        "kv_raft_snapshot_failures_total",
        "Snapshots that failed.",
        raft.snapshots_failed,
    );

    let name = "kv_wal_fsync_duration_seconds";
    text.family(name, "histogram", "Time to write and sync one batch of the log.");
    text.histogram(name, &[], &SYNC_BUCKETS_MICROS, &raft.sync_buckets, raft.sync_micros);
    text.counter(
        "kv_wal_slow_fsyncs_total",
        "Syncs of the log that took more than 100 ms.",
        raft.slow_syncs,
    );
    text.counter("kv_wal_written_bytes_total", "Bytes written to the log.", raft.written_bytes);
    text.gauge(
        "kv_wal_bytes",
        "Size of all log files, including the preallocated next one.",
        raft.wal_bytes,
    );
    text.gauge("kv_wal_segments", "Number of log files in use.", raft.wal_segments);
    text.gauge("kv_wal_has_room", "0 while the disk is full.", u8::from(status.disk_has_room));
}

/// Adds the metrics of sharding, whose names begin with `kv_carp_`.
fn add_carp_families(text: &mut Text, node: &KvNode, store: &Store) {
    let (sharding, ownership) = (&node.sharding, store.ownership());
    let load = |counter: &AtomicU64| counter.load(Ordering::Relaxed);
    let epoch = ownership.map_or(0, |ownership| ownership.shard_map().epoch().0);
    text.gauge("kv_carp_epoch", "Epoch of the current shard map; 0 without one.", epoch);
    let serving = ownership.map_or(0, |ownership| ownership.slots_serving());
    text.gauge("kv_carp_slots_serving", "Slots that this cluster serves.", serving);
    text.family("kv_carp_slots", "gauge", "Slots by their state in this cluster.");
    for state in SlotState::ALL {
        let count = ownership.map_or(0, |ownership| ownership.count(state));
        text.sample("kv_carp_slots", &[("state", state.name())], count);
    }
    let left = ownership.map_or(0, |ownership| ownership.shard_map().slots_left());
    text.gauge("kv_carp_slots_left", "Slots that still have to move, in all clusters.", left);
    let totals = store.import_totals();
    text.family("kv_carp_moves_total", "counter", "Moves of slots to this cluster.");
    text.sample("kv_carp_moves_total", &[("result", "completed")], totals.completed);
    text.sample("kv_carp_moves_total", &[("result", "failed")], totals.failed);
    text.counter("kv_carp_imported_keys_total", "Keys copied to this cluster.", totals.keys);
    text.counter("kv_carp_imported_bytes_total", "Bytes copied to this cluster.", totals.bytes);
    let help = "Time from freezing slots to serving them here, if this node led the move.";
    text.family("kv_carp_pause_seconds", "histogram", help);
    let (counts, sum_micros) = sharding.write_pauses.read();
    text.histogram("kv_carp_pause_seconds", &[], &BUCKETS_MICROS, &counts, sum_micros);
    let held = load(&sharding.delayed_by_moves);
    text.counter("kv_carp_held_total", "Requests that waited because their key was moving.", held);
    let forwarded = load(&sharding.forwarded);
    text.counter("kv_carp_forwarded_total", "Requests forwarded to other clusters.", forwarded);
    let misdirected = load(&sharding.redirected);
    text.counter(
        "kv_carp_misdirected_total",
        "Requests answered with a redirect to the cluster that owns the key.",
        misdirected,
    );
}

fn add_peer_families(text: &mut Text, serving: &Serving) {
    type Gauge = fn(&PeerStatus, &Status, Time) -> Option<f64>;
    type Counter = fn(&PeerStats) -> u64;
    let status = serving.handle.status();
    let now = serving.handle.now();
    let label = |id| peer_label(&status, id);
    let gauges: [(&str, &str, Gauge); 4] = [
        (
            "kv_peer_match_index",
            "Last log entry known to be durable on the peer. Only on the leader.",
            |p, _, _| Some(p.matched.0 as f64),
        ),
        (
            "kv_peer_lag_entries",
            "Log entries of the leader that are not known to be durable on the peer.",
            |p, leader, _| Some(leader.last.index.0.saturating_sub(p.matched.0) as f64),
        ),
        (
            "kv_peer_inflight",
            "Bytes of log entries sent to the peer and not acknowledged yet.",
            |p, _, _| Some(p.inflight_bytes as f64),
        ),
        ("kv_peer_last_contact_seconds", "Time since the last answer of the peer.", |p, _, now| {
            p.contact.map(|contact| now.since(contact).as_secs_f64())
        }),
    ];
    for (family, help, gauge) in gauges {
        text.family(family, "gauge", help);
        for peer in &status.core.peers {
            if let Some(value) = gauge(peer, &status.core, now) {
                text.sample(family, &[("peer", &label(peer.id))], value);
            }
        }
    }
    let peers = serving.peers.stats();
    text.family("kv_peer_rtt_seconds", "gauge", "Round-trip time of heartbeats, smoothed.");
    for peer in &peers {
        if let Some(rtt) = peer.rtt {
            text.sample("kv_peer_rtt_seconds", &[("peer", &label(peer.id))], rtt.as_secs_f64());
        }
    }
    let counters: [(&str, &str, Counter); 2] = [
        ("kv_peer_sent_bytes_total", "Bytes of Raft messages sent to the peer.", |peer| {
            peer.sent_bytes
        }),
        ("kv_peer_errors_total", "Failed connections and connection attempts.", |peer| peer.errors),
    ];
    for (family, help, counter) in counters {
        text.family(family, "counter", help);
        for peer in &peers {
            text.sample(family, &[("peer", &label(peer.id))], counter(peer));
        }
    }
}

/// The name of a member, or its node id while two members have the same name: a member that lost
/// its data, and the node that replaces it.
fn peer_label(status: &NodeStatus, id: NodeId) -> String {
    let name = name_of(status, id);
    let others = status.core.membership.members().filter(|(other, _)| *other != id);
    match others.into_iter().any(|(_, other)| other.name == name) {
        true => hex(id),
        false => name,
    }
}

/// Metrics about the process. On systems without `/proc`, only the first two are reported.
fn add_process_families(text: &mut Text, node: &KvNode) {
    text.counter(
        "kv_log_lines_dropped_total",
        "Log lines dropped because stderr did not accept them in time.",
        log_lines::dropped(),
    );
    let uptime = node.started_at.elapsed().as_secs_f64();
    text.gauge("process_uptime_seconds", "Time since the process started.", uptime);
    let field = |name: &str| {
        let status = std::fs::read_to_string("/proc/self/status").ok()?;
        let line = status.lines().find_map(|line| line.strip_prefix(name))?;
        line.trim_start_matches(':').trim().trim_end_matches(" kB").parse::<u64>().ok()
    };
    if let Some(seconds) = cpu_seconds() {
        text.counter("process_cpu_seconds_total", "User and system CPU time.", seconds);
    }
    if let Some(kib) = field("VmRSS") {
        text.gauge("process_resident_memory_bytes", "Resident memory.", kib * 1024);
    }
    if let Some(threads) = field("Threads") {
        text.gauge("process_threads", "Number of threads.", threads);
    }
    if let Ok(open) = std::fs::read_dir("/proc/self/fd") {
        text.gauge("process_open_fds", "Number of open files and sockets.", open.count());
    }
}

/// The CPU time of all threads: fields 14 and 15 of `/proc/self/stat`, see proc(5). Linux always
/// reports them in hundredths of a second. The process name in field 2 can contain spaces, so the
/// fields are counted from its closing parenthesis.
fn cpu_seconds() -> Option<f64> {
    let stat = std::fs::read_to_string("/proc/self/stat").ok()?;
    let after_name = stat.rsplit_once(") ")?.1;
    let mut fields = after_name.split(' ').skip(11);
    let mut ticks = || fields.next()?.parse::<u64>().ok();
    Some((ticks()? + ticks()?) as f64 / 100.0)
}
