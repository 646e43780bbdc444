//! Runs the daemon's uploads on a leader.

use std::cell::RefCell;
use std::rc::Rc;

use bytes::Bytes;
use kv_service::store::files::{FileCommand, Layout};
use kv_service::store::shared::SharedStore;
use kv_service::upkeep::Upkeep;
use kv_service::upload::{Pace, Proposal};
use raft_core::consensus::event::ProposalRefusal;
use raft_core::proposals::Outcome;
use raft_core::types::{Term, Time};

use super::app::Kv;
use super::call::KvCall;
use crate::app::uploads::{AppOutcome, Upload, UploadStep, Uploader};
use crate::plan::{Plan, ValueSettings};

#[derive(Clone)]
pub(super) struct KvUploader {
    store: SharedStore,
    layout: Layout,
    upkeep: Upkeep,
    pace: Rc<RefCell<Pace>>,
    entry_bytes_max: usize,
}

struct KvUpload {
    uploader: KvUploader,
    /// `None` if the command cannot be prepared.
    proposal: Option<Proposal>,
    /// When the chunks in flight were proposed, and how many were allowed.
    in_flight: Option<(Time, usize)>,
}

impl KvUploader {
    pub fn new(store: &SharedStore, plan: &Plan, settings: ValueSettings) -> KvUploader {
        let ValueSettings { threshold_bytes, chunk_bytes, .. } = settings;
        // So short that faults make the leader drop uploads which then go on.
        let stall_time = plan.settings.election_timeout_min * 2 + plan.disk.sync_max * 10;
        let entry_limits = plan.machines().map(|it| plan.settings_of(it).entry_bytes_max);
        KvUploader {
            store: store.clone(),
            layout: Layout { threshold_bytes, chunk_bytes },
            upkeep: Upkeep {
                history_bytes_max: 0,
                answers_kept_for: 2 * stall_time,
                freeze_timeout: stall_time,
            },
            pace: Rc::default(),
            entry_bytes_max: entry_limits.min().unwrap_or_default() as usize,
        }
    }
}

impl Uploader<Kv> for KvUploader {
    fn begin(
        &self,
        command: &Bytes,
        call: Option<&KvCall>,
        id: u64,
    ) -> Option<Box<dyn Upload<Kv>>> {
        let needs_proposal = Proposal::is_large(command, self.layout)
            || FileCommand::is_kind_of(command)
            || call.is_some_and(KvCall::reads_files);
        let proposal =
            needs_proposal.then(|| Proposal::new(command, &self.store.view(), id).ok())?;
        Some(Box::new(KvUpload { uploader: self.clone(), proposal, in_flight: None }))
    }

    fn due_commands(&self, now: Time, term: Term) -> Vec<Bytes> {
        self.upkeep.due_file_commands(&self.store, self.layout, now, term)
    }

    fn unfinished_work(&self) -> Option<&'static str> {
        let view = self.store.view();
        (view.can_start_files().then_some("has not begun to use files"))
            .or(view.is_converting().then_some("has not converted all values"))
            .or((view.staged_bytes() != 0).then_some("has an unfinished upload"))
    }
}

impl Upload<Kv> for KvUpload {
    fn step(&mut self, now: Time, outcome: Option<AppOutcome<Kv>>) -> UploadStep<Kv> {
        let Some(proposal) = &mut self.proposal else {
            return UploadStep::End(Outcome::Refused(ProposalRefusal::Busy), None);
        };
        let KvUploader { store, layout, pace, entry_bytes_max, .. } = &self.uploader;
        if let (Some((since, count)), Some(Outcome::Applied { .. })) = (self.in_flight, &outcome) {
            pace.borrow_mut().record_commit(count, now.since(since));
        }
        if let Some(outcome) = outcome.and_then(|it| proposal.on_outcome(it)) {
            return UploadStep::End(outcome, proposal.cleanup());
        }
        let count = pace.borrow_mut().chunks_per_entry(store);
        self.in_flight = proposal.is_staging().then_some((now, count));
        UploadStep::Propose(
            proposal.next_entry((count * layout.chunk_bytes).min(entry_bytes_max / 2)),
        )
    }
}
