//! Converts transactions (the store's [`Command`]) to and from JSON. The JSON of their results is
//! in [`transaction_result`](super::transaction_result).
//!
//! ```json
//! {
//!   "compare": [{"key": "a", "target": "version", "op": "=", "value": 0}],
//!   "success": [{"put": {"key": "a", "value": "1"}}, {"delete": {"prefix": "old/"}}],
//!   "failure": [{"get": {"key": "a"}}]
//! }
//! ```

mod lists;

use std::borrow::Cow;
use std::fmt;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use serde::de::Visitor;
use serde::{Deserialize, Deserializer};
use serde_json::{Map, Value, json};

use super::{ValueEncoding, decode_cursor, encode_cursor};
use crate::key_range::KeyRange;
use crate::keys::{Expiry, KEY_BYTES_MAX, LIST_ITEMS_MAX, ListQuery, ListShape};
use crate::transaction::{
    Command, Compare, KeyOrRange, NO_TTL_VERSION, Operation, Predicate, RecordField, Relation,
    decode_number,
};
use crate::units::parse_duration;

/// Parses a transaction whose values are text. The error says what is wrong and where.
pub fn parse(json: &[u8]) -> Result<Command, String> {
    parse_with_encoding(json, ValueEncoding::Text)
}

/// Like [`parse`], for a transaction whose values have the given encoding. Both stop at the first
/// operation with which the transaction is too large.
pub fn parse_with_encoding(json: &[u8], encoding: ValueEncoding) -> Result<Command, String> {
    let json = crate::text::json::of_body(json)?;
    let mut input = serde_json::Deserializer::from_slice(&json);
    let command = lists::read(&mut input, encoding == ValueEncoding::Base64);
    command.and_then(|it| input.end().map(|()| it)).map_err(|error| error.to_string())
}

/// Every field that an operation or a compare (a condition of the transaction) can have. Each
/// `into_*` method takes the fields that it uses, and `reject_unused_fields` rejects any that
/// remain. A `_b64` field is the base64 alternative to the field without that suffix.
#[derive(Default, Deserialize)]
#[serde(deny_unknown_fields, default)]
struct Fields<'a> {
    #[serde(borrow)]
    key: Option<Text<'a>>,
    #[serde(borrow)]
    key_b64: Option<Text<'a>>,
    #[serde(borrow)]
    prefix: Option<Text<'a>>,
    #[serde(borrow)]
    prefix_b64: Option<Text<'a>>,
    #[serde(borrow)]
    start: Option<Text<'a>>,
    #[serde(borrow)]
    start_b64: Option<Text<'a>>,
    #[serde(borrow)]
    end: Option<Text<'a>>,
    #[serde(borrow)]
    end_b64: Option<Text<'a>>,
    #[serde(borrow)]
    value: Option<Scalar<'a>>,
    #[serde(borrow)]
    value_b64: Option<Text<'a>>,
    target: Option<Target>,
    op: Option<CompareOp>,
    limit: Option<u32>,
    reverse: Option<bool>,
    /// Whether a list returns only keys, without values.
    keys: Option<bool>,
    /// Whether a list returns only the number of keys.
    count: Option<bool>,
    #[serde(borrow)]
    cursor: Option<Text<'a>>,
    #[serde(borrow)]
    ttl: Option<Text<'a>>,
    lease: Option<u64>,
    keep_ttl: Option<bool>,
}

/// A string, borrowed from the document if it has no escapes.
#[derive(Deserialize)]
struct Text<'a>(#[serde(borrow)] Cow<'a, str>);

/// A number or a string.
enum Scalar<'a> {
    Number(u64),
    Text(Cow<'a, str>),
}

/// The property of a key that a compare tests.
#[derive(Clone, Copy, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema), schemars(rename = "CompareTarget"))]
#[serde(rename_all = "snake_case")]
pub(crate) enum Target {
    Version,
    #[serde(alias = "create")]
    CreateRevision,
    #[serde(alias = "mod", alias = "mod_revision")]
    Revision,
    Lease,
    Value,
}

#[derive(Clone, Copy, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub(crate) enum CompareOp {
    #[serde(rename = "=", alias = "==")]
    Equal,
    #[serde(rename = "!=")]
    NotEqual,
    #[serde(rename = ">")]
    Greater,
    #[serde(rename = "<")]
    Less,
}

impl<'a> Fields<'a> {
    fn into_put(mut self: Box<Self>, is_base64: bool) -> Result<Operation, String> {
        let value = match self.value.take() {
            Some(Scalar::Number(number)) => {
                return Err(format!("the value of a put must be a string: \"{number}\""));
            }
            Some(Scalar::Text(text)) => Some(Text(text)),
            None => None,
        };
        let value = decode_value(value, self.value_b64.take(), is_base64)?
            .ok_or("a put needs a `value`")?;
        let key = self.take_key()?.ok_or("a put needs a `key`")?;
        let keeps_expiry = self.keep_ttl.take() == Some(true);
        self.reject_unused_fields("put")?;
        Ok(match keeps_expiry {
            true => Operation::PutKeepingExpiry { key, value: Some(value) },
            false => Operation::Put { key, value },
        })
    }

    fn into_delete(mut self: Box<Self>) -> Result<Operation, String> {
        let keys = self.take_key_or_range("delete")?;
        self.reject_unused_fields("delete")?;
        // The default range covers all keys. Refuse it, so that an accidentally empty prefix does
        // not delete everything.
        if keys == KeyOrRange::Range(KeyRange::default()) {
            return Err(
                "a delete needs a `key`, or a `prefix`, `start` or `end` that is not empty".into(),
            );
        }
        Ok(Operation::Delete(keys))
    }

    fn into_get(mut self: Box<Self>) -> Result<Operation, String> {
        let key =
            self.take_key()?.ok_or("a get needs a `key`; to read several keys, use `list`")?;
        self.reject_unused_fields("get")?;
        Ok(Operation::Get(key))
    }

    fn into_list(mut self: Box<Self>) -> Result<Operation, String> {
        let range = self.take_range()?.unwrap_or_default();
        let shape = match (self.keys.take(), self.count.take()) {
            (Some(true), Some(true)) => return Err("give `keys` or `count`, not both".to_owned()),
            (Some(true), _) => ListShape::Keys,
            (_, Some(true)) => ListShape::Count,
            _ => ListShape::Items,
        };
        let after = match self.cursor.take() {
            Some(Text(cursor)) => Some(
                decode_cursor(cursor.as_bytes())
                    .ok_or("`cursor` must be the `next` field of a page")?,
            ),
            None => None,
        };
        let limit = self.limit.take().unwrap_or(LIST_ITEMS_DEFAULT);
        if !(1..=LIST_ITEMS_MAX).contains(&limit) {
            return Err(format!("`limit` must be between 1 and {LIST_ITEMS_MAX}"));
        }
        let reverse = self.reverse.take().unwrap_or(false);
        self.reject_unused_fields("list")?;
        Ok(Operation::List(Box::new(ListQuery { range, reverse, after, limit, shape })))
    }

    fn into_expire(mut self: Box<Self>) -> Result<Operation, String> {
        let expiry = match (self.ttl.take(), self.lease.take()) {
            (None, None) => Expiry::Never,
            (Some(Text(ttl)), None) => {
                let ttl_ms = parse_duration(&ttl)?.as_millis();
                Expiry::After { ttl_ms: u64::try_from(ttl_ms).unwrap_or(u64::MAX) }
            }
            (None, Some(id)) => Expiry::WithLease { id },
            (Some(_), Some(_)) => return Err("give `ttl` or `lease`, not both".to_owned()),
        };
        let key = self.take_key()?.ok_or("an expire needs a `key`")?;
        self.reject_unused_fields("expire")?;
        Ok(Operation::Expire { key, expiry })
    }

    fn into_compare(mut self, is_base64: bool) -> Result<Compare, String> {
        let relation = match self.op.take() {
            None | Some(CompareOp::Equal) => Relation::Equal,
            Some(CompareOp::NotEqual) => Relation::NotEqual,
            Some(CompareOp::Greater) => Relation::Greater,
            Some(CompareOp::Less) => Relation::Less,
        };
        let field = match self.target.take() {
            Some(Target::Version) => Some(RecordField::Version),
            Some(Target::CreateRevision) => Some(RecordField::CreateRevision),
            Some(Target::Revision) => Some(RecordField::ModRevision),
            Some(Target::Lease) => Some(RecordField::Lease),
            Some(Target::Value) | None => None,
        };
        let predicate = match (field, self.value.take()) {
            (Some(field), Some(Scalar::Number(number))) => decode_number(field, relation, number),
            (Some(_), _) => return Err("this `target` must be compared with a number".to_owned()),
            (None, Some(Scalar::Number(_))) => {
                return Err(
                    "a value must be compared with a string; to compare a number, set `target` \
                     to version, revision, create_revision or lease"
                        .to_owned(),
                );
            }
            (None, text) => {
                let text = text.and_then(|it| match it {
                    Scalar::Text(text) => Some(Text(text)),
                    Scalar::Number(_) => None,
                });
                let value = decode_value(text, self.value_b64.take(), is_base64)?;
                Predicate::Value(relation, value.ok_or("a compare needs a `value`")?)
            }
        };
        let keys = self.take_key_or_range("compare")?;
        self.reject_unused_fields("compare")?;
        Ok(Compare { keys, predicate })
    }

    fn take_key(&mut self) -> Result<Option<Bytes>, String> {
        match decode_field("key", self.key.take(), self.key_b64.take())? {
            Some(key) if key.is_empty() || KEY_BYTES_MAX < key.len() => {
                Err(format!("a key must be 1 to {KEY_BYTES_MAX} bytes long"))
            }
            key => Ok(key),
        }
    }

    fn take_range(&mut self) -> Result<Option<KeyRange>, String> {
        let prefix = decode_field("prefix", self.prefix.take(), self.prefix_b64.take())?;
        let start = decode_field("start", self.start.take(), self.start_b64.take())?;
        let end = decode_field("end", self.end.take(), self.end_b64.take())?;
        let given_bounds = [&prefix, &start, &end].into_iter().flatten();
        if given_bounds.clone().any(|bound| !is_valid_bound(bound)) {
            return Err(format!("a range bound must be at most {KEY_BYTES_MAX} bytes long"));
        }
        if given_bounds.count() == 0 {
            return Ok(None);
        }
        let range = KeyRange { start: start.unwrap_or_default(), end: end.unwrap_or_default() };
        Ok(Some(range.intersection(KeyRange::with_prefix(&prefix.unwrap_or_default()))))
    }

    fn take_key_or_range(&mut self, item_kind: &str) -> Result<KeyOrRange, String> {
        match (self.take_key()?, self.take_range()?) {
            (Some(key), None) => Ok(KeyOrRange::One(key)),
            (None, Some(range)) => Ok(KeyOrRange::Range(range)),
            (None, None) => Err(format!("a {item_kind} needs a `key`, `prefix`, `start` or `end`")),
            (Some(_), Some(_)) => Err("give a `key` or a range, not both".to_owned()),
        }
    }

    /// Fails if any field is still set. The caller has taken all fields that it uses, so a
    /// remaining field is a mistake, such as `limit` in a put. `item_kind`, such as "put", is for
    /// the error message.
    fn reject_unused_fields(&self, item_kind: &str) -> Result<(), String> {
        let unused_fields = [
            ("key", self.key.is_some() || self.key_b64.is_some()),
            ("prefix", self.prefix.is_some() || self.prefix_b64.is_some()),
            ("start", self.start.is_some() || self.start_b64.is_some()),
            ("end", self.end.is_some() || self.end_b64.is_some()),
            ("value", self.value.is_some() || self.value_b64.is_some()),
            ("target", self.target.is_some()),
            ("op", self.op.is_some()),
            ("limit", self.limit.is_some()),
            ("reverse", self.reverse.is_some()),
            ("keys", self.keys.is_some()),
            ("count", self.count.is_some()),
            ("cursor", self.cursor.is_some()),
            ("ttl", self.ttl.is_some()),
            ("lease", self.lease.is_some()),
            ("keep_ttl", self.keep_ttl.is_some()),
        ];
        match unused_fields.iter().find(|(_, is_set)| *is_set) {
            Some((field, _)) => Err(format!("`{field}` is not a field of a {item_kind}")),
            None => Ok(()),
        }
    }
}

/// Whether the bytes are short enough to bound a range. The range of a single key ends at that key
/// followed by a zero byte, also if the key has the maximum length.
pub fn is_valid_bound(bound: &[u8]) -> bool {
    bound.strip_suffix(b"\0").unwrap_or(bound).len() <= KEY_BYTES_MAX
}

/// The default `limit` of a list operation.
pub const LIST_ITEMS_DEFAULT: u32 = 1000;

/// The bytes given in `value` or `value_b64`. `is_base64` says whether `value` is base64 too.
fn decode_value(
    value: Option<Text<'_>>,
    value_b64: Option<Text<'_>>,
    is_base64: bool,
) -> Result<Option<Bytes>, String> {
    match (value, value_b64) {
        (Some(Text(value)), None) if is_base64 => match STANDARD.decode(value.as_bytes()) {
            Ok(bytes) => Ok(Some(bytes.into())),
            Err(_) => Err("`value` is not base64".to_owned()),
        },
        (value, value_b64) => decode_field("value", value, value_b64),
    }
}

/// The bytes of a field that is given as text or as base64.
fn decode_field(
    name: &str,
    text: Option<Text<'_>>,
    base64: Option<Text<'_>>,
) -> Result<Option<Bytes>, String> {
    match (text, base64) {
        (None, None) => Ok(None),
        (Some(Text(text)), None) => Ok(Some(text.into_owned().into())),
        (None, Some(Text(base64))) => match STANDARD.decode(base64.as_bytes()) {
            Ok(bytes) => Ok(Some(bytes.into())),
            Err(_) => Err(format!("`{name}_b64` is not base64")),
        },
        (Some(_), Some(_)) => Err(format!("give `{name}` or `{name}_b64`, not both")),
    }
}

impl<'de: 'a, 'a> Deserialize<'de> for Scalar<'a> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Scalar<'a>, D::Error> {
        struct ScalarVisitor;
        impl<'de> Visitor<'de> for ScalarVisitor {
            type Value = Scalar<'de>;

            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str("a string or a whole number")
            }

            fn visit_u64<E>(self, number: u64) -> Result<Scalar<'de>, E> {
                Ok(Scalar::Number(number))
            }

            fn visit_borrowed_str<E>(self, text: &'de str) -> Result<Scalar<'de>, E> {
                Ok(Scalar::Text(text.into()))
            }

            fn visit_str<E>(self, text: &str) -> Result<Scalar<'de>, E> {
                Ok(Scalar::Text(text.to_owned().into()))
            }
        }
        deserializer.deserialize_any(ScalarVisitor)
    }
}

/// Converts a transaction to the JSON that [`parse`] reads.
///
/// Returns `None` if the transaction uses something that the JSON format cannot express:
/// `Predicate::RevisionAmong`, `Predicate::RevisionNotAmong`, `Predicate::UnchangedSince`, `Operation::Query` or
/// `Operation::PutKeepingExpiry` without a value.
pub fn to_json(command: &Command) -> Option<Value> {
    let compares: Vec<Value> = command.compares.iter().map(compare_json).collect::<Option<_>>()?;
    let operations_json =
        |list: &[Operation]| list.iter().map(operation_json).collect::<Option<Vec<_>>>();
    Some(json!({
        "compare": compares,
        "success": operations_json(&command.then)?,
        "failure": operations_json(&command.otherwise)?,
    }))
}

fn compare_json(compare: &Compare) -> Option<Value> {
    let mut fields = key_selector_fields(&compare.keys);
    let relation = match &compare.predicate {
        Predicate::Number(field, relation, number) => {
            let target = match field {
                RecordField::Version => "version",
                RecordField::CreateRevision => "create_revision",
                RecordField::ModRevision => "revision",
                RecordField::Lease => "lease",
            };
            fields.insert("target".to_owned(), target.into());
            fields.insert("value".to_owned(), (*number).into());
            relation
        }
        Predicate::Value(relation, value) => {
            insert_bytes(&mut fields, "value", value);
            relation
        }
        Predicate::HasNoTtl => {
            fields.insert("target".into(), "version".into());
            fields.insert("value".into(), NO_TTL_VERSION.into());
            &Relation::Less
        }
        _ => return None,
    };
    let op = match relation {
        Relation::Equal => "=",
        Relation::NotEqual => "!=",
        Relation::Greater => ">",
        Relation::Less => "<",
    };
    fields.insert("op".to_owned(), op.into());
    Some(fields.into())
}

fn operation_json(operation: &Operation) -> Option<Value> {
    Some(match operation {
        Operation::Put { key, value } | Operation::PutKeepingExpiry { key, value: Some(value) } => {
            let mut fields = key_selector_fields(&KeyOrRange::One(key.clone()));
            insert_bytes(&mut fields, "value", value);
            if matches!(operation, Operation::PutKeepingExpiry { .. }) {
                fields.insert("keep_ttl".to_owned(), true.into());
            }
            json!({ "put": fields })
        }
        Operation::Delete(keys) => json!({ "delete": key_selector_fields(keys) }),
        Operation::Get(key) => json!({ "get": key_selector_fields(&KeyOrRange::One(key.clone())) }),
        Operation::List(query) => {
            let mut fields = key_selector_fields(&KeyOrRange::Range(query.range.clone()));
            fields.insert("limit".to_owned(), query.limit.into());
            fields.insert("reverse".to_owned(), query.reverse.into());
            fields.insert("keys".to_owned(), (query.shape == ListShape::Keys).into());
            fields.insert("count".to_owned(), (query.shape == ListShape::Count).into());
            if let Some(after) = &query.after {
                fields.insert("cursor".to_owned(), encode_cursor(after).into());
            }
            json!({ "list": fields })
        }
        Operation::Expire { key, expiry } => {
            let mut fields = key_selector_fields(&KeyOrRange::One(key.clone()));
            match expiry {
                Expiry::Never => {}
                Expiry::After { ttl_ms } => {
                    fields.insert("ttl".to_owned(), format!("{ttl_ms}ms").into());
                }
                Expiry::WithLease { id } => drop(fields.insert("lease".to_owned(), (*id).into())),
            }
            json!({ "expire": fields })
        }
        Operation::Transaction(inner) => json!({ "transaction": to_json(inner)? }),
        Operation::Query(_) | Operation::PutKeepingExpiry { .. } => return None,
    })
}

/// Adds a field as text, or as base64 if escapes would make the text much longer. A control
/// character takes six bytes, and a server allows only for a body of twice a transaction's size.
fn insert_bytes(fields: &mut Map<String, Value>, name: &str, bytes: &[u8]) {
    let added_bytes = |byte: &u8| match byte {
        b'"' | b'\\' | b'\n' | b'\r' | b'\t' => 1,
        ..0x20 => 5,
        _ => 0,
    };
    if bytes.iter().map(added_bytes).sum::<u64>() <= bytes.len() as u64 / 2 {
        super::insert_bytes(fields, name, bytes);
    } else {
        fields.insert(format!("{name}_b64"), STANDARD.encode(bytes).into());
    }
}

fn key_selector_fields(keys: &KeyOrRange) -> Map<String, Value> {
    let mut fields = Map::new();
    match keys {
        KeyOrRange::One(key) => insert_bytes(&mut fields, "key", key),
        KeyOrRange::Range(range) => {
            insert_bytes(&mut fields, "start", &range.start);
            insert_bytes(&mut fields, "end", &range.end);
        }
    }
    fields
}

#[cfg(test)]
mod tests {
    use super::*;

    fn bytes(text: &'static str) -> Bytes {
        Bytes::from_static(text.as_bytes())
    }

    #[test]
    fn utf16_needs_a_mark() {
        assert_eq!(parse(b"\xff\xfe{\0}\0"), parse(b"{}"));
        assert_eq!(parse(b"{\0}\0"), Err(crate::text::NOT_TEXT.to_owned()));
    }

    #[test]
    fn a_transaction_is_read_from_json() {
        let json = br#"{
            "compare": [{"key": "a", "target": "version", "op": "=", "value": 0},
                        {"prefix": "b/", "target": "mod", "op": "<", "value": 7},
                        {"key": "c", "value": "x\ny"}],
            "success": [{"put": {"key_b64": "/w==", "value": "1"}}, {"delete": {"prefix": "old/"}},
                        {"transaction": {"success": [{"list": {"start": "a", "keys": true}}]}}],
            "failure": [{"get": {"key": "a"}}, {"expire": {"key": "a", "ttl": "30s"}},
                        {"expire": {"key": "a", "lease": 7}}]
        }"#;
        let command = parse(json).unwrap();
        let list = ListQuery {
            range: KeyRange { start: bytes("a"), end: Bytes::new() },
            limit: 1000,
            shape: ListShape::Keys,
            ..ListQuery::default()
        };
        let inner = Command { then: vec![Operation::List(Box::new(list))], ..Command::default() };
        let compares = vec![
            Compare { keys: KeyOrRange::One(bytes("a")), predicate: Predicate::ABSENT },
            Compare {
                keys: KeyOrRange::Range(KeyRange::with_prefix(b"b/")),
                predicate: Predicate::Number(RecordField::ModRevision, Relation::Less, 7),
            },
            Compare {
                keys: KeyOrRange::One(bytes("c")),
                predicate: Predicate::Value(Relation::Equal, bytes("x\ny")),
            },
        ];
        let then = vec![
            Operation::Put { key: Bytes::from_static(b"\xff"), value: bytes("1") },
            Operation::Delete(KeyOrRange::Range(KeyRange::with_prefix(b"old/"))),
            Operation::Transaction(Box::new(inner)),
        ];
        let otherwise = vec![
            Operation::Get(bytes("a")),
            Operation::Expire { key: bytes("a"), expiry: Expiry::After { ttl_ms: 30_000 } },
            Operation::Expire { key: bytes("a"), expiry: Expiry::WithLease { id: 7 } },
        ];
        assert_eq!(command, Command { compares, then, otherwise });
        assert_eq!(parse(to_json(&command).unwrap().to_string().as_bytes()), Ok(command));
        assert_eq!(parse(b"{}"), Ok(Command::default()));
    }

    /// These texts have no end, which a parser that stops at the limit never notices.
    #[test]
    fn the_parser_stops_at_the_limit() {
        let [long, half] = [4000, 4 << 20].map(|length| "x".repeat(length));
        let hundred = [r#"{"get":{"key":"a"}}"#; 100].join(",");
        for (list, item, count) in [
            ("success", r#"{"get":{"key":"a"}}"#.to_owned(), 131_073),
            ("failure", r#"{"transaction":{}}"#.to_owned(), 131_073),
            ("success", format!(r#"{{"transaction":{{"failure":[{hundred}]}}}}"#), 1298),
            ("compare", r#"{"key":"a","value":""}"#.to_owned(), 131_073),
            ("compare", format!(r#"{{"key":"a","value":"{half}"}}"#), 2),
            ("success", format!(r#"{{"put":{{"key":"a","value":"{half}"}}}}"#), 3),
            ("success", format!(r#"{{"get":{{"key":"{long}"}}}}"#), 2098),
            ("success", format!(r#"{{"list":{{"prefix":"{long}"}}}}"#), 1049),
        ] {
            let open = format!(r#"{{"{list}":[{item}{}"#, format!(",{item}").repeat(count - 2));
            assert!(parse(format!("{open}]}}").as_bytes()).is_ok(), "{item:.40}");
            let error = parse(format!("{open},{item},").as_bytes()).map(drop).unwrap_err();
            assert!(error.contains("at most 8 MiB"), "{item:.40}: {error}");
        }
    }

    #[test]
    fn an_invalid_transaction_is_refused_with_a_reason() {
        for (json, expected_error) in [
            ("", "EOF"),
            ("7", "invalid type"),
            ("{}{}", "trailing characters"),
            (r#"{"succes":[]}"#, "unknown field `succes`"),
            (r#"{"success":[],"success":[]}"#, "duplicate field `success`"),
            (r#"{"success":[{"putt":{}}]}"#, "unknown variant `putt`"),
            (r#"{"success":[{"put":{"key":"a"}}]}"#, "a put needs a `value`"),
            (r#"{"success":[{"put":{"key":"a","value":7}}]}"#, "be a string: \"7\""),
            (r#"{"success":[{"put":{"value":"a"}}]}"#, "a put needs a `key`"),
            (r#"{"success":[{"put":{"key":"","value":"a"}}]}"#, "1 to 4096 bytes"),
            (
                r#"{"success":[{"put":{"key":"a","value":"b","limit":1}}]}"#,
                "`limit` is not a field",
            ),
            (r#"{"success":[{"get":{"prefix":"a"}}]}"#, "use `list`"),
            (r#"{"success":[{"delete":{}}]}"#, "a delete needs a `key`"),
            (r#"{"success":[{"delete":{"key":"a","end":"b"}}]}"#, "not both"),
            (r#"{"success":[{"list":{"limit":0}}]}"#, "between 1 and 10000"),
            (r#"{"success":[{"get":{"key_b64":"?"}}]}"#, "`key_b64` is not base64"),
            (r#"{"compare":[{"key":"a","target":"version","value":"1"}]}"#, "with a number"),
            (r#"{"compare":[{"key":"a","value":1}]}"#, "compared with a string"),
            (r#"{"compare":[{"key":"a","op":"~","value":"1"}]}"#, "unknown variant `~`"),
            (r#"{"compare":[{"key":"a"}]}"#, "needs a `value`"),
            (r#"{"compare":[{"key":"a","value":-1}]}"#, "a string or a whole number"),
        ] {
            let error = parse(json.as_bytes()).expect_err(json);
            assert!(error.contains(expected_error), "{json}: {error}");
        }
        let deeply_nested = "{\"success\":[{\"transaction\":".repeat(1000);
        assert!(parse(deeply_nested.as_bytes()).unwrap_err().contains("recursion limit"));
    }
}
