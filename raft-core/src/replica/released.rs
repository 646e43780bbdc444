//! Hidden methods that set up and inspect a replica's log limit, disk space, healing and value files.

use super::Replica;
use super::healing::Healing;
use super::log_limit::LogLimit;
use super::old_copy::RollbackGuard;
use super::values::Values;
use crate::integrity::{Acknowledged, Findings};
use crate::space::{DiskUsage, SpaceGauge};
use crate::state_machine::StateMachine;
use crate::value_job::ValueJob;
use crate::values::ValuePin;

#[doc(hidden)]
impl<S: StateMachine> Replica<S> {
    /// Limits the memory of the log. Proposals may then wait before they are appended.
    pub fn limit_log(&mut self, bytes_max: u64) {
        self.log_limit = LogLimit::new(Some(bytes_max));
    }

    /// About how much memory the log takes.
    pub fn log_bytes(&self) -> u64 {
        self.cx.log_bytes()
    }

    /// Makes the replica keep within its disk. `gauge` comes from its log writer.
    pub fn watch_space(&mut self, gauge: SpaceGauge) {
        self.space.watch(&self.cx, gauge);
        self.read_gauge();
    }

    /// The last reading of the gauge.
    pub fn disk_usage(&self) -> Option<&DiskUsage> {
        self.space.usage()
    }

    /// Makes the replica heal what a scrubber reports here.
    pub fn watch_findings(&mut self, findings: Findings) {
        self.healing = Healing::new(findings);
    }

    /// Gives a new replica its stored table. Without one, its peers may be too old to answer.
    pub fn keep_acknowledged(&mut self, stored: Option<Acknowledged>) {
        self.guard = RollbackGuard::begin(&self.cx, stored, false);
        self.end_if_old_copy();
    }

    /// Whether the replica still waits for the tables of its peers.
    pub fn is_in_quarantine(&self) -> bool {
        self.guard.is_in_quarantine()
    }

    /// Makes the replica look after its value files. `found` comes from `SnapshotStore::open_values`.
    pub fn keep_values(&mut self, found: ValuePin) {
        self.values = Some(Box::new(Values::new(self.cx.now, found)));
    }

    /// The jobs that belong to the last [`take_work`](Replica::take_work).
    pub fn take_value_jobs(&mut self) -> Vec<ValueJob> {
        let values = self.values.as_mut().filter(|_| self.end_cause.is_none());
        values.map(|it| it.take_jobs()).unwrap_or_default()
    }
}
