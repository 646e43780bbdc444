//! Converts the values that were written before the store began to use files, a few at a time. No
//! client can tell: no revision changes. Values that only the history holds stay until it is compacted.

use std::collections::BTreeMap;
use std::ops::Bound;

use serde::{Deserialize, Serialize};

use super::Files;
use crate::store::Store;
use crate::store::record::Key;

/// Either limit makes a step take about a millisecond.
const SCANNED_KEYS_MAX: usize = 10_000;
const CHUNKS_PER_STEP: usize = 4;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Conversion {
    Done,
    /// The keys after this one are left; all keys for `None`.
    After(Option<Key>),
}

impl Conversion {
    pub fn of_keys(key_count: usize) -> Conversion {
        if key_count == 0 { Conversion::Done } else { Conversion::After(None) }
    }
}

impl Store {
    /// Whether [`FileCommand::Convert`](super::FileCommand::Convert) has something to do.
    pub fn is_converting(&self) -> bool {
        self.files.as_ref().is_some_and(|files| files.conversion != Conversion::Done)
    }

    pub(super) fn convert_next_values(&mut self) {
        let Some(files) = &mut self.files else { return };
        let conversion = std::mem::replace(&mut files.conversion, Conversion::Done);
        let Conversion::After(cursor) = conversion else { return };
        let keys = self.map.range(cursor.as_ref().map_or(Bound::Unbounded, Bound::Excluded));
        let (mut converted, mut bytes) = (BTreeMap::new(), 0);
        for (scanned_count, (key, stored)) in (1..).zip(keys) {
            if files.should_convert(stored) {
                bytes += stored.bytes().len();
                converted.insert(key.clone(), Files::store(Some(files), stored.to_record()));
            }
            if scanned_count == SCANNED_KEYS_MAX
                || CHUNKS_PER_STEP * files.layout.chunk_bytes <= bytes
            {
                files.conversion = Conversion::After(Some(key.clone()));
                break;
            }
        }
        // A snapshot derives the last change of a key from its record, so both must be alike. It
        // does not for a key that has moved since.
        let has_moved = |key: &Key, revision| self.has_moved_since(key.as_bytes(), revision);
        let unmoved = converted.iter().filter(|(key, it)| !has_moved(key, it.mod_revision));
        let unmoved = unmoved.collect();
        self.history.replace_last_values(unmoved);
        for (key, stored) in converted {
            self.count_in(key.as_bytes(), &stored);
            if let Some(replaced) = self.map.insert(key.clone(), stored) {
                self.count_out(key.as_bytes(), &replaced);
            }
        }
    }
}
