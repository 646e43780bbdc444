//! The errors of a node's methods, and their texts. Each text says what happened, and what to do.

use std::error::Error;
use std::{fmt, io};

use super::events::NodeFailure;
use super::recover::RecoverError;
use crate::cluster::{Rivalry, Standing};
use crate::consensus::event::{MembershipRefusal, ProposalRefusal, ReadRefusal, TransferFailure};
use crate::membership::Membership;
use crate::proposals::UnknownOutcomeCause;
use crate::replica::submit::TERM_ENDED;
use crate::replica::{MembershipFailure, SnapshotFailure};
use crate::state_machine::Malformed;
use crate::storage::error::StorageError;
use crate::types::ClusterId;

pub(super) const STOPPED: &str = "the node has stopped or failed; `status().failure` says why";
const BUSY: &str = "too many requests are in progress; try again in a moment";
const NOT_LEADER: &str = "this node is not the leader; ask the leader, which `status()` names";
const CHECK_MAJORITY_ADVICE: &str = "check that a majority of the members is running, and that this node can reach them and is still a member";

/// Why a node did not start. `Debug` prints the same advice as `Display`, because Rust prints the
/// `Debug` form when `main` returns an error.
#[non_exhaustive]
pub enum OpenError {
    /// The data directory cannot be opened; the text says what to do.
    Storage(StorageError),
    /// The directory belongs to no cluster yet: [`form`](super::form) a cluster, or join one.
    NotFormed,
    /// The directory already belongs to the cluster with this id, and can never join another.
    AlreadyFormed(ClusterId),
    /// The directory belongs to a cluster of several nodes, but was opened as a single node,
    /// without a transport.
    NotSingleNode(Membership),
    /// A new node tried to form or join a cluster, but did not succeed in time; the text says why.
    /// The node can be started again with the same directory.
    BootstrapIncomplete(String),
    /// The settings are invalid; the text says why.
    Config(String),
    /// The transport could not start to listen.
    Transport(io::Error),
    /// A thread could not be started.
    Thread(io::Error),
    /// The node failed before it could serve.
    Failed(NodeFailure),
    /// The node must not serve: it is [fenced](Standing::Fenced), or was removed while it joined.
    NotMember(Standing),
    /// The state machine does not fit the stored data, and has not been given any. The text says why.
    WrongState(String),
    /// The directory is fresh from [`Node::restore`](super::Node::restore) or [`Node::recover`](super::Node::recover),
    /// and a peer of another cluster lists this node. Only one of them may begin with such a directory.
    Rivalry(Rivalry),
}

/// Why a submitted command has no reply.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum SubmitError {
    /// The command was not applied, and never will be. It is safe to submit it again.
    NotApplied(ProposalRefusal),
    /// The command was not applied, because it is nested more than 512 levels deep, could not be
    /// encoded, or could not be decoded again.
    Invalid(Malformed),
    /// The command might have been applied, or might be applied later; the text says why this node
    /// cannot know. If the command is submitted again, it might be applied twice. [`submit_once`](super::Handle::submit_once)
    /// makes a retry safe.
    Unknown(String),
}

/// Why [`Handle::remove_member`](super::Handle::remove_member) did not finish. Calling it again does no
/// harm.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RemoveError {
    /// The leader refused, for example because too few of the remaining voters are reachable. The
    /// text says why.
    Refused(String),
    /// No leader has confirmed the removal in time. The member might still be removed.
    Unknown(String),
}

/// Why [`Handle::finish_upgrade`](super::Handle::finish_upgrade) did not finish. Calling it again does
/// no harm.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum UpgradeError {
    /// The level cannot rise, for example because a member runs an older program. The text says why.
    Refused(String),
    /// A member or the leader has not answered in time. The level might still rise.
    Unknown(String),
}

impl From<StorageError> for OpenError {
    fn from(error: StorageError) -> OpenError {
        OpenError::Storage(error)
    }
}

impl From<RecoverError> for OpenError {
    fn from(error: RecoverError) -> OpenError {
        match error {
            RecoverError::Storage(error) => OpenError::Storage(error),
            RecoverError::Restore(why) => OpenError::Failed(NodeFailure::StateMachine(why.0)),
            RecoverError::NoData => OpenError::NotFormed,
        }
    }
}

impl fmt::Debug for OpenError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

impl fmt::Display for OpenError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            // The next three storage errors are reworded here, because their usual texts name
            // command-line flags of kv-daemon, which users of this library do not have.
            OpenError::Storage(error @ StorageError::Damage { .. }) => write!(
                f,
                "{}. Nothing was changed. If a majority of the members still has its data, move \
                 this directory away and restart the node: it will get the data from them. With \
                 MemberOptions::join it cannot form an empty cluster instead",
                error.message_without_advice()
            ),
            OpenError::Storage(StorageError::Locked { file, holder }) => write!(
                f,
                "the data directory is in use: {file} is held by {holder}. Each node needs its own \
                 directory"
            ),
            OpenError::Storage(StorageError::WrongName { file, expected, found }) => write!(
                f,
                "{file} belongs to the node {found:?}, not to {expected:?}: use that name, or another \
                 data directory"
            ),
            OpenError::Storage(error) => write!(f, "{error}"),
            OpenError::NotFormed => {
                f.write_str("the data directory belongs to no cluster yet: form one first")
            }
            OpenError::AlreadyFormed(cluster) => write!(
                f,
                "the data directory belongs to cluster {cluster} already: open it, or use an empty one"
            ),
            OpenError::NotSingleNode(membership) => write!(
                f,
                "the data directory belongs to a cluster of several nodes ({membership}): open it \
                 with Node::open_member"
            ),
            OpenError::BootstrapIncomplete(why) => write!(f, "this node has no cluster yet: {why}"),
            OpenError::NotMember(standing) => write!(f, "{standing}"),
            OpenError::Rivalry(rivalry) => rivalry.fmt(f),
            OpenError::WrongState(why) => {
                write!(f, "the state machine does not fit the data: {why}")
            }
            OpenError::Config(why) => write!(f, "the settings are invalid: {why}"),
            OpenError::Transport(error) => write!(f, "the transport cannot listen: {error}"),
            OpenError::Thread(error) => write!(f, "a thread could not be started: {error}"),
            OpenError::Failed(failure) => write!(f, "the node failed during startup: {failure}"),
        }
    }
}

impl Error for OpenError {
    fn source(&self) -> Option<&(dyn Error + 'static)> {
        match self {
            OpenError::Storage(error) => Some(error),
            OpenError::Transport(error) | OpenError::Thread(error) => Some(error),
            OpenError::Failed(failure) => Some(failure),
            _ => None,
        }
    }
}

impl fmt::Display for SubmitError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            SubmitError::NotApplied(TERM_ENDED) => f.write_str(
                "the command was not applied: its term has ended; wait for `leadership` again, and \
                 decide anew",
            ),
            SubmitError::NotApplied(refusal) => write!(f, "the command was not applied: {refusal}"),
            SubmitError::Invalid(why) => write!(f, "the command was not applied: {why}"),
            SubmitError::Unknown(why) => write!(
                f,
                "the command may or may not be applied: {why}. Submit it again only if applying it \
                 twice does no harm"
            ),
        }
    }
}

impl fmt::Display for RemoveError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            RemoveError::Refused(why) => write!(f, "the member was not removed: {why}"),
            RemoveError::Unknown(why) => {
                write!(
                    f,
                    "the member may or may not be removed: {why}; {CHECK_MAJORITY_ADVICE}, and try again"
                )
            }
        }
    }
}

impl fmt::Display for UpgradeError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            UpgradeError::Refused(why) => write!(f, "the level was not raised: {why}"),
            UpgradeError::Unknown(why) => {
                write!(f, "the level may or may not be raised: {why}; try again")
            }
        }
    }
}

impl fmt::Display for ProposalRefusal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            ProposalRefusal::NotLeader { .. } => f.write_str(NOT_LEADER),
            ProposalRefusal::Transferring { to } => {
                write!(f, "{to} is taking over leadership; try again in a moment")
            }
            ProposalRefusal::TooLarge { bytes, bytes_max } => write!(
                f,
                "it has {bytes} bytes, but only {bytes_max} are allowed; split it, or raise \
                 `Config::entry_bytes_max`"
            ),
            ProposalRefusal::Busy => f.write_str(BUSY),
            ProposalRefusal::NoSpace => {
                f.write_str("the leader's disk is full; free some space or inodes")
            }
            ProposalRefusal::Deadline => {
                write!(f, "no leader accepted it in time; {CHECK_MAJORITY_ADVICE}")
            }
            ProposalRefusal::Stopped => f.write_str(STOPPED),
        }
    }
}

impl fmt::Display for ReadRefusal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            ReadRefusal::NotLeader { .. } => {
                f.write_str("no leader could confirm the read; try again in a moment")
            }
            ReadRefusal::Busy => f.write_str(BUSY),
            ReadRefusal::Deadline => {
                write!(
                    f,
                    "the read was not confirmed in time, or the state machine is busy; \
                     {CHECK_MAJORITY_ADVICE}"
                )
            }
            ReadRefusal::Stopped => write!(f, "the read has panicked, or {STOPPED}"),
        }
    }
}

impl fmt::Display for UnknownOutcomeCause {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            UnknownOutcomeCause::Deadline => "it reached the log, but was not applied here in time",
            UnknownOutcomeCause::CoveredBySnapshot => {
                "this node received a snapshot instead of the entry"
            }
            UnknownOutcomeCause::Stopped => "the node has stopped",
            UnknownOutcomeCause::Failed => "the node has failed",
        })
    }
}

impl fmt::Display for MembershipRefusal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            MembershipRefusal::NotLeader { .. } => f.write_str(NOT_LEADER),
            MembershipRefusal::NotReady => {
                f.write_str("the leader is new or is transferring leadership; try again shortly")
            }
            MembershipRefusal::InProgress { position } => {
                write!(f, "another change (entry {position}) is in progress; wait for it to finish")
            }
            MembershipRefusal::NoSuchMember { id } => write!(f, "{id} is not a member"),
            MembershipRefusal::InUse { by } => {
                write!(f, "the member {by} has the same name or address; choose another")
            }
            MembershipRefusal::TooMany { members_max } => {
                write!(f, "a cluster has at most {members_max} members; remove one first")
            }
            MembershipRefusal::LastVoter => {
                f.write_str("it is the only voter; let another node join and catch up first")
            }
            MembershipRefusal::NoQuorum { voters, needed, reachable } => write!(
                f,
                "{reachable} of {voters} voters answer, but {needed} are needed; start more of them"
            ),
            MembershipRefusal::Stopped => f.write_str(STOPPED),
        }
    }
}

impl fmt::Display for MembershipFailure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            MembershipFailure::Refused(refusal) => write!(f, "{refusal}"),
            MembershipFailure::NotApplied => f.write_str("the leader has changed; try again"),
            MembershipFailure::Unknown(cause) => {
                write!(f, "the change may or may not be made: {cause}; repeating it does no harm")
            }
        }
    }
}

impl fmt::Display for TransferFailure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            TransferFailure::NotLeader => NOT_LEADER,
            TransferFailure::NoSuchVoter => "only another voter can take over leadership",
            TransferFailure::TimedOut => {
                "the other node did not take over in time; check that it is running"
            }
            TransferFailure::InProgress => "another transfer is in progress; wait for it to finish",
            TransferFailure::Stopped => STOPPED,
        })
    }
}

impl fmt::Display for SnapshotFailure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            SnapshotFailure::NothingNew => f.write_str("the newest snapshot is up to date"),
            SnapshotFailure::InProgress | SnapshotFailure::Restoring => {
                f.write_str("a snapshot is being written or restored; try again after that")
            }
            SnapshotFailure::Failed(why) => write!(f, "the snapshot could not be written: {why}"),
            SnapshotFailure::Stopped => f.write_str(STOPPED),
        }
    }
}

impl Error for SubmitError {}
impl Error for RemoveError {}
impl Error for UpgradeError {}
impl Error for ProposalRefusal {}
impl Error for ReadRefusal {}
impl Error for MembershipRefusal {}
impl Error for MembershipFailure {}
impl Error for TransferFailure {}
impl Error for SnapshotFailure {}

/// Why [`Node::recover`](super::Node::recover) or [`Node::restore`](super::Node::restore) has failed.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub enum NewClusterError {
    /// This new directory is not empty, or lies inside an old one.
    UsedTarget(String),
    /// This old directory is in use, is unreadable, or holds no member.
    Source(String, Box<RecoverError>),
    /// This old directory is named twice.
    NamedTwice(String),
    /// These two directories belong to different clusters.
    DifferentClusters([(String, ClusterId); 2]),
    /// No directory has a good copy of this part of the history.
    Gap(String),
    /// Every directory is known to be an old copy, or to have wrong data.
    Distrusted,
    /// No directory was named, or none has an entry.
    NoData,
    /// The state is a database with data, does not accept the data, lacks a value, or cannot be saved.
    State(Malformed),
    /// This backup cannot be read, is damaged, or has other types.
    Backup(String),
    /// A disk has failed, or two directories contradict each other.
    Storage(StorageError),
}

impl fmt::Display for NewClusterError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        const ADVICE: &str = "name the directories of more members, or restore a backup";
        match self {
            Self::UsedTarget(dir) => {
                write!(f, "{dir} must be empty, and outside of other data directories")
            }
            Self::Source(dir, error) => match &**error {
                RecoverError::Storage(StorageError::Locked { holder, .. }) => {
                    write!(f, "{dir} is in use by {holder}: stop all old members first")
                }
                error => write!(f, "{dir}: {error}"),
            },
            Self::NamedTwice(dir) => write!(f, "{dir} is named twice"),
            Self::DifferentClusters([(dir, cluster), (other_dir, other)]) => write!(
                f,
                "{dir} belongs to cluster {cluster}, and {other_dir} to cluster {other}: name only \
                 directories of the cluster that is lost"
            ),
            Self::Gap(what) => write!(f, "no directory has a good copy of {what}: {ADVICE}"),
            Self::Distrusted => write!(f, "every directory is DISTRUSTED: {ADVICE}"),
            Self::NoData => write!(f, "no directory has any data: {ADVICE}"),
            Self::State(why) => write!(f, "the state machine cannot be used: {why}"),
            Self::Backup(why) => f.write_str(why),
            Self::Storage(error) => write!(f, "{error}"),
        }
    }
}

impl Error for NewClusterError {}

impl From<StorageError> for NewClusterError {
    fn from(error: StorageError) -> NewClusterError {
        NewClusterError::Storage(error)
    }
}

impl From<RecoverError> for NewClusterError {
    fn from(error: RecoverError) -> NewClusterError {
        match error {
            RecoverError::Storage(error) => NewClusterError::Storage(error),
            RecoverError::NoData => NewClusterError::NoData,
            RecoverError::Restore(why) => NewClusterError::State(why),
        }
    }
}
