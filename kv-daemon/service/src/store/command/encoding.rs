//! How transactions and compactions are encoded in the log. A transaction ([`Command`]) has
//! conditions, called *compares*, and two lists of operations. A compaction makes the store forget
//! the history of old changes.
//!
//! Integers are LEB128: 7 bits per byte, the lowest first. Keys and values are stored as raw bytes,
//! so that a decoded value is a slice of the log entry.
//!
//! Each table describes one part of the format, which is named in the table's top left cell. The
//! first column gives the size of a field: a number of bytes, `int` for a LEB128 integer, or `n`
//! for a run of raw bytes. A row without a size refers to a part that has its own table. A prefix
//! such as "put:" means that the field is present only in that case.
//!
//! | transaction | field |
//! |---|---|
//! | 1 | always 10, which identifies both the kind of command and the version of the format |
//! | | the lists of compares and operations |
//!
//! | lists | field |
//! |---|---|
//! | int | number of compares |
//! | int | number of operations to run if all compares hold (`then`) |
//! | int | number of operations to run if any compare fails (`otherwise`) |
//! | | the compares, then the operations of both lists, in order |
//!
//! | keys | field |
//! |---|---|
//! | int | key length (1 to 4096), or 0 for a range |
//! | n | a single key: the key |
//! | int, n | a range: length of its start (0 to 4097), start |
//! | int, n | a range: length of its end (0 to 4097), end |
//!
//! | compare | field |
//! |---|---|
//! | 1 | test: 1 version, 2 create revision, 3 mod revision, 4 value, 5 mod revision is in a list, 6 mod revision is not in a list, 7 lease |
//! | | keys |
//! | 1 | tests 1 to 4 and 7: relation: 1 equal, 2 not equal, 3 greater, 4 less |
//! | int | tests 1 to 3 and 7: the number to compare with. From level 9 on, test 1 of a single key with "less than 2^64 - 2" means that the key has no time to live |
//! | int, n | test 4: value length, value |
//! | int, int each | tests 5 and 6: number of revisions, revisions. From level 8 on, test 6 with 2^64 - 1 and one other revision means that a deleted key is unchanged since that one |
//!
//! | operation | field |
//! |---|---|
//! | 1 | kind: 1 put, 2 delete, 3 get, 4 list, 5 transaction, 6 never expire, 7 expire, 8 expire with a lease, 9 query, 10 put that keeps the key's expiry (fields as for put), 11 put that keeps both the expiry and the value (fields as for get) |
//! | int, int, n, n | put: value length, key length, key, value |
//! | | delete: keys |
//! | int, n | get: key length, key |
//! | 1 | list: bit flags (1 descending order, 2 keys only, 4 count only) |
//! | int | list: limit |
//! | int, n | list: length of the key to continue after (0 for none), key |
//! | | list: keys, always a range |
//! | | transaction: the lists of the nested transaction |
//! | int, n | kinds 6 to 8: key length, key |
//! | int | kind 7: time to live in milliseconds; kind 8: the id of the lease |
//! | 1, 1 | query: the same flags byte as for list, then what to sort by ([`SortBy`]) |
//! | int each | query: revision + 1 (0 for the current one), limit |
//! | int each | query: lowest and highest create revision, lowest and highest mod revision |
//! | | query: keys, always a range |
//!
//! | compaction of the history | field |
//! |---|---|
//! | 1 | kind of command: 4 |
//! | int | the oldest revision to keep |

use bytes::{BufMut, Bytes};
use easy_ext::ext;
use kv_api::key_range::KeyRange;
use kv_api::keys::{Expiry, KEY_BYTES_MAX, ListQuery, ListShape};
use kv_api::transaction::{
    Command, Compare, KeyOrRange, NESTING_DEPTH_MAX, NO_TTL_VERSION, OPERATION_BYTES_MIN,
    Operation, Predicate, Query, RecordField, Relation, SortBy, TRANSACTION_BYTES_MAX,
    decode_number,
};
use raft_core::internal::buffer;
use raft_core::state_machine::Malformed;

use crate::reader::{Reader, put_varint, varint_length};

/// The first byte of a transaction. Older versions of the program wrote 1 instead, and the decoder
/// refuses their transactions. In those versions an empty store had revision 0 instead of 1. So an
/// old compare with a revision could give a different result if it were replayed now.
pub(crate) const TRANSACTION_TAG: u8 = 10;

/// A range bound can be one byte longer than a key: "just after this key" is written as the key
/// plus a zero byte.
const BOUND_BYTES_MAX: usize = KEY_BYTES_MAX + 1;

/// The first byte of a compaction.
pub(crate) const COMPACT_TAG: u8 = 4;

/// Encodes the command that forgets the changes before a revision.
pub(crate) fn encode_compact(revision: u64) -> Bytes {
    let mut out = vec![COMPACT_TAG];
    put_varint(&mut out, revision);
    out.into()
}

pub(crate) fn decode_compact(bytes: &Bytes) -> Result<u64, Malformed> {
    let mut reader = Reader::new("compaction", bytes);
    reader.u8("kind")?;
    let revision = reader.varint("revision")?;
    reader.finish()?;
    Ok(revision)
}

/// A transaction in the log.
#[ext(CommandEncoding)]
pub impl Command {
    /// Encodes the command for the log, in a buffer of exactly the right size.
    ///
    /// # Panics
    /// If a field is outside its documented range.
    fn encode(&self) -> Bytes {
        encode_lists(&self.compares, &self.then, &self.otherwise)
    }

    /// Decodes what [`encode`](Command::encode) returned. Keys and values are slices of `bytes`.
    fn decode(bytes: &Bytes) -> Result<Command, Malformed> {
        decode_command(bytes, u64::MAX)
    }
}

/// Decodes the transaction of a request, which nobody may have validated yet. It stops before it has
/// more items than a valid one, because each takes far more memory than bytes.
pub(crate) fn decode_requested(bytes: &Bytes) -> Result<Command, Malformed> {
    decode_command(bytes, (TRANSACTION_BYTES_MAX / OPERATION_BYTES_MIN) as u64)
}

fn decode_command(bytes: &Bytes, mut items_left: u64) -> Result<Command, Malformed> {
    let mut reader = Reader::new("command", bytes);
    let version = reader.u8("version")?;
    if version != TRANSACTION_TAG {
        return Err(
            reader.malformed(format_args!("version {version}, only {TRANSACTION_TAG} is known"))
        );
    }
    let command = Command::decode_lists(&mut reader, NESTING_DEPTH_MAX, &mut items_left)?;
    reader.finish()?;
    Ok(command)
}

#[ext]
impl Command {
    /// `levels_left` is the number of nesting levels still allowed, including this transaction.
    fn decode_lists(
        reader: &mut Reader<'_>,
        levels_left: usize,
        items_left: &mut u64,
    ) -> Result<Command, Malformed> {
        if levels_left == 0 {
            return Err(reader.malformed(format_args!("more than {NESTING_DEPTH_MAX} levels")));
        }
        let [compare_count, then_count, otherwise_count] = [
            reader.varint("number of compares")?,
            reader.varint("number of operations")?,
            reader.varint("number of operations")?,
        ];
        // A corrupt count could cause a huge allocation, so reserve room for only a few items.
        let capacity = |count: u64| count.min(4) as usize;
        let mut command = Command {
            compares: Vec::with_capacity(capacity(compare_count)),
            then: Vec::with_capacity(capacity(then_count)),
            otherwise: Vec::with_capacity(capacity(otherwise_count)),
        };
        for _ in 0..compare_count {
            count_item(reader, items_left)?;
            command.compares.push(Compare::decode(reader)?);
        }
        for (list, count) in
            [(&mut command.then, then_count), (&mut command.otherwise, otherwise_count)]
        {
            for _ in 0..count {
                count_item(reader, items_left)?;
                list.push(Operation::decode(reader, levels_left, items_left)?);
            }
        }
        Ok(command)
    }
}

fn count_item(reader: &Reader<'_>, items_left: &mut u64) -> Result<(), Malformed> {
    let too_many = || reader.malformed(format_args!("too many operations and compares"));
    *items_left = items_left.checked_sub(1).ok_or_else(too_many)?;
    Ok(())
}

/// Encodes a command from its three lists.
pub(super) fn encode_lists(
    compares: &[Compare],
    then: &[Operation],
    otherwise: &[Operation],
) -> Bytes {
    /// Commands of up to this size are encoded on the stack and then copied once.
    const SHORT_BYTES_MAX: usize = 512;
    let size = 1 + lists_length(compares, then, otherwise);
    if size <= SHORT_BYTES_MAX {
        let mut stack_buffer = [0; SHORT_BYTES_MAX];
        let mut unwritten = &mut stack_buffer[..size];
        unwritten.put_u8(TRANSACTION_TAG);
        put_lists(&mut unwritten, compares, then, otherwise);
        assert!(unwritten.is_empty(), "the encoded command does not have the computed size");
        return buffer::from_slice(&stack_buffer[..size]);
    }
    let mut heap_buffer = Vec::with_capacity(size);
    heap_buffer.put_u8(TRANSACTION_TAG);
    put_lists(&mut heap_buffer, compares, then, otherwise);
    assert_eq!(heap_buffer.len(), size, "the encoded command does not have the computed size");
    buffer::from_vec(heap_buffer)
}

fn lists_length(compares: &[Compare], then: &[Operation], otherwise: &[Operation]) -> usize {
    let counts = [compares.len(), then.len(), otherwise.len()];
    counts.map(|count| varint_length(count as u64)).iter().sum::<usize>()
        + compares.iter().map(Compare::encoded_length).sum::<usize>()
        + then.iter().chain(otherwise).map(Operation::encoded_length).sum::<usize>()
}

fn put_lists(
    out: &mut impl BufMut,
    compares: &[Compare],
    then: &[Operation],
    otherwise: &[Operation],
) {
    [compares.len(), then.len(), otherwise.len()]
        .iter()
        .for_each(|count| put_varint(out, *count as u64));
    compares.iter().for_each(|compare| compare.encode(out));
    then.iter().chain(otherwise).for_each(|operation| operation.encode(out));
}

#[ext]
impl KeyOrRange {
    fn encoded_length(&self) -> usize {
        match self {
            KeyOrRange::One(key) => length_with_prefix(key),
            KeyOrRange::Range(range) => range_length(range),
        }
    }

    fn encode(&self, out: &mut impl BufMut) {
        match self {
            KeyOrRange::One(key) => put_key(out, key),
            KeyOrRange::Range(range) => put_range(out, range),
        }
    }

    fn decode(reader: &mut Reader<'_>) -> Result<KeyOrRange, Malformed> {
        let key = read_key_or_empty(reader)?;
        if !key.is_empty() {
            return Ok(KeyOrRange::One(key));
        }
        let start = read_bound(reader)?;
        let end = read_bound(reader)?;
        Ok(KeyOrRange::Range(KeyRange { start, end }))
    }
}

/// [`Predicate::UnchangedSince`] is written as a list of revisions that begins with this impossible one.
const UNCHANGED_MARK: u64 = u64::MAX;

#[ext]
impl Compare {
    fn encoded_length(&self) -> usize {
        let test_length = match &self.predicate {
            Predicate::Number(_, _, number) => 1 + varint_length(*number),
            Predicate::HasNoTtl => 1 + varint_length(NO_TTL_VERSION),
            Predicate::UnchangedSince(revision) => {
                1 + varint_length(UNCHANGED_MARK) + varint_length(*revision)
            }
            Predicate::Value(_, value) => 1 + length_with_prefix(value),
            Predicate::RevisionAmong(revisions) | Predicate::RevisionNotAmong(revisions) => {
                varint_length(revisions.len() as u64)
                    + revisions.iter().map(|revision| varint_length(*revision)).sum::<usize>()
            }
            other => unreachable!("{other:?} has no encoding"),
        };
        1 + self.keys.encoded_length() + test_length
    }

    fn encode(&self, out: &mut impl BufMut) {
        out.put_u8(match &self.predicate {
            Predicate::Number(RecordField::Version, ..) | Predicate::HasNoTtl => 1,
            Predicate::Number(RecordField::CreateRevision, ..) => 2,
            Predicate::Number(RecordField::ModRevision, ..) => 3,
            Predicate::Value(..) => 4,
            Predicate::RevisionAmong(_) => 5,
            Predicate::RevisionNotAmong(_) | Predicate::UnchangedSince(_) => 6,
            Predicate::Number(RecordField::Lease, ..) => 7,
            other => unreachable!("{other:?} has no encoding"),
        });
        self.keys.encode(out);
        match &self.predicate {
            Predicate::Number(_, relation, number) => {
                relation.encode(out);
                put_varint(out, *number);
            }
            Predicate::HasNoTtl => {
                Relation::Less.encode(out);
                put_varint(out, NO_TTL_VERSION);
            }
            Predicate::UnchangedSince(revision) => {
                [2, UNCHANGED_MARK, *revision].into_iter().for_each(|it| put_varint(out, it));
            }
            Predicate::Value(relation, value) => {
                relation.encode(out);
                put_bytes(out, value);
            }
            Predicate::RevisionAmong(revisions) | Predicate::RevisionNotAmong(revisions) => {
                put_varint(out, revisions.len() as u64);
                revisions.iter().for_each(|revision| put_varint(out, *revision));
            }
            other => unreachable!("{other:?} has no encoding"),
        }
    }

    fn decode(reader: &mut Reader<'_>) -> Result<Compare, Malformed> {
        let tag = reader.u8("test")?;
        if !(1..=7).contains(&tag) {
            return Err(reader.malformed(format_args!("test {tag}, 1 to 7 are known")));
        }
        let keys = KeyOrRange::decode(reader)?;
        let read_number_test = |field, reader: &mut Reader<'_>| {
            let relation = Relation::decode(reader)?;
            Ok(decode_number(field, relation, reader.varint("number")?))
        };
        let predicate = match tag {
            1 => read_number_test(RecordField::Version, reader)?,
            2 => read_number_test(RecordField::CreateRevision, reader)?,
            3 => read_number_test(RecordField::ModRevision, reader)?,
            4 => Predicate::Value(Relation::decode(reader)?, read_bytes(reader, "value")?),
            5 => Predicate::RevisionAmong(read_revisions(reader)?),
            6 => match read_revisions(reader)? {
                it if let [UNCHANGED_MARK, revision] = it[..] => {
                    Predicate::UnchangedSince(revision)
                }
                revisions => Predicate::RevisionNotAmong(revisions),
            },
            _ => read_number_test(RecordField::Lease, reader)?,
        };
        Ok(Compare { keys, predicate })
    }
}

#[ext]
impl Relation {
    fn encode(self, out: &mut impl BufMut) {
        out.put_u8(match self {
            Relation::Equal => 1,
            Relation::NotEqual => 2,
            Relation::Greater => 3,
            Relation::Less => 4,
        });
    }

    fn decode(reader: &mut Reader<'_>) -> Result<Relation, Malformed> {
        match reader.u8("relation")? {
            1 => Ok(Relation::Equal),
            2 => Ok(Relation::NotEqual),
            3 => Ok(Relation::Greater),
            4 => Ok(Relation::Less),
            tag => Err(reader.malformed(format_args!("relation {tag}, 1 to 4 are known"))),
        }
    }
}

#[ext]
impl Operation {
    fn encoded_length(&self) -> usize {
        1 + match self {
            Operation::Put { key, value }
            | Operation::PutKeepingExpiry { key, value: Some(value) } => {
                length_with_prefix(value) + length_with_prefix(key)
            }
            Operation::Delete(keys) => keys.encoded_length(),
            Operation::Get(key) | Operation::PutKeepingExpiry { key, value: None } => {
                length_with_prefix(key)
            }
            Operation::Query(query) => {
                2 + query.integer_fields().map(varint_length).iter().sum::<usize>()
                    + range_length(&query.range)
            }
            Operation::List(query) => {
                let after = query.after.as_deref().unwrap_or_default();
                1 + varint_length(query.limit.into())
                    + length_with_prefix(after)
                    + range_length(&query.range)
            }
            Operation::Expire { key, expiry } => {
                let expiry_length = match expiry {
                    Expiry::Never => 0,
                    Expiry::After { ttl_ms: number } | Expiry::WithLease { id: number } => {
                        varint_length(*number)
                    }
                };
                length_with_prefix(key) + expiry_length
            }
            Operation::Transaction(inner) => {
                lists_length(&inner.compares, &inner.then, &inner.otherwise)
            }
        }
    }

    fn encode(&self, out: &mut impl BufMut) {
        match self {
            Operation::Put { key, value }
            | Operation::PutKeepingExpiry { key, value: Some(value) } => {
                out.put_u8(if matches!(self, Operation::Put { .. }) { 1 } else { 10 });
                put_varint(out, value.len() as u64);
                put_key(out, key);
                out.put_slice(value);
            }
            Operation::Delete(keys) => {
                out.put_u8(2);
                keys.encode(out);
            }
            Operation::Get(key) => {
                out.put_u8(3);
                put_key(out, key);
            }
            Operation::List(query) => {
                out.put_u8(4);
                out.put_u8(list_flags(query.shape, query.reverse));
                put_varint(out, query.limit.into());
                put_bytes(out, query.after.as_deref().unwrap_or_default());
                put_range(out, &query.range);
            }
            Operation::Expire { key, expiry } => {
                out.put_u8(match expiry {
                    Expiry::Never => 6,
                    Expiry::After { .. } => 7,
                    Expiry::WithLease { .. } => 8,
                });
                put_key(out, key);
                if let Expiry::After { ttl_ms: number } | Expiry::WithLease { id: number } = expiry
                {
                    put_varint(out, *number);
                }
            }
            Operation::Query(query) => {
                out.put_slice(&[9, list_flags(query.shape, query.reverse), query.sort_by as u8]);
                query.integer_fields().into_iter().for_each(|number| put_varint(out, number));
                put_range(out, &query.range);
            }
            Operation::PutKeepingExpiry { key, value: None } => {
                out.put_u8(11);
                put_key(out, key);
            }
            Operation::Transaction(inner) => {
                out.put_u8(5);
                put_lists(out, &inner.compares, &inner.then, &inner.otherwise);
            }
        }
    }

    fn decode(
        reader: &mut Reader<'_>,
        levels_left: usize,
        items_left: &mut u64,
    ) -> Result<Operation, Malformed> {
        match reader.u8("operation")? {
            tag @ (1 | 10) => {
                let value_length = reader.varint("value length")?;
                let key = read_key(reader)?;
                let value = reader.bytes(saturating_usize(value_length), "value")?;
                Ok(match tag {
                    1 => Operation::Put { key, value },
                    _ => Operation::PutKeepingExpiry { key, value: Some(value) },
                })
            }
            2 => Ok(Operation::Delete(KeyOrRange::decode(reader)?)),
            3 => Ok(Operation::Get(read_key(reader)?)),
            4 => {
                let (shape, reverse) = read_list_flags(reader)?;
                let limit = reader.varint("limit")?;
                let limit = u32::try_from(limit)
                    .map_err(|_| reader.malformed(format_args!("limit {limit}")))?;
                let after = Some(read_key_or_empty(reader)?).filter(|key| !key.is_empty());
                let range = read_range(reader)?;
                Ok(Operation::List(Box::new(ListQuery { range, reverse, after, limit, shape })))
            }
            5 => Ok(Operation::Transaction(Box::new(Command::decode_lists(
                reader,
                levels_left - 1,
                items_left,
            )?))),
            tag @ 6..=8 => {
                let key = read_key(reader)?;
                let expiry = match tag {
                    6 => Expiry::Never,
                    7 => Expiry::After { ttl_ms: reader.varint("time to live")? },
                    _ => Expiry::WithLease { id: reader.varint("lease")? },
                };
                Ok(Operation::Expire { key, expiry })
            }
            9 => Ok(Operation::Query(Box::new(Query::decode(reader)?))),
            11 => Ok(Operation::PutKeepingExpiry { key: read_key(reader)?, value: None }),
            tag => Err(reader.malformed(format_args!("operation {tag}, 1 to 11 are known"))),
        }
    }
}

#[ext]
impl Query {
    /// The integer fields, in the order in which they are encoded.
    fn integer_fields(&self) -> [u64; 6] {
        let Query { revision, limit, create_revisions, mod_revisions, .. } = self;
        let revision = revision.map_or(0, |revision| revision.saturating_add(1));
        [
            revision,
            *limit,
            *create_revisions.start(),
            *create_revisions.end(),
            *mod_revisions.start(),
            *mod_revisions.end(),
        ]
    }

    fn decode(reader: &mut Reader<'_>) -> Result<Query, Malformed> {
        let (shape, reverse) = read_list_flags(reader)?;
        let sort_by = match reader.u8("order")? {
            0 => SortBy::Key,
            1 => SortBy::Version,
            2 => SortBy::CreateRevision,
            3 => SortBy::ModRevision,
            4 => SortBy::Value,
            tag => return Err(reader.malformed(format_args!("order {tag}, 0 to 4 are known"))),
        };
        let revision = reader.varint("revision")?.checked_sub(1);
        let limit = reader.varint("limit")?;
        let create_revisions = reader.varint("revision")?..=reader.varint("revision")?;
        let mod_revisions = reader.varint("revision")?..=reader.varint("revision")?;
        let range = read_range(reader)?;
        Ok(Query {
            range,
            revision,
            create_revisions,
            mod_revisions,
            sort_by,
            reverse,
            limit,
            shape,
        })
    }
}

fn list_flags(shape: ListShape, reverse: bool) -> u8 {
    let shape_bits = match shape {
        ListShape::Items => 0,
        ListShape::Keys => 2,
        ListShape::Count => 4,
    };
    shape_bits | u8::from(reverse)
}

/// Returns what to list (items, only keys, or only a count), and whether the order is descending.
fn read_list_flags(reader: &mut Reader<'_>) -> Result<(ListShape, bool), Malformed> {
    let flags = reader.u8("kind of list")?;
    let shape = match flags & !1 {
        0 => ListShape::Items,
        2 => ListShape::Keys,
        4 => ListShape::Count,
        _ => return Err(reader.malformed(format_args!("kind of list {flags}"))),
    };
    Ok((shape, flags & 1 == 1))
}

fn read_range(reader: &mut Reader<'_>) -> Result<KeyRange, Malformed> {
    match KeyOrRange::decode(reader)? {
        KeyOrRange::Range(range) => Ok(range),
        KeyOrRange::One(_) => Err(reader.malformed("a list of a single key")),
    }
}

fn put_key(out: &mut impl BufMut, key: &[u8]) {
    assert!((1..=KEY_BYTES_MAX).contains(&key.len()), "a key is 1 to 4096 bytes long");
    put_bytes(out, key);
}

fn put_range(out: &mut impl BufMut, range: &KeyRange) {
    out.put_u8(0);
    assert!(
        range.start.len() <= BOUND_BYTES_MAX,
        "the start of a range is at most 4097 bytes long"
    );
    assert!(range.end.len() <= BOUND_BYTES_MAX, "the end of a range is at most 4097 bytes long");
    put_bytes(out, &range.start);
    put_bytes(out, &range.end);
}

fn range_length(range: &KeyRange) -> usize {
    1 + length_with_prefix(&range.start) + length_with_prefix(&range.end)
}

fn put_bytes(out: &mut impl BufMut, bytes: &[u8]) {
    put_varint(out, bytes.len() as u64);
    out.put_slice(bytes);
}

fn length_with_prefix(bytes: &[u8]) -> usize {
    varint_length(bytes.len() as u64) + bytes.len()
}

fn read_key(reader: &mut Reader<'_>) -> Result<Bytes, Malformed> {
    let key = read_key_or_empty(reader)?;
    match key.is_empty() {
        true => Err(reader.malformed("key of 0 bytes, 1 to 4096 are allowed")),
        false => Ok(key),
    }
}

fn read_key_or_empty(reader: &mut Reader<'_>) -> Result<Bytes, Malformed> {
    let length = reader.varint("key length")?;
    if KEY_BYTES_MAX < saturating_usize(length) {
        return Err(reader.malformed(format_args!("key of {length} bytes, 1 to 4096 are allowed")));
    }
    reader.bytes(saturating_usize(length), "key")
}

fn read_bound(reader: &mut Reader<'_>) -> Result<Bytes, Malformed> {
    let length = reader.varint("range bound length")?;
    if BOUND_BYTES_MAX < saturating_usize(length) {
        let why = format!("range bound of {length} bytes, 0 to {BOUND_BYTES_MAX} are allowed");
        return Err(reader.malformed(why));
    }
    reader.bytes(saturating_usize(length), "range bound")
}

fn read_bytes(reader: &mut Reader<'_>, field: &str) -> Result<Bytes, Malformed> {
    let length = reader.varint(field)?;
    reader.bytes(saturating_usize(length), field)
}

/// Converts a length to `usize`. A length that does not fit becomes `usize::MAX`, which is still
/// longer than any buffer.
fn saturating_usize(length: u64) -> usize {
    usize::try_from(length).unwrap_or(usize::MAX)
}

fn read_revisions(reader: &mut Reader<'_>) -> Result<Vec<u64>, Malformed> {
    let count = reader.varint("number of revisions")?;
    (0..count).map(|_| reader.varint("revision")).collect()
}
