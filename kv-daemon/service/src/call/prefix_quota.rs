//! The leader's check of a write against the quotas for prefixes.
//!
//! - A write holds its room from its admission to its outcome, and waits if others hold what it needs.
//! - If all its values fit, no key is looked up. Otherwise only its growth counts, in the worse branch.
//! - It is refused only after a barrier, because a new leader may not have applied a delete, a higher
//!   limit, or the first attempt of this write.
//!
//! The store is locked during the check, so each admitted write is in the usage, or holds room, or both.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use raft_core::types::Time;

use super::Call;
use super::admission::{Admission, Checked, Halt, ROOM_POLL_INTERVAL};
use crate::request::{Reason, Request};
use crate::rights::QUOTAS_LEVEL;
use crate::store::Store;
use crate::store::command::{Command, KeyOrRange, Operation};
use crate::store::files::FileCommand;
use crate::store::prefix_usage::{PrefixUsage, Quota, charge};

/// The range deletes of a branch make room for its puts with at most this many keys.
const CREDITED_KEYS_MAX: usize = 1000;

/// The room that one write holds. That of a single put needs no allocation.
#[derive(Clone, Debug, Default)]
pub(super) struct HeldRoom {
    first: Option<Hold>,
    #[expect(clippy::box_collection, reason = "the future of every request has this field")]
    others: Option<Box<Vec<Hold>>>,
}

/// Counts in `Quota::held_bytes` until it is dropped.
#[derive(Debug)]
struct Hold {
    held_bytes: Arc<AtomicU64>,
    bytes: u64,
}

/// The most that a write adds under one prefix.
#[derive(Clone, Copy, Default)]
struct Growth {
    /// By the keys that grow.
    gross: u64,
    /// The same, less what the other keys free.
    net: i64,
}

struct Check<'a> {
    store: &'a Store,
    usage: &'a PrefixUsage,
    /// The length of a value that was sent ahead.
    staged: usize,
}

impl Admission<'_> {
    pub(super) fn hold_prefix_room(&self, call: &Call, now: Time) -> Checked<HeldRoom> {
        self.store.with_store(|store| match &store.prefix_usage {
            Some(usage) if QUOTAS_LEVEL <= store.level() => {
                Check { store, usage, staged: 0 }.admit(call, now)
            }
            _ => Ok(HeldRoom::default()),
        })
    }
}

impl Check<'_> {
    fn admit(mut self, call: &Call, now: Time) -> Checked<HeldRoom> {
        let mut room = HeldRoom::default();
        let command = match &call.request {
            Request::Put { key, value, .. } => {
                if self.hold_whole(&mut room, key, value) {
                    return Ok(room);
                }
                let put = Operation::Put { key: key.clone(), value: value.clone() };
                Command { then: vec![put], ..Command::default() }
            }
            Request::Transaction { command, only_reads: false, .. } => {
                if let Some(Ok(FileCommand::Finish(finish))) = FileCommand::decode(command) {
                    self.staged = self.store.staged_bytes_of(finish.upload) as usize;
                }
                let (command, mut fits) =
                    (Command::decode_within_upload(command).unwrap_or_default(), true);
                visit_puts(&command, &mut |key, value| {
                    fits = fits && self.hold_whole(&mut room, key, value)
                });
                if fits {
                    return Ok(room);
                }
                command
            }
            _ => return Ok(room),
        };
        drop(room);
        self.hold_growth(&command, call, now)
    }

    /// Holds room as for a new key. Returns whether there is as much.
    fn hold_whole(&self, room: &mut HeldRoom, key: &[u8], value: &[u8]) -> bool {
        self.usage.number_of(key).is_none_or(|number| {
            let quota = &self.usage.quotas[number];
            let free = quota.limit.saturating_sub(self.usage.used_bytes[number]);
            room.hold(quota, charge(key, value.len() + self.staged), free)
        })
    }

    fn hold_growth(&self, command: &Command, call: &Call, now: Time) -> Checked<HeldRoom> {
        let mut room = HeldRoom::default();
        if call.request.idempotency_key().is_some_and(|it| self.store.saved_answers.contains(it)) {
            return Ok(room);
        }
        let mut growths = self.growths(&command.then);
        for (number, other) in self.growths(&command.otherwise) {
            let worse = growths.entry(number).or_default();
            *worse = Growth { gross: worse.gross.max(other.gross), net: worse.net.max(other.net) };
        }
        for (number, Growth { gross, net }) in growths {
            let (quota, needed) = (&self.usage.quotas[number], net.max(0).unsigned_abs());
            let free = self.usage.room_for(number, needed).map_err(|it| call.refuse_write(it))?;
            // A write that needs the room of its own deletes runs alone, since another might count on the same.
            if gross != 0 && !room.hold(quota, gross, free.max(gross)) {
                return Err(Halt::Poll(call.deadline.min(now + ROOM_POLL_INTERVAL), Reason::Busy));
            }
        }
        Ok(room)
    }

    /// What a branch adds to each quota. A nested transaction may make any of its puts, and frees nothing.
    fn growths(&self, branch: &[Operation]) -> BTreeMap<usize, Growth> {
        let Check { store, usage, staged } = *self;
        let before = |key: &[u8]| store.map.get(key).map_or(0, |it| charge(key, it.value_length()));
        let (mut after, mut credited_count) = (BTreeMap::<&[u8], u64>::new(), 0);
        for operation in branch {
            match operation {
                Operation::Put { key, value }
                | Operation::PutKeepingExpiry { key, value: Some(value) } => {
                    after.insert(key, charge(key, value.len() + staged));
                }
                Operation::Delete(KeyOrRange::One(key)) => _ = after.insert(key, 0),
                Operation::Delete(KeyOrRange::Range(range)) => {
                    for (key, _) in store.charges_in(range).take(CREDITED_KEYS_MAX - credited_count)
                    {
                        credited_count += 1;
                        after.extend(
                            store.ownership().is_none_or(|it| it.serves(key)).then_some((key, 0)),
                        );
                    }
                }
                Operation::Transaction(inner) => visit_puts(inner, &mut |key, value| {
                    let bytes = after.entry(key).or_insert_with(|| before(key));
                    *bytes = charge(key, value.len() + staged).max(*bytes);
                }),
                _ => {}
            }
        }
        let mut growths = BTreeMap::<usize, Growth>::new();
        for (key, after) in after {
            let Some(number) = usage.number_of(key) else { continue };
            let (growth, before) = (growths.entry(number).or_default(), before(key));
            growth.gross += after.saturating_sub(before);
            growth.net += after as i64 - before as i64;
        }
        growths
    }
}

impl HeldRoom {
    /// Holds `bytes` more, unless all writes together would then hold more than `bytes_max`.
    fn hold(&mut self, quota: &Quota, bytes: u64, bytes_max: u64) -> bool {
        let add = |held: u64| Some(held + bytes).filter(|it| *it <= bytes_max);
        #[allow(deprecated, reason = "Rust 1.89 does not have the new name, `try_update`")]
        let fits = quota.held_bytes.fetch_update(Ordering::SeqCst, Ordering::SeqCst, add).is_ok();
        if fits {
            let hold = Hold { held_bytes: Arc::clone(&quota.held_bytes), bytes };
            if let Some(earlier) = self.first.replace(hold) {
                self.others.get_or_insert_default().push(earlier);
            }
        }
        fits
    }
}

impl Clone for Hold {
    fn clone(&self) -> Hold {
        self.held_bytes.fetch_add(self.bytes, Ordering::SeqCst);
        Hold { held_bytes: Arc::clone(&self.held_bytes), bytes: self.bytes }
    }
}

impl Drop for Hold {
    fn drop(&mut self) {
        self.held_bytes.fetch_sub(self.bytes, Ordering::SeqCst);
    }
}

/// Calls `visit` with each key and value that any branch writes.
fn visit_puts<'a>(command: &'a Command, visit: &mut impl FnMut(&'a [u8], &'a [u8])) {
    for operation in command.then.iter().chain(&command.otherwise) {
        match operation {
            Operation::Put { key, value }
            | Operation::PutKeepingExpiry { key, value: Some(value) } => visit(key, value),
            Operation::Transaction(inner) => visit_puts(inner, visit),
            _ => {}
        }
    }
}
