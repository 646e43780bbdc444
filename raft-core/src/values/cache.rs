//! The values that were read recently. Eviction gives a second chance to those that were used again.

use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;

use super::ValueId;

/// The memory of a cached value beyond its bytes.
const OVERHEAD_BYTES: u64 = 192;

pub(super) struct Cache {
    /// Each value, and whether it was used since it joined the queue.
    values: BTreeMap<ValueId, (Bytes, bool)>,
    queue: VecDeque<ValueId>,
    bytes: u64,
    bytes_max: u64,
}

impl Default for Cache {
    fn default() -> Cache {
        Cache { values: BTreeMap::new(), queue: VecDeque::new(), bytes: 0, bytes_max: 32 << 20 }
    }
}

impl Cache {
    pub fn get(&mut self, id: ValueId) -> Option<Bytes> {
        let (value, is_used) = self.values.get_mut(&id)?;
        *is_used = true;
        Some(value.clone())
    }

    pub fn insert(&mut self, id: ValueId, value: Bytes) {
        if self.values.insert(id, (value, false)).is_none() {
            self.queue.push_back(id);
            self.bytes += id.length() as u64 + OVERHEAD_BYTES;
            self.resize(self.bytes_max);
        }
    }

    pub fn resize(&mut self, bytes_max: u64) {
        self.bytes_max = bytes_max;
        // Few chances per call, so that readers never wait for a walk through the whole queue.
        let mut chances = 0..32;
        while bytes_max < self.bytes
            && let Some(id) = self.queue.pop_front()
        {
            let is_used = self.values.get_mut(&id).is_some_and(|it| std::mem::take(&mut it.1));
            if is_used && chances.next().is_some() {
                self.queue.push_back(id);
            } else {
                self.values.remove(&id);
                self.bytes -= id.length() as u64 + OVERHEAD_BYTES;
            }
        }
    }

    pub fn bytes(&self) -> u64 {
        self.bytes
    }
}
