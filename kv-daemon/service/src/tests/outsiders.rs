//! A node that only its rights protect is closed to other machines and to other hosts while they are off.

use kv_api::failure::{Denial, Reason, Unready};
use kv_api::text::tokens::TOKEN_PREFIX;
use raft_core::state_machine::StateMachine;

use super::snapshot::position_at;
use crate::call::entrance::{
    Applicant, Entrance, EntryStep, Exemption, Outsider, ShownToken, Waits,
};
use crate::call::readiness::Readiness;
use crate::rights::{Access, Change, Principal, RIGHTS_LEVEL, ROOT, RightsCommand, Role, Token};
use crate::store::level::encode_raise;
use crate::store::rights::with_rights;
use crate::store::shared::SharedStore;

const DIGEST: [u8; 32] = [7; 32];

fn outsiders() -> [Outsider; 2] {
    [Outsider::OtherMachine, Outsider::OtherHost("news.example".into())]
}

/// `root` has a token.
fn store(is_on: bool) -> SharedStore {
    let token = Token { user: ROOT.into(), digest: DIGEST, ends_at: None };
    let mut changes = vec![Change::EnsureRoot, Change::AddToken { token, unix_time: 0 }];
    changes.extend(is_on.then_some(Change::Enable([1; 32])));
    let mut store = SharedStore::new();
    store.apply(position_at(1), &encode_raise(RIGHTS_LEVEL));
    store.apply(position_at(2), &RightsCommand::Change(changes).encode());
    store
}

fn route(role: Role, exemption: Exemption) -> Entrance {
    let readiness = Readiness::default();
    Entrance { readiness, is_outside_map: false, role, exemption }
}

fn client(outsider: Option<&Outsider>, has_token: bool) -> Applicant<'static> {
    let token = ShownToken { text: TOKEN_PREFIX.into(), digest: DIGEST, ..ShownToken::default() };
    let (token, outsider) = (has_token.then_some(token), outsider.cloned());
    Applicant { token, outsider, ..Applicant::default() }
}

fn caught_up(has_worked: bool) -> Waits {
    Waits { has_caught_up: Some(has_worked), ..Waits::default() }
}

#[test]
fn without_rights_another_machine_sees_only_the_status_and_another_host_nothing() {
    let (store, [machine, host]) = (store(false), outsiders());
    for (role, exemption, is_status) in [
        (Role::Read, Exemption::None, false),
        (Role::Write, Exemption::None, false),
        (Role::Admin, Exemption::None, false),
        (Role::Read, Exemption::ConcernsMap, false),
        (Role::Read, Exemption::ShowsLayout, true),
        (Role::Read, Exemption::TellsWhy, true),
    ] {
        for has_token in [false, true] {
            let step = |outsider| {
                route(role, exemption).step(
                    Some(&store),
                    &client(outsider, has_token),
                    caught_up(true),
                )
            };
            let for_machine = match is_status {
                true => EntryStep::Admit(Principal::Declared(Access::of_stranger().into())),
                false => EntryStep::TurnAway(machine.clone()),
            };
            assert_eq!(
                [None, Some(&machine), Some(&host)].map(step),
                [
                    EntryStep::Admit(Principal::Anonymous),
                    for_machine,
                    EntryStep::TurnAway(host.clone())
                ],
                "{role:?}, {exemption:?}, with a token: {has_token}"
            );
        }
    }
}

#[test]
fn an_outsider_gets_in_as_a_user_and_only_until_rights_are_turned_off() {
    let (on, off, route) = (store(true), store(false), route(Role::Write, Exemption::None));
    let [machine, host] = outsiders();
    for outsider in [None, Some(&machine), Some(&host)] {
        let refusal = EntryStep::Refuse(Principal::Anonymous, Denial::NoToken);
        assert_eq!(route.step(Some(&on), &client(outsider, false), caught_up(true)), refusal);
        let step = route.step(Some(&on), &client(outsider, true), Waits::default());
        let EntryStep::Admit(user) = step else { panic!("{outsider:?}: {step:?}") };
        // Watches, uploads and the owner of a forwarded request all ask this.
        let goes_on = with_rights(&off, |it| it.access_of(&user).is_ok());
        assert_eq!(goes_on, outsider.is_none(), "{outsider:?}");
    }
}

#[test]
fn a_node_in_doubt_lets_no_outsider_in_and_refuses_no_token_for_good() {
    let (store, wait) = (store(false), || EntryStep::Defer(Unready::RightsOfCluster));
    for outsider in outsiders() {
        let turn_away = || EntryStep::TurnAway(outsider.clone());
        for (may_lack_rights, has_token, waits, expected) in [
            (false, true, Waits::default(), EntryStep::CatchUp { waits_for_leader: true }),
            (false, true, caught_up(false), wait()),
            (false, false, caught_up(false), turn_away()),
            (true, true, caught_up(false), wait()),
            (true, false, caught_up(false), wait()),
        ] {
            let mut route = route(Role::Read, Exemption::None);
            route.readiness.may_lack_rights = may_lack_rights;
            for store in [Some(&store), None] {
                let step = route.step(store, &client(Some(&outsider), has_token), waits);
                assert_eq!(step, expected, "{outsider:?}, {may_lack_rights}, {has_token}");
            }
        }
    }
}

#[test]
fn a_node_without_its_store_knows_neither_its_rights_nor_all_its_names_yet() {
    let mut route = route(Role::Read, Exemption::None);
    route.readiness.lacks_store = Some(Box::new(Reason::Forming));
    for outsider in outsiders() {
        assert_eq!(
            route.step(None, &client(Some(&outsider), false), Waits::default()),
            EntryStep::Defer(Unready::Store(Box::new(Reason::Forming)))
        );
    }
    route.exemption = Exemption::TellsWhy;
    let status = route.step(None, &client(Some(&Outsider::OtherMachine), false), caught_up(false));
    assert!(matches!(status, EntryStep::Admit(_)), "{status:?}");
}
