//! The background tasks that leaders and operators are working on, such as moving slots.

use raft_core::types::Term;

use crate::app::App;
use crate::app::task::{Task, TaskInput};
use crate::plan::{Machine, MachineSet};

/// A task that waits for the result of its last step.
pub(super) struct ActiveTask<A: App> {
    pub(super) task: Box<dyn Task<A>>,
    /// The leader that runs the task; `None` if an operator runs it.
    pub(super) leader: Option<Leadership>,
    /// The input of the next step. Until a result arrives, this holds the input to use after a
    /// timeout.
    pub(super) input: TaskInput<A>,
    /// The machine to which the last step sent a request, if any.
    pub(super) asked: Option<Machine>,
    /// The machines that answered successfully the last time this task asked them.
    pub(super) responsive_machines: MachineSet,
}

/// Identifies one period of leadership: one process in one term.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) struct Leadership {
    pub(super) machine: Machine,
    pub(super) incarnation: u32,
    pub(super) term: Term,
}

impl<A: App> ActiveTask<A> {
    pub(super) fn new(task: Box<dyn Task<A>>, leader: Option<Leadership>) -> ActiveTask<A> {
        let responsive_machines = MachineSet::default();
        ActiveTask { task, leader, input: TaskInput::Done, asked: None, responsive_machines }
    }
}
