//! Limits how much memory the gRPC calls of one connection use in total, and how many of these
//! calls do slow work at a time. An HTTP/2 connection carries many calls at a time, so a limit per
//! call would not be enough. If a proxy sends the calls of several users over it, each has limits of its own.

use std::mem::discriminant;
use std::sync::{Arc, Mutex, PoisonError};

use kv_service::rights::Principal;
use tokio::sync::Semaphore;

use super::body::MemoryBudget;
use super::pool::Share;

/// Memory reservations up to this size count as small. They have a separate limit, so that large
/// messages cannot starve short calls, such as the renewal of a lease.
const SMALL_RESERVATION_BYTES_MAX: u64 = 16 << 10;
/// The limits per connection: `[all small reservations, all large reservations]`. A reservation is
/// granted if the total reserved so far is below the limit, even if the new total exceeds the
/// limit. That way, a client can read a value that is larger than the limit.
const CONNECTION_BYTES_MAX: [u64; 2] = [32 << 20, 128 << 20];

/// How many calls of a connection may do slow work at a time, such as reading a range. With a
/// higher limit, one client could make other clients wait longer.
const SLOW_CALLS_MAX: usize = 4;

/// The limits of one connection, and how much of them its calls are using.
#[derive(Debug)]
pub struct ConnectionAllowance {
    /// The memory budgets that all connections share: one for small reservations, one for large
    /// ones. This connection takes nothing from a budget as long as its own reservations of that
    /// kind add up to at most 64 KiB (`SMALL_BODY_BYTES`).
    budgets: [MemoryBudget; 2],
    /// The bytes that this connection has reserved, and the shares that stand for those
    /// bytes in `budgets`. Both arrays are indexed `[small, large]`.
    usage: Mutex<([u64; 2], [Option<Share>; 2])>,
    /// For whom the memory counts.
    user: Principal,
    /// A call holds one of these `SLOW_CALLS_MAX` permits while it does slow work.
    pub slow_call_permits: Semaphore,
}

/// Memory that counts against a `ConnectionAllowance` until this value is dropped.
#[derive(Debug)]
pub struct Reservation {
    allowance: Arc<ConnectionAllowance>,
    bytes: u64,
}

impl ConnectionAllowance {
    pub fn new(
        small_budget: &MemoryBudget,
        large_budget: &MemoryBudget,
        user: &Principal,
    ) -> Arc<ConnectionAllowance> {
        Arc::new(ConnectionAllowance {
            budgets: [small_budget.clone(), large_budget.clone()],
            usage: Mutex::default(),
            user: user.clone(),
            slow_call_permits: Semaphore::new(SLOW_CALLS_MAX),
        })
    }

    /// Also if the user has another token by now.
    pub fn is_of(&self, user: &Principal) -> bool {
        discriminant(&self.user) == discriminant(user) && self.user.name() == user.name()
    }

    /// Whether small reservations use over 15/16 of their limit. If so, no new watch is opened,
    /// because the rest must stay free for short calls and their responses.
    pub fn is_almost_full(&self) -> bool {
        let ([small_bytes, _], _) = *self.usage.lock().unwrap_or_else(PoisonError::into_inner);
        CONNECTION_BYTES_MAX[0] / 16 * 15 < small_bytes
    }

    pub fn empty_reservation(self: &Arc<ConnectionAllowance>) -> Reservation {
        Reservation { allowance: Arc::clone(self), bytes: 0 }
    }

    /// Reserves memory. Returns `None` if this connection's limit or the shared budget is used up.
    pub fn reserve(self: &Arc<ConnectionAllowance>, bytes: usize) -> Option<Reservation> {
        let mut reservation = self.empty_reservation();
        reservation.resize(bytes).then_some(reservation)
    }
}

impl Reservation {
    /// Changes the reservation to `bytes`. Returns false, and changes nothing, if there is not
    /// enough memory.
    #[must_use]
    pub fn resize(&mut self, bytes: usize) -> bool {
        let mut usage = self.allowance.usage.lock().unwrap_or_else(PoisonError::into_inner);
        let ((totals, shares), bytes) = (&mut *usage, bytes as u64);
        // The index into the arrays: 0 for a small reservation, 1 for a large one.
        let size_class = |bytes| usize::from(SMALL_RESERVATION_BYTES_MAX < bytes);
        let (old_class, new_class, budgets) =
            (size_class(self.bytes), size_class(bytes), &self.allowance.budgets);
        let Ok(bytes) = budgets[new_class].charge_for(bytes) else { return false };
        let user = &self.allowance.user;
        let mut new_totals = *totals;
        new_totals[old_class] -= self.bytes;
        let has_room =
            bytes <= self.bytes || new_totals[new_class] < CONNECTION_BYTES_MAX[new_class];
        new_totals[new_class] += bytes;
        if !has_room
            || budgets[new_class]
                .resize(user, &mut shares[new_class], new_totals[new_class])
                .is_err()
        {
            return false;
        }
        // Give back what the old size class no longer needs. Releasing memory cannot fail.
        let _ = budgets[old_class].resize(user, &mut shares[old_class], new_totals[old_class]);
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
    use crate::connection::pool::Pools;

    const USER: &Principal = &Principal::Anonymous;

    fn budget_of(bytes: u64) -> MemoryBudget {
        MemoryBudget::new(&Pools::default(), "", bytes)
    }

    #[test]
    fn each_connection_has_its_own_limit_and_all_share_one_budget() {
        let large_budget = budget_of(148 << 20);
        let [a, b, c] =
            [(); 3].map(|()| ConnectionAllowance::new(&budget_of(1 << 20), &large_budget, USER));
        let large = a.reserve(140 << 20).unwrap();
        assert!(a.reserve(100).is_some());
        // `a` is over its own limit, and `b` asks for more than the 8 MiB left in the budget.
        assert!(a.reserve(1 << 20).is_none() && b.reserve(9 << 20).is_none());
        let mut rest_of_budget = b.reserve(8 << 20).unwrap();
        let small_reservations: Vec<_> = std::iter::from_fn(|| c.reserve(8 << 10)).collect();
        assert_eq!(small_reservations.len(), 128, "small reservations have a separate budget");
        drop(large);
        assert!(rest_of_budget.resize(148 << 20));
    }

    #[test]
    fn one_connection_leaves_a_quarter_of_the_budget_for_responses_to_others() {
        let budget = budget_of(32 << 20).with_spare();
        let [greedy, other] =
            [(); 2].map(|()| ConnectionAllowance::new(&budget_of(1 << 20), &budget, USER));
        let unread = Vec::from_iter(std::iter::from_fn(|| greedy.reserve(1 << 20)));
        assert_eq!(unread.len(), 24);
        assert!(other.reserve(2 << 20).is_some() && other.reserve(3 << 20).is_none());
    }
}
