//! The model of a register that holds one number and supports compare-and-swap.

use sim_tests::internal::kv::linearizability::Model;

/// Its state is `None` until the first write.
pub struct Register;

#[derive(Clone, Copy, Debug, PartialEq)]
pub enum RegisterOp {
    Read { saw: Option<u64> },
    Write { value: u64 },
    CompareAndSwap { from: u64, to: u64, matched: bool },
}

impl Model for Register {
    type State = Option<u64>;
    type Op = RegisterOp;

    fn initial(&self) -> Option<u64> {
        None
    }

    fn step(&self, state: &Option<u64>, op: &RegisterOp, next_states: &mut Vec<Option<u64>>) {
        match *op {
            RegisterOp::Read { saw } => next_states.extend((*state == saw).then_some(*state)),
            RegisterOp::Write { value } => next_states.push(Some(value)),
            RegisterOp::CompareAndSwap { from, to, matched } => {
                if (*state == Some(from)) == matched {
                    next_states.push(if matched { Some(to) } else { *state });
                }
            }
        }
    }

    fn is_read_only(&self, op: &RegisterOp) -> bool {
        match op {
            RegisterOp::Read { .. } => true,
            RegisterOp::Write { .. } => false,
            RegisterOp::CompareAndSwap { matched, .. } => !matched,
        }
    }
}
