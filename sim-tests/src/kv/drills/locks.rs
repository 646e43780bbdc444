//! Clients contend for one lock, or leadership, while faults strike. Some call twice with one lease,
//! give up, come back after their turn, or go away. There are never two holders, a leader that has resigned cannot proclaim, and in
//! the end the queue is empty.

use std::collections::{BTreeSet, VecDeque};
use std::time::Duration;

use bytes::Bytes;
use kv_api::failure::{Failure, Reason};
use kv_api::keys::{ListQuery, Record};
use kv_api::lock::Place;
use kv_service::lock::{
    CHECK_INTERVAL, Contender, Input, LockError, Step, WITHDRAWAL_ATTEMPTS, Won, proclaimed_at,
    queue_range,
};
use kv_service::request::{Answer, LeaseAction, Request};
use kv_service::store::command::CommandRules;
use raft_core::types::Time;

use crate::kv::Kv;
use crate::observers::marks::CoverageMark;
use crate::world::{ProcessId, Response, Testbed};

const NAME: Bytes = Bytes::from_static(b"lock");
const CLIENT_COUNT: u64 = 12;
/// Outlasts the drill, so a key that is left behind with it blocks the queue for good.
const LONG_TTL: Duration = Duration::from_secs(86_400);

type Bed<'a> = Testbed<'a, Kv>;

struct Client {
    lease: u64,
    ttl: Duration,
    /// Until then, the lease certainly exists.
    valid_until: Time,
    todo: VecDeque<Action>,
    /// For the first action.
    response: Option<Response<Kv>>,
    calls: Vec<Call>,
    /// The calls since its last turn.
    call_count: u32,
    /// How often it contends again after it has resigned.
    turns_left: u64,
    /// The places that it has won and not begun to release.
    held: Vec<Place>,
    released: BTreeSet<u64>,
    /// Whether a call has ended in one of the ways after which a key may stay.
    must_revoke: bool,
    has_lost_place: bool,
}

enum Action {
    SleepUntil(Time),
    Grant,
    Call,
    Proclaim(Place),
    Resign(Place),
    ProclaimAfterResigning(Place),
    CallAgain,
    Revoke,
}

/// A contender on its node, driven as the server drives it.
struct Call {
    contender: Contender,
    node: ProcessId,
    gives_up_at: Time,
    wait: Wait,
    watched: Option<(Bytes, Option<Record>)>,
    failure_count: u32,
    has_entered: bool,
}

enum Wait {
    Response(Response<Kv>),
    Until(Time),
    ChangeUntil(Time),
}

pub(super) fn run(bed: &mut Bed<'_>) -> Option<()> {
    let mut clients = if bed.rng.coin() { late_call(bed)? } else { Vec::new() };
    clients.extend((0..CLIENT_COUNT).map(|number| Client::new(bed, number)));
    let mut faults = Vec::from_iter((0..4).map(|_| bed.now() + bed.draw_time(4)));
    loop {
        bed.tick("the queue of a lock is empty")?;
        let now = bed.now();
        faults.extract_if(.., |at| *at <= now).for_each(|_| bed.inject_fault());
        clients.iter_mut().try_for_each(|it| it.poll(bed))?;
        let holders = clients.iter().filter(|it| now < it.valid_until).flat_map(|it| &it.held);
        let holders = Vec::from_iter(holders);
        bed.require(holders.len() <= 1, || format!("a lock has the holders {holders:?}"))?;
        let queue = ListQuery { range: queue_range(&NAME), ..ListQuery::default() };
        if clients.iter().all(|it| it.todo.is_empty() && it.calls.is_empty())
            && let Some(leader) = bed.leader()
            && bed.state(leader)?.list(&queue).items.is_empty()
        {
            return Some(());
        }
    }
}

/// A call arrives after its own retry, and waits for a while before its caller is found to be gone. Returns the
/// holder and the waiter.
fn late_call(bed: &mut Bed<'_>) -> Option<Vec<Client>> {
    let mut clients = [2, 3].map(|number| Client::new(bed, CLIENT_COUNT + number));
    let node = bed.any_member();
    for (index, is_late) in [(0, false), (1, false), (1, true)] {
        let client = &mut clients[index];
        client.todo = [Action::Grant].into();
        client.run_until(bed, |it| it.todo.is_empty())?;
        let gives_up_at = if is_late { bed.now() + bed.draw_time(2) } else { Time::NEVER };
        client.call_at(bed, node, gives_up_at);
        let is_settled =
            |it: &Call| it.gives_up_at == Time::NEVER && matches!(it.wait, Wait::ChangeUntil(_));
        client.run_until(bed, |it| it.calls.iter().all(is_settled))?;
        // A call may have been refused for lack of memory.
        if clients[index].held.len() + clients[index].calls.len() == 0 && !is_late {
            return Some(clients.into());
        }
    }
    let waiter = &mut clients[1];
    waiter.todo.push_back(Action::SleepUntil(bed.now() + 2 * CHECK_INTERVAL));
    waiter.run_until(bed, |it| it.todo.is_empty())?;
    bed.require(!waiter.has_lost_place, || {
        "a late call has deleted the key of its retry".to_owned()
    })?;
    if !waiter.calls.is_empty() {
        bed.hit(CoverageMark::GaveUpBesideWaiter);
    }
    Some(clients.into())
}

impl Client {
    fn new(bed: &mut Bed<'_>, number: u64) -> Client {
        let start = bed.now() + bed.draw_time(2);
        let mut todo = VecDeque::from([Action::SleepUntil(start), Action::Grant, Action::Call]);
        if bed.rng.coin() {
            todo.extend([Action::SleepUntil(start + bed.draw_time(2)), Action::Call]);
        }
        let ttl = if number.is_multiple_of(4) {
            Duration::from_secs(1) + bed.draw_time(2)
        } else {
            LONG_TTL
        };
        Client {
            lease: 1000 + number,
            ttl,
            // Clocks drift.
            valid_until: start + ttl * 4 / 5,
            todo,
            response: None,
            calls: Vec::new(),
            call_count: 0,
            turns_left: if number % 4 == 1 { 2 } else { 0 },
            held: Vec::new(),
            released: BTreeSet::new(),
            must_revoke: false,
            has_lost_place: false,
        }
    }

    fn run_until(&mut self, bed: &mut Bed<'_>, is_done: impl Fn(&Client) -> bool) -> Option<()> {
        while !is_done(self) {
            bed.tick("a call for a lock is queued or ends")?;
            self.poll(bed)?;
        }
        Some(())
    }

    fn poll(&mut self, bed: &mut Bed<'_>) -> Option<()> {
        for mut call in std::mem::take(&mut self.calls) {
            if !self.held.is_empty() && bed.rng.coin() {
                call.gives_up_at = bed.now();
            }
            if self.poll_call(bed, &mut call) {
                self.calls.push(call);
            }
        }
        // A client with a short lease just goes away.
        if self.todo.is_empty() && self.calls.is_empty() && self.ttl == LONG_TTL {
            self.todo.extend(std::mem::take(&mut self.must_revoke).then_some(Action::Revoke));
        }
        let Some(action) = self.todo.pop_front() else { return Some(()) };
        if !self.act(bed, &action)? {
            self.todo.push_front(action);
        }
        Some(())
    }

    /// Returns whether the action is done. A request is repeated until it is answered.
    fn act(&mut self, bed: &mut Bed<'_>, action: &Action) -> Option<bool> {
        let (id, ttl_ms) = (self.lease, self.ttl.as_millis() as u64);
        let on_lease = |action| Request::Lease { action, key: None, idempotency_key: None };
        let Some(response) = &self.response else {
            let request = match action {
                Action::SleepUntil(until) => return Some(*until <= bed.now()),
                Action::Call => return Some(self.begin_call(bed)),
                Action::CallAgain if !self.calls.is_empty() => return Some(false),
                Action::CallAgain => {
                    self.call_count = 0;
                    self.todo.push_back(Action::Call);
                    return Some(true);
                }
                Action::Grant => on_lease(LeaseAction::Grant { id, ttl_ms }),
                Action::Revoke => on_lease(LeaseAction::Revoke { id }),
                Action::Proclaim(place) | Action::ProclaimAfterResigning(place) => {
                    place.proclaim("leads".into(), id).into_request()
                }
                Action::Resign(place) => {
                    self.held.retain(|it| it != place);
                    self.released.insert(place.create_revision);
                    place.resign().into_request()
                }
            };
            let node = bed.any_member();
            self.response = Some(bed.send(node, request));
            return Some(false);
        };
        let Some(result) = response.take() else { return Some(false) };
        self.response = None;
        let Some(result) = result else { return Some(false) };
        let (place, is_right) = match (action, proclaimed_at(result.clone())) {
            (Action::Proclaim(place), Ok(revision)) => {
                let may_be_lost = self.valid_until <= bed.now() || !self.held.contains(place);
                (place, revision.is_some() || may_be_lost)
            }
            (Action::ProclaimAfterResigning(place), Ok(revision)) => (place, revision.is_none()),
            _ => {
                let reason = result.err().map(|it| it.reason);
                return Some(matches!(
                    reason,
                    None | Some(Reason::LeaseExists { .. } | Reason::NoLease { .. })
                ));
            }
        };
        bed.require(is_right, || format!("a proclamation of {place:?} gets {result:?}"))?;
        Some(true)
    }

    fn begin_call(&mut self, bed: &mut Bed<'_>) -> bool {
        let node = bed.any_member();
        if bed.state(node).is_none() {
            return false;
        }
        let gives_up_at = match bed.rng.below(6) {
            0 => bed.now(),
            1 | 2 => bed.now() + bed.draw_time(2),
            _ => Time::NEVER,
        };
        self.call_at(bed, node, gives_up_at);
        true
    }

    fn call_at(&mut self, bed: &Bed<'_>, node: ProcessId, gives_up_at: Time) {
        // Of two calls that give up, each may leave the key to the other.
        self.call_count += 1;
        self.must_revoke |= 1 < self.call_count;
        self.calls.push(Call {
            contender: Contender::new(NAME, self.lease, "waits".into()),
            node,
            gives_up_at,
            wait: Wait::Until(bed.now()),
            watched: None,
            failure_count: 0,
            has_entered: false,
        });
    }

    /// Returns whether the call goes on.
    fn poll_call(&mut self, bed: &mut Bed<'_>, call: &mut Call) -> bool {
        let (now, has_given_up) = (bed.now(), call.gives_up_at <= bed.now());
        let Some(store) = bed.state(call.node).cloned() else {
            if call.contender.is_waiting() {
                bed.hit(CoverageMark::WaiterLostNode);
            }
            self.must_revoke = true;
            self.todo.extend((!has_given_up && self.ttl == LONG_TTL).then_some(Action::Call));
            return false;
        };
        let record_of = |key: &Bytes| store.get(key).ok().and_then(|(record, _)| record);
        let has_changed = || call.watched.as_ref().is_some_and(|(key, it)| record_of(key) != *it);
        let mut input = match &call.wait {
            _ if bed.is_paused(call.node) => return true,
            _ if has_given_up && call.contender.is_waiting() => {
                if !self.held.is_empty() {
                    bed.hit(CoverageMark::GaveUpBesideHolder);
                }
                Input::Aborted
            }
            Wait::Response(response) => match response.take() {
                None => return true,
                Some(None) => Input::Aborted,
                Some(Some(result)) => Input::Answered(result),
            },
            Wait::Until(until) | Wait::ChangeUntil(until) if *until <= now => Input::Done,
            Wait::ChangeUntil(_) if has_changed() => Input::Done,
            Wait::Until(_) | Wait::ChangeUntil(_) => return true,
        };
        call.has_entered |= matches!(input, Input::Answered(Ok(Answer::Transaction(_))));
        call.wait = loop {
            let step = call.contender.step(std::mem::replace(&mut input, Input::Done));
            match step {
                // The server has no memory for the request.
                Step::Execute(_) if bed.rng.below(16) == 0 => input = Input::Aborted,
                Step::Execute(_) if call.contender.is_waiting() && bed.rng.below(16) == 0 => {
                    let step =
                        call.contender.step(Input::Answered(Err(Failure::from(Reason::NoLeader))));
                    bed.require(matches!(step, Step::Sleep(_)), || {
                        "a waiter gives up for lack of a leader".to_owned()
                    });
                }
                Step::Serve(request) => break Wait::Response(bed.send(call.node, request)),
                Step::Execute(it) => break Wait::Response(bed.send(call.node, it.into_request())),
                Step::Watch(key) => call.watched = Some((key.clone(), record_of(&key))),
                Step::WaitForChange(limit) => break Wait::ChangeUntil(now + limit),
                Step::Sleep(pause) => {
                    if !call.contender.is_waiting() {
                        call.failure_count += 1;
                        bed.hit(CoverageMark::WithdrawalRetried);
                    }
                    break Wait::Until(now + pause);
                }
                Step::Answer(_) if has_given_up => input = Input::Aborted,
                Step::Answer(Ok(won)) => self.hold(bed, won),
                Step::Answer(Err(error)) => self.has_lost_place |= error == LockError::Expired,
                Step::End => {
                    self.must_revoke |=
                        !call.has_entered || WITHDRAWAL_ATTEMPTS <= call.failure_count + 1;
                    return false;
                }
            }
        };
        true
    }

    fn hold(&mut self, bed: &mut Bed<'_>, Won { place, .. }: Won) {
        // The client's other call may have won the same place.
        if self.held.contains(&place) || self.released.contains(&place.create_revision) {
            return;
        }
        self.held.push(place.clone());
        if !self.released.is_empty() {
            bed.hit(CoverageMark::LockWonAgain);
        }
        if self.ttl == LONG_TTL || bed.rng.coin() {
            self.todo.extend([
                Action::SleepUntil(bed.now() + bed.draw_time(1) / 2),
                Action::Proclaim(place.clone()),
                Action::Resign(place.clone()),
                Action::ProclaimAfterResigning(place),
            ]);
            if 0 < self.turns_left {
                self.turns_left -= 1;
                self.todo.push_back(Action::CallAgain);
            }
        }
    }
}
