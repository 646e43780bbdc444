//! The entries of one cluster, from any number of logs.
//!
//! Two logs that have an entry with the same index and term are equal up to it (thesis 3.5). So a
//! position says what its entry contains and what came before it, whichever disk the copy is from, and
//! a whole log follows from its last position.

use std::collections::BTreeMap;

use crate::membership::Membership;
use crate::storage::salvage::EntryCopy;
use crate::types::{Entry, Index, LogPosition, Payload, Term};

#[derive(Default)]
pub(crate) struct Copies(BTreeMap<(Index, Term), EntryCopy>);

impl Copies {
    pub fn add(&mut self, copies: Vec<EntryCopy>) {
        for copy in copies.into_iter().filter(|it| Index::ZERO < it.position.index) {
            let known =
                self.0.entry((copy.position.index, copy.position.term)).or_insert(copy.clone());
            known.previous_term = known.previous_term.or(copy.previous_term);
            known.payload = known.payload.take().or(copy.payload);
        }
    }

    pub fn has_head(&self, position: LogPosition) -> bool {
        self.0.contains_key(&(position.index, position.term))
    }

    pub fn entry(&self, position: LogPosition) -> Option<Entry> {
        Some(Entry {
            position,
            payload: self.0.get(&(position.index, position.term))?.payload.clone()?,
        })
    }

    /// The position before this one, if it is certain. The record before a gap does not tell, because
    /// the gap may hide a truncation.
    pub fn before(&self, position: LogPosition) -> Option<LogPosition> {
        let index = Index(position.index.0.checked_sub(1)?);
        // A leader that has made both entries has them in one log.
        let in_same_term = LogPosition::new(index, position.term);
        match self.0.get(&(position.index, position.term)).and_then(|it| it.previous_term) {
            _ if index == Index::ZERO => Some(LogPosition::ORIGIN),
            Some(term) => Some(LogPosition::new(index, term)),
            None => self.has_head(in_same_term).then_some(in_same_term),
        }
    }

    /// The copies that could be in a log that ends here, the last one first.
    pub fn through(&self, last: LogPosition) -> impl Iterator<Item = &EntryCopy> {
        let copies = self.0.range(..=(last.index, last.term)).rev().map(|(_, copy)| copy);
        copies.filter(move |it| it.position.term <= last.term)
    }

    /// The newest first.
    pub fn memberships(&self) -> impl Iterator<Item = &Membership> {
        self.0.values().rev().filter_map(|copy| match &copy.payload {
            Some(Payload::Membership(membership)) => Some(membership),
            _ => None,
        })
    }
}
