//! Whether what a peer knows shows a disk to be an old copy. The rules look only at what is on the
//! disks, so a restart changes nothing.

use std::cmp::Ordering;

use super::Acknowledged;
use crate::membership::Membership;
use crate::types::{Index, LogPosition, NodeId, Term};

/// A node whose log has no other voter. It commits alone, so its old copy can overtake any index and
/// term. But it cannot make up the entries that added the other voters.
pub(crate) struct SoleVoter {
    pub id: NodeId,
    /// The log has had no other voter from this position on, at the latest.
    pub since: LogPosition,
    /// What its own table says about it.
    pub acknowledged: (Index, Term),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Verdict {
    Consistent,
    /// The peer is damaged. Or it knows more about this node than the node itself, but may have missed
    /// its own removal.
    Doubtful,
    /// The node has acknowledged voters that its log lacks.
    Outgrown,
}

/// What a log lacks of a committed entry that its node has acknowledged in a term (0 if unknown). The
/// log has `term_there` at that index, unless it is compacted.
pub(crate) fn lost_entries(
    (index, term): (Index, Term),
    (last, own_term): (Index, Term),
    term_there: Option<Term>,
) -> Option<String> {
    if last < index {
        return Some(format!("entry {index}, but its log ends at {last}"));
    }
    if own_term < term {
        return Some(format!("entries in term {term}, but it is in term {own_term}"));
    }
    let later = term_there.filter(|there| Term(0) < term && term < *there)?;
    Some(format!("entry {index} in term {term}, but its entry is of term {later}"))
}

impl SoleVoter {
    /// Judges by a peer's table, and the end and the voters of its log. A rival leads a term that only
    /// this node could lead.
    pub fn judge(
        &self,
        table: &Acknowledged,
        log: Option<&(LogPosition, Vec<NodeId>)>,
        is_rival: bool,
    ) -> Verdict {
        let Some((last, voters)) = log else { return Verdict::Doubtful };
        // A crash may take the joint entry from the leader's disk, but then no further change follows.
        if voters.is_empty() || voter_sets(voters).any(|set| set == [self.id]) {
            return Verdict::Consistent;
        }
        let is_newer = is_rival || self.since <= *last;
        match table.of(self.id).cmp(&self.acknowledged) {
            Ordering::Greater if is_newer => Verdict::Outgrown,
            Ordering::Greater => Verdict::Doubtful,
            // The table is up to a second late.
            Ordering::Equal if is_newer && voters.contains(&self.id) => Verdict::Outgrown,
            // The peer may be an old copy itself, such as of the voter from which this one took over.
            Ordering::Equal | Ordering::Less => Verdict::Consistent,
        }
    }
}

/// The voters as a notice lists them: the new and the outgoing ones, each sorted, and in such an order
/// that the ids do not rise where the two meet.
pub(crate) fn voter_list(membership: &Membership) -> Vec<NodeId> {
    let mut sets = [membership.voters(), membership.outgoing()];
    if sets[0].last() < sets[1].first() {
        sets.reverse();
    }
    sets.into_iter().flatten().copied().collect()
}

/// The reverse of [`voter_list`].
pub(crate) fn voter_sets(voters: &[NodeId]) -> impl Iterator<Item = &[NodeId]> {
    voters.chunk_by(|one, next| one < next)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::membership::Member;

    /// Node 3 is alone since 10@2, and remembers entry 8. The peer's log ends at `last`.
    fn verdict(known: u64, last: u64, voters: &[u64], outgoing: &[u64]) -> Verdict {
        let (at, id) = (|index| LogPosition::new(Index(index), Term(2)), NodeId(3));
        let member =
            |id: &u64| (NodeId(*id), Member { name: format!("n{id}"), address: format!("n:{id}") });
        let members = voters.iter().chain(outgoing).map(member).collect();
        let [voters, outgoing] =
            [voters, outgoing].map(|it| it.iter().copied().map(NodeId).collect());
        let membership = Membership::new(members, voters, outgoing, Default::default()).unwrap();
        let mut table = Acknowledged::default();
        table.raise(id, (Index(known), Term(2)));
        let node = SoleVoter { id, since: at(10), acknowledged: (Index(8), Term(2)) };
        node.judge(&table, Some(&(at(last), voter_list(&membership))), false)
    }

    #[test]
    fn only_a_finished_change_counts_against_a_sole_voter() {
        assert_eq!(verdict(9, 12, &[1, 2, 3], &[]), Verdict::Outgrown);
        assert_eq!(verdict(9, 12, &[1, 2], &[]), Verdict::Outgrown);
        for voters in [&[1, 2, 3][..], &[1, 2], &[4, 5]] {
            assert_eq!(verdict(9, 11, voters, &[3]), Verdict::Consistent);
        }
    }

    #[test]
    fn a_removed_node_or_an_old_copy_is_no_witness() {
        assert_eq!(verdict(8, 7, &[1, 2, 3], &[]), Verdict::Consistent);
        assert_eq!(verdict(9, 7, &[1, 2, 3], &[]), Verdict::Doubtful);
        assert_eq!(verdict(8, 99, &[1], &[]), Verdict::Consistent);
        assert_eq!(verdict(7, 99, &[1, 2, 3], &[]), Verdict::Consistent);
    }
}
