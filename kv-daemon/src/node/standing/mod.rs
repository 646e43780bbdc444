//! What this node is to its cluster, according to its [`Driver`].

pub mod legacy;
pub(super) mod other_clusters;
pub(super) mod readiness;
pub mod rivals;

use std::sync::atomic::Ordering;
use std::sync::{MutexGuard, PoisonError};
use std::time::Duration;

use kv_api::failure::Reason;
use raft_core::cluster::{Action, Driver, Input, RaftView, Standing};
use raft_core::internal::bootstrap::Hello;
use raft_core::node::NodeStatus;
use raft_core::storage::Founding;
use raft_core::types::{ClusterId, Time};

use super::KvNode;

impl KvNode {
    pub fn driver(&self) -> MutexGuard<'_, Driver> {
        self.driver.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The clock of the driver.
    pub fn now(&self) -> Time {
        Time(0) + self.started_at.elapsed()
    }

    pub fn step_driver(&self, input: Input) -> Vec<Action> {
        let raft = self.raft().map(|raft| (raft.handle.status(), raft.handle.now()));
        let raft = raft.as_ref().map(|(status, now)| RaftView { status: &status.core, now: *now });
        let (mut driver, now) = (self.driver(), self.now());
        let actions = driver.step(now, raft, input);
        self.is_fenced.store(driver.is_fenced(now), Ordering::Relaxed);
        drop(driver);
        self.raft().and_then(|raft| self.review_rivals(raft));
        actions
    }

    /// Called once the data directory is known to belong to a cluster. The node then reports this
    /// cluster to clients and peers, even before the Raft node has started.
    pub fn set_cluster(&self, cluster: ClusterId, founding: Founding) {
        self.driver().set_cluster(self.now(), cluster, founding);
        self.is_fenced.store(matches!(founding, Founding::Fenced(_)), Ordering::Relaxed);
        if let Founding::Fenced(by) = founding {
            log::error!("{}", Standing::Fenced(by));
        }
        let _ = self.cluster.set(cluster);
    }

    /// The answer to other nodes that ask who this node is.
    pub fn hello(&self) -> Hello {
        let status = self.raft().map(|raft| raft.handle.status());
        self.driver().hello(status.as_ref().map(|status| &status.core))
    }

    /// Why the node does not serve requests yet, and for how long that reason has applied.
    pub fn startup_state(&self) -> (String, Duration) {
        if let Some(why) = self.integrity().repair.clone() {
            return (self.without_secret_keys(why), self.started_at.elapsed());
        }
        if let Some(why) = self.wait_for_members() {
            return (why, self.started_at.elapsed());
        }
        let work = if self.cluster().is_some() { "reading the log" } else { "creating the log" };
        let driver = self.driver();
        let (why, time) =
            driver.why_searching(self.now()).unwrap_or((work, self.started_at.elapsed()));
        (why.to_owned(), time)
    }

    pub fn standing(&self, status: &NodeStatus) -> Standing {
        self.driver().standing(self.now(), Some(&status.core))
    }

    pub fn is_fenced(&self) -> bool {
        self.is_fenced.load(Ordering::Relaxed)
    }

    /// Whether clients may well mean another cluster than the one that this node belongs to.
    pub fn doubts_cluster(&self) -> bool {
        self.is_fenced() || self.is_restrained()
    }

    pub fn is_removed(&self, status: &NodeStatus) -> bool {
        self.standing(status) == Standing::Removed
    }

    /// Why this node's data must not be used; `None` if it can be used.
    pub(super) fn refusal_reason(&self, status: &NodeStatus) -> Option<Reason> {
        // The usual case takes no lock.
        let may_be_removed = status.core.is_removed || status.core.membership.is_empty();
        if !may_be_removed && !self.doubts_cluster() {
            return None;
        }
        match self.standing(status) {
            Standing::Fenced(by) => {
                Some(Reason::ExpectedByOtherCluster { cluster: by.to_string() })
            }
            Standing::Removed => {
                let others =
                    status.core.membership.members().filter(|(id, _)| *id != self.me.node_id);
                Some(Reason::Removed {
                    others: others.map(|(_, it)| self.tls.url(&it.address)).collect(),
                })
            }
            // Each front has its own words for this.
            _ => self
                .is_restrained()
                .then(|| Reason::ExpectedByOtherCluster { cluster: "of its peers".to_owned() }),
        }
    }
}
