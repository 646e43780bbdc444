//! Whether a node knows enough to answer: its store, its shard map and its rights. Requests, `/readyz` and
//! `/health` all take their verdict and its reason from [`Readiness::verdict`].
//!
//! A missing leader or a full disk is no matter of knowledge: a request finds those out by trying.

use kv_api::failure::{Reason, Unready};

use crate::admin::token_gate::TokenGate;
use crate::sharding::verdict::Verdict;
use crate::store::Store;
use crate::store::shared::SharedStore;

/// What a node knows about itself, beyond its store. The default is a node without doubts.
#[derive(Clone, Debug, Default)]
pub struct Readiness {
    /// Why its store is not that of its cluster: the node is starting, removed, or expected elsewhere.
    pub lacks_store: Option<Box<Reason>>,
    /// Whether it has got nothing from its cluster yet. One that began with a backup has never been empty.
    pub has_empty_log: bool,
    /// Whether its cluster may serve as a member of a sharded store.
    pub serving: Verdict,
    /// The lowest level at which its program serves.
    pub floor: u32,
    /// Whether nodes authenticate each other. Otherwise only a single node can have rights.
    pub has_certificates: bool,
    /// Whether it would be a way around the tokens of the other members.
    pub token_gate: TokenGate,
    /// Whether it has started with rights that are or may be on, and has not caught up since. Its copy may be older
    /// than one that it has already had.
    pub may_lack_rights: bool,
    /// Whether it has a file of tokens, whose holders it serves whatever the rights are.
    pub has_token_file: bool,
}

/// What a node is about to do.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Purpose {
    /// Use its store, for work between nodes or to report on its cluster. Such work ends the other waits.
    Cluster,
    /// Decide who a client is.
    Entry,
    /// Read or write keys, for a client that some node has let in.
    Keys,
    /// All of these.
    All,
}

impl Readiness {
    /// The verdict by the present state of `store`; `None` until the node has one.
    pub fn check(&self, store: Option<&SharedStore>, purpose: Purpose) -> Result<(), Unready> {
        match store {
            Some(store) => store.with_store(|it| self.verdict(Some(it), purpose)),
            None => self.verdict(None, purpose),
        }
    }

    /// Whether the node may go on.
    pub fn verdict(&self, store: Option<&Store>, purpose: Purpose) -> Result<(), Unready> {
        use Purpose::{All, Cluster, Keys};

        // A node without a store still shows its settings, and can be told to join.
        if let (Cluster | Keys | All, Some(reason)) = (purpose, &self.lacks_store) {
            return Err(Unready::Store(reason.clone()));
        }
        let lacks_rights = self.may_lack_rights && (purpose == All || !self.has_token_file);
        // With rights on, the node checks every client by them, so it needs no file of tokens.
        if purpose != Cluster && !store.is_some_and(|it| it.rights().is_enabled()) {
            match self.token_gate {
                _ if lacks_rights => return Err(Unready::RightsOfCluster),
                _ if purpose == Keys => {}
                TokenGate::Asking => return Err(Unready::TokensOfVoters),
                TokenGate::Closed => return Err(Unready::Tokens),
                TokenGate::Open => {}
            }
        }
        if purpose != Purpose::Entry {
            store.map_or(Ok(()), |it| self.check_floor(it.level()))?;
        }
        let Some(store) = store.filter(|_| purpose != Cluster) else { return Ok(()) };
        let awaits_rights = store.awaits_rights(self.has_certificates);
        // Such a cluster gets no rights, so the wait for those would hide the cause.
        if purpose != Purpose::Entry || awaits_rights {
            self.serving.check_member(store)?;
        }
        // One key of another cluster would make this one refuse its map. One that has keys may be a store of its own.
        if let (Keys | All, Some(name)) = (purpose, &self.serving.awaits_map_as)
            && store.ownership().is_none()
            && store.key_count() == 0
        {
            return Err(Unready::Map(name.clone()));
        }
        // Probes report such a node as joining.
        if purpose == Keys && self.has_empty_log {
            return Err(Unready::Store(Box::new(Reason::Restoring)));
        }
        if awaits_rights {
            return Err(Unready::RightsOfStore);
        }
        if lacks_rights {
            return Err(Unready::RightsOfCluster);
        }
        if let Keys | All = purpose { self.serving.check_keys(store) } else { Ok(()) }
    }

    /// The gate in front of old data. Only what concerns the members and their programs passes it.
    pub fn check_floor(&self, level: u32) -> Result<(), Unready> {
        if level < self.floor { Err(Unready::Floor) } else { Ok(()) }
    }
}
