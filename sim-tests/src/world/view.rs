//! The read-only view of the simulated world that observers (such as the checkers) get.

use raft_core::replica::Replica;
use raft_core::storage::StorageStats;
use raft_core::types::NodeId;

use super::host::Host;
use crate::app::App;
use crate::app::observed::ObservedState;
use crate::disk::MachineDisk;
use crate::observers::View;
use crate::plan::{Machine, PerMachine, Plan};

/// The parts of the world that observers may look at.
pub(super) struct WorldView<'a, A: App> {
    pub(super) plan: &'a Plan,
    pub(super) hosts: &'a PerMachine<Host<A>>,
}

impl<A: App> View<A> for WorldView<'_, A> {
    fn plan(&self) -> &Plan {
        self.plan
    }

    fn node_id(&self, machine: Machine) -> NodeId {
        self.hosts[machine].id
    }

    fn replica(&self, machine: Machine) -> Option<&Replica<ObservedState<A>>> {
        self.hosts[machine].running().map(|running| &running.replica)
    }

    fn disk(&self, machine: Machine) -> &MachineDisk {
        &self.hosts[machine].disk
    }

    fn storage_stats(&self, machine: Machine) -> Option<StorageStats> {
        self.hosts[machine].running().map(|running| running.storage_stats())
    }

    fn has_slow_state(&self, machine: Machine) -> bool {
        !self.hosts[machine].faults.call_time.is_zero()
    }

    fn has_older_program(&self, machine: Machine) -> bool {
        self.hosts[machine].has_older_program()
    }

    fn waiting_input_count(&self, machine: Machine) -> usize {
        self.hosts[machine].running().map_or(0, |running| running.waiting_input_count())
    }
}
