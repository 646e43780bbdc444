//! One node's part in a comparison of the replicas: it collects the fingerprints of the others, and
//! judges only itself.

use raft_core::membership::Membership;
use raft_core::types::NodeId;

use super::fingerprint::{Difference, Fingerprint, differences};

/// The fingerprints that members have for one entry.
pub struct Comparison {
    membership: Membership,
    /// This node's comes first.
    fingerprints: Vec<(NodeId, Fingerprint)>,
}

impl Comparison {
    /// `membership` is the committed one.
    pub fn new(me: NodeId, own: Fingerprint, membership: Membership) -> Comparison {
        Comparison { membership, fingerprints: vec![(me, own)] }
    }

    /// Takes the last fingerprint of a member. Returns whether to ask again, because the member has not
    /// reached this entry yet.
    pub fn on_answer(&mut self, from: NodeId, answer: &[u8]) -> bool {
        let index = self.fingerprints[0].1.index;
        let Some(theirs) = Fingerprint::decode(answer).filter(|it| index <= it.index) else {
            return true;
        };
        if theirs.index == index && self.fingerprints.iter().all(|(id, _)| *id != from) {
            self.fingerprints.push((from, theirs));
        }
        false
    }

    /// Whether there was anything to compare with.
    pub fn has_answers(&self) -> bool {
        1 < self.fingerprints.len()
    }

    /// The replicas that differ from the most common one.
    pub fn differences(&self) -> Vec<Difference> {
        differences(&self.membership, &self.fingerprints)
    }

    /// How this node differs, if it has to be replaced.
    pub fn why_outvoted(&self) -> Option<String> {
        let mut found = self.differences().into_iter();
        Some(found.find(|it| it.is_outvoted && it.node == self.fingerprints[0].0)?.text)
    }
}
