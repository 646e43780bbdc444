//! Encodes and decodes the messages of etcd's API: as Protocol Buffers in gRPC frames, or as JSON.
//!

//! An operation in a transaction can take only two bytes when encoded, but 150 bytes of memory when
//! decoded. To bound memory, the operations of a request are counted before the request is decoded.

use std::any::TypeId;

use bytes::{BufMut, Bytes};
use prost::encoding::{DecodeContext, WireType, decode_key, decode_varint, skip_field};
use serde::Serialize;
use serde::de::{DeserializeOwned, IgnoredAny};
use serde_json::{Deserializer, Value};

use crate::TxnRequest;
use crate::frame::{Protobuf, encode_frame};
use crate::status::{Code, Status};

/// The maximum number of compares (conditions) and operations in a transaction, including those of
/// nested transactions.
pub const OPERATIONS_MAX: usize = 20_000;
/// How many of the characters `{`, `[` and `,` a JSON request may contain. This limits the number
/// of operations without parsing the request: a put operation has four such characters.
const JSON_DELIMITERS_MAX: usize = 4 * OPERATIONS_MAX;

/// A request or a response, in any encoding.
pub trait Message: Protobuf + Serialize + DeserializeOwned {}

impl<T: Protobuf + Serialize + DeserializeOwned> Message for T {}

/// How the messages of a call are encoded.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Encoding {
    /// As Protocol Buffers in gRPC frames.
    Grpc,
    /// As one JSON document.
    Json,
    /// The requests are consecutive JSON documents. Each response is a line `{"result":...}`.
    JsonStream,
}

impl Encoding {
    /// Encodes a message. For gRPC, the result is a whole frame.
    ///
    /// # Panics
    /// If the message is larger than 4 GiB or, for JSON, an enum field holds an undefined number.
    pub fn encode(self, message: &impl Message) -> Vec<u8> {
        let (prefix, suffix) = match self {
            Encoding::Grpc => return encode_frame(message),
            Encoding::Json => ("", ""),
            Encoding::JsonStream => ("{\"result\":", "}\n"),
        };
        let mut out = Vec::with_capacity(message.encoded_len());
        out.put_slice(prefix.as_bytes());
        serde_json::to_writer(&mut out, message).expect("enum fields are valid");
        out.put_slice(suffix.as_bytes());
        out
    }

    /// Decodes what [`take_frame`](crate::frame::take_frame) or [`take_json_message`] has returned. Unknown fields are
    /// ignored.
    ///
    /// # Errors
    /// The bytes are not a valid `T`, or contain too many operations.
    pub fn decode<T: Message>(self, bytes: Bytes) -> Result<T, Status> {
        if self != Encoding::Grpc {
            let (json, refusal) = parse_json(&bytes)?;
            return serde_json::from_value(json)
                .map_err(|error| refusal.unwrap_or(Status::invalid(error)));
        }
        if TypeId::of::<T>() == TypeId::of::<TxnRequest>() {
            check_operation_count(&bytes)?;
        }
        T::decode(bytes).map_err(Status::invalid)
    }
}

/// Takes the first JSON document out of a whole body. `None` if there are no more.
///
/// # Errors
/// The body is not valid JSON.
pub fn take_json_message(body: &mut Bytes) -> Result<Option<Bytes>, Status> {
    let mut documents = Deserializer::from_slice(body).into_iter::<IgnoredAny>();
    let first = documents.next().transpose().map_err(Status::invalid)?;
    let length = documents.byte_offset();
    Ok(first.map(|_| body.split_to(length)))
}

/// Parses JSON as etcd does: empty input is an empty message, and `null` fields are ignored. Also
/// returns why a number is refused, which counts only if its field is known.
fn parse_json(text: &[u8]) -> Result<(Value, Option<Status>), Status> {
    // Keys and values do not inflate the count: they are base64, which has no `{`, `[` or `,`.
    if JSON_DELIMITERS_MAX < text.iter().filter(|byte| matches!(byte, b'{' | b'[' | b',')).count() {
        return Err(Status::TOO_MANY_OPERATIONS);
    }
    let text = text.strip_prefix("\u{feff}".as_bytes()).unwrap_or(text);
    let text = if text.trim_ascii().is_empty() { b"{}" } else { text };
    let mut json = serde_json::from_slice(text).map_err(Status::invalid)?;
    let mut refusal = None;
    normalize("", &mut json, &mut refusal);
    Ok((json, refusal))
}

/// Removes nulls, and makes integers of numbers such as `30.0`. The API has no fractions.
fn normalize(field: &str, json: &mut Value, refusal: &mut Option<Status>) {
    /// Lua writes 14 digits.
    const EXACT_MAX: f64 = 1e14;
    const TEXT_BYTES_MAX: usize = 128 << 10;
    let number = match json {
        Value::Object(fields) => {
            fields.retain(|_, value| !value.is_null());
            return fields.iter_mut().for_each(|(name, value)| normalize(name, value, refusal));
        }
        Value::Array(items) => {
            return items.iter_mut().for_each(|it| normalize(field, it, refusal));
        }
        Value::Number(number) if number.is_f64() => number.as_f64(),
        // An error would quote it at up to six times its size. Only base64 is that long.
        Value::String(text) if TEXT_BYTES_MAX < text.len() => {
            if !text.bytes().all(|it| it.is_ascii_graphic()) {
                *text = "a long text that is not base64".to_owned();
            }
            None
        }
        // Base64 has no point.
        Value::String(text) if text.contains('.') && !matches!(field, "name" | "password") => {
            text.parse().ok()
        }
        _ => None,
    };
    let why = match number {
        None => return,
        Some(number) if number.fract() != 0.0 => format!("{field:.40} must be a whole number"),
        Some(number) if number.abs() < EXACT_MAX => return *json = Value::from(number as i64),
        Some(number) => {
            let advice = ". If the client cannot, restore the cluster with --restore-revision-bump, \
                which keeps revisions short but can make fencing numbers go back";
            let advice = if field.ends_with("evision") { advice } else { "" };
            format!(
                "{field:.40} {number:e} may be rounded: write it without a point or an exponent{advice}"
            )
        }
    };
    *refusal = Some(Status::new(Code::InvalidArgument, why));
}

/// Refuses an encoded transaction with more than [`OPERATIONS_MAX`] compares and operations.
fn check_operation_count(transaction: &[u8]) -> Result<(), Status> {
    // Field numbers in `etcd.proto`: the two branches of a `TxnRequest`, and the nested transaction
    // in a `RequestOp`.
    const SUCCESS: u32 = 2;
    const FAILURE: u32 = 3;
    const REQUEST_TXN: u32 = 4;
    let (mut pending_transactions, mut count) = (vec![transaction], 0);
    let mut count_one = || {
        count += 1;
        if OPERATIONS_MAX < count { Err(Status::TOO_MANY_OPERATIONS) } else { Ok(()) }
    };
    while let Some(mut transaction) = pending_transactions.pop() {
        while let Some((field_number, mut operation)) = next_length_delimited(&mut transaction)? {
            count_one()?;
            while matches!(field_number, SUCCESS | FAILURE)
                && let Some((request_field_number, request)) =
                    next_length_delimited(&mut operation)?
            {
                if request_field_number == REQUEST_TXN {
                    count_one()?;
                    pending_transactions.push(request);
                }
            }
        }
    }
    Ok(())
}

/// Advances `message` past its next length-delimited field, skipping fields of other types. Returns
/// the number and the content of that field.
pub(crate) fn next_length_delimited<'a>(
    message: &mut &'a [u8],
) -> Result<Option<(u32, &'a [u8])>, Status> {
    while !message.is_empty() {
        let (field_number, wire_type) = decode_key(message).map_err(Status::invalid)?;
        let before_skip = *message;
        skip_field(wire_type, field_number, message, DecodeContext::default())
            .map_err(Status::invalid)?;
        if wire_type == WireType::LengthDelimited {
            let mut content = &before_skip[..before_skip.len() - message.len()];
            decode_varint(&mut content).map_err(Status::invalid)?;
            return Ok(Some((field_number, content)));
        }
    }
    Ok(None)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::frame::take_frame;
    use crate::request_op::Request;
    use crate::{PutRequest, RequestOp};

    #[test]
    fn json_is_read_and_written_as_by_etcd() {
        let text = r#"{"key":"YQ==","value":null,"lease":7,"prevKv":true,"other":1}"#;
        let put: PutRequest = Encoding::Json.decode(text.into()).unwrap();
        assert_eq!(Encoding::Json.encode(&put), br#"{"key":"YQ==","lease":"7","prev_kv":true}"#);
        assert_eq!(Encoding::Json.decode(Bytes::new()), Ok(PutRequest::default()));
    }

    #[test]
    fn a_long_text_is_refused_without_being_quoted() {
        let decode = |field: &str, text: &str| {
            let json = format!(r#"{{"{field}":"{}"}}"#, text.repeat(200_000));
            Encoding::Json.decode::<PutRequest>(json.into()).map(|it| it.value.len())
        };
        assert!(decode("prev_kv", "\x7f").unwrap_err().message.contains("a long text"));
        assert!(decode("value", "\x7f").is_err());
        assert_eq!((decode("value", "A"), decode("other", "\x7f")), (Ok(150_000), Ok(0)));
    }

    #[test]
    fn the_operations_of_nested_transactions_count_too() {
        let decode_nested = |count| {
            let inner =
                TxnRequest { failure: vec![RequestOp::default(); count], ..Default::default() };
            let success = vec![RequestOp { request: Some(Request::RequestTxn(inner)) }; 2];
            let frame = Encoding::Grpc.encode(&TxnRequest { success, ..Default::default() });
            let message = take_frame(&mut frame[..].into(), usize::MAX).unwrap().unwrap();
            Encoding::Grpc.decode::<TxnRequest>(message).map(drop)
        };
        assert_eq!(decode_nested(OPERATIONS_MAX / 2 - 2), Ok(()));
        assert_eq!(decode_nested(OPERATIONS_MAX / 2), Err(Status::TOO_MANY_OPERATIONS));
    }
}
