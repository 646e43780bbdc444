//! Which time to live is shown for a record, also after the key has changed.

use kv_api::key_range::KeyRange;
use kv_api::keys::{EventId, Expiry, ListQuery};
use kv_api::transaction::{Command, KeyOrRange, Operation};
use raft_core::state_machine::StateMachine;
use raft_core::types::LogPosition;

use super::bytes;
use crate::store::Store;
use crate::store::command::CommandEncoding;
use crate::store::leases::LeaseCommand;
use crate::store::level::{EXPIRY_EVENT_LEVEL, encode_raise};
use crate::store::shared::SharedStore;

const HOUR: Expiry = Expiry::After { ttl_ms: 3_600_000 };
const MINUTE: Expiry = Expiry::After { ttl_ms: 60_000 };
const LEASE: Expiry = Expiry::WithLease { id: 7 };

#[derive(Clone, Copy, Debug)]
enum Step {
    Put(Expiry),
    Expire(Expiry),
    Delete,
    Revoke,
}

fn apply(store: &mut Store, step: Step) {
    let key = || bytes("k");
    let then = match step {
        Step::Put(expiry) => vec![
            Operation::Put { key: key(), value: bytes("v") },
            Operation::Expire { key: key(), expiry },
        ],
        Step::Expire(expiry) => vec![Operation::Expire { key: key(), expiry }],
        Step::Delete => vec![Operation::Delete(KeyOrRange::One(key()))],
        Step::Revoke => {
            store.apply(&LeaseCommand::Revoke { id: 7, key: bytes("") }.encode());
            return;
        }
    };
    store.apply(&Command { then, ..Command::default() }.encode());
}

fn store_with_key(level: u32, expiry: Expiry) -> Store {
    let mut empty = SharedStore::new();
    empty.apply(LogPosition::ORIGIN, &encode_raise(level));
    let mut store = empty.view();
    store.apply(&LeaseCommand::Grant { id: 7, ttl_ms: 5000, key: bytes("") }.encode());
    apply(&mut store, Step::Put(expiry));
    store
}

#[test]
fn from_level_11_a_key_that_begins_or_ceases_to_expire_makes_an_event() {
    use Expiry::Never;
    // With the time to live that each event shows.
    for (level, first, second, expected) in [
        (11, Never, HOUR, &[None, Some(3_600_000)][..]),
        (11, Never, LEASE, &[None, Some(5000)]),
        (11, HOUR, Never, &[Some(0), None]),
        (11, LEASE, Never, &[Some(5000), None]),
        (11, HOUR, MINUTE, &[Some(60_000)]),
        (11, Never, Never, &[None]),
        (10, Never, HOUR, &[Some(3_600_000)]),
    ] {
        let mut store = store_with_key(level, first);
        apply(&mut store, Step::Expire(second));
        let events = store.changes(&KeyRange::default(), EventId::default(), 9, usize::MAX);
        let shown = Vec::from_iter(events.unwrap().0.into_iter().map(|event| {
            let record = event.record.unwrap();
            assert_eq!(record.value, "v");
            store.ttl_ms_of(b"k", &record, EventId { number: event.id.number + 1, ..event.id })
        }));
        assert_eq!(shown, expected, "{first:?}, then {second:?} at level {level}");
    }
}

#[test]
fn a_record_that_was_to_expire_is_never_shown_as_permanent() {
    use Step::*;
    for (first, later, expected) in [
        (Expiry::Never, &[][..], None),
        (HOUR, &[], Some(3_600_000)),
        (LEASE, &[], Some(5000)),
        (Expiry::Never, &[Expire(MINUTE)], Some(60_000)),
        (HOUR, &[Expire(Expiry::Never)], None),
        (Expiry::Never, &[Delete], None),
        (Expiry::Never, &[Put(HOUR)], None),
        (Expiry::Never, &[Put(LEASE), Revoke], None),
        (HOUR, &[Put(MINUTE)], Some(60_000)),
        (HOUR, &[Put(Expiry::Never)], Some(0)),
        (HOUR, &[Delete], Some(0)),
        (Expiry::Never, &[Expire(HOUR), Delete], Some(0)),
        (LEASE, &[Delete], Some(5000)),
        (LEASE, &[Revoke], Some(0)),
        (Expiry::Never, &[Expire(LEASE), Revoke], Some(0)),
    ] {
        let mut store = store_with_key(EXPIRY_EVENT_LEVEL - 1, first);
        let page = store.list(&ListQuery { limit: 1, ..ListQuery::default() });
        later.iter().for_each(|step| apply(&mut store, *step));
        let next = EventId { revision: page.revision + 1, number: 0 };
        let shown = store.ttl_ms_of(b"k", &page.items[0].1, next);
        assert_eq!(shown, expected, "{first:?}, then {later:?}");
    }
}
