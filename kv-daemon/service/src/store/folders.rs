//! Lists the keys of a range like the files and subfolders of a folder. The caller chooses a
//! *separator*, such as `/`. A key that has a separator after the range's common prefix is cut off
//! after that separator and listed as a subfolder. For example, under the prefix `a/`, the keys
//! `a/b/1` and `a/b/2` are listed once, as `a/b/`.

use bytes::Bytes;
use easy_ext::ext;
use kv_api::json::keys::FolderPage;
use kv_api::key_range::KeyRange;
use kv_api::keys::{ListQuery, ListResult, ListShape, Record};

use super::files::Filed;
use super::ordered_map::{OrderedMap, Weight};
use super::record::{Key, StoredRecord};
use super::{LIST_BYTES_MAX, Store, remaining_range};
use crate::reference::{Records, Reference};

/// Makes a page of a folder.
#[ext(FolderPageOf)]
pub impl FolderPage {
    /// The page of a list that has the keys and the subfolders of `range` as its items.
    fn of_list(listed: ListResult, range: &KeyRange, separator: u8) -> FolderPage {
        let folding = Folding::new(range, separator);
        let items = listed.items.into_iter().map(|(key, record)| {
            let record = folding.subfolder_of(&key).is_none().then_some(record);
            (key, record)
        });
        FolderPage { items: items.collect(), next: listed.next }
    }
}

impl Records for FolderPage {
    fn for_each_record(&mut self, visit: &mut dyn FnMut(&mut Record)) {
        self.items.iter_mut().filter_map(|(_, record)| record.as_mut()).for_each(visit);
    }
}

/// How the keys of a range are grouped into subfolders.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Folding {
    prefix_len: usize,
    separator: u8,
}

impl Folding {
    pub fn new(range: &KeyRange, separator: u8) -> Folding {
        assert!(separator.is_ascii(), "a separator is an ASCII character");
        Folding { prefix_len: range.common_prefix().len(), separator }
    }

    /// The subfolder that a key is listed as. That of a subfolder is the subfolder itself.
    pub fn subfolder_of(self, key: &[u8]) -> Option<Bytes> {
        let offset = key.get(self.prefix_len..)?.iter().position(|byte| *byte == self.separator)?;
        Some(Bytes::copy_from_slice(&key[..=self.prefix_len + offset]))
    }

    /// Makes `query` select the keys after an item of the folder.
    pub fn continue_after(self, query: &mut ListQuery, item: Bytes) {
        match self.subfolder_of(&item) {
            // In ascending order, jump past all keys of the subfolder. In descending order,
            // setting `after` to `a/b/` is enough, because keys such as `a/b/1` are greater.
            Some(folder) if !query.reverse => {
                let start = KeyRange::with_prefix(&folder).end;
                query.range.start = start.max(query.range.start.clone());
                query.after = None;
            }
            _ => query.after = Some(item),
        }
    }
}

impl Store {
    /// Reads one page of a folder. The separator is an ASCII character. The work depends on the
    /// size of the page, and not on the number of keys in the subfolders.
    pub fn list_folder(&self, query: &ListQuery, separator: u8) -> FolderPage {
        let (folding, mut remaining_query) = (Folding::new(&query.range, separator), query.clone());
        if let Some(after) = remaining_query.after.take() {
            folding.continue_after(&mut remaining_query, after);
        }
        let (mut page, mut value_bytes) = (FolderPage::default(), 0);
        loop {
            let range = remaining_range(&remaining_query);
            let Some((key, stored)) = self.range_now(&range).records(query.reverse).next() else {
                return page;
            };
            let (item, record) = match folding.subfolder_of(key.as_bytes()) {
                Some(folder) => (folder, None),
                None if query.shape == ListShape::Items => {
                    (key.to_bytes(), Some(StoredRecord::to_record(stored)))
                }
                None => (key.to_bytes(), Some(stored.to_record_without_value())),
            };
            value_bytes += record.as_ref().map_or(0, |record| record.value_length());
            let is_full = page.items.len() == query.limit as usize || LIST_BYTES_MAX < value_bytes;
            if is_full && let Some((last, _)) = page.items.last() {
                page.next = Some(last.clone());
                return page;
            }
            page.items.push((item.clone(), record));
            folding.continue_after(&mut remaining_query, item);
        }
    }
}

impl Weight for (Key, StoredRecord) {
    /// All its bytes, those in files, and the number of their chunks.
    fn weight(&self) -> [u64; 3] {
        let mut filed = Filed::default();
        filed.add(&self.1);
        [(self.0.as_bytes().len() + self.1.value_length()) as u64, filed.bytes, filed.chunk_count]
    }
}

impl<V: Clone> OrderedMap<Key, V>
where
    (Key, V): Weight,
{
    /// The number and the weight of the entries with these keys, hidden ones included.
    pub fn size_of_ranges(&self, ranges: &[KeyRange]) -> (u64, [u64; 3]) {
        ranges.iter().fold((0, [0; 3]), |sum, range| {
            let (start, end) = (&range.start[..], Some(&range.end[..]).filter(|it| !it.is_empty()));
            let count = end.map_or(self.len(), |it| self.rank(it)).saturating_sub(self.rank(start));
            let (low, high) = (self.weight_before(Some(start)), self.weight_before(end));
            (sum.0 + count as u64, [0, 1, 2].map(|it| sum.1[it] + high[it].saturating_sub(low[it])))
        })
    }
}

/// The number of keys in a range, and the size of these keys and their values. The first call visits all
/// keys of the store.
pub fn size_of_range(store: &Store, range: &KeyRange) -> (u64, u64) {
    let bytes = if range.single_key().is_some() || store.may_hide_keys_in(range) {
        store.range(range).map(|(key, it)| (key.as_bytes().len() + it.value_length()) as u64).sum()
    } else {
        let end = Some(&range.end[..]).filter(|it| !it.is_empty());
        let before = |key: Option<&[u8]>| store.map.weight_before(key)[0];
        before(end).saturating_sub(before(Some(&range.start[..])))
    };
    (store.range_now(range).count(), bytes)
}
