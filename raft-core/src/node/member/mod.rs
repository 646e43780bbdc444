//! A node as a member of a cluster: it finds or forms the cluster, answers the requests of other
//! nodes, and keeps track of their addresses.
//!
//! The module `bootstrap`, which kv-daemon uses too, decides whether to form or join a cluster.
//! This module does the IO: it sends the requests, reads the clock, and stores the decision.
//!
//! | file | purpose |
//! |---|---|
//! | `options.rs` | the settings |
//! | `discovery.rs` | a new node forms a cluster, or joins one |
//! | `protocol.rs` | requests and answers as bytes |
//! | `handlers.rs` | what a node answers; the leader adds and removes members |
//! | `addresses.rs` | where the other nodes are; contacts members that have gone silent |

mod addresses;
mod discovery;
mod handlers;
mod options;
mod protocol;

use std::path::Path;
use std::sync::{Arc, Mutex, OnceLock};
use std::thread;
use std::time::{Duration, Instant};

use bytes::Bytes;

pub use options::{Discovery, MemberOptions};

use self::addresses::ReportedAddresses;
use self::protocol::{Answer, Caller, Request};
use super::clock::Clock;
use super::errors::{OpenError, RemoveError, UpgradeError};
use super::forming::persist_decision;
use super::handle::Handle;
use super::open::{Node, OpenedNode, open_disk, random_bits};
use super::submit::BatchAnswer;
use super::{lock, upgrade, worker};
use crate::bootstrap::{
    Bootstrap, BootstrapDecision, Hello, Identity, NodeState, OptionNames, PROTOCOL_VERSION,
    PeerSpec, check_restart, identities_of,
};
use crate::consensus::event::ProposalRefusal;
use crate::level::LevelReport;
use crate::membership::LearnerGoal;
use crate::message::Message;
use crate::state_machine::StateMachine;
use crate::storage::LevelMark;
use crate::storage::disk::Disk;
use crate::storage::meta::DataDir;
use crate::transport::{Endpoint, MemberTransport, RequestError};
use crate::types::{ClusterId, NodeId};

const VERSION: &str = env!("CARGO_PKG_VERSION");
/// The timeout for a hello request, which asks another node who it is.
const HELLO_TIMEOUT: Duration = Duration::from_secs(1);
/// The leader has `MEMBER_CHANGE_TIMEOUT` to add or remove a member. The node that asked for the
/// change waits `MEMBER_CHANGE_ANSWER_TIMEOUT` for the answer.
const MEMBER_CHANGE_TIMEOUT: Duration = Duration::from_secs(2);
const MEMBER_CHANGE_ANSWER_TIMEOUT: Duration = Duration::from_secs(8);
/// The minimum timeout for forwarding a batch of commands to the leader. The actual timeout is the
/// longer of this and two election timeouts, plus one second per MiB of commands. Waiting
/// longer is pointless: the cluster replaces a hanging leader within two election timeouts.
const FORWARD_TIMEOUT_MIN: Duration = Duration::from_secs(1);
/// The size limit for an answer from another node. The answer to a full batch of commands needs
/// less than a fifth of the limit.
///
/// The limit also bounds the error texts that this node receives and passes on.
const ANSWER_BYTES_MAX: usize = 1 << 20;
/// How often to poll the status while waiting for a membership change.
const STATUS_POLL_INTERVAL: Duration = Duration::from_millis(10);

/// A node and its transport. This value is created before the node has a cluster, and is used until
/// the node stops.
struct MemberNode<S: StateMachine, T> {
    me: Identity,
    level_mark: LevelMark,
    transport: T,
    /// The addresses of the other nodes, from `MemberOptions`.
    peers: Vec<PeerSpec>,
    election_timeout: Duration,
    /// The clock that supplies the time to `bootstrap`.
    clock: Clock,
    /// Set if the data directory belonged to no cluster at startup.
    bootstrap: Option<Mutex<Bootstrap>>,
    /// Set as soon as the cluster's id is stored in the data directory.
    cluster: OnceLock<ClusterId>,
    /// Set once the node has started.
    node: OnceLock<Handle<S>>,
    reported_addresses: Mutex<ReportedAddresses>,
}

/// The interface through which a [`Node`] uses its [`MemberNode`]. It hides the transport type.
pub(super) trait RunningMember: Send + Sync {
    /// Asks the leader to remove a member. Does not retry.
    fn request_removal(&self, leader: NodeId, id: NodeId) -> Result<(), RemoveError>;
    /// Asks the leader to finish an upgrade. Does not retry.
    fn request_upgrade(&self, leader: NodeId) -> Result<u32, UpgradeError>;
    fn close(&self);
}

impl<S: StateMachine> Node<S> {
    /// Starts a member of a cluster in this directory. Start it the same way every time; what
    /// happens depends on the directory:
    ///
    /// | the directory | what happens | this call returns |
    /// |---|---|---|
    /// | has data | the node continues; the members are those in its log | at once |
    /// | is new, like those of all other members | the members form the cluster | when all members have been started |
    /// | is new, with [`MemberOptions::join`] | the leader adds the node | when it is a member |
    /// | was lost, and the cluster has a member at this address | the node gets a new id and all data, and replaces that member | when the replacement is complete |
    ///
    /// To form a cluster within one process, call this on a separate thread for each member,
    /// because each call waits for the other members. A new node gives up after
    /// [`MemberOptions::join_timeout`], and the error says what the node was waiting for.
    ///
    /// No acknowledged command is lost as long as a majority of the voters keep their directories.
    /// Never start a node on a *copy* or an old backup of a directory: the node would have
    /// forgotten its votes. Use an empty directory instead.
    ///
    /// `state` is the state before the first command. [The top of the crate](crate) has an example.
    pub fn open_member(
        dir: impl AsRef<Path>,
        options: MemberOptions,
        state: S,
        transport: impl MemberTransport,
    ) -> Result<Node<S>, OpenError> {
        Node::open_member_on(open_disk(dir.as_ref())?, options, state, transport)
    }

    /// Like [`open_member`](Node::open_member), on any disk: an encrypted one, or a
    /// [`SimulatedDisk`](crate::storage::simulated_disk::SimulatedDisk) in a test.
    pub fn open_member_on(
        disk: Arc<dyn Disk>,
        options: MemberOptions,
        state: S,
        transport: impl MemberTransport,
    ) -> Result<Node<S>, OpenError> {
        let address = transport.address();
        let peers = options.validated_peers(&address)?;
        let (name, level_max) = (options.name.as_deref(), state.cluster_level_max());
        let dir = DataDir::open_up_to_level(disk, name, random_bits(), level_max)?;
        options.node.check(dir.meta().node_id)?;
        let me = Identity { node_id: dir.meta().node_id, name: dir.meta().name.clone(), address };
        let (clock, cluster) = (Clock::start(), dir.meta().cluster);
        let bootstrap =
            cluster.is_none().then(|| discovery::new_bootstrap(&me, &peers, &options, clock.now()));
        let member = Arc::new(MemberNode {
            me,
            level_mark: dir.level_mark().clone(),
            transport,
            peers,
            election_timeout: options.node.config.election_timeout_min,
            clock,
            bootstrap: bootstrap.map(Mutex::new),
            cluster: cluster.map(OnceLock::from).unwrap_or_default(),
            node: OnceLock::new(),
            reported_addresses: Mutex::default(),
        });
        member.transport.listen(member.clone()).map_err(OpenError::Transport)?;
        let mut node = member.start(dir, options, state).inspect_err(|_| member.close())?;
        let decision = member.bootstrap.as_ref().map(|it| lock(it).decision().clone());
        node.member = Some(member);
        if let Some(BootstrapDecision::Form(_)) = decision {
            node.raise_level_of_new_cluster();
        }
        Ok(node)
    }

    /// Removes a member from the cluster, and waits until that is committed. Works on every node
    /// that was started by [`open_member`](Node::open_member). The removed node can then be
    /// stopped, and its directory deleted. `status().core.membership.members()` lists the ids and
    /// addresses.
    ///
    /// To add a member, start it with [`MemberOptions::join`].
    pub fn remove_member(&self, id: NodeId) -> Result<(), RemoveError> {
        let Some(member) = &self.member else {
            return Err(RemoveError::Refused("start this node with Node::open_member".to_owned()));
        };
        let started_at = Instant::now();
        loop {
            let result = match self.status().leader() {
                Some(leader) => member.request_removal(leader, id),
                None => Err(RemoveError::Unknown("there is no leader".to_owned())),
            };
            let has_timed_out = self.shared.request_timeout <= started_at.elapsed();
            match result {
                // A node that has removed itself no longer finds a leader to confirm the removal.
                Err(_) if id == self.id() && self.status().core.is_removed => return Ok(()),
                Err(RemoveError::Unknown(_)) if !has_timed_out => {
                    thread::sleep(STATUS_POLL_INTERVAL)
                }
                result => return result,
            }
        }
    }
}

impl<S: StateMachine, T: MemberTransport> MemberNode<S, T> {
    /// Finds a cluster if the directory has none, and starts the node. The transport must already
    /// be listening.
    fn start(
        self: &Arc<Self>,
        mut dir: DataDir,
        options: MemberOptions,
        state: S,
    ) -> Result<Node<S>, OpenError> {
        let mut is_joining = false;
        if let Some(bootstrap) = &self.bootstrap {
            let decision = discovery::run(self, bootstrap, &options)?;
            is_joining = matches!(decision, BootstrapDecision::Join(_));
            let cluster = persist_decision(&mut dir, &decision, &options.node.storage)?;
            self.cluster.get_or_init(|| cluster);
        }
        let opened = OpenedNode::read(options.node, dir)?;
        let (peers, join_peers) = match options.discovery {
            Discovery::Form(_) => (&self.peers[..], &[][..]),
            Discovery::Join(_) | Discovery::JoinAsReadReplica(_) => (&[][..], &self.peers[..]),
        };
        // We need only the warning from this check. If our address has changed, `addresses::run`
        // tells the leader the new one.
        let restart_check = check_restart(
            &self.me,
            peers,
            join_peers,
            &opened.membership(),
            OptionNames::MEMBER_OPTIONS,
        );
        if let Some(warning) = restart_check.warning {
            log::warn!("{warning}");
        }
        let mut node = Node::start(opened, state, self.transport.clone())?;
        self.node.get_or_init(|| node.handle());
        // A weak reference avoids a cycle: the member holds a handle to the node.
        let member = Arc::downgrade(self);
        node.shared.submissions.forward_batch.get_or_init(|| {
            Box::new(move |leader, commands| match member.upgrade() {
                Some(member) => member.forward(leader, commands),
                None => Err(RequestError::NotSent("the node has stopped".to_owned())),
            })
        });
        let (member, handle) = (Arc::clone(self), node.handle());
        let run = move || addresses::run(&member, &handle);
        node.threads.push(worker::spawn(&node.shared, "member", run).map_err(OpenError::Thread)?);
        if is_joining {
            self.wait_until_joined(&node, options.join_timeout)?;
        }
        Ok(node)
    }

    /// Waits until this node knows that a committed membership includes it. A node that replaces a
    /// voter also waits until it is a voter itself, because until then the cluster lacks one
    /// working voter.
    ///
    /// A timeout is not an error: the method then logs a warning and returns `Ok`.
    fn wait_until_joined(&self, node: &Handle<S>, timeout: Duration) -> Result<(), OpenError> {
        loop {
            let status = node.status();
            if let Some(failure) = &status.failure {
                return Err(OpenError::Failed(failure.clone()));
            }
            let (members, id) = (&status.core.committed_membership, self.me.node_id);
            let is_replacing =
                matches!(members.learners().get(&id), Some(LearnerGoal::Replacement(_)));
            if members.contains(id) && !members.is_joint() && !is_replacing {
                return Ok(());
            }
            if timeout <= self.clock.now().since(Default::default()) {
                log::warn!("{} was added to its cluster, and is still catching up", self.me);
                return Ok(());
            }
            thread::sleep(STATUS_POLL_INTERVAL);
        }
    }

    /// What this node says about itself.
    fn hello(&self) -> Hello {
        let cluster = match (self.cluster.get(), &self.bootstrap) {
            (Some(cluster), _) => *cluster,
            (None, Some(bootstrap)) => return lock(bootstrap).hello(),
            (None, None) => unreachable!("a node without a cluster must have a bootstrap"),
        };
        let status = self.node.get().map(Handle::status);
        Hello {
            identity: self.me.clone(),
            state: NodeState::Formed { cluster },
            known_nodes: status
                .map(|it| identities_of(&it.core.committed_membership))
                .unwrap_or_default(),
            peers: self.peers.iter().map(PeerSpec::to_string).collect(),
            protocol: PROTOCOL_VERSION,
            version: VERSION.to_owned(),
        }
    }

    /// Asks the node at this address who it is. Set `expects_member` if our membership has a
    /// member at this address. The flag tells a node without a cluster not to form a new one.
    fn request_hello(&self, address: &str, expects_member: bool) -> Result<Hello, String> {
        let caller = |cluster: &ClusterId| Caller {
            identity: self.me.clone(),
            cluster: *cluster,
            expects_member,
        };
        let request = Request::Hello(self.cluster.get().map(caller));
        match self.ask(address, &request, &[], HELLO_TIMEOUT).map_err(|error| error.to_string())? {
            Answer::Hello(hello) => hello.into_hello(),
            other => Err(other.into_error_text()),
        }
    }

    /// Asks the node `id` at this address to prepare a level, and returns its report.
    fn request_level(&self, address: &str, id: NodeId, level: u32) -> Result<LevelReport, String> {
        let request = Request::PrepareLevel { node: id, level };
        match self.ask(address, &request, &[], HELLO_TIMEOUT).map_err(|error| error.to_string())? {
            Answer::Levels { level_max, prepared } => Ok(LevelReport::new(level_max, prepared)),
            // A program without levels cannot decode the request.
            Answer::Refused(_) => Ok(LevelReport::default()),
            other => Err(other.into_error_text()),
        }
    }

    /// Sends a batch of submitted commands to the leader.
    fn forward(&self, leader: NodeId, commands: Vec<Bytes>) -> BatchAnswer {
        let lengths: Vec<u64> = commands.iter().map(|it| it.len() as u64).collect();
        let transfer_time = Duration::from_secs(lengths.iter().sum::<u64>() >> 20);
        let timeout = FORWARD_TIMEOUT_MIN.max(self.election_timeout * 2) + transfer_time;
        let request = Request::AppendCommands { leader, lengths };
        match self.ask_member(leader, &request, &commands, timeout)? {
            Answer::Appended(positions) if positions.len() == commands.len() => Ok(positions),
            Answer::TryLater(_) => {
                Ok(vec![Err(ProposalRefusal::NotLeader { leader: None }); commands.len()])
            }
            other => Err(RequestError::NoAnswer(other.into_error_text())),
        }
    }

    fn ask_member(
        &self,
        id: NodeId,
        request: &Request,
        commands: &[Bytes],
        timeout: Duration,
    ) -> Result<Answer, RequestError> {
        let no_address_error =
            || RequestError::NotSent(format!("the address of {id} is not known yet"));
        self.ask(&self.address_of(id).ok_or_else(no_address_error)?, request, commands, timeout)
    }

    fn ask(
        &self,
        address: &str,
        request: &Request,
        commands: &[Bytes],
        timeout: Duration,
    ) -> Result<Answer, RequestError> {
        let answer = self.transport.request(address, request.encode(commands), timeout)?;
        if ANSWER_BYTES_MAX < answer.len() {
            let why = format!("an oversized answer of {} bytes", answer.len());
            return Err(RequestError::NoAnswer(why));
        }
        Answer::decode(&answer).map_err(|why| RequestError::NoAnswer(why.to_string()))
    }
}

impl<S: StateMachine, T: MemberTransport> RunningMember for MemberNode<S, T> {
    fn request_removal(&self, leader: NodeId, id: NodeId) -> Result<(), RemoveError> {
        let answer = match leader == self.me.node_id {
            true => Ok(handlers::remove_member(self, leader, id)),
            false => self.ask_member(
                leader,
                &Request::Remove { leader, id },
                &[],
                MEMBER_CHANGE_ANSWER_TIMEOUT,
            ),
        };
        match answer.map_err(|error| RemoveError::Unknown(error.to_string()))? {
            Answer::Done => Ok(()),
            Answer::Refused(why) => Err(RemoveError::Refused(why)),
            other => Err(RemoveError::Unknown(other.into_error_text())),
        }
    }

    fn request_upgrade(&self, leader: NodeId) -> Result<u32, UpgradeError> {
        let request = Request::FinishUpgrade { leader };
        let answer = match leader == self.me.node_id {
            true => Ok(handlers::finish_upgrade(self, leader)),
            false => self.ask_member(leader, &request, &[], 2 * upgrade::ATTEMPT_TIMEOUT),
        };
        match answer.map_err(|error| UpgradeError::Unknown(error.to_string()))? {
            Answer::Upgraded(level) => Ok(level),
            Answer::Refused(why) => Err(UpgradeError::Refused(why)),
            other => Err(UpgradeError::Unknown(other.into_error_text())),
        }
    }

    fn close(&self) {
        self.transport.close();
    }
}

impl<S: StateMachine, T: MemberTransport> Endpoint for MemberNode<S, T> {
    fn id(&self) -> NodeId {
        self.me.node_id
    }

    fn cluster(&self) -> Option<ClusterId> {
        self.cluster.get().copied()
    }

    fn address_of(&self, peer: NodeId) -> Option<String> {
        let status = self.node.get()?.status();
        lock(&self.reported_addresses).address_of(peer, &status.core.membership)
    }

    fn receive(&self, messages: Vec<Message>) {
        if let Some(node) = self.node.get() {
            node.receive(messages);
        }
    }

    fn answer(&self, request: Bytes) -> Bytes {
        match Request::decode(&request) {
            Ok((request, commands)) => handlers::answer_request(self, request, commands).encode(),
            Err(why) => {
                Answer::Refused(format!("{why}; run the same version on all nodes")).encode()
            }
        }
    }

    fn peer_down(&self, peer: NodeId) {
        if let Some(node) = self.node.get() {
            node.peer_down(peer);
        }
    }
}
