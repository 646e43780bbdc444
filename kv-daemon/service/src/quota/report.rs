//! Tells an operator what takes the room of a store, and who.

use super::{LEASE_OVERHEAD_BYTES, Measure, Meter};
use crate::rights::{Principal, Proof};
use crate::store::Store;
use crate::store::owners::{Owner, lease_counts, user_of};

/// Keys are added up for at most this many ranges, so that a report takes only milliseconds.
const RANGES_MAX: usize = 10_000;

/// What keys and values take of a quota, their overhead, and the leases. The sum is its usage.
pub fn parts_of_quota(meter: &Meter, store: &Store) -> [u64; 3] {
    let lease_bytes = store.charge_of_leases();
    let (data_bytes, lease_bytes) = match meter.measure {
        Measure::All => (store.bytes, lease_bytes),
        Measure::Memory => (store.bytes - store.filed.bytes, lease_bytes),
        Measure::Files => (store.filed.bytes, 0),
    };
    [data_bytes, meter.measure.of_store(store) - data_bytes - lease_bytes, lease_bytes]
}

/// Who holds most of a quota, and what ends that. `tokens` are those of the node's file. Nobody is
/// to blame for using a quota of its own.
pub fn holder_of_quota(meter: &Meter, store: &Store, tokens: &[Principal]) -> Option<String> {
    if meter.unclaimed(store).is_some() {
        return None;
    }
    let all = largest_holder(store, tokens, |it| meter.held_by(it, store));
    describe_holder(all, most_leases(meter, store), meter.measure.of_store(store))
}

/// How much is used of the room that the quotas for prefixes leave, and its size; `None` if they claim none.
pub fn use_of_unclaimed_room(meter: &Meter, store: &Store) -> Option<(u64, u64)> {
    meter.unclaimed(store).map(|it| (it.used, it.limit))
}

/// Like [`holder_of_quota`], for that room.
pub fn holder_of_unclaimed_room(
    meter: &Meter,
    store: &Store,
    tokens: &[Principal],
) -> Option<String> {
    let all = largest_holder(store, tokens, |it| meter.uncovered_of(it, store));
    describe_holder(all, most_leases(meter, store), meter.unclaimed(store)?.used)
}

fn most_leases(meter: &Meter, store: &Store) -> Option<(u64, String)> {
    let leases = lease_counts(store).into_iter().next().filter(|_| meter.measure != Measure::Files);
    leases.map(|(name, count)| (LEASE_OVERHEAD_BYTES * count, name.to_string()))
}

/// The limits of saved answers and of leases that are reached, each with who holds most.
pub fn reached_limits(
    store: &Store,
    answer_bytes_max: u64,
    tokens: &[Principal],
) -> Vec<(String, Option<String>)> {
    let (mut reached, answer_bytes) = (Vec::new(), store.answer_count_and_bytes().1);
    if answer_bytes_max < answer_bytes {
        let holder = store.saved_answers.owners.holdings().max_by_key(|it| it.bytes).map(|it| {
            let remedy = user_of(&it.owner)
                .and_then(command_to_delete)
                .map_or(String::new(), |command| format!(", or run {command}"));
            let holds = holds_most(&it.owner, it.bytes, answer_bytes);
            format!("{holds}: stop its program and wait ten minutes{remedy}")
        });
        let limit = format!("their limit of {} MiB", answer_bytes_max >> 20);
        reached.push((format!("the answers for Idempotency-Key have reached {limit}"), holder));
    }
    if store.leases.are_full() {
        let leases = store.leases.owners.holdings().map(|it| (it.bytes, it.owner.to_string()));
        let all = largest_holder(store, tokens, |it| store.leases.held_by(it));
        let holder = describe_holder(all, leases.max(), store.leases.bytes());
        reached.push(("the leases and their keys have reached their limit".to_owned(), holder));
    }
    reached
}

/// `None` for `root`, whom the operator needs.
pub fn command_to_delete(user: &str) -> Option<String> {
    let separator = if user.starts_with('-') { " -- " } else { " " };
    (user != "root").then(|| format!("kv user delete{separator}{}", quoted(user)))
}

/// Leaves out those who may write all keys, since they would always hold most.
fn largest_holder(
    store: &Store,
    tokens: &[Principal],
    held_by: impl Fn(&Owner<'_>) -> u64,
) -> Option<(u64, String)> {
    let users = store.rights().users();
    let users = users.map(|(name, _)| Principal::user(name, Proof::Certificate, false));
    let (mut largest, mut ranges_left) = (None, RANGES_MAX);
    for who in users.chain(tokens.iter().cloned()) {
        if let Some(it) = store.owner_for(&who).filter(|it| !it.access.writable.is_everything()) {
            ranges_left = ranges_left.checked_sub(it.access.writable.ranges().len())?;
            largest = largest.max(Some((held_by(&it), it.name.into_owned())));
        }
    }
    largest
}

/// Leases outlive their owner, so the one with most of them may not be among `all`.
fn describe_holder(
    all: Option<(u64, String)>,
    leases: Option<(u64, String)>,
    used_bytes: u64,
) -> Option<String> {
    let (bytes, name) = all.max(leases.clone()).filter(|it| used_bytes / 10 < it.0)?;
    let (holds, user) = (holds_most(&name, bytes, used_bytes), quoted(&name));
    let separator = if name.starts_with('-') { '=' } else { ' ' };
    Some(match leases.is_some_and(|it| it.1 == name && bytes / 2 < it.0) {
        true => {
            format!("{holds}, in leases: end them with kv lease revoke --user{separator}{user}")
        }
        false => format!("{holds}, in the keys that it may write: find them with kv du"),
    })
}

fn holds_most(name: &str, bytes: u64, used_bytes: u64) -> String {
    format!("user {} holds most ({} %)", quoted(name), 100 * bytes / used_bytes.max(bytes).max(1))
}

/// A name as one word of a shell.
fn quoted(name: &str) -> String {
    match name.chars().all(|it| it.is_alphanumeric() || "-_.:@/".contains(it)) {
        true => name.to_owned(),
        false => format!("'{}'", name.replace('\'', r"'\''")),
    }
}
