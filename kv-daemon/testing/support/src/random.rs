//! Random numbers for tests, for example for the clients in `load.rs`. A client's choices depend
//! only on its seed, but the timing and results of its requests vary between runs.

use carp::spread::splitmix64;

pub struct Random(u64);

impl Random {
    pub fn bytes(&mut self, length: usize) -> Vec<u8> {
        let mut bytes = Vec::with_capacity(length + 8);
        while bytes.len() < length {
            bytes.extend_from_slice(&self.next_u64().to_le_bytes());
        }
        bytes.truncate(length);
        bytes
    }

    pub fn new(seed: u64) -> Random {
        // Hash the seed, so that nearby seeds do not produce overlapping sequences.
        Random(splitmix64(seed))
    }

    pub fn next_u64(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(1);
        splitmix64(self.0)
    }

    /// A number below `bound`, which must not be 0.
    pub fn below(&mut self, bound: usize) -> usize {
        (self.next_u64() % bound as u64) as usize
    }
}
