//! Lets a leader decide one change of its members or reservations at a time, as [`Roster`] requires.

use std::time::Instant;

use kv_api::failure::Reason;
use kv_service::admin::roster::Roster;
use kv_service::admin::{AdminError, Refusal};
use kv_service::store::command::Reply;
use kv_service::store::reservations::ReservationCommand;
use raft_core::proposals::Outcome;
use tokio::sync::MutexGuard;
use tokio::time::{sleep, timeout_at};

use super::CHANGE_POLL_INTERVAL;
use super::reservations::roster;
use crate::node::admin::Admin;

/// While this exists, nothing else on this node adds a member or changes a reservation.
pub(super) struct LockedRoster<'a> {
    admin: Admin<'a>,
    is_command_in_doubt: MutexGuard<'a, bool>,
}

impl<'a> LockedRoster<'a> {
    /// Waits until the roster has all earlier changes.
    pub async fn acquire(admin: Admin<'a>) -> Result<LockedRoster<'a>, AdminError> {
        let Admin { raft, deadline, .. } = admin;
        let in_progress =
            || Refusal::ChangeInProgress.because("Another change of the members is in progress.");
        let locked = timeout_at(deadline.into(), raft.roster_lock.lock()).await;
        let mut is_command_in_doubt = locked.map_err(|_| in_progress())?;
        if *is_command_in_doubt || Roster::may_be_stale(&raft.handle.status().core) {
            let barrier = raft.handle.read_barrier(Some(deadline)).await;
            barrier.map_err(|_| AdminError::not_applied(Reason::NoLeader))?;
        }
        let last = raft.handle.status().core.last_entry.index;
        while *is_command_in_doubt && raft.handle.status().core.applied < last {
            if deadline <= Instant::now() {
                return Err(in_progress());
            }
            sleep(CHANGE_POLL_INTERVAL).await;
        }
        *is_command_in_doubt = false;
        admin.confirm().await?;
        Ok(LockedRoster { admin, is_command_in_doubt })
    }

    pub fn read(&self) -> Roster {
        roster(self.admin.raft)
    }

    pub async fn propose(&mut self, command: ReservationCommand) -> Outcome<Reply> {
        // It stays set if the caller goes away.
        *self.is_command_in_doubt = true;
        let outcome =
            self.admin.raft.handle.propose(command.encode(), Some(self.admin.deadline)).await;
        *self.is_command_in_doubt = !matches!(outcome, Outcome::Applied { .. });
        outcome
    }
}
