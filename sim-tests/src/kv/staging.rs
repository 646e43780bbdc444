//! A model of uploads, written independently of the store's. It puts the chunks in a cluster's log
//! together again, so that the other checkers see the commands as the clients sent them.
//!
//! It takes one fact from the real store: whether a transaction that orders values was applied. If
//! so, checker A compares the result with that of the true order.

use std::collections::BTreeMap;

use bytes::Bytes;
use kv_api::transaction::{Command, Operation, Predicate, Relation, SortBy};
use kv_service::store::LogCommand;
use kv_service::store::command::{CommandEncoding, Reply};
use kv_service::store::files::{FileCommand, Finish};
use kv_service::store::ownership::WrongCluster;
use raft_core::types::Index;
use twox_hash::XxHash64;

use super::app::Kv;
use crate::app::App;
use crate::observers::marks::{CoverageMark, CoverageMarks};

#[derive(Default)]
pub(super) struct Staging {
    pub last_index: Index,
    /// The chunks of each upload, by their numbers.
    uploads: BTreeMap<u64, BTreeMap<u64, Bytes>>,
}

impl Staging {
    /// The command that an entry stands for; `None` if no client may notice the entry. A piece of a
    /// move stays without its values.
    pub fn apply(
        &mut self,
        entry: &Bytes,
        reply_digest: u64,
        marks: &mut CoverageMarks,
    ) -> Result<Option<Bytes>, String> {
        let is_unprepared = reply_digest == Kv::digest_reply(&Reply::Unprepared);
        let command = match FileCommand::decode(entry) {
            None | Some(Err(_)) => entry.clone(),
            Some(Ok(FileCommand::Finish(finish))) => {
                let values = self.values_of(&finish);
                if reply_digest != Kv::digest_reply(&Reply::WrongCluster(WrongCluster::Frozen)) {
                    self.uploads.remove(&finish.upload);
                }
                let Some(values) = values else {
                    marks.hit(CoverageMark::UploadLackedChunks);
                    return if is_unprepared { Ok(None) } else { Err("lacks chunks".to_owned()) };
                };
                if !finish.ranking.is_empty() && !is_unprepared {
                    marks.hit(CoverageMark::ValuesRanked);
                }
                with_values(&finish, values, marks)?
            }
            Some(Ok(command)) => {
                match command {
                    FileCommand::Stage { upload, first, chunks } => {
                        self.uploads.entry(upload).or_default().extend((first..).zip(chunks));
                    }
                    FileCommand::Abandon(upload) => drop(self.uploads.remove(&upload)),
                    FileCommand::Convert => marks.hit(CoverageMark::ValuesConverted),
                    _ => {}
                }
                return Ok(None);
            }
        };
        match is_unprepared.then(|| transaction_of(&command)).flatten() {
            None => Ok(Some(command)),
            Some(transaction) if orders_values(&transaction) => {
                marks.hit(CoverageMark::RankingOutdated);
                Ok(None)
            }
            Some(_) => Err("is refused, although it has all its chunks".to_owned()),
        }
    }

    /// `None` if a chunk is missing.
    fn values_of(&self, finish: &Finish) -> Option<Vec<Vec<u8>>> {
        let (mut values, mut first) = (Vec::new(), 0);
        for count in &finish.chunk_counts {
            let chunk = |number| self.uploads.get(&finish.upload)?.get(&number).cloned();
            values.push((first..first + count).map(chunk).collect::<Option<Vec<_>>>()?.concat());
            first += count;
        }
        Some(values)
    }
}

fn with_values(
    finish: &Finish,
    values: Vec<Vec<u8>>,
    marks: &mut CoverageMarks,
) -> Result<Bytes, String> {
    let Some(mut transaction) = transaction_of(&finish.command) else {
        marks.hit(CoverageMark::PieceUploaded);
        return Ok(finish.command.clone());
    };
    // An idempotency key stands before the transaction.
    let head = &finish.command[..finish.command.len() - transaction.encode().len()];
    fill(&mut transaction, &mut values.into_iter());
    let whole = transaction.encode();
    if !head.is_empty() && finish.fingerprint != XxHash64::oneshot(0, &whole) {
        return Err("has another fingerprint than its whole command".to_owned());
    }
    Ok([head, &whole].concat().into())
}

fn fill(transaction: &mut Command, values: &mut impl Iterator<Item = Vec<u8>>) {
    for operation in transaction.then.iter_mut().chain(&mut transaction.otherwise) {
        match operation {
            Operation::Put { value, .. }
            | Operation::PutKeepingExpiry { value: Some(value), .. } => {
                if let Some(staged) = values.next().filter(|it| !it.is_empty()) {
                    *value = staged.into();
                }
            }
            Operation::Transaction(inner) => fill(inner, values),
            _ => {}
        }
    }
}

fn transaction_of(command: &Bytes) -> Option<Command> {
    let command = match LogCommand::decode(command).ok()? {
        LogCommand::WithIdempotencyKey { command, .. } => *command,
        command => command,
    };
    if let LogCommand::Transaction(transaction, _) = command { Some(transaction) } else { None }
}

fn orders_values(Command { compares, then, otherwise }: &Command) -> bool {
    use Relation::{Greater, Less};
    compares.iter().any(|it| matches!(it.predicate, Predicate::Value(Less | Greater, _)))
        || then.iter().chain(otherwise).any(|operation| match operation {
            Operation::Query(query) => query.sort_by == SortBy::Value,
            Operation::Transaction(inner) => orders_values(inner),
            _ => false,
        })
}
