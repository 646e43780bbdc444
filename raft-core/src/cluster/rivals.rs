//! Peers that are another cluster. Nodes that were first started alone, or each restored, stay clusters of their own
//! when they are given each other as peers later. If all served, a write at one would be missing at the next.
//!
//! Every program gets a [`Rivalry`] to report. One that exchanges a [`Stake`] with such peers also gets a
//! [`Restraint`], by these rules:
//!
//! - Only clusters that list each other restrain each other, so a stranger at a former address stops nobody.
//! - They rank alike: one with data first, then the larger, then the lower id. Serving can only raise a rank.
//! - A cluster of one node serves only after the others have said that they do not. A larger one waits for nobody.
//! - Such a node first calls its peers. If it has formed its cluster alone, it waits until they have answered.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::fmt;

use serde::{Deserialize, Serialize};

use super::io::Settings;
use crate::bootstrap::address::is_same_address;
use crate::bootstrap::{Hello, Identity, NodeState, PeerSpec, hex_id};
use crate::membership::Membership;
use crate::types::ClusterId;

/// Nodes that this one lists as its peers belong to other clusters. `Display` says how to make one cluster of them.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Rivalry {
    /// Whether such a peer lists this node in turn, so that they were plainly meant as one cluster.
    pub is_mutual: bool,
    /// The cluster that the steps keep. All nodes that list each other name the same one.
    pub cluster_to_keep: ClusterId,
    /// The clusters and their addresses, without advice.
    #[doc(hidden)]
    pub finding: String,
    advice: String,
}

/// What a node tells a peer of another cluster, beside its [`Hello`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Stake {
    /// The node's cluster.
    #[serde(with = "hex_id")]
    pub cluster: ClusterId,
    /// Whether it has had data since its start; `None` until it has applied its log.
    pub has_data: Option<bool>,
    /// Whether it serves clients.
    pub serves: bool,
    /// The other clusters that its peers belong to. They may not recognize their addresses in its list.
    pub lists: Vec<String>,
}

/// Why a node must not serve.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Restraint {
    /// The peers at these addresses have not said which cluster they are, or what it has.
    Unheard(Vec<String>),
    /// The cluster at this address is the one to keep.
    Outranked(String),
    /// This cluster is the one to keep, but the one at this address has not said that it has stopped serving.
    StillServing(String),
    /// The node is the only member of its cluster, and was told to join this other one.
    MeantToJoin {
        /// That cluster.
        cluster: ClusterId,
        /// Where it has answered.
        address: String,
        /// See [`Stake::has_data`].
        has_data: Option<bool>,
    },
}

#[derive(Debug, Default)]
pub(super) struct Rivals {
    /// The last answer from each listed address at which another cluster runs. Silence changes nothing.
    found: BTreeMap<String, Rival>,
    /// For each address to which a call has ended: whether one was ever answered.
    was_answered: BTreeMap<String, bool>,
    /// Once a node has stopped waiting for its peers, it does not begin again.
    has_waited: bool,
    /// See [`Stake::has_data`].
    pub has_data: Option<bool>,
    /// Whether this node has formed an empty cluster by itself, which has never gained voters.
    pub is_founded_alone: bool,
}

#[derive(Debug)]
struct Rival {
    cluster: ClusterId,
    size: usize,
    /// Whether its cluster has a member at this node's address.
    expects_this_node: bool,
    lists_this_node: bool,
    stake: Option<Stake>,
}

/// The node for which the rules decide.
#[derive(Clone, Copy)]
pub(super) struct Own<'a> {
    pub me: &'a Identity,
    pub cluster: ClusterId,
    pub settings: &'a Settings,
    pub members: &'a Membership,
}

impl Rivals {
    /// The listed addresses that are no member's.
    pub fn suspects<'a>(
        me: &'a Identity,
        settings: &'a Settings,
        members: &'a Membership,
    ) -> impl Iterator<Item = &'a String> {
        let listed = settings.peers.iter().chain(&settings.join).map(|peer| &peer.address);
        listed.filter(|it| !is_same_address(it, &me.address) && !has_address(members, it))
    }

    pub fn on_answer(
        &mut self,
        (me, ours): (&Identity, ClusterId),
        address: String,
        hello: &Hello,
        stake: Option<Stake>,
    ) {
        match hello.state {
            NodeState::Formed { cluster } if cluster != ours => {
                let is_me = |address: &str| is_same_address(address, &me.address);
                let mut peers = hello.peers.iter().filter_map(|it| it.parse::<PeerSpec>().ok());
                let rival = Rival {
                    cluster,
                    size: hello.known_nodes.len(),
                    expects_this_node: hello.known_nodes.iter().any(|it| is_me(&it.address)),
                    lists_this_node: peers.any(|it| is_me(&it.address))
                        || stake.as_ref().is_some_and(|it| it.lists.contains(&ours.to_string())),
                    stake,
                };
                // It is still reading its log, and will soon tell more.
                if self.competes(&rival) && rival.stake.is_some() && rival.has_data().is_none() {
                    return;
                }
                self.found.insert(address.clone(), rival);
            }
            _ => drop(self.found.remove(&address)),
        }
        self.was_answered.insert(address, true);
    }

    pub fn on_silence(&mut self, address: String) {
        self.was_answered.entry(address).or_default();
    }

    /// Called after each input of a running node.
    pub fn end_wait_if_due(&mut self, own: Own<'_>) {
        self.has_waited = self.unheard(own).is_empty();
    }

    pub fn restraint(&self, own: Own<'_>) -> Option<Restraint> {
        let is_sole = own.is_sole_member();
        let mut join_targets = self.rivals(own).filter(|(address, it)| {
            has_peer(&own.settings.join, address) && 0 < it.size && !self.has_replaced(it)
        });
        if is_sole && let Some((address, rival)) = join_targets.next() {
            let (cluster, address, has_data) = (rival.cluster, address.clone(), rival.has_data());
            return Some(Restraint::MeantToJoin { cluster, address, has_data });
        }
        let unheard = self.unheard(own);
        if !unheard.is_empty() {
            return Some(Restraint::Unheard(unheard));
        }
        let competitors = || self.rivals(own).filter(|(_, it)| self.competes(it));
        let (first_address, _) = competitors().next()?;
        if self.has_data.is_none() {
            return is_sole.then(|| Restraint::Unheard(vec![first_address.clone()]));
        }
        let (kept, address) = self.cluster_to_keep(own, competitors());
        if kept != own.cluster {
            return Some(Restraint::Outranked(address.to_owned()));
        }
        let serves = |rival: &Rival| rival.stake.as_ref().is_none_or(|it| it.serves);
        let (address, _) = competitors().find(|(_, it)| is_sole && serves(it))?;
        Some(Restraint::StillServing(address.clone()))
    }

    /// See [`Stake::lists`].
    pub fn listed_clusters(&self, settings: &Settings) -> Vec<String> {
        let listed = self.found.iter().filter(|(address, _)| has_peer(&settings.peers, address));
        listed.map(|(_, it)| it.cluster.to_string()).collect()
    }

    pub fn rivalry(&self, own: Own<'_>) -> Option<Rivalry> {
        // One address for each cluster.
        let clusters = BTreeMap::from_iter(self.rivals(own).map(|(at, it)| (it.cluster, at)));
        let found = clusters.iter().map(|(cluster, at)| format!("cluster {cluster} at {at}"));
        let found = found.reduce(|a, b| format!("{a}, and {b}"))?;
        let finding = format!(
            "this node belongs to cluster {}, but its list of peers leads to {found}",
            own.cluster
        );
        let is_mutual = self.rivals(own).any(|(_, it)| it.lists_this_node);
        let candidates = self.rivals(own).filter(|(_, it)| it.lists_this_node == is_mutual);
        let (cluster_to_keep, address) = self.cluster_to_keep(own, candidates);
        let advice = (own.settings.option_names.how_to_merge)(is_mutual, cluster_to_keep, address);
        Some(Rivalry { is_mutual, cluster_to_keep, finding, advice })
    }

    fn rivals(&self, own: Own<'_>) -> impl Iterator<Item = (&String, &Rival)> {
        self.found.iter().filter(move |(address, _)| !has_address(own.members, address))
    }

    /// The listed addresses for which this node still waits.
    fn unheard(&self, own: Own<'_>) -> Vec<String> {
        let Own { me, settings, members, .. } = own;
        if self.has_waited || !own.is_sole_member() {
            return Vec::new();
        }
        // One member speaks for the cluster to join.
        let answer_at = |address: &String| self.was_answered.get(address).copied();
        let is_reading_log =
            |address: &String| self.found.get(address).is_some_and(|it| it.size == 0);
        let mut join = settings.join.iter().map(|it| &it.address);
        if join.any(|it| answer_at(it) == Some(true) && !is_reading_log(it)) {
            return Vec::new();
        }
        // A node that is told to join itself is the founder, and the others may never exist.
        let needs_answers = self.is_founded_alone && !has_peer(&settings.join, &me.address);
        let is_unheard = |address: &&String| match answer_at(address) {
            Some(true) => needs_answers && has_peer(&settings.join, address),
            Some(false) => needs_answers,
            None => true,
        };
        Rivals::suspects(me, settings, members).filter(is_unheard).cloned().collect()
    }

    /// Whether only one of the two clusters may serve.
    fn competes(&self, rival: &Rival) -> bool {
        rival.lists_this_node && !self.has_replaced(rival)
    }

    /// Whether the rival is the cluster from before a restore or a recovery. It takes this node for its member, and so
    /// sees no rival.
    fn has_replaced(&self, rival: &Rival) -> bool {
        rival.expects_this_node && !self.is_founded_alone
    }

    fn cluster_to_keep<'a>(
        &self,
        own: Own<'a>,
        rivals: impl Iterator<Item = (&'a String, &'a Rival)>,
    ) -> (ClusterId, &'a str) {
        // A cluster that does not tell may have data.
        let weight = |has_data: Option<bool>| has_data.map_or(1, |it| 2 * u8::from(it));
        let rank = |(precedence, has_data, size): (i8, _, usize), cluster: ClusterId| {
            (precedence, weight(has_data), size.max(1), Reverse(cluster))
        };
        let mut best = (
            rank((0, self.has_data, own.members.members().count()), own.cluster),
            own.me.address.as_str(),
        );
        for (address, rival) in rivals {
            // A node that has formed its cluster alone at the address of a member is about to be fenced.
            let precedence =
                if self.has_replaced(rival) { -1 } else { i8::from(rival.expects_this_node) };
            let theirs = rank((precedence, rival.has_data(), rival.size), rival.cluster);
            best = best.max((theirs, address.as_str()));
        }
        let ((.., Reverse(cluster)), address) = best;
        (cluster, address)
    }
}

impl Rival {
    fn has_data(&self) -> Option<bool> {
        self.stake.as_ref()?.has_data
    }
}

impl Own<'_> {
    fn is_sole_member(self) -> bool {
        self.members.members().map(|(id, _)| id).eq([self.me.node_id])
    }
}

fn has_address(members: &Membership, address: &str) -> bool {
    members.members().any(|(_, it)| is_same_address(&it.address, address))
}

fn has_peer(peers: &[PeerSpec], address: &str) -> bool {
    peers.iter().any(|it| is_same_address(&it.address, address))
}

impl fmt::Display for Rivalry {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}. {}", self.finding, self.advice)
    }
}
