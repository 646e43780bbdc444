//! Whether a voter is slow. Its own measurements never count: a throttled process sends only while
//! it runs, and so sees short round trips. They only show which of its links are dead.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use crate::side_message::{Report, RoundTrip};
use crate::types::{NodeId, Time};

/// How many times faster the others must reach each other.
pub(super) const FACTOR_MIN: u32 = 4;

/// A voter that a majority reaches much more slowly than each other.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SlowNode {
    /// The voter.
    pub id: NodeId,
    /// The typical round trip to it.
    pub round_trip: Duration,
    /// The typical round trip within that majority.
    pub usual_round_trip: Duration,
}

pub(super) struct Evidence<'a> {
    /// The recent reports of voters, with the times at which they arrived.
    pub reports: &'a BTreeMap<NodeId, (Time, Report)>,
    pub voters: &'a BTreeSet<NodeId>,
    /// If this node leads: it, and each voter that answers its heartbeats. Those show sooner than
    /// reports that a link works.
    pub live_links: Vec<(NodeId, NodeId)>,
    /// A smaller difference is not worth a change of leader.
    pub margin: Duration,
}

impl Evidence<'_> {
    /// The voters that have a fast majority without `suspect`, each with its view of the suspect.
    pub fn accusers(&self, suspect: NodeId) -> impl Iterator<Item = (NodeId, SlowNode)> {
        let others = self.reports.keys().copied().filter(move |id| *id != suspect);
        others.filter_map(move |accuser| {
            let round_trip = self.round_trip(accuser, suspect)?.typical;
            let is_peer = |id: &&NodeId| ![accuser, suspect].contains(id);
            let peers = self.voters.iter().filter(is_peer).copied();
            let mut near = Vec::from_iter(peers.filter_map(|it| self.agree(accuser, it, suspect)));
            near.sort_unstable();
            // With the accuser, half of the voters are a majority.
            let usual_round_trip = *near.get((self.voters.len() / 2).checked_sub(1)?)?;
            Some((accuser, SlowNode { id: suspect, round_trip, usual_round_trip }))
        })
    }

    /// The round trip between two voters, if both find the suspect slow. Even their bad periods must
    /// beat its typical one, or chance would single out one of several equally bad links.
    ///
    /// If the link between `b` and the suspect is dead, the word of `a` is enough. `b` cannot contradict
    /// it, and is of no use to a suspect that leads.
    fn agree(&self, a: NodeId, b: NodeId, suspect: NodeId) -> Option<Duration> {
        let there = self.round_trip(a, b)?;
        let (mut fast, mut slow) = (there.high, self.round_trip(a, suspect)?.typical);
        let is_link_dead = self.is_link_dead(suspect, b);
        if !is_link_dead || self.reports.contains_key(&b) {
            fast = fast.max(self.round_trip(b, a)?.high);
        }
        if !is_link_dead {
            slow = slow.min(self.round_trip(b, suspect)?.typical);
        }
        (fast <= slow / FACTOR_MIN && self.margin <= slow - fast).then_some(there.typical)
    }

    /// Whether one of two voters says that it gets no answers from the other, which does not deny it.
    fn is_link_dead(&self, a: NodeId, b: NodeId) -> bool {
        (self.reports.contains_key(&a) || self.reports.contains_key(&b))
            && self.round_trip(a, b).or(self.round_trip(b, a)).is_none()
            && !self.live_links.contains(&(a, b))
    }

    fn round_trip(&self, from: NodeId, to: NodeId) -> Option<RoundTrip> {
        let (_, report) = self.reports.get(&from)?;
        report.round_trips.iter().find(|(id, _)| *id == to).map(|(_, it)| *it)
    }
}
