//! Orders values without reading them. Equality needs only the ids. For `<`, `>` and sorting by
//! value, the leader first reads every value that the transaction might order, and attaches a
//! *ranking*: their hashes, the lowest value first. If `apply` meets a value that is not ranked,
//! it changes nothing, and the leader tries again (`call::contention`).

use std::cmp::Ordering;
use std::collections::BTreeMap;

use bytes::Bytes;
use easy_ext::ext;
use kv_api::failure::Reason;
use kv_api::keys::{EventId, ListResult};
use kv_api::transaction::{Command, KeyOrRange, Operation, Predicate, Query, Relation, SortBy};
use raft_core::types::LogPosition;

use super::{Files, Layout, Prepared, Value};
use crate::reference::{first_chunk_in, read_chunk};
use crate::request::Encoded;
use crate::store::command::{Abort, Reply};
use crate::store::transaction::RANGE_KEYS_MAX;
use crate::store::{LogCommand, Store};

/// So many bytes of each value are kept in memory while they are sorted. They decide most pairs.
const PREFIX_BYTES: usize = 64;

type Hash = [u8; 32];

/// The place of each value in their order. Empty if no value is in a file.
#[derive(Default)]
pub(crate) struct Ranking(BTreeMap<Hash, usize>);

impl Ranking {
    pub const EMPTY: Ranking = Ranking(BTreeMap::new());

    pub(super) fn decode(bytes: &[u8]) -> Ranking {
        Ranking(bytes.as_chunks().0.iter().copied().zip(0..).collect())
    }

    pub fn rank(&self, store: &Store, value: Value<'_>) -> Option<usize> {
        self.0.get(&hash(store.layout()?, value)).copied()
    }

    /// Whether `value` relates to `wanted` in this way.
    pub fn holds(
        &self,
        store: &Store,
        value: Value<'_>,
        relation: Relation,
        wanted: &Bytes,
    ) -> bool {
        let other = Value::Inline(wanted);
        match (value, relation) {
            (Value::Inline(value), _) => relation.holds(value.cmp(wanted)),
            (Value::Reference(ids), Relation::Equal | Relation::NotEqual) => {
                let is_equal = value.length() == wanted.len()
                    && store.layout().is_some_and(|it| *it.stored_form(other) == **ids);
                is_equal == (relation == Relation::Equal)
            }
            _ => relation.holds(self.rank(store, value).cmp(&self.rank(store, other))),
        }
    }
}

#[ext(OrdersValues)]
pub(crate) impl Command {
    /// Whether the transaction depends on the order of values.
    fn orders_values(&self) -> bool {
        self.compares.iter().any(|compare| ordered_against(&compare.predicate).is_some())
            || self.operations().any(|operation| match operation {
                Operation::Query(query) => query.sort_by == SortBy::Value,
                Operation::Transaction(inner) => inner.orders_values(),
                _ => false,
            })
    }
}

/// The values that a transaction might order, in any of its branches.
#[derive(Default)]
struct Candidates<'a> {
    values: Vec<Value<'a>>,
    /// Values that the transaction writes, and which a later query may sort.
    written: Vec<&'a Bytes>,
    has_query: bool,
}

impl Store {
    /// The ranking for a transaction. May wait for the disk.
    pub(crate) fn read_ranking(&self, command: &Command) -> Result<Bytes, Reason> {
        // `apply` refuses a transaction with too many, unless it has saved an answer.
        self.read_ranking_of(self.values_to_rank(command, Prepared::NOTHING).unwrap_or_default())
    }

    /// Executes a transaction that only reads. Waits for the disk if it orders values.
    pub fn read_transaction(mut self, command: &Encoded<Command>) -> Result<Reply, Reason> {
        let mut prepared = Prepared::default();
        prepared.ranking = Ranking::decode(&self.read_ranking(command)?);
        let command = LogCommand::Transaction(Command::clone(command), command.bytes().len());
        Ok(self.apply_prepared(LogPosition::default(), command, &prepared, None))
    }

    /// Like [`Store::query`], but can sort values in files, for which it waits for the disk. The
    /// outer error is [`Reason::DamagedValue`].
    pub fn read_query(
        &self,
        query: &Query,
        bytes_max: usize,
    ) -> Result<Result<ListResult, Abort>, Reason> {
        let values = (query.sort_by == SortBy::Value).then(|| self.values_of(query).collect());
        let ranking = self.read_ranking_of(self.if_any_is_filed(values.unwrap_or_default()))?;
        Ok(self.ranked_query(query, bytes_max, &Ranking::decode(&ranking)))
    }

    /// Fails for a transaction that cannot be executed with this ranking.
    pub(in crate::store) fn check_ranking(
        &self,
        command: &Command,
        prepared: &Prepared,
    ) -> Result<(), Reply> {
        let values = self.values_to_rank(command, prepared).map_err(Reply::Aborted)?;
        let is_ranked = |value| prepared.ranking.rank(self, value).is_some();
        if values.into_iter().all(is_ranked) { Ok(()) } else { Err(Reply::Unprepared) }
    }

    fn values_to_rank<'a>(
        &'a self,
        command: &'a Command,
        prepared: &Prepared,
    ) -> Result<Vec<Value<'a>>, Abort> {
        if self.files.is_none() || !command.orders_values() {
            return Ok(Vec::new());
        }
        let mut candidates = Candidates::default();
        self.add_candidates(command, &mut candidates)?;
        let Candidates { mut values, written, has_query } = candidates;
        values.extend(written.into_iter().filter(|_| has_query).map(|it| prepared.value(it)));
        Ok(self.if_any_is_filed(values))
    }

    fn add_candidates<'a>(
        &'a self,
        command: &'a Command,
        candidates: &mut Candidates<'a>,
    ) -> Result<(), Abort> {
        for compare in &command.compares {
            let Some(wanted) = ordered_against(&compare.predicate) else { continue };
            candidates.add([Value::Inline(wanted)])?;
            match &compare.keys {
                KeyOrRange::One(key) => candidates.add(self.map.get(&key[..]).map(|it| it.value())),
                KeyOrRange::Range(keys) => candidates.add(self.range(keys).map(|it| it.1.value())),
            }?;
        }
        for operation in command.operations() {
            match operation {
                Operation::Query(query) if query.sort_by == SortBy::Value => {
                    candidates.has_query = true;
                    candidates.add(self.values_of(query))?;
                }
                Operation::Put { value, .. }
                | Operation::PutKeepingExpiry { value: Some(value), .. } => {
                    candidates.written.push(value);
                }
                Operation::Transaction(inner) => self.add_candidates(inner, candidates)?,
                _ => {}
            }
        }
        Ok(())
    }

    /// The values in the query's range, now and at its revision.
    pub(super) fn values_of<'a>(&'a self, query: &'a Query) -> impl Iterator<Item = Value<'a>> {
        let revision = query.revision.filter(|revision| *revision < self.revision);
        let revision = revision.filter(|it| self.check_readable_at(&query.range, *it).is_ok());
        // `apply` gets here before any limit, and has no time to sort a long history.
        let old = revision.into_iter().flat_map(|revision| {
            let later = EventId { revision: revision + 1, number: 0 };
            self.history.scan(&query.range, later, None).keys.into_owned()
        });
        let old = old.filter_map(|it| self.history.get(it.first_change())?.before.as_ref());
        let current = self.range(&query.range).map(|(_, stored)| stored);
        current.chain(old).map(|it| it.value())
    }

    fn if_any_is_filed<'a>(&self, values: Vec<Value<'a>>) -> Vec<Value<'a>> {
        let is_filed = |it: &Value<'_>| self.layout().is_some_and(|l| l.is_filed(it.length()));
        if values.iter().any(is_filed) { values } else { Vec::new() }
    }

    fn read_ranking_of(&self, values: Vec<Value<'_>>) -> Result<Bytes, Reason> {
        let Some(files) = &self.files else { return Ok(Bytes::new()) };
        let distinct =
            BTreeMap::from_iter(values.into_iter().map(|it| (hash(files.layout, it), it)));
        let mut items = Vec::new();
        for (hash, value) in distinct {
            let chunk = files.chunk_at(value, 0)?;
            items.push((chunk[..chunk.len().min(PREFIX_BYTES)].to_vec(), value, hash));
        }
        let sorted = try_sort(items, &|a, b| match a.0.cmp(&b.0) {
            Ordering::Equal => files.compare(a.1, b.1),
            order => Ok(order),
        })?;
        Ok(sorted.into_iter().flat_map(|(_, _, hash)| hash).collect())
    }
}

impl<'a> Candidates<'a> {
    fn add(&mut self, values: impl IntoIterator<Item = Value<'a>>) -> Result<(), Abort> {
        /// Each of two branches may visit `RANGE_KEYS_MAX` keys.
        const COUNT_MAX: usize = 2 * RANGE_KEYS_MAX;
        self.values.extend(values.into_iter().take(COUNT_MAX + 1));
        if self.values.len() <= COUNT_MAX { Ok(()) } else { Err(Abort::TooManyKeys) }
    }
}

impl Files {
    fn compare(&self, a: Value<'_>, b: Value<'_>) -> Result<Ordering, Reason> {
        for offset in (0..a.length().min(b.length())).step_by(self.layout.chunk_bytes) {
            let order = self.chunk_at(a, offset)?.cmp(&self.chunk_at(b, offset)?);
            if order.is_ne() {
                return Ok(order);
            }
        }
        Ok(a.length().cmp(&b.length()))
    }

    fn chunk_at(&self, value: Value<'_>, offset: usize) -> Result<Bytes, Reason> {
        let range = offset..value.length().min(offset + self.layout.chunk_bytes);
        match value {
            Value::Inline(bytes) => Ok(Bytes::copy_from_slice(&bytes[range])),
            Value::Reference(ids) => first_chunk_in(ids, &range)
                .map_or(Ok(Bytes::new()), |(id, _)| read_chunk(&self.values, id)),
        }
    }
}

fn ordered_against(predicate: &Predicate) -> Option<&Bytes> {
    match predicate {
        Predicate::Value(Relation::Less | Relation::Greater, wanted) => Some(wanted),
        _ => None,
    }
}

fn hash(layout: Layout, value: Value<'_>) -> Hash {
    let length = (value.length() as u64).to_le_bytes();
    blake3::Hasher::new().update(&length).update(&layout.stored_form(value)).finalize().into()
}

/// A merge sort. The sorts of the standard library cannot stop at an error.
fn try_sort<T>(
    mut items: Vec<T>,
    compare: &impl Fn(&T, &T) -> Result<Ordering, Reason>,
) -> Result<Vec<T>, Reason> {
    if items.len() <= 1 {
        return Ok(items);
    }
    let mut sorted = Vec::with_capacity(items.len());
    let mut right = try_sort(items.split_off(items.len() / 2), compare)?.into_iter().peekable();
    let mut left = try_sort(items, compare)?.into_iter().peekable();
    while let (Some(a), Some(b)) = (left.peek(), right.peek()) {
        sorted.extend(if compare(a, b)?.is_le() { left.next() } else { right.next() });
    }
    sorted.extend(left.chain(right));
    Ok(sorted)
}
