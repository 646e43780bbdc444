//! Clients that use the library's lock, lease and follower.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::Write;
use std::time::Duration;

use kv_client::{Bytes, Follower, Item, ReadLevel, Update};
use tokio::time::{sleep, timeout};

use super::{Client, check_fences, fences_file, list};
use crate::Result;
use crate::site::Site;

const TTL: Duration = Duration::from_secs(6);
const FOLLOWED: &str = "keys/0/";

/// Contends with `kv lock`, and notes its number in the same file.
pub fn hold_lock(it: &mut Client<'_>) -> Result<bool> {
    let (client, file) = (it.connect(1000), fences_file(it.site));
    it.wait(async {
        let Ok(Ok(lock)) = timeout(TTL / 3, client.lock("job", TTL)).await else {
            return Ok(false);
        };
        for pause_ms in [1, 300] {
            tokio::select! {
                biased;
                _ = lock.lost() => break,
                () = sleep(Duration::from_millis(pause_ms)) => {}
            }
            File::options()
                .create(true)
                .append(true)
                .open(&file)?
                .write_all(format!("{}\n", lock.fence()).as_bytes())?;
        }
        check_fences(&file).map(|()| true)
    })
}

/// Holds a lease for longer than its time to live. Its key never goes before the holder has heard of a loss.
pub fn hold_lease(it: &mut Client<'_>) -> Result<bool> {
    let (client, begin) = (it.connect(500), it.site.now());
    let key = format!("held/{begin}");
    it.wait(async {
        let Ok(lease) = client.hold_lease(key.as_bytes(), TTL / 2).await else { return Ok(false) };
        if client.put(key.as_bytes(), "", &lease).await.is_err() {
            return Ok(false);
        }
        let deletion = async {
            while client.get(key.as_bytes(), ReadLevel::Linearizable).await != Ok(None) {
                sleep(Duration::from_millis(300)).await;
            }
        };
        let is_gone = tokio::select! {
            biased;
            _ = lease.lost() => false,
            deleted = timeout(TTL, deletion) => deleted.is_ok(),
        };
        match is_gone && !it.site.history().has_loss_after(begin) {
            true => {
                Err(format!("{key} has expired, although its lease was not reported as lost")
                    .into())
            }
            false => Ok(true),
        }
    })
}

/// A copy of a prefix, which lives for as long as the token and the addresses of its client are valid.
pub struct FollowedPrefix {
    client: kv_client::Client,
    follower: Follower,
    keys: BTreeMap<Bytes, Item>,
}

pub fn follow(it: &mut Client<'_>) -> Result<bool> {
    let client = it.connect(10);
    let is_usable = |old: &FollowedPrefix| {
        let (old, new) = (old.client.settings(), client.settings());
        old.token == new.token && old.servers.iter().all(|it| new.servers.contains(it))
    };
    let mut followed = it.followed.take().filter(is_usable).unwrap_or_else(|| FollowedPrefix {
        follower: client.follow(FOLLOWED.as_bytes()),
        keys: BTreeMap::new(),
        client,
    });
    let result = followed.update(it.site);
    it.followed = Some(followed);
    result
}

/// After the last write, the copy becomes equal to the store.
pub fn check_followed(it: &mut Client<'_>) -> Result {
    let site = it.site;
    site.retry(|| {
        while follow(it)? {}
        let client = it.connect(1);
        let (items, copy) =
            (it.wait(list(&client, FOLLOWED))?, it.followed.iter().flat_map(|it| it.keys.values()));
        let revision_of = |it: &Item| (it.key.clone(), it.record.mod_revision);
        let (ours, theirs) = (
            Vec::from_iter(copy.clone().map(revision_of)),
            Vec::from_iter(items.iter().map(revision_of)),
        );
        copy.eq(&items)
            .then_some(())
            .ok_or_else(|| format!("a follower has {ours:?}, and the store {theirs:?}").into())
    })
}

impl FollowedPrefix {
    /// Returns whether there was an update.
    fn update(&mut self, site: &Site) -> Result<bool> {
        let next = site.runtime.block_on(async { timeout(TTL / 2, self.follower.next()).await });
        match next {
            Ok(Ok(Update::Reset(items))) => {
                self.keys = items.into_iter().map(|it| (it.key.clone(), it)).collect()
            }
            Ok(Ok(Update::Put(item))) => {
                let (revision, old) =
                    (item.record.mod_revision, self.keys.insert(item.key.clone(), item));
                if let Some(old) = old.filter(|it| revision <= it.record.mod_revision) {
                    return Err(format!(
                        "a followed key has gone back to {revision}: {:?}",
                        old.key
                    )
                    .into());
                }
            }
            Ok(Ok(Update::Delete(key))) => _ = self.keys.remove(&key),
            _ => return Ok(false),
        }
        Ok(true)
    }
}
