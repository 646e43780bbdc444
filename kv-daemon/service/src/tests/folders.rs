//! Tests of folders: lists in which keys are cut off after a separator, like a directory listing.

use std::collections::BTreeMap;

use proptest::prelude::*;

use super::store::store_of;
use super::*;
use crate::store::Store;

/// The items of a folder, separated by spaces. Subfolders are marked with `*`.
fn list_folder(store: &Store, range: KeyRange) -> String {
    let query = ListQuery { range, limit: 100, ..ListQuery::default() };
    let items = store.list_folder(&query, b'/').items.into_iter();
    let format_item = |(key, record): (Bytes, Option<_>)| {
        format!("{}{}", key.escape_ascii(), if record.is_some() { "" } else { "*" })
    };
    items.map(format_item).collect::<Vec<_>>().join(" ")
}

#[test]
fn the_keys_of_a_subfolder_are_listed_as_one_item() {
    let keys = ["app", "app/", "app/a", "app/db/host", "app/db/port", "app/z", "b/1", "b/2", "c"];
    let store = store_of(&keys.map(|key| put(key, "v")));
    assert_eq!(list_folder(&store, KeyRange::default()), "app app/* b/* c");
    assert_eq!(list_folder(&store, KeyRange::with_prefix(b"app/")), "app/ app/a app/db/* app/z");
    assert_eq!(list_folder(&store, KeyRange::with_prefix(b"app")), "app app/*");
    assert_eq!(list_folder(&store, KeyRange::with_prefix(b"app/db/")), "app/db/host app/db/port");
}

proptest! {
    /// Together, the pages list every key that has the prefix, in either order and with any page
    /// size. Each key is cut off after the first separator that follows the prefix: with the prefix
    /// `a/`, the key `a/b/c` is listed as `a/b/`.
    #[test]
    fn pages_of_a_folder_are_complete(
        keys in prop::collection::btree_set("[a/\u{7f}]{1,5}", 0..30),
        prefix in "[a/]{0,2}",
        reverse: bool,
        limit in 1..5u32,
    ) {
        let keys: Vec<&str> = keys.iter().map(String::as_str).collect();
        let store = store_of(&keys.iter().map(|key| put(key, "v")).collect::<Vec<_>>());
        // For each item: `true` if it is a key, `false` if it is a subfolder.
        let mut expected = BTreeMap::new();
        for key in keys.iter().filter(|key| key.starts_with(&prefix)) {
            let subfolder_end = key[prefix.len()..].find('/').map(|offset| prefix.len() + offset + 1);
            expected.insert(bytes(&key[..subfolder_end.unwrap_or(key.len())]), subfolder_end.is_none());
        }
        let mut expected: Vec<_> = expected.into_iter().collect();
        if reverse {
            expected.reverse();
        }
        let range = KeyRange::with_prefix(prefix.as_bytes());
        let mut query = ListQuery { range, reverse, limit, ..ListQuery::default() };
        let mut listed_items = Vec::new();
        loop {
            let page = store.list_folder(&query, b'/');
            prop_assert!(page.items.len() <= limit as usize);
            listed_items.extend(page.items.into_iter().map(|(key, record)| (key, record.is_some())));
            query.after = page.next;
            if query.after.is_none() {
                break;
            }
        }
        prop_assert_eq!(listed_items, expected);
    }
}
