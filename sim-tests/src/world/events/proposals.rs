//! Proposes the commands of calls and tasks. A large one takes several entries, one after the other.

use std::time::Duration;

use bytes::Bytes;
use raft_core::replica::Input;
use raft_core::types::{ProposalId, Time};

use crate::app::uploads::{AppOutcome, Upload, UploadStep};
use crate::app::{App, CallInput};
use crate::observers::marks::CoverageMark;
use crate::plan::Machine;
use crate::world::World;
use crate::world::call::CallId;
use crate::world::queue::Event;

impl<A: App> World<A> {
    /// Proposes a command for the call or task `id`.
    pub(super) fn propose(&mut self, machine: Machine, id: CallId, command: Bytes, deadline: Time) {
        let uploader = self.hosts[machine].running().and_then(|it| it.uploader.as_ref());
        let upload = uploader.and_then(|uploader| {
            self.last_call_id.0 += 1;
            uploader.begin(&command, self.calls.get(&id).map(|it| &it.call), self.last_call_id.0)
        });
        match upload {
            Some(upload) => self.step_upload(machine, id, upload, None),
            None => self.propose_entry(machine, Some(id), command, deadline),
        }
    }

    pub(super) fn on_entry_outcome(
        &mut self,
        machine: Machine,
        entry: ProposalId,
        outcome: AppOutcome<A>,
    ) {
        let Some(running) = self.hosts[machine].running_mut() else { return };
        let Some(id) = running.proposals.remove(&entry) else { return };
        match running.uploads.remove(&id) {
            Some(upload) => self.step_upload(machine, id, upload, Some(outcome)),
            None => self.step_call(id, CallInput::Proposed(outcome), None),
        }
    }

    /// Steps the upload of the call or task `id`, if it waits for a turn.
    pub(super) fn resume_upload(&mut self, machine: Machine, id: CallId) {
        let running = self.hosts[machine].running_mut();
        if let Some(upload) = running.and_then(|it| it.waiting_uploads.remove(&id)) {
            self.step_upload(machine, id, upload, None);
        }
    }

    fn step_upload(
        &mut self,
        machine: Machine,
        id: CallId,
        mut upload: Box<dyn Upload<A>>,
        outcome: Option<AppOutcome<A>>,
    ) {
        let now = self.local_time(machine);
        let entry_deadline = now + self.task_timeout();
        let deadline = self.calls.get(&id).map_or(entry_deadline, |call| call.deadline);
        match upload.step(now, deadline, outcome) {
            UploadStep::Propose(entry) => {
                let id = self.prolong_task_step(id);
                self.hosts[machine].running_mut().expect("it proposes").uploads.insert(id, upload);
                self.propose_entry(machine, Some(id), entry, deadline);
            }
            UploadStep::Wait => {
                self.marks.hit(CoverageMark::UploadWaitedForTurn);
                let host = &mut self.hosts[machine];
                let until =
                    host.clock.world_time(deadline).max(self.now + Duration::from_millis(1));
                host.running_mut().expect("it proposes").waiting_uploads.insert(id, upload);
                self.queue.push(until, Event::CallTimeout(id));
            }
            UploadStep::End(outcome, cleanup) => {
                if let Some(entry) = cleanup {
                    self.propose_entry(machine, None, entry, entry_deadline);
                }
                self.step_call(id, CallInput::Proposed(outcome), None);
            }
        }
        self.resume_woken_uploads(machine);
    }

    fn resume_woken_uploads(&mut self, machine: Machine) {
        let Some(running) = self.hosts[machine].running() else { return };
        match running.waiting_uploads.iter().find(|(_, upload)| upload.is_woken()) {
            Some((id, _)) => self.resume_upload(machine, *id),
            None => assert!(
                running.waiting_uploads.is_empty()
                    || running.uploader.iter().all(|it| it.is_busy()),
                "an upload waits although a turn is free"
            ),
        }
    }

    pub(super) fn propose_entry(
        &mut self,
        machine: Machine,
        waiter: Option<CallId>,
        command: Bytes,
        deadline: Time,
    ) {
        let running = self.hosts[machine].running_mut().expect("it proposes");
        let id = ProposalId(running.next_request_id());
        running.proposals.extend(waiter.map(|call| (id, call)));
        running.inbox.requests.push_back(Input::Propose { id, command, deadline });
        self.wake_raft_thread(machine);
    }
}
