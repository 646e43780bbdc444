//! The schemas of a transaction and its result, whose JSON is parsed and written by hand. An
//! operation is a struct with one field set, because many generators of clients handle unions badly.

#![expect(dead_code, reason = "only the schemas of these types are used")]

use schemars::JsonSchema;

use crate::json::keys::KeyJson;
use crate::json::transaction::{CompareOp, Target};
use crate::json::{ReceivedItem, ReceivedPage};

/// Runs `success` if every `compare` holds, and otherwise `failure`. A field that ends in `_b64` is
/// the alternative in base64 to the field without that suffix.
#[derive(Default, JsonSchema)]
#[serde(default, deny_unknown_fields)]
pub struct Transaction {
    /// They see the store as it was before the transaction, even in a nested one.
    compare: Vec<Compare>,
    /// Run in order if all conditions hold. Each sees the changes of those before it.
    success: Vec<Operation>,
    /// Run in order if a condition does not hold.
    failure: Vec<Operation>,
}

/// A condition on a key or a range. By default, the value must be equal.
#[derive(JsonSchema)]
#[serde(deny_unknown_fields)]
struct Compare {
    #[serde(flatten)]
    key: KeyJson,
    #[serde(flatten)]
    range: Range,
    /// `value` by default. The numbers of a missing key are 0.
    target: Option<Target>,
    /// `=` by default. Values are compared byte by byte.
    op: Option<CompareOp>,
    /// A string if the target is `value`, and otherwise a number.
    value: Option<Operand>,
    /// Instead of `value`: the bytes to compare with, in base64.
    value_b64: Option<String>,
}

#[derive(JsonSchema)]
#[schemars(untagged, inline)]
enum Operand {
    Number(u64),
    Text(String),
}

#[derive(JsonSchema)]
struct Range {
    /// Only keys with this prefix.
    prefix: Option<String>,
    /// Instead of `prefix`: the same in base64.
    prefix_b64: Option<String>,
    /// Only keys at or after this one.
    start: Option<String>,
    /// Instead of `start`: the same in base64.
    start_b64: Option<String>,
    /// Only keys before this one.
    end: Option<String>,
    /// Instead of `end`: the same in base64.
    end_b64: Option<String>,
}

/// Exactly one field is set.
#[derive(JsonSchema)]
#[serde(deny_unknown_fields)]
#[schemars(extend("minProperties" = 1, "maxProperties" = 1))]
struct Operation {
    /// Writes a value. A transaction may put each key only once.
    put: Option<PutOperation>,
    /// Deletes a key or a range.
    delete: Option<DeleteOperation>,
    /// Reads a key.
    get: Option<GetOperation>,
    /// Lists or counts the keys of a range.
    list: Option<ListOperation>,
    /// Sets or removes the time to live or the lease of a key.
    expire: Option<ExpireOperation>,
    /// Runs a nested transaction.
    transaction: Option<Transaction>,
}

/// Writes a value.
#[derive(JsonSchema)]
#[serde(deny_unknown_fields)]
struct PutOperation {
    #[serde(flatten)]
    key: KeyJson,
    /// The new value as text.
    value: Option<String>,
    /// Instead of `value`: the same in base64.
    value_b64: Option<String>,
    /// The key must exist, and keeps its lease or the time that it has left to live.
    keep_ttl: Option<bool>,
}

/// Deletes a key or a range.
#[derive(JsonSchema)]
#[serde(deny_unknown_fields)]
struct DeleteOperation {
    #[serde(flatten)]
    key: KeyJson,
    #[serde(flatten)]
    range: Range,
}

/// Reads a key.
#[derive(JsonSchema)]
#[serde(deny_unknown_fields)]
struct GetOperation {
    #[serde(flatten)]
    key: KeyJson,
}

/// The fields mean the same as the parameters of `GET /kv`.
#[derive(JsonSchema)]
#[serde(deny_unknown_fields)]
struct ListOperation {
    #[serde(flatten)]
    range: Range,
    /// The maximum number of items, from 1 to 10000; 1000 by default.
    limit: Option<u32>,
    /// Lists the keys in descending order.
    reverse: Option<bool>,
    /// Returns only the keys, without values.
    keys: Option<bool>,
    /// Returns only the number of keys.
    count: Option<bool>,
    /// The field `next` of the previous page.
    cursor: Option<String>,
}

/// Gives a key a time to live such as `30s`, or a lease. With neither, the key no longer expires.
#[derive(JsonSchema)]
#[serde(deny_unknown_fields)]
struct ExpireOperation {
    #[serde(flatten)]
    key: KeyJson,
    /// The time until the key is deleted, such as `30s`. Not allowed together with `lease`.
    ttl: Option<String>,
    /// The id of the lease to attach the key to.
    lease: Option<u64>,
}

#[derive(JsonSchema)]
pub struct TransactionResult {
    /// Whether every `compare` has held.
    succeeded: bool,
    /// The revision of the store; missing in a nested result.
    revision: Option<u64>,
    /// One for each operation that has run, in order.
    results: Vec<OperationResult>,
}

/// Only the field of the operation is present. `get` is null if the key does not exist.
#[derive(JsonSchema)]
#[schemars(extend("minProperties" = 1, "maxProperties" = 1))]
struct OperationResult {
    /// Whether the key is new, and its version.
    put: Option<PutResult>,
    /// How many keys were deleted.
    delete: Option<DeleteResult>,
    /// The record, or null if the key does not exist.
    get: Option<ReceivedItem>,
    /// One page of the range, or its count.
    list: Option<ReceivedPage>,
    /// Whether the key was found.
    expire: Option<ExpireResult>,
    /// The result of the nested transaction.
    transaction: Option<TransactionResult>,
}

#[derive(JsonSchema)]
struct PutResult {
    /// Whether the key is new.
    created: bool,
    /// The number of writes to the key since it was created.
    version: u64,
}

#[derive(JsonSchema)]
struct DeleteResult {
    /// The number of keys.
    deleted: u64,
}

#[derive(JsonSchema)]
struct ExpireResult {
    /// Whether the key exists.
    found: bool,
}

#[cfg(test)]
mod tests {
    #[test]
    fn the_schema_has_every_name_that_the_parser_knows() {
        let schema = schemars::schema_for!(super::Transaction).to_value().to_string();
        for json in [r#"{"?":1}"#, r#"{"compare":[{"?":1}]}"#, r#"{"success":[{"?":1}]}"#] {
            let error = crate::json::transaction::parse(json.as_bytes()).unwrap_err();
            let (_, names) = error.split_once("expected one of ").unwrap();
            for name in names.split('`').skip(1).step_by(2) {
                assert!(schema.contains(&format!("\"{name}\":{{")), "{name}");
            }
        }
    }
}
