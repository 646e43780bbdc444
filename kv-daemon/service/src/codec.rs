//! Encodes requests and their results to send them from one node to another.
//!
//! ```text
//! version u8 | head | values
//! ```
//!
//! In this file, *values* are all fields that can be large. The *head* is encoded with bincode. It
//! holds all other fields, followed by the length of each value. Values never pass through bincode:
//! they follow the head as raw bytes. So decoding never copies a value, and encoding copies values
//! only if there are several. Integers are little-endian and of fixed width. The order of variants
//! and fields in [`crate::request`] is part of the format. What the last release has no variant for is
//! sent in another one, which only `wire_request` and `wire_reason` know.
//!
//! Decoding never panics; it returns [`Malformed`] for bytes that are not a valid message. Decoding
//! allocates at most 64 MiB at a time (`HEAD_BYTES_MAX`). The transport limits the size of the
//! whole message.

mod wire_reason;
mod wire_request;

#[cfg(test)]
#[path = "../../tests/wire/requests.rs"]
mod wire;

use std::mem;

use bincode::config::{Configuration, Fixint, Limit, LittleEndian};
use bincode::error::DecodeError;
use bytes::Bytes;
use kv_api::failure::Failure;
use kv_api::keys::{LIST_ITEMS_MAX, ListResult, OperationResult};
use raft_core::state_machine::Malformed;
use serde::Serialize;
use serde::de::DeserializeOwned;

use self::wire_request::WireRequest;
use crate::request::Answer;
use crate::rights::{Envelope, Principal};
use crate::shard_messages::ShardAnswer;

/// The only version of the format that this program reads and writes.
const VERSION: u8 = 5;

/// The longest head, in bytes: 64 MiB. In practice, the largest head belongs to a list of 10,000
/// keys of 4096 bytes each.
const HEAD_BYTES_MAX: usize = 64 << 20;

const BINCODE_CONFIG: Configuration<LittleEndian, Fixint, Limit<HEAD_BYTES_MAX>> =
    bincode::config::standard().with_fixed_int_encoding().with_limit::<HEAD_BYTES_MAX>();

/// An encoded message. The two parts are sent one after the other.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct EncodedMessage {
    /// The version and the head.
    pub head: Bytes,
    /// All values, one after the other. If there is only one value, it is shared with the original
    /// request or result, not copied.
    pub values: Bytes,
}

impl EncodedMessage {
    /// The length of both parts together.
    pub fn len(&self) -> usize {
        self.head.len() + self.values.len()
    }

    /// Whether both parts are empty. This is always false for an encoded message.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Copies both parts into one buffer.
    pub fn to_bytes(&self) -> Bytes {
        [&self.head[..], &self.values[..]].concat().into()
    }
}

/// Encodes a request, with its user if it has one.
pub fn encode_request(envelope: impl Into<Envelope>) -> EncodedMessage {
    let Envelope { user, request } = envelope.into();
    let only_reads = !request.is_write();
    let message = encode(WireRequest::of(request), WireRequest::values);
    let Some(user) = user else { return message };
    let command = user.guard(&[&message.head, &message.values]);
    encode(
        WireRequest::Transaction { command, only_reads, idempotency_key: None },
        WireRequest::values,
    )
}

/// Decodes a request and checks it with [`Request::validate`](crate::request::Request::validate).
pub fn decode_request(bytes: &Bytes) -> Result<Envelope, Malformed> {
    let (mut wire, mut user) = (decode("request", bytes, WireRequest::values)?, None);
    if let WireRequest::Transaction { command, .. } = &wire
        && let Some((guard, rest)) = Principal::unguard(command).transpose()?
    {
        (wire, user) = (decode("request", &rest, WireRequest::values)?, Some(guard));
    }
    let request = wire.into_request()?;
    request.validate().map_err(|why| malformed("request", why))?;
    Ok(Envelope { user, request })
}

/// Encodes the result of a request.
pub fn encode_result(result: &Result<Answer, Failure>) -> EncodedMessage {
    let result =
        result.clone().map_err(|it| Failure { reason: wire_reason::encode(it.reason), ..it });
    encode(result, result_values)
}

/// Decodes the result of a request.
pub fn decode_result(bytes: &Bytes) -> Result<Result<Answer, Failure>, Malformed> {
    let result = decode("result", bytes, result_values)?;
    let result = result.map_err(|it| Failure { reason: wire_reason::decode(it.reason), ..it });
    match &result {
        Ok(Answer::Listed(listed)) if (LIST_ITEMS_MAX as usize) < listed.items.len() => {
            let count = listed.items.len();
            Err(malformed("result", format_args!("{count} items, at most {LIST_ITEMS_MAX}")))
        }
        _ => Ok(result),
    }
}

/// The fields of a result that are sent as raw bytes.
fn result_values(result: &mut Result<Answer, Failure>) -> Vec<&mut Bytes> {
    fn values_of(listed: &mut ListResult) -> impl Iterator<Item = &mut Bytes> {
        listed.items.iter_mut().map(|(_, record)| &mut record.value)
    }
    match result {
        Ok(Answer::Got { record: Some(record), .. }) => vec![&mut record.value],
        Ok(Answer::Listed(listed)) => values_of(listed).collect(),
        Ok(Answer::Shard(ShardAnswer::Piece(piece))) => vec![piece],
        Ok(Answer::Transaction(result)) => {
            let mut values = Vec::new();
            for operation in &mut result.operations {
                match operation {
                    OperationResult::Got(Some(record)) => values.push(&mut record.value),
                    OperationResult::Listed(listed) => values.extend(values_of(listed)),
                    _ => {}
                }
            }
            values
        }
        _ => Vec::new(),
    }
}

fn encode<T: Serialize>(
    mut message: T,
    values_of: fn(&mut T) -> Vec<&mut Bytes>,
) -> EncodedMessage {
    let mut values: Vec<Bytes> = values_of(&mut message).into_iter().map(mem::take).collect();
    let length_of =
        |value: &Bytes| u32::try_from(value.len()).expect("a value is at most 1 GiB long");
    let lengths: Vec<u32> = values.iter().map(length_of).collect();
    let mut head = Vec::with_capacity(128);
    head.push(VERSION);
    let head_length =
        bincode::serde::encode_into_std_write((message, lengths), &mut head, BINCODE_CONFIG)
            .expect("requests and results can be encoded, and writing to memory cannot fail");
    assert!(
        head_length <= HEAD_BYTES_MAX,
        "the message head has {head_length} bytes; the limit is 64 MiB"
    );
    let values = if values.len() == 1 { values.remove(0) } else { values.concat().into() };
    EncodedMessage { head: head.into(), values }
}

fn decode<T: DeserializeOwned>(
    message_kind: &str,
    bytes: &Bytes,
    values_of: fn(&mut T) -> Vec<&mut Bytes>,
) -> Result<T, Malformed> {
    let head_and_values = match bytes.split_first() {
        Some((&VERSION, head)) => head,
        Some((version, _)) => {
            return Err(malformed(
                message_kind,
                format_args!("version {version}, expected {VERSION}"),
            ));
        }
        None => return Err(malformed(message_kind, "no bytes")),
    };
    let ((mut message, lengths), head_length): ((T, Vec<u32>), usize) =
        decode_head(head_and_values).map_err(|why| malformed(message_kind, why))?;
    let mut rest = bytes.slice(1 + head_length..);
    let value_fields = values_of(&mut message);
    if value_fields.len() != lengths.len() || value_fields.iter().any(|value| !value.is_empty()) {
        return Err(malformed(message_kind, "the lengths do not match the values"));
    }
    for (value, length) in value_fields.into_iter().zip(lengths) {
        let length = length as usize;
        if rest.len() < length {
            let bytes_left = rest.len();
            return Err(malformed(
                message_kind,
                format_args!("a value of {length} bytes, {bytes_left} left"),
            ));
        }
        *value = rest.split_to(length);
    }
    if !rest.is_empty() {
        return Err(malformed(message_kind, format_args!("{} bytes after the end", rest.len())));
    }
    Ok(message)
}

/// Decodes the head, and keeps a corrupt length field from wasting much memory.
///
/// bincode allocates as much memory as a length field says, up to a configured limit, before it
/// checks that the bytes exist. The ideal limit would be the size of the message, but bincode needs
/// a compile-time constant. So there are two limits: 1 MiB for messages up to that size, and
/// `HEAD_BYTES_MAX` for longer ones.
fn decode_head<T: DeserializeOwned>(head_and_values: &[u8]) -> Result<(T, usize), DecodeError> {
    const SHORT_MESSAGE_BYTES_MAX: usize = 1 << 20;
    match head_and_values.len() <= SHORT_MESSAGE_BYTES_MAX {
        true => bincode::serde::decode_from_slice(
            head_and_values,
            BINCODE_CONFIG.with_limit::<SHORT_MESSAGE_BYTES_MAX>(),
        ),
        false => bincode::serde::decode_from_slice(head_and_values, BINCODE_CONFIG),
    }
}

fn malformed(message_kind: &str, why: impl std::fmt::Display) -> Malformed {
    Malformed::new(format!("invalid {message_kind}: {why}"))
}
