//! The room that writes hold from their admission until they are applied, or never will be. A call can end
//! before that, by its timeout or with its client. Its room then stays held until the log has been applied.

use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex, PoisonError};

use raft_core::types::Index;

use super::Meter;
use crate::store::prefix_usage::Held;
use crate::store::shared::SharedStore;

/// The room that one write holds. That of a single put needs no allocation.
#[derive(Clone, Debug, Default)]
pub(crate) struct HeldRoom {
    first: Option<Hold>,
    #[expect(clippy::box_collection, reason = "the future of every request has this field")]
    others: Option<Box<Vec<Hold>>>,
}

#[derive(Debug)]
struct Hold {
    held: Arc<Held>,
    /// No write is larger, and the future of every request has this field.
    bytes: u32,
    may_be_in_log: bool,
}

/// Abandoned room, each with an index that its entries are not beyond.
#[derive(Debug, Default)]
pub(super) struct Abandoned(Mutex<Vec<(Index, Arc<Held>, u64)>>);

impl HeldRoom {
    /// Holds `bytes` more, unless all writes together would then hold more than `bytes_max`. Returns
    /// what the others hold.
    pub fn hold(&mut self, held: &Arc<Held>, bytes: u64, bytes_max: u64) -> Option<u64> {
        let bytes = u32::try_from(bytes).unwrap_or(u32::MAX);
        let add = |held: u64| Some(held + u64::from(bytes)).filter(|it| *it <= bytes_max);
        let order = Ordering::SeqCst;
        let mut taken_bytes = held.bytes.load(order);
        while let Err(current) =
            held.bytes.compare_exchange(taken_bytes, add(taken_bytes)?, order, order)
        {
            taken_bytes = current;
        }
        let hold = Hold { held: Arc::clone(held), bytes, may_be_in_log: false };
        if let Some(earlier) = self.first.replace(hold) {
            self.others.get_or_insert_default().push(earlier);
        }
        Some(taken_bytes)
    }

    /// Set when the write is proposed, and cleared when it has a definite outcome.
    pub fn set_may_be_in_log(&mut self, may_be_in_log: bool) {
        let others = self.others.iter_mut().flat_map(|it| it.iter_mut());
        self.first.iter_mut().chain(others).for_each(|it| it.may_be_in_log = may_be_in_log);
    }
}

impl Clone for Hold {
    fn clone(&self) -> Hold {
        self.held.bytes.fetch_add(self.bytes.into(), Ordering::SeqCst);
        Hold { held: Arc::clone(&self.held), ..*self }
    }
}

impl Drop for Hold {
    fn drop(&mut self) {
        match self.may_be_in_log {
            true => self.held.abandoned_bytes.fetch_add(self.bytes.into(), Ordering::SeqCst),
            false => self.held.bytes.fetch_sub(self.bytes.into(), Ordering::SeqCst),
        };
    }
}

/// Frees the room of the writes whose calls have ended, once they are applied or gone. A node calls this
/// regularly, with its applied index and the end of its log.
pub fn release_abandoned_room(meter: &Meter, store: &SharedStore, applied: Index, last: Index) {
    let mut abandoned = meter.abandoned.0.lock().unwrap_or_else(PoisonError::into_inner);
    // What is found now waits for the next call, because `last` may be older than its entry.
    abandoned.retain_mut(|(index, held, bytes)| {
        *index = last.min(*index);
        if *index <= applied {
            held.bytes.fetch_sub(*bytes, Ordering::SeqCst);
        }
        applied < *index
    });
    let usage = store.with_store(|it| it.prefix_usage.clone());
    let of_prefixes = usage.iter().flat_map(|it| it.quotas()).map(|it| &it.held);
    for held in of_prefixes.chain([&meter.uncovered]) {
        let bytes = held.abandoned_bytes.swap(0, Ordering::SeqCst);
        abandoned.extend((bytes != 0).then(|| (Index(u64::MAX), Arc::clone(held), bytes)));
    }
}
