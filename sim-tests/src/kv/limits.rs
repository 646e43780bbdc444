//! Runs the daemon's quota and its limits for the history, and checks their decisions.

use std::time::Duration;

use bytes::Bytes;
use kv_api::failure::{Failure, Outcome, Reason};
use kv_api::keys::ListQuery;
use kv_service::quota::Meter;
use kv_service::reference::Reference;
use kv_service::request::Request;
use kv_service::retention::{Retention, concerns_leader};
use kv_service::rights::Envelope;
use kv_service::sharding::importer::Input;
use kv_service::store::LogCommand;
use kv_service::store::moves::MoveCommand;
use kv_service::store::shared::SharedStore;
use raft_core::internal::DiskReport;
use raft_core::types::Time;

use super::app::{ALL_KEYS, Kv, KvResult};
use crate::app::limits::Limiter;
use crate::plan::{BULK_VALUE_BYTES_MIN, Plan};

/// More than small disks have room for.
const HISTORY_BYTES_MAX: u64 = 1 << 20;

pub(super) struct KvLimiter {
    store: SharedStore,
    quota: Meter,
    retention: Retention,
    history_age: Duration,
    /// Every revision that was observed, with its time.
    revisions: Vec<(Time, u64)>,
    deletes_all_at_once: bool,
}

impl KvLimiter {
    pub(super) fn new(store: &SharedStore, plan: &Plan, quota_bytes: u64) -> KvLimiter {
        let history_age = Duration::from_secs(if plan.seed.is_multiple_of(3) { 5 } else { 3600 });
        let quota = Meter::new(quota_bytes);
        KvLimiter {
            store: store.clone(),
            quota: if plan.seed % 4 < 2 { quota.with_disk_quota(quota_bytes) } else { quota },
            retention: Retention::new(HISTORY_BYTES_MAX, history_age, 32 << 10),
            history_age,
            revisions: Vec::new(),
            deletes_all_at_once: plan.clusters == 1 && plan.seed.is_multiple_of(2),
        }
    }

    fn assert_recent_changes_are_kept(&self) {
        if self.store.history_size().1 <= HISTORY_BYTES_MAX
            && let Some(command) = self.retention.due_command(&self.store, &[])
            && let Ok(LogCommand::Compact(revision)) = LogCommand::decode(&command)
            && let Some((now, _)) = self.revisions.last()
        {
            let is_old =
                |(at, seen): &(Time, u64)| revision <= *seen + 1 && *at + self.history_age <= *now;
            assert!(
                self.revisions.iter().any(is_old),
                "revision {revision} is compacted too early"
            );
        }
    }

    /// The meter that counts large values, and what it should show.
    fn bulk_quota(&self) -> (&Meter, u64) {
        let view = self.store.view();
        match self.quota.disk().filter(|_| view.layout().is_some()) {
            Some(disk) => (disk, view.file_bytes() - view.staged_bytes()),
            None => (&self.quota, view.used_bytes() - view.staged_bytes()),
        }
    }

    fn is_over_quota(&self) -> bool {
        let (quota, used_bytes) = self.bulk_quota();
        quota.bytes_max < used_bytes + BULK_VALUE_BYTES_MIN
    }
}

impl Limiter<Kv> for KvLimiter {
    fn observe(&mut self, now: Time) {
        for quota in self.quota.disk().into_iter().chain([&self.quota]) {
            quota.set_used_bytes(quota.measure(&self.store));
        }
        self.retention.observe(self.store.revision(), now);
        self.revisions.push((now, self.store.revision()));
    }

    fn concerns_leader(&self, disk: &DiskReport) -> bool {
        concerns_leader(disk, &self.store, HISTORY_BYTES_MAX)
    }

    fn adapt_maintenance(&self, commands: &mut Vec<Bytes>, disks: &[DiskReport]) {
        self.assert_recent_changes_are_kept();
        commands.retain(|it| !matches!(LogCommand::decode(it), Ok(LogCommand::Compact(_))));
        commands.extend(self.retention.due_command(&self.store, disks));
    }

    fn refusal(&self, Envelope { request, .. }: &Envelope) -> Option<KvResult> {
        let is_known_full =
            self.is_over_quota() && self.bulk_quota().0.would_be_reached_by(BULK_VALUE_BYTES_MIN);
        if !self.quota.try_reserve(request, &self.store) {
            assert!(!matches!(request, Request::Delete { .. }), "the quota refuses a delete");
            return Some(Err(Failure {
                reason: Reason::Quota,
                outcome: Some(Outcome::NotApplied),
            }));
        }
        let adds_large_value = request.idempotency_key().is_none()
            && matches!(request, Request::Put { key, value, .. }
                if BULK_VALUE_BYTES_MIN <= value.len() as u64 && matches!(self.store.get(key), Ok((None, _))));
        assert!(!(is_known_full && adds_large_value), "a new key exceeds the quota");
        None
    }

    fn allows_command(&self, command: &Bytes) -> bool {
        let Ok(LogCommand::Move(command)) = LogCommand::decode(command) else { return true };
        let MoveCommand::ImportPiece(_, piece) = &*command else { return true };
        let is_allowed = Input::of_full_store(&command, &self.quota, &self.store).is_none();
        let exceeds_quota = self.is_over_quota() && BULK_VALUE_BYTES_MIN <= piece.len() as u64;
        assert!(!(is_allowed && exceeds_quota), "an import exceeds the quota");
        is_allowed
    }

    fn key_to_delete(&self) -> Option<u16> {
        let items =
            self.store.view().list(&ListQuery { limit: 1000, ..ListQuery::default() }).items;
        let mut large =
            items.iter().filter(|(_, it)| BULK_VALUE_BYTES_MIN <= it.value_length() as u64);
        let number = large
            .find_map(|(key, _)| str::from_utf8(key.strip_prefix(b"k")?).ok()?.parse().ok())?;
        Some(if self.deletes_all_at_once { ALL_KEYS } else { number })
    }
}
