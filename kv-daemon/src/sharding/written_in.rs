//! Tells a front which cluster has applied a write. Each has its own revisions, so an undo needs the name.

use std::sync::{Arc, OnceLock};

use carp::ClusterName;
use kv_api::keys::TransactionResult;
use kv_service::request::Answer;
use kv_service::store::shared::SharedStore;

/// Clones share the name. The first report counts.
#[derive(Clone, Debug, Default)]
pub struct WrittenIn(Arc<OnceLock<Option<ClusterName>>>);

impl WrittenIn {
    /// `None` if that is not certain.
    pub fn cluster(&self) -> Option<&ClusterName> {
        self.0.get()?.as_ref()
    }

    /// Takes what another cluster has said with its answer.
    pub fn note_remote(&self, cluster: Option<ClusterName>) {
        self.0.get_or_init(|| cluster);
    }

    /// Takes an answer of this cluster.
    pub fn note_local(&self, answer: &Answer, store: &SharedStore, is_leader: bool) {
        let (Answer::Put { revision, .. }
        | Answer::Deleted { revision, .. }
        | Answer::Transaction(TransactionResult { revision, .. })) = answer
        else {
            return;
        };
        // A saved answer may have come with its slot, and a leader may have followed a slot that has just left.
        let own = store.ownership().filter(|it| {
            store.last_move_revision() < *revision
                && (is_leader || it.open_exports().next().is_none())
        });
        self.0.get_or_init(|| Some(own?.cluster().clone()));
    }
}
