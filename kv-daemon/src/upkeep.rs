//! Periodic maintenance. The leader proposes maintenance commands, such as ending expired leases
//! and compacting history; `kv_service::upkeep` decides which commands are due. Every node measures
//! how full the store is, drops abandoned checkpoints (copies of the store kept for
//! `kv check consistency`), and ends its watches when clusters were added or removed.

use std::sync::Arc;
use std::time::{Duration, Instant};

use crate::node::KvNode;
use kv_service::upkeep::Upkeep;
use raft_core::proposals::Outcome;
use raft_core::types::{Index, Term};

/// How often this node checks whether maintenance is due.
const INTERVAL: Duration = Duration::from_millis(100);

/// How long a checkpoint is kept if nobody fetches the digest (hash) of its keys.
const CHECKPOINT_TIMEOUT: Duration = Duration::from_secs(60);

/// A command that is not committed within this time is proposed again, unless the command is no
/// longer needed.
const PROPOSAL_TIMEOUT: Duration = Duration::from_secs(5);

pub async fn run(node: Arc<KvNode>, upkeep: Upkeep) {
    let Some(serving) = node.serving() else { return };
    let clusters_now = || {
        let ownership = serving.store.ownership();
        let members = ownership.iter().flat_map(|ownership| ownership.shard_map().members());
        Vec::from_iter(members.map(|member| member.id.clone()))
    };
    let (mut seen_checkpoint, mut clusters) = (None, clusters_now());
    // The last term in which this node led, and the commit index when it began to lead.
    let (mut leader_term, mut inherited_commit_index) = (Term(0), Index(0));
    let mut more_may_be_due = false;
    loop {
        if !more_may_be_due {
            tokio::time::sleep(INTERVAL).await;
        }
        more_may_be_due = false;
        // A client that watches a range needs one watch per cluster. So end all watches when the
        // set of clusters changes, to make the clients reopen them.
        if clusters != clusters_now() {
            clusters = clusters_now();
            node.watches.end_all();
        }
        let status = serving.handle.status();
        if status.stopped {
            return;
        }
        // `kv check consistency` makes every node keep a checkpoint, but the command might exit
        // before it fetches the digests. So drop a checkpoint that has been waiting too long.
        match (serving.store.checkpoint(), seen_checkpoint) {
            (None, _) => seen_checkpoint = None,
            (Some(index), Some((seen, since))) if index == seen => {
                if CHECKPOINT_TIMEOUT < Instant::now() - since {
                    drop(serving.store.take_checkpoint(index));
                }
            }
            (Some(index), _) => seen_checkpoint = Some((index, Instant::now())),
        }
        node.quota.update(serving.store.used_bytes());
        if !status.core.ready || status.restoring {
            continue;
        }
        let core = &status.core;
        if leader_term != core.term {
            (leader_term, inherited_commit_index) = (core.term, core.committed);
        }
        // Clients cannot renew leases until this node has applied what earlier leaders committed.
        // So propose no maintenance until then, or a lease could wrongly expire.
        if core.applied < inherited_commit_index {
            continue;
        }
        let clock = || serving.handle.now();
        for command in upkeep.due(&serving.store, clock, core.term, core.applied) {
            let deadline = Instant::now() + PROPOSAL_TIMEOUT;
            let outcome = serving.handle.propose(command, Some(deadline)).await;
            more_may_be_due = matches!(outcome, Outcome::Applied { .. });
            log::debug!("upkeep: {outcome:?}");
        }
    }
}
