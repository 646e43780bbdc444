//! Decides what `kv import --replace` deletes, and whether it has to ask first.

use std::collections::BTreeMap;

use bytes::Bytes;

use super::marked::Marked;
use crate::output::{count_with_names, count_with_noun, escaped};

pub struct Replacement {
    pub prefix: Bytes,
    /// The keys of the store that the input has not had so far, and whether a lease spares them.
    pub to_delete: BTreeMap<Bytes, bool>,
    has_key_inside: bool,
    outside_count: u64,
}

impl Replacement {
    pub fn new(prefix: Bytes, existing: BTreeMap<Bytes, bool>) -> Replacement {
        Replacement { prefix, to_delete: existing, has_key_inside: false, outside_count: 0 }
    }

    pub fn on_key(&mut self, key: &[u8]) {
        self.to_delete.remove(key);
        self.has_key_inside |= key.starts_with(&self.prefix);
        self.outside_count += u64::from(!key.starts_with(&self.prefix));
    }

    /// What the user has to agree to, once the input is read. `added` comes before each of its keys.
    pub fn danger(&self, marked: &Marked, added: &[u8]) -> Option<String> {
        let deleted = || self.to_delete.iter().filter(|(_, has_lease)| !**has_lease);
        let deleted_count = deleted().count() as u64;
        if deleted_count == 0 && self.outside_count == 0 {
            return None;
        }
        let prefix = escaped(&self.prefix);
        let why = match marked.whole_prefix().map(|it| [added, it].concat()) {
            Some(exported) if self.prefix != exported => match escaped(&exported).as_str() {
                "" => format!("the input is an export of all keys, not of `{prefix}`"),
                exported => format!("the input is an export of `{exported}`, not of `{prefix}`"),
            },
            _ if !self.has_key_inside => format!("the input has no key under `{prefix}`"),
            Some(_) if self.outside_count == 0 => return None,
            _ => format!("the input is not a whole export of `{prefix}` in JSON"),
        };
        let keys = count_with_names(deleted_count, deleted().map(|(key, _)| escaped(key)));
        let mut danger = format!("{why}, and --replace would delete {keys}");
        if marked.is_from_backup && deleted_count != 0 {
            danger += ", except for any that expire";
        }
        if self.outside_count != 0 {
            let keys = count_with_noun(self.outside_count, "key");
            danger += &format!("; it would also write {keys} outside of that prefix");
        }
        Some(danger)
    }
}
