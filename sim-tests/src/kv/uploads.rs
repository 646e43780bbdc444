//! Runs the daemon's uploads on a leader.

use std::cell::{Cell, RefCell};
use std::rc::Rc;

use bytes::Bytes;
use kv_service::call::kind::needs_upload;
use kv_service::store::entry::Entry;
use kv_service::store::files::{FileCommand, Layout};
use kv_service::store::shared::SharedStore;
use kv_service::upkeep::Upkeep;
use kv_service::upload::turns;
use kv_service::upload::turns::Turns;
use kv_service::upload::{ENTRIES_IN_FLIGHT, Proposal};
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
    turns: Rc<RefCell<Turns<Waker>>>,
    /// How many entries with chunks wait for their outcome.
    staging_count: Rc<Cell<usize>>,
}

type Waker = Rc<Cell<bool>>;

struct KvUpload {
    uploader: KvUploader,
    /// `None` if the command cannot be prepared.
    upload: Option<turns::Upload<Waker>>,
    waker: Waker,
    is_staging: bool,
}

impl KvUploader {
    pub fn new(store: &SharedStore, plan: &Plan, settings: ValueSettings) -> KvUploader {
        let ValueSettings { threshold_bytes, chunk_bytes, .. } = settings;
        // So short that faults make the leader drop uploads which then go on.
        let stall_time = plan.settings.election_timeout_min * 2 + plan.disk.sync_max * 10;
        let entry_limits = plan.machines().map(|it| plan.settings_of(it).entry_bytes_max);
        let entry_bytes_max = entry_limits.min().unwrap_or_default() as usize;
        let layout = Layout { threshold_bytes, chunk_bytes };
        layout.explain_log_to(store.values());
        KvUploader {
            store: store.clone(),
            layout,
            upkeep: Upkeep {
                floor: 0,
                history_bytes_max: 0,
                answers_kept_for: 2 * stall_time,
                freeze_timeout: stall_time,
            },
            turns: Rc::new(Turns::new(chunk_bytes, entry_bytes_max / 2).into()),
            staging_count: Rc::default(),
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
        if !needs_upload(command, call.map(KvCall::current), self.layout) {
            return None;
        }
        let (proposal, waker) = (Proposal::new(command, &self.store.view(), id), Waker::default());
        let upload = proposal.ok().map(|it| turns::Upload::new(it, Rc::clone(&waker)));
        Some(Box::new(KvUpload { uploader: self.clone(), upload, waker, is_staging: false }))
    }

    fn due_commands(&self, now: Time, term: Term) -> Vec<Bytes> {
        self.upkeep.due_file_commands(&self.store, self.layout, now, term)
    }

    fn is_busy(&self) -> bool {
        self.staging_count.get() == ENTRIES_IN_FLIGHT
    }

    fn unfinished_work(&self) -> Option<&'static str> {
        let view = self.store.view();
        (view.can_start_files().then_some("has not begun to use files"))
            .or(view.is_converting().then_some("has not converted all values"))
            .or((view.staged_bytes() != 0).then_some("has an unfinished upload"))
            .or((!self.turns.borrow().is_idle()).then_some("has not got a turn back"))
    }
}

impl Upload<Kv> for KvUpload {
    fn step(
        &mut self,
        now: Time,
        deadline: Time,
        outcome: Option<AppOutcome<Kv>>,
    ) -> UploadStep<Kv> {
        let Some(upload) = &mut self.upload else {
            return UploadStep::End(Outcome::Refused(ProposalRefusal::Busy), None);
        };
        let KvUploader { store, turns, staging_count, .. } = &self.uploader;
        let turns = &mut *turns.borrow_mut();
        let wake = |next: Option<Waker>| drop(next.inspect(|it| it.set(true)));
        self.waker.set(false);
        staging_count.set(staging_count.get() - usize::from(std::mem::take(&mut self.is_staging)));
        let end = outcome.and_then(|outcome| {
            let (end, next) = upload.on_outcome(now, turns, outcome);
            wake(next);
            end
        });
        match end.map_or_else(|| upload.step((now, deadline), turns, store), turns::UploadStep::End)
        {
            turns::UploadStep::Propose(entry) => {
                self.is_staging =
                    matches!(Entry::decode(&entry), Ok(Entry::File(FileCommand::Stage { .. })));
                staging_count.set(staging_count.get() + usize::from(self.is_staging));
                assert!(staging_count.get() <= ENTRIES_IN_FLIGHT, "an upload is out of turn");
                UploadStep::Propose(entry)
            }
            turns::UploadStep::Wait => UploadStep::Wait,
            turns::UploadStep::End(outcome) => {
                let (cleanup, next) = upload.close(turns);
                wake(next);
                UploadStep::End(outcome, cleanup)
            }
        }
    }

    fn is_woken(&self) -> bool {
        self.waker.get()
    }
}
