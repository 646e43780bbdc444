//! Calls about the cluster as a whole, which wait and retry: standing, removal, upgrade.

use std::sync::Arc;
use std::thread;
use std::time::{Duration, Instant};

use super::errors::{RemoveError, STOPPED, UpgradeError};
use super::handle::Handle;
use super::member::{RunningMember, STATUS_POLL_INTERVAL};
use super::open::Node;
use super::upgrade::finish_on_leader;
use crate::cluster::{Rivalry, Standing};
use crate::deadlines::Deadlines;
use crate::state_machine::StateMachine;
use crate::types::NodeId;

/// Makes these calls without borrowing the [`Node`], so that another thread can wait for them.
pub(super) struct Admin<S: StateMachine> {
    node: Handle<S>,
    member: Option<Arc<dyn RunningMember>>,
}

impl<S: StateMachine> Node<S> {
    /// What this node is to its cluster: for example, whether it votes yet.
    pub fn standing(&self) -> Standing {
        self.admin().standing()
    }

    /// Whether a listed peer belongs to another cluster, and what to do about it. The node goes on serving, and logs a
    /// warning. It asks the peers that are no members at least every few seconds.
    pub fn rivalry(&self) -> Option<Rivalry> {
        self.member.as_ref()?.rivalry()
    }

    /// Waits until this node votes, so that the cluster can spare another node. The error is the
    /// standing after `timeout`, or when the node has ended or cannot become a voter by itself.
    pub fn wait_until_voter(&self, timeout: Duration) -> Result<(), Standing> {
        self.admin().wait_until_voter(timeout)
    }

    /// Removes a member from the cluster, and waits until that is committed. Works on every node
    /// that was started by [`open_member`](Node::open_member). The removed node can then be
    /// stopped, and its directory deleted. `status().core.membership.members()` lists the ids and
    /// addresses. The call also succeeds if `id` is not a member, so it can be repeated.
    ///
    /// To add a member, start it with [`MemberOptions::join`](super::MemberOptions::join).
    pub fn remove_member(&self, id: NodeId) -> Result<(), RemoveError> {
        self.admin().remove_member(id)
    }

    /// Raises the cluster to the highest [level](crate::level) that its programs support, and
    /// returns that level. Call it on any member, once all members run the new program. Afterwards
    /// no older program opens their directories or joins the cluster.
    ///
    /// A new cluster rises by itself, unless one of the nodes that form it is older.
    pub fn finish_upgrade(&self) -> Result<u32, UpgradeError> {
        self.admin().finish_upgrade()
    }

    pub(super) fn admin(&self) -> Admin<S> {
        Admin { node: self.handle(), member: self.member.clone() }
    }
}

impl<S: StateMachine> Admin<S> {
    pub(super) fn standing(&self) -> Standing {
        let status = self.node.status();
        match self.member.as_ref().map_or_else(|| Standing::of(&status.core), |it| it.standing()) {
            standing @ (Standing::Fenced(_) | Standing::Removed) => standing,
            _ if status.is_ending() => Standing::Ended,
            standing => standing,
        }
    }

    pub(super) fn wait_until_voter(&self, timeout: Duration) -> Result<(), Standing> {
        let started_at = Instant::now();
        loop {
            let may_wait = started_at.elapsed() < timeout;
            match self.standing() {
                Standing::Voter => return Ok(()),
                Standing::CatchingUp | Standing::WaitingForThirdNode if may_wait => {
                    thread::sleep(STATUS_POLL_INTERVAL)
                }
                standing => return Err(standing),
            }
        }
    }

    pub(super) fn remove_member(&self, id: NodeId) -> Result<(), RemoveError> {
        if self.node.status().is_ending() {
            return Err(RemoveError::Refused(STOPPED.to_owned()));
        }
        let Some(member) = &self.member else {
            return Err(RemoveError::Refused("start this node with Node::open_member".to_owned()));
        };
        let started_at = Instant::now();
        loop {
            let result = match self.node.status().leader() {
                Some(leader) => member.request_removal(leader, id),
                None => Err(RemoveError::Unknown("there is no leader".to_owned())),
            };
            let has_timed_out = self.node.shared.request_timeout <= started_at.elapsed()
                || self.node.status().is_ending();
            match result {
                // A node that has removed itself no longer finds a leader to confirm the removal.
                Err(_) if id == self.node.id() && self.node.status().core.is_removed => {
                    return Ok(());
                }
                Err(RemoveError::Unknown(_)) if !has_timed_out => {
                    thread::sleep(STATUS_POLL_INTERVAL)
                }
                result => return result,
            }
        }
    }

    pub(super) fn finish_upgrade(&self) -> Result<u32, UpgradeError> {
        if self.node.status().is_ending() {
            return Err(UpgradeError::Refused(STOPPED.to_owned()));
        }
        let started_at = Instant::now();
        loop {
            let result = match (&self.member, self.node.status().leader()) {
                (_, None) => Err(UpgradeError::Unknown("there is no leader".to_owned())),
                (Some(member), Some(leader)) => member.request_upgrade(leader),
                (None, Some(_)) => {
                    finish_on_leader(&self.node, Deadlines::default().change, |_, _| {
                        Err("start this node with Node::open_member".to_owned())
                    })
                }
            };
            match result {
                Err(UpgradeError::Unknown(_))
                    if started_at.elapsed() < self.node.shared.request_timeout
                        && !self.node.status().is_ending() =>
                {
                    thread::sleep(STATUS_POLL_INTERVAL);
                }
                result => return result,
            }
        }
    }
}
