//! Asks the history of the source whether a key of the target can be a copy from an earlier run.

use bytes::Bytes;
use kv_client::internal::history::page;
use kv_client::{Client, Error, KeyRange, ListOptions};

/// How many of a key's latest changes are looked at.
const CHANGES_MAX: u64 = 1000;

/// Whether `key` has had this value, as far as the history reaches. A key whose last change is
/// before the revision `changed_since` does not count.
pub async fn has_had(
    source: &Client,
    key: &Bytes,
    value: &[u8],
    changed_since: u64,
) -> Result<bool, Error> {
    let range = KeyRange::of_key(key);
    let changes = page(source, None, &range, (None, CHANGES_MAX)).await?.items;
    if changes.first().is_none_or(|it| it.revision < changed_since) {
        return Ok(false);
    }
    if changes.iter().any(|it| it.value.as_ref().is_some_and(|it| it.as_bytes() == value)) {
        return Ok(true);
    }
    // A summary has only a short text, and the value before the first change has no summary.
    let may_match =
        changes.iter().filter(|it| it.value.is_none() && it.bytes == Some(value.len() as u64));
    let before_first = changes.last().filter(|it| it.created == 0).map(|it| it.revision - 1);
    for revision in may_match.map(|it| it.revision).chain(before_first) {
        let (start, end) = (range.start.clone(), range.end.clone());
        let listing = source.list(ListOptions { start, end, ..Default::default() });
        match listing.at(&[revision.into()]).next_page(1).await {
            Ok(page) if page.items.iter().any(|it| it.record.value == value) => return Ok(true),
            Ok(_) | Err(Error::Compacted) => {}
            Err(error) => return Err(error),
        }
    }
    Ok(false)
}
