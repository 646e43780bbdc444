//! What the server knows about damage, besides the findings of the Raft node.

use std::sync::{MutexGuard, PoisonError};

use bytes::Bytes;
use kv_service::call::readiness::Purpose;

use crate::node::KvNode;

#[derive(Default)]
pub struct Integrity {
    /// What a repair before the start waits for.
    pub repair: Option<String>,
    /// The damage because of which this node replaces another.
    pub replaced: Option<String>,
    /// The first key whose value is damaged.
    pub damaged_key: Option<Bytes>,
    pub comparison_count: u64,
    pub difference_count: u64,
    /// What the last comparison of the replicas has found.
    pub differences: Vec<String>,
    pub last_difference: Option<String>,
}

impl KvNode {
    /// A token may read `/health` without access to all keys, so with tokens only the log names keys.
    pub fn has_secret_keys(&self) -> bool {
        self.settings["tokens"] == true
            || self.has_rights_on()
            || self.check_readiness(Purpose::Entry).is_err()
    }

    pub fn without_secret_keys(&self, text: String) -> String {
        match text.find(" from \"").zip(text.rfind('"')).filter(|_| self.has_secret_keys()) {
            Some((start, end)) => {
                format!("{} that the log names{}", &text[..start], &text[end + 1..])
            }
            None => text,
        }
    }

    pub fn integrity(&self) -> MutexGuard<'_, Integrity> {
        self.integrity.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
