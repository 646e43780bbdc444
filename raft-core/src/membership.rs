//! The members of a cluster: voters, which form quorums, and learners, which only receive the log.
//!
//! A [`Membership`] is in force from the moment an entry that contains it is *appended* (Ongaro's
//! Raft thesis, 4.1). The newest membership in the log applies; if its entry is truncated, the
//! previous membership applies again. While the voters change, `outgoing` holds the old voters and
//! the membership is *joint* (thesis 4.3): every decision needs a majority of the voters and a
//! majority of the outgoing voters.
//!
//! This module is in the lowest layer, because a log entry can contain a membership. It brings no
//! logic of consensus there: the arithmetic of majorities is in `consensus/quorum.rs`.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use crate::types::NodeId;

/// The maximum number of members of a cluster, learners included.
pub const MEMBERS_MAX: usize = 64;

/// The maximum length of a node's name, in bytes.
pub const NAME_BYTES_MAX: usize = 63;

/// The name and the address of a node.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Member {
    /// The name that the operator gave the node (`--id node1`).
    pub name: String,
    /// `host:port` at which the node serves peers and clients.
    pub address: String,
}

/// The role that a learner gets once it has caught up. The goal is stored in the log with the
/// membership, so that a new leader can finish a change that its predecessor began.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum LearnerGoal {
    /// The node stays a learner and serves reads.
    Reader,
    /// The node becomes a voter.
    Voter,
    /// The node replaces the given voter, which has lost its disk.
    Replacement(NodeId),
}

/// Voters, outgoing voters (only during a membership change) and learners, with their names and
/// addresses. Clones share their contents and are cheap.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Membership {
    lists: Arc<MemberLists>,
}

/// The contents of a [`Membership`].
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
struct MemberLists {
    members: BTreeMap<NodeId, Member>,
    voters: BTreeSet<NodeId>,
    outgoing: BTreeSet<NodeId>,
    learners: BTreeMap<NodeId, LearnerGoal>,
}

impl Membership {
    /// A membership of these voters, not joint, without learners.
    pub fn of_voters(voters: impl IntoIterator<Item = (NodeId, Member)>) -> Membership {
        let members: BTreeMap<NodeId, Member> = voters.into_iter().collect();
        let voters = members.keys().copied().collect();
        Membership::from_lists(members, voters, BTreeSet::new(), BTreeMap::new())
    }

    /// A membership with these lists. Returns `None` if one of these rules is broken:
    /// - There is at least one voter.
    /// - The ids in `members` are exactly those of `voters`, `outgoing` and `learners` together.
    /// - No learner is also a voter.
    /// - Each `LearnerGoal::Replacement` names a voter, and no two learners replace the same voter.
    pub fn new(
        members: BTreeMap<NodeId, Member>,
        voters: BTreeSet<NodeId>,
        outgoing: BTreeSet<NodeId>,
        learners: BTreeMap<NodeId, LearnerGoal>,
    ) -> Option<Membership> {
        let membership = Membership::from_lists(members, voters, outgoing, learners);
        membership.is_valid().then_some(membership)
    }

    fn from_lists(
        members: BTreeMap<NodeId, Member>,
        voters: BTreeSet<NodeId>,
        outgoing: BTreeSet<NodeId>,
        learners: BTreeMap<NodeId, LearnerGoal>,
    ) -> Membership {
        Membership { lists: Arc::new(MemberLists { members, voters, outgoing, learners }) }
    }

    /// Whether the rules of [`Membership::new`] hold. Used to check memberships that come from a
    /// peer or a disk.
    pub fn is_valid(&self) -> bool {
        let MemberLists { members, voters, outgoing, learners } = &*self.lists;
        let mut replaced_voters = BTreeSet::new();
        let is_valid_learner = |(id, goal): (&NodeId, &LearnerGoal)| {
            let is_valid_goal = match goal {
                LearnerGoal::Reader | LearnerGoal::Voter => true,
                LearnerGoal::Replacement(old) => {
                    self.is_voter(*old) && replaced_voters.insert(*old)
                }
            };
            is_valid_goal && !self.is_voter(*id)
        };
        !voters.is_empty()
            && members.keys().all(|id| self.is_voter(*id) || learners.contains_key(id))
            && voters.iter().chain(outgoing).chain(learners.keys()).all(|id| self.contains(*id))
            && learners.iter().all(is_valid_learner)
    }

    // The following methods return modified copies. Whether a change is allowed now is decided in
    // `consensus`.

    /// Returns a copy that adds the learner `id`, or updates its name, address and goal. If `goal`
    /// is `Replacement`, any other learner that would replace the same voter is removed.
    pub(crate) fn with_learner(&self, id: NodeId, member: Member, goal: LearnerGoal) -> Membership {
        self.edited_copy(|lists| {
            if let LearnerGoal::Replacement(_) = goal {
                lists.learners.retain(|_, other| *other != goal);
            }
            lists.members.insert(id, member);
            lists.learners.insert(id, goal);
        })
    }

    /// Returns a copy with a new name or address for the member `id`.
    pub(crate) fn with_member(&self, id: NodeId, member: Member) -> Membership {
        self.edited_copy(|lists| {
            lists.members.insert(id, member);
        })
    }

    /// Returns a copy without the learner `id`.
    pub(crate) fn without_learner(&self, id: NodeId) -> Membership {
        self.edited_copy(|lists| {
            lists.learners.remove(&id);
        })
    }

    /// Returns the joint membership for the change from the current voters to `voters`. All of
    /// `voters` must be members already.
    pub(crate) fn joint_with(&self, voters: BTreeSet<NodeId>) -> Membership {
        self.edited_copy(|lists| {
            lists.learners.retain(|id, _| !voters.contains(id));
            lists.outgoing = std::mem::replace(&mut lists.voters, voters);
        })
    }

    /// Returns a copy without the outgoing voters, which ends a joint membership.
    pub(crate) fn without_outgoing(&self) -> Membership {
        self.edited_copy(|lists| lists.outgoing.clear())
    }

    /// Applies `edit` to a copy, then cleans up: drops the members that are in no list any more,
    /// and changes the goal `Replacement` to `Voter` if the voter to replace is gone.
    fn edited_copy(&self, edit: impl FnOnce(&mut MemberLists)) -> Membership {
        let mut lists = MemberLists::clone(&self.lists);
        edit(&mut lists);
        let MemberLists { members, voters, outgoing, learners } = &mut lists;
        for goal in learners.values_mut() {
            if let LearnerGoal::Replacement(old) = goal
                && !voters.contains(old)
                && !outgoing.contains(old)
            {
                *goal = LearnerGoal::Voter;
            }
        }
        members.retain(|id, _| {
            voters.contains(id) || outgoing.contains(id) || learners.contains_key(id)
        });
        let membership = Membership { lists: Arc::new(lists) };
        assert!(membership.is_valid(), "{self} was changed to an invalid {membership}");
        membership
    }

    /// Whether `self` and `other` share one allocation, which implies that they are equal. This is
    /// faster than comparing their contents.
    pub(crate) fn is_clone_of(&self, other: &Membership) -> bool {
        Arc::ptr_eq(&self.lists, &other.lists)
    }

    /// Every member in id order.
    pub fn members(&self) -> impl ExactSizeIterator<Item = (NodeId, &Member)> {
        self.lists.members.iter().map(|(id, member)| (*id, member))
    }

    /// Name and address of one member.
    pub fn member(&self, id: NodeId) -> Option<&Member> {
        self.lists.members.get(&id)
    }

    /// The voters after the change (all voters when no change is under way).
    pub fn voters(&self) -> &BTreeSet<NodeId> {
        &self.lists.voters
    }

    /// The voters before the change; empty when no change is under way.
    pub fn outgoing(&self) -> &BTreeSet<NodeId> {
        &self.lists.outgoing
    }

    /// Members that receive the log but have no vote, each with its goal.
    pub fn learners(&self) -> &BTreeMap<NodeId, LearnerGoal> {
        &self.lists.learners
    }

    /// Whether the node has a vote, as a new or as an outgoing voter.
    pub fn is_voter(&self, id: NodeId) -> bool {
        self.lists.voters.contains(&id) || self.lists.outgoing.contains(&id)
    }

    /// Whether the node is a member in any role.
    pub fn contains(&self, id: NodeId) -> bool {
        self.lists.members.contains_key(&id)
    }

    /// Whether a change of the voters is under way.
    pub fn is_joint(&self) -> bool {
        !self.lists.outgoing.is_empty()
    }

    /// Whether there are no members, as on a node whose log contains no membership yet.
    pub fn is_empty(&self) -> bool {
        self.lists.members.is_empty()
    }
}

/// Prints the fields of `MemberLists` as if they were fields of the membership itself.
impl fmt::Debug for Membership {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let MemberLists { members, voters, outgoing, learners } = &*self.lists;
        f.debug_struct("Membership")
            .field("members", members)
            .field("voters", voters)
            .field("outgoing", outgoing)
            .field("learners", learners)
            .finish()
    }
}

/// Prints, for example, `voters n1 n2 n3 outgoing n1 n2 n4 learners n5`. Empty lists of outgoing
/// voters and learners are omitted. A learner is printed as `n5 -> voter` if it will become a
/// voter, and as `n5 -> n2` if it will replace n2.
impl fmt::Display for Membership {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut write_list = |name: &str, ids: &BTreeSet<NodeId>| -> fmt::Result {
            write!(f, "{name}")?;
            ids.iter().try_for_each(|id| write!(f, " {id}"))
        };
        write_list("voters", &self.lists.voters)?;
        if !self.lists.outgoing.is_empty() {
            write_list(" outgoing", &self.lists.outgoing)?;
        }
        if !self.lists.learners.is_empty() {
            write!(f, " learners")?;
        }
        self.lists.learners.iter().try_for_each(|(id, goal)| match goal {
            LearnerGoal::Reader => write!(f, " {id}"),
            LearnerGoal::Voter => write!(f, " {id} -> voter"),
            LearnerGoal::Replacement(old) => write!(f, " {id} -> {old}"),
        })
    }
}
