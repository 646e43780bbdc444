//! What all calls of one connection may use together. With HTTP/2 a connection has many calls at a
//! time, so a limit for each call would not be enough.

use std::sync::{Arc, Mutex, PoisonError};

use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use super::body::Budget;

/// Small shares have a limit of their own, so that large messages do not keep out short calls, such as
/// the renewal of a lease.
const SMALL_SHARE_BYTES_MAX: u64 = 16 << 10;
/// The limits for all small shares of a connection, and for all large ones. The last share may exceed
/// its limit, so that the largest value can be read.
const BYTES_MAX: [u64; 2] = [32 << 20, 128 << 20];

/// How many calls of a connection do slow work at a time, such as reading a range. With more, other
/// clients wait longer for their turn.
const SLOW_CALLS_MAX: usize = 4;

#[derive(Debug)]
pub struct Allowance {
    /// The memory of all connections. One that uses little needs none of it.
    budget: Budget,
    /// The size of all small and of all large shares, and their part of `budget`.
    used: Mutex<([u64; 2], Option<OwnedSemaphorePermit>)>,
    pub slow_calls: Semaphore,
}

/// Memory that is counted until this is dropped.
#[derive(Debug)]
pub struct Share {
    allowance: Arc<Allowance>,
    bytes: u64,
}

impl Allowance {
    pub fn new(budget: Budget) -> Arc<Allowance> {
        Arc::new(Allowance {
            budget,
            used: Mutex::default(),
            slow_calls: Semaphore::new(SLOW_CALLS_MAX),
        })
    }

    /// `None` if this connection, or all together, have reached their limit.
    pub fn reserve(self: &Arc<Allowance>, bytes: usize) -> Option<Share> {
        let mut share = Share { allowance: Arc::clone(self), bytes: 0 };
        share.resize(bytes).then_some(share)
    }
}

impl Share {
    /// Returns whether there is enough memory. If not, the share stays as it is.
    #[must_use]
    pub fn resize(&mut self, bytes: usize) -> bool {
        let mut used = self.allowance.used.lock().unwrap_or_else(PoisonError::into_inner);
        let ((totals, permits), bytes) = (&mut *used, bytes as u64);
        let class = |bytes| usize::from(SMALL_SHARE_BYTES_MAX < bytes);
        let mut after = *totals;
        after[class(self.bytes)] -= self.bytes;
        let has_room = bytes <= self.bytes || after[class(bytes)] < BYTES_MAX[class(bytes)];
        after[class(bytes)] += bytes;
        let fits = has_room && self.allowance.budget.resize(permits, after.iter().sum()).is_ok();
        if fits {
            (*totals, self.bytes) = (after, bytes);
        }
        fits
    }
}

impl Drop for Share {
    fn drop(&mut self) {
        let _ = self.resize(0);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_connection_has_a_limit_and_all_have_one_together() {
        let budget = Budget::new(148 << 20);
        let [a, b, c] = [(); 3].map(|()| Allowance::new(budget.clone()));
        let large = a.reserve(140 << 20).unwrap();
        assert!(a.reserve(100).is_some());
        assert!(a.reserve(1 << 20).is_none() && b.reserve(9 << 20).is_none());
        let mut rest = b.reserve(8 << 20).unwrap();
        assert!(c.reserve(60 << 10).is_some(), "small calls are always served");
        drop(large);
        assert!(rest.resize(148 << 20));
    }
}
