//! Observers of a run. Whenever something happens in the simulation, an `Observer` is called
//! immediately with a `TraceEvent`, and may read the state of all machines through a `View`.
//!
//! Observers never modify the simulated system. The observers in this module write the transcript
//! (a text log of the run), build the HTML page, and collect coverage marks. A coverage mark
//! records a rare situation that at least one run must reach. The observers in `checkers` are
//! different: they check rules, and can make a run fail.

pub(crate) mod html;
pub(crate) mod mark_detector;
pub mod marks;
pub(crate) mod report;
pub mod summary;
pub(crate) mod trace;
pub(crate) mod transcript;

use raft_core::replica::Replica;
use raft_core::storage::StorageStats;
use raft_core::types::{NodeId, Time};

use crate::app::App;
use crate::app::observed::ObservedState;
use crate::disk::MachineDisk;
use crate::plan::{Machine, Plan};
use crate::rules::CheckResult;
use marks::CoverageMarks;
use trace::TraceEvent;

/// Receives what happens in a run. An observer that was added with `World::add_observer` gets the
/// very frequent events (messages, replica steps and log writes) only if tracing is enabled.
#[doc(hidden)]
pub trait Observer<A: App> {
    /// Handles an event that happens at time `now`. An error ends the run.
    ///
    /// # Errors
    ///
    /// Returns the rule that was broken, and a description of the violation.
    fn observe(&mut self, now: Time, event: &TraceEvent<'_, A>, view: &dyn View<A>) -> CheckResult;

    /// The coverage marks (records of rare situations) that this observer has seen.
    fn marks(&self) -> CoverageMarks {
        CoverageMarks::default()
    }
}

/// Read-only access to the simulated machines, for an observer that is handling an event.
#[doc(hidden)]
pub trait View<A: App> {
    /// The plan of the run: its machines, settings and faults.
    fn plan(&self) -> &Plan;

    /// The node id stored on this machine's disk; 0 before the node first starts.
    fn node_id(&self, machine: Machine) -> NodeId;

    /// The replica on this machine; `None` if no process runs, or if the node has not formed or
    /// joined a cluster yet.
    fn replica(&self, machine: Machine) -> Option<&Replica<ObservedState<A>>>;

    /// The disk in this machine.
    fn disk(&self, machine: Machine) -> &MachineDisk;

    /// The storage statistics of the node on this machine.
    fn storage_stats(&self, machine: Machine) -> Option<StorageStats>;

    /// How many messages, requests and log writes are queued in the node on this machine.
    fn waiting_input_count(&self, machine: Machine) -> usize;

    /// Whether a fault slows down the state machine on this machine.
    #[doc(hidden)]
    fn has_slow_state(&self, _machine: Machine) -> bool {
        false
    }

    /// Whether the program on this machine supports fewer levels than the newest one.
    fn has_older_program(&self, _machine: Machine) -> bool {
        false
    }

    /// The machine whose disk stores this node id, if there is one.
    fn machine_of(&self, node: NodeId) -> Option<Machine> {
        self.plan().machines().find(|machine| self.node_id(*machine) == node)
    }
}
