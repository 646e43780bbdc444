//! A range of keys, in lexicographic byte order.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

/// The keys from `start` (inclusive) to `end` (exclusive). The default is all keys.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeyRange {
    /// The first key that can be in the range.
    pub start: Bytes,
    /// The first key after the range. Empty means no upper bound.
    pub end: Bytes,
}

impl KeyRange {
    /// The keys that begin with this prefix.
    pub fn with_prefix(prefix: &[u8]) -> KeyRange {
        let end = match prefix.iter().rposition(|byte| *byte != 0xff) {
            None => Bytes::new(),
            Some(last_index) => {
                let mut end = prefix[..=last_index].to_vec();
                end[last_index] += 1;
                end.into()
            }
        };
        KeyRange { start: Bytes::copy_from_slice(prefix), end }
    }

    /// The range of a single key.
    pub fn of_key(key: &[u8]) -> KeyRange {
        let mut end = key.to_vec();
        end.push(0);
        KeyRange { start: Bytes::copy_from_slice(key), end: end.into() }
    }

    /// The only key that the range can contain; `None` if it is not a single-key range.
    pub fn single_key(&self) -> Option<&Bytes> {
        (self.end.strip_suffix(b"\0") == Some(&self.start[..])).then_some(&self.start)
    }

    /// The keys that are in both ranges.
    #[must_use]
    pub fn intersection(self, other: KeyRange) -> KeyRange {
        let end = match (self.end.is_empty(), other.end.is_empty()) {
            (true, _) => other.end,
            (_, true) => self.end,
            _ => self.end.min(other.end),
        };
        KeyRange { start: self.start.max(other.start), end }
    }

    /// Whether the key is in the range.
    pub fn contains(&self, key: &[u8]) -> bool {
        self.start.as_ref() <= key && self.ends_after(key)
    }

    /// Whether the key is before the end of the range.
    pub fn ends_after(&self, key: &[u8]) -> bool {
        self.end.is_empty() || key < self.end.as_ref()
    }

    /// The longest prefix that all keys of the range share.
    pub fn common_prefix(&self) -> &[u8] {
        let KeyRange { start, end } = self;
        let common_len = start.iter().zip(end).take_while(|(a, b)| a == b).count();
        // Usually the result is the prefix that `start` and `end` share. The result is longer if
        // `end` is the successor of a prefix of `start`: the first key after all keys with that
        // prefix. For example, `a2` is the successor of `a1`, so every key in `a1..a2` begins with
        // `a1`. An empty `end` (no upper bound) counts as the successor of the empty prefix.
        let is_end_prefix_successor = match end.get(common_len) {
            None => end.is_empty(),
            Some(end_byte) => {
                let start_byte_plus_one =
                    start.get(common_len).and_then(|byte| byte.checked_add(1));
                end.len() == common_len + 1 && start_byte_plus_one == Some(*end_byte)
            }
        };
        if !is_end_prefix_successor {
            return &start[..common_len];
        }
        let prefix_len = if end.is_empty() { 0 } else { common_len + 1 };
        // If `start` continues with 0xff bytes, all keys of the range share those bytes too,
        // because no byte is larger.
        let leading_ff_count = start[prefix_len..].iter().take_while(|byte| **byte == 0xff).count();
        &start[..prefix_len + leading_ff_count]
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn range(start: &'static [u8], end: &'static [u8]) -> KeyRange {
        KeyRange { start: Bytes::from_static(start), end: Bytes::from_static(end) }
    }

    #[test]
    fn a_prefix_converts_to_a_range_and_back() {
        for (prefix, start, end) in [
            (&b"app/"[..], &b"app/"[..], &b"app0"[..]),
            (b"a\xff\xff", b"a\xff\xff", b"b"),
            (b"\xff", b"\xff", b""),
            (b"", b"", b""),
        ] {
            let prefix_range = KeyRange::with_prefix(prefix);
            assert_eq!(prefix_range, range(start, end));
            assert_eq!(prefix_range.common_prefix(), prefix);
        }
        assert_eq!(range(b"a1", b"a2").common_prefix(), b"a1");
        assert_eq!(range(b"a1", b"a3").common_prefix(), b"a");
        assert_eq!(range(b"a", b"a\0").common_prefix(), b"a");
        assert_eq!(range(b"b", b"").common_prefix(), b"");
    }

    fn any_key() -> impl Strategy<Value = Bytes> {
        let byte = prop_oneof![Just(0u8), Just(1), Just(0xfe), Just(0xff)];
        prop::collection::vec(byte, 0..4).prop_map(Bytes::from)
    }

    fn any_range() -> impl Strategy<Value = KeyRange> {
        (any_key(), any_key()).prop_map(|(start, end)| KeyRange { start, end })
    }

    proptest! {
        #[test]
        fn an_intersection_has_the_keys_of_both_ranges(
            a in any_range(),
            b in any_range(),
            key in any_key(),
        ) {
            let is_in_both = a.contains(&key) && b.contains(&key);
            prop_assert_eq!(a.intersection(b).contains(&key), is_in_both);
        }

        #[test]
        fn a_range_of_a_prefix_contains_exactly_its_keys(prefix in any_key(), key in any_key()) {
            let is_inside = KeyRange::with_prefix(&prefix).contains(&key);
            prop_assert_eq!(is_inside, key.starts_with(&prefix));
        }

        #[test]
        fn all_keys_of_a_range_have_the_common_prefix(range in any_range(), key in any_key()) {
            if range.contains(&key) {
                prop_assert!(key.starts_with(range.common_prefix()), "{range:?} {key:?}");
            }
        }
    }
}
