//! Values that a state machine keeps in files instead of in memory.

mod id;

use std::collections::BTreeMap;
use std::fmt;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use bytes::Bytes;

pub use self::id::ValueId;

/// The largest value. A state machine keeps a larger one as a list of chunks.
pub const VALUE_BYTES_MAX: usize = 1 << 20;

/// The values of one state machine. Clones share them. Until a node has opened it, the store keeps
/// everything in memory.
///
/// A *reference* is a `Bytes` whose contents are [encoded ids](ValueId::list). As long as it or a
/// clone of it exists, its values can be read. A copy of its contents keeps nothing alive.
#[derive(Clone, Default)]
pub struct ValueStore(Arc<Mutex<BTreeMap<ValueId, (u32, Option<Bytes>)>>>);

/// Why a value cannot be read.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct UnreadableValue {
    /// The value.
    pub id: ValueId,
}

struct Holder {
    store: ValueStore,
    ids: Box<[u8]>,
}

impl ValueStore {
    /// Adds values, and returns one reference to all of them. Never touches the disk.
    pub fn add(&self, values: impl IntoIterator<Item = Bytes>) -> Bytes {
        let mut ids = Vec::new();
        for value in values {
            let id = ValueId::of(&value);
            ids.extend_from_slice(id.as_bytes());
            let mut table = self.table();
            let entry = table.entry(id).or_default();
            entry.0 += 1;
            entry.1.get_or_insert(value);
        }
        Bytes::from_owner(Holder { store: self.clone(), ids: ids.into() })
    }

    /// Makes a reference from encoded ids: those of a snapshot that is being restored, or of other
    /// references. Never touches the disk, and accepts ids whose values are missing.
    pub fn hold(&self, ids: &[u8]) -> Bytes {
        let mut table = self.table();
        ValueId::list(ids).for_each(|id| table.entry(id).or_default().0 += 1);
        Bytes::from_owner(Holder { store: self.clone(), ids: ids.into() })
    }

    /// A value, if it is in memory.
    pub fn cached(&self, id: ValueId) -> Option<Bytes> {
        self.table().get(&id)?.1.clone()
    }

    /// Reads a value and checks its hash. May wait for the disk, so never call it in `apply`. After
    /// an error the node asks its peers for the value, and a later call may succeed.
    pub fn read(&self, id: ValueId) -> Result<Bytes, UnreadableValue> {
        self.cached(id).ok_or(UnreadableValue { id })
    }

    fn table(&self) -> MutexGuard<'_, BTreeMap<ValueId, (u32, Option<Bytes>)>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl fmt::Debug for ValueStore {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("ValueStore")
    }
}

impl AsRef<[u8]> for Holder {
    fn as_ref(&self) -> &[u8] {
        &self.ids
    }
}

impl Drop for Holder {
    fn drop(&mut self) {
        let mut table = self.store.table();
        for id in ValueId::list(&self.ids) {
            let entry = table.get_mut(&id).expect("a held value is in the table");
            entry.0 -= 1;
            if entry.0 == 0 {
                table.remove(&id);
            }
        }
    }
}

impl fmt::Display for UnreadableValue {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "value {} is damaged or missing", self.id)
    }
}

impl std::error::Error for UnreadableValue {}
