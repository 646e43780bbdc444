//! A node without a cluster looks for one. [`Bootstrap`] decides when the nodes agree; this file
//! adds when to ask for admission, when to warn, and when to give up.

use std::time::Duration;

use super::io::{Action, Call, Purpose, Settings};
use crate::bootstrap::origin::Origin;
use crate::bootstrap::{Bootstrap, BootstrapDecision, Identity, PeerSpec};
use crate::types::Time;

/// The pause between the answer to one request for admission and the next request.
const ADMISSION_INTERVAL: Duration = Duration::from_millis(250);
/// Most clusters form sooner than this.
const FIRST_WARNING_AFTER: Duration = Duration::from_secs(3);
const WARNING_INTERVAL: Duration = Duration::from_secs(10);
/// Somebody who starts the nodes by hand may take this long. Until then, the wait is no cause for alarm.
const OVERDUE_AFTER: Duration = Duration::from_secs(60);

#[derive(Debug)]
pub(super) struct Search {
    pub bootstrap: Bootstrap,
    /// While this node knows no other: the time until which it waits to be contacted.
    pub alone_until: Option<Time>,
    /// [`Time::NEVER`] while a request is in flight.
    ask_at: Time,
    warn_at: Time,
    overdue_at: Time,
}

impl Search {
    pub fn new(me: Identity, settings: Settings, now: Time) -> Search {
        let Settings { peers, join, formation_delay, version, .. } = settings;
        let is_alone = peers.is_empty() && join.is_empty();
        let mut bootstrap = match join.is_empty() {
            true if is_alone => Bootstrap::alone(me, formation_delay, version, now),
            true => Bootstrap::new(me, peers, formation_delay, version, now),
            false => Bootstrap::join(me, join, version, now),
        };
        if let Some(dir) = settings.damaged_dir {
            bootstrap = bootstrap.replacing_damaged_dir(dir);
        }
        if settings.shares_backup {
            bootstrap.origin = Origin::UnreadBackup;
        } else if settings.has_first_state {
            bootstrap.origin = Origin::FirstState;
        }
        Search {
            bootstrap: bootstrap.with_option_names(settings.option_names),
            alone_until: is_alone.then_some(now + formation_delay),
            ask_at: now,
            warn_at: now + FIRST_WARNING_AFTER,
            overdue_at: now + OVERDUE_AFTER,
        }
    }

    pub fn wake(&mut self, now: Time) -> Vec<Action> {
        let mut actions = Vec::from_iter(self.bootstrap.wake(now).into_iter().map(|request| {
            let purpose = Purpose::Search { request_id: request.id };
            Action::Call(Call { address: request.address, purpose })
        }));
        if self.ask_at <= now
            && let Some(member) = self.bootstrap.member_to_ask()
        {
            self.ask_at = Time::NEVER;
            actions.push(Action::AskToJoin(member.to_owned()));
        }
        if let BootstrapDecision::Wait(why) = self.bootstrap.decision()
            && self.warn_at <= now
            && self.alone_until.is_none()
        {
            let level = if now < self.overdue_at { log::Level::Info } else { log::Level::Warn };
            log::log!(level, "not forming yet: {why}");
            self.warn_at = now + WARNING_INTERVAL;
        }
        actions
    }

    pub fn on_admission(&mut self, now: Time, result: Result<(), String>) {
        self.ask_at = now + ADMISSION_INTERVAL;
        if let Err(why) = result {
            self.bootstrap.record_refusal(now, why);
        }
    }

    /// The node at `address` takes this one for a member, so this node may have lost its disk.
    pub fn on_contact(&mut self, now: Time, address: String) {
        if self.decision().is_none() {
            self.alone_until = None;
            self.bootstrap.record_member_contact(now, PeerSpec { name: None, address });
        }
    }

    pub fn decision(&self) -> Option<&BootstrapDecision> {
        Some(self.bootstrap.decision()).filter(|it| !matches!(it, BootstrapDecision::Wait(_)))
    }

    pub fn deadline(&self) -> Time {
        let alone_until = self.alone_until.filter(|_| self.decision().is_none());
        alone_until.unwrap_or(Time::NEVER).min(self.bootstrap.deadline())
    }
}
