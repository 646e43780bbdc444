//! Tests of leases: what the store does with them, and when the leader ends them. Times are in
//! milliseconds.

use kv_api::failure::Reason;
use kv_api::keys::{Expiry, TTL_MS_RANGE};
use kv_api::transaction::{
    Compare, KeyOrRange, Operation, Predicate, RecordField, Relation, is_permanent,
};
use kv_api::units::parse_duration;
use proptest::prelude::*;
use raft_core::state_machine::StateMachine;
use raft_core::types::{Index, LogPosition, Term};

use super::call::ms;
use super::snapshot::{collect_pieces, restore};
use super::*;
use crate::call::{Call, Limits};
use crate::codec::{decode_request, encode_request};
use crate::request::{Answer, LeaseAction, Request};
use crate::store::command::Abort;
use crate::store::command::CommandEncoding;
use crate::store::level::encode_raise;
use crate::store::shared::SharedStore;
use crate::store::{LeaseCommand, LogCommand, Store};

/// A store, and the index of the last log entry that it has applied.
#[derive(Default)]
struct Node {
    store: SharedStore,
    applied_index: u64,
}

impl Node {
    fn apply(&mut self, term: u64, command: &Bytes) -> Reply {
        self.applied_index += 1;
        self.store.apply(LogPosition::new(Index(self.applied_index), Term(term)), command)
    }

    fn grant(&mut self, id: u64, ttl_ms: u64) -> Reply {
        self.apply(1, &LeaseCommand::Grant { id, ttl_ms, key: Bytes::new() }.encode())
    }

    /// Writes a key and sets its expiry.
    fn put(&mut self, key: &str, expiry: Expiry) -> Reply {
        let (key, value) = (bytes(key), bytes("v"));
        let put = Operation::Put { key: key.clone(), value };
        let then = vec![put, Operation::Expire { key, expiry }];
        self.apply(1, &Command { then, ..Command::default() }.encode())
    }

    /// The commands that the leader of `term` would propose at `now_ms`, such as ending a lease.
    fn due_commands(&self, now_ms: u64, term: u64) -> Vec<Bytes> {
        UPKEEP.due_commands(&self.store, || ms(now_ms), Term(term), Index(self.applied_index))
    }

    /// All keys in the store, concatenated.
    fn joined_keys(&self) -> String {
        let list_all = ListQuery { limit: 100, ..ListQuery::default() };
        let names = self.store.list(&list_all).items.into_iter();
        names.map(|(key, _)| String::from_utf8_lossy(&key).into_owned()).collect()
    }
}

const AFTER_A_SECOND: Expiry = Expiry::After { ttl_ms: 1000 };

/// Below level 9, all replicas have to compare as 0.5.0 does.
#[test]
fn a_compare_sees_a_time_to_live_from_level_9_on() {
    for (level, expected) in [(8, "mpt"), (9, "mp")] {
        let mut node = Node::default();
        node.apply(1, &encode_raise(level));
        node.grant(7, 5000);
        node.put("l", Expiry::WithLease { id: 7 });
        node.put("p", Expiry::Never);
        node.put("t", AFTER_A_SECOND);
        let mut holds = |compares: Vec<Compare>| {
            let reply = node.apply(1, &Command { compares, ..Command::default() }.encode());
            matches!(reply, Reply::Transaction(result) if result.succeeded)
        };
        let permanent =
            ["l", "m", "p", "t"].into_iter().filter(|it| holds(is_permanent(&bytes(it)).into()));
        assert_eq!(String::from_iter(permanent), expected, "level {level}");
        // This is what etcd's API makes of `version > -1`.
        let predicate = Predicate::Number(RecordField::Version, Relation::Less, u64::MAX);
        assert!(holds(vec![Compare { keys: KeyOrRange::One(bytes("t")), predicate }]));
    }
}

#[test]
fn the_end_of_a_lease_deletes_its_keys_in_one_step() {
    let mut node = Node::default();
    assert_eq!(node.grant(7, 5000), Reply::Granted { id: 7, ttl_ms: 5000 });
    assert_eq!(node.grant(7, 9000), Reply::LeaseExists { id: 7 });
    // The id 0 lets the store choose an id.
    assert_eq!(node.grant(0, 5000), Reply::Granted { id: 1, ttl_ms: 5000 });
    for key in ["a", "b", "c", "d"] {
        node.put(key, Expiry::WithLease { id: 7 });
    }
    // A key that is overwritten by a plain put, or deleted, no longer belongs to the lease.
    node.apply(1, &encode_as_command(&put("c", "w")));
    node.apply(1, &encode_as_command(&delete("d")));
    let reply = node.put("e", Expiry::WithLease { id: 8 });
    assert!(matches!(reply, Reply::Aborted(_)), "{reply:?}");
    let revoke = LeaseCommand::Revoke { id: 7, key: Bytes::new() }.encode();
    assert_eq!(node.apply(1, &revoke), Reply::LeasesEnded { deleted: 2, revision: 8 });
    assert_eq!(
        (node.joined_keys().as_str(), node.apply(1, &revoke)),
        ("c", Reply::NoLease { id: 7 })
    );
}

/// A lease and a range delete are each limited to 100,000 keys, because deleting more in one step
/// would take so long that the node could not send its heartbeats in time.
#[test]
fn leases_and_range_deletes_are_limited_to_100_000_keys() {
    let mut node = Node::default();
    node.grant(7, 5000);
    let put_leased_keys = |from: u32, to: u32| {
        let key = |number: u32| bytes(&format!("{number:06}"));
        let expiry = Expiry::WithLease { id: 7 };
        let operations = |number| {
            let put = Operation::Put { key: key(number), value: Bytes::new() };
            [put, Operation::Expire { key: key(number), expiry }]
        };
        let then = (from..to).flat_map(operations).collect();
        Command { then, ..Command::default() }.encode()
    };
    assert!(matches!(node.apply(1, &put_leased_keys(0, 60_000)), Reply::Transaction(_)));
    let too_many_keys = Reply::Aborted(Abort::TooManyKeys);
    assert_eq!(node.apply(1, &put_leased_keys(60_000, 100_001)), too_many_keys);
    assert!(matches!(node.apply(1, &put_leased_keys(60_000, 100_000)), Reply::Transaction(_)));
    assert_eq!(node.store.view().lease_info(7).unwrap().key_count, 100_000);
    node.apply(1, &encode_as_command(&put("one more", "")));
    let delete_all = Operation::Delete(KeyOrRange::Range(KeyRange::default()));
    let delete_all = Command { then: vec![delete_all], ..Command::default() }.encode();
    assert_eq!(node.apply(1, &delete_all), too_many_keys);
    let revoke = LeaseCommand::Revoke { id: 7, key: Bytes::new() }.encode();
    assert!(matches!(node.apply(1, &revoke), Reply::LeasesEnded { deleted: 100_000, .. }));
    assert_eq!(node.joined_keys(), "one more");
}

/// Regression: if a transaction attached keys to several leases, all these keys were counted
/// against each lease. So the transaction was refused although each lease had room for its keys.
#[test]
fn keys_of_other_leases_do_not_count_against_the_key_limit_of_a_lease() {
    let mut node = Node::default();
    node.grant(7, 5000);
    node.grant(8, 5000);
    let mut key_number = 0;
    // Writes one new key for each id in a single transaction, and attaches it to that lease.
    let mut attach = |ids: &[u64]| {
        let mut then = Vec::new();
        for id in ids {
            key_number += 1;
            let key = bytes(&format!("{key_number:06}"));
            then.push(Operation::Put { key: key.clone(), value: Bytes::new() });
            then.push(Operation::Expire { key, expiry: Expiry::WithLease { id: *id } });
        }
        node.apply(1, &Command { then, ..Command::default() }.encode())
    };
    for count in [60_000, 39_999] {
        assert!(matches!(attach(&vec![7; count]), Reply::Transaction(_)));
    }
    // Lease 7 has room for exactly one more key.
    assert_eq!(attach(&[7, 8, 7]), Reply::Aborted(Abort::TooManyKeys));
    assert!(matches!(attach(&[8, 7, 8]), Reply::Transaction(_)));
    let key_count = |id: u64| node.store.view().lease_info(id).unwrap().key_count;
    assert_eq!((key_count(7), key_count(8)), (100_000, 2));
}

#[test]
fn a_leader_ends_a_lease_that_was_not_renewed_within_its_ttl() {
    let mut node = Node::default();
    node.grant(7, 3000);
    node.put("a", Expiry::WithLease { id: 7 });
    node.put("b", AFTER_A_SECOND);
    assert!(node.due_commands(10_000, 1).is_empty(), "the leader starts its timers now");
    assert!(node.due_commands(10_999, 1).is_empty());
    let end_commands = node.due_commands(11_000, 1);
    assert_eq!(end_commands.len(), 1);
    assert!(node.due_commands(11_100, 1).is_empty(), "the end was already proposed");
    node.apply(1, &end_commands[0]);
    assert_eq!(node.joined_keys(), "a");

    // With `true` as its last argument, `show_or_renew_lease` also renews the lease.
    let info = show_or_renew_lease(&node.store, ms(12_500), true).expect("lease 7 is alive");
    assert_eq!((info.left_ms, info.keys), (Some(3000), vec![bytes("a")]));
    assert_eq!(show_or_renew_lease(&node.store, ms(13_500), false).unwrap().left_ms, Some(2000));
    assert!(node.due_commands(15_499, 1).is_empty());
    assert_eq!(node.due_commands(15_500, 1).len(), 1);
    assert_eq!(
        show_or_renew_lease(&node.store, ms(15_500), true),
        None,
        "no renewal once the end is proposed"
    );
    assert_eq!(node.due_commands(20_500, 1).len(), 1, "a lost proposal is repeated");
}

/// A lease expires in term 1, but the command that ends it enters the log only in term 3. The store
/// ignores that command, because the leader of a new term restarts every TTL, even if the same node
/// was the leader before.
#[test]
fn a_command_to_end_a_lease_is_ignored_in_a_later_term() {
    let mut node = Node::default();
    node.put("a", AFTER_A_SECOND);
    // The first call in each term starts the leader's timers.
    node.due_commands(0, 1);
    let end_commands = node.due_commands(1000, 1);
    assert!(node.due_commands(1100, 3).is_empty());
    node.apply(3, &end_commands[0]);
    assert_eq!(node.joined_keys(), "a");
    assert!(node.due_commands(2099, 3).is_empty());
    let end_commands = node.due_commands(2100, 3);
    node.apply(3, &end_commands[0]);
    assert_eq!(node.joined_keys(), "");
}

proptest! {
    /// After any changes to keys and leases, each lease lists exactly its own keys, and a snapshot
    /// preserves this state.
    #[test]
    fn leases_and_keys_stay_consistent(
        steps in prop::collection::vec((0..7u8, 0..4u8, 1..4u64), 1..60),
    ) {
        let mut node = Node::default();
        for (action, key, id) in steps {
            let name = ["a", "b", "c", "a key that is too long to be inline"][usize::from(key)];
            match action {
                0 => drop(node.grant(id, 1000)),
                1 => drop(node.apply(1, &LeaseCommand::Revoke { id, key: Bytes::new() }.encode())),
                2 => drop(node.put(name, AFTER_A_SECOND)),
                3 | 4 => drop(node.put(name, Expiry::WithLease { id })),
                5 => drop(node.apply(1, &encode_as_command(&put(name, "w")))),
                _ => {
                    let delete_prefix = Operation::Delete(KeyOrRange::Range(KeyRange::with_prefix(name.as_bytes())));
                    let command = Command { then: vec![delete_prefix], ..Command::default() };
                    node.apply(1, &command.encode());
                }
            }
        }
        let view = node.store.view();
        for id in 1..4 {
            for key in view.lease_info(id).into_iter().flat_map(|info| info.keys) {
                prop_assert_eq!(view.lease_of(&key), Some((id, 1000)));
                prop_assert!(view.get(&key).unwrap().is_some());
            }
        }
        let mut restored = SharedStore::new();
        restore(&mut restored, &collect_pieces(node.store.snapshot())).unwrap();
        prop_assert!(restored.view() == view);

        // After all leases have ended, only the keys without a lease are left.
        let unleased_keys: String = view
            .list(&ListQuery { limit: 100, ..ListQuery::default() })
            .items
            .iter()
            .filter(|(key, _)| view.lease_of(key).is_none())
            .map(|(key, _)| String::from_utf8_lossy(key).into_owned())
            .collect();
        node.due_commands(0, 1);
        for end_command in node.due_commands(1000, 1) {
            node.apply(1, &end_command);
        }
        prop_assert_eq!((node.joined_keys(), node.store.view().lease_count()), (unleased_keys, 0));
    }
}

#[test]
fn lease_commands_survive_encoding() {
    for command in [
        LeaseCommand::Grant { id: 300, ttl_ms: 1, key: Bytes::new() },
        LeaseCommand::Revoke { id: 1, key: Bytes::new() },
        LeaseCommand::End { term: Term(9), lease_numbers: vec![1, 300] },
    ] {
        let encoded = command.encode();
        assert_eq!(LogCommand::decode(&encoded), Ok(LogCommand::Lease(command)));
        for length in 1..encoded.len() {
            LogCommand::decode(&encoded.slice(..length)).expect_err("the command is truncated");
        }
    }
}

/// Builds a snapshot with invalid leases. The store gives each key with a TTL a private lease: here
/// `a` gets lease number 1, and `b` gets number 2. This function finds the snapshot's bytes that
/// attach `b` to lease 2, and patches them to attach `key` to lease `number`.
fn snapshot_with_patched_lease(key: u8, number: u8) -> Bytes {
    let mut node = Node::default();
    node.put("a", AFTER_A_SECOND);
    node.put("b", AFTER_A_SECOND);
    let mut snapshot = collect_pieces(node.store.snapshot()).concat();
    // Search for the key's length (1), the key `b`, and its lease number (2). The first match is in
    // the list of leases, because a snapshot stores the leases before the records.
    let offset = snapshot.windows(3).position(|bytes| bytes == b"\x01b\x02").unwrap();
    snapshot[offset + 1..offset + 3].copy_from_slice(&[key, number]);
    snapshot.into()
}

/// Regression: a snapshot with invalid leases used to be accepted, and a later change made the
/// store panic.
#[test]
fn a_snapshot_with_invalid_leases_does_no_harm() {
    let mut node = Node::default();
    let error = restore(&mut node.store, &[snapshot_with_patched_lease(b'b', 1)]).unwrap_err();
    assert!(error.0.contains("two keys share a private lease"), "{error}");

    // In this snapshot, a lease is attached to the missing key `c`. The lease ends, and then `c` is
    // written.
    restore(&mut node.store, &[snapshot_with_patched_lease(b'c', 2)]).unwrap();
    node.due_commands(0, 1);
    for end_command in node.due_commands(1000, 1) {
        node.apply(1, &end_command);
    }
    node.put("c", AFTER_A_SECOND);
    assert_eq!(node.joined_keys(), "bc");
}

#[test]
fn a_time_to_live_can_be_ten_years() {
    let ten_years = parse_duration("87600h").unwrap().as_millis();
    assert_eq!(ten_years, u128::from(*TTL_MS_RANGE.end()));
}

/// Lease ids are not reused, because a client that has not noticed the end of its lease could
/// otherwise renew or revoke another client's lease.
#[test]
fn the_store_never_chooses_an_id_twice() {
    let mut store = Store::default();
    let mut apply = |command: LeaseCommand| store.apply(&command.encode());
    apply(LeaseCommand::Grant { id: 2, ttl_ms: 1000, key: Bytes::new() });
    for expected_id in [1, 3, 4] {
        let granted = apply(LeaseCommand::Grant { id: 0, ttl_ms: 1000, key: Bytes::new() });
        assert_eq!(granted, Reply::Granted { id: expected_id, ttl_ms: 1000 });
        apply(LeaseCommand::Revoke { id: expected_id, key: Bytes::new() });
    }
}

#[test]
fn only_a_renewal_that_asks_for_it_is_answered_without_keys() {
    let mut node = Node::default();
    node.grant(7, 3000);
    node.put("a", Expiry::WithLease { id: 7 });
    let serve = |request: Request, now| {
        // The leader gets the request from another node.
        let request = decode_request(&encode_request(&request).to_bytes()).unwrap().request;
        assert_eq!(request.validate(), Ok(()));
        let call = Call::new(request, ms(9000), 1, Limits { value_bytes_max: 1 });
        let answer = call.read(ms(now), &node.store).unwrap().map_err(|it| it.reason)?;
        let Answer::Lease(info) = answer else { panic!("{answer:?}") };
        Ok((info.ttl_ms, info.left_ms, info.keys))
    };
    let ordinary = |action, idempotency_key| Request::Lease { action, key: None, idempotency_key };
    for idempotency_key in [None, Some(bytes("0"))] {
        let renewal = ordinary(LeaseAction::Renew { id: 7, with_keys: true }, idempotency_key);
        assert_eq!(serve(renewal, 0), Ok((3000, Some(3000), vec![bytes("a")])));
    }
    let without_keys = |id| ordinary(LeaseAction::Renew { id, with_keys: false }, None);
    assert_eq!(serve(without_keys(7), 1000), Ok((3000, Some(3000), vec![])));
    let show = ordinary(LeaseAction::Show { id: 7 }, None);
    assert_eq!(serve(show, 1500), Ok((3000, Some(2500), vec![bytes("a")])));
    assert_eq!(serve(without_keys(8), 1500), Err(Reason::NoLease { id: 8 }));
}

fn show_or_renew_lease(
    store: &SharedStore,
    now: raft_core::types::Time,
    should_renew: bool,
) -> Option<kv_api::keys::LeaseInfo> {
    store.leader_timers().show_or_renew_lease(&store.view(), 7, now, should_renew)
}

#[test]
fn beyond_256_mib_of_leases_nothing_gets_an_expiry() {
    let mut node = Node::default();
    // With its overhead, each lease takes 4 KiB.
    let key = Bytes::from(vec![b'k'; 4096 - 40]);
    for id in 1..=1 << 16 {
        node.apply(1, &LeaseCommand::Grant { id, ttl_ms: 5000, key: key.clone() }.encode());
    }
    node.put("a", AFTER_A_SECOND);
    assert_eq!(node.put("b", AFTER_A_SECOND), Reply::NoRoomForLeases);
    assert_eq!(node.put("c", Expiry::WithLease { id: 1 }), Reply::NoRoomForLeases);
    assert_eq!(node.grant(0, 5000), Reply::NoRoomForLeases);
    node.apply(1, &encode_as_command(&put("d", "v")));
    node.apply(1, &LeaseCommand::Revoke { id: 1, key: Bytes::new() }.encode());
    node.put("e", AFTER_A_SECOND);
    assert_eq!(node.joined_keys(), "ade");
}
