//! Encodes requests and their results to send them from one node to another.
//!
//! ```text
//! version u8 | head | values
//! ```
//!
//! In this file, *values* are all fields that can be large. The head is the rest of the request or
//! result in bincode, followed by the length of each value. Values never pass through bincode: they
//! follow the head as raw bytes. So decoding copies no value, and encoding copies none if there is
//! only one. Integers are little-endian and of fixed width. The order of variants and fields in
//! [`crate::request`] is part of the format.
//!
//! Decoding returns [`Malformed`] for bytes that are not a valid message and never panics. Decoding
//! allocates at most 64 MiB at a time (`HEAD_BYTES_MAX`). The transport limits the size of the
//! whole message.

use std::mem;

use bincode::config::{Configuration, Fixint, Limit, LittleEndian};
use bincode::error::DecodeError;
use bytes::Bytes;
use raft_core::state_machine::Malformed;
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::request::{Answer, Failure, LIST_ITEMS_MAX, Listed, OperationResult, Request};
use crate::sharding::ShardAnswer;

/// The only version of the format that this program reads and writes.
const VERSION: u8 = 5;

/// The longest head, in bytes: 64 MiB. In practice, the largest head belongs to a list of 10,000
/// keys of 4096 bytes each.
const HEAD_BYTES_MAX: usize = 64 << 20;

const FORMAT: Configuration<LittleEndian, Fixint, Limit<HEAD_BYTES_MAX>> =
    bincode::config::standard().with_fixed_int_encoding().with_limit::<HEAD_BYTES_MAX>();

/// An encoded message. The two parts are sent one after the other.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Parts {
    /// The version and the head.
    pub head: Bytes,
    /// All values, one after the other. If there is only one value, it is shared with the original
    /// request or result, not copied.
    pub values: Bytes,
}

impl Parts {
    /// The length of both parts together.
    pub fn len(&self) -> usize {
        self.head.len() + self.values.len()
    }

    /// Whether both parts are empty, which an encoded message never is.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Copies both parts into one buffer.
    pub fn to_bytes(&self) -> Bytes {
        [&self.head[..], &self.values[..]].concat().into()
    }
}

/// Encodes a request.
pub fn encode_request(request: &Request) -> Parts {
    encode(request.clone(), request_values)
}

/// Decodes a request and checks it with [`Request::validate`].
pub fn decode_request(bytes: &Bytes) -> Result<Request, Malformed> {
    let request: Request = decode("request", bytes, request_values)?;
    request.validate().map_err(|why| malformed("request", why))?;
    Ok(request)
}

/// Encodes the result of a request.
pub fn encode_result(result: &Result<Answer, Failure>) -> Parts {
    encode(result.clone(), result_values)
}

/// Decodes the result of a request.
pub fn decode_result(bytes: &Bytes) -> Result<Result<Answer, Failure>, Malformed> {
    let result = decode("result", bytes, result_values)?;
    match &result {
        Ok(Answer::Listed(listed)) if (LIST_ITEMS_MAX as usize) < listed.items.len() => {
            let count = listed.items.len();
            Err(malformed("result", format_args!("{count} items, at most {LIST_ITEMS_MAX}")))
        }
        _ => Ok(result),
    }
}

/// The fields of a request that are sent as raw bytes.
fn request_values(request: &mut Request) -> Vec<&mut Bytes> {
    match request {
        Request::Put { value, .. } => vec![value],
        Request::Transaction { command, .. } => vec![command],
        Request::SetMap { text, .. } => vec![text],
        Request::Get { .. }
        | Request::Shard(_)
        | Request::Delete { .. }
        | Request::Lease { .. }
        | Request::List { .. }
        | Request::Compact { .. } => Vec::new(),
    }
}

/// The fields of a result that are sent as raw bytes.
fn result_values(result: &mut Result<Answer, Failure>) -> Vec<&mut Bytes> {
    fn values_of(listed: &mut Listed) -> impl Iterator<Item = &mut Bytes> {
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

fn encode<T: Serialize>(mut message: T, values_of: fn(&mut T) -> Vec<&mut Bytes>) -> Parts {
    let mut values: Vec<Bytes> = values_of(&mut message).into_iter().map(mem::take).collect();
    let length = |value: &Bytes| u32::try_from(value.len()).expect("a value is at most 1 GiB long");
    let lengths: Vec<u32> = values.iter().map(length).collect();
    let mut head = Vec::with_capacity(128);
    head.push(VERSION);
    let head_length = bincode::serde::encode_into_std_write((message, lengths), &mut head, FORMAT)
        .expect("requests and results can be encoded, and writing to memory cannot fail");
    assert!(
        head_length <= HEAD_BYTES_MAX,
        "the message head has {head_length} bytes; the limit is 64 MiB"
    );
    let values = if values.len() == 1 { values.remove(0) } else { values.concat().into() };
    Parts { head: head.into(), values }
}

fn decode<T: DeserializeOwned>(
    what: &str,
    bytes: &Bytes,
    values_of: fn(&mut T) -> Vec<&mut Bytes>,
) -> Result<T, Malformed> {
    let head = match bytes.split_first() {
        Some((&VERSION, head)) => head,
        Some((version, _)) => {
            return Err(malformed(what, format_args!("version {version}, expected {VERSION}")));
        }
        None => return Err(malformed(what, "no bytes")),
    };
    let ((mut message, lengths), head_length): ((T, Vec<u32>), usize) =
        decode_head(head).map_err(|why| malformed(what, why))?;
    let mut rest = bytes.slice(1 + head_length..);
    let values = values_of(&mut message);
    if values.len() != lengths.len() || values.iter().any(|value| !value.is_empty()) {
        return Err(malformed(what, "the lengths do not match the values"));
    }
    for (value, length) in values.into_iter().zip(lengths) {
        let length = length as usize;
        if rest.len() < length {
            let left = rest.len();
            return Err(malformed(what, format_args!("a value of {length} bytes, {left} left")));
        }
        *value = rest.split_to(length);
    }
    if !rest.is_empty() {
        return Err(malformed(what, format_args!("{} bytes after the end", rest.len())));
    }
    Ok(message)
}

/// Decodes the head. bincode allocates as much memory as a length field claims before it checks
/// that the bytes exist. Its only safeguard is a size limit, which must be a constant. Short
/// messages get a lower limit, so that a corrupt length wastes little memory.
fn decode_head<T: DeserializeOwned>(head: &[u8]) -> Result<(T, usize), DecodeError> {
    const SHORT_BYTES_MAX: usize = 1 << 20;
    match head.len() <= SHORT_BYTES_MAX {
        true => bincode::serde::decode_from_slice(head, FORMAT.with_limit::<SHORT_BYTES_MAX>()),
        false => bincode::serde::decode_from_slice(head, FORMAT),
    }
}

fn malformed(what: &str, why: impl std::fmt::Display) -> Malformed {
    Malformed::new(format!("invalid {what}: {why}"))
}

/// [`carp::Moved`] is encoded as the JSON that clients get: parsing that JSON also validates the
/// value.
pub(crate) mod moved_as_json {
    use carp::Moved;
    use serde::de::Error;
    use serde::{Deserialize, Deserializer, Serialize, Serializer};

    pub fn serialize<S: Serializer>(moved: &Moved, serializer: S) -> Result<S::Ok, S::Error> {
        moved.to_json().serialize(serializer)
    }

    pub fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Box<Moved>, D::Error> {
        let json = String::deserialize(deserializer)?;
        let moved = Moved::from_json(json.as_bytes());
        moved.map(Box::new).ok_or_else(|| D::Error::custom("not a valid redirect"))
    }
}
