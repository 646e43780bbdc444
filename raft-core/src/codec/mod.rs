//! Encodes values as bytes, for the log and for the network. This is the only module that uses
//! bincode.
//!
//! Decoding untrusted bytes returns either a valid value or [`Malformed`] with a reason. Decoding
//! never panics. It may temporarily allocate up to [`HEAD_BYTES_MAX`] bytes, but the decoded value
//! is never much larger than the input. This module does not access files or sockets.
//!
//! bincode is used in its simplest form: little-endian integers of fixed width; lengths are u64,
//! enum variants are u32 in the order of their declaration, and an option is a tag byte followed by
//! its content.
//!
//! The *head* of a message is the part that bincode encodes, at most [`HEAD_BYTES_MAX`] bytes.
//! Commands for the state machine are not part of the head. Their bytes follow the head unchanged,
//! so that the log, the network and the state machine can share one buffer.
//!
//! ```text
//! payload of an entry     kind u8 | bytes
//!   1 noop                none
//!   2 command             the command
//!   3 membership          bincode of Membership
//! ```

mod frame;
mod frame_buffer;
mod side;
pub(crate) mod user_value;

use bincode::config::{Configuration, Fixint, Limit, LittleEndian};
use bincode::enc::write::Writer;
use bincode::error::EncodeError;
use bytes::{Bytes, BytesMut};
use serde::Serialize;
use serde::de::DeserializeOwned;

pub use self::frame::{FRAME_BYTES_MAX, FrameDecoder, encode_frame};
pub(crate) use self::frame_buffer::FrameBuffer;
use crate::legacy;
use crate::membership::Membership;
use crate::state_machine::Malformed;
use crate::types::{Index, LogPosition, Payload, Term};
use crate::write::SnapshotMeta;

/// The maximum length of a value that bincode encodes, such as the head of a message or a
/// membership. The limit does not apply to commands.
pub const HEAD_BYTES_MAX: usize = 16 << 20;

/// The capacity to reserve for a head. Most heads fit: a heartbeat's head has 68 bytes.
const HEAD_BYTES_TYPICAL: usize = 128;

/// The highest term that a message may have, and the highest index that an entry or a snapshot may
/// have. Anything higher is refused as malformed, so that incrementing a term or an index never
/// overflows. No cluster gets that far: it would take 292 years at one increment per nanosecond.
const TERM_OR_INDEX_MAX: u64 = u64::MAX / 2;

const KIND_NOOP: u8 = 1;
const KIND_COMMAND: u8 = 2;
const KIND_MEMBERSHIP: u8 = 3;

const BINCODE_CONFIG: Configuration<LittleEndian, Fixint, Limit<HEAD_BYTES_MAX>> =
    bincode::config::standard().with_fixed_int_encoding().with_limit::<HEAD_BYTES_MAX>();

/// Splits a payload into its kind and its bytes. The bytes of a command are shared, not copied.
#[doc(hidden)]
pub fn encode_payload(payload: &Payload) -> (u8, Bytes) {
    match payload {
        Payload::Noop => (KIND_NOOP, Bytes::new()),
        Payload::Command(command) => (KIND_COMMAND, command.clone()),
        Payload::Membership(membership) => (KIND_MEMBERSHIP, encode_value(membership).into()),
    }
}

/// Decodes a payload of this kind. Do not pass a slice of a larger buffer: a decoded command keeps
/// `bytes` without copying it, so the whole buffer would stay in memory.
#[doc(hidden)]
pub fn decode_payload(kind: u8, bytes: Bytes) -> Result<Payload, Malformed> {
    match kind {
        KIND_NOOP if bytes.is_empty() => Ok(Payload::Noop),
        KIND_NOOP => Err(Malformed::new(format!("a noop with {} payload bytes", bytes.len()))),
        KIND_COMMAND => Ok(Payload::Command(bytes)),
        KIND_MEMBERSHIP => {
            let membership = decode_value(&bytes, "a membership")
                .or_else(|error| legacy::decode_membership(&bytes).ok_or(error))?;
            Ok(Payload::Membership(validate_membership(membership)?))
        }
        _ => Err(Malformed::new(format!("payload kind {kind}, expected 1, 2 or 3"))),
    }
}

/// Encodes the metadata of a snapshot, for the log record that refers to the snapshot and for the
/// header of the snapshot file.
#[doc(hidden)]
pub fn encode_snapshot_meta(meta: &SnapshotMeta) -> Bytes {
    encode_value(meta).into()
}

/// The reverse of [`encode_snapshot_meta`]. Also checks that the index is above 0 and that the
/// membership is valid.
#[doc(hidden)]
pub fn decode_snapshot_meta(bytes: &[u8]) -> Result<SnapshotMeta, Malformed> {
    let meta = decode_value(bytes, "snapshot metadata");
    validate_meta(meta.or_else(|error| legacy::decode_snapshot_meta(bytes).ok_or(error))?)
}

pub(crate) fn encode_value<T: Serialize>(value: &T) -> BytesMut {
    let mut bytes = BytesMut::with_capacity(HEAD_BYTES_TYPICAL);
    append_value(value, &mut bytes);
    bytes
}

/// Appends an encoded value, and returns its length.
fn append_value<T: Serialize>(value: &T, out: &mut BytesMut) -> usize {
    let len_before = out.len();
    bincode::serde::encode_into_writer(value, Appender(out), BINCODE_CONFIG)
        .expect("our own types can always be encoded into memory");
    let len = out.len() - len_before;
    assert!(len <= HEAD_BYTES_MAX, "a head of {len} bytes exceeds the limit");
    len
}

/// Lets bincode append to a buffer. This is faster than going through `io::Write`, which would call
/// `memcpy` for each integer.
struct Appender<'a>(&'a mut BytesMut);

impl Writer for Appender<'_> {
    #[inline(always)]
    fn write(&mut self, bytes: &[u8]) -> Result<(), EncodeError> {
        self.0.extend_from_slice(bytes);
        Ok(())
    }
}

/// Decodes the value at the beginning of `bytes`, and returns the value and its encoded length.
/// `what` names the value in error messages, for example "a membership".
#[inline(always)]
pub(crate) fn decode_leading_value<T: DeserializeOwned>(
    bytes: &[u8],
    what: &str,
) -> Result<(T, usize), Malformed> {
    bincode::serde::decode_from_slice(bytes, BINCODE_CONFIG)
        .map_err(|error| Malformed::new(format!("{what} that cannot be read: {error}")))
}

#[inline(always)]
pub(crate) fn decode_value<T: DeserializeOwned>(bytes: &[u8], what: &str) -> Result<T, Malformed> {
    let (value, decoded_len) = decode_leading_value(bytes, what)?;
    if decoded_len < bytes.len() {
        return Err(Malformed::new(format!(
            "{what} with {} bytes after it",
            bytes.len() - decoded_len
        )));
    }
    Ok(value)
}

fn validate_membership(membership: Membership) -> Result<Membership, Malformed> {
    if membership.is_valid() {
        return Ok(membership);
    }
    Err(Malformed::new(format!("an invalid membership: {membership}")))
}

fn validate_meta(meta: SnapshotMeta) -> Result<SnapshotMeta, Malformed> {
    if meta.position.index == Index::ZERO {
        return Err(Malformed::new("a snapshot at index 0"));
    }
    validate_position("the snapshot", meta.position)?;
    let membership = validate_membership(meta.membership)?;
    Ok(SnapshotMeta { membership, ..meta })
}

/// Checks that the index is not implausibly high, and that index and term are either both 0 or both
/// positive: indexes and terms of real entries start at 1.
fn validate_position(what: &str, position: LogPosition) -> Result<LogPosition, Malformed> {
    if TERM_OR_INDEX_MAX < position.index.0 {
        return Err(Malformed::new(format!("{what} at {position}: the index is implausibly high")));
    }
    if (position.index == Index::ZERO) == (position.term == Term(0)) {
        return Ok(position);
    }
    Err(Malformed::new(format!(
        "{what} at {position}: either both index and term must be 0, or neither"
    )))
}
