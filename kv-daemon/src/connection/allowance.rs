//! Per-connection limits for gRPC calls: on their total memory, and on how many of them do slow
//! work at a time. An HTTP/2 connection carries many calls at a time, so a limit per call would not
//! be enough.

use std::sync::{Arc, Mutex, PoisonError};

use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use super::body::Budget;

/// Memory reservations up to this size count as small. They have a separate limit, so that large
/// messages cannot starve short calls, such as the renewal of a lease.
const SMALL_RESERVATION_BYTES_MAX: u64 = 16 << 10;
/// The limits per connection: `[all small reservations, all large reservations]`. A reservation is
/// granted if the total reserved so far is below the limit, even if the new total exceeds the
/// limit. That way, even the largest value can be read.
const BYTES_MAX: [u64; 2] = [32 << 20, 128 << 20];

/// How many calls of a connection may do slow work at a time, such as reading a range. A larger
/// value makes other clients wait longer.
const SLOW_CALLS_MAX: usize = 4;

/// The limits of one connection, and how much of them its calls are using.
#[derive(Debug)]
pub struct Allowance {
    /// The memory budgets shared by all connections: `[small, large]`. A connection whose total is
    /// at most `SMALL_BODY_BYTES` takes nothing from a budget.
    budgets: [Budget; 2],
    /// The bytes that this connection has reserved, and the permits that it holds from `budgets`.
    /// Both are indexed `[small, large]`.
    used: Mutex<([u64; 2], [Option<OwnedSemaphorePermit>; 2])>,
    /// A call holds one of these `SLOW_CALLS_MAX` permits while it does slow work.
    pub slow_calls: Semaphore,
}

/// Memory that counts against an `Allowance` until this value is dropped.
#[derive(Debug)]
pub struct Reservation {
    allowance: Arc<Allowance>,
    bytes: u64,
}

impl Allowance {
    pub fn new(small: &Budget, large: &Budget) -> Arc<Allowance> {
        Arc::new(Allowance {
            budgets: [small.clone(), large.clone()],
            used: Mutex::default(),
            slow_calls: Semaphore::new(SLOW_CALLS_MAX),
        })
    }

    /// Whether small reservations use over 15/16 of their limit. If so, no new watch is opened,
    /// because the rest must stay free for short calls and their responses.
    pub fn is_almost_full(&self) -> bool {
        let ([small, _], _) = *self.used.lock().unwrap_or_else(PoisonError::into_inner);
        BYTES_MAX[0] / 16 * 15 < small
    }

    pub fn empty_reservation(self: &Arc<Allowance>) -> Reservation {
        Reservation { allowance: Arc::clone(self), bytes: 0 }
    }

    /// Reserves memory. Returns `None` if this connection's limit or the shared budget is used up.
    pub fn reserve(self: &Arc<Allowance>, bytes: usize) -> Option<Reservation> {
        let mut reservation = self.empty_reservation();
        reservation.resize(bytes).then_some(reservation)
    }
}

impl Reservation {
    /// Changes the reservation to `bytes`. Returns false, and changes nothing, if there is not
    /// enough memory.
    #[must_use]
    pub fn resize(&mut self, bytes: usize) -> bool {
        let mut used = self.allowance.used.lock().unwrap_or_else(PoisonError::into_inner);
        let ((totals, permits), bytes) = (&mut *used, bytes as u64);
        // The index into the arrays: 0 for a small reservation, 1 for a large one.
        let class = |bytes| usize::from(SMALL_RESERVATION_BYTES_MAX < bytes);
        let (old, new, budgets) = (class(self.bytes), class(bytes), &self.allowance.budgets);
        // As in `Budget::reserve`, a reservation larger than the budget takes the whole budget.
        let bytes = bytes.min(budgets[new].bytes_max);
        let mut new_totals = *totals;
        new_totals[old] -= self.bytes;
        let has_room = bytes <= self.bytes || new_totals[new] < BYTES_MAX[new];
        new_totals[new] += bytes;
        if !has_room || budgets[new].resize(&mut permits[new], new_totals[new]).is_err() {
            return false;
        }
        // This only releases memory, which cannot fail.
        let _ = budgets[old].resize(&mut permits[old], new_totals[old]);
        (*totals, self.bytes) = (new_totals, bytes);
        true
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        let _ = self.resize(0);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_connection_has_its_own_limit_and_all_share_one_budget() {
        let budget = Budget::new(148 << 20);
        let [a, b, c] = [(); 3].map(|()| Allowance::new(&Budget::new(1 << 20), &budget));
        let large = a.reserve(140 << 20).unwrap();
        assert!(a.reserve(100).is_some());
        assert!(a.reserve(1 << 20).is_none() && b.reserve(9 << 20).is_none());
        let mut rest = b.reserve(8 << 20).unwrap();
        let small: Vec<_> = std::iter::from_fn(|| c.reserve(8 << 10)).collect();
        assert_eq!(small.len(), 128, "small reservations have a separate budget");
        drop(large);
        assert!(rest.resize(148 << 20));
    }
}
