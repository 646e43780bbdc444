//! Lists the keys of a range like the files and subfolders of a folder. If a key contains the
//! separator after the range's common prefix, it is listed as a subfolder. For example, under the
//! prefix `a/`, the keys `a/b/1` and `a/b/2` are listed once, as `a/b/`.

use bytes::Bytes;

use super::record::Stored;
use super::{LIST_BYTES_MAX, Store};
use crate::key_range::KeyRange;
use crate::request::{ListQuery, ListShape, Record};

/// One page of the content of a folder.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct FolderPage {
    /// The keys and subfolders, in the order of the list. Only keys have a record.
    pub items: Vec<(Bytes, Option<Record>)>,
    /// The last item if more pages follow. Pass it as `after` to get the next page.
    pub next: Option<Bytes>,
}

impl Store {
    /// Reads one page of a folder. The separator is an ASCII character. The work depends on the
    /// size of the page, and not on the number of keys in the subfolders.
    pub fn folder(&self, query: &ListQuery, separator: u8) -> FolderPage {
        assert!(separator.is_ascii(), "a separator is an ASCII character");
        let prefix_len = query.range.common_prefix().len();
        let folder_of = |key: &[u8]| {
            let at = key.get(prefix_len..)?.iter().position(|byte| *byte == separator)?;
            Some(Bytes::copy_from_slice(&key[..=prefix_len + at]))
        };
        let mut rest = query.clone();
        let continue_after = |rest: &mut ListQuery, item: Bytes| match folder_of(&item) {
            // Ascending: jump past all keys of the subfolder. Descending needs no jump, because
            // those keys are all greater than the subfolder's name.
            Some(folder) if !rest.reverse => {
                let start = KeyRange::with_prefix(&folder).end;
                rest.range.start = start.max(rest.range.start.clone());
                rest.after = None;
            }
            _ => rest.after = Some(item),
        };
        if let Some(after) = rest.after.take() {
            continue_after(&mut rest, after);
        }
        let (mut page, mut bytes) = (FolderPage::default(), 0);
        loop {
            let Some((key, stored)) = self.matching(&rest).next() else { return page };
            let (item, record) = match folder_of(key.as_bytes()) {
                Some(folder) => (folder, None),
                None if query.shape == ListShape::Items => {
                    (key.to_bytes(), Some(Stored::to_record(stored)))
                }
                None => (key.to_bytes(), Some(stored.to_record_without_value())),
            };
            bytes += record.as_ref().map_or(0, |record| record.value.len());
            let is_full = page.items.len() == query.limit as usize || LIST_BYTES_MAX < bytes;
            if is_full && let Some((last, _)) = page.items.last() {
                page.next = Some(last.clone());
                return page;
            }
            page.items.push((item.clone(), record));
            continue_after(&mut rest, item);
        }
    }
}
