//! The invariants (rules) of Raft, of its storage and of the process that runs it. Each rule has a
//! number such as I7, and `rules.rs` lists them all. The rules are checked after every event, but
//! only for state that has changed.
//!
//! Each cluster has its own [`cluster::ClusterRules`]. It turns trace events into plain values and
//! passes them to the rules in the other modules. Those modules do not depend on the simulation, so
//! each rule can be tested with made-up states:
//!
//! - [`log_history`]: leaders, log entries and commits (I1 to I4, I6, I10, I11)
//! - [`raft_state`]: terms, votes and log indexes (I7, I8)
//! - [`durability`]: acknowledged data is synced, and is recovered after a restart (I9, I14)
//! - [`quarantine`]: a node that starts waits for its peers (I14)
//! - [`freshness`]: linearizable reads (I12)
//! - [`state_checker`]: state machines (I5, I13, I14)
//! - [`snapshots`]: how snapshots are sent (I22)
//! - [`levels`]: the level of a state and of its disk (I20)
//! - [`process`]: ignored messages, bounded resources, exits, and the forming of clusters (I17,
//!   I19, I20, I21); [`cluster`] checks I23 itself
//!
//! The module `kv` checks I15, I16, I24 and linearizability, because these rules are about requests
//! and answers that only the application understands.

pub mod cluster;
pub mod durability;
pub mod freshness;
pub mod levels;
pub mod log_history;
pub mod process;
pub mod quarantine;
pub mod raft_state;
pub mod snapshots;
pub mod state_checker;

use raft_core::types::{Term, Time};

use self::cluster::ClusterRules;
use crate::app::App;
use crate::observers::trace::{OpEnd, TraceEvent};
use crate::observers::{Observer, View};
use crate::plan::{Machine, OpKind, Plan};
use crate::rules::CheckResult;

/// Checks all invariants of all clusters.
pub struct Invariants<A: App> {
    /// One for each cluster of the plan.
    clusters: Vec<ClusterRules<A>>,
    checks_clients: bool,
}

impl<A: App> Invariants<A> {
    pub fn new(plan: &Plan) -> Invariants<A> {
        Invariants {
            clusters: plan.clusters().map(|_| ClusterRules::default()).collect(),
            checks_clients: true,
        }
    }

    pub fn ignore_clients(&mut self) {
        self.checks_clients = false;
    }

    /// A drill has damaged this machine's disk.
    pub fn note_damage(&mut self, machine: Machine) {
        self.clusters[0].damaged_disks.insert(machine);
    }

    /// A node that is not checked has sent a message in this term.
    pub fn note_term(&mut self, term: Term) {
        self.clusters[0].highest_term = self.clusters[0].highest_term.max(term);
    }
}

impl<A: App> Observer<A> for Invariants<A> {
    #[inline(always)]
    fn observe(&mut self, now: Time, event: &TraceEvent<'_, A>, view: &dyn View<A>) -> CheckResult {
        match event {
            // Any cluster may answer the client, so every cluster records that the operation began.
            TraceEvent::OpBegun { op, planned, request, .. } => {
                let is_linearizable = !A::is_write(request) && planned.kind != OpKind::GetStale;
                self.clusters.iter_mut().for_each(|it| it.freshness.begin_op(*op, is_linearizable));
                Ok(())
            }
            TraceEvent::OpEnded { op, end: OpEnd::Answered { at, .. }, .. }
                if self.checks_clients =>
            {
                self.clusters[usize::from(at.cluster.0)].check_answer(*op, at.index)
            }
            TraceEvent::Fault { fault, target, .. } => {
                self.clusters.iter_mut().for_each(|it| it.record_disk_fault(fault, *target));
                self.clusters.iter_mut().for_each(|it| it.record_forger(now, fault));
                Ok(())
            }
            TraceEvent::OnMachine(machine, event) => {
                let cluster = view.plan().cluster_of(*machine);
                self.clusters[usize::from(cluster.0)].observe(now, *machine, event, view)
            }
            _ => Ok(()),
        }
    }
}
