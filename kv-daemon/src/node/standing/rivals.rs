//! Keeps this node from serving beside another cluster that it was meant to be one with, and tells the operator how
//! to make one of them. [`raft_core::cluster`] decides which may serve.

use std::sync::atomic::Ordering;

use raft_core::cluster::{Restraint, Stake};

use crate::node::{KvNode, RunningRaft};

impl KvNode {
    /// Tells the driver whether the store has keys, and opens or closes the gate as the driver says.
    pub(in crate::node) fn review_rivals(&self, raft: &RunningRaft) -> Option<Restraint> {
        let status = raft.handle.status();
        let is_loaded = raft.has_caught_up(&status) && !status.is_restoring;
        let has_keys = raft.whole_view().ok().filter(|_| is_loaded).map(|it| 0 < it.key_count());
        let mut driver = self.driver();
        if let Some(has_keys) = has_keys {
            driver.note_data(has_keys);
        }
        let restraint = driver.restraint(&status.core.membership);
        let was_restrained = self.is_restrained.swap(restraint.is_some(), Ordering::Relaxed);
        drop(driver);
        if restraint.is_some() && !was_restrained {
            self.watches.end_all();
        }
        restraint
    }

    pub fn is_restrained(&self) -> bool {
        self.is_restrained.load(Ordering::Relaxed)
    }

    /// The answer to `/raft/stake`.
    pub fn stake(&self) -> Option<Stake> {
        self.raft().and_then(|raft| self.review_rivals(raft));
        let status = self.raft().map(RunningRaft::status);
        self.driver().stake(self.now(), status.as_ref().map(|it| &it.core.membership))
    }

    /// Why this node serves no keys because of its peers, and what to do. A fenced node has other advice.
    pub fn explain_restraint(&self) -> Option<String> {
        let raft = self.raft().filter(|_| self.is_restrained() && !self.is_fenced())?;
        let members = &raft.status().core.membership;
        let (restraint, rivalry) = {
            let driver = self.driver();
            (driver.restraint(members)?, driver.rivalry(self.now(), members))
        };
        let finding = rivalry.map(|it| it.finding).unwrap_or_default();
        Some(match restraint {
            Restraint::Unheard(addresses) => format!(
                "this node is a cluster of its own, and serves no keys until it knows whether {} belongs to another. \
                 Start the nodes there, or let this one serve alone: start it without --peers and --join",
                addresses.join(" or ")
            ),
            Restraint::StillServing(address) => format!(
                "{finding}. This cluster is the one to keep, but serves no keys while {address} may still serve its \
                 own. If that lasts, upgrade that node. Or stop it, and start this one without --peers"
            ),
            Restraint::Outranked(address) => {
                let nodes = match members.members().count() {
                    1 => "this node",
                    _ => "all members of this cluster",
                };
                format!(
                    "{finding}. Only the cluster at {address} may serve keys. To make one cluster, stop {nodes}. {}. \
                     Then move the data directory away, and start {nodes} with --join {address} in place of --peers",
                    self.how_to_save_keys(&address)
                )
            }
            Restraint::MeantToJoin { cluster, address, .. } => format!(
                "this node is a cluster of its own, but --join leads to cluster {cluster} at {address}"
            ),
        })
    }

    /// The problem of a node that serves although a listed peer is another cluster, and whether that lists it too.
    pub(in crate::node) fn rivalry(&self, raft: &RunningRaft) -> Option<(String, bool)> {
        let rivalry = self.driver().rivalry(self.now(), &raft.status().core.membership);
        let rivalry = rivalry.filter(|_| !self.is_restrained())?;
        let advice = match rivalry.is_mutual {
            true => {
                "This cluster serves its keys. At the nodes of the others, GET /health says how to bring theirs here. If \
                 they serve too, stop them"
            }
            false => {
                "If that is intended, take it off the list. Otherwise, start the node that runs alone by mistake \
                 with --join and an address of the cluster to keep: it joins, or says how to save its keys"
            }
        };
        Some((format!("{}. {advice}", rivalry.finding), rivalry.is_mutual))
    }

    /// For a node that has been stopped.
    pub fn how_to_save_keys(&self, address: &str) -> String {
        let file =
            format!("{}.ndjson", self.cluster().map_or("keys".to_owned(), |it| it.to_string()));
        format!(
            "Save the keys with `kv debug keys {} > {file}`, and add them to that cluster with \
             `kv import {file} --missing -s {}`. Where both have a key, that keeps the other's value: --dry-run in \
             place of --missing shows those. Times to live begin again. Users and quotas are not carried over",
            self.surroundings().arguments_for_data_dir,
            self.tls.url(address)
        )
    }
}
