//! Searches for a linearization by trying every order.
//!
//! This gives the same answer as [`linearizability`](super::linearizability), without any
//! optimization. It is simple enough to be obviously right, so tests compare `linearizability` with
//! it. It is fast enough only for histories of about ten operations.

use super::linearizability::{Call, Model};

/// Whether some order of the calls explains every answer. The running time is factorial in the
/// number of calls.
pub fn is_linearizable<M: Model>(model: &M, calls: &[Call<M::Op>]) -> bool {
    can_be_completed(model, calls, &mut vec![false; calls.len()], &model.initial())
}

/// Whether the order built so far can be extended to include all calls that ended. `is_placed`
/// marks the calls already in the order, and `state` is the state after those calls.
fn can_be_completed<M: Model>(
    model: &M,
    calls: &[Call<M::Op>],
    is_placed: &mut Vec<bool>,
    state: &M::State,
) -> bool {
    let is_complete = (0..calls.len()).all(|at| is_placed[at] || calls[at].end.is_none());
    if is_complete {
        return true;
    }
    for at in 0..calls.len() {
        let must_come_first = |other: usize| {
            !is_placed[other]
                && other != at
                && calls[other].end.is_some_and(|end| end < calls[at].begin)
        };
        if is_placed[at] || (0..calls.len()).any(must_come_first) {
            continue;
        }
        let mut next = Vec::new();
        model.step(state, &calls[at].op, &mut next);
        is_placed[at] = true;
        if next.iter().any(|state| can_be_completed(model, calls, is_placed, state)) {
            return true;
        }
        is_placed[at] = false;
    }
    false
}
