//! Calls about the cluster as a whole: readiness, standing, removal, upgrade.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::thread;
use std::time::{Duration, Instant};

use super::errors::{RemoveError, STOPPED, UpgradeError};
use super::handle::Handle;
use super::lock;
use super::member::{RunningMember, STATUS_POLL_INTERVAL};
use super::upgrade::finish_on_leader;
use crate::cluster::{Rivalry, Standing};
use crate::deadlines::Deadlines;
use crate::state_machine::StateMachine;
use crate::types::NodeId;

impl<S: StateMachine> Handle<S> {
    /// Whether clients should be sent to this node: it is a member, knows a leader, has replayed its log,
    /// and is not stopping.
    pub fn is_ready(&self) -> bool {
        let (status, lag) = (self.status(), *lock(&self.shared.lag));
        let is_current = lag.current_at.is_some()
            && !lag.is_stalled_for(self.shared.request_timeout, self.now());
        let is_leaving = self.shared.is_stop_announced.load(Ordering::Relaxed)
            || matches!(self.standing(), Standing::Fenced(_) | Standing::Removed | Standing::Ended);
        is_current && status.leader().is_some() && !status.is_restoring && !is_leaving
    }

    /// Whether a listed peer belongs to another cluster, and what to do about it. The node goes on serving, and logs a
    /// warning. It asks the peers that are no members at least every few seconds.
    pub fn rivalry(&self) -> Option<Rivalry> {
        self.member()?.rivalry()
    }

    /// What this node is to its cluster: for example, whether it votes yet.
    pub fn standing(&self) -> Standing {
        let status = self.status();
        match self.member().map_or_else(|| Standing::of(&status.core), |it| it.standing()) {
            standing @ (Standing::Fenced(_) | Standing::Removed) => standing,
            _ if status.is_ending() => Standing::Ended,
            standing => standing,
        }
    }

    /// Waits until this node votes, so that the cluster can spare another node. The error is the
    /// standing after `timeout`, or when the node has ended or cannot become a voter by itself.
    pub fn wait_until_voter(&self, timeout: Duration) -> Result<(), Standing> {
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

    /// Removes a member from the cluster, and waits until that is committed. Works on every node
    /// that was started by [`open_member`](super::Node::open_member). The removed node can then be
    /// stopped, and its directory deleted. `status().core.membership.members()` lists the ids and
    /// addresses. The call also succeeds if `id` is not a member, so it can be repeated.
    ///
    /// To add a member, start it with [`MemberOptions::join`](super::MemberOptions::join).
    pub fn remove_member(&self, id: NodeId) -> Result<(), RemoveError> {
        if self.status().is_ending() {
            return Err(RemoveError::Refused(STOPPED.to_owned()));
        }
        let Some(member) = self.member() else {
            return Err(RemoveError::Refused("start this node with Node::open_member".to_owned()));
        };
        let started_at = Instant::now();
        loop {
            let result = match self.status().leader() {
                Some(leader) => member.request_removal(leader, id),
                None => Err(RemoveError::Unknown("there is no leader".to_owned())),
            };
            let has_timed_out =
                self.shared.request_timeout <= started_at.elapsed() || self.status().is_ending();
            match result {
                // A node that has removed itself no longer finds a leader to confirm the removal.
                Err(_) if id == self.id() && self.status().core.is_removed => {
                    return Ok(());
                }
                Err(RemoveError::Unknown(_)) if !has_timed_out => {
                    thread::sleep(STATUS_POLL_INTERVAL)
                }
                result => return result,
            }
        }
    }

    /// Raises the cluster to the highest [level](crate::level) that its programs support, and
    /// returns that level. Call it on any member, once all members run the new program. Afterwards
    /// no older program opens their directories or joins the cluster.
    ///
    /// A new cluster rises by itself, unless one of the nodes that form it is older.
    pub fn finish_upgrade(&self) -> Result<u32, UpgradeError> {
        if self.status().is_ending() {
            return Err(UpgradeError::Refused(STOPPED.to_owned()));
        }
        let started_at = Instant::now();
        loop {
            let result = match (self.member(), self.status().leader()) {
                (_, None) => Err(UpgradeError::Unknown("there is no leader".to_owned())),
                (Some(member), Some(leader)) => member.request_upgrade(leader),
                (None, Some(_)) => finish_on_leader(self, Deadlines::default().change, |_, _| {
                    Err("start this node with Node::open_member".to_owned())
                }),
            };
            match result {
                Err(UpgradeError::Unknown(_))
                    if started_at.elapsed() < self.shared.request_timeout
                        && !self.status().is_ending() =>
                {
                    thread::sleep(STATUS_POLL_INTERVAL);
                }
                result => return result,
            }
        }
    }

    fn member(&self) -> Option<Arc<dyn RunningMember>> {
        self.shared.member.get()?.upgrade()
    }
}
