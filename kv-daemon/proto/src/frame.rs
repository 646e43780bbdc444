//! The frames of gRPC. A frame consists of a compression flag (1 byte), the message length (4 bytes,
//! big-endian), and the message.

use bytes::{Buf, BufMut, Bytes, BytesMut};

use crate::status::{Code, Status};

pub(crate) const FRAME_HEADER_BYTES: usize = 5;

/// A request or a response.
pub trait Protobuf: prost::Message + Default + 'static {}

impl<T: prost::Message + Default + 'static> Protobuf for T {}

/// The whole frame of a message.
///
/// # Panics
/// If the message is larger than 4 GiB.
pub fn encode_frame(message: &impl Protobuf) -> Vec<u8> {
    let length = message.encoded_len();
    let mut out = Vec::with_capacity(FRAME_HEADER_BYTES + length);
    out.put_u8(0);
    out.put_u32(u32::try_from(length).expect("a message is smaller than 4 GiB"));
    message.encode(&mut out).expect("encoding into a Vec cannot run out of space");
    out
}

/// Takes the message of the first frame out of the buffer. `None` if the frame is still incomplete.
///
/// # Errors
/// The message is compressed, or longer than `bytes_max`.
pub fn take_frame(buffer: &mut BytesMut, bytes_max: usize) -> Result<Option<Bytes>, Status> {
    let Some(mut header) = buffer.get(..FRAME_HEADER_BYTES) else { return Ok(None) };
    if header.get_u8() != 0 {
        return Err(Status::new(Code::Unimplemented, "compressed messages are not supported"));
    }
    let length = header.get_u32() as usize;
    if bytes_max < length {
        return Err(Status::TOO_LARGE);
    }
    if buffer.len() - FRAME_HEADER_BYTES < length {
        return Ok(None);
    }
    buffer.advance(FRAME_HEADER_BYTES);
    Ok(Some(buffer.split_to(length).freeze()))
}
