//! One change of the members, on the leader. The consensus core keeps every change safe; the checks
//! here need the network, and keep the cluster available.

use std::fmt;
use std::time::Duration;

use super::io::RaftView;
use crate::bootstrap::{Hello, Identity, MissingMajority, admit, check_removal, hex_id};
use crate::consensus::event::{MembershipChange, MembershipRefusal, RoleName};
use crate::deadlines::Deadlines;
use crate::level::LevelReport;
use crate::membership::{LearnerGoal, Member};
use crate::types::{ClusterId, NodeId, Time};

const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// What an operator or a joining node asks for.
#[derive(Clone, Debug)]
pub enum ChangeRequest {
    /// Add a running node.
    Add {
        /// Where it listens.
        address: String,
        /// Its name, or its id in hexadecimal. Any other node at the address is refused.
        expected: Option<String>,
        /// False for a read replica.
        wants_to_vote: bool,
    },
    /// Record that a member listens at this address.
    Move(NodeId, String),
    /// Let a read replica become a voter.
    Promote(NodeId),
    /// Remove a member. `None` stands for a name that the membership lacks.
    Remove(Option<NodeId>),
}

/// What to do next. Its result is the next [`ChangeInput`].
#[derive(Debug)]
pub enum ChangeStep {
    /// Ask the node at this address for its [`Hello`].
    Call(String),
    /// Ask the node at this address, which must have this id, to prepare this level.
    PrepareLevel(String, NodeId, u32),
    /// Pass a read barrier.
    ReadBarrier,
    /// Wait, and go on with [`ChangeInput::Begin`].
    Wait(Duration),
    /// Propose this change and report its outcome. This is the last step.
    Propose(MembershipChange, LevelReport),
    /// The member to remove is certainly no member. This is the last step.
    AlreadyRemoved,
}

/// The result of a [`ChangeStep`].
#[derive(Debug)]
pub enum ChangeInput {
    /// Nothing has happened yet.
    Begin,
    /// The answer to a call.
    Hello(Result<Hello, String>),
    /// The levels of the joining node.
    Levels(Result<LevelReport, String>),
    /// Whether the read barrier was passed.
    ReadBarrier(bool),
}

/// Why nothing was proposed. The texts are for operators.
#[derive(Debug)]
pub enum ChangeError {
    /// No node answers at the address.
    NoAnswer(String),
    /// The node at the address is not the one that was meant.
    AnotherNode(String),
    /// The node may not join, or not yet.
    NotAdmitted(String),
    /// The node's program does not support the level of the cluster.
    TooOld(String),
    /// A voter was to become a read replica.
    Demotion,
    /// A reason that the consensus core knows too.
    Refused(MembershipRefusal),
}

/// The checks before one change of the members.
#[derive(Debug)]
pub struct Change {
    request: ChangeRequest,
    cluster: ClusterId,
    /// The level that the leader has prepared.
    level: u32,
    asked_at: Time,
    deadline: Time,
    /// How long the remaining voters may take to answer before a voter is removed.
    voter_timeout: Duration,
    /// The hello of the node to add, while that node prepares the level.
    joining: Option<Hello>,
}

impl Change {
    /// Both times are on the clock of the Raft node.
    pub fn new(
        request: ChangeRequest,
        cluster: ClusterId,
        level: u32,
        now: Time,
        deadline: Time,
    ) -> Change {
        let voter_timeout = Deadlines::default().call;
        Change { request, cluster, level, asked_at: now, deadline, voter_timeout, joining: None }
    }

    /// Lets voters take longer to answer, if the election timeout is longer than its default.
    pub fn with_election_timeout(self, election_timeout: Duration) -> Change {
        let deadlines = Deadlines::new(election_timeout).within(self.deadline.since(self.asked_at));
        Change { voter_timeout: deadlines.call, ..self }
    }

    /// Takes the result of the last step, and returns the next.
    pub fn step(
        &mut self,
        raft: RaftView<'_>,
        input: ChangeInput,
    ) -> Result<ChangeStep, ChangeError> {
        use ChangeRequest::{Add, Move, Promote, Remove};
        match (&self.request, input) {
            (Add { address, .. } | Move(_, address), ChangeInput::Hello(Err(why))) => {
                // Transports report their failures as text.
                Err(ChangeError::NoAnswer(match raft_kv_names::is_failure_message(&why) {
                    true => format!(
                        "{why}. Check the name. If it is new, try again in half a minute, because \
                         name servers remember that it did not exist"
                    ),
                    false => format!("no node answers at {address} ({why}). Start it first"),
                }))
            }
            (Add { address, expected, wants_to_vote }, ChangeInput::Hello(Ok(hello))) => {
                check_identity(address, &hello.identity, expected.as_deref())?;
                // Checked first, because an older program cannot open a prepared directory.
                let change = self.admission(raft, &hello, *wants_to_vote)?;
                if self.level == 0 {
                    return Ok(propose(change, LevelReport::default()));
                }
                let id = self.joining.insert(hello).identity.node_id;
                Ok(ChangeStep::PrepareLevel(address.clone(), id, self.level))
            }
            (Add { wants_to_vote, .. }, ChangeInput::Levels(levels)) => {
                let hello = self.joining.take().expect("levels are asked for after the hello");
                let (node, level) = (hello.identity.to_string(), self.level);
                let report = levels.map_err(|why| {
                    ChangeError::NotAdmitted(format!(
                        "node {node} cannot prepare level {level}: {why}"
                    ))
                })?;
                report.check_can_join(&node, level).map_err(ChangeError::TooOld)?;
                // The member to replace may have answered meanwhile.
                Ok(propose(self.admission(raft, &hello, *wants_to_vote)?, report))
            }
            (&Move(id, ref address), ChangeInput::Hello(Ok(Hello { identity, .. }))) => {
                if identity.node_id != id {
                    let why = format!("the node at {address} is {identity}, not this member");
                    return Err(ChangeError::AnotherNode(why));
                }
                let member = Member { name: identity.name, address: identity.address };
                Ok(propose(MembershipChange::Update { id, member }, LevelReport::default()))
            }
            (Add { address, .. } | Move(_, address), _) => Ok(ChangeStep::Call(address.clone())),
            (Promote(id), _) => Ok(propose(MembershipChange::Promote(*id), LevelReport::default())),
            (Remove(id), input) => self.removal(raft, *id, &input),
        }
    }

    fn admission(
        &self,
        RaftView { status, now }: RaftView<'_>,
        hello: &Hello,
        wants_to_vote: bool,
    ) -> Result<MembershipChange, ChangeError> {
        // Only the leader knows how long a member has been silent.
        if status.role != RoleName::Leader {
            return Err(not_leader(status.leader));
        }
        let (id, silent_for) = (hello.identity.node_id, |id| status.silent_for(id, now));
        let (member, goal) =
            admit(hello, self.cluster, &status.membership, wants_to_vote, silent_for)
                .map_err(ChangeError::NotAdmitted)?;
        if !wants_to_vote && status.membership.is_voter(id) {
            return Err(ChangeError::Demotion);
        }
        Ok(MembershipChange::Add { id, member, goal })
    }

    fn removal(
        &self,
        RaftView { status, now }: RaftView<'_>,
        id: Option<NodeId>,
        input: &ChangeInput,
    ) -> Result<ChangeStep, ChangeError> {
        let is_member = |id: &NodeId| {
            status.membership.contains(*id) || status.committed_membership.contains(*id)
        };
        let Some(id) = id.filter(is_member) else {
            // A newer leader may have added the member.
            return match input {
                ChangeInput::ReadBarrier(true) => Ok(ChangeStep::AlreadyRemoved),
                ChangeInput::ReadBarrier(false) => Err(not_leader(None)),
                _ => Ok(ChangeStep::ReadBarrier),
            };
        };
        let has_answered = |id| status.silent_for(id, now) <= now.since(self.asked_at);
        match check_removal(&status.membership, id, has_answered) {
            Ok(()) => Ok(propose(MembershipChange::Remove(id), LevelReport::default())),
            Err(_) if status.role != RoleName::Leader => Err(not_leader(status.leader)),
            Err(_) if now < self.deadline.min(self.asked_at + self.voter_timeout) => {
                Ok(ChangeStep::Wait(POLL_INTERVAL))
            }
            Err(MissingMajority { voters, needed, answered: reachable }) => {
                Err(ChangeError::Refused(MembershipRefusal::NoQuorum { voters, needed, reachable }))
            }
        }
    }
}

fn check_identity(
    address: &str,
    found: &Identity,
    expected: Option<&str>,
) -> Result<(), ChangeError> {
    let Identity { name, node_id: NodeId(id), .. } = found;
    match expected.filter(|it| it != name && hex_id::parse(it) != Some(*id)) {
        None => Ok(()),
        Some(expected) => Err(ChangeError::AnotherNode(format!(
            "the node at {address} is {name} ({id:016x}), not {expected}"
        ))),
    }
}

fn propose(change: MembershipChange, report: LevelReport) -> ChangeStep {
    if let MembershipChange::Add { member, goal: LearnerGoal::Replacement(old), .. } = &change {
        let Member { name, address } = member;
        log::warn!("{name} ({address}) takes the place of {old}, which has not answered");
    }
    ChangeStep::Propose(change, report)
}

fn not_leader(leader: Option<NodeId>) -> ChangeError {
    ChangeError::Refused(MembershipRefusal::NotLeader { leader })
}

impl fmt::Display for ChangeError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            ChangeError::NoAnswer(why)
            | ChangeError::AnotherNode(why)
            | ChangeError::NotAdmitted(why)
            | ChangeError::TooOld(why) => f.write_str(why),
            ChangeError::Demotion => f.write_str(
                "a voter cannot become a read replica. Remove the node, and add it again as one",
            ),
            ChangeError::Refused(why) => why.fmt(f),
        }
    }
}
