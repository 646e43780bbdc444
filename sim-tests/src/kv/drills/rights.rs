//! An administrator turns rights on, gives users their rights and takes them away, while faults strike and the
//! users go on asking any member. Nothing succeeds by a right that was taken before it began, and no write
//! takes effect behind the change in the log. A right that was given is refused by no member. No view, backup or
//! watch shows a key that was written after the change, at any member.

use bytes::Bytes;
use kv_api::failure::{Denial, Failure, Reason};
use kv_api::json::rights::Modes;
use kv_api::json::upgrade::LEVEL_FLOOR;
use kv_api::key_range::KeyRange;
use kv_api::keys::{Expiry, ReadLevel};
use kv_api::transaction::{Command, KeyOrRange, Operation};
use kv_service::call::entrance::EntryStep;
use kv_service::call::view::{Viewer, barrier};
use kv_service::request::{Answer, Condition, LeaseAction, Request};
use kv_service::rights::{Access, Change, Principal, Proof, RightsCommand, Role, Token, TokenId};
use kv_service::store::command::CommandRules;
use kv_service::store::level::encode_raise;
use kv_service::store::shared::SharedStore;
use raft_core::state_machine::StateMachine;
use raft_core::types::LogPosition;

use super::entrances::{check_entrances, enter_after_restart};
use super::views::{is_open_in_doubt, visible_keys};
use crate::kv::Kv;
use crate::observers::marks::CoverageMark;
use crate::world::{ProcessId, Response, Testbed};

const USER_COUNT: u8 = 2;
const REQUESTS_MAX: usize = 4;
const LEASE_TTL_MS: u64 = 3_600_000;

/// Where a user's right stands, as far as changes have been acknowledged.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Phase {
    Granted,
    Revoking,
    Revoked,
}

struct Story<'a, 'b> {
    bed: &'a mut Testbed<'b, Kv>,
    /// Any store that can put a user into a request.
    courier: SharedStore,
    change_count: u32,
    user: Principal,
    /// `None` for a client without a token.
    user_number: Option<u8>,
    phase: Phase,
    /// With the phase in which each began. After a barrier, the user enters that member and opens a view.
    requests: Vec<(Phase, Response<Kv>, Option<ProcessId>)>,
    /// The key that is written once the user has lost its right.
    secret: Option<Bytes>,
    /// The highest revision of the user's writes.
    written_at: u64,
}

pub(super) fn run(bed: &mut Testbed<'_, Kv>) -> Option<()> {
    let level = bed.leader().and_then(|it| bed.state(it)).map_or(0, |it| it.cluster_level());
    if level < LEVEL_FLOOR {
        return Some(());
    }
    let mut courier = SharedStore::new();
    courier.apply(LogPosition::ORIGIN, &encode_raise(level));
    let (user, phase) = (Principal::Anonymous, Phase::Granted);
    let mut story = Story {
        bed,
        courier,
        change_count: 0,
        user,
        user_number: None,
        phase,
        requests: Vec::new(),
        secret: None,
        written_at: 0,
    };
    story.take_right(vec![Change::EnsureRoot, Change::Enable([1; 32])])?;
    for number in 0..USER_COUNT {
        let (grant, user, revocations) = life_of_user(number, KeyRange::with_prefix(b"team/"));
        let (role, range) = (format!("user-{number}"), KeyRange::with_prefix(b"shared/"));
        story.change(
            [grant, vec![Change::Grant { role, range, modes: Modes::READ, replaces: false }]]
                .concat(),
        )?;
        (story.user, story.phase, story.secret) = (user, Phase::Granted, None);
        story.user_number = Some(number);
        story.write("shared/key".into())?;
        if number == 0 {
            story.check_leases()?;
        }
        let revocation = story.bed.rng.pick(&revocations).clone();
        story.take_right(vec![revocation])?;
    }
    story.change(vec![Change::Disable]).map(drop)
}

/// The changes that let a new user read and write a range, that user, and each way to take the right.
pub(super) fn life_of_user(number: u8, range: KeyRange) -> (Vec<Change>, Principal, [Change; 5]) {
    let (name, digest, modes) = (|| format!("user-{number}"), [number; 32], Modes::BOTH);
    let grant = vec![
        Change::AddRole(name()),
        Change::Grant { role: name(), range: range.clone(), modes, replaces: false },
        Change::AddUser(name()),
        Change::GrantRole { user: name(), role: name() },
        Change::AddToken { token: Token { user: name(), digest, ends_at: None }, unix_time: 0 },
    ];
    let id = TokenId::of(&digest);
    let revocations = [
        Change::DeleteUser(name()),
        Change::DeleteRole(name()),
        Change::RevokeToken(id),
        Change::RevokeRole { user: name(), role: name() },
        Change::Revoke { role: name(), range, modes },
    ];
    (grant, Principal::user(&name(), Proof::Token { id, ends_at: None }, false), revocations)
}

pub(super) fn refusal_in(result: &Result<Answer, Failure>) -> Option<Denial> {
    if let Err(Failure { reason: Reason::Denied(it), .. }) = result {
        Some(it.clone())
    } else {
        None
    }
}

impl Story<'_, '_> {
    fn take_right(&mut self, changes: Vec<Change>) -> Option<()> {
        self.use_right_for_a_while()?;
        self.phase = Phase::Revoking;
        let revoked_at = self.change(changes)?;
        self.phase = Phase::Revoked;
        if self.bed.rng.coin() {
            self.bed.inject_fault();
        }
        let secret = Bytes::from(format!("team/secret-{}", self.change_count));
        self.secret = Some(secret.clone());
        self.write(secret)?;
        self.use_right_for_a_while()?;
        while !self.requests.is_empty() {
            self.tick("the requests of a user have ended")?;
        }
        let written_at = std::mem::take(&mut self.written_at);
        self.bed.require(revoked_at.is_none_or(|it| written_at <= it), || {
            format!("revision {written_at} was written by a right that had ended at {revoked_at:?}")
        })
    }

    fn use_right_for_a_while(&mut self) -> Option<()> {
        for _ in 0..self.bed.rng.range(2..10) {
            self.use_right();
            self.look_around()?;
            self.tick("a user has asked")?;
        }
        Some(())
    }

    fn use_right(&mut self) {
        let (key, condition) = (Bytes::from("team/key"), Condition::default());
        let request = match self.bed.rng.below(6) {
            0 | 1 => Request::Get { key, revision: None, level: ReadLevel::Linearizable },
            2 => Request::Put {
                key,
                value: vec![7; self.bed.rng.range(1..6000) as usize].into(),
                condition,
            },
            _ => Request::Put { key, value: "value".into(), condition },
        };
        if REQUESTS_MAX <= self.requests.len() {
            return;
        }
        let viewed_at = (self.bed.rng.below(4) == 0).then(|| self.bed.any_member());
        let response = match viewed_at {
            Some(member) => {
                let barrier = barrier(ReadLevel::Linearizable);
                self.bed.send(member, Principal::Trusted.enclose(&barrier, &self.courier))
            }
            None => self.send(&self.user.clone(), &request),
        };
        self.requests.push((self.phase, response, viewed_at));
    }

    /// The user opens views at a member without waiting for it.
    fn look_around(&mut self) -> Option<()> {
        let member = self.bed.any_member();
        let Some(store) = self.bed.state(member) else { return Some(()) };
        let keys = visible_keys(&self.viewer(), store, &KeyRange::with_prefix(b"team/"));
        let entrances = check_entrances(store, self.user_number.unwrap_or(0));
        self.bed
            .require(!is_open_in_doubt(store), || "a node in doubt lets anybody in".to_owned())?;
        self.bed.require(entrances.is_ok(), || format!("{entrances:?}"))?;
        let is_granted = |key: &Bytes| {
            self.user == Principal::Anonymous
                || key.starts_with(b"team/")
                || key.starts_with(b"shared/")
        };
        let leaked = keys.iter().find(|key| !is_granted(key) || self.secret.as_ref() == Some(key));
        self.bed.require(leaked.is_none(), || format!("a view shows {leaked:?} to {:?}", self.user))
    }

    fn open_view(
        &self,
        store: &SharedStore,
        barrier: Result<Answer, Failure>,
    ) -> Result<Answer, Failure> {
        let user = match enter_after_restart(store, self.user_number, barrier.is_ok()) {
            EntryStep::Admit(user) => user,
            EntryStep::Refuse(_, why) => return Err(Reason::from(why).into()),
            _ => return Err(barrier.expect_err("a node that has caught up lets a client wait")),
        };
        assert!(barrier.is_ok(), "a restarted node lets a client in before it has caught up");
        let view =
            Viewer { user, ..Viewer::default() }.view(store, KeyRange::with_prefix(b"team/"));
        view.map_err(Failure::from).and(barrier)
    }

    fn viewer(&self) -> Viewer {
        Viewer { user: self.user.clone(), ..Viewer::default() }
    }

    fn write(&mut self, key: Bytes) -> Option<()> {
        let put = Request::Put { key, value: Bytes::new(), condition: Condition::default() };
        self.ask(&Principal::Trusted, &put).map(drop)
    }

    /// Makes changes once, whatever becomes of the attempts. Returns their revision, if an answer has told it.
    fn change(&mut self, mut changes: Vec<Change>) -> Option<Option<u64>> {
        self.change_count += 1;
        changes.insert(0, Change::AddRole(format!("change-{}", self.change_count)));
        let request = RightsCommand::Change(changes).into_request();
        // A token of the file is valid whether rights are on or not.
        let admin = Principal::Declared(
            Access::of_line("admin".into(), Role::Admin, [0; 32], vec![]).into(),
        );
        if self.bed.rng.below(3) == 0 {
            self.bed.inject_fault();
        }
        match self.ask(&admin, &request)? {
            Ok(Answer::Transaction(result)) => Some(Some(result.revision)),
            result => {
                let is_repeated = matches!(refusal_in(&result), Some(Denial::RoleExists(_)));
                self.bed
                    .require(is_repeated, || format!("a change of rights gets {result:?}"))
                    .map(|()| None)
            }
        }
    }

    /// A lease is open to whoever may write all its keys. The key of another is hidden, and ends no renewals.
    fn check_leases(&mut self) -> Option<()> {
        let (user, node) = (self.user.clone(), Principal::Trusted);
        let line = Access::of_line("file".into(), Role::Write, [0; 32], vec!["team/".into()]);
        let revoker =
            if self.bed.rng.coin() { user.clone() } else { Principal::Declared(line.into()) };
        let lease = |action| Request::Lease { action, key: None, idempotency_key: None };
        let Ok(Answer::LeaseGranted { id, .. }) =
            self.ask(&user, &lease(LeaseAction::Grant { id: 0, ttl_ms: LEASE_TTL_MS }))?
        else {
            return self.bed.require(false, || "a user gets no lease".to_owned());
        };
        let attach = |key: &'static str| {
            let (key, expiry) = (Bytes::from(key), Expiry::WithLease { id });
            let then = vec![
                Operation::Put { key: key.clone(), value: key.clone() },
                Operation::Expire { key, expiry },
            ];
            Command { then, ..Command::default() }.into_request()
        };
        let delete = |prefix: &str| {
            let then = vec![Operation::Delete(KeyOrRange::Range(KeyRange::with_prefix(
                prefix.as_bytes(),
            )))];
            Command { then, ..Command::default() }.into_request()
        };
        let (grant, colleague, _) = life_of_user(USER_COUNT, KeyRange::with_prefix(b"team/"));
        self.change(grant)?;
        for (who, request, is_allowed) in [
            (&node, attach("other/b"), true),
            (&user, lease(LeaseAction::Renew { id, with_keys: true }), true),
            (&colleague, lease(LeaseAction::Renew { id, with_keys: true }), false),
            (&node, delete("other/"), true),
            (&user, attach("team/a"), true),
            (&node, attach("other/b"), true),
            (&colleague, lease(LeaseAction::Renew { id, with_keys: true }), true),
            (&node, delete("other/"), true),
            (&node, attach("their/b"), true),
            (&user, lease(LeaseAction::Renew { id, with_keys: true }), true),
            (&revoker, lease(LeaseAction::Show { id }), true),
            (&user, attach("team/c"), true),
            (&revoker, lease(LeaseAction::Revoke { id }), false),
            (&user, delete("their/"), false),
            (&node, delete("their/"), true),
            (&revoker, lease(LeaseAction::Revoke { id }), true),
        ] {
            // After a second attempt, the first one could still take effect.
            let response = self.send(who, &request);
            let Some(result) = self.wait_for(&response)?.filter(is_decided) else {
                return Some(());
            };
            let shows_others = match &result {
                Ok(Answer::Lease(it)) => {
                    it.key_count != it.keys.len() as u64
                        || it.keys.iter().any(|key| key != "team/a")
                }
                _ => false,
            };
            self.bed.require(result.is_ok() == is_allowed && !shows_others, || {
                format!("{request:?} gets {result:?}")
            })?;
        }
        self.bed.hit(CoverageMark::LeaseOfOthersRefused);
        Some(())
    }

    fn ask(&mut self, who: &Principal, request: &Request) -> Option<Result<Answer, Failure>> {
        loop {
            let response = self.send(who, request);
            if let Some(result) = self.wait_for(&response)?.filter(is_decided) {
                return Some(result);
            }
        }
    }

    fn wait_for(&mut self, response: &Response<Kv>) -> Option<Option<Result<Answer, Failure>>> {
        loop {
            if self.phase == Phase::Revoking {
                self.use_right();
            }
            self.tick("a request about rights is answered")?;
            if let Some(result) = response.take() {
                return Some(result);
            }
        }
    }

    fn send(&mut self, who: &Principal, request: &Request) -> Response<Kv> {
        let member = self.bed.any_member();
        self.bed.send(member, who.enclose(request, &self.courier))
    }

    fn tick(&mut self, goal: &str) -> Option<()> {
        self.bed.tick(goal)?;
        for (began_in, response, viewed_at) in std::mem::take(&mut self.requests) {
            let Some(result) = response.take() else {
                self.requests.push((began_in, response, viewed_at));
                continue;
            };
            let result = match viewed_at {
                None => result,
                Some(member) => result
                    .zip(self.bed.state(member))
                    .map(|(barrier, store)| self.open_view(store, barrier)),
            };
            let Some(result) = result.filter(is_decided) else { continue };
            if let Ok(Answer::Put { revision, .. }) = result {
                self.written_at = self.written_at.max(revision);
            }
            let is_right = if result.is_ok() {
                began_in != Phase::Revoked
            } else {
                self.phase != Phase::Granted
            };
            self.bed.require(is_right, || {
                format!("a user whose right is {began_in:?} gets {result:?}")
            })?;
            if result.is_err() && began_in == Phase::Revoking {
                self.bed.hit(CoverageMark::RightEndedDuringRequest);
            }
        }
        Some(())
    }
}

fn is_decided(result: &Result<Answer, Failure>) -> bool {
    result.is_ok() || refusal_in(result).is_some_and(|it| it != Denial::Awaited)
}
