//! A change costs what it changes, and has the result that a computation from all rights has.

mod cost;
mod model;

use std::collections::BTreeSet;
use std::sync::Arc;

use bytes::Bytes;
use kv_api::failure::Denial;
use kv_api::json::rights::Modes;
use kv_api::key_range::KeyRange;
use kv_api::transaction::{Command, Operation};
use proptest::collection::vec;
use proptest::prelude::*;
use proptest::sample::select;
use raft_core::state_machine::StateMachine;
use serde::Serialize;

use self::model::Model;
use super::case_count;
use super::ownership::{map_of, set_map_command};
use super::snapshot::{collect_pieces, position_at, restore};
use crate::rights::*;
use crate::store::answers::{ValuesInAnswer, encode_with_idempotency_key};
use crate::store::command::{CommandEncoding, Reply};
use crate::store::level::{LEVEL_MAX, encode_raise};
use crate::store::owners::user_of;
use crate::store::shared::SharedStore;
use crate::store::{LeaseCommand, codec};

/// Those of users and of roles. The last is spelled like a token of the file.
const NAMES: [&str; 4] = [ROOT, "a", "b", "file:c"];
const PREFIXES: [&str; 6] = ["a", "a/", "a/b", "a0", "b/", "c"];

fn encoded(value: &impl Serialize) -> Vec<u8> {
    let mut out = Vec::new();
    codec::encode(value, &mut out);
    out
}

fn grant(role: &str, prefix: &str) -> Change {
    let range = KeyRange::with_prefix(prefix.as_bytes());
    Change::Grant { role: role.into(), range, modes: Modes::BOTH, replaces: false }
}

fn give(user: &str, role: &str) -> Change {
    Change::GrantRole { user: user.into(), role: role.into() }
}

fn token(user: &str, number: u64, ends_at: Option<u64>, unix_time: u64) -> Change {
    let mut digest = Secret::default();
    digest[..8].copy_from_slice(&number.to_be_bytes());
    Change::AddToken { token: Token { user: user.into(), digest, ends_at }, unix_time }
}

/// A user with a role of its own.
fn team(name: &str) -> [Change; 4] {
    let keys = grant(name, &format!("{name}/"));
    [Change::AddUser(name.into()), Change::AddRole(name.into()), keys, give(name, name)]
}

fn first_changes() -> Vec<Change> {
    let teams = NAMES[1..].iter().flat_map(|it| team(it));
    teams.chain([Change::EnsureRoot, Change::Enable([1; 32])]).collect()
}

fn as_user(name: &str) -> Principal {
    Principal::user(name, Proof::Certificate, false)
}

fn apply(store: &mut SharedStore, who: &Principal, command: &[u8]) -> Reply {
    store.apply(position_at(2), &who.guard(&[command]))
}

fn store_after(changes: Vec<Change>) -> SharedStore {
    let mut store = SharedStore::new();
    store.apply(position_at(1), &encode_raise(LEVEL_MAX));
    let reply = apply(&mut store, &Principal::Trusted, &RightsCommand::Change(changes).encode());
    assert!(matches!(reply, Reply::Rights { .. }), "{reply:?}");
    store
}

/// A client takes a lease, and writes a key with an answer that is saved.
fn work(store: &mut SharedStore, who: &Principal, key: &str) {
    apply(store, who, &LeaseCommand::Grant { id: 0, ttl_ms: 5000, key: Bytes::new() }.encode());
    let key = Bytes::from(key.to_owned());
    let then = vec![Operation::Put { key: key.clone(), value: key.clone() }];
    let put = Command { then, ..Command::default() }.encode();
    apply(store, who, &encode_with_idempotency_key(&key, &put, ValuesInAnswer::Keep));
}

fn any_change() -> impl Strategy<Value = Change> {
    let name = || select(&NAMES[..]).prop_map(str::to_owned);
    let modes = select(&[Modes::READ, Modes::WRITE, Modes::BOTH][..]);
    let numbers = (0..6_u64, prop::option::of(select(&[1, 2, 300, u64::MAX][..])), 0..3_u64);
    let parts = (0..24, name(), name(), select(&PREFIXES[..]), modes, numbers);
    parts.prop_map(|(kind, user, role, prefix, modes, (number, end, time))| {
        let range = KeyRange::with_prefix(prefix.as_bytes());
        match kind {
            0 => Change::Enable([number as u8; 32]),
            1 => Change::Disable,
            2 => Change::EnsureRoot,
            3 | 4 => Change::AddUser(user),
            5 => Change::DeleteUser(user),
            6 => Change::SetPassword { user, hash: end.map(|it| "#".repeat(it as usize % 400)) },
            7..=9 => Change::GrantRole { user, role },
            10 => Change::RevokeRole { user, role },
            11..=13 => token(&user, number, end, time),
            14 => Change::RevokeToken(TokenId(number)),
            15 => Change::AddRole(role),
            16 => Change::EnsureRole(role),
            17 => Change::DeleteRole(role),
            18 | 19 => Change::Grant { role, range, modes, replaces: time == 0 },
            20 => Change::Revoke { role, range, modes },
            21 | 22 => Change::SetQuota { prefix: range.start, limit: end.unwrap_or(1000) },
            _ => Change::RemoveQuota(range.start),
        }
    })
}

fn any_requests() -> impl Strategy<Value = Vec<Vec<Change>>> {
    vec(prop_oneof![2 => vec(any_change(), 1), 1 => vec(any_change(), 2..5)], 1..30)
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(case_count(400)))]

    /// From 251 on, a length takes three bytes. With padding, the lengths of all maps are near that.
    #[test]
    fn each_change_has_the_result_and_the_bytes_of_the_whole_computation(
        padding in prop_oneof![9 => Just(0), 1 => 246..=250_u64],
        requests in any_requests(),
    ) {
        let mut first = first_changes();
        for (number, name) in (0..padding).map(|it| (it, format!("pad{it}"))) {
            first.extend([Change::AddUser(name.clone()), Change::AddRole(name.clone())]);
            first.extend([give("a", &name), grant("b", &name), token(&name, 100 + number, None, 0)]);
        }
        let (mut rights, mut model) = (Rights::default(), Model::default());
        for changes in [first].into_iter().chain(requests) {
            let (result, expected) = (rights.after(changes.clone()), model.after(&changes));
            prop_assert_eq!(result.as_ref().err(), expected.as_ref().err());
            let (Ok(next), Ok(expected)) = (result, expected) else { continue };
            (rights, model) = (next, expected);
            (rights.version, model.version) = (rights.version + 50, model.version + 50);
            prop_assert_eq!(encoded(&rights), encoded(&model));
            prop_assert_eq!(rights.grant_count(), model.grant_count());
            prop_assert_eq!(rights.locked_out_at(&Principal::Anonymous), model.locked_out_at());

            // This copy has cached nothing.
            let decoded: Rights = codec::decode(&encoded(&model)).unwrap();
            for name in NAMES {
                let tokens = model.tokens.iter().filter(|it| it.1.user == name);
                prop_assert!(rights.tokens_of(name).eq(tokens.map(|(id, it)| (*id, it))));
                let who = as_user(name);
                prop_assert_eq!(rights.access_of(&who), decoded.access_of(&who));
            }
            if rights.version.is_multiple_of(400) {
                rights = decoded;
            }
        }
    }

    #[test]
    fn holders_answers_and_quotas_follow_the_rights_as_if_all_were_checked(
        requests in any_requests(),
        are_adopted: bool,
    ) {
        let mut store = store_after(first_changes());
        let line = Access::of_line("c".into(), Role::Write, [0; 32], Vec::new());
        let line = Principal::Declared(line.into());
        for (step, changes) in requests.into_iter().enumerate() {
            NAMES.iter().for_each(|it| work(&mut store, &as_user(it), &format!("{it}/{step}")));
            work(&mut store, &line, &format!("c{step}"));
            let before = store.view();
            let Ok(mut next) = before.rights().after(changes.clone()) else { continue };
            next.version += 1;
            let next: Arc<Rights> = codec::decode(&encoded(&next)).unwrap();
            let command = match are_adopted {
                true => RightsCommand::Adopt { rights: Some(next.clone()), ends_wait: false },
                false => RightsCommand::Change(changes),
            };
            apply(&mut store, &Principal::Trusted, &command.encode());
            let after = store.view();
            prop_assert_eq!(after.rights(), &next);

            let stamps = BTreeSet::from_iter(next.stamps_of_users());
            let holders = before.leases.holders.iter().filter(|it| stamps.contains(it.1));
            prop_assert!(after.leases.holders.iter().eq(holders));

            let is_gone = |it: &str| before.rights().user(it).is_ok() && next.user(it).is_err();
            let holdings = before.saved_answers.owners.holdings();
            let holdings = holdings.filter(|it| !user_of(&it.owner).is_some_and(is_gone));
            prop_assert!(after.saved_answers.owners.holdings().eq(holdings));

            let (mut copy, pieces) = (SharedStore::new(), collect_pieces(store.snapshot()));
            restore(&mut copy, &pieces).unwrap();
            let copy = copy.view();
            prop_assert_eq!(&after.prefix_usage, &copy.prefix_usage);
            prop_assert_eq!(&after.saved_answers, &copy.saved_answers);
        }
    }
}

#[test]
fn a_cluster_that_has_given_up_its_users_forgets_their_leases_with_the_next_rights() {
    let mut store = store_after(first_changes());
    work(&mut store, &as_user("a"), "forbidden");
    let mut rights = Rights::default().after(team("d")).unwrap();
    rights.version = 9;
    for (command, holder_count) in [
        (RightsCommand::Change(vec![Change::Disable]).encode(), 1),
        (set_map_command("b", &map_of(&["a", "b"])), 1),
        (RightsCommand::Adopt { rights: Some(rights.into()), ends_wait: true }.encode(), 0),
    ] {
        apply(&mut store, &Principal::Trusted, &command);
        assert_eq!(store.view().leases.holders.len(), holder_count);
    }
    assert!(store.view().rights().user("d").is_ok());
}

#[test]
fn the_last_byte_and_the_last_grant_are_taken_and_one_more_is_refused() {
    let refusal = |it: Result<Rights, Denial>| it.unwrap_err().to_string();
    let rights = Rights::default().after(first_changes()).unwrap();
    let model = Model::default().after(&first_changes()).unwrap();
    let password =
        |length| Change::SetPassword { user: "a".into(), hash: Some("#".repeat(length)) };
    // The size includes that of the size before the change.
    let size = model.after(&[password(100_000)]).unwrap().bytes as usize;
    let length_max = 100_000 + (4 << 20) - size;
    assert_eq!(rights.after([password(length_max)]).unwrap().bytes, 4 << 20);
    assert!(refusal(rights.after([password(length_max + 1)])).contains("bytes of rights"));

    // 500 grants, in a role and in its 499 users.
    let names = || (0..500).map(|it| it.to_string());
    let users = names().skip(1).flat_map(|it| [Change::AddUser(it.clone()), give(&it, "all")]);
    let role =
        [Change::AddRole("all".into())].into_iter().chain(names().map(|it| grant("all", &it)));
    let full = Rights::default().after(role.chain(users)).unwrap();
    let one_more = [Change::AddRole("more".into()), grant("more", "a")];
    assert!(refusal(full.after(one_more)).contains("250000 grants"));
}
