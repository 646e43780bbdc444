//! Corrects the lengths in an encoded message whose fields get other contents while it is sent.

use bytes::BufMut;
use prost::encoding::encode_varint;
use prost::length_delimiter_len;

use crate::encoding::next_length_delimited;
use crate::frame::FRAME_HEADER_BYTES;

/// Contents of fields, in their order and as slices of the encoded message, each with the length of
/// what is sent in its place.
pub type Replacements<'a> = &'a [(&'a [u8], usize)];

/// A copy of an encoded message in which all lengths are right once the contents are replaced.
pub fn message_with_lengths(message: &[u8], mut replacements: Replacements<'_>) -> Vec<u8> {
    let mut out = Vec::new();
    copy_message(message, &mut replacements, &mut out);
    out
}

/// Like [`message_with_lengths`], for a gRPC frame.
pub fn frame_with_lengths(frame: &[u8], mut replacements: Replacements<'_>) -> Vec<u8> {
    let (header, message) = frame.split_at(FRAME_HEADER_BYTES);
    let mut out = header.to_vec();
    let length = copy_message(message, &mut replacements, &mut out);
    (&mut out[1..]).put_u32(u32::try_from(length).expect("a message is smaller than 4 GiB"));
    out
}

/// Returns the length that the message has after the replacements.
fn copy_message(mut rest: &[u8], replacements: &mut Replacements<'_>, out: &mut Vec<u8>) -> usize {
    let (mut uncopied, mut length) = (rest, 0);
    while let Some((&(replaced, new_length), later)) = replacements.split_first()
        && let Ok(Some((_, content))) = next_length_delimited(&mut rest)
    {
        if !content.as_ptr_range().contains(&replaced.as_ptr()) {
            continue;
        }
        let mut copy = Vec::new();
        let content_length = if content.len() == replaced.len() {
            (*replacements, copy) = (later, content.to_vec());
            new_length
        } else {
            copy_message(content, replacements, &mut copy)
        };
        let field_length = length_delimiter_len(content.len()) + content.len();
        let head = &uncopied[..uncopied.len() - rest.len() - field_length];
        out.extend_from_slice(head);
        encode_varint(content_length as u64, out);
        out.extend_from_slice(&copy);
        length += head.len() + length_delimiter_len(content_length) + content_length;
        uncopied = rest;
    }
    out.extend_from_slice(uncopied);
    length + uncopied.len()
}
