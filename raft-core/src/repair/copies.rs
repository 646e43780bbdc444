//! The entries of one cluster, from any number of logs.
//!
//! Two logs that have an entry with the same index and term are equal up to it (thesis 3.5). So a
//! position says what its entry contains and what came before it, whichever disk the copy is from, and
//! a whole log follows from its last position. An old copy of a disk can break that rule, so a log that
//! contradicts another in one entry is no source for any.

use std::collections::BTreeMap;

use crate::codec::encode_payload;
use crate::membership::Membership;
use crate::storage::format::PayloadProof;
use crate::storage::salvage::EntryCopy;
use crate::types::{Entry, Index, LogPosition, Payload, Term};

#[derive(Default)]
pub(crate) struct Copies {
    entries: BTreeMap<(Index, Term), EntryCopy>,
    proofs: BTreeMap<LogPosition, PayloadProof>,
}

impl Copies {
    /// An entry in which these copies, or the proofs of damaged ones, differ from what is known.
    pub fn contradiction(
        &self,
        copies: &[EntryCopy],
        proofs: &[(LogPosition, PayloadProof)],
    ) -> Option<LogPosition> {
        let known = |at: LogPosition| self.entries.get(&(at.index, at.term))?.payload.as_ref();
        let refutes = |proof: &PayloadProof, payload| {
            let (kind, bytes) = encode_payload(payload);
            !proof.admits(kind, &bytes)
        };
        let payloads = copies.iter().filter_map(|it| Some((it.position, it.payload.as_ref()?)));
        let differing = payloads.filter(|(at, payload)| {
            known(*at).is_some_and(|it| it != *payload)
                || self.proofs.get(at).is_some_and(|proof| refutes(proof, payload))
        });
        let refuted =
            proofs.iter().filter(|(at, proof)| known(*at).is_some_and(|it| refutes(proof, it)));
        differing.map(|it| it.0).chain(refuted.map(|it| it.0)).next()
    }

    pub fn add_proofs(&mut self, proofs: Vec<(LogPosition, PayloadProof)>) {
        self.proofs.extend(proofs);
    }

    pub fn add(&mut self, copies: Vec<EntryCopy>) {
        for copy in copies.into_iter().filter(|it| Index::ZERO < it.position.index) {
            let known = self
                .entries
                .entry((copy.position.index, copy.position.term))
                .or_insert(copy.clone());
            known.previous_term = known.previous_term.or(copy.previous_term);
            known.payload = known.payload.take().or(copy.payload);
        }
    }

    pub fn has_head(&self, position: LogPosition) -> bool {
        self.entries.contains_key(&(position.index, position.term))
    }

    pub fn entry(&self, position: LogPosition) -> Option<Entry> {
        Some(Entry {
            position,
            payload: self.entries.get(&(position.index, position.term))?.payload.clone()?,
        })
    }

    /// The position before this one, if it is certain. The record before a gap does not tell, because
    /// the gap may hide a truncation.
    pub fn before(&self, position: LogPosition) -> Option<LogPosition> {
        let index = Index(position.index.0.checked_sub(1)?);
        // A leader that has made both entries has them in one log.
        let in_same_term = LogPosition::new(index, position.term);
        match self.entries.get(&(position.index, position.term)).and_then(|it| it.previous_term) {
            _ if index == Index::ZERO => Some(LogPosition::ORIGIN),
            Some(term) => Some(LogPosition::new(index, term)),
            None => self.has_head(in_same_term).then_some(in_same_term),
        }
    }

    /// The copies that could be in a log that ends here, the last one first.
    pub fn through(&self, last: LogPosition) -> impl Iterator<Item = &EntryCopy> {
        let copies = self.entries.range(..=(last.index, last.term)).rev().map(|(_, copy)| copy);
        copies.filter(move |it| it.position.term <= last.term)
    }

    /// The newest first.
    pub fn memberships(&self) -> impl Iterator<Item = (LogPosition, &Membership)> {
        self.entries.values().rev().filter_map(|copy| match &copy.payload {
            Some(Payload::Membership(membership)) => Some((copy.position, membership)),
            _ => None,
        })
    }
}
