//! Checks whether a history of calls is linearizable, by trying every order of the calls.
//!
//! This gives the same answer as [`linearizability`](super::linearizability), without any
//! optimization. The code here is simple enough to be obviously right, so tests use it to verify
//! `linearizability`. It is fast enough only for histories of about ten operations.

use super::linearizability::{Call, Model};

/// Whether some order of the calls explains every answer. The running time is factorial in the
/// number of calls.
pub fn is_linearizable<M: Model>(model: &M, calls: &[Call<M::Op>]) -> bool {
    can_complete_order(model, calls, &mut vec![false; calls.len()], &model.initial())
}

/// Whether the order built so far can be extended to include all calls that ended. A call without
/// an end has an unknown outcome, so it may be left out. `is_placed` marks the calls already in the
/// order, and `state` is the state after those calls.
fn can_complete_order<M: Model>(
    model: &M,
    calls: &[Call<M::Op>],
    is_placed: &mut Vec<bool>,
    state: &M::State,
) -> bool {
    let is_complete = (0..calls.len()).all(|index| is_placed[index] || calls[index].end.is_none());
    if is_complete {
        return true;
    }
    for candidate in 0..calls.len() {
        let must_come_first = |other: usize| {
            !is_placed[other]
                && other != candidate
                && calls[other].end.is_some_and(|end| end < calls[candidate].begin)
        };
        if is_placed[candidate] || (0..calls.len()).any(must_come_first) {
            continue;
        }
        let mut next_states = Vec::new();
        model.step(state, &calls[candidate].op, &mut next_states);
        is_placed[candidate] = true;
        if next_states.iter().any(|state| can_complete_order(model, calls, is_placed, state)) {
            return true;
        }
        is_placed[candidate] = false;
    }
    false
}
