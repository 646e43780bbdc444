//! What goes into the driver, and what comes out.

use std::time::Duration;

use super::rivals::Stake;
use crate::bootstrap::{Hello, OptionNames, PeerSpec};
use crate::consensus::event::{MembershipChange, Status};
use crate::types::{ClusterId, NodeId, Time};

/// How a node was started.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Settings {
    /// The nodes to form a cluster with. With neither these nor `join`, a node forms one alone.
    pub peers: Vec<PeerSpec>,
    /// Members of the cluster to join.
    pub join: Vec<PeerSpec>,
    /// False for a read replica.
    pub wants_to_vote: bool,
    /// The damaged directory that this node replaces. Such a node never forms a cluster.
    pub damaged_dir: Option<String>,
    /// Whether a new cluster begins with a backup, and so is meant to replace an old one.
    pub restores_backup: bool,
    /// Whether all founders have that backup, and one of them restores it. The driver then has to get its digest.
    pub shares_backup: bool,
    /// Whether one founder stores its first state, and the others join it.
    pub has_first_state: bool,
    /// How long a new node waits to be contacted before it forms a cluster.
    pub formation_delay: Duration,
    /// The pause between two rounds of calls. Where only calls tell a wiped node that it was a
    /// member, this must be shorter than `formation_delay`.
    pub call_interval: Duration,
    /// How messages name these settings.
    pub option_names: OptionNames,
    /// The version of the program.
    pub version: &'static str,
}

impl Default for Settings {
    fn default() -> Settings {
        Settings {
            peers: Vec::new(),
            join: Vec::new(),
            wants_to_vote: true,
            damaged_dir: None,
            restores_backup: false,
            shares_backup: false,
            has_first_state: false,
            formation_delay: Duration::ZERO,
            call_interval: Duration::from_secs(1),
            option_names: OptionNames::FLAGS,
            version: env!("CARGO_PKG_VERSION"),
        }
    }
}

/// A running Raft node.
#[derive(Clone, Copy, Debug)]
pub struct RaftView<'a> {
    /// Its status.
    pub status: &'a Status,
    /// The time on the clock of `status`.
    pub now: Time,
}

/// Something that has happened to a node.
#[derive(Debug)]
pub enum Input {
    /// The driver's deadline has come. It does no harm at other times.
    Wake,
    /// The result of [`Action::Call`].
    Answer(Call, Result<Hello, String>),
    /// The same for a call that [checks a peer](Call::checks_peer), which belongs to another cluster.
    AnswerWithStake(Call, Hello, Stake),
    /// The result of [`Action::AskToJoin`].
    Admission(Result<(), String>),
    /// A member of some cluster has sent a request to this node.
    Contact(Contact),
}

/// The sender of a request.
#[derive(Clone, Debug)]
pub struct Contact {
    /// Its cluster.
    pub cluster: ClusterId,
    /// Its address, if the request has one.
    pub address: Option<String>,
    /// Its id, if `address` is where it listens now, and not just what its membership says.
    pub id: Option<NodeId>,
    /// Whether the request was meant for a member of `cluster`.
    pub expects_member: bool,
}

/// What the driver asks for. Actions may be carried out concurrently.
#[derive(Clone, Debug)]
pub enum Action {
    /// Ask for a [`Hello`]. Always report the result, after a timeout at the latest.
    Call(Call),
    /// Ask the member at this address to add this node. Always report the result.
    AskToJoin(String),
    /// Ask the member at this address to have this node's address recorded. A protocol whose calls
    /// name the caller has done so already.
    Announce(String),
    /// Send the messages for this node to this address.
    Route(NodeId, String),
    /// Propose this change. If it fails, it is asked for again.
    Propose(MembershipChange),
    /// Record durably that this cluster has a member at this node's address, and stop replicating.
    Fence(ClusterId),
    /// Record that the node's cluster has gained voters, and so can no longer be fenced.
    ConfirmFounding,
}

/// A request for a [`Hello`].
#[derive(Clone, Debug)]
pub struct Call {
    /// Where to send it.
    pub address: String,
    pub(super) purpose: Purpose,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Purpose {
    Search { request_id: u64 },
    FindMember { is_expected: bool },
    CheckClaim(ClusterId),
    CheckPeer,
}

impl Call {
    /// Whether the call finds out if a listed peer belongs to another cluster.
    pub fn checks_peer(&self) -> bool {
        self.purpose == Purpose::CheckPeer
    }

    /// See [`Contact::expects_member`].
    pub fn expects_member(&self) -> bool {
        self.purpose == Purpose::FindMember { is_expected: true }
    }
}
