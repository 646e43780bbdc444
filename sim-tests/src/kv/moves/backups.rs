//! Takes backups of all clusters, as `kv backup` does, and checks their contents.
//!
//! The operator's commands go through the logs like any others. Its views are taken from the newest
//! committed states, one with each later entry. Whenever `kv_service::backup::set` accepts a set,
//! the restored files must hold what the clusters held when the last of them had paused.

use bytes::Bytes;
use kv_api::json::upgrade::LEVEL_FLOOR;
use kv_api::keys::{LIST_ITEMS_MAX, ListQuery};
use kv_service::backup::set::{check_pause, check_slots};
use kv_service::backup::{BackupEncoder, BackupInfo, read_ownership, restore};
use kv_service::store::Store;
use kv_service::store::control::Control;
use kv_service::store::shared::SharedStore;
use raft_core::state_machine::StateMachine;
use raft_core::types::LogPosition;

use super::contents::loaded;
use crate::observers::marks::{CoverageMark, CoverageMarks};
use crate::plan::Plan;
use crate::rules::{CheckResult, Rule, Violation, ensure};

const ROUNDS_PER_BACKUP: u64 = 20;

/// Half of the plans with several clusters have backups. Every fourth backup forgets to resume.
pub(in crate::kv) fn due_command(store: &SharedStore, plan: &Plan, round: u64) -> Option<Bytes> {
    if plan.clusters == 1 || plan.seed % 2 == 1 || store.cluster_level() < LEVEL_FLOOR {
        return None;
    }
    match (round / ROUNDS_PER_BACKUP % 4, round % ROUNDS_PER_BACKUP) {
        (_, 0) => Some(Control::Pause.encode()),
        (1.., 2) => Some(Control::Resume(store.paused_at()?).encode()),
        _ => None,
    }
}

#[derive(Default)]
pub(super) struct BackupChecker {
    /// The last pause that each cluster has confirmed since the last set.
    confirmed: Vec<Option<u64>>,
    /// The stores when the last confirmation arrived; empty before.
    moment: Vec<Store>,
    views: Vec<Store>,
}

impl BackupChecker {
    /// Takes one step after an entry. `paused_cluster` is set if the entry has begun a pause.
    pub fn step(
        &mut self,
        stores: &[&SharedStore],
        paused_cluster: Option<usize>,
        marks: &mut CoverageMarks,
    ) -> CheckResult {
        if self.moment.is_empty() {
            let Some(cluster) = paused_cluster else { return Ok(()) };
            self.confirmed.resize(stores.len(), None);
            self.confirmed[cluster] = stores[cluster].paused_at().map(|index| index.0);
            if self.confirmed.iter().all(Option::is_some) {
                self.moment = stores.iter().map(|store| store.view()).collect();
            }
            return Ok(());
        }
        self.views.push(stores[self.views.len()].view());
        if self.views.len() < stores.len() {
            Ok(())
        } else {
            std::mem::take(self).check(stores, marks)
        }
    }

    fn check(self, stores: &[&SharedStore], marks: &mut CoverageMarks) -> CheckResult {
        let in_views = self.views.iter().map(|view| view.paused_at().map(|index| index.0));
        if self.confirmed.iter().zip(in_views).any(|(it, view)| check_pause(*it, view).is_err()) {
            marks.hit(CoverageMark::BackupResumedEarly);
            return Ok(());
        }
        let unreadable = |error| Violation { rule: Rule::I18, details: format!("{error}") };
        let files = Vec::from_iter(self.views.iter().map(encode));
        let ownerships: Result<Vec<_>, _> =
            files.iter().map(|it| read_ownership(&it[..])).collect();
        let ownerships = ownerships.map_err(unreadable)?;
        if check_slots(&ownerships).is_err() {
            return Ok(());
        }
        let ownerships = Vec::from_iter(ownerships.into_iter().flatten());
        if ownerships.iter().any(|it| it.import().is_some()) {
            marks.hit(CoverageMark::BackupDuringMove);
        }
        let digest = ownerships.iter().map(|it| it.slots_digest()).fold(0, u64::wrapping_add);
        ensure(digest == ownerships[0].digest_of_all_slots(), Rule::I18, || {
            "a set of backups does not hold every slot once".to_owned()
        })?;
        let query = ListQuery { limit: LIST_ITEMS_MAX, ..ListQuery::default() };
        let contents = |it: &Store, store: &SharedStore| {
            (loaded(it.list(&query), store), it.lease_count(), it.ownership().cloned())
        };
        for (cluster, (file, expected)) in files.iter().zip(&self.moment).enumerate() {
            let restored = restore(&file[..]).map_err(unreadable)?.1;
            let is_right = contents(&restored.view(), &restored)
                == contents(expected, stores[cluster])
                && restored.paused_at().is_none();
            ensure(is_right, Rule::I18, || {
                format!("the backup of cluster {cluster} is from another moment than its set")
            })?;
        }
        Ok(())
    }
}

fn encode(view: &Store) -> Vec<u8> {
    let info = BackupInfo::new(view, String::new(), 0, LogPosition::default());
    let mut encoder = BackupEncoder::new(view, info);
    Vec::from_iter(std::iter::from_fn(|| encoder.read_next_piece().expect("no value is damaged")))
        .concat()
}
