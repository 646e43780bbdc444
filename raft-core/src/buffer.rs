//! Creates [`Bytes`] with little memory overhead. A node keeps millions of commands in
//! such buffers.
//!
//! Usually `Bytes` allocates its reference count separately, when it is first cloned. For a command
//! of a few hundred bytes, that allocation adds about 10 % of memory and slows down each write. So
//! for up to 512 bytes, this module puts the data and the reference count in one allocation.

use bytes::Bytes;

/// Copies these bytes into a new buffer that is no larger than needed.
///
/// ```
/// let command = raft_core::internal::buffer::from_slice(b"color=blue");
/// assert_eq!(command, "color=blue");
/// ```
pub fn from_slice(bytes: &[u8]) -> Bytes {
    copy_with_inline_refcount(bytes).unwrap_or_else(|| Bytes::copy_from_slice(bytes))
}

/// Like [`from_slice`], but a vector of more than 512 bytes is not copied; only its spare capacity
/// is released.
pub fn from_vec(bytes: Vec<u8>) -> Bytes {
    copy_with_inline_refcount(&bytes).unwrap_or_else(|| Bytes::from(bytes.into_boxed_slice()))
}

/// The count would push 256 or 512 bytes into the next size class, which costs more than a separate
/// count.
fn has_inline_refcount(length: usize) -> bool {
    matches!(length, 0..=240 | 257..=496)
}

/// Copies up to 512 bytes into a buffer that contains its reference count. The buffer's size is
/// rounded up to a multiple of 16, as allocators do anyway. Returns `None` for more than 512 bytes,
/// where a separately allocated count adds little overhead.
fn copy_with_inline_refcount(bytes: &[u8]) -> Option<Bytes> {
    if !has_inline_refcount(bytes.len()) {
        return None;
    }
    macro_rules! copy_to_smallest_of {
        ($($size:literal)*) => {
            match bytes.len() {
                0 => Some(Bytes::new()),
                $(..=$size => Some(copy_to_array::<$size>(bytes)),)*
                _ => None,
            }
        };
    }
    copy_to_smallest_of! {
        16 32 48 64 80 96 112 128 144 160 176 192 208 224 240
        272 288 304 320 336 352 368 384 400 416 432 448 464 480 496
    }
}

fn copy_to_array<const SIZE: usize>(bytes: &[u8]) -> Bytes {
    let mut buffer = [0; SIZE];
    buffer[..bytes.len()].copy_from_slice(bytes);
    let mut buffer = Bytes::from_owner(buffer);
    buffer.truncate(bytes.len());
    buffer
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_buffer_holds_what_was_given() {
        let bytes: Vec<u8> = (0..2000).map(|number| number as u8).collect();
        for len in (0..600).chain([2000]) {
            let buffer = from_slice(&bytes[..len]);
            assert_eq!(buffer, bytes[..len]);
            assert_eq!(from_vec(bytes[..len].to_vec()), buffer);
            assert_eq!(buffer.slice(len / 2..), bytes[len / 2..len]);
        }
    }

    #[test]
    fn long_vectors_are_not_copied() {
        let bytes = vec![7; 1 << 20];
        let address = bytes.as_ptr();
        assert_eq!(from_vec(bytes).as_ptr(), address);
    }
}
