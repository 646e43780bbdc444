//! Periodic maintenance. The leader proposes maintenance commands, such as ending expired leases
//! and compacting history; `upkeep` and `retention` of `kv_service` decide which are due. Every node
//! measures how full the store and the disk are, drops abandoned checkpoints (copies of the store kept for
//! `kv check consistency`), and ends its watches when the shard map gains or loses a cluster. The
//! leader also starts the rounds of `reservations` from here.

use std::sync::Arc;
use std::time::{Duration, Instant};

use kv_api::json::upgrade::LEVEL_FLOOR;
use kv_api::keys::ANSWERS_KEPT_FOR;
use kv_service::quota::holds::release_abandoned_room;
use kv_service::retention::Retention;
use kv_service::store::files::Layout;
use kv_service::upkeep::{FREEZE_TIMEOUT, Upkeep};
use raft_core::proposals::Outcome;
use raft_core::types::{Index, Term};
use tokio::task::JoinHandle;

use crate::node::KvNode;
use crate::node::ticks::next_tick;

/// How often a leader checks whether maintenance is due.
const CHECK_INTERVAL: Duration = Duration::from_millis(100);

/// How often a node checks that does not lead, and so proposes nothing.
const FOLLOWER_CHECK_INTERVAL: Duration = Duration::from_millis(200);

/// How often a leader checks after a compaction. Under load, the history can grow by 50 MB within
/// [`CHECK_INTERVAL`].
const BUSY_CHECK_INTERVAL: Duration = Duration::from_millis(10);

/// [`Retention`] limits the history.
const UPKEEP: Upkeep = Upkeep {
    history_bytes_max: u64::MAX,
    answers_kept_for: ANSWERS_KEPT_FOR,
    freeze_timeout: FREEZE_TIMEOUT,
    floor: LEVEL_FLOOR,
};

/// How long a checkpoint is kept if nobody fetches the digest (hash) of its keys.
const CHECKPOINT_TIMEOUT: Duration = Duration::from_secs(60);

/// A command that is not committed within this time is proposed again, unless the command is no
/// longer needed.
const PROPOSAL_TIMEOUT: Duration = Duration::from_secs(5);

pub async fn run(node: Arc<KvNode>, mut retention: Retention) {
    let Some(raft) = node.raft() else { return };
    let current_clusters = || {
        let ownership = raft.store.ownership();
        let members = ownership.iter().flat_map(|ownership| ownership.shard_map().members());
        Vec::from_iter(members.map(|member| member.id.clone()))
    };
    let (mut seen_checkpoint, mut known_clusters) = (None, current_clusters());
    // The last term in which this node led, and the commit index when it began to lead.
    let (mut leader_term, mut commit_index_at_takeover) = (Term(0), Index(0));
    let mut more_may_be_due = false;
    let mut busy_until = Instant::now();
    let mut reservations_round = None::<JoinHandle<()>>;
    loop {
        if !more_may_be_due {
            let interval = match raft.handle.status().is_leader() {
                true if Instant::now() < busy_until => BUSY_CHECK_INTERVAL,
                true => CHECK_INTERVAL,
                false => FOLLOWER_CHECK_INTERVAL,
            };
            next_tick(interval).await;
        }
        more_may_be_due = false;
        // A watch of a range needs a connection to each cluster. So end all watches when the set of
        // clusters changes: this node or the client then opens them again.
        if known_clusters != current_clusters() {
            known_clusters = current_clusters();
            node.watches.end_all();
        }
        let status = raft.handle.status();
        if status.is_stop_requested {
            return;
        }
        // `kv check consistency` makes every node keep a checkpoint, but that tool might exit
        // before it fetches the digests. So drop a checkpoint that has been waiting too long.
        match (raft.store.checkpoint_index(), seen_checkpoint) {
            (None, _) => seen_checkpoint = None,
            (Some(index), Some((seen_index, first_seen_at))) if index == seen_index => {
                if CHECKPOINT_TIMEOUT < Instant::now() - first_seen_at {
                    drop(raft.store.remove_checkpoint(index));
                }
            }
            (Some(index), _) => seen_checkpoint = Some((index, Instant::now())),
        }
        node.quota.update(&raft.store);
        let core = &raft.status().core;
        release_abandoned_room(&node.quota.meter, &raft.store, core.applied, core.last_entry.index);
        if let Some(disk) = raft.handle.space_gauge().usage() {
            raft.store.limit_pinned_files(&disk);
        }
        retention.set_bytes_max(node.current_shares().history);
        retention.observe(raft.store.revision(), raft.handle.now());
        // The rest of the loop runs only on a leader that has committed an entry of its own term.
        if !status.core.is_ready_leader || status.is_restoring || UPKEEP.rests(&raft.store) {
            continue;
        }
        let core = &status.core;
        if leader_term != core.term {
            (leader_term, commit_index_at_takeover) = (core.term, core.committed);
        }
        // A new leader must not end a lease that its client had no chance to renew. Clients can
        // renew leases only once this node has applied all that earlier leaders committed. So
        // propose no maintenance before those entries are applied.
        if core.applied < commit_index_at_takeover {
            continue;
        }
        if reservations_round.as_ref().is_none_or(JoinHandle::is_finished) {
            reservations_round = super::reservations::next_round(&node).map(tokio::spawn);
        }
        let clock = || raft.handle.now();
        let mut commands = UPKEEP.due_commands(&raft.store, clock, core.term, core.applied);
        commands.extend(UPKEEP.due_file_commands(
            &raft.store,
            Layout::STANDARD,
            clock(),
            core.term,
        ));
        let disks = raft.handle.space_gauge().reports(clock());
        if let Some(compaction) = retention.due_command(&raft.store, &disks) {
            commands.push(compaction);
            busy_until = Instant::now() + CHECK_INTERVAL;
        }
        for command in commands {
            let deadline = Instant::now() + PROPOSAL_TIMEOUT;
            let outcome = raft.handle.propose(command, Some(deadline)).await;
            more_may_be_due = matches!(outcome, Outcome::Applied { .. });
            log::debug!("upkeep: {outcome:?}");
        }
    }
}
