//! The thread that calls the state machine, and the faults of that machine's code.
//!
//! Nodes have that thread, as in the library, if the application is embedded or the plan has a slow
//! state. Otherwise their passes make the calls, as in the server. A job takes effect at the end of its simulated duration.

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bytes::Bytes;
use raft_core::internal::StateJob;
use raft_core::state_machine::{Malformed, PIECE_BYTES_MAX, SnapshotSource};
use raft_core::values::ValueId;

use crate::app::App;
use crate::observers::marks::CoverageMark;
use crate::plan::{Drill, Fault, Machine};
use crate::world::World;
use crate::world::queue::ProcessEvent;

/// A slow job ends within this time after its fault.
const STEP_TIME_MAX: Duration = Duration::from_millis(100);

impl<A: App> World<A> {
    pub(super) fn has_apply_threads(&self) -> bool {
        use Fault::{Drill as InDrill, SlowState};
        A::IS_EMBEDDED
            || self.plan.faults.iter().any(|fault| {
                matches!(fault.what, SlowState { .. } | InDrill { drill: Drill::HungState })
            })
    }

    pub(super) fn begin_state_job(&mut self, machine: Machine, job: StateJob) {
        let host = &mut self.hosts[machine];
        let usual = host.rng.uniform_duration(Duration::from_micros(5), Duration::from_micros(200));
        let ends_at = self.now + host.faults.call_time;
        host.running_mut().expect("the node runs").state_job = Some((job, ends_at));
        self.schedule_for_process(machine, usual, ProcessEvent::StateJobStep);
    }

    pub(in crate::world) fn step_state_job(&mut self, machine: Machine) {
        let host = &mut self.hosts[machine];
        let is_slow = !host.faults.call_time.is_zero();
        let Some(running) = host.running_mut() else { return };
        let Some((_, ends_at)) = running.state_job else { return };
        if is_slow && self.now < ends_at {
            let pause = ends_at.since(self.now).min(STEP_TIME_MAX);
            return self.schedule_for_process(machine, pause, ProcessEvent::StateJobStep);
        }
        running.inbox.state_job = running.state_job.take().map(|(job, _)| job);
        self.wake_raft_thread(machine);
    }

    /// Called at the beginning of a pass, so that no checker sees a state ahead of its replica.
    pub(super) fn finish_state_job(&mut self, machine: Machine) {
        let local_now = self.local_time(machine);
        let host = &mut self.hosts[machine];
        let Some(job) = host.running_mut().and_then(|it| it.inbox.state_job.take()) else { return };
        if job.admits_queries() {
            self.run_queries(machine);
        }
        let host = &mut self.hosts[machine];
        let mut entries_left = host.rng.log_uniform(1, 200);
        let replica = &mut host.running_mut().expect("the node runs").replica;
        let (applied, was_restoring) = (replica.applied(), replica.is_restoring());
        let report = job.run(replica.deferred_state().as_mut().expect("the state is here"), || {
            entries_left -= 1;
            entries_left == 0
        });
        replica.finish_state_job(local_now, report);
        if was_restoring && replica.is_restoring() && applied < replica.applied() {
            self.marks.hit(CoverageMark::SnapshotOvertookApply);
        }
        self.report_applied(machine);
    }

    /// The source that the state machine has returned, or one that fails at some piece.
    pub(super) fn maybe_spoil(
        &mut self,
        machine: Machine,
        inner: Box<dyn SnapshotSource>,
    ) -> (Box<dyn SnapshotSource>, bool) {
        use Flaw::*;
        let host = &mut self.hosts[machine];
        let Some(running) = host.running().filter(|_| host.faults.has_bad_snapshots) else {
            return (inner, false);
        };
        let failure = running.replica.state().injected_failure();
        let flaw = *host.rng.pick(&[Error, EmptyPiece, HugePiece, FailsState]);
        self.marks.hit(CoverageMark::SnapshotSourceFailed);
        (Box::new(BadSource { inner, flaw, good_count: host.rng.below(3), failure }), true)
    }
}

#[derive(Clone, Copy)]
enum Flaw {
    Error,
    EmptyPiece,
    HugePiece,
    /// The source ends, and says why only through `StateMachine::failure`.
    FailsState,
}

/// Shows its flaw after `good_count` pieces, or else in place of its end.
struct BadSource {
    inner: Box<dyn SnapshotSource>,
    flaw: Flaw,
    good_count: u64,
    failure: Arc<OnceLock<Malformed>>,
}

impl SnapshotSource for BadSource {
    fn next_piece(&mut self) -> Option<Bytes> {
        self.try_next_piece().ok()?
    }

    fn try_next_piece(&mut self) -> Result<Option<Bytes>, Malformed> {
        if 0 < self.good_count
            && let Some(piece) = self.inner.try_next_piece()?
        {
            self.good_count -= 1;
            return Ok(Some(piece));
        }
        let why = Malformed::new("a row cannot be read");
        match self.flaw {
            Flaw::Error => Err(why),
            Flaw::EmptyPiece => Ok(Some(Bytes::new())),
            Flaw::HugePiece => Ok(Some(vec![0; PIECE_BYTES_MAX + 1].into())),
            Flaw::FailsState => {
                self.failure.get_or_init(|| why);
                Ok(None)
            }
        }
    }

    fn value_ids(&self) -> Vec<ValueId> {
        self.inner.value_ids()
    }
}
