//! Clients of each kind come to a node with a given store, whatever its flags, its doubts and the route. Nobody gets
//! in without a right or past a doubt, no user is refused by rights that may be outdated, and the probes agree.

use kv_api::failure::{Denial, Unready};
use kv_api::text::tokens::{LOGIN_PREFIX, TOKEN_PREFIX};
use kv_service::admin::token_gate::TokenGate;
use kv_service::call::entrance::{Applicant, Entrance, EntryStep, Exemption, ShownToken, Waits};
use kv_service::call::readiness::{Purpose, Readiness};
use kv_service::rights::{Access, Principal, Proof, Role, TokenId};
use kv_service::store::rights::{awaits_rights, with_rights};
use kv_service::store::shared::SharedStore;

use self::Shown::*;

const CASE_COUNT: u64 = 10 * 3 * 3 * 32;
/// It has no factor in common with the number of cases.
const STRIDE: u64 = 37;

#[derive(Clone, Copy, Debug, PartialEq)]
enum Shown {
    Nothing,
    Junk,
    Token,
    TokenWithOtherName,
    ForgedLogin,
    Certificate,
    ForwardedUser,
    ForwardedNobody,
    ReaderOfFile,
    Node,
}

#[derive(Clone, Debug)]
struct Case {
    entrance: Entrance,
    shown: Shown,
    /// As in `life_of_user`.
    user_number: u8,
    reaches_leader: bool,
}

/// Tries a sample of the cases, which depends on the store.
pub(super) fn check_entrances(store: &SharedStore, user_number: u8) -> Result<(), String> {
    let first = (store.revision() + with_rights(store, |it| it.version())) % STRIDE;
    let mut numbers = (first..CASE_COUNT).step_by(STRIDE as usize);
    numbers.try_for_each(|it| Case::new(it, user_number).check(Some(store)))
}

/// What a restarted node says to a client, after a barrier that has passed or failed.
pub(super) fn enter_after_restart(
    store: &SharedStore,
    user_number: Option<u8>,
    has_passed: bool,
) -> EntryStep {
    let shown = user_number.map_or(Nothing, |_| Token);
    let mut case =
        Case { shown, reaches_leader: has_passed, ..Case::new(0, user_number.unwrap_or(0)) };
    case.entrance.readiness.may_lack_rights = true;
    case.enter(Some(store)).0
}

impl Case {
    /// Case 0 is an ordinary read at an open node.
    fn new(mut number: u64, user_number: u8) -> Case {
        let mut digit = |base: u64| {
            let digit = number % base;
            number /= base;
            digit as usize
        };
        let shown = [
            Nothing,
            Junk,
            Token,
            TokenWithOtherName,
            ForgedLogin,
            Certificate,
            ForwardedUser,
            ForwardedNobody,
            ReaderOfFile,
            Node,
        ][digit(10)];
        let entrance = Entrance {
            readiness: Readiness {
                token_gate: [TokenGate::Open, TokenGate::Asking, TokenGate::Closed][digit(3)],
                may_lack_rights: digit(2) == 1,
                has_token_file: digit(2) == 1,
                has_certificates: true,
                ..Readiness::default()
            },
            is_outside_map: digit(2) == 1,
            role: [Role::Read, Role::Admin][digit(2)],
            exemption: [Exemption::None, Exemption::ShowsLayout, Exemption::TellsWhy][digit(3)],
        };
        Case { entrance, shown, user_number, reaches_leader: digit(2) == 1 }
    }

    /// Returns the last step, and those before it.
    fn enter(&self, store: Option<&SharedStore>) -> (EntryStep, Vec<EntryStep>) {
        let name = format!("user-{}", self.user_number);
        let token = |text: &str, name: &str| {
            let digest = [self.user_number; 32];
            Some(ShownToken { text: text.into(), digest, name: Some(name.into()), unix_time: 0 })
        };
        let mut who = Applicant::default();
        match self.shown {
            Nothing => {}
            Junk => who.token = Some(ShownToken { digest: [255; 32], ..ShownToken::default() }),
            Token => who.token = token(TOKEN_PREFIX, &name),
            TokenWithOtherName => who.token = token(TOKEN_PREFIX, "root"),
            ForgedLogin => who.token = token(LOGIN_PREFIX, &name),
            Certificate => who.common_name = Some(&name),
            ForwardedUser | ForwardedNobody | ReaderOfFile | Node => {
                who.known_as = self.principal(true)
            }
        }
        let (mut entrance, mut waits, mut steps) =
            (self.entrance.clone(), Waits::default(), Vec::new());
        loop {
            let step = entrance.step(store, &who, waits);
            assert!(!steps.contains(&step), "a client waits twice for the same");
            match step {
                EntryStep::AwaitRights => waits.has_awaited_rights = true,
                EntryStep::CatchUp { .. } | EntryStep::AskLeader => {
                    waits.has_caught_up = Some(self.reaches_leader);
                    entrance.readiness.may_lack_rights &= !self.reaches_leader;
                }
                _ => return (step, steps),
            }
            steps.push(step);
        }
    }

    /// As whom the client can get in.
    fn principal(&self, is_on: bool) -> Option<Principal> {
        let Readiness { has_token_file, token_gate, .. } = self.entrance.readiness;
        let is_closed = has_token_file || token_gate != TokenGate::Open;
        let user = |proof| Principal::user(&format!("user-{}", self.user_number), proof, is_closed);
        let token = Proof::Token { id: TokenId::of(&[self.user_number; 32]), ends_at: None };
        Some(match self.shown {
            Node => Principal::Trusted,
            ReaderOfFile => Principal::Declared(
                Access::of_line("file".into(), Role::Read, [0; 32], vec![]).into(),
            ),
            ForwardedNobody => Principal::Anonymous,
            ForwardedUser => user(token),
            Token if is_on => user(token),
            Certificate => user(Proof::Certificate),
            _ if is_on || has_token_file => return None,
            _ => Principal::Anonymous,
        })
    }

    /// What a refused client is told if the node cannot know its name.
    fn refusal_of_stranger(&self, is_on: bool) -> Option<Denial> {
        match self.shown {
            Nothing | ForwardedNobody => Some(Denial::NoToken),
            Certificate if !is_on && self.entrance.readiness.has_token_file => {
                Some(Denial::NoToken)
            }
            Junk | TokenWithOtherName | ForgedLogin => Some(Denial::UnknownToken),
            Token if !is_on => Some(Denial::UnknownToken),
            _ => None,
        }
    }

    fn check(&self, store: Option<&SharedStore>) -> Result<(), String> {
        let Entrance { ref readiness, is_outside_map, role, exemption } = self.entrance;
        let rights = store.map(|it| with_rights(it, Clone::clone)).unwrap_or_default();
        let (is_on, is_awaited) =
            (rights.is_enabled(), store.is_some_and(|it| awaits_rights(it, true)));
        let entitled = self.principal(is_on).filter(|who| {
            rights.access_of(who).is_ok_and(|it| it.is_none_or(|it| role <= it.role))
        });
        let (is_ordinary, tells_why) =
            (exemption == Exemption::None, exemption == Exemption::TellsWhy);
        let is_independent = matches!(self.shown, ReaderOfFile | Node);
        let has_token = matches!(self.shown, Token | TokenWithOtherName | ForgedLogin);
        let is_unsure = readiness.may_lack_rights && !self.reaches_leader;
        let is_delicate = role == Role::Admin || is_outside_map;
        let is_gated = readiness.token_gate != TokenGate::Open
            && !matches!(self.shown, ForwardedUser | ForwardedNobody);

        let is_closed = is_ordinary && is_awaited
            || is_unsure && !readiness.has_token_file && (is_ordinary || !is_on)
            || is_gated && !is_on;
        let needs_leader = if is_on { is_delicate || is_unsure && is_ordinary } else { has_token };
        let may_be_user =
            has_token || matches!(self.shown, Certificate | ForwardedUser) && (is_on || is_unsure);
        let may_be_outdated = !self.reaches_leader
            || tells_why && is_outside_map
            || is_awaited && (is_on || !is_gated);
        let must_wait = match entitled {
            _ if is_independent => false,
            _ if is_closed && !tells_why => true,
            Some(_) => needs_leader && !self.reaches_leader && !tells_why,
            None => may_be_user && may_be_outdated,
        };

        let (last, steps) = self.enter(store);
        let is_right = match &last {
            EntryStep::Admit(who) => !must_wait && entitled.as_ref() == Some(who),
            EntryStep::Refuse(who, why) => {
                !must_wait
                    && entitled.is_none()
                    && self
                        .refusal_of_stranger(is_on)
                        .is_none_or(|it| it == *why && who.name().is_none())
            }
            _ => must_wait,
        };
        let has_asked = steps.contains(&match tells_why {
            true => EntryStep::AskLeader,
            false => EntryStep::CatchUp { waits_for_leader: has_token },
        });
        let has_reason_to_ask = entitled.is_none() || is_delicate || needs_leader;
        let is_ready = readiness.check(store, Purpose::All).is_ok();
        let has_doubt = readiness.may_lack_rights
            || is_awaited
            || !is_on && readiness.token_gate != TokenGate::Open;
        let rules = [
            (is_right, "the answer is wrong"),
            (is_ready != has_doubt, "the probes disagree"),
            (has_asked || is_independent || !has_reason_to_ask, "the node does not catch up"),
            (!has_asked || has_reason_to_ask || has_doubt, "the node catches up without need"),
            (
                steps.contains(&EntryStep::AwaitRights)
                    == (is_ordinary && last == EntryStep::Defer(Unready::RightsOfStore)),
                "the wrong clients wait for other clusters",
            ),
        ];
        match rules.iter().find(|(holds, _)| !holds) {
            Some((_, why)) => {
                Err(format!("{why}: {last:?} after {steps:?}, with {rights:?}, in {self:?}"))
            }
            None => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use carp::{ClusterName, ShardMap};
    use kv_api::json::upgrade::LEVEL_FLOOR;
    use kv_api::key_range::KeyRange;
    use kv_service::rights::{Change, ROOT, RightsCommand};
    use kv_service::store::level::encode_raise;
    use kv_service::store::ownership::SetMap;
    use raft_core::state_machine::StateMachine;
    use raft_core::types::LogPosition;

    use super::*;
    use crate::kv::drills::rights::life_of_user;

    fn check(store: Option<&SharedStore>) -> Result<(), String> {
        (0..CASE_COUNT).try_for_each(|it| Case::new(it, 0).check(store))
    }

    #[test]
    fn every_entrance_is_right_during_the_life_of_a_user() -> Result<(), String> {
        check(None)?;
        let mut store = SharedStore::new();
        store.apply(LogPosition::ORIGIN, &encode_raise(LEVEL_FLOOR));
        let (grant, _, [deletion, ..]) = life_of_user(0, KeyRange::default());
        for changes in [
            grant,
            vec![Change::EnsureRoot, Change::Enable([1; 32])],
            vec![Change::GrantRole { user: "user-0".into(), role: ROOT.into() }],
            vec![deletion],
        ] {
            let before = with_rights(&store, |it| it.version());
            let command = Principal::Trusted.guard(&[&RightsCommand::Change(changes).encode()]);
            store.apply(LogPosition::ORIGIN, &command);
            assert_ne!(with_rights(&store, |it| it.version()), before);
            check(Some(&store))?;
        }
        Ok(())
    }

    #[test]
    fn every_entrance_is_right_while_a_cluster_awaits_its_rights() -> Result<(), String> {
        let file = br#"{"carp":2,"name":"kv","slot_bits":4,"members":[{"id":"a","urls":["http://a:1"]},{"id":"b","urls":["http://b:1"]}]}"#;
        let map_json = ShardMap::create_from_json(file).unwrap().to_json().into();
        let map = SetMap { cluster: ClusterName::new("b").unwrap(), map_json };
        let (grant, ..) = life_of_user(0, KeyRange::default());
        for more in [vec![], vec![Change::EnsureRoot, Change::Enable([1; 32])]] {
            let (mut store, change) =
                (SharedStore::new(), RightsCommand::Change([grant.clone(), more].concat()));
            for command in [encode_raise(LEVEL_FLOOR), change.encode(), map.encode()] {
                store.apply(LogPosition::ORIGIN, &command);
            }
            assert!(awaits_rights(&store, true));
            check(Some(&store))?;
        }
        Ok(())
    }
}
