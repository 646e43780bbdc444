//! The only place that assembles a replica from its storage, for a node and for the simulator.

use super::Replica;
use super::log_limit::LogLimit;
use super::old_copy::RollbackGuard;
use super::values::Values;
use crate::config::Config;
use crate::log_writer::LogWriter;
use crate::state_machine::StateMachine;
use crate::storage::error::StorageError;
use crate::storage::snapshot::SnapshotStore;
use crate::storage::{Storage, trust};
use crate::types::Time;
use crate::write::RecoveredState;

/// How a replica is run.
pub struct Setup {
    /// The settings of its core.
    pub config: Config,
    /// How many proposals may wait, and as many reads.
    pub waiting_max: usize,
    /// Whether it hands out its calls into the state machine as jobs.
    pub defers_state_calls: bool,
    /// Limits the memory of the log. Proposals may then wait before they are appended.
    pub log_bytes_max: Option<u64>,
    /// Whether it keeps within its disk. Off only for simulated disks without a size.
    pub watches_space: bool,
}

impl Setup {
    /// The replica, and the writer of its log. The replica may have ended already.
    pub fn assemble<S: StateMachine>(
        self,
        (storage, recovered): (Storage, RecoveredState),
        state: S,
        now: Time,
    ) -> Result<(Replica<S>, LogWriter), StorageError> {
        let found_values = state.value_store().map(|it| storage.snapshots().open_values(it));
        let mut replica = Replica::new(self.config, recovered, state, self.waiting_max, now);
        replica.cx.raft.hasten_first_election();
        if self.defers_state_calls {
            replica.calls.defer();
        }
        guard_disk(&mut replica, storage.snapshots())?;
        if let Some(found) = found_values {
            replica.values = Some(Box::new(Values::new(replica.cx.now, found?)));
        }
        replica.log_limit = LogLimit::new(self.log_bytes_max);
        let log_writer = LogWriter::new(storage);
        if self.watches_space {
            replica.watch_space(log_writer.space_gauge().clone());
        }
        Ok((replica, log_writer))
    }
}

fn guard_disk<S: StateMachine>(
    replica: &mut Replica<S>,
    snapshots: &SnapshotStore,
) -> Result<(), StorageError> {
    replica.watch_findings(snapshots.findings().clone());
    match trust::load_acknowledged(snapshots.disk()) {
        Err(damage) if damage.is_damage() => {
            snapshots.findings().note(format!(
                "{}; it is fetched from the other members, and this node does not vote until \
                 then. If it keeps waiting for one that is gone, and none runs on an old copy \
                 of its disk, delete the file and restart this node",
                damage.message_without_advice()
            ));
            replica.guard = RollbackGuard::begin(&replica.cx, None, true);
        }
        stored => replica.keep_acknowledged(stored?),
    }
    Ok(())
}
