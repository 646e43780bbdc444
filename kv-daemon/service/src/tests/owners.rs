//! The fixed limits of the store, which one user has reached.

use kv_api::keys::Expiry;
use kv_api::transaction::Operation;
use raft_core::state_machine::StateMachine;

use super::files::{LAYOUT, apply_request, store_with};
use super::snapshot::{collect_pieces, position_at, restore};
use super::*;
use crate::quota::Meter;
use crate::quota::report::{command_to_delete, holder_of_quota};
use crate::request::{LeaseAction, Request};
use crate::rights::{Access, Principal, Role};
use crate::store::LeaseCommand;
use crate::store::answers::{ValuesInAnswer, encode_forget_answers, encode_with_idempotency_key};
use crate::store::command::CommandEncoding;
use crate::store::level::encode_raise;
use crate::store::owners::{owner_name, user_of};
use crate::store::shared::SharedStore;

fn team(name: &str) -> Principal {
    Principal::Declared(
        Access::of_line(name.into(), Role::Write, [0; 32], vec![bytes(name)]).into(),
    )
}

fn store_at(level: u32) -> SharedStore {
    let mut store = SharedStore::new();
    store.apply(position_at(1), &encode_raise(level));
    store
}

/// Returns whether the answer is saved.
fn save(store: &mut SharedStore, name: &str, index: usize) -> bool {
    let get = Command { then: vec![Operation::Get(bytes(name))], ..Command::default() }.encode();
    let command =
        encode_with_idempotency_key(&index.to_string().into(), &get, ValuesInAnswer::Keep);
    store.apply(position_at(index), &team(name).guard(&[&command])) != Reply::TooManyIdempotencyKeys
}

#[test]
fn answers_that_were_admitted_together_leave_the_reserve_from_level_9_on() {
    for level in [8, 9] {
        let mut store = store_at(level);
        store.apply(position_at(2), &encode_as_command(&put("pay", &"v".repeat(1 << 20))));
        assert_eq!((3..300).filter(|index| save(&mut store, "pay", *index)).count(), 64);
        assert_eq!(save(&mut store, "web", 300), level == 9);
    }
}

#[test]
fn the_owners_of_answers_are_in_snapshots_until_the_answers_are_forgotten() {
    let (mut store, mut copy) = (store_at(9), SharedStore::new());
    assert!(save(&mut store, "pay", 2) && save(&mut store, "web", 3));
    store.apply(position_at(4), &encode_forget_answers(position_at(3).index));
    restore(&mut copy, &collect_pieces(store.snapshot())).unwrap();
    let answers = copy.view().saved_answers;
    assert_eq!(answers, store.view().saved_answers);
    assert_eq!(Vec::from_iter(answers.owners.holdings().map(|it| &*it.owner)), ["file:web"]);
}

#[test]
fn leases_with_long_routing_keys_leave_the_reserve() {
    let (mut store, pay, web) = (store_at(9), team("pay"), team("web"));
    let grant =
        LeaseCommand::Grant { id: 0, ttl_ms: 5000, key: vec![b'k'; 1 << 20].into() }.encode();
    let mut try_grant = |who: &Principal| {
        store.with_store(|it| it.leases.have_room_for(it.owner_for(who)))
            && matches!(store.apply(position_at(2), &who.guard(&[&grant])), Reply::Granted { .. })
    };
    assert_eq!([&pay, &web].map(|who| (0..300).filter(|_| try_grant(who)).count()), [256, 8]);
    let reached = crate::quota::report::reached_limits(&store.view(), u64::MAX, &[]);
    assert!(reached[0].1.as_ref().unwrap().ends_with("kv lease revoke --user file:pay"));
}

/// Regression: every token of the file could keep the lock of another alive.
#[test]
fn a_token_of_the_file_holds_only_its_own_leases_from_level_11_on() {
    for level in [10, 11] {
        let (mut store, pay, web) = (store_at(level), team("pay"), team("web"));
        let grant = LeaseCommand::Grant { id: 7, ttl_ms: 5000, key: Bytes::new() }.encode();
        store.apply(position_at(2), &pay.guard(&[&grant]));
        let attach = |key: &str| {
            let (key, expiry) = (bytes(key), Expiry::WithLease { id: 7 });
            let put = Operation::Put { key: key.clone(), value: key.clone() };
            Command { then: vec![put, Operation::Expire { key, expiry }], ..Command::default() }
                .encode()
        };
        store.apply(position_at(3), &attach("other"));
        let action = LeaseAction::Renew { id: 7, with_keys: false };
        let renewal = Request::Lease { action, key: None, idempotency_key: None };
        let renews = |who| store.view().check_request(who, &renewal).is_ok();
        assert_eq!([&pay, &web].map(renews), [true, level == 10]);

        store.apply(position_at(4), &pay.guard(&[&attach("pay")]));
        store.apply(position_at(5), &web.guard(&[&attach("web")]));
        assert_eq!(store.view().key_count(), if level == 10 { 3 } else { 2 });
    }
}

#[test]
fn a_value_counts_for_its_user_only_in_the_quota_that_it_takes() {
    let (mut store, teams) = (store_with(Some(LAYOUT)), [team("pay"), team("web")]);
    store.apply(position_at(2), &encode_raise(9));
    apply_request(&mut store, &put("pay", &"v".repeat(64)));
    let memory = Meter::new(1).with_disk_quota(1);
    let holder =
        |meter, store: &SharedStore| holder_of_quota(meter, &store.view(), &teams).unwrap();
    assert!(holder(&memory, &store).contains("pay holds most (100 %)"));
    apply_request(&mut store, &put(&"web".repeat(1000), ""));
    assert!(holder(memory.disk().unwrap(), &store).contains("pay holds most (100 %)"));
}

#[test]
fn a_user_is_never_charged_as_a_token_of_the_file() {
    assert_eq!(user_of(&owner_name("x", true)), None);
    for name in ["file:x", "user:file:x"] {
        let owner = owner_name(name, false);
        assert_eq!((&*owner, user_of(&owner)), (&*format!("user:{name}"), Some(name)));
    }
}

#[test]
fn the_suggested_command_can_be_pasted_for_any_name() {
    assert_eq!(command_to_delete("-o'b $x").unwrap(), r"kv user delete -- '-o'\''b $x'");
    assert_eq!(command_to_delete("root"), None);
}
