//! The newest state that the directories of a stopped cluster hold together, damaged or not.

use std::iter::successors;
use std::sync::Arc;

use super::recover::{LogSummary, RecoverError, StoppedNode, check_not_failed, restore_snapshot};
use super::sources::Sources;
use crate::consensus::quorum::{VoteResult, vote_result};
use crate::integrity::voter_list;
use crate::membership::Membership;
use crate::repair::Copies;
use crate::state_machine::StateMachine;
use crate::storage::error::StorageError;
use crate::storage::meta::Meta;
use crate::storage::salvage::Salvage;
use crate::storage::snapshot::SnapshotStore;
use crate::types::{Index, LogPosition, NodeId, Payload};
use crate::write::{RecoveredState, SnapshotMeta};

/// A snapshot and the entries after it. Entries of which no copy is left are skipped.
pub struct Remains<'a> {
    nodes: Vec<&'a StoppedNode>,
    /// The directory of the snapshot.
    snapshots: Option<SnapshotStore>,
    log: RecoveredState,
    last_entry: LogPosition,
    /// The first and the last index of each run of lost entries, the last run first.
    gaps: Vec<(Index, Index)>,
    /// The entries before which a damaged log may have been truncated.
    guesses: Vec<LogPosition>,
    is_end_known: bool,
    is_snapshot_trusted: bool,
    is_snapshot_intact: bool,
}

struct Candidate {
    meta: SnapshotMeta,
    snapshots: SnapshotStore,
    is_intact: bool,
    is_trusted: bool,
    readable_pieces: usize,
}

impl<'a> Remains<'a> {
    /// Reads the directories. Distrusted ones count only if there are no others.
    pub fn of(
        nodes: impl IntoIterator<Item = &'a StoppedNode>,
    ) -> Result<Remains<'a>, RecoverError> {
        Sources::of(nodes)?.remains(false)
    }

    /// Each directory comes with whether it is trusted, the trusted ones first.
    pub(super) fn read(nodes: Vec<(&'a StoppedNode, bool)>) -> Result<Remains<'a>, RecoverError> {
        let (mut copies, mut candidates) = (Copies::default(), Vec::new());
        let mut remains = Remains {
            nodes: nodes.iter().map(|(node, _)| *node).collect(),
            snapshots: None,
            log: RecoveredState::default(),
            last_entry: LogPosition::ORIGIN,
            gaps: Vec::new(),
            guesses: Vec::new(),
            is_end_known: false,
            is_snapshot_trusted: true,
            is_snapshot_intact: true,
        };
        let mut whole_logs = Vec::new();
        let trusted_count = nodes.iter().filter(|(_, is_trusted)| *is_trusted).count();
        for (node, is_trusted) in nodes {
            match node.read_log() {
                Ok(_) | Err(RecoverError::Storage(StorageError::Damage { .. })) => {}
                Err(error) => return Err(error),
            }
            let (owner, only_fills_gaps) = (node.owner(), !is_trusted && trusted_count != 0);
            let salvage = Salvage::of_log(&*node.disk, owner)?;
            if let Some(position) = copies.contradiction(&salvage.copies, &salvage.proofs) {
                return Err(node.conflict(&format!("has its own version of entry {position}")));
            }
            let last_seen = salvage.last_entry.or(salvage.copies.last().map(|it| it.position));
            let last_seen = last_seen.filter(|_| !only_fills_gaps);
            remains.last_entry = remains.last_entry.max(last_seen.unwrap_or_default());
            whole_logs.extend(salvage.end().filter(|_| is_trusted).map(|_| owner.node));
            let (hard_state, _) = salvage.end().unwrap_or_default();
            remains.log.hard_state.term = remains.log.hard_state.term.max(hard_state.term);
            copies.add(salvage.copies);
            copies.add_proofs(salvage.proofs);
            let snapshots = SnapshotStore::open_read_only(Arc::clone(&node.disk), owner);
            candidates.extend(snapshots.list()?.into_iter().filter_map(|position| {
                let mut reader = snapshots.reader(position).ok()?;
                let readable_pieces = std::iter::from_fn(|| reader.next_piece().ok()?).count();
                let (is_intact, meta) =
                    (matches!(reader.next_piece(), Ok(None)), reader.meta().clone());
                Some(Candidate {
                    meta,
                    snapshots: snapshots.clone(),
                    is_intact,
                    is_trusted,
                    readable_pieces,
                })
            }));
        }
        let covered = candidates.iter().filter(|it| it.is_trusted || trusted_count == 0);
        let last = covered.map(|it| it.meta.position).fold(remains.last_entry, LogPosition::max);
        remains.last_entry = last;
        // A distrusted snapshot may stand in for a part of this log, but must not replace it.
        candidates.retain(|Candidate { meta, is_trusted, .. }| {
            let is_in_log = || {
                successors(Some(last), |at| copies.before(*at))
                    .all(|at| at.index != meta.position.index || at == meta.position)
            };
            let is_before_end = meta.position.index <= last.index && meta.position <= last;
            *is_trusted || trusted_count == 0 || is_before_end && is_in_log()
        });
        // The start that loses the fewest entries. Part of a snapshot is for when most are gone.
        let starts = candidates.iter().filter(|it| it.is_intact).map(Some).chain([None]);
        let best = starts.max_by_key(|start| {
            remains.begin_at(*start, &copies);
            (
                u64::MAX - remains.lost_count(),
                start.is_none_or(|it| it.is_trusted),
                remains.log.log_start,
            )
        });
        remains.begin_at(best.flatten(), &copies);
        let has_no_start =
            remains.gaps.last().is_some_and(|(first, last)| *first == Index(1) && first < last);
        let partial = candidates.iter().max_by_key(|it| (it.readable_pieces, it.meta.position));
        if has_no_start && partial.is_some_and(|it| it.readable_pieces != 0) {
            remains.begin_at(partial, &copies);
        }
        if remains.log.snapshot.is_none() {
            // Only for its members.
            remains.log.snapshot = partial.map(|it| it.meta.clone());
        }
        // An acknowledged entry is in one log of any majority.
        let membership = remains.summary().membership;
        let is_majority =
            vote_result(&membership, |id| Some(whole_logs.contains(&id))) == VoteResult::Won;
        remains.is_end_known = whole_logs.len() == trusted_count.max(1) || is_majority;
        Ok(remains)
    }

    /// The membership is empty if none is left.
    pub fn summary(&self) -> LogSummary {
        let members = self.log.memberships().flat_map(Membership::members);
        LogSummary {
            last_entry: LogPosition {
                index: self.last_entry.index.max(self.log.log_start.index),
                ..self.last_entry
            },
            snapshot: self.snapshots.as_ref().map(|_| self.log.log_start),
            membership: self.log.memberships().next().cloned().unwrap_or_default(),
            known_members: members.map(|(_, member)| member.clone()).collect(),
            term: self.log.hard_state.term.max(self.last_entry.term),
        }
    }

    /// Applies everything to the empty `state`, and returns what is missing.
    ///
    /// `after_loss` is called in place of lost entries or of the rest of a snapshot, with the level that
    /// the cluster had prepared. It makes the state usable, and says what that lacks.
    pub fn restore<S: StateMachine>(
        self,
        state: &mut S,
        mut after_loss: impl FnMut(&mut S, u32) -> String,
    ) -> Result<Vec<String>, RecoverError> {
        let (mut losses, mut level) = (Vec::new(), 0);
        for node in &self.nodes {
            node.check_fit(state, self.snapshots.is_some())?;
            match Meta::load_up_to_level(&*node.disk, state.cluster_level_max()) {
                Err(error) if !error.is_damage() => return Err(error.into()),
                _ => level = level.max(node.meta().prepared_level()),
            }
        }
        if let Some(snapshots) = &self.snapshots {
            let _pin =
                state.value_store().map(|it| snapshots.open_values_read_only(it)).transpose()?;
            let start = self.log.log_start;
            match restore_snapshot(state, snapshots.reader(start)?) {
                Err(RecoverError::Storage(_)) => losses
                    .push(format!("the rest of snapshot {start} ({})", after_loss(state, level))),
                result => result?,
            }
            state.set_applied_position(start);
        }
        let mut entries = self.log.entries.iter().peekable();
        for gap in self.gaps.iter().rev().map(Some).chain([None]) {
            while let Some(entry) =
                entries.next_if(|it| gap.is_none_or(|(first, _)| it.index() < *first))
            {
                if let Payload::Command(command) = &entry.payload {
                    state.apply(entry.position, command);
                }
            }
            losses.extend(gap.map(|(first, last)| match first == last {
                true => format!("entry {first} ({})", after_loss(state, level)),
                false => format!("entries {first} to {last} ({})", after_loss(state, level)),
            }));
        }
        check_not_failed(state)?;
        losses.extend(
            self.guesses
                .iter()
                .map(|it| format!("the proof that the entries before {it} were not replaced")),
        );
        losses
            .extend((!self.is_end_known).then(|| format!("any entries after {}", self.last_entry)));
        losses.extend(
            (!self.is_snapshot_trusted)
                .then(|| "a snapshot that is not marked as DISTRUSTED".to_owned()),
        );
        Ok(losses)
    }

    /// The first thing that is missing before the last entry.
    pub(super) fn first_gap(&self) -> Option<String> {
        match self.gaps.last() {
            _ if !self.is_snapshot_intact => {
                Some(format!("all of snapshot {}", self.log.log_start))
            }
            Some((first, _)) => Some(format!("entry {first}")),
            None => self.guesses.last().map(|it| format!("the records before entry {it}")),
        }
    }

    /// The newest voters that are readable, and the first and the last position at which they certainly hold.
    pub(super) fn voters(&self) -> Option<(Vec<NodeId>, LogPosition, LogPosition)> {
        let mut entries = self.log.entries.iter().rev();
        let newest = entries.find(|it| matches!(it.payload, Payload::Membership(_)));
        let since = newest.map_or(self.log.log_start, |it| it.position);
        let voters = voter_list(self.log.memberships().next()?);
        let is_certain = self.gaps.iter().all(|(_, last)| *last < since.index);
        Some((voters, since, if is_certain { self.last_entry } else { since }))
    }

    pub(super) fn begins_without_snapshot(&self) -> bool {
        self.log.log_start == LogPosition::ORIGIN
    }

    fn lost_count(&self) -> u64 {
        self.gaps.iter().map(|(first, last)| last.0 - first.0 + 1).sum()
    }

    /// Collects the log backwards, down to this snapshot.
    fn begin_at(&mut self, start: Option<&Candidate>, copies: &Copies) {
        self.is_snapshot_trusted = start.is_none_or(|it| it.is_trusted);
        self.is_snapshot_intact = start.is_none_or(|it| it.is_intact);
        self.snapshots = start.map(|it| it.snapshots.clone());
        self.log.snapshot = start.map(|it| it.meta.clone());
        self.log.log_start = start.map_or(LogPosition::ORIGIN, |it| it.meta.position);
        (self.log.entries, self.gaps, self.guesses) = Default::default();
        let (base, mut at, mut is_certain) = (self.log.log_start, self.last_entry, true);
        while base.index < at.index {
            let certain = copies.before(at);
            let earlier =
                copies.through(LogPosition { index: at.index.prev(), ..at }).map(|it| it.position);
            let mut likely =
                earlier.take_while(|it| base.index < it.index).filter(|it| base.term <= it.term);
            let before = certain.or_else(|| likely.next()).unwrap_or(base);
            is_certain &= certain.is_some();
            let entry = copies.entry(at);
            let (first, last) =
                (before.index.next(), if entry.is_some() { at.index.prev() } else { at.index });
            self.log.entries.extend(entry);
            match self.gaps.last_mut() {
                _ if last < first => {
                    self.guesses.extend((certain.is_none() && before != base).then_some(at))
                }
                Some((later, _)) if *later == last.next() => *later = first,
                _ => self.gaps.push((first, last)),
            }
            at = before;
        }
        if at != base && is_certain {
            // The entries contradict what is committed.
            (self.log.entries, self.gaps, self.guesses) = Default::default();
        }
        self.log.entries.reverse();
    }
}
