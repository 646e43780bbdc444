//! A lock. Each contender creates a key below `locks/{NAME}/`, attached to its own lease. The one with the oldest
//! key holds the lock, and every other waits until the key just before its own is gone.

mod queue;

use std::time::Duration;

use tokio::runtime::Handle;
use tokio::sync::watch;
use tokio::time::timeout;

use self::queue::QueueEntry;
use crate::held_lease::{LeaseState, now};
use crate::{Client, Error, Lease};

/// A lock that is held; see [`Client::lock`]. Dropping it releases it in the background. Before the program
/// ends, call [`Lock::release`], or the next holder waits for the time to live.
#[derive(Debug)]
#[must_use = "the lock is released when this is dropped"]
pub struct Lock {
    lease: Lease,
    entry: QueueEntry,
    /// Where it is released after a drop; `None` once it is.
    runtime: Option<Handle>,
}

impl Client {
    /// Waits for the lock that `kv lock NAME` takes. Contenders get it in the order in which they have asked.
    /// Dropping this future, as `tokio::time::timeout` does, leaves the queue. `ttl` is how long the lock outlives
    /// a holder that has failed, as in [`Client::hold_lease`]. The lock is not reentrant: a second call waits for the first.
    ///
    /// To keep the place in a loop around `select!`, pin the future before the loop.
    ///
    /// Its keys lie below `locks/{NAME}/`. A name with a tag of its own gets no braces, so the lock `{shop}/cart` is in
    /// the cluster of all keys with `{shop}`.
    ///
    /// # Errors
    /// The store could not be reached, or the place in the queue was lost. The lock is not held then, even
    /// after an unknown outcome, and the call can be repeated.
    pub async fn lock(&self, name: &str, ttl: Duration) -> Result<Lock, Error> {
        let mut lock = join_queue(self, name, ttl).await?;
        while !wait_for_turn(&mut lock, Duration::MAX).await? {}
        Ok(lock)
    }

    /// Like [`Client::lock`], but returns `None` if somebody else holds the lock or waits for it.
    ///
    /// # Errors
    /// As [`Client::lock`].
    pub async fn try_lock(&self, name: &str, ttl: Duration) -> Result<Option<Lock>, Error> {
        let mut lock = join_queue(self, name, ttl).await?;
        match wait_for_turn(&mut lock, Duration::ZERO).await? {
            true => Ok(Some(lock)),
            false => lock.release().await.map(|()| None),
        }
    }
}

impl Lock {
    /// The fencing number, which is higher for each new holder. A holder that is paused can lose the lock without
    /// noticing, so send this number to other services, and let them refuse one that is lower than the last.
    pub fn fence(&self) -> u64 {
        self.entry.create_revision
    }

    /// The key whose `mod_revision` is the fencing number for as long as the lock is held. Do not write to it: a put
    /// gives the lock up. This condition guards a transaction in the same cluster:
    ///
    /// ```
    /// use kv_client::transaction::{Compare, KeyOrRange, Predicate, RecordField, Relation};
    ///
    /// fn is_held(lock: &kv_client::Lock) -> Compare {
    ///     let predicate = Predicate::Number(RecordField::ModRevision, Relation::Equal, lock.fence());
    ///     Compare { keys: KeyOrRange::One(lock.key().to_owned().into()), predicate }
    /// }
    /// ```
    pub fn key(&self) -> &str {
        &self.entry.key
    }

    /// Like [`Lease::lost`]. It also ends when somebody deletes the key of the lock.
    pub async fn lost(&self) -> Error {
        self.lease.lost().await
    }

    /// Passes the lock on. This also succeeds after a loss.
    ///
    /// # Errors
    /// As [`Client::put`]. The lock then ends after its time to live.
    pub async fn release(mut self) -> Result<(), Error> {
        let result = self.entry.clone().leave().await;
        self.runtime = None;
        result
    }
}

impl Drop for Lock {
    fn drop(&mut self) {
        if let Some(first_runtime) = self.runtime.take() {
            Handle::try_current().unwrap_or(first_runtime).spawn(self.entry.clone().leave());
        }
    }
}

/// The braces make a hash tag: all keys with the same `{tag}` belong to one cluster.
pub fn prefix_of(name: &str) -> String {
    if name.contains('{') { format!("locks/{name}/") } else { format!("locks/{{{name}}}/") }
}

/// The result is held only after [`wait_for_turn`].
pub async fn join_queue(client: &Client, name: &str, ttl: Duration) -> Result<Lock, Error> {
    let (prefix, mut may_start_over) = (prefix_of(name), true);
    loop {
        let lease = client.hold_lease(prefix.as_bytes(), ttl).await?;
        let entry = QueueEntry::new(client.clone(), prefix.clone(), lease.id());
        let mut lock = Lock { lease, entry, runtime: Some(Handle::current()) };
        let Err(error) = lock.entry.create().await else {
            lock.lease.state.send_modify(|it| it.keyed_at = now());
            return Ok(lock);
        };
        let _ = timeout(ttl, lock.release()).await;
        match error {
            // Somebody else's key has this name. The next lease gives another name.
            Error::ConditionFailed { .. } => {}
            Error::OutcomeUnknown(_) | Error::InvalidRequest(_) if may_start_over => {
                may_start_over = false
            }
            error => return Err(error),
        }
    }
}

/// Returns whether the lock is held. The queue is read once, however short the wait is.
pub async fn wait_for_turn(lock: &mut Lock, wait_max: Duration) -> Result<bool, Error> {
    let (entry, state) = (lock.entry.clone(), lock.lease.state.clone());
    let waiting = async {
        let mut ahead = entry.place_ahead().await?;
        let turn = async {
            while let Some(place) = ahead {
                entry.wait_until_gone(&place).await?;
                ahead = entry.place_ahead().await?;
            }
            Ok::<_, Error>(true)
        };
        timeout(wait_max, turn).await.unwrap_or(Ok(false))
    };
    let is_held = tokio::select! {
        biased;
        why = lock.lost() => return Err(why),
        is_held = waiting => is_held?,
    };
    if is_held {
        lock.lease.tasks.spawn(async move {
            let why = entry.watch_until_lost().await;
            state.send_modify(|it| _ = it.loss.get_or_insert(why));
        });
    }
    Ok(is_held)
}

/// Changes with each renewal.
pub fn lease_state(lock: &Lock) -> watch::Receiver<LeaseState> {
    lock.lease.state.subscribe()
}
