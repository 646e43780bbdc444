//! The recent changes of this node's role, term and leader, which `GET /events` sends. They are
//! kept in memory only, so the history begins when the process starts.

use std::collections::VecDeque;
use std::sync::{Mutex, PoisonError};
use std::time::Instant;

use raft_core::consensus::event::RoleName;

/// How many changes are kept. An election causes two to four changes.
const CHANGES_MAX: usize = 64;

/// The newest changes, oldest first.
#[derive(Debug, Default)]
pub struct RoleHistory(Mutex<VecDeque<RoleChange>>);

/// The node's role, term and leader after a change.
#[derive(Clone, Debug)]
pub struct RoleChange {
    /// 1 for the first change since the process started, 2 for the next one, and so on.
    pub number: u64,
    pub at: Instant,
    pub term: u64,
    pub role: RoleName,
    /// The name of the leader, if the node knows one.
    pub leader: Option<String>,
}

impl RoleHistory {
    /// Records a role, term and leader. Does nothing if all three are the same as in the last
    /// change, or if `term` is older than the term of that change.
    pub fn record(&self, term: u64, role: RoleName, leader: Option<String>) {
        let mut changes = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let number = match changes.back() {
            Some(last) if term < last.term => return,
            Some(last) if (term, role, &leader) == (last.term, last.role, &last.leader) => return,
            last => last.map_or(1, |last| last.number + 1),
        };
        if changes.len() == CHANGES_MAX {
            changes.pop_front();
        }
        changes.push_back(RoleChange { number, at: Instant::now(), term, role, leader });
    }

    /// The changes that came after the one with this number.
    pub fn changes_after(&self, number: u64) -> Vec<RoleChange> {
        let changes = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        changes.iter().filter(|change| number < change.number).cloned().collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn repeats_and_older_terms_are_ignored_and_only_the_newest_changes_are_kept() {
        let history = RoleHistory::default();
        for term in 1..=100 {
            for term in [term, term, term - 1] {
                history.record(term, RoleName::Follower, None);
            }
        }
        let terms_after =
            |number| Vec::from_iter(history.changes_after(number).iter().map(|it| it.term));
        assert_eq!(terms_after(0), Vec::from_iter(37..=100));
        assert_eq!(terms_after(98), [99, 100]);
    }
}
