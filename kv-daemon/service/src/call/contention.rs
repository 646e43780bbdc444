//! Lets a transaction that orders values succeed while they are overwritten all the time.
//!
//! Its entry has no effect if a value has changed since the leader ranked it (`store::files`). From
//! then on the transaction has a *claim* on its keys: later writes that put one of them wait. The
//! second entry may still follow a write that was under way, but the third does not.
//!
//! Claims are local to the leader, and only delay proposals.

use std::borrow::Cow;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, PoisonError, Weak};
use std::time::Duration;

use bytes::Bytes;
use kv_api::key_range::KeyRange;
use kv_api::transaction::{Command, Operation};
use raft_core::types::Time;

use super::Call;
use crate::request::Request;
use crate::store::command::CommandRules;

/// A call is refused after this many entries without effect. A claim does not stop an upload that
/// has begun, and may run out.
pub(super) const UNPREPARED_MAX: u8 = 4;

/// Ranking many values takes long, and must not hold up other writes for all that time.
const CLAIM_DURATION: Duration = Duration::from_secs(1);

/// It ends with its call, at the latest.
#[derive(Debug)]
pub(super) struct Claim {
    ranges: Vec<KeyRange>,
    pub until: Time,
}

/// The claims at one node.
#[derive(Default)]
pub(crate) struct Claims {
    /// The oldest first.
    list: Mutex<Vec<Weak<Claim>>>,
    /// Spares most writes the lock.
    has_any: AtomicBool,
}

impl Claims {
    /// Whether a call that is about to propose must wait for an earlier claim. Makes the call's own
    /// claim, if one is due.
    pub(super) fn delays(&self, call: &mut Call, now: Time) -> bool {
        let is_due = call.orders_values && call.unprepared_count != 0;
        if !is_due && !self.has_any.load(Ordering::Relaxed) {
            return false;
        }
        let Some(command) = command_of(&call.request) else { return false };
        let mut list = self.list.lock().unwrap_or_else(PoisonError::into_inner);
        list.retain(|claim| claim.upgrade().is_some_and(|it| now < it.until));
        if is_due && call.claim.is_none() {
            let claim = Claim { ranges: command.key_ranges(), until: now + CLAIM_DURATION };
            list.push(Arc::downgrade(call.claim.insert(Arc::new(claim))));
        }
        self.has_any.store(!list.is_empty(), Ordering::Relaxed);
        // A claim that has run out is older than all that are left.
        if call.claim.as_ref().is_some_and(|own| own.until <= now) {
            return false;
        }
        let is_own = |claim: &Arc<Claim>| call.claim.iter().any(|own| Arc::ptr_eq(own, claim));
        let earlier = list.iter().filter_map(Weak::upgrade).take_while(|claim| !is_own(claim));
        let earlier = Vec::from_iter(earlier);
        drop(list);
        let mut keys = Vec::new();
        add_put_keys(&command, &mut keys);
        keys.sort_unstable();
        earlier.iter().flat_map(|claim| &claim.ranges).any(|range| {
            let first = keys.get(keys.partition_point(|key| **key < range.start));
            first.is_some_and(|key| range.contains(key))
        })
    }
}

fn command_of(request: &Request) -> Option<Cow<'_, Command>> {
    request.transaction().or_else(|| Command::from_request(request).map(Cow::Owned))
}

fn add_put_keys<'a>(command: &'a Command, keys: &mut Vec<&'a Bytes>) {
    for operation in command.then.iter().chain(&command.otherwise) {
        match operation {
            Operation::Put { key, .. } | Operation::PutKeepingExpiry { key, .. } => keys.push(key),
            Operation::Transaction(inner) => add_put_keys(inner, keys),
            _ => {}
        }
    }
}
