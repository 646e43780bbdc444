//! An answer that covers several clusters has no revision, but programs expect one. It gets a number that no
//! store reaches, and a request that brings that number back is refused.

use kv_api::failure::Reason;
use kv_api::transaction::{Command, Operation, Predicate, Query, RecordField};
use kv_service::sharding::scatter::several_clusters;

use crate::node::KvNode;

/// The revision of an answer that covers several clusters. It is below 2^53, so JavaScript reads it exactly.
pub const MERGED_REVISION: u64 = 9_000_000_000_000_000;

/// From here on, a number means "no limit", as in the first request of `kv history`.
const UNLIMITED_MIN: u64 = i64::MAX as u64;

impl KvNode {
    /// Refuses [`MERGED_REVISION`], and what a client gets by adding to it. That holds with any shard map, because
    /// the other clusters may have left since the answer.
    pub fn refuse_merged_revision(
        &self,
        revisions: impl IntoIterator<Item = u64>,
    ) -> Result<(), Reason> {
        let is_merged = |it| (MERGED_REVISION..UNLIMITED_MIN).contains(&it);
        if !revisions.into_iter().any(is_merged)
            || self.raft().and_then(|it| it.map_epoch()).is_none()
        {
            return Ok(());
        }
        Err(several_clusters(&format!(
            "and {MERGED_REVISION} only marks an answer that covers them all: for the same keys, pass the \
             `position` of that answer. For a key or a tag, pass the revision of a read of that key or tag"
        )))
    }

    /// The same for all revisions that a transaction compares with, or reads at.
    pub fn refuse_merged_revision_in(&self, command: &Command) -> Result<(), Reason> {
        use RecordField::{CreateRevision, ModRevision};
        self.refuse_merged_revision(command.compares.iter().filter_map(|it| match it.predicate {
            Predicate::Number(CreateRevision | ModRevision, _, revision) => Some(revision),
            _ => None,
        }))?;
        command.then.iter().chain(&command.otherwise).try_for_each(|operation| match operation {
            Operation::Query(query) => self.refuse_merged_revision(revisions_in(query)),
            Operation::Transaction(inner) => self.refuse_merged_revision_in(inner),
            _ => Ok(()),
        })
    }
}

/// The revision at which a query reads, and the bounds of its filters.
pub fn revisions_in(query: &Query) -> impl Iterator<Item = u64> {
    let filters = [&query.create_revisions, &query.mod_revisions].into_iter();
    filters.flat_map(|it| [*it.start(), *it.end()]).chain(query.revision)
}
