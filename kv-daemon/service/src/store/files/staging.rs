//! The chunks of uploads. They are replicated, so an upload survives a change of the leader. No
//! client sees them before a [`Finish`] writes them as values, at one revision.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;

use bytes::Bytes;
use easy_ext::ext;
use kv_api::transaction::{Command, Operation};
use raft_core::types::LogPosition;

use super::{Files, Finish, Ranking, Value};
use crate::reference::length_of;
use crate::rights::Principal;
use crate::store::command::Reply;
use crate::store::ownership::WrongCluster;
use crate::store::{LogCommand, Store};

/// What a [`Finish`] adds to its command.
#[derive(Default)]
pub(crate) struct Prepared {
    /// For each value of the command in turn, the reference that replaces it.
    pub(in crate::store) references: Vec<Option<Bytes>>,
    /// Where these references are in memory, which tells them from the other values of a command.
    addresses: BTreeSet<usize>,
    pub(in crate::store) ranking: Ranking,
}

impl Prepared {
    /// For a command without a [`Finish`].
    pub const NOTHING: &Prepared =
        &Prepared { references: Vec::new(), addresses: BTreeSet::new(), ranking: Ranking::EMPTY };

    /// What the value of a put is.
    pub fn value<'a>(&self, bytes: &'a Bytes) -> Value<'a> {
        match self.addresses.contains(&bytes.as_ptr().addr()) && !bytes.is_empty() {
            true => Value::Reference(bytes),
            false => Value::Inline(bytes),
        }
    }
}

impl Files {
    pub(super) fn stage(&mut self, place: (u64, u64), reference: Bytes) {
        self.staged_bytes += length_of(&reference) as u64;
        let replaced = self.staged.insert(place, reference);
        self.staged_bytes -= replaced.map_or(0, |it| length_of(&it) as u64);
    }

    pub(super) fn drop_upload(&mut self, upload: u64) {
        let places = self.staged.range(Bound::Included(&(upload, 0))).map(|(place, _)| *place);
        for place in Vec::from_iter(places.take_while(|place| place.0 == upload)) {
            self.staged_bytes -= self.staged.remove(&place).map_or(0, |it| length_of(&it) as u64);
        }
    }

    /// `None` if a chunk is missing.
    fn prepare(&self, finish: &Finish) -> Option<Prepared> {
        let ranking = Ranking::decode(&finish.ranking);
        let mut prepared = Prepared { ranking, ..Prepared::default() };
        let mut numbers = 0..;
        for &count in &finish.chunk_counts {
            let mut ids = Vec::new();
            for (_, number) in (0..count).zip(&mut numbers) {
                ids.extend_from_slice(self.staged.get(&(finish.upload, number))?);
            }
            let reference = if count == 0 { None } else { Some(self.hold(&ids)?) };
            prepared.addresses.extend(reference.iter().map(|it| it.as_ptr().addr()));
            prepared.references.push(reference);
        }
        Some(prepared)
    }
}

impl Store {
    /// The unfinished uploads, each with the number of its chunks.
    pub(crate) fn uploads(&self) -> BTreeMap<u64, u64> {
        let mut uploads = BTreeMap::new();
        for (upload, _) in self.files.iter().flat_map(|files| files.staged.keys()) {
            *uploads.entry(*upload).or_default() += 1;
        }
        uploads
    }

    /// The size of the chunks of one upload.
    pub(crate) fn staged_bytes_of(&self, upload: u64) -> u64 {
        let (Some(files), first) = (&self.files, (upload, 0)) else { return 0 };
        let chunks = files.staged.range(Bound::Included(&first));
        chunks.take_while(|(place, _)| place.0 == upload).map(|it| length_of(it.1) as u64).sum()
    }

    pub(super) fn finish_upload(
        &mut self,
        position: LogPosition,
        finish: Finish,
        guard: Option<&Principal>,
    ) -> Reply {
        let prepared = self.files.as_ref().and_then(|files| files.prepare(&finish));
        let reply = match (prepared, LogCommand::decode(&finish.command)) {
            (Some(prepared), Ok(mut command)) => {
                if let LogCommand::WithIdempotencyKey { fingerprint, .. } = &mut command {
                    *fingerprint = finish.fingerprint;
                }
                let values = command.transaction_mut().into_iter().flat_map(Command::values_mut);
                for (value, reference) in values.zip(&prepared.references) {
                    *value = reference.as_ref().unwrap_or(value).clone();
                }
                self.apply_prepared(position, command, &prepared, guard)
            }
            _ => Reply::Unprepared,
        };
        // After a pause, the same command comes again.
        if let Some(files) = &mut self.files
            && reply != Reply::WrongCluster(WrongCluster::Frozen)
        {
            files.drop_upload(finish.upload);
        }
        reply
    }
}

impl LogCommand {
    pub(crate) fn transaction_mut(&mut self) -> Option<&mut Command> {
        match self {
            LogCommand::Transaction(command, _) => Some(command),
            LogCommand::WithIdempotencyKey { command, .. } => command.transaction_mut(),
            _ => None,
        }
    }
}

/// The values that a transaction writes.
#[ext(CommandValues)]
pub impl Command {
    /// The values of all puts, in the order of their encoding.
    fn values_mut(&mut self) -> Vec<&mut Bytes> {
        let mut values = Vec::new();
        for operation in self.then.iter_mut().chain(&mut self.otherwise) {
            match operation {
                Operation::Put { value, .. }
                | Operation::PutKeepingExpiry { value: Some(value), .. } => values.push(value),
                Operation::Transaction(inner) => values.extend(inner.values_mut()),
                _ => {}
            }
        }
        values
    }
}
