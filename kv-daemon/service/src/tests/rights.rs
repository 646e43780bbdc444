use kv_api::failure::{Denial, Unready};
use kv_api::json::rights::Modes;
use kv_api::transaction::{KeyOrRange, Operation};
use raft_core::state_machine::{RestoreStep, StateMachine};

use super::snapshot::{collect_pieces, position_at};
use super::*;
use crate::call::entrance::{Applicant, Entrance, EntryStep, Exemption, Waits};
use crate::call::readiness::Readiness;
use crate::request::Answer;
use crate::rights::*;
use crate::store::command::CommandEncoding;
use crate::store::command::CommandRules;
use crate::store::level::encode_raise;
use crate::store::rights::with_rights;
use crate::store::shared::SharedStore;
use crate::store::snapshot::SnapshotEncoder;

const SECRET: Secret = [0x5e; 32];

fn grant(role: &str, range: KeyRange, modes: Modes) -> Change {
    Change::Grant { role: role.into(), range, modes, replaces: false }
}

/// `pay` has a password and a token, writes `pay/`, and reads `shared/`.
fn first_changes() -> Vec<Change> {
    let pay = || "pay".to_owned();
    vec![
        Change::EnsureRoot,
        Change::AddRole(pay()),
        grant("pay", KeyRange::with_prefix(b"pay/"), Modes::WRITE),
        grant("pay", KeyRange::with_prefix(b"shared/"), Modes::READ),
        Change::AddUser(pay()),
        Change::GrantRole { user: pay(), role: pay() },
        Change::SetPassword { user: pay(), hash: Some("$2b$secret-hash".into()) },
        Change::AddToken {
            token: Token { user: pay(), digest: [7; 32], ends_at: Some(100) },
            unix_time: 0,
        },
        Change::Enable(SECRET),
    ]
}

fn rights() -> Rights {
    Rights::default().after(first_changes()).unwrap()
}

fn store() -> SharedStore {
    let mut store = SharedStore::new();
    store.apply(position_at(1), &encode_raise(RIGHTS_LEVEL));
    store.apply(position_at(2), &RightsCommand::Change(first_changes()).encode());
    store
}

fn pay() -> Principal {
    Principal::user("pay", Proof::Certificate, false)
}

fn refusal_of(store: &mut SharedStore, command: &Bytes) -> Option<Denial> {
    let Reply::Denied(denial) = store.apply(position_at(3), command) else { return None };
    assert_eq!(store.failure(), None);
    Some(denial)
}

#[test]
fn a_write_is_checked_at_its_place_in_the_log() {
    let (mut store, put) = (store(), Operation::Put { key: bytes("pay/a"), value: bytes("1") });
    let put = Command { then: vec![put], ..Command::default() }.encode();
    assert_eq!(refusal_of(&mut store, &put), Some(Denial::NoToken));
    assert_eq!(refusal_of(&mut store, &pay().guard(&[&put])), None);
    let revoke = RightsCommand::Change(vec![Change::DeleteRole("pay".into())]).encode();
    assert_eq!(refusal_of(&mut store, &revoke), Some(Denial::NoToken));
    assert!(matches!(refusal_of(&mut store, &pay().guard(&[&revoke])), Some(Denial::Forbidden(_))));
    assert_eq!(refusal_of(&mut store, &Principal::Trusted.guard(&[&revoke])), None);
    assert!(matches!(refusal_of(&mut store, &pay().guard(&[&put])), Some(Denial::Forbidden(_))));
    assert_eq!(store.revision(), 2);
}

#[test]
fn write_does_not_include_read() {
    let (rights, pay, key) = (rights(), pay(), bytes("pay/a"));
    let access = rights.access_of(&pay).unwrap().unwrap();
    let put = |if_match| Request::Put {
        key: key.clone(),
        value: key.clone(),
        condition: Condition { if_match, ..Condition::default() },
    };
    assert_eq!(access.check_request(&put(None)), Ok(()));
    let result = access.check_request(&put(Some(RevisionMatch::Any)));
    assert!(matches!(result, Err(Denial::Forbidden(_))), "{result:?}");
    let hidden = Command { otherwise: vec![Operation::Get(key)], ..Command::default() };
    let then = vec![Operation::Transaction(Box::new(hidden))];
    let result = access.check_command(&Command { then, ..Command::default() }, RIGHTS_LEVEL);
    assert!(matches!(result, Err(Denial::Forbidden(_))), "{result:?}");
}

#[test]
fn from_level_11_a_writer_may_ask_whether_its_key_has_a_lease() {
    use kv_api::transaction::{Compare, Predicate, RecordField, Relation};
    for (level, key, field, number, is_allowed) in [
        (11, "pay/a", RecordField::Lease, 0, true),
        (11, "shared/a", RecordField::Lease, 0, true),
        (10, "pay/a", RecordField::Lease, 0, false),
        (11, "pay/a", RecordField::Lease, 7, false),
        (11, "pay/a", RecordField::Version, 0, false),
        (11, "other", RecordField::Lease, 0, false),
    ] {
        let mut store = store();
        store.apply(position_at(3), &encode_raise(level));
        let predicate = Predicate::Number(field, Relation::Equal, number);
        let compares = vec![Compare { keys: KeyOrRange::One(bytes(key)), predicate }];
        let then = vec![Operation::Put { key: bytes("pay/a"), value: bytes("v") }];
        let command = Command { compares, then, otherwise: vec![] }.encode();
        let refusal = refusal_of(&mut store, &pay().guard(&[&command]));
        assert_eq!(refusal.is_none(), is_allowed, "{key} at level {level}: {refusal:?}");
    }
}

#[test]
fn the_last_root_stays_while_rights_are_on() {
    let (rights, root) = (rights(), || ROOT.to_owned());
    let demote = Change::RevokeRole { user: root(), role: root() };
    for change in [Change::DeleteUser(root()), demote.clone(), Change::DeleteRole(root())] {
        assert_eq!(rights.after([change]), Err(Denial::LastRoot));
    }
    let promote = Change::GrantRole { user: "pay".into(), role: root() };
    assert!(rights.after([promote, Change::DeleteUser(root())]).is_ok());
    let off = rights.after([Change::Disable, demote]).unwrap();
    for change in [Change::Enable(SECRET), Change::EnsureRoot] {
        assert_eq!(off.after([change]), Err(Denial::NoRoot { has_root_user: true }));
    }
}

fn token_of(user: &str, number: u8, ends_at: Option<u64>) -> Change {
    let token = Token { user: user.into(), digest: [number; 32], ends_at };
    Change::AddToken { token, unix_time: 0 }
}

fn revocation(number: u8) -> Change {
    Change::RevokeToken(TokenId::of(&[number; 32]))
}

fn root_with_token(number: u8) -> Principal {
    Principal::user(ROOT, Proof::Token { id: TokenId::of(&[number; 32]), ends_at: None }, false)
}

#[test]
fn the_administrators_keep_a_way_in() {
    let root = || ROOT.to_owned();
    let password =
        |hash: Option<&str>| Change::SetPassword { user: root(), hash: hash.map(Into::into) };
    let promotion = |user: &str| Change::GrantRole { user: user.into(), role: root() };
    let (lasting, until) = (|it| token_of(ROOT, it, None), |it, end| token_of(ROOT, it, Some(end)));
    let with_ada = || vec![lasting(1), Change::AddUser("ada".into()), promotion("ada")];
    let demotion = || Change::RevokeRole { user: root(), role: root() };
    let (by_token, by_certificate) =
        (&root_with_token(1), &Principal::user(ROOT, Proof::Certificate, false));
    for (setup, asker, changes, is_allowed) in [
        (vec![lasting(1)], by_token, vec![revocation(1)], false),
        (vec![lasting(1), lasting(2)], by_token, vec![revocation(1)], true),
        (vec![lasting(1), password(Some("a"))], by_token, vec![revocation(1)], true),
        (vec![lasting(1), promotion("pay")], by_token, vec![revocation(1)], true),
        (vec![lasting(1)], by_token, vec![revocation(1), lasting(2)], true),
        (vec![lasting(1)], by_token, vec![revocation(1), Change::Disable], true),
        (vec![lasting(1), until(2, 500)], by_token, vec![revocation(1)], false),
        (vec![until(1, 400), until(2, 500)], by_token, vec![revocation(1)], true),
        (vec![until(1, 400), until(2, 300)], by_token, vec![revocation(1)], false),
        (vec![until(1, 400), password(Some("a"))], by_token, vec![password(None)], false),
        (vec![until(1, 400), password(Some("a"))], by_token, vec![password(Some("b"))], true),
        (with_ada(), by_token, vec![Change::DeleteUser(root())], false),
        (with_ada(), by_token, vec![demotion()], false),
        (with_ada(), by_certificate, vec![demotion()], false),
        (vec![lasting(1)], by_certificate, vec![revocation(1)], true),
        (vec![lasting(1)], &Principal::Trusted, vec![revocation(1)], true),
    ] {
        let rights = rights().after(setup.clone()).unwrap();
        let result = rights.check_way_in(&rights.after(changes.clone()).unwrap(), asker);
        assert_eq!(result.is_ok(), is_allowed, "{changes:?} by {asker:?} after {setup:?}");
    }
}

#[test]
fn from_level_11_on_the_second_of_two_revocations_is_refused_in_the_log() {
    for (level, is_refused) in [(10, false), (11, true)] {
        let mut store = store();
        store.apply(position_at(3), &encode_raise(level));
        let mut apply = |who: Principal, changes| {
            refusal_of(&mut store, &who.guard(&[&RightsCommand::Change(changes).encode()]))
        };
        let tokens = vec![token_of(ROOT, 1, None), token_of(ROOT, 2, None)];
        assert_eq!(apply(Principal::Trusted, tokens), None);
        assert_eq!(apply(root_with_token(1), vec![revocation(1)]), None);
        assert_eq!(apply(root_with_token(2), vec![revocation(2)]).is_some(), is_refused);
    }
}

#[test]
fn a_name_that_comes_back_gets_none_of_its_old_rights() {
    let (rights, name) = (rights(), || "pay".to_owned());
    let login = rights.sign_login("pay", 0).unwrap();
    let again = rights.after([Change::DeleteUser(name()), Change::AddUser(name())]).unwrap();
    assert_eq!((again.find_token(&[7; 32], 0), again.find_login(&login, 0)), (None, None));
    let again = rights.after([Change::DeleteRole(name()), Change::AddRole(name())]).unwrap();
    assert_eq!(again.user("pay").unwrap().roles().count(), 0);
}

#[test]
fn tokens_and_logins_end() {
    let rights = rights();
    assert!(rights.find_token(&[7; 32], 99).is_some());
    let mut same_id = [7; 32];
    same_id[31] = 0;
    assert_eq!((rights.find_token(&[7; 32], 100), rights.find_token(&same_id, 0)), (None, None));
    let login = rights.sign_login("pay", 1000).unwrap();
    let (name, proof) = rights.find_login(&login, 1001).unwrap();
    assert_eq!(rights.find_login(&login, 1000 + 24 * 3600), None);
    assert_eq!(rights.find_login(&login.replace("87400", "97400"), 1001), None);
    let changed = rights
        .after([Change::SetPassword { user: "pay".into(), hash: Some("new".into()) }])
        .unwrap();
    assert_eq!(changed.find_login(&login, 1001), None);
    assert_eq!(changed.access_of(&Principal::user(name, proof, false)), Err(Denial::UnknownToken));
    let anew = rights.after([Change::Disable, Change::Enable([1; 32])]).unwrap();
    assert_eq!(anew.find_login(&login, 1001), None);
}

#[test]
fn a_node_with_a_file_is_not_opened_to_users_by_turning_rights_off() {
    let off = rights().after([Change::Disable]).unwrap();
    assert_eq!(off.access_of(&pay()), Ok(None));
    assert_eq!(
        off.access_of(&Principal::user("pay", Proof::Certificate, true)),
        Err(Denial::UnknownToken)
    );
}

#[test]
fn a_snapshot_has_the_rights_and_a_backup_lacks_their_secret() {
    let store = store();
    let login = with_rights(&store, |it| it.sign_login("pay", 0).unwrap());
    let backup: Box<SnapshotEncoder> = Box::new(SnapshotEncoder::for_backup(&store.view()));
    for (pieces, has_secret) in
        [(collect_pieces(store.snapshot()), true), (collect_pieces(backup), false)]
    {
        assert_eq!(pieces.concat().windows(32).any(|it| it == SECRET), has_secret);
        let (mut copy, pieces) = (SharedStore::new(), pieces.into_iter().map(RestoreStep::Piece));
        for step in [RestoreStep::Begin].into_iter().chain(pieces).chain([RestoreStep::End]) {
            copy.restore(step).unwrap();
        }
        assert_eq!(copy.view() == store.view(), has_secret);
        let rights = with_rights(&copy, Clone::clone);
        assert!(rights.is_enabled() && rights.find_token(&[7; 32], 0).is_some());
        assert_eq!(
            [rights.find_login(&login, 0).is_some(), rights.sign_login("pay", 0).is_some()],
            [has_secret; 2]
        );
    }
}

#[test]
fn no_description_has_a_secret() {
    let command = RightsCommand::Change(first_changes());
    let line = describe_write(&command.clone().into_request(), false).unwrap();
    for text in [line, format!("{command:?}"), format!("{:?}", store().view())] {
        assert!(!["secret-hash", "94, 94", "7, 7, 7"].iter().any(|it| text.contains(it)), "{text}");
    }
}

#[test]
fn the_audit_names_a_range_behind_any_number_of_other_writes() {
    let mut then = vec![Operation::Delete(KeyOrRange::One(bytes("k"))); 9];
    let request =
        |then: &[Operation]| Command { then: then.to_vec(), ..Command::default() }.into_request();
    assert_eq!(describe_write(&request(&then), false), None);
    then.push(Operation::Delete(KeyOrRange::Range(KeyRange::with_prefix(b"a/"))));
    assert_eq!(describe_write(&request(&then), false).unwrap(), "delete the prefix \"a/\"");
    let all = describe_write(&request(&then), true).unwrap();
    assert!(
        all.starts_with("delete the prefix \"a/\", delete the key \"k\"")
            && all.ends_with("and 2 more")
    );
    assert_eq!(
        describe_result(Ok(&Answer::Deleted { deleted: 3, revision: 9 })),
        "3 keys deleted, revision 9"
    );
}

#[test]
fn rights_have_limits() {
    let roles = |count| (0..count).map(|it: u32| Change::AddRole(it.to_string()));
    assert!(Rights::default().after(roles(10_000)).is_ok());
    let long_grants = (0..600)
        .map(|it: u32| grant("0", KeyRange::of_key(&it.to_be_bytes().repeat(1024)), Modes::READ));
    let grants =
        (0..1000).map(|it: u32| grant("0", KeyRange::of_key(&it.to_be_bytes()), Modes::READ));
    let users = (0..250).flat_map(|it: u32| {
        [
            Change::AddUser(it.to_string()),
            Change::GrantRole { user: it.to_string(), role: "0".into() },
        ]
    });
    for (changes, limit) in [
        (Vec::from_iter(roles(10_001)), "10000 roles"),
        (roles(1).chain(long_grants).collect(), "bytes of rights"),
        (roles(1).chain(grants).chain(users).collect(), "250000 grants"),
    ] {
        assert!(Rights::default().after(changes).unwrap_err().to_string().contains(limit));
    }
}

proptest! {
    #[test]
    fn a_range_is_allowed_if_grants_cover_each_of_its_keys(
        grants in prop::collection::vec((0..6u8, 0..7u8, any::<bool>()), 0..6),
        (start, end) in (0..6u8, 0..7u8),
    ) {
        // 0 stands for no bound. The ranges are those between the keys "1" to "6".
        let bound = |it: u8| Bytes::from_iter((it != 0).then_some(b'0' + it));
        let range = |start, end| KeyRange { start: bound(start), end: bound(end) };
        let is_valid = |it: &KeyRange| it.ends_after(&it.start);
        prop_assume!(is_valid(&range(start, end)));
        let grants = Vec::from_iter(grants.into_iter().map(|(a, b, reads)| (range(a, b), reads)).filter(|it| is_valid(&it.0)));
        let changes = grants.iter().map(|(range, reads)| grant("pay", range.clone(), Modes { read: *reads, write: true }));
        let (rights, pay) = (rights().after(changes).unwrap(), pay());
        let is_readable = |key: &u8| grants.iter().any(|(range, reads)| *reads && range.contains(&[*key]));
        let is_covered = (b'0'..=b'7').filter(|it| range(start, end).contains(&[*it])).all(|it| is_readable(&it));
        let access = rights.access_of(&pay).unwrap().unwrap();
        prop_assert_eq!(access.check_range(&range(start, end), Modes::READ).is_ok(), is_covered);
    }
}

#[test]
fn a_node_that_is_cut_off_lets_no_administrator_in_and_refuses_no_user_for_good() {
    let (store, cut_off) = (store(), Waits { has_caught_up: Some(false), ..Waits::default() });
    let step = |name, role| {
        let (readiness, exemption) = (Readiness::default(), Exemption::None);
        let route = Entrance { readiness, is_outside_map: false, role, exemption };
        let who = Applicant { common_name: Some(name), ..Applicant::default() };
        route.step(Some(&store), &who, cut_off)
    };
    assert_eq!(step("pay", Role::Read), EntryStep::Admit(pay()));
    for (name, role) in [("root", Role::Admin), ("pay", Role::Admin), ("newer", Role::Read)] {
        assert_eq!(step(name, role), EntryStep::Defer(Unready::RightsOfCluster), "{name}");
    }
}
