//! Reads and writes many keys in few transactions, whatever their sizes and whichever clusters own
//! them.

use std::collections::BTreeMap;

use bytes::Bytes;
use carp::ShardMap;
use kv_client::transaction::{
    Command, Compare, KeyOrRange, Operation, OperationResult, Predicate, RecordField, Relation,
    TransactionResult,
};
use kv_client::{Client, Error, Expiry};

pub const BATCH_KEYS_MAX: usize = 1000;
/// Half of what a transaction may have besides its largest value. So a batch that is not full has
/// room for one more value of any size.
pub const BATCH_BYTES_MAX: usize = 4 << 20;

/// The last change of each of some keys: as many as fit into one transaction.
pub struct Batch<T> {
    pub changes: BTreeMap<Bytes, T>,
    /// Replaced changes count too, so that a busy key cannot keep a batch open for ever.
    added_count: usize,
    added_bytes: usize,
}

impl<T> Default for Batch<T> {
    fn default() -> Self {
        Batch { changes: BTreeMap::new(), added_count: 0, added_bytes: 0 }
    }
}

impl<T> Batch<T> {
    pub fn add(&mut self, key: Bytes, value_bytes: usize, change: T) {
        self.added_count += 1;
        // With conditions and an expiry, the key occurs up to five times. The spare half holds two of them.
        self.added_bytes += 3 * key.len() + value_bytes;
        self.changes.insert(key, change);
    }

    pub fn is_full(&self) -> bool {
        BATCH_KEYS_MAX <= self.added_count || BATCH_BYTES_MAX <= self.added_bytes
    }

    /// About the memory of all that was added.
    pub fn bytes(&self) -> usize {
        self.added_bytes + 200 * self.added_count
    }

    pub fn take(&mut self) -> BTreeMap<Bytes, T> {
        std::mem::take(self).changes
    }
}

/// Puts the value, or deletes the key if there is none, provided that the conditions hold.
pub fn write_if(compares: Vec<Compare>, key: Bytes, value: Option<Bytes>) -> Operation {
    let write = match value {
        Some(value) => Operation::Put { key, value },
        None => Operation::Delete(KeyOrRange::One(key)),
    };
    if compares.is_empty() {
        return write;
    }
    Operation::Transaction(Box::new(Command { compares, then: vec![write], otherwise: Vec::new() }))
}

/// Writes a value with an expiry. Without one, the key must exist, and keeps the one that it has.
pub fn put_operations(key: &Bytes, value: Bytes, expiry: Option<Expiry>) -> Vec<Operation> {
    let key = || key.clone();
    match expiry {
        None => vec![Operation::PutKeepingExpiry { key: key(), value: Some(value) }],
        Some(Expiry::Never) => vec![Operation::Put { key: key(), value }],
        Some(expiry) => {
            vec![Operation::Put { key: key(), value }, Operation::Expire { key: key(), expiry }]
        }
    }
}

pub fn compare(key: &Bytes, field: RecordField, relation: Relation, number: u64) -> Compare {
    let predicate = Predicate::Number(field, relation, number);
    Compare { keys: KeyOrRange::One(key.clone()), predicate }
}

/// Executes one operation for each key, in any order, and passes on each result. A transaction is
/// split if the server refuses it, for example because its keys have moved apart or its results are
/// too large. `map` caches the shard map between calls, and may be outdated.
pub async fn execute(
    client: &Client,
    map: &mut Option<ShardMap>,
    operations: Vec<(Bytes, Operation)>,
    on_result: impl FnMut(Bytes, OperationResult),
) -> Result<(), Error> {
    execute_if(client, map, operations, |_| None, on_result).await.map(drop)
}

/// Like [`execute`], but each transaction has the conditions of all its keys. Returns whether all have held;
/// the keys of the other transactions get no result. Unlike a nested transaction for each key, this lets
/// a quota count the room that the operations free.
pub async fn execute_if(
    client: &Client,
    map: &mut Option<ShardMap>,
    operations: Vec<(Bytes, Operation)>,
    condition_of: impl Fn(&Bytes) -> Option<Compare>,
    mut on_result: impl FnMut(Bytes, OperationResult),
) -> Result<bool, Error> {
    let mut have_all_held = true;
    let on_answer = |keys: Vec<Bytes>, answer: TransactionResult| {
        have_all_held &= answer.succeeded;
        let mut results = answer.operations.into_iter();
        for key in keys.into_iter().filter(|_| answer.succeeded) {
            let missing = || Error::InvalidAnswer("a result is missing".to_owned());
            let result = results.next().ok_or_else(missing)?;
            if let OperationResult::Transaction { result_count, .. } = result {
                results.by_ref().take(result_count as usize).for_each(drop);
            }
            on_result(key, result);
        }
        Ok(())
    };
    let to_command = |keys: &[Bytes], then| Command {
        compares: keys.iter().filter_map(&condition_of).collect(),
        then,
        otherwise: Vec::new(),
    };
    send(client, map, operations, to_command, on_answer).await?;
    Ok(have_all_held)
}

/// Is refused like [`execute`], but changes no key. A server checks both branches of a transaction, and
/// never takes the second one if there is no condition.
pub async fn rehearse(
    client: &Client,
    map: &mut Option<ShardMap>,
    operations: Vec<(Bytes, Operation)>,
) -> Result<(), Error> {
    let to_command = |_: &[Bytes], otherwise| Command { otherwise, ..Command::default() };
    send(client, map, operations, to_command, |_, _| Ok(())).await
}

async fn send(
    client: &Client,
    map: &mut Option<ShardMap>,
    operations: Vec<(Bytes, Operation)>,
    to_command: impl Fn(&[Bytes], Vec<Operation>) -> Command,
    mut on_answer: impl FnMut(Vec<Bytes>, TransactionResult) -> Result<(), Error>,
) -> Result<(), Error> {
    let mut groups = group_by_owner(map.as_ref(), operations);
    while let Some(mut group) = groups.pop() {
        let (keys, operations): (Vec<_>, _) = group.iter().cloned().unzip();
        let command = to_command(&keys, operations);
        match client.transaction(&command).await {
            Ok(result) => on_answer(keys, result)?,
            Err(Error::InvalidRequest(problem) | Error::TooLarge(problem))
                if 1 < group.len()
                    && ["invalid", "keys-apart", "too-large"].contains(&&*problem.kind) =>
            {
                if problem.kind == "keys-apart" {
                    *map = client.shard_map().await?;
                }
                groups.extend(group_by_owner(map.as_ref(), group.split_off(group.len() / 2)));
                groups.extend(group_by_owner(map.as_ref(), group));
            }
            Err(Error::TooLarge(mut problem)) => {
                problem.title = format!("`{}`: {}", group[0].0.escape_ascii(), problem.title);
                return Err(Error::TooLarge(problem));
            }
            Err(error) => return Err(error),
        }
    }
    Ok(())
}

pub fn group_by_owner<T>(map: Option<&ShardMap>, items: Vec<(Bytes, T)>) -> Vec<Vec<(Bytes, T)>> {
    let mut groups = BTreeMap::<_, Vec<_>>::new();
    for item in items {
        let owner = map.and_then(|map| map.owner(map.slot(&item.0)));
        groups.entry(owner.map(|it| &it.id)).or_default().push(item);
    }
    groups.into_values().collect()
}
