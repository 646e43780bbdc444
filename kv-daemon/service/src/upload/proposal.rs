//! Turns one command into the entries that the leader proposes for it, one after the other.

use std::collections::VecDeque;

use bytes::Bytes;
use kv_api::failure::Reason;
use kv_api::transaction::Command;
use raft_core::consensus::event::ProposalRefusal;
use raft_core::proposals::{Outcome, UnknownOutcomeCause};

use crate::rights::Principal;
use crate::store::answers::{ValuesInAnswer, encode_with_idempotency_key};
use crate::store::command::{CommandEncoding, Reply};
use crate::store::entry::Entry;
use crate::store::files::{CommandValues, FileCommand, Finish, Layout};
use crate::store::moves::{MoveCommand, with_values_taken};
use crate::store::ownership::WrongCluster;
use crate::store::{LogCommand, Store};

/// The driver proposes each [`next_entry`](Proposal::next_entry), until
/// [`on_outcome`](Proposal::on_outcome) returns the outcome of the whole command.
#[derive(Debug)]
pub struct Proposal {
    upload: u64,
    next_number: u64,
    chunks: VecDeque<Bytes>,
    /// The entry after the chunks. `None` once it was proposed, or if the command has only chunks.
    last_entry: Option<Bytes>,
    has_own_chunks: bool,
}

impl Proposal {
    /// Whether a command of this size goes in chunks.
    pub fn is_large(command: &[u8], layout: Layout) -> bool {
        2 * layout.chunk_bytes < command.len()
    }

    /// `upload` must be random. Waits for the disk if the command orders values.
    pub fn new(command: &Bytes, view: &Store, upload: u64) -> Result<Proposal, Reason> {
        if let Some(Ok((who, command))) = Principal::unguard(command) {
            let unguarded = Proposal::new(&command, view, upload)?;
            let last_entry = unguarded.last_entry.map(|entry| who.guard(&[&entry]));
            return Ok(Proposal { last_entry, ..unguarded });
        }
        let (chunks, last_entry) = (VecDeque::new(), Some(command.clone()));
        let whole = Proposal { upload, next_number: 0, chunks, last_entry, has_own_chunks: false };
        let Some(layout) = view.layout() else {
            // The store takes no chunks until it has started its files.
            return if FileCommand::is_kind_of(command) { Err(Reason::Busy) } else { Ok(whole) };
        };
        let Ok(entry) = Entry::decode(command) else { return Ok(whole) };
        let decoded = match entry {
            Entry::Command(decoded) => decoded,
            Entry::File(FileCommand::Stage { upload, first, chunks })
                if first + (chunks.len() as u64) < u32::MAX.into() =>
            {
                let chunks = chunks.into();
                return Ok(Proposal {
                    upload,
                    next_number: first,
                    chunks,
                    last_entry: None,
                    ..whole
                });
            }
            Entry::Legacy
            | Entry::Raise { .. }
            | Entry::Control(_)
            | Entry::File(_)
            | Entry::Reservation(_)
            | Entry::Compare(_)
            | Entry::Rights(_)
            | Entry::Guarded(..) => return Ok(whole),
        };
        let (mut chunks, mut chunk_counts) = (VecDeque::new(), Vec::new());
        let mut take = |value: &mut Bytes| {
            let count_before = chunks.len();
            if Proposal::is_large(command, layout) && layout.is_filed(value.len()) {
                chunks.extend(layout.chunks(&std::mem::take(value)));
            }
            chunk_counts.push((chunks.len() - count_before) as u64);
        };
        let mut split = |transaction: &mut Command| {
            let ranking = view.read_ranking(transaction)?;
            transaction.values_mut().into_iter().for_each(&mut take);
            Ok::<_, Reason>((transaction.encode(), ranking))
        };
        let ((command, ranking), fingerprint) = match decoded {
            LogCommand::Transaction(mut transaction, _) => (split(&mut transaction)?, 0),
            LogCommand::WithIdempotencyKey {
                idempotency_key,
                fingerprint,
                keeps_values,
                mut command,
            } => {
                let Some(transaction) = command.transaction_mut() else { return Ok(whole) };
                let (rest, ranking) = split(transaction)?;
                let values = if keeps_values { ValuesInAnswer::Keep } else { ValuesInAnswer::Omit };
                (
                    (encode_with_idempotency_key(&idempotency_key, &rest, values), ranking),
                    fingerprint,
                )
            }
            LogCommand::Move(command) => {
                let MoveCommand::ImportPiece(id, piece) = *command else { return Ok(whole) };
                let Some(rest) = with_values_taken(&piece, take) else { return Ok(whole) };
                ((MoveCommand::ImportPiece(id, rest).encode(), Bytes::new()), 0)
            }
            _ => return Ok(whole),
        };
        if chunks.is_empty() && ranking.is_empty() {
            return Ok(whole);
        }
        let finish = Finish { upload, fingerprint, chunk_counts, ranking, command };
        let last_entry = Some(FileCommand::Finish(finish).encode());
        Ok(Proposal { has_own_chunks: !chunks.is_empty(), chunks, last_entry, ..whole })
    }

    /// Whether the next entry has chunks, and so must wait for its turn.
    pub fn is_staging(&self) -> bool {
        !self.chunks.is_empty()
    }

    /// The next entry: as many chunks as fit into `bytes_max` but at least one, or else the command.
    pub fn next_entry(&mut self, bytes_max: usize) -> Bytes {
        if let Some(entry) = self.last_entry.take_if(|_| self.chunks.is_empty()) {
            return entry;
        }
        let (mut chunks, mut bytes) = (Vec::new(), 0);
        while let Some(next) = self.chunks.front()
            && (chunks.is_empty() || bytes + next.len() <= bytes_max)
        {
            bytes += next.len();
            chunks.extend(self.chunks.pop_front());
        }
        let first = self.next_number;
        self.next_number += chunks.len() as u64;
        FileCommand::Stage { upload: self.upload, first, chunks }.encode()
    }

    /// Takes the outcome of an entry. Returns that of the command, or `None` if another entry follows.
    pub fn on_outcome(&mut self, outcome: Outcome<Reply>) -> Option<Outcome<Reply>> {
        let is_last = self.chunks.is_empty() && self.last_entry.is_none();
        match &outcome {
            Outcome::Applied { .. } if !is_last => return None,
            Outcome::Unknown(UnknownOutcomeCause::Deadline) if !is_last => {
                return Some(Outcome::Refused(ProposalRefusal::Deadline));
            }
            Outcome::Unknown(_) if !is_last => return Some(Outcome::NotApplied),
            Outcome::Applied { reply: Reply::WrongCluster(WrongCluster::Frozen), .. } => {}
            Outcome::Applied { .. } => self.has_own_chunks = false,
            Outcome::Refused(_) | Outcome::NotApplied | Outcome::Unknown(_) => {}
        }
        Some(outcome)
    }

    /// The command that drops the chunks which a failure has left. If it is lost, `upkeep` does that.
    pub fn cleanup(&self) -> Option<Bytes> {
        (self.has_own_chunks && self.next_number != 0)
            .then(|| FileCommand::Abandon(self.upload).encode())
    }
}
