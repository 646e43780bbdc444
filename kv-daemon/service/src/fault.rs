//! Why a request has failed, inside a node. [`Reason`] has no variant for a damaged value, because
//! nodes of the last release could not decode one.

use bytes::Bytes;

use crate::reference::Records;
use crate::request::{
    Failure, OperationResult, Outcome, Reason, Record, Request, TransactionResult,
};
use crate::store::command::{Command, Operation};

/// A [`Failure`], or what becomes one only when it leaves the node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Fault {
    /// Any other failure.
    Failure(Failure),
    /// A value cannot be read, and no member has sent a good copy.
    DamagedValue {
        /// The value's key, if it is known. It does not reach other nodes.
        key: Option<Bytes>,
        /// For a write.
        outcome: Option<Outcome>,
    },
}

/// The result of a transaction, and its request. Only both together tell the key of a damaged value.
pub struct ResultOf(pub Request, pub TransactionResult);

impl Records for ResultOf {
    fn for_each_record(&mut self, visit: &mut dyn FnMut(&mut Record)) {
        self.1.for_each_record(visit);
    }

    fn first_unloaded_key(&self) -> Option<Bytes> {
        let ResultOf(Request::Transaction { command, .. }, result) = self else { return None };
        let branch = |command: Command, succeeded| {
            (if succeeded { command.then } else { command.otherwise }).into_iter().rev()
        };
        let mut pending = Vec::from_iter(branch(Command::decode(command).ok()?, result.succeeded));
        result.operations.iter().find_map(|result| match (pending.pop()?, result) {
            (Operation::Transaction(inner), OperationResult::Transaction { succeeded, .. }) => {
                pending.extend(branch(*inner, *succeeded));
                None
            }
            (Operation::Get(key), OperationResult::Got(Some(it))) => {
                it.is_reference().then_some(key)
            }
            (_, OperationResult::Listed(listed)) => listed.first_unloaded_key(),
            _ => None,
        })
    }
}

impl Fault {
    /// The value of this key cannot be read.
    pub fn damaged(key: Option<Bytes>) -> Fault {
        Fault::DamagedValue { key, outcome: None }
    }

    /// The error of a function that reads files, such as `Records::load`. For a valid request,
    /// it uses [`Reason::Invalid`] for nothing but damage.
    pub fn of_reading(reason: Reason) -> Fault {
        match reason {
            Reason::Invalid { .. } => Fault::damaged(None),
            reason => reason.into(),
        }
    }

    /// Decodes the failure that another node has sent.
    pub fn from_wire(failure: Failure) -> Fault {
        match failure.reason.is_damaged_value() {
            true => Fault::damaged(None).with_outcome(failure.outcome),
            false => Fault::Failure(failure),
        }
    }

    /// The same fault with another outcome.
    pub fn with_outcome(self, outcome: Option<Outcome>) -> Fault {
        match self {
            Fault::Failure(failure) => Fault::Failure(Failure { outcome, ..failure }),
            Fault::DamagedValue { key, .. } => Fault::DamagedValue { key, outcome },
        }
    }

    /// The same fault, if it kept the answer to a write from being sent. The write has been applied,
    /// so its client must not hear "busy, try again".
    pub fn after_write(self) -> Fault {
        let fault = if self.is_busy() { Reason::Deadline.into() } else { self };
        fault.with_outcome(Some(Outcome::Unknown))
    }

    /// Whether the node had no thread or no memory to spare.
    pub fn is_busy(&self) -> bool {
        matches!(self, Fault::Failure(Failure { reason: Reason::Busy, .. }))
    }
}

impl From<Failure> for Fault {
    fn from(failure: Failure) -> Fault {
        Fault::Failure(failure)
    }
}

impl From<Reason> for Fault {
    fn from(reason: Reason) -> Fault {
        Failure::from_reason(reason).into()
    }
}

impl From<Fault> for Failure {
    fn from(fault: Fault) -> Failure {
        match fault {
            Fault::Failure(failure) => failure,
            Fault::DamagedValue { outcome, .. } => {
                Failure { reason: Reason::damaged_value(), outcome }
            }
        }
    }
}
