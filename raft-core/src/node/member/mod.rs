//! A node as a member of a cluster: it finds or forms the cluster, answers the requests of other
//! nodes, and keeps track of their addresses.
//!
//! The module `cluster` decides. This module does the IO: it sends the requests, reads the clock,
//! and stores the decision.
//!
//! | file | purpose |
//! |---|---|
//! | `options.rs` | the settings |
//! | `start.rs` | `open_member`, from the directory to a running member |
//! | `driving.rs` | carries out what `cluster` asks for |
//! | `protocol.rs` | requests and answers as bytes |
//! | `handlers.rs` | what a node answers |

mod driving;
mod handlers;
mod options;
mod protocol;
mod repairing;
mod start;

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, OnceLock};
use std::time::Duration;

use bytes::Bytes;

pub use options::{Discovery, MemberOptions};

use self::protocol::{Answer, Caller, Request};
use super::clock::Clock;
use super::errors::{RemoveError, UpgradeError};
use super::handle::Handle;
use super::lock;
use super::submit_thread::BatchAnswer;
use crate::bootstrap::{Hello, Identity};
use crate::cluster::{Driver, Rivalry, Standing};
use crate::consensus::event::{ProposalRefusal, StallReport};
use crate::deadlines::Deadlines;
use crate::level::LevelReport;
use crate::message::Message;
use crate::repair::Source;
use crate::repair::witness::Witness;
use crate::state_machine::StateMachine;
use crate::storage::LevelMark;
use crate::storage::disk::Disk;
use crate::transport::{Endpoint, MemberTransport, RequestError};
use crate::typed::StoredTypes;
use crate::types::{ClusterId, NodeId, Time};

/// The size limit for an answer from another node. The answer to a full batch of commands needs
/// less than a fifth of the limit.
///
/// The limit also bounds the error texts that this node receives and passes on.
const ANSWER_BYTES_MAX: usize = 1 << 20;
/// How often to poll the status while waiting for a membership change.
pub(super) const STATUS_POLL_INTERVAL: Duration = Duration::from_millis(10);

/// A node and its transport. This value is created before the node has a cluster, and is used until
/// the node stops.
struct MemberNode<S: StateMachine, T> {
    me: Identity,
    level_mark: LevelMark,
    transport: T,
    disk: Arc<dyn Disk>,
    source: Source,
    /// The types of this program's state machine.
    types: Option<StoredTypes>,
    /// Answers until the node runs.
    witness: Option<Witness>,
    election_timeout: Duration,
    /// How long the callers of this node wait.
    request_timeout: Duration,
    /// Set when nobody waits for the start any more.
    is_abandoned: Arc<AtomicBool>,
    /// What a member has last answered when this node asked to join.
    last_refusal: Mutex<Option<String>>,
    /// The clock of `driver`.
    clock: Clock,
    driver: Mutex<Driver>,
    /// Set as soon as the cluster's id is stored in the data directory.
    cluster: OnceLock<ClusterId>,
    /// Set once the node has started.
    node: OnceLock<Handle<S>>,
}

/// The interface through which a [`Handle`] uses its [`MemberNode`]. It hides the transport type.
pub(super) trait RunningMember: Send + Sync {
    /// Asks the leader to remove a member. Does not retry.
    fn request_removal(&self, leader: NodeId, id: NodeId) -> Result<(), RemoveError>;
    /// Asks the leader to finish an upgrade. Does not retry.
    fn request_upgrade(&self, leader: NodeId) -> Result<u32, UpgradeError>;
    fn standing(&self) -> Standing;
    fn rivalry(&self) -> Option<Rivalry>;
    fn close(&self);
}

impl<S: StateMachine, T: MemberTransport> MemberNode<S, T> {
    /// Whether the start waits for others no longer.
    fn gives_up(&self, give_up_at: Time) -> bool {
        give_up_at <= self.clock.now() || self.is_abandoned.load(Ordering::Relaxed)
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
        match self
            .ask(address, &request, &[], self.deadlines().call)
            .map_err(|error| error.to_string())?
        {
            Answer::Hello(hello) => hello.into_hello(),
            other => Err(other.into_error_text()),
        }
    }

    fn deadlines(&self) -> Deadlines {
        Deadlines::new(self.election_timeout)
    }

    /// How long a node waits for the answer to a change of the members, which takes several steps.
    fn member_change_answer_timeout(&self) -> Duration {
        4 * self.deadlines().within(self.request_timeout / 2).work
    }

    /// How long the leader may take for one attempt to finish an upgrade.
    fn upgrade_timeout(&self) -> Duration {
        self.deadlines().within(self.request_timeout).change
    }

    /// Asks the node `id` at this address to prepare a level, and returns its report.
    fn request_level(&self, address: &str, id: NodeId, level: u32) -> Result<LevelReport, String> {
        let request = Request::PrepareLevel { node: id, level };
        match self
            .ask(address, &request, &[], self.deadlines().call)
            .map_err(|error| error.to_string())?
        {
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
        // Waiting longer is pointless: the cluster replaces a hanging leader within this time.
        let timeout = self.deadlines().call + transfer_time;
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
                self.member_change_answer_timeout(),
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
            false => self.ask_member(leader, &request, &[], 2 * self.upgrade_timeout()),
        };
        match answer.map_err(|error| UpgradeError::Unknown(error.to_string()))? {
            Answer::Upgraded(level) => Ok(level),
            Answer::Refused(why) => Err(UpgradeError::Refused(why)),
            other => Err(UpgradeError::Unknown(other.into_error_text())),
        }
    }

    fn standing(&self) -> Standing {
        MemberNode::standing(self)
    }

    fn rivalry(&self) -> Option<Rivalry> {
        let status = self.node.get()?.status();
        lock(&self.driver).rivalry(self.clock.now(), &status.core.membership)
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
        let status = self.node.get().map(Handle::status);
        let membership = status.map(|it| it.core.membership.clone()).unwrap_or_default();
        lock(&self.driver).address_of(peer, &membership)
    }

    fn receive(&self, messages: Vec<Message>) {
        if let Some(node) = self.node.get() {
            node.receive(messages);
        } else if let Some((witness, cluster)) = self.witness.as_ref().zip(self.cluster()) {
            let answers = messages.iter().filter_map(|it| witness.answer(cluster, it));
            self.transport.clone().send(answers.collect());
        }
    }

    fn answer(&self, request: Bytes) -> Bytes {
        match Request::decode(&request) {
            Ok((request, commands)) => handlers::answer_request(self, request, commands),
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

    fn report_stall(&self, peer: NodeId, report: StallReport) {
        if let Some(node) = self.node.get() {
            node.report_stall(peer, report);
        }
    }
}
