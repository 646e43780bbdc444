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
    compare: Vec<Compare>,
    success: Vec<Operation>,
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
    target: Option<Target>,
    op: Option<CompareOp>,
    /// A string if the target is `value`, and otherwise a number.
    value: Option<Operand>,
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
    prefix: Option<String>,
    prefix_b64: Option<String>,
    start: Option<String>,
    start_b64: Option<String>,
    end: Option<String>,
    end_b64: Option<String>,
}

/// Exactly one field is set.
#[derive(JsonSchema)]
#[serde(deny_unknown_fields)]
#[schemars(extend("minProperties" = 1, "maxProperties" = 1))]
struct Operation {
    put: Option<PutOperation>,
    delete: Option<DeleteOperation>,
    get: Option<GetOperation>,
    list: Option<ListOperation>,
    expire: Option<ExpireOperation>,
    transaction: Option<Transaction>,
}

#[derive(JsonSchema)]
#[serde(deny_unknown_fields)]
struct PutOperation {
    #[serde(flatten)]
    key: KeyJson,
    value: Option<String>,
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
    limit: Option<u32>,
    reverse: Option<bool>,
    keys: Option<bool>,
    count: Option<bool>,
    cursor: Option<String>,
}

/// Gives a key a time to live such as `30s`, or a lease. With neither, the key no longer expires.
#[derive(JsonSchema)]
#[serde(deny_unknown_fields)]
struct ExpireOperation {
    #[serde(flatten)]
    key: KeyJson,
    ttl: Option<String>,
    lease: Option<u64>,
}

#[derive(JsonSchema)]
pub struct TransactionResult {
    /// Whether every `compare` has held.
    succeeded: bool,
    /// The revision of the store; missing in a nested result.
    revision: Option<u64>,
    results: Vec<OperationResult>,
}

/// Only the field of the operation is present. `get` is null if the key does not exist.
#[derive(JsonSchema)]
#[schemars(extend("minProperties" = 1, "maxProperties" = 1))]
struct OperationResult {
    put: Option<PutResult>,
    delete: Option<DeleteResult>,
    get: Option<ReceivedItem>,
    list: Option<ReceivedPage>,
    expire: Option<ExpireResult>,
    transaction: Option<TransactionResult>,
}

#[derive(JsonSchema)]
struct PutResult {
    created: bool,
    version: u64,
}

#[derive(JsonSchema)]
struct DeleteResult {
    deleted: u64,
}

#[derive(JsonSchema)]
struct ExpireResult {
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
