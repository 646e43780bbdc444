//! When a node that has started has heard enough about its disk to take part in Raft.

use std::collections::BTreeSet;

use crate::consensus::Raft;
use crate::integrity::{voter_list, voter_sets};
use crate::types::{LogPosition, NodeId, Time};

pub(super) struct Quarantine {
    /// The newest log in the answers or on this disk: its end, and its voters. A node that has missed a
    /// change of the voters may never hear from a quorum of its own.
    newest_log: (LogPosition, Vec<NodeId>),
    pub has_lost_table: bool,
    /// The members against which the lost table may have been the only evidence.
    suspects: BTreeSet<NodeId>,
    /// Set once enough have answered. The others get until then.
    pub ends_at: Time,
}

impl Quarantine {
    pub fn begin(raft: &Raft, has_lost_table: bool) -> Quarantine {
        let newest_log = (raft.log().last(), voter_list(raft.log().membership()));
        Quarantine { newest_log, has_lost_table, suspects: BTreeSet::new(), ends_at: Time::NEVER }
    }

    /// Takes the log of a peer that has answered. Returns whether the peer's word counts.
    pub fn note_log(
        &mut self,
        raft: &Raft,
        from: NodeId,
        log: Option<(LogPosition, Vec<NodeId>)>,
    ) -> bool {
        let (me, own) = (raft.id(), raft.log());
        let has_kept_up =
            log.as_ref().is_some_and(|(last, voters)| own.last() <= *last && voters.contains(&me));
        if self.has_lost_table && own.membership().is_voter(me) && !has_kept_up {
            self.suspects.extend(own.membership().contains(from).then_some(from));
            return false;
        }
        self.suspects.remove(&from);
        if let Some(log) = log.filter(|(last, _)| self.newest_log.0 < *last) {
            self.newest_log = log;
        }
        true
    }

    /// Sets the end if a leader or a quorum has answered. This node makes no quorum with a suspect.
    pub fn count(&mut self, now: Time, raft: &Raft, answered: &BTreeSet<NodeId>, has_leader: bool) {
        let config = raft.config();
        let has_enough = |voters: &[NodeId]| {
            let present = || voters.iter().filter(|id| answered.contains(id));
            let has_suspect = present().any(|id| self.suspects.contains(id));
            let count = present().filter(|id| !has_suspect || **id != config.id).count();
            present().count() == voters.len() || voters.len() < 2 * count
        };
        let lists = [&voter_list(raft.log().membership()), &self.newest_log.1];
        if has_leader || lists.into_iter().any(|voters| voter_sets(voters).all(has_enough)) {
            let grace = config.election_timeout_min / if has_leader { 4 } else { 1 };
            self.ends_at = self.ends_at.min(now + grace);
        }
    }
}
