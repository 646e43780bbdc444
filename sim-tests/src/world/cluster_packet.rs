//! The requests and answers of [`raft_core::cluster`]. What waits for an answer travels with the
//! request, and is dropped if its process has ended by the time that it returns.

use raft_core::cluster::{Call, Change, ChangeInput, ChangeRequest, Contact, Input};
use raft_core::consensus::event::MembershipChange;
use raft_core::internal::bootstrap::{Hello, Identity};
use raft_core::level::LevelReport;
use raft_core::types::NodeId;

use crate::plan::Machine;

pub(super) enum ClusterPacket {
    Call { from: ProcessId, contact: Option<Contact>, waiter: Waiter },
    Change { request: ChangeRequest, applicant: Option<Applicant>, is_forwarded: bool },
    Answer { incarnation: u32, answer: Answer },
}

/// One run of the process on a machine.
#[derive(Clone, Copy)]
pub(crate) struct ProcessId {
    pub(crate) machine: Machine,
    pub(super) incarnation: u32,
}

/// A node that asks to join, and the number of its request.
#[derive(Clone, Copy)]
pub(super) struct Applicant(pub(super) ProcessId, pub(super) u64);

/// Who waits for a hello.
pub(super) enum Waiter {
    Driver(Call),
    Change(Box<PendingChange>),
}

pub(super) enum Answer {
    Driver(Input),
    Change(Box<PendingChange>, ChangeInput),
    Admission(u64, Result<(), String>),
}

/// A change of the members that has passed a leader's checks, and waits for a drill.
pub(crate) struct HeldChange {
    pub(crate) leader: ProcessId,
    #[cfg_attr(
        not(feature = "kv"),
        expect(dead_code, reason = "only the service's drills read it")
    )]
    pub(crate) request: ChangeRequest,
    pub(crate) change: MembershipChange,
    pub(super) report: LevelReport,
    pub(super) applicant: Option<Applicant>,
}

/// A change of the members that a leader is checking.
pub(super) struct PendingChange {
    pub(super) request: ChangeRequest,
    pub(super) change: Change,
    pub(super) applicant: Option<Applicant>,
    /// The node that has answered the leader's call.
    pub(super) called: Option<Identity>,
    /// The node to remove, if it certainly was a member when the request arrived.
    pub(super) leaving: Option<NodeId>,
}

impl Waiter {
    pub(super) fn with_answer(self, hello: Result<Hello, String>) -> Answer {
        match self {
            Waiter::Driver(call) => Answer::Driver(Input::Answer(call, hello)),
            Waiter::Change(change) => Answer::Change(change, ChangeInput::Hello(hello)),
        }
    }
}
