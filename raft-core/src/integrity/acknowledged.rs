//! What each member is known to have had on its disk, and the messages that spread this.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::membership::MEMBERS_MAX;
use crate::types::{Index, LogPosition, NodeId, Term};

/// For each member, the highest committed index that it has acknowledged, and the highest term in
/// which it has acknowledged that index. A disk never falls below either.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Acknowledged(BTreeMap<NodeId, (Index, Term)>);

/// A message that takes no part in Raft.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Notice {
    /// The sender asks for a `Table` with the id of this message.
    Question,
    /// What the sender knows.
    Table {
        /// Its table.
        acknowledged: Acknowledged,
        /// Whether it leads.
        is_leader: bool,
        /// Its last entry and its voters, if its log and its table are whole.
        log: Option<(LogPosition, Vec<NodeId>)>,
    },
    /// The sender needs an entry after this one, to take a snapshot in place of a damaged one.
    WantsEntry(LogPosition),
}

impl Acknowledged {
    /// What is known of a member.
    pub fn of(&self, id: NodeId) -> (Index, Term) {
        self.0.get(&id).copied().unwrap_or_default()
    }

    /// Returns whether this is news.
    pub(crate) fn raise(&mut self, id: NodeId, known: (Index, Term)) -> bool {
        let old = self.of(id);
        self.0.insert(id, old.max(known));
        if 2 * MEMBERS_MAX < self.0.len() {
            let oldest = self.0.iter().min_by_key(|(_, it)| **it).map(|(id, _)| *id);
            self.0.retain(|id, _| Some(*id) != oldest);
        }
        self.of(id) != old
    }

    pub(crate) fn merge(&mut self, other: &Acknowledged) -> bool {
        other.0.iter().filter(|(id, known)| self.raise(**id, **known)).count() != 0
    }
}
