//! The hash of a run. Two runs with the same hash had the same events and frames.

use twox_hash::XxHash64;

/// A 128-bit hash, kept as two 64-bit halves. Every call of `add` changes both halves.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct RunHash {
    a: u64,
    b: u64,
}

impl RunHash {
    pub(super) fn add(&mut self, x: u64, y: u64) {
        self.a = (self.a ^ x).wrapping_mul(0x9e37_79b9_7f4a_7c15).rotate_left(29) ^ y;
        self.b = (self.b.rotate_left(17) ^ y).wrapping_mul(0xd6e8_feb8_6659_fd93) ^ x;
    }

    /// Adds the bytes of a message.
    pub(super) fn add_bytes(&mut self, bytes: &[u8]) {
        self.add(XxHash64::oneshot(0, bytes), bytes.len() as u64);
    }

    pub(super) fn value(self) -> u128 {
        u128::from(self.a) << 64 | u128::from(self.b)
    }
}
