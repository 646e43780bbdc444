//! The hash of a simulation run, for checking that runs are deterministic. Two runs with the same
//! hash had the same events and the same frames (encoded messages).

/// A 128-bit hash, kept as two 64-bit halves. Every call of `add` changes both halves.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct RunHash {
    high: u64,
    low: u64,
}

impl RunHash {
    pub(super) fn add(&mut self, x: u64, y: u64) {
        self.high = (self.high ^ x).wrapping_mul(0x9e37_79b9_7f4a_7c15).rotate_left(29) ^ y;
        self.low = (self.low.rotate_left(17) ^ y).wrapping_mul(0xd6e8_feb8_6659_fd93) ^ x;
    }

    /// Adds an encoded message. Its first eight bytes are enough, because they hold its length and
    /// a checksum of all its other bytes.
    pub(super) fn add_frame(&mut self, frame: &[u8]) {
        let prefix = frame.first_chunk().expect("a frame has a length and a checksum");
        self.add(u64::from_le_bytes(*prefix), 0);
    }

    pub(super) fn value(self) -> u128 {
        u128::from(self.high) << 64 | u128::from(self.low)
    }
}
