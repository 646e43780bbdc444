//! Finds what the store has under the keys of a batch, with one transaction for each cluster.

use std::collections::BTreeMap;

use bytes::Bytes;
use carp::ShardMap;
use kv_client::transaction::{Command, Compare, KeyOrRange, Operation, OperationResult, Predicate};
use kv_client::{Client, Error, ReadLevel, Record};

use super::present::{self, CONCURRENT_READS, Changes, Present};
use crate::batch::group_by_owner;
use crate::expiring::ENDED;
use crate::upgrade::require_floor;

#[derive(Default)]
pub struct Lookup {
    /// Whether the clusters are at a level at which a transaction can ask for a time to live.
    shows_ttls: Option<bool>,
    /// Whether a key of the last transaction had one.
    expects_ttls: bool,
}

impl Lookup {
    /// One result for each change. It shows whether a key expires, but not when.
    pub async fn read(
        &mut self,
        client: &Client,
        map: Option<&ShardMap>,
        changes: &Changes,
        level: ReadLevel,
    ) -> Result<Vec<Option<Present>>, Error> {
        // A batch of few keys may have large values, which are best compared as streams.
        if CONCURRENT_READS < changes.len() && self.shows_ttls(client, map).await {
            match self.read_together(client, map, changes).await {
                // The old values are too large for one answer, or the keys have moved apart.
                Err(Error::InvalidRequest(_) | Error::TooLarge(_)) => {}
                result => return result,
            }
        }
        present::read(client, changes, level).await
    }

    async fn shows_ttls(&mut self, client: &Client, map: Option<&ShardMap>) -> bool {
        match self.shows_ttls {
            Some(shows_ttls) => shows_ttls,
            None => *self.shows_ttls.insert(require_floor(client, map).await.is_ok()),
        }
    }

    async fn read_together(
        &mut self,
        client: &Client,
        map: Option<&ShardMap>,
        changes: &Changes,
    ) -> Result<Vec<Option<Present>>, Error> {
        let mut found = BTreeMap::new();
        let indexed = changes.iter().enumerate().map(|(at, (key, put))| (key.clone(), (at, put)));
        for group in group_by_owner(map, indexed.collect()) {
            // The first value of an answer may have any size, unless another read follows it.
            let keys = Vec::from_iter(group.iter().chain(group.first()).map(|it| &it.0));
            let records = self.records(client, &keys).await?;
            for ((_, (at, put)), (record, has_ttl)) in group.into_iter().zip(records) {
                let present = record.map(|it| Present {
                    revision: it.mod_revision,
                    lease: it.lease,
                    ttl_ms: ENDED.filter(|_| has_ttl || it.lease != 0),
                    value_bytes: it.value.len() as u64,
                    has_new_value: put.as_ref().is_some_and(|put| put.value == it.value),
                });
                found.insert(at, present);
            }
        }
        Ok(found.into_values().collect())
    }

    /// The record of each key, and whether it has a time to live.
    async fn records(
        &mut self,
        client: &Client,
        keys: &[&Bytes],
    ) -> Result<Vec<(Option<Record>, bool)>, Error> {
        let has_no_ttl = |key: &&Bytes| Compare {
            keys: KeyOrRange::One((*key).clone()),
            predicate: Predicate::HasNoTtl,
        };
        let get = |key: &&Bytes| Operation::Get((*key).clone());
        // Asking about all keys at once is much cheaper than a nested transaction for each.
        if !self.expects_ttls {
            let (compares, then) = keys.iter().map(|key| (has_no_ttl(key), get(key))).unzip();
            let answer = client.transaction(&Command { compares, then, otherwise: vec![] }).await?;
            if answer.succeeded {
                return to_records(answer.operations, keys.len());
            }
        }
        let ask = |key| {
            let question = Command { compares: vec![has_no_ttl(key)], ..Command::default() };
            [Operation::Transaction(Box::new(question)), get(key)]
        };
        let command = Command { then: keys.iter().flat_map(ask).collect(), ..Command::default() };
        let records = to_records(client.transaction(&command).await?.operations, keys.len())?;
        self.expects_ttls = records.iter().any(|(_, has_ttl)| *has_ttl);
        Ok(records)
    }
}

fn to_records(
    results: Vec<OperationResult>,
    key_count: usize,
) -> Result<Vec<(Option<Record>, bool)>, Error> {
    let (mut records, mut has_ttl) = (Vec::new(), false);
    for result in results {
        match result {
            OperationResult::Transaction { succeeded, .. } => has_ttl = !succeeded,
            OperationResult::Got(record) => records.push((record, has_ttl)),
            _ => {}
        }
    }
    match records.len() == key_count {
        true => Ok(records),
        false => Err(Error::InvalidAnswer("a result is missing".to_owned())),
    }
}
