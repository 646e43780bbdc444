//! `kv lock NAME -- COMMAND`: runs a command while holding a distributed lock.
//!
//! Each process that wants the lock creates a key below `locks/{NAME}/`, attached to its own lease.
//! The process with the oldest key holds the lock. Every other process waits until the key created
//! just before its own is gone.
//!
//! A holder that is cut off from the cluster can lose its lease without noticing at once. So the
//! command gets a fencing token in `KV_FENCE`: the revision at which the holder's key was created.
//! The token is higher for each new holder. A service that the command writes to can shut out a
//! former holder by refusing any token lower than the highest that the service has seen.

pub mod guard;
mod job;
mod processes;
mod queue;

use std::time::Duration;

use kv_client::headers::ANOTHER_CLUSTER;
use kv_client::{Client, Error, Precondition};
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use self::guard::now;
use self::job::Job;
use self::queue::{QueueEntry, lock_key};
use crate::args::LockArgs;
use crate::exit::{CONDITION_FAILED, CliError, INTERRUPTED, OUTCOME_UNKNOWN};
use crate::interrupt::{self, StopSignals};
use crate::session::Session;

const WATCH_RETRY_DELAY: Duration = Duration::from_secs(1);

const NOT_RENEWED: &str = "its lease could not be renewed in time";
const KEY_DELETED: &str = "its lease has ended, or somebody has deleted its key";

/// The lease of a process that holds a lock or waits for it.
struct Lease<'a> {
    client: &'a Client,
    /// The prefix of the lock's keys, which selects the cluster.
    prefix: &'a str,
    id: u64,
    ttl: Duration,
    /// When the job must begin to stop: two thirds of the TTL after the last renewal was sent.
    deadline: watch::Sender<Duration>,
}

pub async fn lock(session: &Session, args: LockArgs) -> Result<(), CliError> {
    // The braces make a hash tag: all keys with the same `{tag}` belong to one cluster.
    let prefix = match args.name.contains('{') {
        true => format!("locks/{}/", args.name),
        false => format!("locks/{{{}}}/", args.name),
    };
    let mut signals = StopSignals::new(interrupt::ALL)?;
    let (lease, entry) = tokio::select! {
        joined = join_queue(&session.client, &prefix, args.ttl) => {
            joined.map_err(|error| with_needed_prefix(error, &prefix))?
        }
        _ = signals.next() => return Err(CliError::new(INTERRUPTED, "")),
    };
    let result = async {
        let mut lease_lost = std::pin::pin!(lease.renew_until_lost());
        tokio::select! {
            result = wait_until_first(&args, &entry) => result?,
            why = &mut lease_lost => return Err(lock_lost_error(&args, &why)),
            _ = signals.next() => return Err(CliError::new(INTERRUPTED, "")),
        };
        let lock_lost = async {
            tokio::select! {
                why = lease_lost => why,
                why = watch_until_lost(&entry, &lease) => why,
            }
        };
        run_job(&args, &entry, lease.deadline.subscribe(), lock_lost, &mut signals).await
    };
    let result = result.await;
    // After the TTL there is nothing left to release.
    if let Ok(Err(error)) = timeout(args.ttl, lease.release()).await {
        session.print_warning(format!(
            "cannot release the lock; it expires within {:?}: {error}",
            args.ttl
        ));
    }
    result
}

fn with_needed_prefix(error: Error, prefix: &str) -> CliError {
    let is_forbidden = matches!(&error, Error::Denied(problem) if problem.status == 403);
    let mut error = CliError::from(error);
    if is_forbidden {
        error.message += &format!(
            " This lock needs the right to write the prefix `{prefix}`, from kv role grant or kv \
             token new; `locks/` allows all locks."
        );
    }
    error
}

/// Takes a lease, and creates its key.
async fn join_queue<'a>(
    client: &'a Client,
    prefix: &'a str,
    ttl: Duration,
) -> Result<(Lease<'a>, QueueEntry<'a>), Error> {
    let mut may_start_over = true;
    loop {
        let requested_at = now();
        let id = client.grant_lease(prefix.as_bytes(), ttl).await?;
        let deadline = watch::Sender::new(requested_at + ttl * 2 / 3);
        let lease = Lease { client, prefix, id, ttl, deadline };
        match QueueEntry::create(client, prefix, id).await {
            // Somebody else's key has this name. The next lease gives another name.
            Err(Error::ConditionFailed { .. }) => {}
            // The search for a server has used up much of the lease.
            Ok(_) | Err(Error::InvalidRequest(_))
                if may_start_over && requested_at + ttl / 3 < now() =>
            {
                may_start_over = false;
                let _ = lease.release().await;
            }
            Ok(entry) => return Ok((lease, entry)),
            Err(error) => {
                let _ = timeout(ttl, client.revoke_lease(prefix.as_bytes(), id)).await;
                return Err(error);
            }
        }
    }
}

async fn wait_until_first(args: &LockArgs, entry: &QueueEntry<'_>) -> Result<(), CliError> {
    let mut ahead = entry.place_ahead().await?;
    let wait_for_turn = async {
        while let Some(place) = ahead {
            entry.wait_until_gone(&place).await?;
            ahead = entry.place_ahead().await?;
        }
        Ok(())
    };
    match timeout(args.wait.unwrap_or(Duration::MAX), wait_for_turn).await {
        Ok(result) => result,
        Err(_) => {
            let message = format!("somebody else holds the lock `{}`", args.name);
            Err(CliError::new(CONDITION_FAILED, message))
        }
    }
}

/// Notices the loss of the lock sooner than the next renewal would. Returns the reason.
async fn watch_until_lost(entry: &QueueEntry<'_>, lease: &Lease<'_>) -> String {
    while entry.wait_until_gone(&entry.place()).await.is_err() {
        // The error may concern another cluster of the shard map, so ask for the lease itself.
        if let Err(Error::InvalidRequest(why)) =
            lease.client.lease(lease.prefix.as_bytes(), lease.id).await
        {
            return why.to_string();
        }
        sleep(WATCH_RETRY_DELAY).await;
    }
    KEY_DELETED.to_owned()
}

/// Runs the command until none of its processes is left. A nonzero exit code becomes an error.
async fn run_job(
    args: &LockArgs,
    entry: &QueueEntry<'_>,
    mut deadline: watch::Receiver<Duration>,
    lock_lost: impl Future<Output = String>,
    signals: &mut StopSignals,
) -> Result<(), CliError> {
    let fence = entry.create_revision.to_string();
    let variables = [("KV_LOCK", &*args.name), ("KV_LOCK_KEY", &entry.key), ("KV_FENCE", &fence)];
    let job_error = |error| CliError::other(format!("cannot run {}: {error}", args.command[0]));
    let mut job = Job::start(args, &variables, *deadline.borrow()).map_err(job_error)?;
    tokio::pin!(lock_lost);
    let code = loop {
        tokio::select! {
            biased;
            code = job.wait() => break code.map_err(job_error)?,
            Ok(()) = deadline.changed() => job.allow_until(*deadline.borrow()),
            why = &mut lock_lost => {
                job.abort();
                job.wait().await.map_err(job_error)?;
                return Err(lock_lost_error(args, &why));
            }
            // The terminal sends Ctrl-C to the job too, which decides what it means.
            kind = signals.next() => if kind != interrupt::SIGINT {
                job.terminate();
            },
        }
    };
    match code {
        0 => Ok(()),
        OUTCOME_UNKNOWN if *deadline.borrow() <= now() => Err(lock_lost_error(args, NOT_RENEWED)),
        code => Err(CliError::new(code, "")),
    }
}

impl Lease<'_> {
    /// Keeps renewing the lease, until it may expire soon, has ended, or has lost its key. Returns
    /// which of these has happened.
    async fn renew_until_lost(&self) -> String {
        loop {
            // Half of the TTL remains for an election and for the search for a server.
            let time_left = || self.deadline.borrow().saturating_sub(now());
            sleep(time_left().saturating_sub(self.ttl / 2)).await;
            let requested_at = now();
            let renewal = self.client.renew_lease(self.prefix.as_bytes(), self.id);
            match timeout(time_left(), renewal).await {
                Ok(Err(Error::InvalidRequest(it))) if it.kind == ANOTHER_CLUSTER => {
                    return it.to_string();
                }
                _ if time_left().is_zero() => return NOT_RENEWED.to_owned(),
                Ok(Err(Error::InvalidRequest(_))) => return KEY_DELETED.to_owned(),
                Ok(Ok(info)) if info.key_count == 0 => return KEY_DELETED.to_owned(),
                Ok(Ok(_)) => _ = self.deadline.send_replace(requested_at + self.ttl * 2 / 3),
                Ok(Err(_)) | Err(_) => sleep(self.ttl / 30).await,
            }
        }
    }

    async fn release(&self) -> Result<(), Error> {
        match self.client.revoke_lease(self.prefix.as_bytes(), self.id).await {
            // Older servers let no token with prefixes revoke a lease, and newer ones refuse if
            // somebody has attached a key that we may not write.
            Err(Error::Denied(_)) => {
                let key = lock_key(self.prefix, self.id);
                self.client.delete(key.as_bytes(), Precondition::Always).await.map(drop)
            }
            // The lease is gone already.
            Err(Error::InvalidRequest(it))
                if ["no-lease", ANOTHER_CLUSTER].contains(&&*it.kind) =>
            {
                Ok(())
            }
            result => result.map(drop),
        }
    }
}

fn lock_lost_error(args: &LockArgs, why: &str) -> CliError {
    CliError::new(OUTCOME_UNKNOWN, format!("lost the lock `{}`: {why}", args.name))
}
