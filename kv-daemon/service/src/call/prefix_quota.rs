//! The leader's check of a write against the quotas for prefixes.
//!
//! - A write holds its room (`quota::holds`), and waits if others hold what it needs.
//! - If all its values fit, no key is looked up. Otherwise only its growth counts, in the worse branch.
//! - It is refused only after a barrier, because a new leader may not have applied a delete, a higher
//!   limit, or the first attempt of this write.
//! - What it adds outside of all quotas has to fit into the room that they leave (`quota::claims`).
//!
//! The store is locked during the check, so each admitted write is in the usage, or holds room, or both.

use std::collections::BTreeMap;
use std::ops::Bound;

use kv_api::failure::Denial;
use kv_api::keys::Expiry;
use kv_api::transaction::{Command, KeyOrRange, Operation};
use raft_core::types::Time;

use super::Call;
use super::admission::{Admission, Checked};
use crate::quota::holds::HeldRoom;
use crate::quota::{CommandAdditions, Shortage};
use crate::request::{LeaseAction, Request};
use crate::store::Store;
use crate::store::prefix_usage::{LEASE_OVERHEAD_BYTES, PrefixUsage, Quota};

/// The range deletes of a branch make room for its puts with at most this many keys.
const CREDITED_KEYS_MAX: usize = 1000;

/// The most that a write adds under one prefix.
#[derive(Clone, Copy, Default)]
struct Growth {
    /// By the keys that grow.
    gross: u64,
    /// The same, less what the other keys free.
    net: i64,
    /// The greatest charge of a key that grows.
    largest: u64,
}

/// By the prefix of the quota.
type Growths<'a> = BTreeMap<&'a [u8], (&'a Quota, Growth)>;

struct Check<'a> {
    store: &'a Store,
    usage: &'a PrefixUsage,
    /// The length of a value that was sent ahead.
    staged: usize,
    /// The most that the write adds outside of all quotas.
    uncovered_bytes: u64,
}

impl Admission<'_> {
    pub(super) fn hold_prefix_room(&self, call: &Call, now: Time) -> Checked<HeldRoom> {
        let (mut room, uncovered_bytes) = self.store.with_store(|store| {
            let Some(usage) = store.enforced_usage() else { return Ok(Default::default()) };
            let mut check = Check { store, usage, staged: 0, uncovered_bytes: 0 };
            Ok((check.admit(call, now)?, check.uncovered_bytes))
        })?;
        if uncovered_bytes != 0 {
            // Before the store is measured, so that a write that ends meanwhile is in one of the two.
            let taken_bytes =
                room.hold(&self.quota.uncovered, uncovered_bytes, u64::MAX).unwrap_or(0);
            let (Call { request, user, .. }, bytes) = (call, [uncovered_bytes, taken_bytes]);
            let verdict = self.quota.check_unclaimed_room(request, user, bytes, self.store);
            verdict.map_err(|it| call.lack_room(it, now))?;
        }
        Ok(room)
    }
}

/// The refusal that a write would get once its value, which is still empty, has this length.
pub(super) fn check_ahead(store: &Store, request: &Request, length: usize) -> Result<(), Denial> {
    let Some((usage, (command, _))) = store.enforced_usage().zip(store.command_of(request)) else {
        return Ok(());
    };
    let check = Check { store, usage, staged: length, uncovered_bytes: 0 };
    let mut growths = check.worse_growths(&command, request).into_values();
    growths.try_for_each(|(quota, growth)| growth.room_in(quota).map(drop))
}

impl<'a> Check<'a> {
    fn admit(&mut self, call: &Call, now: Time) -> Checked<HeldRoom> {
        let mut room = HeldRoom::default();
        match &call.request {
            Request::Put { key, value, .. }
                if self.hold_whole(&mut room, key, self.store.charge(key, value.len())) =>
            {
                return Ok(room);
            }
            Request::Lease { action: LeaseAction::Grant { .. }, .. } => {
                self.uncovered_bytes = LEASE_OVERHEAD_BYTES;
            }
            _ => {}
        }
        let Some((command, staged)) = self.store.command_of(&call.request) else { return Ok(room) };
        let (ttl_charge, mut fits) = (self.store.ttl_charge(), true);
        self.staged = staged;
        command.visit_additions(&mut |key, length| {
            let bytes = length.map_or(ttl_charge, |it| self.store.charge(key, it + staged));
            fits &= self.hold_whole(&mut room, key, bytes);
        });
        if fits {
            return Ok(room);
        }
        room = HeldRoom::default();
        for (quota, growth) in self.worse_growths(&command, &call.request).into_values() {
            let free = growth.room_in(quota).map_err(|it| call.refuse_write(it))?;
            // A write that needs the room of its own deletes runs alone, since another might count on the same.
            let gross = growth.gross;
            if gross != 0 && room.hold(&quota.held, gross, free.max(gross)).is_none() {
                return Err(call.lack_room(Shortage::Taken, now));
            }
        }
        Ok(room)
    }

    /// Holds room as for a new key. Returns whether there is as much.
    fn hold_whole(&mut self, room: &mut HeldRoom, key: &[u8], bytes: u64) -> bool {
        let Some(quota) = self.usage.quota_of(key) else {
            self.uncovered_bytes += bytes;
            return true;
        };
        let free = quota.limit.saturating_sub(quota.used_bytes);
        room.hold(&quota.held, bytes, free).is_some()
    }

    /// For each quota, the worse of the two branches. The repetition of an applied write adds nothing.
    fn worse_growths(&self, command: &Command, request: &Request) -> Growths<'a> {
        if self.store.has_answered(request) {
            return BTreeMap::new();
        }
        let mut growths = self.growths(&command.then);
        for (prefix, (quota, other)) in self.growths(&command.otherwise) {
            let (_, Growth { gross, net, largest }) =
                growths.entry(prefix).or_insert((quota, Growth::default()));
            (*gross, *net) = (other.gross.max(*gross), other.net.max(*net));
            *largest = other.largest.max(*largest);
        }
        growths
    }

    /// What a branch adds to each quota. A nested transaction may make any of its puts, and frees nothing.
    fn growths(&self, branch: &[Operation]) -> Growths<'a> {
        let Check { store, usage, staged, .. } = *self;
        let before = |key: &[u8]| store.charges_of(key);
        let (mut after, mut credited_count) = (BTreeMap::<&[u8], [u64; 2]>::new(), 0);
        for operation in branch {
            match operation {
                Operation::Put { key, value } => {
                    after.insert(key, [store.charge(key, value.len() + staged), 0]);
                }
                Operation::PutKeepingExpiry { key, value: Some(value) } => {
                    let [bytes, _] = after.entry(key).or_insert_with(|| before(key));
                    *bytes = store.charge(key, value.len() + staged);
                }
                Operation::Expire { key, expiry } => {
                    let [_, ttl] = after.entry(key).or_insert_with(|| before(key));
                    *ttl = store.ttl_charge() * u64::from(matches!(expiry, Expiry::After { .. }));
                }
                Operation::Delete(KeyOrRange::One(key)) => _ = after.insert(key, [0; 2]),
                Operation::Delete(KeyOrRange::Range(range)) => {
                    let records = store.map.range(Bound::Included(&range.start[..]));
                    let keys =
                        records.map(|it| it.0.as_bytes()).take_while(|it| range.ends_after(it));
                    for key in keys.take(CREDITED_KEYS_MAX - credited_count) {
                        credited_count += 1;
                        let is_served = store.ownership().is_none_or(|it| it.serves(key));
                        after.extend(is_served.then_some((key, [0; 2])));
                    }
                }
                Operation::Transaction(inner) => inner.visit_additions(&mut |key, length| {
                    let [bytes, ttl] = after.entry(key).or_insert_with(|| before(key));
                    match length {
                        Some(length) => *bytes = store.charge(key, length + staged).max(*bytes),
                        None => *ttl = store.ttl_charge(),
                    }
                }),
                _ => {}
            }
        }
        // A key that does not exist gets no time to live.
        let sum = |[bytes, ttl]: [u64; 2]| if bytes == 0 { 0 } else { bytes + ttl };
        let mut growths = Growths::new();
        for (key, after) in after {
            let Some(quota) = usage.quota_of(key) else { continue };
            let (_, growth) = growths.entry(&quota.prefix).or_insert((quota, Growth::default()));
            let (before, after) = (sum(before(key)), sum(after));
            growth.gross += after.saturating_sub(before);
            growth.net += after as i64 - before as i64;
            growth.largest = growth.largest.max(if before < after { after } else { 0 });
        }
        growths
    }
}

impl Growth {
    fn room_in(self, quota: &Quota) -> Result<u64, Denial> {
        quota.room_for(self.net.max(0).unsigned_abs(), self.largest)
    }
}
