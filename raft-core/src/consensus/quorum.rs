//! Majorities, for plain and joint memberships. Pure functions, tested against brute force.
//!
//! A joint membership decides only with a majority of *both* its sets of voters (thesis 4.3).

use std::collections::BTreeSet;

use crate::membership::Membership;
use crate::types::NodeId;

/// [`reached`] needs no allocation for up to this many voters.
const FEW_VOTERS_MAX: usize = 9;

/// The state of an election.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum VoteResult {
    /// A quorum has voted yes.
    Won,
    /// There can be no quorum any more.
    Lost,
    /// It depends on voters that have not answered yet.
    Pending,
}

/// The largest value that a quorum has reached, where `value(node)` is the value of each node. For
/// example, match indexes yield the commit index, answered heartbeat rounds yield the confirmed
/// round, and contact times yield the last contact with a quorum. `None` when there are no voters.
pub fn reached<T: Ord + Copy>(membership: &Membership, value: impl Fn(NodeId) -> T) -> Option<T> {
    let reached_by_majority = |voters: &BTreeSet<NodeId>| -> Option<T> {
        let mut of_voters = voters.iter().map(|id| value(*id));
        let (mut few, mut many);
        let values: &mut [T] = if voters.len() <= FEW_VOTERS_MAX {
            few = [of_voters.next()?; FEW_VOTERS_MAX];
            few[1..].iter_mut().zip(of_voters).for_each(|(slot, value)| *slot = value);
            &mut few[..voters.len()]
        } else {
            many = Vec::from_iter(of_voters);
            &mut many
        };
        values.sort_unstable();
        // Of n sorted values, the last n/2 + 1 are the smallest majority. The lowest of them is at
        // index (n - 1) / 2.
        values.len().checked_sub(1).map(|top| values[top / 2])
    };
    let incoming = reached_by_majority(membership.voters())?;
    Some(
        reached_by_majority(membership.outgoing())
            .map_or(incoming, |outgoing| outgoing.min(incoming)),
    )
}

/// The state of an election in which each voter's answer is `vote(node)` (`None`: no answer yet).
pub fn vote_result(membership: &Membership, vote: impl Fn(NodeId) -> Option<bool>) -> VoteResult {
    let result_of = |voters: &BTreeSet<NodeId>| -> VoteResult {
        let needed = voters.len() / 2 + 1;
        let count = |wanted: Option<bool>| voters.iter().filter(|id| vote(**id) == wanted).count();
        let (yes, undecided) = (count(Some(true)), count(None));
        if needed <= yes {
            VoteResult::Won
        } else if needed <= yes + undecided {
            VoteResult::Pending
        } else {
            VoteResult::Lost
        }
    };
    if membership.voters().is_empty() {
        return VoteResult::Lost;
    }
    let incoming = result_of(membership.voters());
    if !membership.is_joint() {
        return incoming;
    }
    match (incoming, result_of(membership.outgoing())) {
        (VoteResult::Won, VoteResult::Won) => VoteResult::Won,
        (VoteResult::Lost, _) | (_, VoteResult::Lost) => VoteResult::Lost,
        _ => VoteResult::Pending,
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;
    use crate::membership::Member;

    const NODES: u64 = 5;

    fn membership(voters: u64, outgoing: u64) -> Option<Membership> {
        let set = |bits: u64| -> BTreeSet<NodeId> {
            (0..NODES).filter(|bit| bits >> bit & 1 == 1).map(NodeId).collect()
        };
        let member = Member { name: String::new(), address: String::new() };
        let members: BTreeMap<NodeId, Member> =
            set(voters | outgoing).into_iter().map(|id| (id, member.clone())).collect();
        Membership::new(members, set(voters), set(outgoing), BTreeMap::new())
    }

    /// Whether a set of nodes may decide, by the definition: more than half of each set of voters.
    fn decides(membership: &Membership, nodes: u64) -> bool {
        [membership.voters(), membership.outgoing()].into_iter().all(|voters| {
            let present = voters.iter().filter(|id| nodes >> id.0 & 1 == 1).count();
            voters.is_empty() || 2 * present > voters.len()
        })
    }

    fn all_memberships() -> impl Iterator<Item = Membership> {
        (1..1 << NODES).flat_map(|voters| {
            (0..1 << NODES).filter_map(move |outgoing| membership(voters, outgoing))
        })
    }

    /// Pitfall 29 in `docs/raft.md`: the commit index equals the result of a brute-force search
    /// over all quorums, joint ones included.
    #[test]
    fn pitfall_29_reached_equals_brute_force() {
        for membership in all_memberships() {
            for seed in 0..12u64 {
                let value = |id: NodeId| (seed.wrapping_mul(0x9e37_79b9) >> (3 * id.0)) & 7;
                let expected = (0..8)
                    .filter(|wanted| {
                        let nodes = (0..NODES)
                            .filter(|id| value(NodeId(*id)) >= *wanted)
                            .fold(0, |nodes, id| nodes | 1 << id);
                        decides(&membership, nodes)
                    })
                    .max();
                assert_eq!(reached(&membership, value), expected, "{membership}, seed {seed}");
            }
        }
    }

    #[test]
    fn vote_result_equals_brute_force() {
        for membership in all_memberships() {
            for answers in 0..3u64.pow(NODES as u32) {
                let vote = |id: NodeId| match answers / 3u64.pow(id.0 as u32) % 3 {
                    0 => Some(false),
                    1 => Some(true),
                    _ => None,
                };
                let nodes = |wanted: fn(Option<bool>) -> bool| {
                    (0..NODES)
                        .filter(|id| wanted(vote(NodeId(*id))))
                        .fold(0, |nodes, id| nodes | 1 << id)
                };
                let yes = nodes(|answer| answer == Some(true));
                let possible = nodes(|answer| answer != Some(false));
                let expected = match (decides(&membership, yes), decides(&membership, possible)) {
                    (true, _) => VoteResult::Won,
                    (false, true) => VoteResult::Pending,
                    (false, false) => VoteResult::Lost,
                };
                assert_eq!(
                    vote_result(&membership, vote),
                    expected,
                    "{membership}, answers {answers}"
                );
            }
        }
    }

    #[test]
    fn reached_is_the_median_for_any_number_of_voters() {
        for count in 1..=2 * FEW_VOTERS_MAX as u64 {
            let member = Member { name: String::new(), address: String::new() };
            let voters = Membership::of_voters((1..=count).map(|id| (NodeId(id), member.clone())));
            assert_eq!(reached(&voters, |id| count + 1 - id.0), Some(count.div_ceil(2)));
        }
    }

    #[test]
    fn nobody_decides_without_voters() {
        let nobody = Membership::default();
        assert_eq!(reached(&nobody, |_| 1), None);
        assert_eq!(vote_result(&nobody, |_| Some(true)), VoteResult::Lost);
    }
}
