//! Fresh nodes (nodes without a cluster) ask each other "who are you?" in rounds, until they agree
//! on the set of nodes that form the cluster; see the top of `bootstrap/mod.rs`. Such a question is
//! a [`HelloRequest`], and its answer is a [`Hello`]. The caller sends the questions, passes in the
//! time, and writes the decision to disk.
//!
//! If a node finds that its peers belong to a cluster already, it asks to be added to that cluster
//! ([`Bootstrap::member_to_ask`]). The node asks only if it was told to join, or if the cluster
//! lists a member with the node's own name or address. Such a match means that the node is that
//! member, restarted after losing its disk. The node has joined once a peer lists the node's id
//! among the members.
//!
//! Several members might lose their disks together. They must not form a new cluster beside the
//! existing one. So a fresh node waits for a while before it agrees to form a cluster, which gives
//! the members of its old cluster time to contact it ([`Bootstrap::record_member_contact`]). A node
//! whose data is damaged knows that it had a cluster, and never forms one
//! ([`Bootstrap::replacing_damaged_dir`]).
//!
//! A node's *set* consists of the node itself and the nodes that have answered it.
//!
//! **Nodes that are in each other's sets never form different clusters**, because each node follows
//! three rules:
//!
//! - The node forms a cluster only after every other node in its set has reported the same set.
//! - Whenever its set changes, the node asks everybody again. Answers to earlier questions do not
//!   count as confirmations.
//! - After the decision, the node's set never changes.
//!
//! Proof: suppose that A and B are in each other's sets but formed different clusters.
//!
//! 1. A asked B after the last change of A's set, and B reported that same set.
//! 2. B formed its cluster with a different set, so B's set changed after B had answered.
//! 3. So the last change of B's set came after the last change of A's set.
//! 4. With A and B swapped, the same steps show the opposite order: a contradiction.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use crate::deadlines::Deadlines;
use crate::membership::{MEMBERS_MAX, Membership};
use crate::types::{ClusterId, NodeId, Time};

use super::address::canonical_address;
use super::origin::Origin;
use super::{
    Hello, Identity, NodeState, OptionNames, PROTOCOL_VERSION, PeerSpec, cluster_formed_by, explain,
};

/// The shortest time between two rounds, unless the set of nodes has changed.
const ROUND_INTERVAL_MIN: Duration = Duration::from_millis(150);

/// How long a fresh node should wait to be contacted by an existing cluster before it forms a new
/// one. This is long enough for the members of an existing cluster to notice that their leader is
/// gone, and to start an election, in which they contact the other members.
pub fn default_formation_delay(election_timeout_min: Duration) -> Duration {
    election_timeout_min.saturating_mul(2).saturating_add(Duration::from_millis(700))
}

/// A fresh node that tries to form a cluster.
#[derive(Debug)]
pub struct Bootstrap {
    me: Identity,
    /// Whether this node was told to join an existing cluster. It then never forms one.
    pub(super) must_join: bool,
    /// Whether this node forms a single-node cluster if it knows no peer.
    may_form_alone: bool,
    pub(super) option_names: OptionNames,
    /// A question without an answer after this time counts as failed.
    answer_timeout: Duration,
    /// The node does not agree to form a cluster before this time, because a member of an existing
    /// cluster may still contact it.
    form_not_before: Time,
    /// The name of the damaged data directory, if this node replaces a member with damaged data.
    pub(super) damaged_dir: Option<String>,
    pub(crate) origin: Origin,
    version: String,
    pub(super) peers: Vec<Peer>,
    /// The number of the current round. In each round every address is asked once. A new round
    /// begins when the set changes, or some time after all questions of the previous round were
    /// answered or failed.
    round: u64,
    round_started_at: Time,
    last_request_id: u64,
    /// The cluster that the known nodes would form. `None` while this node does not agree to form
    /// one, for example because some address has not answered.
    proposed_formation: Option<Formation>,
    decision: BootstrapDecision,
    /// The time of the last change of `decision`. A new reason to wait counts as a change.
    unchanged_since: Time,
    /// The reason that the cluster gave for not adding this node yet.
    pub(super) last_refusal: Option<String>,
    /// The number of refused join requests. After each refusal, the next member is asked.
    refusal_count: usize,
}

/// One address of `--peers`.
#[derive(Debug)]
pub(super) struct Peer {
    pub(super) spec: PeerSpec,
    /// The question that is not answered yet, if there is one.
    pending: Option<PendingHello>,
    /// The round in which this address was last asked.
    last_asked_round: u64,
    /// The newest answer, and the round in which its question was *sent*.
    pub(super) answer: Option<(u64, Hello)>,
    /// Why the newest question was not answered.
    pub(super) last_error: Option<String>,
}

#[derive(Clone, Copy, Debug)]
struct PendingHello {
    id: u64,
    round: u64,
    sent_at: Time,
}

/// A question to send: which node is at this address?
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HelloRequest {
    /// Pass this to [`Bootstrap::handle_answer`] with the answer.
    pub id: u64,
    /// The address to send it to.
    pub address: String,
}

/// A new cluster: its first membership and its id.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Formation {
    /// Its first membership, to be written as entry 1 of term 1.
    pub membership: Membership,
    /// Its id, a digest of the membership.
    pub cluster: ClusterId,
}

/// Whether a cluster can be formed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum BootstrapDecision {
    /// Not yet. The text says why, for operators.
    Wait(String),
    /// All nodes agree. Write and sync the membership, then the cluster id.
    Form(Formation),
    /// A peer has already formed this cluster, with this node among its first members. Write the
    /// cluster to disk as for `Form`.
    AlreadyFormed(Formation),
    /// This existing cluster has added this node. Write its id; the log comes from the leader.
    Join(ClusterId),
}

impl Bootstrap {
    /// Starts to form a cluster with `peers`, or to join their cluster. During `formation_delay`,
    /// the node does not agree to form a new cluster, so that members of an existing cluster have
    /// time to contact it. Those members try to reach each silent member about once a second.
    /// `version` is the program's version, used in messages.
    pub fn new(
        me: Identity,
        peers: Vec<PeerSpec>,
        formation_delay: Duration,
        version: &str,
        now: Time,
    ) -> Bootstrap {
        Bootstrap::start(me, peers, false, now + formation_delay, version, now)
    }

    /// Starts to form a cluster of one node, after `formation_delay` has passed. If a member of an
    /// existing cluster makes contact before then, this node was a member and has lost its disk. It
    /// then rejoins that cluster instead.
    pub fn alone(me: Identity, formation_delay: Duration, version: &str, now: Time) -> Bootstrap {
        Bootstrap {
            may_form_alone: true,
            ..Bootstrap::new(me, Vec::new(), formation_delay, version, now)
        }
    }

    /// Starts to join the cluster to which these members belong.
    pub fn join(me: Identity, members: Vec<PeerSpec>, version: &str, now: Time) -> Bootstrap {
        Bootstrap::start(me, members, true, Time::NEVER, version, now)
    }

    /// Prevents this node from ever forming a cluster, because it was already a member of one.
    /// `damaged_dir` names its old, damaged data directory. Several members may be damaged by one
    /// power failure, and together they would otherwise form an empty cluster.
    pub fn replacing_damaged_dir(self, damaged_dir: String) -> Bootstrap {
        Bootstrap { damaged_dir: Some(damaged_dir), form_not_before: Time::NEVER, ..self }
    }

    /// Sets the names by which the `Wait` messages refer to options. The default is
    /// [`OptionNames::FLAGS`].
    pub fn with_option_names(self, option_names: OptionNames) -> Bootstrap {
        Bootstrap { option_names, ..self }
    }

    /// Lets peers take longer to answer, if the election timeout is longer than its default.
    pub fn with_election_timeout(self, election_timeout: Duration) -> Bootstrap {
        Bootstrap { answer_timeout: Deadlines::new(election_timeout).call, ..self }
    }

    fn start(
        me: Identity,
        peers: Vec<PeerSpec>,
        must_join: bool,
        form_not_before: Time,
        version: &str,
        now: Time,
    ) -> Bootstrap {
        let mut specs_by_address: BTreeMap<String, PeerSpec> = BTreeMap::new();
        for spec in peers {
            specs_by_address.entry(spec.address.clone()).or_insert(spec);
        }
        let peers = specs_by_address.into_values().map(Peer::new).collect();
        let mut bootstrap = Bootstrap {
            me,
            must_join,
            may_form_alone: false,
            option_names: OptionNames::FLAGS,
            answer_timeout: Deadlines::default().call,
            form_not_before,
            damaged_dir: None,
            origin: Origin::Empty,
            version: version.to_owned(),
            peers,
            round: 1,
            round_started_at: now,
            last_request_id: 0,
            proposed_formation: None,
            decision: BootstrapDecision::Wait(String::new()),
            unchanged_since: now,
            last_refusal: None,
            refusal_count: 0,
        };
        bootstrap.decide(now);
        bootstrap
    }

    /// Call this at every [`deadline`](Bootstrap::deadline). Returns the questions to send now.
    /// Each address gets the next question only after the previous one was answered or has failed.
    pub fn wake(&mut self, now: Time) -> Vec<HelloRequest> {
        for peer in &mut self.peers {
            if peer.pending.is_some_and(|pending| pending.sent_at + self.answer_timeout <= now) {
                peer.record_error(format!("no answer within {} s", self.answer_timeout.as_secs()));
            }
        }
        if self.is_round_over() && self.round_started_at + ROUND_INTERVAL_MIN <= now {
            self.begin_round(now);
        }
        self.decide(now);
        if self.is_decided() {
            return Vec::new();
        }
        let mut requests = Vec::new();
        for peer in &mut self.peers {
            if peer.pending.is_none() && peer.last_asked_round < self.round {
                self.last_request_id += 1;
                let id = self.last_request_id;
                peer.last_asked_round = self.round;
                peer.pending = Some(PendingHello { id, round: self.round, sent_at: now });
                requests.push(HelloRequest { id, address: peer.spec.address.clone() });
            }
        }
        requests
    }

    /// Handles the answer to the question `request_id`, or the reason why there is none. An answer
    /// after the timeout is ignored. Call [`wake`](Bootstrap::wake) next: if the set has changed,
    /// it returns new questions at once.
    pub fn handle_answer(&mut self, now: Time, request_id: u64, answer: Result<Hello, String>) {
        let has_this_request =
            |peer: &&mut Peer| peer.pending.is_some_and(|pending| pending.id == request_id);
        let Some(peer) = self.peers.iter_mut().find(has_this_request) else { return };
        match answer {
            Ok(hello) => {
                let pending = peer.pending.take().expect("this peer has a pending request");
                peer.answer = Some((pending.round, hello));
                peer.last_error = None;
            }
            Err(error) => peer.record_error(error),
        }
        self.decide(now);
    }

    /// Reports that `member` has contacted this node. Its cluster has our address in its
    /// membership, so this node has lost its disk, or has not finished forming or joining.
    pub fn record_member_contact(&mut self, now: Time, member: PeerSpec) {
        let is_new = self.peers.iter().all(|peer| peer.spec.address != member.address);
        if is_new && self.peers.len() < MEMBERS_MAX {
            self.peers.push(Peer::new(member));
            self.decide(now);
        }
    }

    /// The address of a member that should be asked to add this node to its cluster; `None` if this
    /// node has not found one, or must not ask. The caller should repeat the join request, each
    /// time to the address returned here, until there is a decision.
    pub fn member_to_ask(&self) -> Option<&str> {
        let our_address = canonical_address(&self.me.address);
        let may_join_cluster = |hello: &Hello| {
            let has_our_name_or_address = |it: &Identity| {
                it.name == self.me.name || canonical_address(&it.address) == our_address
            };
            self.must_join || hello.known_nodes.iter().any(has_our_name_or_address)
        };
        let hellos = self.peers.iter().filter_map(|peer| peer.answer.as_ref());
        let member_hellos = hellos.map(|(_, hello)| hello).filter(|hello| {
            matches!(hello.state, NodeState::Formed { .. }) && may_join_cluster(hello)
        });
        // A member that has also lost its data cannot add anybody.
        let is_fresh = |address: &str| {
            self.answers_of_others().any(|(_, hello)| {
                matches!(hello.state, NodeState::Fresh { .. })
                    && canonical_address(&hello.identity.address) == canonical_address(address)
            })
        };
        // A member that answered may have stopped or been removed in the meantime. So also ask the
        // other members that its answer lists.
        let mut members: BTreeSet<&str> = member_hellos
            .flat_map(|hello| hello.known_nodes.iter().chain([&hello.identity]))
            .map(|member| member.address.as_str())
            .collect();
        members.retain(|address| canonical_address(address) != our_address && !is_fresh(address));
        let may_ask =
            !members.is_empty() && !self.is_decided() && explain::config_mistake(self).is_none();
        may_ask.then(|| members.iter().copied().nth(self.refusal_count % members.len())).flatten()
    }

    /// Reports that the member from `member_to_ask` has not added this node, for the reason `why`.
    pub fn record_refusal(&mut self, now: Time, why: String) {
        self.last_refusal = Some(why);
        self.refusal_count += 1;
        self.decide(now);
    }

    /// The time at which the caller must next call [`wake`](Bootstrap::wake); [`Time::NEVER`] once
    /// there is a decision.
    pub fn deadline(&self) -> Time {
        if self.is_decided() {
            return Time::NEVER;
        }
        if self
            .peers
            .iter()
            .any(|peer| peer.pending.is_none() && peer.last_asked_round < self.round)
        {
            return Time(0);
        }
        let pending_requests = self.peers.iter().filter_map(|peer| peer.pending);
        let first_timeout =
            pending_requests.map(|pending| pending.sent_at + self.answer_timeout).min();
        first_timeout.unwrap_or(self.round_started_at + ROUND_INTERVAL_MIN)
    }

    /// The current decision. Every decision except `Wait` is final.
    pub fn decision(&self) -> &BootstrapDecision {
        &self.decision
    }

    /// The time of the last change of the decision. A new reason to wait counts as a change.
    pub fn unchanged_since(&self) -> Time {
        self.unchanged_since
    }

    /// This node's answer to hello requests. Use it until the decision is stored on disk.
    pub fn hello(&self) -> Hello {
        Hello {
            identity: self.me.clone(),
            state: NodeState::Fresh { proposed_cluster: self.proposed_cluster() },
            known_nodes: self.known_nodes().into_values().cloned().collect(),
            peers: self.peers.iter().map(|peer| peer.spec.address.clone()).collect(),
            protocol: PROTOCOL_VERSION,
            version: self.version.clone(),
        }
    }

    /// Updates the decision, unless it is final.
    fn decide(&mut self, now: Time) {
        if self.is_decided() {
            return;
        }
        let proposed = if self.form_not_before <= now { self.possible_formation() } else { None };
        if proposed != self.proposed_formation {
            // Earlier answers confirmed a different set, so all peers must be asked again.
            self.proposed_formation = proposed;
            self.begin_round(now);
        }
        let decision = match (&self.proposed_formation, self.decision_if_already_member()) {
            (_, Some(member_decision)) => member_decision,
            (Some(formation), None)
                if self.all_confirm(formation.cluster) && self.other_restorer().is_none() =>
            {
                BootstrapDecision::Form(formation.clone())
            }
            _ => BootstrapDecision::Wait(explain::why_waiting(self)),
        };
        if decision != self.decision {
            self.decision = decision;
            self.unchanged_since = now;
        }
    }

    /// Whether the nodes are ready to form a cluster, except that this one has not read its backup.
    pub(crate) fn needs_backup(&self, now: Time) -> bool {
        self.origin == Origin::UnreadBackup
            && self.form_not_before <= now
            && self.founders().is_some_and(|it| 1 < it.len())
            && self.answers_of_others().all(|(_, it)| matches!(it.state, NodeState::Fresh { .. }))
    }

    /// The founder that restores the backup, unless that is this node.
    pub(super) fn other_restorer(&self) -> Option<&Identity> {
        self.origin.restorer(self.known_nodes().into_values()).filter(|it| **it != self.me)
    }

    fn possible_formation(&self) -> Option<Formation> {
        self.origin.formation(&self.founders()?)
    }

    /// The known nodes, if every address has answered and the answers reveal no mistake in the
    /// configuration.
    fn founders(&self) -> Option<Vec<Identity>> {
        let all_answered = self.peers.iter().all(|peer| peer.answer.is_some());
        let known_nodes = self.known_nodes();
        let has_enough_nodes =
            2 <= known_nodes.len() || (self.may_form_alone && self.peers.is_empty());
        let can_form = all_answered && has_enough_nodes && explain::config_mistake(self).is_none();
        can_form.then(|| known_nodes.into_values().cloned().collect())
    }

    /// The decision, if a peer belongs to a cluster that has this node as a member.
    fn decision_if_already_member(&self) -> Option<BootstrapDecision> {
        let our_cluster = self.answers_of_others().find_map(|(_, hello)| match hello.state {
            NodeState::Formed { cluster }
                if hello.protocol == PROTOCOL_VERSION
                    && hello.known_nodes.iter().any(|it| it.node_id == self.me.node_id) =>
            {
                Some((cluster, cluster_formed_by(&hello.known_nodes)))
            }
            _ => None,
        });
        let (cluster, formation) = our_cluster?;
        // Find out whether this node is one of the cluster's founders. The cluster id is a digest
        // of the first membership. If the digest of the current members equals that id, the current
        // members are the founders. This node can then write the first membership itself, and vote
        // before there is a leader. Otherwise it has to get the log from the leader.
        Some(if formation.cluster == cluster {
            BootstrapDecision::AlreadyFormed(formation)
        } else {
            BootstrapDecision::Join(cluster)
        })
    }

    /// Whether every other node has answered in the current round that it is fresh and would form
    /// the cluster whose id is `cluster`.
    fn all_confirm(&self, cluster: ClusterId) -> bool {
        self.answers_of_others().all(|(round, hello)| {
            round == self.round
                && hello.state == NodeState::Fresh { proposed_cluster: Some(cluster) }
        })
    }

    /// This node, and every other node that has answered. A node that answers at several addresses
    /// is counted once.
    pub(super) fn known_nodes(&self) -> BTreeMap<NodeId, &Identity> {
        let identities =
            self.answers_of_others().map(|(_, hello)| &hello.identity).chain([&self.me]);
        identities.map(|identity| (identity.node_id, identity)).collect()
    }

    /// The newest answer from each address, with its round. An address in `--peers` at which this
    /// node itself answers is left out.
    pub(super) fn answers_of_others(&self) -> impl Iterator<Item = (u64, &Hello)> {
        let answers = self.peers.iter().filter_map(|peer| peer.answer.as_ref());
        answers
            .filter(|(_, hello)| hello.identity.node_id != self.me.node_id)
            .map(|(round, hello)| (*round, hello))
    }

    pub(super) fn me(&self) -> &Identity {
        &self.me
    }

    /// The id of the cluster that this node would form now, if there is one.
    pub fn proposed_cluster(&self) -> Option<ClusterId> {
        self.proposed_formation.as_ref().map(|formation| formation.cluster)
    }

    fn is_decided(&self) -> bool {
        !matches!(self.decision, BootstrapDecision::Wait(_))
    }

    fn begin_round(&mut self, now: Time) {
        self.round += 1;
        self.round_started_at = now;
    }

    fn is_round_over(&self) -> bool {
        self.peers.iter().all(|peer| peer.pending.is_none() && peer.last_asked_round == self.round)
    }
}

impl Peer {
    fn new(spec: PeerSpec) -> Peer {
        Peer { spec, pending: None, last_asked_round: 0, answer: None, last_error: None }
    }

    fn record_error(&mut self, error: String) {
        self.pending = None;
        self.last_error = Some(error);
    }
}
