//! `kv lock NAME -- COMMAND`: runs a command while holding a distributed lock.
//!
//! The lock is that of [`kv_client::Client::lock`]. The command gets its fencing number in `KV_FENCE`.

pub mod guard;
mod job;
mod processes;

use std::time::Duration;

use kv_client::internal::lock::{
    NOT_RENEWED, join_queue, lease_state, now, prefix_of, wait_for_turn,
};
use kv_client::{Error, Lock};
use tokio::time::timeout;

use self::job::Job;
use crate::args::LockArgs;
use crate::exit::{CONDITION_FAILED, CliError, INTERRUPTED, OUTCOME_UNKNOWN};
use crate::interrupt::{self, StopSignals};
use crate::session::Session;

pub async fn lock(session: &Session, args: LockArgs) -> Result<(), CliError> {
    let mut signals = StopSignals::new(interrupt::ALL)?;
    let mut lock = tokio::select! {
        joined = join_queue(&session.client, &args.name, args.ttl) => {
            joined.map_err(|error| with_needed_prefix(error, &prefix_of(&args.name)))?
        }
        _ = signals.next() => return Err(CliError::new(INTERRUPTED, "")),
    };
    let turn = tokio::select! {
        turn = wait_for_turn(&mut lock, args.wait.unwrap_or(Duration::MAX)) => Some(turn),
        _ = signals.next() => None,
    };
    let result = match turn {
        Some(Ok(true)) => run_job(&args, &lock, &mut signals).await,
        Some(Ok(false)) => Err(CliError::new(
            CONDITION_FAILED,
            format!("somebody else holds the lock `{}`", args.name),
        )),
        Some(Err(Error::Lost(why))) => Err(lock_lost_error(&args, &why)),
        Some(Err(error)) => Err(error.into()),
        None => Err(CliError::new(INTERRUPTED, "")),
    };
    // After the TTL there is nothing left to release.
    if let Ok(Err(error)) = timeout(args.ttl, lock.release()).await {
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

/// Runs the command until none of its processes is left. A nonzero exit code becomes an error.
async fn run_job(args: &LockArgs, lock: &Lock, signals: &mut StopSignals) -> Result<(), CliError> {
    let (fence, mut lease) = (lock.fence().to_string(), lease_state(lock));
    let variables = [("KV_LOCK", &*args.name), ("KV_LOCK_KEY", lock.key()), ("KV_FENCE", &fence)];
    let job_error = |error| CliError::other(format!("cannot run {}: {error}", args.command[0]));
    let mut job = Job::start(args, &variables, lease.borrow().deadline).map_err(job_error)?;
    let code = loop {
        tokio::select! {
            biased;
            code = job.wait() => break code.map_err(job_error)?,
            Ok(()) = lease.changed() => job.allow_until(lease.borrow().deadline),
            why = lock.lost() => {
                job.abort();
                job.wait().await.map_err(job_error)?;
                return Err(lock_lost_error(args, &why.to_string()));
            }
            // The terminal sends Ctrl-C to the job too, which decides what it means.
            kind = signals.next() => if kind != interrupt::SIGINT {
                job.terminate();
            },
        }
    };
    match code {
        0 => Ok(()),
        OUTCOME_UNKNOWN if lease.borrow().deadline <= now() => {
            Err(lock_lost_error(args, NOT_RENEWED))
        }
        code => Err(CliError::new(code, "")),
    }
}

fn lock_lost_error(args: &LockArgs, why: &str) -> CliError {
    CliError::new(OUTCOME_UNKNOWN, format!("lost the lock `{}`: {why}", args.name))
}
