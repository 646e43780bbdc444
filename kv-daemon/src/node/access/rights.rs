//! What a node knows about the rights of its store, beyond its copy of them.
//!
//! After a start, that copy may be older than the one before it, and a new node has none. So an empty file in
//! the data directory says that rights are on, or may be. Such a node serves nobody without credentials until
//! it has caught up.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use kv_api::failure::{Denial, Failure, Outcome, Reason};
use kv_service::call::LEADER_WAIT_MAX;
use kv_service::rights::{
    Principal, Rights, Secret, conclude_poll, ends_poll, first_rights_for, must_ask_all, poll,
};
use kv_service::sharding::steps::COORDINATOR_TIMEOUT;
use kv_service::store::rights::with_rights;
use kv_service::store::shared::SharedStore;
use raft_core::storage::disk::Disk;
use raft_core::storage::error::StorageError;
use raft_core::storage::meta::DataDir;
use sha2::{Digest, Sha256};
use tokio::sync::{Notify, watch};

use crate::flag_files::{has_file, store_files};
use crate::node::requests::clusters;
use crate::node::{KvNode, RECHECK_INTERVAL, RequestOrigin, RunningRaft};
use crate::transport::PeerServer;

pub const ON_FILE: &str = "RIGHTS-ON";
pub const UNKNOWN_FILE: &str = "RIGHTS-UNKNOWN";

#[derive(Default)]
pub struct RightsState {
    /// Whether rights are or may be on, and this node has not caught up since its start.
    pub is_unsure: AtomicBool,
    /// Whether a caller without a certificate is no node, whatever the flags say.
    pub needs_certificates: AtomicBool,
    /// Wakes the task that keeps these fields and the files up to date.
    pub changed: Notify,
    /// The version of the rights that it has last seen.
    pub followed: watch::Sender<u64>,
}

/// Records whether rights are on, in a node that has caught up or in a directory that has no log yet.
pub fn store_state(disk: &dyn Disk, store: &SharedStore) -> Result<(), StorageError> {
    store_files(disk, [(ON_FILE, with_rights(store, |it| it.is_enabled())), (UNKNOWN_FILE, false)])
}

pub fn digest_of(token: &str) -> Secret {
    Sha256::digest(token).into()
}

pub fn random_secret() -> Secret {
    let mut secret = Secret::default();
    getrandom::fill(&mut secret).expect("the system has no random source");
    secret
}

pub fn unix_time() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_secs()
}

impl KvNode {
    pub fn load_rights_state(
        &self,
        dir: &DataDir,
        peer_server: &PeerServer,
    ) -> Result<(), StorageError> {
        let disk = &**dir.disk();
        let is_on = has_file(disk, ON_FILE)?;
        // Only a node with a certificate can join a cluster whose rights are on.
        let is_new = dir.meta().cluster.is_none() || has_file(disk, UNKNOWN_FILE)?;
        let is_unknown = is_new && self.has_certificates();
        self.rights.is_unsure.store(is_on || is_unknown, Ordering::Relaxed);
        self.rights.needs_certificates.store(is_on, Ordering::Relaxed);
        peer_server.refuse_peers(is_on && !self.has_certificates());
        store_files(disk, [(ON_FILE, is_on), (UNKNOWN_FILE, is_unknown)])
    }

    /// Whether nodes authenticate each other.
    pub fn has_certificates(&self) -> bool {
        self.tls.between_nodes.is_some()
    }

    /// This node's copy of the rights.
    pub fn rights(&self) -> Arc<Rights> {
        self.raft().map_or_else(Arc::default, |raft| with_rights(&raft.store, Arc::clone))
    }

    pub fn has_rights_on(&self) -> bool {
        self.raft().is_some_and(|raft| with_rights(&raft.store, |it| it.is_enabled()))
    }

    pub fn may_have_rights_on(&self) -> bool {
        self.has_rights_on() || self.rights.is_unsure.load(Ordering::Relaxed)
    }

    /// How long a client waits while its node catches up.
    pub(in crate::node) fn catch_up_timeout(&self) -> Duration {
        self.deadlines_for_client().call
    }

    /// Tries to get all acknowledged changes of the rights into that copy, and returns whether it has them.
    pub async fn catch_up(&self, waits_for_leader: bool) -> bool {
        self.catch_up_within(waits_for_leader, self.catch_up_timeout()).await
    }

    pub async fn catch_up_within(&self, waits_for_leader: bool, timeout: Duration) -> bool {
        self.catch_up_with_leader(waits_for_leader, timeout).await
            && (!self.is_outside_map() || Box::pin(self.catch_up_with_store()).await)
    }

    /// Without the coordinator, any member of the map will do. A store without rights works without both.
    async fn catch_up_with_store(&self) -> bool {
        self.poll_rights(1, self.catch_up_timeout()).await
            || self.poll_rights(usize::MAX, self.catch_up_timeout()).await
            || !self.has_rights_on()
    }

    pub(in crate::node) async fn catch_up_with_leader(
        &self,
        waits_for_leader: bool,
        timeout: Duration,
    ) -> bool {
        let Some(raft) = self.raft() else { return false };
        // Without certificates, only a node that is alone can have turned them on.
        if !self.has_certificates() && !self.rights.is_unsure.load(Ordering::Relaxed) {
            return true;
        }
        if waits_for_leader {
            self.wait_for_leader_change(raft, None, LEADER_WAIT_MAX).await;
        }
        let (deadline, had_leader) = (Instant::now() + timeout, raft.status().leader().is_some());
        // A change of the leader refuses the reads that it meets.
        while raft.read_barrier(deadline).await.is_err() {
            if !had_leader || deadline <= Instant::now() || self.is_stopping() {
                return false;
            }
            tokio::time::sleep(RECHECK_INTERVAL).await;
        }
        self.rights.is_unsure.store(false, Ordering::Relaxed);
        true
    }

    /// Whether this cluster has been removed from a store that may have rights, or is not added yet. Nobody tells
    /// such a cluster of a change.
    pub(in crate::node) fn is_outside_map(&self) -> bool {
        self.has_certificates()
            && self.raft().and_then(RunningRaft::ownership).is_some_and(|it| !it.is_member())
    }

    /// Takes newer rights from the first other clusters of the map, which begins with the coordinator. Returns whether
    /// this node now has those of one of them.
    pub(in crate::node) async fn poll_rights(
        &self,
        clusters_max: usize,
        timeout: Duration,
    ) -> bool {
        let Some(raft) = self.raft() else { return false };
        // A cluster that is not the member gets the rights when it is attached.
        let due =
            poll(&raft.store, self.has_certificates()).filter(|_| self.require_original().is_ok());
        let Some((members, request)) = due else { return true };
        let (asked, unasked) = members.split_at(members.len().min(clusters_max));
        let ask = async |members, timeout| {
            let deadline = Instant::now() + timeout;
            clusters::send_to_all(self, &Principal::Trusted, members, &request, deadline).await
        };
        let relies = self.sharding.polls().relies_on_coordinator
            && !must_ask_all(&raft.store, self.has_certificates());
        let mut results = match relies {
            true => ask(&asked[..asked.len().min(1)], COORDINATOR_TIMEOUT).await,
            false => Vec::new(),
        };
        if !ends_poll(&results) {
            results = ask(asked, timeout).await;
        }
        for (member, result) in asked.iter().zip(&results) {
            if let Some(request) = first_rights_for(&raft.store, self.has_certificates(), result) {
                let (member, deadline) = (std::slice::from_ref(member), Instant::now() + timeout);
                clusters::send_to_all(self, &Principal::Trusted, member, &request, deadline).await;
            }
        }
        let has_answers = results.iter().any(Result::is_ok);
        results.extend(unasked.iter().map(|_| Err(Failure::from(Reason::Deadline))));
        let Some(adoption) = conclude_poll(&raft.store, &results) else { return has_answers };
        let deadline = Instant::now() + timeout;
        self.serve_request(adoption, deadline, RequestOrigin::of_node()).await.is_ok()
            && raft.read_barrier(deadline).await.is_ok()
            && has_answers
    }

    /// Whether this node has other members or clusters, and anybody could act as one of them.
    pub fn has_unverified_peers(&self) -> bool {
        self.raft().filter(|_| !self.has_certificates()).is_some_and(|raft| {
            let members = &raft.handle.status().core.membership;
            1 < members.members().len()
                || raft.store.reservations().pending(members).next().is_some()
                || raft.store.ownership().is_some_and(|it| it.has_other_clusters())
        })
    }

    /// Refuses a call that would give this node peers.
    pub fn check_may_have_peers(&self) -> Result<(), Failure> {
        match self.has_certificates() || !self.has_rights_on() {
            true => Ok(()),
            false => Err(Failure {
                reason: Denial::needs_certificates().into(),
                outcome: Some(Outcome::NotApplied),
            }),
        }
    }
}
