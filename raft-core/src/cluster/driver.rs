//! The state machine that accompanies a node from its start to its end.

use std::collections::BTreeMap;
use std::time::Duration;

use super::addresses::Addresses;
use super::fence::Fence;
use super::io::{Action, Call, Contact, Input, Purpose, RaftView, Settings};
use super::rivals::{Own, Restraint, Rivalry, Rivals, Stake};
use super::search::Search;
use super::standing::Standing;
use crate::bootstrap::origin::Origin;
use crate::bootstrap::{
    BootstrapDecision, Hello, Identity, NodeState, PROTOCOL_VERSION, PeerSpec, RestartCheck,
    check_restart, cluster_formed_by, identities_of,
};
use crate::consensus::event::Status;
use crate::membership::{MEMBERS_MAX, Membership};
use crate::storage::Founding;
use crate::types::{ClusterId, NodeId, Time};

/// Calls that hang must neither pile up nor hold up the next round.
const CALLS_PER_ADDRESS_MAX: usize = 32;
/// Listed peers that are no members are called in every round for this long after the start, when the others may be
/// starting too, and while they keep this node from serving. Otherwise they are called in every fifth.
const EAGER_CHECK_TIME: Duration = Duration::from_secs(60);
const CALLED_ADDRESSES_MAX: usize = 4 * MEMBERS_MAX;

/// Finds a cluster for a node, and keeps the node in touch with it.
///
/// Call [`step`](Driver::step) with each input, and carry out the actions. When there is a
/// [`decision`](Driver::decision), store the [`founding`](Driver::founding) and then the decision,
/// call [`set_cluster`](Driver::set_cluster), and start the Raft node.
#[derive(Debug)]
pub struct Driver {
    me: Identity,
    settings: Settings,
    search: Search,
    /// Set once it is on the disk. From then on, `search` does not change.
    cluster: Option<ClusterId>,
    addresses: Addresses,
    /// Only on a node that has formed its cluster alone, at its present address.
    fence: Option<Fence>,
    calls_in_flight: BTreeMap<String, usize>,
    last_claimant: Option<ClusterId>,
    rivals: Rivals,
    logged_rivalry: Option<Rivalry>,
    started_at: Time,
    check_peers_at: Time,
}

impl Driver {
    /// The driver of a node that has just started.
    pub fn new(me: Identity, settings: Settings, now: Time) -> Driver {
        Driver {
            search: Search::new(me.clone(), settings.clone(), now),
            me,
            settings,
            cluster: None,
            addresses: Addresses::new(now),
            fence: None,
            calls_in_flight: BTreeMap::new(),
            last_claimant: None,
            rivals: Rivals::default(),
            logged_rivalry: None,
            started_at: now,
            check_peers_at: now,
        }
    }

    /// Lets peers take longer to answer, if the election timeout is longer than its default.
    pub fn with_election_timeout(mut self, election_timeout: Duration) -> Driver {
        self.search.bootstrap = self.search.bootstrap.with_election_timeout(election_timeout);
        self
    }

    /// Reports what the data directory says: at the start, or after the decision was stored.
    pub fn set_cluster(&mut self, now: Time, cluster: ClusterId, founding: Founding) {
        self.rivals.is_founded_alone = founding != Founding::Deliberate;
        let is_at_first_address =
            cluster_formed_by(std::slice::from_ref(&self.me)).cluster == cluster;
        self.cluster = Some(cluster);
        self.addresses.restart(now);
        self.fence = match founding {
            Founding::Fenced(by) => Some(Fence::new(true, Some(by))),
            Founding::Alone => is_at_first_address.then(|| Fence::new(true, None)),
            Founding::Deliberate => self.is_alone().then(|| Fence::new(false, None)),
        };
    }

    /// Handles an input. `raft` is `None` until the Raft node runs.
    pub fn step(&mut self, now: Time, raft: Option<RaftView<'_>>, input: Input) -> Vec<Action> {
        let status = raft.map(|raft| raft.status);
        let mut actions = match (input, raft) {
            (Input::Wake, _) if self.cluster.is_none() => self.search.wake(now),
            (Input::Wake, Some(raft)) if self.addresses.next_round_at <= now => {
                let has_grown = 1 < raft.status.committed_membership.voters().len();
                self.rivals.is_founded_alone &= !has_grown;
                let lifted = self.fence.take_if(|fence| has_grown && fence.claimant(now).is_none());
                let mut actions = self.addresses.begin_round(now, &self.me, &self.settings, raft);
                actions.extend(lifted.map(|_| Action::ConfirmFounding));
                // A node that joins does not know the members yet.
                if self.check_peers_at <= now && raft.status.membership.contains(self.me.node_id) {
                    let is_eager = now < self.started_at + EAGER_CHECK_TIME
                        || self.restraint(&raft.status.membership).is_some();
                    let rounds = if is_eager { 1 } else { 5 };
                    self.check_peers_at = now + rounds * self.settings.call_interval;
                    actions.extend(
                        self.peer_checks(&raft.status.membership).into_iter().map(Action::Call),
                    );
                }
                actions
            }
            (Input::Wake, _) => Vec::new(),
            (Input::Admission(result), _) => {
                self.search.on_admission(now, result);
                Vec::new()
            }
            (Input::Answer(call, answer), _) => self.on_answer(now, status, call, answer, None),
            (Input::AnswerWithStake(call, hello, stake), _) => {
                self.on_answer(now, status, call, Ok(hello), Some(stake))
            }
            (Input::Contact(contact), _) => Vec::from_iter(self.on_contact(now, status, contact)),
        };
        if let (Some(cluster), Some(status)) = (self.cluster, status) {
            let (me, settings, members) = (&self.me, &self.settings, &status.membership);
            self.rivals.end_wait_if_due(Own { me, cluster, settings, members });
        }
        actions.retain(|action| match action {
            Action::Call(call) => self.try_begin_call(&call.address),
            _ => true,
        });
        actions
    }

    /// When [`Input::Wake`] is due. Each step can change it.
    pub fn deadline(&self) -> Time {
        if self.cluster.is_some() { self.addresses.next_round_at } else { self.search.deadline() }
    }

    /// The cluster that a new node has decided on. It is final.
    pub fn decision(&self) -> Option<&BootstrapDecision> {
        self.search.decision()
    }

    /// Whether all peers are new, so that [`set_backup`](Driver::set_backup) is due.
    pub fn needs_backup(&self, now: Time) -> bool {
        self.search.bootstrap.needs_backup(now)
    }

    /// Reports the digest of the backup, and of how it is restored. The data directory must be
    /// prepared for the backup's level. Of the founders, one decides to form, and restores.
    pub fn set_backup(&mut self, digest: u64) {
        self.search.bootstrap.origin = Origin::Backup(digest);
    }

    /// The cluster that a new node has agreed to form, if any.
    pub fn proposed_cluster(&self) -> Option<ClusterId> {
        self.search.bootstrap.proposed_cluster()
    }

    /// What to record with the decision.
    pub fn founding(&self) -> Founding {
        let may_be_mistake = self.is_alone() && !self.settings.restores_backup;
        if may_be_mistake { Founding::Alone } else { Founding::Deliberate }
    }

    /// Whether this node started without a cluster, and has learned of no other node in its search.
    pub fn is_alone(&self) -> bool {
        self.search.alone_until.is_some() && (self.cluster.is_none() || self.decision().is_some())
    }

    /// Whether the node's data is damaged, and no cluster has turned up that could replace it.
    pub fn has_given_up(&self, now: Time) -> bool {
        self.settings.damaged_dir.is_some() && self.search.alone_until.is_some_and(|it| it <= now)
    }

    /// Why a new node still looks for its cluster, and for how long that reason has applied.
    pub fn why_searching(&self, now: Time) -> Option<(&str, Duration)> {
        let why = match self.search.bootstrap.decision() {
            _ if self.cluster.is_some() => return None,
            BootstrapDecision::Wait(_) if self.is_alone() => {
                "waiting a moment, in case a cluster expects a member at this address"
            }
            BootstrapDecision::Wait(why) => why,
            _ => return None,
        };
        Some((why, now.since(self.search.bootstrap.unchanged_since())))
    }

    /// What a member without a leader tells a node that wants to join.
    pub(crate) fn why_no_leader(&self, membership: &Membership) -> String {
        let missing = self.addresses.missing_majority(self.me.node_id, membership);
        let missing = missing.into_iter().filter_map(|id| {
            let (member, address) = membership.member(id).zip(self.address_of(id, membership))?;
            Some(format!("{} ({address})", member.name))
        });
        let missing = Vec::from_iter(missing).join(", ");
        if missing.is_empty() {
            return "the cluster has no leader: wait for an election, or start a majority of its \
                    members"
                .to_owned();
        }
        format!(
            "the cluster has no leader, and {} gets no answer from these voters: {missing}. Start \
             them with their data directories, or repair the network. Only if a majority has lost \
             its data for good, stop all members and use {}: that loses the commands which only \
             the missing members had, even acknowledged ones",
            self.me.address, self.settings.option_names.recover_command
        )
    }

    /// Whether the standing is [`Standing::Fenced`].
    pub fn is_fenced(&self, now: Time) -> bool {
        self.fence.as_ref().is_some_and(|fence| fence.claimant(now).is_some())
    }

    /// What this node is to its cluster. It must not serve if it is fenced or removed.
    pub fn standing(&self, now: Time, status: Option<&Status>) -> Standing {
        let claimant = self.fence.as_ref().and_then(|fence| fence.claimant(now));
        match (claimant, status, self.why_searching(now)) {
            (Some(cluster), ..) => Standing::Fenced(cluster),
            (_, Some(status), _) if self.addresses.is_removed(status) => Standing::Removed,
            (_, Some(status), _) => Standing::of(status),
            (.., Some((why, _))) => Standing::Searching(why.to_owned()),
            (None, None, None) => Standing::Starting,
        }
    }

    /// The calls that find out whether listed peers are another cluster. [`Input::Wake`] asks for them by itself
    /// once the Raft node runs.
    pub fn peer_checks(&self, members: &Membership) -> Vec<Call> {
        let suspects = Rivals::suspects(&self.me, &self.settings, members);
        suspects.map(|it| Call { address: it.clone(), purpose: Purpose::CheckPeer }).collect()
    }

    /// What those calls have found. A fenced node has other advice.
    pub fn rivalry(&self, now: Time, members: &Membership) -> Option<Rivalry> {
        self.rivals.rivalry(self.own(members).filter(|_| !self.is_fenced(now))?)
    }

    /// Reports whether the node has data, once it has applied its log. Losing the data does not count, because the
    /// cluster to keep would then change back and forth.
    pub fn note_data(&mut self, has_data: bool) {
        self.rivals.has_data = self.rivals.has_data.max(Some(has_data));
    }

    /// Why the node must not serve because of its peers. Only for a program that calls
    /// [`note_data`](Driver::note_data), and exchanges stakes.
    pub fn restraint(&self, members: &Membership) -> Option<Restraint> {
        self.rivals.restraint(self.own(members)?)
    }

    /// What this node tells a peer of another cluster. `members` is `None` until the Raft node runs.
    pub fn stake(&self, now: Time, members: Option<&Membership>) -> Option<Stake> {
        Some(Stake {
            cluster: self.cluster?,
            has_data: self.rivals.has_data,
            serves: !self.is_fenced(now) && members.is_some_and(|it| self.restraint(it).is_none()),
            lists: self.rivals.listed_clusters(&self.settings),
        })
    }

    /// This node's answer to a call.
    pub fn hello(&self, status: Option<&Status>) -> Hello {
        let Some(cluster) = self.cluster else { return self.search.bootstrap.hello() };
        Hello {
            identity: self.me.clone(),
            state: NodeState::Formed { cluster },
            known_nodes: status.map_or_else(Vec::new, |it| identities_of(&it.committed_membership)),
            peers: self.settings.peers.iter().map(PeerSpec::to_string).collect(),
            protocol: PROTOCOL_VERSION,
            version: self.settings.version.to_owned(),
        }
    }

    /// Where a node was last found, or else its address in `membership`.
    pub fn address_of(&self, id: NodeId, membership: &Membership) -> Option<String> {
        self.addresses.address_of(id, membership).cloned()
    }

    /// The node's address, and how it was started.
    pub fn address_and_settings(&self) -> (String, Settings) {
        (self.me.address.clone(), self.settings.clone())
    }

    /// The address of the last member that has contacted this node.
    pub fn last_contact(&self) -> Option<String> {
        self.addresses.newest()
    }

    /// Whether the node asks to join as a voter.
    pub fn wants_to_vote(&self) -> bool {
        self.settings.wants_to_vote
    }

    /// Warns if the settings disagree with the membership in the log. Returns this node's address
    /// if it is new.
    pub fn check_restart(&self, membership: &Membership) -> Option<String> {
        let Settings { peers, join, option_names, .. } = &self.settings;
        let RestartCheck { warning, new_address } =
            check_restart(&self.me, peers, join, membership, *option_names);
        warning.inspect(|warning| log::warn!("{warning}"));
        new_address
    }

    fn own<'a>(&'a self, members: &'a Membership) -> Option<Own<'a>> {
        Some(Own { me: &self.me, cluster: self.cluster?, settings: &self.settings, members })
    }

    fn on_contact(&mut self, now: Time, status: Option<&Status>, from: Contact) -> Option<Action> {
        if self.cluster.is_none_or(|ours| ours == from.cluster) {
            let address = from.address?;
            if self.cluster.is_none() && from.expects_member {
                self.search.on_contact(now, address.clone());
            }
            self.addresses.record(from.id?, address, status);
            return None;
        }
        if !from.expects_member {
            return None;
        }
        if self.last_claimant.replace(from.cluster) != Some(from.cluster) {
            log::warn!(
                "another cluster, {}, expects a member at {}",
                from.cluster,
                self.me.address
            );
        }
        // A cluster that has grown is not stopped by one stray node.
        let is_only_voter = status.map_or(self.is_alone(), |it| it.membership.voters().len() == 1);
        self.fence.as_mut().filter(|_| is_only_voter)?.on_claim(now, from)
    }

    fn on_answer(
        &mut self,
        now: Time,
        status: Option<&Status>,
        Call { address, purpose }: Call,
        answer: Result<Hello, String>,
        stake: Option<Stake>,
    ) -> Vec<Action> {
        self.calls_in_flight.retain(|called, count| {
            *count -= usize::from(*called == address);
            0 < *count
        });
        let cluster_of_peer = answer.as_ref().ok().and_then(|hello| match hello.state {
            NodeState::Formed { cluster } if hello.identity.node_id != self.me.node_id => {
                Some(cluster)
            }
            _ => None,
        });
        if let (Purpose::FindMember { .. }, Some(status)) = (&purpose, status) {
            let found = answer.as_ref().ok().filter(|_| cluster_of_peer == self.cluster);
            let found = found.map(|hello| hello.identity.node_id);
            self.addresses.record_call(&address, found, &status.membership);
        }
        match (purpose, answer, status) {
            (Purpose::Search { request_id }, answer, _) => {
                self.search.bootstrap.handle_answer(now, request_id, answer);
                Vec::new()
            }
            (Purpose::FindMember { .. }, Ok(hello), Some(status))
                if cluster_of_peer == self.cluster =>
            {
                self.addresses.on_answer(now, &self.me, status, address, hello)
            }
            (Purpose::CheckPeer, Err(_), _) => {
                self.rivals.on_silence(address);
                Vec::new()
            }
            (Purpose::CheckPeer, Ok(hello), _) => {
                if let Some(ours) = self.cluster {
                    self.rivals.on_answer((&self.me, ours), address, &hello, stake);
                }
                let rivalry = status.and_then(|it| self.rivalry(now, &it.membership));
                if rivalry != self.logged_rivalry {
                    self.logged_rivalry = rivalry.inspect(|it| log::warn!("{it}"));
                }
                Vec::new()
            }
            (Purpose::CheckClaim(cluster), Ok(hello), _) if cluster_of_peer == Some(cluster) => {
                let fence = self.fence.as_mut();
                Vec::from_iter(fence.and_then(|it| it.on_answer(&self.me, cluster, &hello)))
            }
            _ => Vec::new(),
        }
    }

    fn try_begin_call(&mut self, address: &str) -> bool {
        let calls = &mut self.calls_in_flight;
        let count = calls.get(address).copied().unwrap_or(0);
        let has_room = count < CALLS_PER_ADDRESS_MAX && calls.len() < CALLED_ADDRESSES_MAX;
        if has_room {
            calls.insert(address.to_owned(), count + 1);
        }
        has_room
    }
}
