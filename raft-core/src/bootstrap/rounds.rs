//! Fresh nodes (nodes without a cluster) ask each other "who are you?" in rounds, until they agree
//! on the set of nodes; see the top of `bootstrap/mod.rs`. The caller sends the questions, passes
//! in the time, and writes the decision to disk.
//!
//! If a node finds that its peers belong to a cluster already, it asks to be added to that cluster
//! ([`Bootstrap::member_to_ask`]). But it does so only if it was told to join, or if the cluster
//! lists a member with the node's own name or address. Such a match means that the node is that
//! member, restarted after losing its disk. The node has joined once a peer lists it as a member.
//!
//! Several members might lose their disks together. They must not form a new cluster beside the
//! existing one. So a fresh node waits for a while before it agrees to form a cluster, which gives
//! the members of its old cluster time to contact it ([`Bootstrap::record_caller`]). A node whose
//! data is damaged knows that it had a cluster, and never forms one
//! ([`Bootstrap::replacing_damaged_dir`]).
//!
//! **At most one cluster can form.** A node decides only when every other member has confirmed its
//! set, in answer to a question that was sent after the set had last changed. After the decision
//! the set never changes. Now suppose that two members, A and B, formed different clusters. When B
//! confirmed A's set, A's set was already final. B formed its cluster with a different set, so B's
//! set must have changed after that confirmation. So B's set became final later than A's. In the
//! same way, A's set became final later than B's: a contradiction.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use crate::membership::{MEMBERS_MAX, Membership};
use crate::types::{ClusterId, NodeId, Time};

use super::address::canonical;
use super::{Hello, Identity, NodeState, PROTOCOL, PeerSpec, Wording, explain, formation_of};

/// A question without an answer after this time counts as failed.
const ANSWER_TIMEOUT: Duration = Duration::from_millis(1000);
/// The shortest time between two rounds, unless the set of nodes has changed.
const ROUND_INTERVAL_MIN: Duration = Duration::from_millis(150);

/// How long a fresh node should wait to be contacted by an existing cluster before it forms a new
/// one. This is long enough for the members of an existing cluster to notice that their leader is
/// gone, and to contact every silent member.
pub fn listen_time(election_timeout_min: Duration) -> Duration {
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
    pub(super) wording: Wording,
    /// The node does not agree to form a cluster before this time, because a member of an existing
    /// cluster may still contact it.
    listens_until: Time,
    /// Set if this node replaces a member whose data is damaged: names the damaged data directory.
    pub(super) damaged_dir: Option<String>,
    version: String,
    pub(super) peers: Vec<Peer>,
    /// The number of the current round. In each round every address is asked once. A new round
    /// begins when the set changes, or some time after all questions of the previous round were
    /// answered or failed.
    round: u64,
    round_began: Time,
    last_request_id: u64,
    /// The cluster that the known nodes would form; `None` until all have answered.
    proposed: Option<Formation>,
    decision: BootstrapDecision,
    /// When the decision, including the reason to wait, last changed.
    unchanged_since: Time,
    /// The reason that the cluster gave for not adding this node yet.
    pub(super) refusal: Option<String>,
    /// The number of refused join requests. After each refusal, the next member is asked.
    refusals: usize,
}

/// One address of `--peers`.
#[derive(Debug)]
pub(super) struct Peer {
    pub(super) spec: PeerSpec,
    /// The question that is not answered yet, if there is one.
    pending: Option<PendingHello>,
    /// The round in which this address was last asked.
    last_round: u64,
    /// The newest answer, and the round in which its question was *sent*.
    pub(super) answer: Option<(u64, Hello)>,
    /// Why the newest question was not answered.
    pub(super) failure: Option<String>,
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
    /// A peer has already formed exactly this cluster. Write it to disk as for `Form`.
    Adopt(Formation),
    /// This existing cluster has added this node. Write its id; the log comes from the leader.
    Join(ClusterId),
}

impl Bootstrap {
    /// Starts to form a cluster with `peers`, or to join their cluster. During `listen_for`, the
    /// node does not agree to form a new cluster, so that members of an existing cluster have time
    /// to contact it; they try to reach a silent member about once a second. `version` is the
    /// program's version, used in messages.
    pub fn new(
        me: Identity,
        peers: Vec<PeerSpec>,
        listen_for: Duration,
        version: &str,
        now: Time,
    ) -> Bootstrap {
        Bootstrap::start(me, peers, false, now + listen_for, version, now)
    }

    /// Starts to form a cluster of one node, after `listen_for` has passed. If a member of an
    /// existing cluster makes contact before then, this node was a member and has lost its disk. It
    /// then rejoins that cluster instead.
    pub fn alone(me: Identity, listen_for: Duration, version: &str, now: Time) -> Bootstrap {
        Bootstrap {
            may_form_alone: true,
            ..Bootstrap::new(me, Vec::new(), listen_for, version, now)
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
        Bootstrap { damaged_dir: Some(damaged_dir), listens_until: Time::NEVER, ..self }
    }

    /// Uses the option names of `wording` in the `Wait` messages, instead of [`Wording::FLAGS`].
    pub fn with_wording(self, wording: Wording) -> Bootstrap {
        Bootstrap { wording, ..self }
    }

    fn start(
        me: Identity,
        peers: Vec<PeerSpec>,
        must_join: bool,
        listens_until: Time,
        version: &str,
        now: Time,
    ) -> Bootstrap {
        let mut distinct: BTreeMap<String, PeerSpec> = BTreeMap::new();
        for spec in peers {
            distinct.entry(spec.address.clone()).or_insert(spec);
        }
        let peers = distinct.into_values().map(Peer::new).collect();
        let mut bootstrap = Bootstrap {
            me,
            must_join,
            may_form_alone: false,
            wording: Wording::FLAGS,
            listens_until,
            damaged_dir: None,
            version: version.to_owned(),
            peers,
            round: 1,
            round_began: now,
            last_request_id: 0,
            proposed: None,
            decision: BootstrapDecision::Wait(String::new()),
            unchanged_since: now,
            refusal: None,
            refusals: 0,
        };
        bootstrap.decide(now);
        bootstrap
    }

    /// Call this at every [`deadline`](Bootstrap::deadline). Returns the questions to send now.
    /// Each address gets the next question only after the previous one was answered or has failed.
    pub fn wake(&mut self, now: Time) -> Vec<HelloRequest> {
        for peer in &mut self.peers {
            if peer.pending.is_some_and(|pending| pending.sent_at + ANSWER_TIMEOUT <= now) {
                peer.fail(format!("no answer within {} s", ANSWER_TIMEOUT.as_secs()));
            }
        }
        if self.round_is_over() && self.round_began + ROUND_INTERVAL_MIN <= now {
            self.begin_round(now);
        }
        self.decide(now);
        if self.is_decided() {
            return Vec::new();
        }
        let mut requests = Vec::new();
        for peer in &mut self.peers {
            if peer.pending.is_none() && peer.last_round < self.round {
                self.last_request_id += 1;
                let id = self.last_request_id;
                peer.last_round = self.round;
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
        let is_asked =
            |peer: &&mut Peer| peer.pending.is_some_and(|pending| pending.id == request_id);
        let Some(peer) = self.peers.iter_mut().find(is_asked) else { return };
        match answer {
            Ok(hello) => {
                let pending = peer.pending.take().expect("this peer has a pending request");
                peer.answer = Some((pending.round, hello));
                peer.failure = None;
            }
            Err(error) => peer.fail(error),
        }
        self.decide(now);
    }

    /// Reports that `member`, which belongs to an existing cluster, has contacted this node and
    /// expects a member at this address. This means that this node was a member and lost its disk.
    pub fn record_caller(&mut self, now: Time, member: PeerSpec) {
        let is_new = self.peers.iter().all(|peer| peer.spec.address != member.address);
        if is_new && self.peers.len() < MEMBERS_MAX {
            self.peers.push(Peer::new(member));
            self.decide(now);
        }
    }

    /// The address of a member that should be asked to add this node to its cluster; `None` if this
    /// node has not found one, or must not ask. Ask again as long as there is no decision.
    pub fn member_to_ask(&self) -> Option<&str> {
        let our_address = canonical(&self.me.address);
        let knows_us = |hello: &Hello| {
            let is_same =
                |it: &Identity| it.name == self.me.name || canonical(&it.address) == our_address;
            self.must_join || hello.known_nodes.iter().any(is_same)
        };
        let hellos = self.peers.iter().filter_map(|peer| peer.answer.as_ref());
        let member_hellos = hellos
            .map(|(_, hello)| hello)
            .filter(|hello| matches!(hello.state, NodeState::Formed { .. }) && knows_us(hello));
        // A member that has also lost its data cannot add anybody.
        let is_fresh = |address: &str| {
            self.others().any(|(_, hello)| {
                matches!(hello.state, NodeState::Fresh { .. })
                    && canonical(&hello.identity.address) == canonical(address)
            })
        };
        // The members that answered may have stopped or been removed since, so the members that
        // they list are asked too.
        let mut members: BTreeSet<&str> = member_hellos
            .flat_map(|hello| hello.known_nodes.iter().chain([&hello.identity]))
            .map(|member| member.address.as_str())
            .collect();
        members.retain(|address| canonical(address) != our_address && !is_fresh(address));
        let may_ask =
            !members.is_empty() && !self.is_decided() && explain::config_mistake(self).is_none();
        may_ask.then(|| members.iter().copied().nth(self.refusals % members.len())).flatten()
    }

    /// Reports that the member from `member_to_ask` has not added this node, for the reason `why`.
    pub fn record_refusal(&mut self, now: Time, why: String) {
        self.refusal = Some(why);
        self.refusals += 1;
        self.decide(now);
    }

    /// When [`wake`](Bootstrap::wake) is next needed; [`Time::NEVER`] once there is a decision.
    pub fn deadline(&self) -> Time {
        if self.is_decided() {
            return Time::NEVER;
        }
        if self.peers.iter().any(|peer| peer.pending.is_none() && peer.last_round < self.round) {
            return Time(0);
        }
        let timeouts = self.peers.iter().filter_map(|peer| peer.pending);
        let timeout = timeouts.map(|pending| pending.sent_at + ANSWER_TIMEOUT).min();
        timeout.unwrap_or(self.round_began + ROUND_INTERVAL_MIN)
    }

    /// The current decision. All except `Wait` are final.
    pub fn decision(&self) -> &BootstrapDecision {
        &self.decision
    }

    /// When the decision, including the reason to wait, last changed.
    pub fn unchanged_since(&self) -> Time {
        self.unchanged_since
    }

    /// This node's answer to hello requests. Use it until the decision is stored on disk.
    pub fn hello(&self) -> Hello {
        Hello {
            identity: self.me.clone(),
            state: NodeState::Fresh { digest: self.digest() },
            known_nodes: self.known().into_values().cloned().collect(),
            peers: self.peers.iter().map(|peer| peer.spec.address.clone()).collect(),
            protocol: PROTOCOL,
            version: self.version.clone(),
        }
    }

    /// Updates the decision, unless it is final.
    fn decide(&mut self, now: Time) {
        if self.is_decided() {
            return;
        }
        let proposed = if self.listens_until <= now { self.possible_formation() } else { None };
        if proposed != self.proposed {
            // Earlier answers confirmed a different set, so all peers must be asked again.
            self.proposed = proposed;
            self.begin_round(now);
        }
        let decision = match (&self.proposed, self.decision_as_member()) {
            (_, Some(joined)) => joined,
            (Some(formation), None) if self.all_confirm(formation.cluster) => {
                BootstrapDecision::Form(formation.clone())
            }
            _ => BootstrapDecision::Wait(explain::why_waiting(self)),
        };
        if decision != self.decision {
            self.decision = decision;
            self.unchanged_since = now;
        }
    }

    /// The cluster that the known nodes would form, if every address has answered and the answers
    /// reveal no mistake in the configuration.
    fn possible_formation(&self) -> Option<Formation> {
        let all_answered = self.peers.iter().all(|peer| peer.answer.is_some());
        let known = self.known();
        let is_enough = 2 <= known.len() || (self.may_form_alone && self.peers.is_empty());
        let possible = all_answered && is_enough && explain::config_mistake(self).is_none();
        possible.then(|| formation_of(&Vec::from_iter(known.into_values().cloned())))
    }

    /// The decision, if a peer belongs to a cluster that has this node as a member.
    fn decision_as_member(&self) -> Option<BootstrapDecision> {
        let joined = self.others().find_map(|(_, hello)| match hello.state {
            NodeState::Formed { cluster }
                if hello.protocol == PROTOCOL
                    && hello.known_nodes.iter().any(|it| it.node_id == self.me.node_id) =>
            {
                Some((cluster, formation_of(&hello.known_nodes)))
            }
            _ => None,
        });
        let (cluster, formation) = joined?;
        // If the members are still those that formed the cluster, this node is one of them and can
        // write the first membership itself. Then it can also vote before there is a leader.
        Some(if formation.cluster == cluster {
            BootstrapDecision::Adopt(formation)
        } else {
            BootstrapDecision::Join(cluster)
        })
    }

    /// Whether every other node has answered in the current round that it is fresh and has this
    /// digest.
    fn all_confirm(&self, digest: ClusterId) -> bool {
        self.others().all(|(round, hello)| {
            round == self.round && hello.state == NodeState::Fresh { digest: Some(digest) }
        })
    }

    /// This node, and every other node that has answered. A node that answers at several addresses
    /// is counted once.
    pub(super) fn known(&self) -> BTreeMap<NodeId, &Identity> {
        let identities = self.others().map(|(_, hello)| &hello.identity).chain([&self.me]);
        identities.map(|identity| (identity.node_id, identity)).collect()
    }

    /// The newest answer from each address, with its round. An address in `--peers` at which this
    /// node itself answers is left out.
    pub(super) fn others(&self) -> impl Iterator<Item = (u64, &Hello)> {
        let answers = self.peers.iter().filter_map(|peer| peer.answer.as_ref());
        answers
            .filter(|(_, hello)| hello.identity.node_id != self.me.node_id)
            .map(|(round, hello)| (*round, hello))
    }

    pub(super) fn me(&self) -> &Identity {
        &self.me
    }

    /// The id of the cluster that this node would form now, if there is one.
    pub fn digest(&self) -> Option<ClusterId> {
        self.proposed.as_ref().map(|formation| formation.cluster)
    }

    fn is_decided(&self) -> bool {
        !matches!(self.decision, BootstrapDecision::Wait(_))
    }

    fn begin_round(&mut self, now: Time) {
        self.round += 1;
        self.round_began = now;
    }

    fn round_is_over(&self) -> bool {
        self.peers.iter().all(|peer| peer.pending.is_none() && peer.last_round == self.round)
    }
}

impl Peer {
    fn new(spec: PeerSpec) -> Peer {
        Peer { spec, pending: None, last_round: 0, answer: None, failure: None }
    }

    fn fail(&mut self, error: String) {
        self.pending = None;
        self.failure = Some(error);
    }
}
