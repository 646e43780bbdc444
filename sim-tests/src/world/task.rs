//! The background tasks that leaders and simulated operators are working on, such as moving slots
//! (groups of keys) to another cluster.

use bytes::Bytes;
use raft_core::types::{Term, Time};

use crate::app::App;
use crate::app::task::{Task, TaskInput};
use crate::plan::{Machine, MachineSet};

/// A task that is waiting for the result of its most recent step.
pub(super) struct ActiveTask<A: App> {
    pub(super) task: Box<dyn Task<A>>,
    /// The leader that runs the task; `None` if an operator runs it.
    pub(super) leadership: Option<Leadership>,
    /// The input of the next step. When a step begins, this field is set to the input for a
    /// timeout. The step's result overwrites it, if that result arrives in time.
    pub(super) next_input: TaskInput<A>,
    /// The machine to which the last step sent a request, if any.
    pub(super) asked_machine: Option<Machine>,
    /// The machines that answered successfully the last time this task asked them.
    pub(super) responsive_machines: MachineSet,
}

/// Identifies one period of leadership: one process in one term.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) struct Leadership {
    pub(super) machine: Machine,
    /// Tells the processes of the machine apart: it changes with each restart.
    pub(super) incarnation: u32,
    pub(super) term: Term,
}

/// A command that a leader has decided on in the background, and that has not reached Raft yet.
pub(super) struct LateProposal {
    pub(super) command: Bytes,
    /// The term in which it was decided. It is due as soon as the node leads in another one.
    pub(super) term: Term,
    pub(super) due_at: Time,
}

impl<A: App> ActiveTask<A> {
    pub(super) fn new(task: Box<dyn Task<A>>, leadership: Option<Leadership>) -> ActiveTask<A> {
        let responsive_machines = MachineSet::default();
        ActiveTask {
            task,
            leadership,
            next_input: TaskInput::Done,
            asked_machine: None,
            responsive_machines,
        }
    }
}
