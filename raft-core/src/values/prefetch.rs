//! Lets the disk read the values of one answer side by side.

use std::ops::Range;

use super::{VALUES_PER_LOCK, ValueId, ValueStore};

/// How much is asked for at once. More would make the syncs of the log wait.
const BYTES_MAX: usize = 1 << 20;

/// Values that are at most this far apart share one operation of the disk.
const GAP_BYTES_MAX: u64 = 4096;

impl ValueStore {
    /// Asks the disk for the first of these values, without waiting for it. Returns for how many.
    #[doc(hidden)]
    pub fn prefetch(&self, ids: &[ValueId]) -> usize {
        let mut bytes = 0;
        let fitting = ids.iter().take(VALUES_PER_LOCK).take_while(|id| {
            bytes += id.length();
            bytes <= BYTES_MAX
        });
        let count @ 2.. = fitting.count() else { return 1 };
        let table = self.table();
        let ranges = Vec::from_iter(ids[..count].iter().filter_map(|id| {
            let place = table.entries.get(id)?.place?;
            let start = u64::from(place.offset.get());
            Some((place.pack, start..start + id.length() as u64))
        }));
        if let Some(reader) = table.reader.clone() {
            drop(table);
            merge(ranges).into_iter().for_each(|(pack, range)| reader.prefetch(pack, range));
        }
        count
    }
}

fn merge(mut ranges: Vec<(u32, Range<u64>)>) -> Vec<(u32, Range<u64>)> {
    ranges.sort_unstable_by_key(|(pack, range)| (*pack, range.start));
    ranges.dedup_by(|(pack, range), (last_pack, last)| {
        let is_near = pack == last_pack && range.start <= last.end + GAP_BYTES_MAX;
        if is_near {
            last.end = last.end.max(range.end);
        }
        is_near
    });
    ranges
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn neighbours_in_a_pack_take_one_operation() {
        let ranges = vec![(1, 5000..6000), (2, 6000..7000), (1, 20_000..21_000), (1, 100..2000)];
        assert_eq!(merge(ranges), [(1, 100..6000), (1, 20_000..21_000), (2, 6000..7000)]);
    }

    #[test]
    fn a_large_answer_is_asked_for_in_parts() {
        let count_of = |count, bytes| {
            ValueStore::default().prefetch(&vec![ValueId::of(&vec![0; bytes]); count])
        };
        assert_eq!([count_of(20, 4096), count_of(20, 256 << 10), count_of(999, 10)], [20, 4, 512]);
    }
}
