//! How an application brings large values into the log, in the runs that have values in files.

use bytes::Bytes;
use raft_core::proposals::Outcome;
use raft_core::state_machine::StateMachine;
use raft_core::types::{Term, Time};

use super::App;

/// The outcome of an entry, or of a whole command.
pub type AppOutcome<A> = Outcome<<<A as App>::State as StateMachine>::Reply>;

/// The uploads of one process, for its own state.
pub trait Uploader<A: App> {
    /// The upload for a command of `call` or of a task; `None` if the command is proposed as it is.
    /// No other upload of the run has this `id`.
    fn begin(&self, command: &Bytes, call: Option<&A::Call>, id: u64)
    -> Option<Box<dyn Upload<A>>>;
    /// The maintenance commands of a leader.
    fn due_commands(&self, now: Time, term: Term) -> Vec<Bytes>;
    /// Whether as many entries with chunks are under way as may be.
    fn is_busy(&self) -> bool;
    /// What maintenance has yet to do.
    fn unfinished_work(&self) -> Option<&'static str>;
}

/// A command that takes several entries.
pub trait Upload<A: App> {
    /// Takes the outcome of the last entry, if there was one.
    fn step(&mut self, now: Time, deadline: Time, outcome: Option<AppOutcome<A>>) -> UploadStep<A>;
    /// Whether its turn has come since its last step.
    fn is_woken(&self) -> bool;
}

/// What an upload does next.
pub enum UploadStep<A: App> {
    /// Propose this entry.
    Propose(Bytes),
    /// Wait for a turn.
    Wait,
    /// The outcome of the command, and perhaps an entry that cleans up, for which nobody waits.
    End(AppOutcome<A>, Option<Bytes>),
}
