//! The result of a transaction as JSON. `results` has one object for each executed operation, keyed
//! by the operation's name:
//!
//! ```json
//! {"succeeded": true, "revision": 7, "results": [{"put": {"created": true, "version": 1}}, ...]}
//! ```

use serde::ser::{SerializeMap, SerializeSeq};
use serde::{Deserialize, Serialize, Serializer};
use serde_json::json;

use super::{ItemJson, PageJson, ReceivedItem, ReceivedPage, ValueEncoding, decode_cursor};
use crate::keys::{ListResult, ListShape, OperationResult, TransactionResult};
use crate::transaction::NESTING_DEPTH_MAX;

/// The result of a transaction as JSON, with its values in the given encoding.
#[derive(Clone, Copy, Debug)]
pub struct TransactionResultJson<'a>(pub &'a TransactionResult, pub ValueEncoding);

impl Serialize for TransactionResultJson<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let TransactionResult { succeeded, revision, operations } = self.0;
        let mut map = serializer.serialize_map(Some(3))?;
        map.serialize_entry("succeeded", succeeded)?;
        map.serialize_entry("revision", revision)?;
        map.serialize_entry("results", &ResultList(operations, NESTING_DEPTH_MAX, self.1))?;
        map.end()
    }
}

/// Serializes the results of one transaction. The `usize` is the number of nesting levels that are
/// still allowed, including this level.
///
/// The slice is flat, but the JSON is nested. In the slice, the results of a nested transaction
/// follow its own entry. For example, in `[Transaction { result_count: 1, .. }, Put, Got]`, `Put`
/// belongs to the nested transaction and `Got` to the outer one.
struct ResultList<'a>(&'a [OperationResult], usize, ValueEncoding);

impl Serialize for ResultList<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let mut list = serializer.serialize_seq(None)?;
        let ResultList(mut remaining, levels_left, encoding) = *self;
        while let Some((result, rest)) = remaining.split_first() {
            remaining = rest;
            match result {
                OperationResult::Put { created, version } => list.serialize_element(
                    &json!({ "put": { "created": created, "version": version } }),
                )?,
                OperationResult::Deleted { deleted } => {
                    list.serialize_element(&json!({ "delete": { "deleted": deleted } }))?;
                }
                OperationResult::Got(record) => {
                    let item = record.as_ref();
                    let item = item.map(|record| ItemJson {
                        key: None,
                        record,
                        with_value: true,
                        encoding,
                    });
                    list.serialize_element(&SingleField("get", item))?;
                }
                OperationResult::Listed(list_result) => {
                    let page = PageJson { list_result, cluster: None, encoding };
                    list.serialize_element(&SingleField("list", page))?;
                }
                OperationResult::ExpirySet { found } => {
                    list.serialize_element(&json!({ "expire": { "found": found } }))?;
                }
                OperationResult::Transaction { succeeded, result_count } => {
                    // The results might come from another node and be malformed. Limit the count
                    // and the depth, so that bad results cannot cause a panic or a stack overflow.
                    let nested_count = if levels_left == 1 {
                        0
                    } else {
                        remaining.len().min(*result_count as usize)
                    };
                    let (nested, rest) = remaining.split_at(nested_count);
                    remaining = rest;
                    list.serialize_element(&SingleField(
                        "transaction",
                        NestedResult(*succeeded, ResultList(nested, levels_left - 1, encoding)),
                    ))?;
                }
            }
        }
        list.end()
    }
}

/// Serializes as an object with a single field: `{name: value}`.
struct SingleField<T>(&'static str, T);

impl<T: Serialize> Serialize for SingleField<T> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let mut map = serializer.serialize_map(Some(1))?;
        map.serialize_entry(self.0, &self.1)?;
        map.end()
    }
}

/// The result of a nested transaction: whether it succeeded, and the results of its operations.
struct NestedResult<'a>(bool, ResultList<'a>);

impl Serialize for NestedResult<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let mut map = serializer.serialize_map(Some(2))?;
        map.serialize_entry("succeeded", &self.0)?;
        map.serialize_entry("results", &self.1)?;
        map.end()
    }
}

/// Parses the result of a transaction, as [`TransactionResultJson`] writes it.
pub fn parse_result(json: &[u8]) -> Result<TransactionResult, String> {
    #[derive(Deserialize)]
    struct ReceivedTransaction {
        succeeded: bool,
        revision: u64,
        results: Vec<ReceivedResult>,
    }
    #[derive(Deserialize)]
    #[serde(rename_all = "snake_case")]
    enum ReceivedResult {
        Put { created: bool, version: u64 },
        Delete { deleted: u64 },
        Get(Option<ReceivedItem>),
        Expire { found: bool },
        List(ReceivedPage),
        Transaction { succeeded: bool, results: Vec<ReceivedResult> },
    }
    fn push_flattened(
        received: ReceivedResult,
        flat_results: &mut Vec<OperationResult>,
    ) -> Result<(), String> {
        flat_results.push(match received {
            ReceivedResult::Put { created, version } => OperationResult::Put { created, version },
            ReceivedResult::Delete { deleted } => OperationResult::Deleted { deleted },
            ReceivedResult::Expire { found } => OperationResult::ExpirySet { found },
            ReceivedResult::Get(item) => {
                let record = item.map(|it| it.into_record().ok_or("a value is not valid base64"));
                OperationResult::Got(record.transpose()?)
            }
            ReceivedResult::List(ReceivedPage { items, next, count, revision, .. }) => {
                let items: Option<Vec<_>> = items.into_iter().map(ReceivedItem::decode).collect();
                let items = items.ok_or("a list item has no key")?;
                let next = match next {
                    Some(cursor) => Some(
                        decode_cursor(cursor.as_bytes()).ok_or("the `next` field is invalid")?,
                    ),
                    None => None,
                };
                let shape = ListShape::default();
                let listed = ListResult { shape, items, next, count, revision, slots_digest: 0 };
                OperationResult::Listed(Box::new(listed))
            }
            ReceivedResult::Transaction { succeeded, results } => {
                let transaction_index = flat_results.len();
                flat_results.push(OperationResult::Transaction { succeeded, result_count: 0 });
                results.into_iter().try_for_each(|nested| push_flattened(nested, flat_results))?;
                let result_count = (flat_results.len() - transaction_index - 1) as u32;
                flat_results[transaction_index] =
                    OperationResult::Transaction { succeeded, result_count };
                return Ok(());
            }
        });
        Ok(())
    }
    let transaction: ReceivedTransaction =
        serde_json::from_slice(json).map_err(|error| error.to_string())?;
    let mut operations = Vec::new();
    transaction
        .results
        .into_iter()
        .try_for_each(|result| push_flattened(result, &mut operations))?;
    Ok(TransactionResult {
        succeeded: transaction.succeeded,
        revision: transaction.revision,
        operations,
    })
}

#[cfg(test)]
mod tests {
    use crate::keys::Record;
    use bytes::Bytes;

    use super::*;

    fn text(text: &'static str) -> Bytes {
        Bytes::from_static(text.as_bytes())
    }

    #[test]
    fn results_have_the_names_of_their_operations() {
        let record =
            Record { value: text("v"), create_revision: 1, mod_revision: 2, version: 3, lease: 0 };
        let listed = ListResult {
            items: vec![(text("k"), record.clone())],
            count: 1,
            ..ListResult::default()
        };
        let result = TransactionResult {
            succeeded: true,
            revision: 9,
            operations: vec![
                OperationResult::Put { created: true, version: 1 },
                OperationResult::Transaction { succeeded: false, result_count: 2 },
                OperationResult::Deleted { deleted: 2 },
                OperationResult::Got(Some(record)),
                OperationResult::Got(None),
                OperationResult::Listed(Box::new(listed)),
            ],
        };
        let json =
            serde_json::to_string(&TransactionResultJson(&result, ValueEncoding::Text)).unwrap();
        let expected = r#"{"succeeded":true,"revision":9,"results":[
            {"put":{"created":true,"version":1}},
            {"transaction":{"succeeded":false,"results":[{"delete":{"deleted":2}},
                {"get":{"value":"v","revision":2,"create_revision":1,"version":3}}]}},
            {"get":null},
            {"list":{"items":[{"key":"k","value":"v","revision":2,"create_revision":1,"version":3}],
                "next":null,"count":1,"revision":0}}]}"#;
        let expected: String = expected.split('\n').map(str::trim).collect();
        assert_eq!(json, expected);
        assert_eq!(parse_result(json.as_bytes()), Ok(result));
    }
}
