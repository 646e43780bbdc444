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

use std::cell::Cell;
use std::os::unix::process::ExitStatusExt;
use std::time::Duration;

use bytes::Bytes;
use kv_client::{Client, Error, ListOptions, Precondition, PutOptions, WatchOptions};
use kv_service::key_range::KeyRange;
use kv_service::request::{EventId, Expiry, OperationResult};
use kv_service::store::command::{self, Operation};
use rustix::process::{Pid, Signal, kill_process};
use tokio::process::{Child, Command};
use tokio::signal::unix::{SignalKind, signal};
use tokio::time::{Instant, sleep, sleep_until, timeout, timeout_at};

use crate::args::LockArgs;
use crate::exit::{CONDITION_FAILED, CliError, INTERRUPTED, OUTCOME_UNKNOWN};
use crate::session::Session;

/// This process's entry in the queue for a lock.
struct QueueEntry {
    client: Client,
    /// The common prefix of all keys in the queue.
    prefix: String,
    key: String,
    /// The revision at which `key` was created.
    create_revision: u64,
}

pub async fn lock(session: &Session, args: LockArgs) -> Result<(), CliError> {
    // The braces make a hash tag: all keys with the same `{tag}` belong to one cluster.
    let prefix = match args.name.contains('{') {
        true => format!("locks/{}/", args.name),
        false => format!("locks/{{{}}}/", args.name),
    };
    let client = session.client.clone();
    let grant_requested_at = Instant::now();
    let lease = client.grant_lease(prefix.as_bytes(), args.ttl).await?;
    let result = {
        // Renew the lease with a short timeout, so that there is time to try another server if the
        // first does not answer.
        let mut settings = client.settings().clone();
        settings.timeout = (args.ttl / 8).min(settings.timeout);
        let renewal_client = Client::new(settings);
        let is_key_created = Cell::new(false);
        let lock_lost = renew_until_lost(
            &renewal_client,
            prefix.as_bytes(),
            lease,
            args.ttl,
            grant_requested_at,
            &is_key_created,
        );
        tokio::pin!(lock_lost);
        match wait_for_lock(session, &args, &prefix, lease, &is_key_created, lock_lost.as_mut())
            .await
        {
            Ok(entry) => run_command(&args, &entry, lock_lost).await,
            Err(error) => Err(error),
        }
    };
    let mut release_result = client.revoke_lease(prefix.as_bytes(), lease).await.map(drop);
    // An access token that is limited to some prefixes cannot revoke leases, but it can delete the
    // lock's key.
    if matches!(release_result, Err(Error::Denied(_))) {
        let key = lock_key(&prefix, lease);
        release_result = client.delete(key.as_bytes(), Precondition::Always).await.map(drop);
    }
    if let Err(error) = release_result {
        session.print_note(format!(
            "cannot release the lock; it expires within {:?}: {error}",
            args.ttl
        ));
    }
    result
}

fn lock_key(prefix: &str, lease: u64) -> String {
    format!("{prefix}{lease:016x}")
}

/// Keeps renewing a lease. Returns when renewals have failed for so long that the lease may expire
/// soon, or when somebody has deleted the lease or the lock's key. The renewals go to the cluster
/// that owns `routing_key`.
async fn renew_until_lost(
    client: &Client,
    routing_key: &[u8],
    lease: u64,
    ttl: Duration,
    mut renewed_at: Instant,
    is_key_created: &Cell<bool>,
) {
    loop {
        sleep_until(renewed_at + ttl / 3).await;
        let renewal_deadline = renewed_at + ttl * 2 / 3;
        let (requested_at, was_key_created) = (Instant::now(), is_key_created.get());
        // The lock is lost if the lease no longer has its key, or if the renewal is refused or too
        // late. After any other error, try again.
        match timeout_at(renewal_deadline, client.renew_lease(routing_key, lease)).await {
            Ok(Ok(info)) if was_key_created && info.key_count == 0 => return,
            Ok(Ok(_)) => renewed_at = requested_at,
            Ok(Err(Error::InvalidRequest(_))) | Err(_) => return,
            Ok(Err(_)) => sleep(ttl / 30).await,
        }
    }
}

/// Joins the queue, and waits until this process is first. `lock_lost` completes when the lease is
/// lost or about to expire.
async fn wait_for_lock(
    session: &Session,
    args: &LockArgs,
    prefix: &str,
    lease: u64,
    is_key_created: &Cell<bool>,
    lock_lost: impl Future<Output = ()>,
) -> Result<QueueEntry, CliError> {
    let mut interrupt = signal(SignalKind::interrupt())?;
    let mut terminate = signal(SignalKind::terminate())?;
    let acquire = async {
        let key = lock_key(prefix, lease);
        let (precondition, expiry) = (Precondition::Absent, Expiry::WithLease { id: lease });
        let value = format!("process {}", std::process::id());
        let options = PutOptions { precondition, expiry };
        let put_result = session.client.put(key.as_bytes(), value, options).await?;
        is_key_created.set(true);
        let client = session.client.clone();
        let entry = QueueEntry {
            client,
            prefix: prefix.to_owned(),
            key,
            create_revision: put_result.revision,
        };
        let is_first = entry.key_ahead().await?.is_none();
        let wait_for_turn =
            async { if is_first { Ok(()) } else { entry.wait_until_first().await } };
        match timeout(args.wait.unwrap_or(Duration::MAX), wait_for_turn).await {
            Ok(wait_result) => wait_result.map(|()| entry),
            Err(_) => {
                let message = format!("somebody else holds the lock `{}`", args.name);
                Err(CliError::new(CONDITION_FAILED, message))
            }
        }
    };
    tokio::select! {
        entry = acquire => entry,
        () = lock_lost => Err(lock_lost_error(args)),
        _ = interrupt.recv() => Err(CliError::new(INTERRUPTED, "")),
        _ = terminate.recv() => Err(CliError::new(INTERRUPTED, "")),
    }
}

impl QueueEntry {
    /// Waits until the queue has no key that is older than ours.
    async fn wait_until_first(&self) -> Result<(), CliError> {
        while let Some(key_ahead) = self.key_ahead().await? {
            // Watch the key ahead of ours until it is deleted. The watch needs a start revision, so
            // first read the key to learn the current revision of its cluster. An older revision
            // might not work: if the key has moved here from another cluster, its history has
            // stayed behind.
            let then = vec![Operation::Get(key_ahead.clone())];
            let read = command::Command { then, ..Default::default() };
            let read_result = self.client.transaction(&read).await?;
            if !matches!(read_result.operations[..], [OperationResult::Got(Some(_))]) {
                continue;
            }
            let from = Some(EventId { revision: read_result.revision + 1, number: 0 });
            let range = KeyRange::of_key(&key_ahead);
            let options = WatchOptions { range, from, with_previous: false };
            let mut watcher = self.client.watch(options).await;
            loop {
                match watcher.next().await {
                    Some(Ok(event)) if event.record.is_some() => {}
                    Some(Err(Error::Unavailable(_))) => {}
                    // The key was deleted, or the watch might have missed its deletion.
                    Some(Ok(_) | Err(Error::Compacted)) | None => break,
                    Some(Err(error)) => return Err(error.into()),
                }
            }
        }
        Ok(())
    }

    /// The key just ahead of ours in the queue; `None` if ours is first.
    async fn key_ahead(&self) -> Result<Option<Bytes>, CliError> {
        let prefix = Bytes::from(self.prefix.clone());
        let mut listing =
            self.client.list(ListOptions { prefix, keys_only: true, ..Default::default() });
        let (mut nearest_ahead, mut is_own_key_listed) = (None, false);
        loop {
            let page = listing.next_page(1000).await?;
            for item in page.items {
                let created_at_revision = item.record.create_revision;
                is_own_key_listed |= item.key == self.key;
                if created_at_revision < self.create_revision
                    && nearest_ahead
                        .as_ref()
                        .is_none_or(|(nearest_revision, _)| *nearest_revision < created_at_revision)
                {
                    nearest_ahead = Some((created_at_revision, item.key));
                }
            }
            if !page.has_more {
                break;
            }
        }
        match is_own_key_listed {
            true => Ok(nearest_ahead.map(|(_, key)| key)),
            false => {
                Err(CliError::new(OUTCOME_UNKNOWN, "the lease ended while waiting for the lock"))
            }
        }
    }
}

/// Runs the command until it exits. A nonzero exit code becomes an error. Stops the command if the
/// lock is lost.
async fn run_command(
    args: &LockArgs,
    entry: &QueueEntry,
    mut lock_lost: impl Future<Output = ()> + Unpin,
) -> Result<(), CliError> {
    // Catch and ignore Ctrl-C: the terminal sends it to the command too, and we must hold the lock
    // until the command has exited.
    let mut interrupt = signal(SignalKind::interrupt())?;
    let mut terminate = signal(SignalKind::terminate())?;
    let (program, arguments) = args.command.split_first().expect("clap requires a command");
    let mut command = Command::new(program);
    command.args(arguments);
    command.env("KV_LOCK", &args.name).env("KV_LOCK_KEY", &entry.key);
    command.env("KV_FENCE", entry.create_revision.to_string());
    let mut child = command
        .kill_on_drop(true)
        .spawn()
        .map_err(|error| CliError::other(format!("cannot run {program}: {error}")))?;
    let status = loop {
        tokio::select! {
            status = child.wait() => break status?,
            () = &mut lock_lost => {
                send_terminate(&child);
                // The command must end before the lease expires. `renew_until_lost` gives up 2/3 of
                // the TTL after the last renewal, so there is time to wait another 1/6 for the
                // command to exit. If the command still runs then, dropping `child` kills it.
                let _ = timeout(args.ttl / 6, child.wait()).await;
                return Err(lock_lost_error(args));
            }
            _ = interrupt.recv() => {}
            _ = terminate.recv() => send_terminate(&child),
        }
    };
    let code = status.code().or(status.signal().map(|signal| 128 + signal)).unwrap_or(1);
    match u8::try_from(code).unwrap_or(u8::MAX) {
        0 => Ok(()),
        code => Err(CliError::new(code, "")),
    }
}

fn send_terminate(child: &Child) {
    let pid = child.id().and_then(|pid| Pid::from_raw(i32::try_from(pid).ok()?));
    if let Some(pid) = pid {
        // Ignore errors: the child may have exited in the meantime.
        let _ = kill_process(pid, Signal::TERM);
    }
}

fn lock_lost_error(args: &LockArgs) -> CliError {
    let message = format!(
        "lost the lock `{}`: its lease could not be renewed in time, or somebody has deleted its key",
        args.name
    );
    CliError::new(OUTCOME_UNKNOWN, message)
}
