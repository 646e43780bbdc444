//! Warns of what an undo does to the keys that have a lease or a time to live now.

use std::cmp::Reverse;

use bytes::Bytes;
use kv_client::internal::history::{UndoAction, UndoReport};
use kv_client::{Client, Protocol, Settings};

use super::key_of;
use crate::import::present::{self, Changes};
use crate::lock_key::lease_in_name;
use crate::output::{count_with_noun, escaped};
use crate::session::Session;

/// Each removed key takes a request, and the history may not last long.
const READS_MAX: usize = 1000;

/// `plan` is the report of a dry run, which is not carried out yet.
pub async fn warnings(session: &Session, plan: &UndoReport, is_dry_run: bool) -> Vec<String> {
    let (loses, is) = if is_dry_run { ("would lose", "would be") } else { ("loses", "is") };
    let permanent = plan.items.iter().filter(|it| it.loses_ttl);
    let mut warnings =
        Vec::from_iter(permanent.map(|it| format!("`{}` {loses} its time to live", key_of(it))));

    let removed = plan.items.iter().filter(|it| it.action == UndoAction::Remove);
    let mut removed: Vec<Bytes> = removed.filter_map(|it| it.key.decode()).collect();
    // The likely locks come first.
    removed.sort_by_cached_key(|key| Reverse(lease_in_name(key)));
    let checked = Changes::from_iter(removed.iter().take(READS_MAX).map(|key| (key.clone(), None)));
    let client =
        Client::new(Settings { protocol: Protocol::Http, ..session.client.settings().clone() });
    let found = present::read(&client, &checked, session.read_level).await.unwrap_or_default();
    for (key, present) in checked.keys().zip(&found) {
        if let Some(present) = present.as_ref().filter(|it| it.expires) {
            let (key, expiry) =
                (escaped(key), if present.lease == 0 { "time to live" } else { "lease" });
            warnings.push(format!(
                "`{key}` has a {expiry} and {is} removed; if it is a lock, its holder {loses} it"
            ));
        }
    }
    if found.len() < removed.len() {
        let keys = count_with_noun(removed.len() - found.len(), "removed key");
        warnings.push(format!("did not check {keys} for a lease or a time to live"));
    }
    warnings
}
