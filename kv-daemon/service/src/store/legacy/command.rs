//! The commands of ac9c422. Integers are little-endian; a number in brackets is a length in bytes.
//!
//! ```text
//! transaction  1 | compares [1] | operations if all hold [1] | operations otherwise [1] | each of them
//!   compare    1 (exists) or 2 (absent) | key
//!              3 (revision among) or 4 (not among) | key | count [4] | revisions [8 each]
//!   operation  1 (put) | length of the value [4] | key | value
//!              2 (delete) | key
//!   key        length [2] | bytes
//! set map      as today, with a map in the old format
//! adopt        3 | count [2] | for each cluster: length [1] | name | epoch [8] | settled [8]
//! ```

use std::collections::BTreeMap;

use bytes::{Buf, Bytes};
use carp::ClusterName;
use kv_api::keys::KEY_BYTES_MAX;
use kv_api::transaction::{
    Command, Compare, KeyOrRange, Operation, Predicate, RecordField, Relation,
};
use raft_core::state_machine::Malformed;

use super::map::Report;
use crate::reader::Reader;
use crate::store::ownership::{SET_MAP_TAG, SetMap};

pub(super) const TRANSACTION_TAG: u8 = 1;
pub(super) const ADOPT_TAG: u8 = 3;

/// The limit for each of the three lists of a transaction.
const LIST_LENGTH_MAX: u64 = 128;
const REPORTS_MAX: u64 = 2048;

#[derive(Debug)]
pub(super) enum OldCommand {
    Transaction(Command),
    SetMap(SetMap),
    /// Serve the arriving slots that these clusters have released.
    Adopt(BTreeMap<ClusterName, Report>),
}

impl OldCommand {
    pub(super) fn decode(bytes: &Bytes) -> Result<OldCommand, Malformed> {
        let mut reader = Reader::new("command of ac9c422", bytes);
        let command = match reader.u8("kind")? {
            TRANSACTION_TAG => OldCommand::Transaction(read_transaction(&mut reader)?),
            SET_MAP_TAG => return SetMap::decode(bytes).map(OldCommand::SetMap),
            ADOPT_TAG => {
                let count = read_count(&mut reader, 2, REPORTS_MAX)?;
                OldCommand::Adopt(read_list(&mut reader, count, read_report)?)
            }
            kind => return Err(reader.malformed(format_args!("unknown kind {kind}"))),
        };
        reader.finish().map(|()| command)
    }
}

/// Every key in a decoded transaction.
pub(super) fn keys_of(command: &Command) -> Vec<&[u8]> {
    let compared = command.compares.iter().filter_map(|compare| match &compare.keys {
        KeyOrRange::One(key) => Some(&key[..]),
        KeyOrRange::Range(_) => None,
    });
    let written = command.then.iter().chain(&command.otherwise).filter_map(|it| match it {
        Operation::Put { key, .. } | Operation::Delete(KeyOrRange::One(key)) => Some(&key[..]),
        _ => None,
    });
    compared.chain(written).collect()
}

fn read_transaction(reader: &mut Reader<'_>) -> Result<Command, Malformed> {
    let compare_count = read_count(reader, 1, LIST_LENGTH_MAX)?;
    let then_count = read_count(reader, 1, LIST_LENGTH_MAX)?;
    let otherwise_count = read_count(reader, 1, LIST_LENGTH_MAX)?;
    Ok(Command {
        compares: read_list(reader, compare_count, read_compare)?,
        then: read_list(reader, then_count, read_operation)?,
        otherwise: read_list(reader, otherwise_count, read_operation)?,
    })
}

fn read_compare(reader: &mut Reader<'_>) -> Result<Compare, Malformed> {
    let test = reader.u8("test")?;
    let keys = KeyOrRange::One(read_key(reader)?);
    let predicate = match test {
        1 => Predicate::Number(RecordField::Version, Relation::Greater, 0),
        2 => Predicate::Number(RecordField::Version, Relation::Equal, 0),
        3 => Predicate::RevisionAmong(read_revisions(reader)?),
        4 => Predicate::RevisionNotAmong(read_revisions(reader)?),
        _ => return Err(reader.malformed(format_args!("unknown test {test}"))),
    };
    Ok(Compare { keys, predicate })
}

fn read_revisions(reader: &mut Reader<'_>) -> Result<Vec<u64>, Malformed> {
    let count = read_integer(reader, 4, "number of revisions")?;
    read_list(reader, count, |reader| read_integer(reader, 8, "revision"))
}

fn read_operation(reader: &mut Reader<'_>) -> Result<Operation, Malformed> {
    match reader.u8("operation")? {
        1 => {
            let value_length = read_integer(reader, 4, "length of a value")? as usize;
            let key = read_key(reader)?;
            Ok(Operation::Put { key, value: reader.bytes(value_length, "value")? })
        }
        2 => read_key(reader).map(|key| Operation::Delete(KeyOrRange::One(key))),
        operation => Err(reader.malformed(format_args!("unknown operation {operation}"))),
    }
}

fn read_key(reader: &mut Reader<'_>) -> Result<Bytes, Malformed> {
    match read_integer(reader, 2, "length of a key")? as usize {
        length @ 1..=KEY_BYTES_MAX => reader.bytes(length, "key"),
        length => Err(reader.malformed(format_args!("a key of {length} bytes"))),
    }
}

fn read_report(reader: &mut Reader<'_>) -> Result<(ClusterName, Report), Malformed> {
    let length = reader.u8("length of a name")?;
    let name = reader.bytes(length.into(), "name")?;
    let name = std::str::from_utf8(&name).ok().and_then(ClusterName::new);
    let name = name.ok_or_else(|| reader.malformed("invalid cluster name"))?;
    let epoch = read_integer(reader, 8, "epoch")?;
    Ok((name, Report { epoch, settled: read_integer(reader, 8, "settled epoch")? }))
}

fn read_list<T, List: FromIterator<T>>(
    reader: &mut Reader<'_>,
    count: u64,
    read_item: impl Fn(&mut Reader<'_>) -> Result<T, Malformed>,
) -> Result<List, Malformed> {
    (0..count).map(|_| read_item(reader)).collect()
}

fn read_count(reader: &mut Reader<'_>, width: usize, max: u64) -> Result<u64, Malformed> {
    match read_integer(reader, width, "count")? {
        count if count <= max => Ok(count),
        count => Err(reader.malformed(format_args!("{count} items, at most {max} are allowed"))),
    }
}

fn read_integer(reader: &mut Reader<'_>, width: usize, field: &str) -> Result<u64, Malformed> {
    Ok(reader.bytes(width, field)?.get_uint_le(width))
}
