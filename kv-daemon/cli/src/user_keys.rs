//! Which keys `kv export`, `import` and `mirror` copy or delete: all but locks and the marks of
//! mirrors. Those mean something only in their own cluster.

use std::collections::BTreeMap;

use bytes::Bytes;
use kv_client::{Client, Error, Item, ListOptions, ReadLevel, Record};

use crate::batch::BATCH_KEYS_MAX;
use crate::lock_key::is_lock;
use crate::mirror::{has_mark_name, is_mark};
use crate::output::count_with_noun;
use crate::session::Session;

pub fn is_user_key(key: &[u8], record: &Record) -> bool {
    !is_lock(key, record) && !is_mark(key, &record.value)
}

/// The names of all user keys with this prefix, and whether each has a lease.
pub async fn list_user_keys(
    client: &Client,
    prefix: &Bytes,
) -> Result<BTreeMap<Bytes, bool>, Error> {
    let options = ListOptions { prefix: prefix.clone(), keys_only: true, ..Default::default() };
    let (mut listing, mut keys, mut has_more) = (client.list(options), BTreeMap::new(), true);
    while has_more {
        let page = listing.next_page(BATCH_KEYS_MAX as u32).await?;
        has_more = page.has_more;
        for Item { key, record } in page.items {
            let record = match has_mark_name(&key) {
                true => client.get(&key, ReadLevel::Linearizable).await?,
                false => Some(record),
            };
            if let Some(record) = record.filter(|record| is_user_key(&key, record)) {
                keys.insert(key, record.lease != 0);
            }
        }
    }
    Ok(keys)
}

/// Counts what a copy takes and what it lacks, so that the user can be told.
#[derive(Default)]
pub struct KeyCounts {
    pub user_keys: u64,
    /// The keys that were left out because they had a lease or a time to live.
    pub expiring: u64,
    locks: u64,
    marks: u64,
}

impl KeyCounts {
    /// Counts a key, and returns whether it is to be copied. One that `would_outlive` its original is not.
    pub fn admit(&mut self, key: &[u8], record: &Record, would_outlive: bool) -> bool {
        let is_user_key = is_user_key(key, record);
        *match (is_user_key, would_outlive) {
            (true, false) => &mut self.user_keys,
            (true, true) => &mut self.expiring,
            (false, _) if is_lock(key, record) => &mut self.locks,
            (false, _) => &mut self.marks,
        } += 1;
        is_user_key && !would_outlive
    }

    /// Prints a message such as "wrote 7 keys" with the remarks; those even with `--quiet`.
    pub fn report(&self, session: &Session, message: String) {
        match self.remarks().as_str() {
            "" => session.print_note(message),
            remarks => session.print_warning(message + remarks),
        }
    }

    /// The end of a message such as "wrote 7 keys"; empty if the copy lacks nothing.
    pub fn remarks(&self) -> String {
        let mut text = String::new();
        for (count, noun) in [(self.locks, "lock"), (self.marks, "mirror checkpoint")] {
            if count != 0 {
                text += &format!("; left out {}", count_with_noun(count, noun));
            }
        }
        if self.expiring != 0 {
            let keys = count_with_noun(self.expiring, "key");
            text += &format!("; left out {keys} with a lease or a time to live");
        }
        text
    }
}
