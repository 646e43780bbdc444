//! Changes of the membership (chapter 4 of Ongaro's Raft thesis): which ones a leader accepts, how
//! learners become voters, and how a node learns that it is no longer a member.
//!
//! A change that does not affect the voters is a single entry. A change of the voters goes through
//! a joint membership, in which the new voters and the old ("outgoing") voters decide together:
//!
//! ```text
//!   voters A  ->  voters B outgoing A (joint)  ->  voters B
//!                 ^ appended on request, or      ^ appended by any leader once the joint
//!                   when a learner is ready        membership is committed
//! ```
//!
//! The rules:
//! - A leader appends a membership only after an entry of its own term is committed, and the
//!   previous membership is committed too. So a log never contains two uncommitted memberships.
//! - A node is allowed to campaign if it is a voter in its newest membership. Until that membership
//!   is known to be committed, the voters of the previous membership may campaign too, because a
//!   removed voter might be the only node with the entries that the others need. So may a learner
//!   whose newer log blocks an election.
//! - A leader that is no longer a voter leads until its removal is committed. Then it transfers its
//!   leadership.

use std::collections::BTreeSet;
use std::time::Duration;

use super::event::{MembershipChange, MembershipRefusal};
use super::leader::Leader;
use super::progress::Progress;
use super::raft::{CommonState, Raft, Role};
use crate::membership::{LearnerGoal, MEMBERS_MAX, Member, Membership};
use crate::types::{AdminRequestId, Entry, Index, LogPosition, NodeId, Payload, Time};

/// Tracks whether a learner has caught up, by timing rounds of replication (thesis 4.2.1). A round
/// ends when the learner has synced and applied all entries that were committed when the round
/// began. Applying is required so that a new voter is able to lead: a node that is still restoring
/// its state from a snapshot could not serve clients.
#[derive(Debug)]
pub(crate) struct CatchUp {
    round_started_at: Time,
    round_target: Index,
    /// Whether the last round took less than an election timeout.
    was_last_round_short: bool,
}

impl CatchUp {
    pub(crate) fn new(round_target: Index, now: Time) -> CatchUp {
        CatchUp { round_started_at: now, round_target, was_last_round_short: false }
    }

    /// Ends the round if the learner has reached its target, and begins the next one. Returns
    /// whether the learner has caught up: the last round took less than `timeout`, and the current
    /// round began less than `timeout` ago. As a voter, such a learner would hardly delay commits.
    fn update(
        &mut self,
        learner_index: Index,
        committed: Index,
        now: Time,
        timeout: Duration,
    ) -> bool {
        let is_round_short = now < self.round_started_at + timeout;
        if self.round_target <= learner_index {
            *self = CatchUp {
                round_started_at: now,
                round_target: committed,
                was_last_round_short: is_round_short,
            };
        }
        self.was_last_round_short && now < self.round_started_at + timeout
    }
}

impl Progress {
    /// Whether the member has answered within the last three heartbeat intervals.
    pub(super) fn is_responsive(&self, common: &CommonState) -> bool {
        self.has_answered && self.answered_within(common.now, common.config.heartbeat_interval * 3)
    }
}

impl Leader {
    /// Whether the member `id` is this node, or has answered us recently (see `is_responsive`).
    fn can_reach(&self, common: &CommonState, id: NodeId) -> bool {
        let is_responsive = |progress: &Progress| progress.is_responsive(common);
        id == common.config.id || self.progress.get(&id).is_some_and(is_responsive)
    }

    /// Checks that a membership entry of any kind, joint or not, may be appended now.
    fn check_can_append_membership(&self, common: &CommonState) -> Result<(), MembershipRefusal> {
        if !self.has_committed_in_term(&common.log) || self.transfer.is_some() {
            return Err(MembershipRefusal::NotReady);
        }
        if !common.log.is_membership_committed() {
            return Err(MembershipRefusal::InProgress {
                position: common.log.membership_position(),
            });
        }
        Ok(())
    }

    /// The next set of voters: adds the learners that have caught up and are meant to vote, and
    /// removes the voters that those learners replace.
    fn next_voters(&mut self, common: &CommonState) -> BTreeSet<NodeId> {
        let (now, committed) = (common.now, common.log.committed());
        let timeout = common.config.election_timeout_min;
        let membership = common.membership();
        let mut voters = membership.voters().clone();
        for (id, goal) in membership.learners() {
            let Some(progress) = self.progress.get_mut(id) else { continue };
            let learner_index = progress.matched.min(progress.applied);
            if !progress.catch_up.update(learner_index, committed, now, timeout)
                || !progress.is_responsive(common)
            {
                continue;
            }
            match goal {
                LearnerGoal::Reader => continue,
                LearnerGoal::Voter => {}
                LearnerGoal::Replacement(old_voter) => {
                    voters.remove(old_voter);
                }
            }
            voters.insert(*id);
        }
        voters
    }

    /// Checks that a majority of these voters has answered us recently.
    fn check_majority_reachable(
        &self,
        common: &CommonState,
        voters: &BTreeSet<NodeId>,
    ) -> Result<(), MembershipRefusal> {
        let (voter_count, needed) = (voters.len(), voters.len() / 2 + 1);
        let reachable = voters.iter().filter(|id| self.can_reach(common, **id)).count();
        match needed <= reachable {
            true => Ok(()),
            false => Err(MembershipRefusal::NoQuorum { voters: voter_count, needed, reachable }),
        }
    }
}

impl Raft {
    /// Handles a requested change.
    pub(crate) fn change_membership(&mut self, id: AdminRequestId, change: MembershipChange) {
        let result = self.accept_membership_change(&change);
        if let Err(refusal) = &result {
            self.common.note_decision(|_| format!("{change:?} refused: {refusal:?}"));
        }
        self.common.outbox.effects.membership_changes.push((id, result));
    }

    /// Appends the changed membership and returns its position. If nothing changes, returns the
    /// position of the membership in force, so a request is safe to repeat.
    fn accept_membership_change(
        &mut self,
        change: &MembershipChange,
    ) -> Result<LogPosition, MembershipRefusal> {
        let leader_hint = self.leader();
        let Raft { common, role: Role::Leader(leader) } = self else {
            return Err(MembershipRefusal::NotLeader { leader: leader_hint });
        };
        let current = common.membership();
        if let MembershipChange::Add { id, goal, .. } = change {
            if current.outgoing().contains(id) && !current.voters().contains(id) {
                // The node to add is still being removed.
                return Err(MembershipRefusal::InProgress {
                    position: common.log.membership_position(),
                });
            }
            if let LearnerGoal::Replacement(old) = goal
                && leader.can_reach(common, *old)
            {
                return Err(MembershipRefusal::InUse { by: *old });
            }
        }
        let new_membership = match change {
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
            _ => membership_after(current, change)?,
        };
        if new_membership == *current {
            return Ok(common.log.membership_position());
        }
        leader.check_can_append_membership(common)?;
        if current.is_joint() {
            return Err(MembershipRefusal::InProgress {
                position: common.log.membership_position(),
            });
        }
        if new_membership.is_joint() {
            leader.check_majority_reachable(common, new_membership.outgoing())?;
            leader.check_majority_reachable(common, new_membership.voters())?;
        }
        Ok(common.append_membership(new_membership))
    }

    /// Takes the next step of a membership change: leaves a joint membership, promotes learners, or
    /// transfers leadership if this node is no longer a voter. Called when something was committed,
    /// and with every heartbeat.
    pub(crate) fn continue_membership_change(&mut self) {
        let Raft { common, role: Role::Leader(leader) } = self else { return };
        if leader.check_can_append_membership(common).is_err() {
            return;
        }
        let membership = common.membership().clone();
        if membership.is_joint() {
            common.append_membership(membership.without_outgoing());
            return;
        }
        if !membership.voters().contains(&common.config.id) {
            common.note_important_decision(|_| String::from("is no longer a voter -> hands over"));
            // If nobody takes over in time, this node steps down; see `expire_transfer`.
            let _ = self.start_transfer(None, false);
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
        // A single voter therefore promotes learners only when two of them are ready.
        let would_have_two_voters = membership.voters().len() == 1 && voters.len() == 2;
        if !would_have_two_voters && voters != *membership.voters() {
            common.append_membership(membership.joint_with(voters));
        }
    }

    /// Handles a removal report, in which node `from` tells us that we are not a member as of the
    /// committed position `at`.
    pub(crate) fn handle_removal_report(&mut self, from: NodeId, at: LogPosition) {
        let knew_of_removal = self.common.is_removed();
        self.common.reported_removal_position = self.common.reported_removal_position.max(Some(at));
        if !knew_of_removal && self.common.is_removed() {
            let term = self.common.hard_state.term;
            self.common.note_important_decision(|_| {
                format!("is no longer a member as of {at}, says {from}")
            });
            if !matches!(self.role, Role::Follower(_)) {
                self.become_follower(term, None, "it is not a member");
            }
        }
    }
}

impl CommonState {
    /// Appends a membership. It is in force from now on.
    fn append_membership(&mut self, membership: Membership) -> LogPosition {
        let position = LogPosition::new(self.last_position().index.next(), self.hard_state.term);
        self.note_important_decision(|_| {
            format!("changes the membership: {position} {membership}")
        });
        self.log.append(Entry { position, payload: Payload::Membership(membership) });
        position
    }

    /// Whether this node may start an election.
    pub(crate) fn may_campaign(&self) -> bool {
        if self.stands_aside {
            return false;
        }
        let (log, me) = (&self.log, self.config.id);
        let was_voter = || !log.is_membership_committed() && log.previous_membership().is_voter(me);
        let is_blocking = self.blocking_position == Some(log.last());
        (is_blocking || log.membership().is_voter(me) || was_voter()) && !self.is_removed()
    }

    /// Whether this node knows, from its own log or from another node, that it is no longer a
    /// member.
    ///
    /// The log proves a removal if the newest membership is committed and lacks this node, and the
    /// previous membership contained this node. The last condition protects a new node, whose log
    /// might end before the entry that adds the node. A report from another node
    /// (`reported_removal_position`) counts unless this node has a membership that is newer than
    /// the report.
    pub(crate) fn is_removed(&self) -> bool {
        let (log, me) = (&self.log, self.config.id);
        let is_removed_by_log = log.has_membership_entry()
            && !log.membership().contains(me)
            && log.previous_membership().contains(me)
            && log.is_membership_committed();
        is_removed_by_log
            || self.reported_removal_position.is_some_and(|at| log.membership_position() <= at)
    }

    /// The position to send to node `id` to tell it that it was removed. `None` unless the newest
    /// membership is committed and lacks `id`.
    ///
    /// The result is the last committed position, because the position of the membership entry
    /// could be too old. The receiver ignores a report that is older than its own membership. If it
    /// got that membership from a snapshot at index 20, it would ignore a report of index 15.
    pub(crate) fn removal_position(&self, id: NodeId) -> Option<LogPosition> {
        let membership = self.membership();
        let is_removed = self.log.is_membership_committed()
            && !membership.is_empty()
            && !membership.contains(id);
        is_removed.then(|| self.log.committed_position())
    }
}

/// The membership after a change; joint if the voters change.
fn membership_after(
    current: &Membership,
    change: &MembershipChange,
) -> Result<Membership, MembershipRefusal> {
    let find_member = |id: NodeId| current.member(id).ok_or(MembershipRefusal::NoSuchMember { id });
    match change {
        MembershipChange::Add { id, member, goal } => {
            let replaced_id = match goal {
                LearnerGoal::Replacement(old) => Some(*old),
                LearnerGoal::Reader | LearnerGoal::Voter => None,
            };
            let conflicts_with =
                |other: &Member| other.name == member.name || other.address == member.address;
            check_no_conflict(current, *id, replaced_id, conflicts_with)?;
            if current.voters().contains(id) {
                return Ok(current.with_member(*id, member.clone()));
            }
            let new_membership = match replaced_id {
                // A learner is replaced at once: no quorum depends on it.
                Some(old) if current.learners().contains_key(&old) => current
                    .without_learner(old)
                    .with_learner(*id, member.clone(), current.learners()[&old]),
                Some(old) if !current.voters().contains(&old) => {
                    return Err(MembershipRefusal::NoSuchMember { id: old });
                }
                _ => current.with_learner(*id, member.clone(), *goal),
            };
            match new_membership.members().count() {
                ..=MEMBERS_MAX => Ok(new_membership),
                _ => Err(MembershipRefusal::TooMany { members_max: MEMBERS_MAX }),
            }
        }
        MembershipChange::Promote(id) => match current.learners().get(id) {
            Some(LearnerGoal::Reader) => {
                Ok(current.with_learner(*id, find_member(*id)?.clone(), LearnerGoal::Voter))
            }
            _ => find_member(*id).map(|_| current.clone()),
        },
        MembershipChange::Update { id, member: updated_member } => {
            // The new address may belong to another member: if A and B swap addresses, A announces
            // its new address while B is still listed with that address. The name is checked only
            // if it changes, because a voter and the learner that replaces it may share a name.
            let has_new_name = find_member(*id)?.name != updated_member.name;
            check_no_conflict(current, *id, None, |other| {
                has_new_name && other.name == updated_member.name
            })?;
            Ok(current.with_member(*id, updated_member.clone()))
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

/// Checks that `conflicts_with` is false for every member. These members are not checked, because
/// they may have the same name and address as `id`:
///
/// - `id` itself,
/// - the member that `id` replaces,
/// - an earlier replacement for that member.
fn check_no_conflict(
    current: &Membership,
    id: NodeId,
    replaced_id: Option<NodeId>,
    conflicts_with: impl Fn(&Member) -> bool,
) -> Result<(), MembershipRefusal> {
    let may_share_name_or_address = |other: NodeId| {
        other == id || replaced_id == Some(other) || {
            let goal = replaced_id.map(LearnerGoal::Replacement);
            // An earlier replacement for the same voter is no conflict: this change removes it.
            goal.is_some() && current.learners().get(&other) == goal.as_ref()
        }
    };
    let conflict = current
        .members()
        .find(|(other, member)| !may_share_name_or_address(*other) && conflicts_with(member));
    conflict.map_or(Ok(()), |(by, _)| Err(MembershipRefusal::InUse { by }))
}
