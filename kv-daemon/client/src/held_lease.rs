//! A lease that renews itself, and tells its holder when it is lost.

use std::convert::Infallible;
use std::time::Duration;

use bytes::Bytes;
use kv_api::headers::{ANOTHER_CLUSTER, LEASE_ELSEWHERE};
use rustix::time::{ClockId, clock_gettime};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use crate::{Client, Error, Expiry, LeaseInfo, PutOptions};

/// The reason for a loss at the deadline.
pub const NOT_RENEWED: &str = "its lease could not be renewed in time";
pub(crate) const KEY_DELETED: &str =
    "its lease has ended, or somebody has overwritten or deleted its key";

const RETRY_PAUSE: Duration = Duration::from_millis(100);
/// Timers stand still while the machine sleeps, so the clock is read this often.
const CLOCK_INTERVAL: Duration = Duration::from_millis(500);

/// A lease that is renewed in the background; see [`Client::hold_lease`]. Dropping it stops the renewals, so
/// that it ends after its time to live. To attach a key, pass `&lease` as the options of [`Client::put`].
#[derive(Debug)]
#[must_use = "the renewals stop when this is dropped"]
pub struct Lease {
    client: Client,
    key: Bytes,
    id: u64,
    pub(crate) state: watch::Sender<LeaseState>,
    pub(crate) tasks: JoinSet<()>,
}

/// Its times are those of [`now`].
#[derive(Debug)]
pub struct LeaseState {
    /// When the lease counts as lost, unless it is renewed.
    pub deadline: Duration,
    /// From when on a lease without keys counts as lost.
    pub(crate) keyed_at: Duration,
    pub(crate) loss: Option<Error>,
}

impl Client {
    /// Grants a lease, and renews it six times in each `ttl` (1 second to 10 years). Ten seconds outlast the
    /// failure of a server. `key` selects the cluster, as in [`Client::grant_lease`].
    ///
    /// # Errors
    /// The lease could not be granted. A grant without an answer is tried twice, each time with the client's timeout.
    pub async fn hold_lease(&self, key: &[u8], ttl: Duration) -> Result<Lease, Error> {
        let grant = async || (now(), self.grant_lease(key, ttl).await);
        let (mut sent_at, mut granted) = grant().await;
        // A lease that nobody knows does no harm. Nor does one of which the search for a server has used up too much.
        if matches!(granted, Err(Error::OutcomeUnknown(_)))
            || granted.is_ok() && sent_at + ttl / 3 < now()
        {
            (sent_at, granted) = grant().await;
        }
        let (id, key, client) = (granted?, Bytes::copy_from_slice(key), self.clone());
        let state = watch::Sender::new(LeaseState {
            deadline: sent_at + ttl * 2 / 3,
            keyed_at: Duration::MAX,
            loss: None,
        });
        let mut lease = Lease {
            client: self.clone(),
            key: key.clone(),
            id,
            state: state.clone(),
            tasks: JoinSet::new(),
        };
        lease.tasks.spawn(async move {
            sleep((sent_at + ttl / 6).saturating_sub(now())).await;
            let record = |sent_at, result| {
                state.send_modify(|it| it.record(sent_at, result));
                state.borrow().loss.clone().map_or(Ok(()), Err)
            };
            let _ = keep_renewing(&client, &key, id, record).await;
        });
        Ok(lease)
    }
}

impl Lease {
    /// The id, as in [`Expiry::WithLease`].
    pub fn id(&self) -> u64 {
        self.id
    }

    /// Waits until the lease is lost, and says why. Without an answer from the store, that is two thirds of
    /// the time to live after the last successful renewal was sent, so a third remains to stop the work.
    /// A revocation by somebody else is noticed at the next renewal.
    ///
    /// The error is [`Error::Lost`]. A loss is final, but a new lease can be granted.
    /// The wait may be cancelled, and begun again.
    pub async fn lost(&self) -> Error {
        let mut state = self.state.subscribe();
        loop {
            let time_left = state.borrow_and_update().time_left();
            match time_left {
                Ok(time_left) => _ = timeout(time_left.min(CLOCK_INTERVAL), state.changed()).await,
                Err(why) => return why,
            }
        }
    }

    /// Ends the lease now, and deletes its keys. This also succeeds after a loss.
    ///
    /// # Errors
    /// As [`Client::put`]. The lease then ends after its time to live.
    pub async fn revoke(self) -> Result<(), Error> {
        revoke(&self.client, &self.key, self.id).await
    }
}

impl From<&Lease> for PutOptions {
    fn from(lease: &Lease) -> PutOptions {
        PutOptions { expiry: Expiry::WithLease { id: lease.id }, ..PutOptions::default() }
    }
}

impl LeaseState {
    fn time_left(&self) -> Result<Duration, Error> {
        self.loss
            .clone()
            .map_or_else(|| self.deadline.checked_sub(now()).ok_or_else(|| lost(NOT_RENEWED)), Err)
    }

    fn record(&mut self, sent_at: Duration, renewal: Result<LeaseInfo, Error>) {
        match (self.time_left(), renewal) {
            (Err(why), _) => self.loss = Some(why),
            (_, Err(Error::InvalidRequest(it))) if it.kind == ANOTHER_CLUSTER => {
                self.loss = Some(lost(it))
            }
            (_, Err(Error::InvalidRequest(_))) => self.loss = Some(lost("its lease has ended")),
            (_, Ok(it)) if it.key_count == 0 && self.keyed_at < sent_at => {
                self.loss = Some(lost(KEY_DELETED))
            }
            (_, Ok(it)) => self.deadline = sent_at + Duration::from_millis(it.ttl_ms) * 2 / 3,
            (_, Err(_)) => {}
        }
    }
}

/// Renews a lease until `record` fails, which gets each result and the time at which its request was sent.
///
/// Without a given key, this names a key of the lease. So it follows the lease to another cluster, and
/// outlives the one that has granted it.
pub async fn keep_renewing(
    client: &Client,
    given_key: &[u8],
    id: u64,
    mut record: impl FnMut(Duration, Result<LeaseInfo, Error>) -> Result<(), Error>,
) -> Result<Infallible, Error> {
    let mut own_key: Option<Bytes> = None;
    loop {
        let (sent_at, result) =
            (now(), client.renew_lease(own_key.as_deref().unwrap_or(given_key), id).await);
        let pause = match &result {
            Ok(lease) => {
                own_key = lease.keys.first().cloned().or(own_key).filter(|_| given_key.is_empty());
                (sent_at + Duration::from_millis(lease.ttl_ms / 6)).saturating_sub(now())
            }
            // The key may have left the lease, and moved without it.
            Err(Error::InvalidRequest(it))
                if ["no-lease", LEASE_ELSEWHERE].contains(&&*it.kind)
                    && own_key.take().is_some() =>
            {
                continue;
            }
            Err(_) => RETRY_PAUSE,
        };
        record(sent_at, result)?;
        sleep(pause).await;
    }
}

/// Succeeds also if the lease is gone already.
pub(crate) async fn revoke(client: &Client, key: &[u8], id: u64) -> Result<(), Error> {
    let mut result = client.revoke_lease(key, id).await;
    if let Err(Error::OutcomeUnknown(_)) = result {
        result = client.revoke_lease(key, id).await;
    }
    match result {
        Err(Error::InvalidRequest(it)) if ["no-lease", ANOTHER_CLUSTER].contains(&&*it.kind) => {
            Ok(())
        }
        result => result.map(drop),
    }
}

pub(crate) fn lost(why: impl ToString) -> Error {
    Error::Lost(why.to_string())
}

/// The time on a clock that all processes share. On Linux it also runs while the machine sleeps.
pub fn now() -> Duration {
    #[cfg(target_os = "linux")]
    let clock = ClockId::Boottime;
    #[cfg(not(target_os = "linux"))]
    let clock = ClockId::Monotonic;
    clock_gettime(clock).try_into().unwrap_or_default()
}
