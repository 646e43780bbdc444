//! Changes of the membership (thesis 4): which ones a leader accepts, how learners become voters,
//! and how a node learns that it is no longer a member.
//!
//! A change that does not affect the voters is a single entry. Any other change goes through a
//! joint membership, in which the new and the old voters decide together:
//!
//! ```text
//!   voters A  ->  voters B outgoing A (joint)  ->  voters B
//!                 ^ appended on request, or      ^ appended by any leader that finds the joint
//!                   when a learner is ready        membership committed
//! ```
//!
//! The rules:
//! - A leader appends a membership only after an entry of its own term is committed, and the
//!   previous membership is committed too. So a log never contains two uncommitted memberships.
//! - A node is allowed to campaign if it is a voter in its newest membership. Until that membership
//!   is known to be committed, so are the voters of the previous membership, because a removed
//!   voter might be the only node with the entries that the others need.
//! - A leader that is no longer a voter leads until its removal is committed. Then it transfers
//!   leadership.

use std::collections::BTreeSet;
use std::time::Duration;

use super::event::{MembershipChange, MembershipRefusal};
use super::leader::Leader;
use super::progress::Progress;
use super::raft::{Common, Raft, Role};
use crate::membership::{LearnerGoal, MEMBERS_MAX, Member, Membership};
use crate::types::{AdminRequestId, Entry, Index, LogPosition, NodeId, Payload, Time};

/// Tracks whether a learner has caught up, by timing rounds of replication (thesis 4.2.1). A round
/// ends when the learner has synced and applied all entries that were committed when the round
/// began. Applying is required so that a new voter is able to lead: a node that is still restoring
/// its state from a snapshot could not serve clients.
#[derive(Debug)]
pub(crate) struct CatchUp {
    began: Time,
    target: Index,
    /// Whether the last round took less than an election timeout.
    last_was_short: bool,
}

impl CatchUp {
    pub(crate) fn new(target: Index, now: Time) -> CatchUp {
        CatchUp { began: now, target, last_was_short: false }
    }

    /// Ends the round if the learner has reached its target, and begins the next one. Returns
    /// whether the learner has caught up, so that it would not noticeably delay commits as a voter.
    fn update(&mut self, reached: Index, committed: Index, now: Time, timeout: Duration) -> bool {
        let is_short = now < self.began + timeout;
        if self.target <= reached {
            *self = CatchUp { began: now, target: committed, last_was_short: is_short };
        }
        self.last_was_short && now < self.began + timeout
    }
}

impl Progress {
    /// Whether the member has answered within the last three heartbeat intervals.
    pub(super) fn is_responsive(&self, common: &Common) -> bool {
        self.has_answered && self.answered_within(common.now, common.config.heartbeat * 3)
    }
}

impl Leader {
    /// Whether the member `id` is this node, or has answered us recently (see `is_responsive`).
    fn can_reach(&self, common: &Common, id: NodeId) -> bool {
        let is_responsive = |progress: &Progress| progress.is_responsive(common);
        id == common.config.id || self.progress.get(&id).is_some_and(is_responsive)
    }

    /// Whether a membership may be appended now, joint or not.
    fn may_append_membership(&self, common: &Common) -> Result<(), MembershipRefusal> {
        if !self.ready(&common.log) || self.transfer.is_some() {
            return Err(MembershipRefusal::NotReady);
        }
        if !common.log.is_membership_committed() {
            return Err(MembershipRefusal::InProgress { since: common.log.membership_position() });
        }
        Ok(())
    }

    /// The next set of voters: adds the learners that have caught up and are meant to vote, and
    /// removes the voters that those learners replace.
    fn next_voters(&mut self, common: &Common) -> BTreeSet<NodeId> {
        let (now, committed) = (common.now, common.log.committed());
        let timeout = common.config.election_timeout_min;
        let membership = common.membership();
        let mut voters = membership.voters().clone();
        for (id, goal) in membership.learners() {
            let Some(progress) = self.progress.get_mut(id) else { continue };
            let reached = progress.matched.min(progress.applied);
            if !progress.catch_up.update(reached, committed, now, timeout)
                || !progress.is_responsive(common)
            {
                continue;
            }
            match goal {
                LearnerGoal::Reader => continue,
                LearnerGoal::Voter => {}
                LearnerGoal::Replacement(old) => {
                    voters.remove(old);
                }
            }
            voters.insert(*id);
        }
        voters
    }

    /// Whether a majority of these voters has answered us recently.
    fn check_quorum(
        &self,
        common: &Common,
        voters: &BTreeSet<NodeId>,
    ) -> Result<(), MembershipRefusal> {
        let (voters_count, needed) = (voters.len(), voters.len() / 2 + 1);
        let reached = voters.iter().filter(|id| self.can_reach(common, **id)).count();
        match needed <= reached {
            true => Ok(()),
            false => Err(MembershipRefusal::NoQuorum { voters: voters_count, needed, reached }),
        }
    }
}

impl Raft {
    /// Handles a requested change.
    pub(crate) fn change_membership(&mut self, id: AdminRequestId, change: MembershipChange) {
        let result = self.accept_membership_change(&change);
        if let Err(refusal) = &result {
            self.common.note(|_| format!("{change:?} refused: {refusal:?}"));
        }
        self.common.out.effects.membership_changes.push((id, result));
    }

    /// Appends the changed membership and returns its position. If nothing changes, returns the
    /// position of the membership in force, so a request is safe to repeat.
    fn accept_membership_change(
        &mut self,
        change: &MembershipChange,
    ) -> Result<LogPosition, MembershipRefusal> {
        let hint = self.leader();
        let Raft { common, role: Role::Leader(leader) } = self else {
            return Err(MembershipRefusal::NotLeader { leader: hint });
        };
        let current = common.membership();
        if let MembershipChange::Add { id, goal, .. } = change {
            if current.outgoing().contains(id) && !current.voters().contains(id) {
                // The node to add is still being removed.
                return Err(MembershipRefusal::InProgress {
                    since: common.log.membership_position(),
                });
            }
            if let LearnerGoal::Replacement(old) = goal
                && leader.can_reach(common, *old)
            {
                return Err(MembershipRefusal::InUse { by: *old });
            }
        }
        let changed = match change {
            // When the last voter is removed, the learners that have caught up take its place, so
            // that a single-node cluster can move to another machine.
            MembershipChange::Remove(id) if current.voters().iter().eq([id]) => {
                let mut voters = leader.next_voters(common);
                voters.remove(id);
                if voters.is_empty() {
                    return Err(MembershipRefusal::LastVoter);
                }
                current.joint_with(voters)
            }
            _ => changed_membership(current, change)?,
        };
        if changed == *current {
            return Ok(common.log.membership_position());
        }
        leader.may_append_membership(common)?;
        if current.is_joint() {
            return Err(MembershipRefusal::InProgress { since: common.log.membership_position() });
        }
        if changed.is_joint() {
            leader.check_quorum(common, changed.outgoing())?;
            leader.check_quorum(common, changed.voters())?;
        }
        Ok(common.append_membership(changed))
    }

    /// Takes the next step of a membership change: leaves a joint membership, promotes learners, or
    /// transfers leadership if this node is no longer a voter. Called when something was committed,
    /// and with every heartbeat.
    pub(crate) fn continue_membership_change(&mut self) {
        let Raft { common, role: Role::Leader(leader) } = self else { return };
        if leader.may_append_membership(common).is_err() {
            return;
        }
        let membership = common.membership().clone();
        if membership.is_joint() {
            common.append_membership(membership.without_outgoing());
            return;
        }
        if !membership.voters().contains(&common.config.id) {
            common.note_important(|_| String::from("is no longer a voter -> hands over"));
            // If nobody takes over in time, this node steps down; see `expire_transfer`.
            let _ = self.transfer(None, false);
            return;
        }
        if membership.learners().is_empty() {
            return;
        }
        // Cancel a replacement if the old voter is reachable again: the voter stays, and the
        // learner that was to replace it is removed.
        let unneeded_learner = membership.learners().iter().find_map(|(id, goal)| match goal {
            LearnerGoal::Replacement(old) if leader.can_reach(common, *old) => Some(*id),
            _ => None,
        });
        if let Some(id) = unneeded_learner {
            common.append_membership(membership.without_learner(id));
            return;
        }
        let voters = leader.next_voters(common);
        // A cluster of two stops when either node fails, so it is less reliable than a single node.
        // A single voter therefore waits for two learners.
        let would_be_two = membership.voters().len() == 1 && voters.len() == 2;
        if !would_be_two && voters != *membership.voters() {
            common.append_membership(membership.joint_with(voters));
        }
    }

    /// Handles a report from node `from`: as of the committed position `at`, this node is not a
    /// member.
    pub(crate) fn learn_removal(&mut self, from: NodeId, at: LogPosition) {
        let was_known = self.common.is_removed();
        self.common.removed_at = self.common.removed_at.max(Some(at));
        if !was_known && self.common.is_removed() {
            let term = self.common.hard_state.term;
            self.common
                .note_important(|_| format!("is no longer a member as of {at}, says {from}"));
            if !matches!(self.role, Role::Follower(_)) {
                self.become_follower(term, None, "it is not a member");
            }
        }
    }
}

impl Common {
    /// Appends a membership. It is in force from now on.
    fn append_membership(&mut self, membership: Membership) -> LogPosition {
        let position = LogPosition::new(self.last().index.next(), self.hard_state.term);
        self.note_important(|_| format!("changes the membership: {position} {membership}"));
        self.log.append(Entry { position, payload: Payload::Membership(membership) });
        position
    }

    /// Whether this node may start an election.
    pub(crate) fn may_campaign(&self) -> bool {
        let (log, me) = (&self.log, self.config.id);
        let was_voter = || !log.is_membership_committed() && log.previous_membership().is_voter(me);
        (log.membership().is_voter(me) || was_voter()) && !self.is_removed()
    }

    /// Whether this node knows that it is no longer a member: from its own log, or from another
    /// node. Being absent from the membership in its log is not enough: the log of a new node might
    /// end before the entry that adds it.
    pub(crate) fn is_removed(&self) -> bool {
        let (log, me) = (&self.log, self.config.id);
        let by_log = log.has_membership_entry()
            && !log.membership().contains(me)
            && log.previous_membership().contains(me)
            && log.is_membership_committed();
        by_log || self.removed_at.is_some_and(|at| log.membership_position() <= at)
    }

    /// Returns the last committed position if `id` is not a member at that position. The result
    /// tells node `id` that it was removed. The position of the membership entry would not do: node
    /// `id` might have a newer snapshot, and would then ignore the report as outdated (see
    /// [`Common::is_removed`]).
    pub(crate) fn removal_position(&self, id: NodeId) -> Option<LogPosition> {
        let membership = self.membership();
        let is_removed = self.log.is_membership_committed()
            && !membership.is_empty()
            && !membership.contains(id);
        is_removed.then(|| self.log.committed_position())
    }
}

/// The membership after a change; joint if the voters change.
fn changed_membership(
    current: &Membership,
    change: &MembershipChange,
) -> Result<Membership, MembershipRefusal> {
    let member = |id: NodeId| current.member(id).ok_or(MembershipRefusal::NoSuchMember { id });
    match change {
        MembershipChange::Add { id, member, goal } => {
            let replaced = match goal {
                LearnerGoal::Replacement(old) => Some(*old),
                LearnerGoal::Reader | LearnerGoal::Voter => None,
            };
            let is_same =
                |other: &Member| other.name == member.name || other.address == member.address;
            check_no_conflict(current, *id, replaced, is_same)?;
            if current.voters().contains(id) {
                return Ok(current.with_member(*id, member.clone()));
            }
            let changed = match replaced {
                // A learner is replaced at once: no quorum depends on it.
                Some(old) if current.learners().contains_key(&old) => current
                    .without_learner(old)
                    .with_learner(*id, member.clone(), current.learners()[&old]),
                Some(old) if !current.voters().contains(&old) => {
                    return Err(MembershipRefusal::NoSuchMember { id: old });
                }
                _ => current.with_learner(*id, member.clone(), *goal),
            };
            match changed.members().count() {
                ..=MEMBERS_MAX => Ok(changed),
                _ => Err(MembershipRefusal::TooMany { members_max: MEMBERS_MAX }),
            }
        }
        MembershipChange::Promote(id) => match current.learners().get(id) {
            Some(LearnerGoal::Reader) => {
                Ok(current.with_learner(*id, member(*id)?.clone(), LearnerGoal::Voter))
            }
            _ => member(*id).map(|_| current.clone()),
        },
        MembershipChange::Update { id, member: new } => {
            // Do not check the address: if two nodes have swapped addresses, one of them announces
            // its new address while the other is still listed there. Check the name only if it
            // changes, because a voter and its replacement share a name.
            let has_new_name = member(*id)?.name != new.name;
            check_no_conflict(current, *id, None, |other| has_new_name && other.name == new.name)?;
            Ok(current.with_member(*id, new.clone()))
        }
        MembershipChange::Remove(id) => {
            if current.learners().contains_key(id) {
                return Ok(current.without_learner(*id));
            }
            let mut voters = current.voters().clone();
            if !voters.remove(id) {
                // The node is not a member, or is being removed already.
                return Ok(current.clone());
            }
            assert!(!voters.is_empty(), "the removal of the last voter is handled by the leader");
            Ok(current.joint_with(voters))
        }
    }
}

/// Checks that no other member has the same name or address, except a voter and its replacement.
fn check_no_conflict(
    current: &Membership,
    id: NodeId,
    replaced: Option<NodeId>,
    is_same: impl Fn(&Member) -> bool,
) -> Result<(), MembershipRefusal> {
    let may_share = |other: NodeId| {
        other == id || replaced == Some(other) || {
            let goal = replaced.map(LearnerGoal::Replacement);
            // An earlier replacement for the same voter is no conflict: this change removes it.
            goal.is_some() && current.learners().get(&other) == goal.as_ref()
        }
    };
    let conflict = current.members().find(|(other, theirs)| !may_share(*other) && is_same(theirs));
    conflict.map_or(Ok(()), |(by, _)| Err(MembershipRefusal::InUse { by }))
}
