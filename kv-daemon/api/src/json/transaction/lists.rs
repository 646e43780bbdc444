//! Reads the three lists of a transaction, and those of the transactions in it. Each item is counted
//! as soon as it is read, because it takes several times the memory of its JSON.

use std::fmt;

use bytes::Bytes;
use serde::de::{DeserializeSeed, EnumAccess, Error, MapAccess, SeqAccess, VariantAccess, Visitor};
use serde::{Deserialize, Deserializer};

use super::Fields;
use crate::key_range::KeyRange;
use crate::transaction::{
    Command, Compare, KeyOrRange, OPERATION_BYTES_MIN, Operation, Predicate, TRANSACTION_BYTES_MAX,
};

/// `is_base64` says whether the `value` fields are base64.
pub fn read<'de, D: Deserializer<'de>>(input: D, is_base64: bool) -> Result<Command, D::Error> {
    Transaction(&mut Tally { is_base64, ..Tally::default() }).deserialize(input)
}

/// What was read so far. It never counts more than the store does, which has the last word.
#[derive(Default)]
struct Tally {
    is_base64: bool,
    item_count: usize,
    /// The keys, the bounds of ranges, and the values of compares.
    operand_bytes: usize,
    put_bytes: usize,
    largest_put_bytes: usize,
}

struct Transaction<'a>(&'a mut Tally);
struct Compares<'a>(&'a mut Tally);
struct Operations<'a>(&'a mut Tally);
struct OneOperation<'a>(&'a mut Tally);

#[derive(Deserialize)]
#[serde(field_identifier, rename_all = "snake_case")]
enum ListName {
    Compare,
    Success,
    Failure,
}

#[derive(Deserialize)]
#[serde(variant_identifier, rename_all = "snake_case")]
enum OperationName {
    Put,
    Delete,
    Get,
    List,
    Expire,
    Transaction,
}

impl<'de> DeserializeSeed<'de> for Transaction<'_> {
    type Value = Command;

    fn deserialize<D: Deserializer<'de>>(self, input: D) -> Result<Command, D::Error> {
        input.deserialize_struct("Transaction", &[], self)
    }
}

impl<'de> Visitor<'de> for Transaction<'_> {
    type Value = Command;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("an object with `compare`, `success` or `failure`")
    }

    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<Command, A::Error> {
        let (mut compares, mut then, mut otherwise) = (None, None, None);
        while let Some(name) = map.next_key()? {
            let repeated = match name {
                ListName::Compare => {
                    compares.replace(map.next_value_seed(Compares(self.0))?).map(|_| "compare")
                }
                ListName::Success => {
                    then.replace(map.next_value_seed(Operations(self.0))?).map(|_| "success")
                }
                ListName::Failure => {
                    otherwise.replace(map.next_value_seed(Operations(self.0))?).map(|_| "failure")
                }
            };
            if let Some(name) = repeated {
                return Err(Error::duplicate_field(name));
            }
        }
        Ok(Command {
            compares: compares.unwrap_or_default(),
            then: then.unwrap_or_default(),
            otherwise: otherwise.unwrap_or_default(),
        })
    }

    /// PHP and Lua write an empty object as `[]`.
    fn visit_seq<A: SeqAccess<'de>>(self, mut lists: A) -> Result<Command, A::Error> {
        Ok(Command {
            compares: lists.next_element_seed(Compares(self.0))?.unwrap_or_default(),
            then: lists.next_element_seed(Operations(self.0))?.unwrap_or_default(),
            otherwise: lists.next_element_seed(Operations(self.0))?.unwrap_or_default(),
        })
    }
}

impl<'de> DeserializeSeed<'de> for Compares<'_> {
    type Value = Vec<Compare>;

    fn deserialize<D: Deserializer<'de>>(self, input: D) -> Result<Vec<Compare>, D::Error> {
        input.deserialize_seq(self)
    }
}

impl<'de> Visitor<'de> for Compares<'_> {
    type Value = Vec<Compare>;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("an array of compares")
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut list: A) -> Result<Vec<Compare>, A::Error> {
        let mut compares = Vec::new();
        while let Some(fields) = list.next_element::<Fields<'_>>()? {
            let compare = fields.into_compare(self.0.is_base64).map_err(Error::custom)?;
            self.0.count_compare(&compare).map_err(Error::custom)?;
            compares.push(compare);
        }
        Ok(compares)
    }
}

impl<'de> DeserializeSeed<'de> for Operations<'_> {
    type Value = Vec<Operation>;

    fn deserialize<D: Deserializer<'de>>(self, input: D) -> Result<Vec<Operation>, D::Error> {
        input.deserialize_seq(self)
    }
}

impl<'de> Visitor<'de> for Operations<'_> {
    type Value = Vec<Operation>;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("an array of operations")
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut list: A) -> Result<Vec<Operation>, A::Error> {
        let mut operations = Vec::new();
        while let Some(operation) = list.next_element_seed(OneOperation(self.0))? {
            self.0.count_operation(&operation).map_err(Error::custom)?;
            operations.push(operation);
        }
        Ok(operations)
    }
}

impl<'de> DeserializeSeed<'de> for OneOperation<'_> {
    type Value = Operation;

    fn deserialize<D: Deserializer<'de>>(self, input: D) -> Result<Operation, D::Error> {
        input.deserialize_enum("Operation", &[], self)?.map_err(Error::custom)
    }
}

impl<'de> Visitor<'de> for OneOperation<'_> {
    type Value = Result<Operation, String>;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("an operation")
    }

    fn visit_enum<A: EnumAccess<'de>>(self, operation: A) -> Result<Self::Value, A::Error> {
        let (name, content) = operation.variant()?;
        let fields = |content: A::Variant| content.newtype_variant::<Box<Fields<'de>>>();
        Ok(match name {
            OperationName::Put => fields(content)?.into_put(self.0.is_base64),
            OperationName::Delete => fields(content)?.into_delete(),
            OperationName::Get => fields(content)?.into_get(),
            OperationName::List => fields(content)?.into_list(),
            OperationName::Expire => fields(content)?.into_expire(),
            OperationName::Transaction => {
                let inner = content.newtype_variant_seed(Transaction(self.0))?;
                Ok(Operation::Transaction(Box::new(inner)))
            }
        })
    }
}

impl Tally {
    fn count_compare(&mut self, Compare { keys, predicate }: &Compare) -> Result<(), String> {
        let value_bytes = if let Predicate::Value(_, it) = predicate { it.len() } else { 0 };
        self.count(bytes_of_keys(keys) + value_bytes, 0)
    }

    /// The items of a nested transaction are already counted.
    fn count_operation(&mut self, operation: &Operation) -> Result<(), String> {
        let length = |bytes: &Option<Bytes>| bytes.as_ref().map_or(0, Bytes::len);
        match operation {
            Operation::Put { key, value } => self.count(key.len(), value.len()),
            Operation::PutKeepingExpiry { key, value } => self.count(key.len(), length(value)),
            Operation::Get(key) | Operation::Expire { key, .. } => self.count(key.len(), 0),
            Operation::Delete(keys) => self.count(bytes_of_keys(keys), 0),
            Operation::List(it) => self.count(bytes_of_range(&it.range) + length(&it.after), 0),
            Operation::Query(it) => self.count(bytes_of_range(&it.range), 0),
            Operation::Transaction(_) => self.count(0, 0),
        }
    }

    fn count(&mut self, operand_bytes: usize, put_bytes: usize) -> Result<(), String> {
        self.item_count += 1;
        self.operand_bytes += operand_bytes;
        self.put_bytes += put_bytes;
        self.largest_put_bytes = self.largest_put_bytes.max(put_bytes);
        let item_bytes = self.operand_bytes.max(self.item_count * OPERATION_BYTES_MIN);
        if item_bytes + self.put_bytes - self.largest_put_bytes <= TRANSACTION_BYTES_MAX {
            return Ok(());
        }
        Err(format!(
            "a transaction may have at most {} MiB, not counting its largest value, and each operation \
             or compare counts as at least {OPERATION_BYTES_MIN} bytes; split this one, which reaches that limit",
            TRANSACTION_BYTES_MAX >> 20
        ))
    }
}

fn bytes_of_keys(keys: &KeyOrRange) -> usize {
    match keys {
        KeyOrRange::One(key) => key.len(),
        KeyOrRange::Range(range) => bytes_of_range(range),
    }
}

fn bytes_of_range(range: &KeyRange) -> usize {
    range.start.len() + range.end.len()
}
