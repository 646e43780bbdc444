//! What background tasks have last seen of the world around this node, and which of them fail.

use std::collections::BTreeMap;
use std::panic::AssertUnwindSafe;
use std::sync::{Arc, MutexGuard, PoisonError};
use std::time::Instant;

use futures_util::FutureExt;
use kv_service::sharding::serving::State;
use serde_json::{Value, json};

use super::recent::{RecentLeaderChanges, RecentSyncs};
use crate::config::memory::Shares;
use crate::node::KvNode;
use crate::spawn;

#[derive(Default)]
pub struct Surroundings {
    shares: Option<Shares>,
    pub certificates: Vec<String>,
    /// Why changed files with certificates or tokens are not in use, for each group of them.
    pub unusable_files: BTreeMap<usize, String>,
    /// For each member whose settings differ: how.
    pub different_settings: Vec<String>,
    /// When the log has last named a client that was turned away.
    pub outsider_logged_at: Option<Instant>,
    /// See [`KvNode::wait_for_members`].
    pub wait_for_members: Option<String>,
    pub stuck_move: Option<String>,
    /// What the leader has found wrong with the shard map, or with the other clusters.
    pub store_problems: Vec<String>,
    /// What this start has made of `--restore`, if it has that flag.
    pub use_of_restore: Option<&'static str>,
    /// What to say first if another cluster expects a member here. Empty unless `--id` may have been forgotten.
    pub missing_id_advice: String,
    /// What `kv debug` needs to read the data directory, as words of a shell.
    pub arguments_for_data_dir: String,
    /// For each task that fails: when its first failure was seen, and the number and time of the last.
    pub failures: BTreeMap<&'static str, (Instant, u64, Instant)>,
    pub panicked_tasks: Vec<&'static str>,
    pub syncs: RecentSyncs,
    pub leader_changes: RecentLeaderChanges,
}

impl KvNode {
    pub fn surroundings(&self) -> MutexGuard<'_, Surroundings> {
        self.surroundings.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The shares for the memory and the disk that the machine has now.
    pub fn current_shares(&self) -> Shares {
        self.surroundings().shares.unwrap_or(self.shares)
    }

    pub fn set_shares(&self, shares: Shares) {
        self.quota.follow(&shares);
        self.surroundings().shares = Some(shares);
    }

    /// The settings that should be the same on all members, by the names that `/config` has for them.
    pub fn settings_in_force(&self) -> Value {
        let (shares, settings, verdict) = (self.current_shares(), &self.settings, self.verdict());
        let mut in_force = json!({
            "tokens": settings["tokens"], "client_tls": settings["client_tls"],
            "encrypted": settings["encrypted"], "value_bytes_max": settings["value_bytes_max"],
            "election_timeout_ms": settings["election_timeout_ms"], "quota": shares.store,
            "disk_quota": shares.disk.unwrap_or(0), "history_bytes": shares.history,
            "token_gate": self.token_gate(), "cluster": self.cluster().map(|it| it.to_string()),
            "doubts_place": matches!(verdict.state, State::Restarted | State::NotTheMember),
            "has_unchecked_slots": verdict.state == State::NotTheMember,
            "asked_as": self.sharding.serving.with(|it| it.lost_map_as().cloned()),
        });
        if let Some(epoch) = self.sharding.serving.with(|it| it.replaced_at()) {
            in_force["replaced_at"] = json!(epoch);
        }
        if let Some(raft) = self.raft().filter(|_| verdict.state == State::NotTheMember) {
            in_force["callers"] = json!(self.sharding.serving.with(|it| it.callers(raft.now())));
        }
        // Only with these settings does that flag decide whether other machines get in.
        if self.tls.is_used_by_clients && !self.tls.names_clients && self.tokens.is_none() {
            in_force["insecure"] = settings["insecure"].clone();
        }
        in_force
    }

    /// Records how an attempt of a background task has ended. One that keeps failing is a problem of
    /// the node. `task` completes the sentence "The node cannot ...".
    pub fn note_attempt(&self, task: &'static str, failure: Option<String>) {
        self.raft().inspect(|raft| {
            raft_core::internal::findings(&raft.handle).note_attempt(task, failure)
        });
    }

    /// Starts a background task, whose panic would be a problem of the node.
    pub fn spawn_watched(
        self: &Arc<KvNode>,
        task: &'static str,
        work: impl Future<Output = ()> + Send + 'static,
    ) {
        let (node, work) = (Arc::clone(self), work.boxed());
        spawn::task(async move {
            if AssertUnwindSafe(work).catch_unwind().await.is_err() {
                node.surroundings().panicked_tasks.push(task);
            }
        });
    }
}
