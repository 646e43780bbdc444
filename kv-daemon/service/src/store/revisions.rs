//! Summarizes the history for people: what each recent revision has changed.

use bytes::Bytes;
use kv_api::keys::{EventId, Record};

use super::Store;
use super::history::Change;

/// A page ends with the revision in which it has visited this many changes.
const VISITED_CHANGES_MAX: usize = 200_000;

/// What one revision has done to the selected keys.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Summary {
    /// The revision.
    pub revision: u64,
    /// The number of puts of a new key.
    pub created: u64,
    /// The number of other puts.
    pub replaced: u64,
    /// The number of deleted keys.
    pub deleted: u64,
    /// The longest prefix of all changed keys.
    pub prefix: Bytes,
    /// What was written, if the only change is a put. It may be a reference.
    pub written: Option<Record>,
}

/// Up to `limit` revisions below `before` that have changed a selected key, the newest first. Also returns
/// the `before` of the next page, if there may be one.
pub fn summarize(
    store: &Store,
    is_selected: impl Fn(&[u8]) -> bool,
    before: Option<u64>,
    limit: usize,
) -> (Vec<Summary>, Option<u64>) {
    let end = before.map(|revision| EventId { revision, number: 0 });
    let (mut page, mut last_revision) = (Vec::<Summary>::new(), 0);
    for (visited_count, (id, change)) in store.history.changes_before(end).enumerate() {
        let key = change.key.as_bytes();
        let is_shown = is_selected(key) && !store.history.is_of_step(*id, change);
        let is_new = is_shown && page.last().is_none_or(|it| it.revision != id.revision);
        let is_tired = VISITED_CHANGES_MAX <= visited_count && id.revision != last_revision;
        if is_tired || is_new && page.len() == limit {
            return (page, Some(id.revision + 1));
        }
        last_revision = id.revision;
        if is_new {
            let prefix = change.key.to_bytes();
            page.push(Summary { revision: id.revision, prefix, ..Summary::default() });
        }
        if let Some(summary) = page.last_mut().filter(|_| is_shown) {
            summary.add(change, is_new);
        }
    }
    (page, None)
}

impl Summary {
    fn add(&mut self, change: &Change, is_first: bool) {
        *match (&change.before, &change.after) {
            (_, None) => &mut self.deleted,
            (None, _) => &mut self.created,
            _ => &mut self.replaced,
        } += 1;
        let common = self.prefix.iter().zip(change.key.as_bytes()).take_while(|(a, b)| a == b);
        self.prefix.truncate(common.count());
        self.written = change.after.as_ref().filter(|_| is_first).map(|it| it.to_record());
    }
}
