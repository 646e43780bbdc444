//! A cluster as one machine with the server's rules. A command is applied a moment after it is proposed; how a
//! cluster agrees on that is checked by the rest of the run.

use std::cell::{Cell, RefCell};
use std::ops::ControlFlow;
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use carp::{ClusterName, Epoch, Member, ShardMap};
use kv_api::failure::{Failure, Outcome, Reason};
use kv_api::keys::ANSWERS_KEPT_FOR;
use kv_api::store_id::StoreId;
use kv_service::admin::map_change::MapChange;
use kv_service::admin::map_changer::{MapChanger, Requester};
use kv_service::call::admission::Admission;
use kv_service::call::readiness::Readiness;
use kv_service::call::rights::{request_to_forward, with_user};
use kv_service::call::{self, Call, Limits, LocalView, Phase};
use kv_service::quota::Meter;
use kv_service::request::{Answer, Request};
use kv_service::rights::{
    Envelope, PollTimer, Principal, conclude_poll, ends_poll, first_rights_for, must_ask_all, poll,
};
use kv_service::sharding::attach::Wish;
use kv_service::sharding::gate::REVISION_BUMP;
use kv_service::sharding::importer::{self, BatchSizes, Importer};
use kv_service::sharding::map_sync::{MapFile, MapSync};
use kv_service::sharding::serving::{Event, Record, Serving, State};
use kv_service::sharding::steps::{ClientAccess, Input, Step};
use kv_service::store::command::Reply;
use kv_service::store::level::encode_raise;
use kv_service::store::shared::SharedStore;
use kv_service::store::store_id::StoreIdOf;
use kv_service::upkeep::{FREEZE_TIMEOUT, Upkeep};
use raft_core::internal::Deadlines;
use raft_core::proposals;
use raft_core::state_machine::StateMachine;
use raft_core::types::{Index, LogPosition, NodeId, Term, Time};

use super::World;
use super::executor::{Checked, unless};
use super::restore::restore;

pub(super) const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
/// Within this time, a problem with the map is reported, or its report ends.
const PROBLEM_TIME: Duration = Duration::from_secs(3);
const TICK: Duration = Duration::from_millis(25);

pub(super) struct Cluster {
    /// That of its Raft cluster.
    pub id: u64,
    pub name: ClusterName,
    pub store: SharedStore,
    pub quota: Meter,
    pub access: ClientAccess,
    /// That of `--carp`.
    pub file: RefCell<Option<MapFile>>,
    /// `None` once it is lost.
    pub url: RefCell<Option<String>>,
    /// The URL that it takes for its own.
    pub address: RefCell<String>,
    /// Until then it has no leader. A new leader starts its tasks anew.
    pub elects_until: Cell<Time>,
    pub is_cut_off: Cell<bool>,
    /// The URLs that it cannot reach, although their clusters can reach it.
    pub unreachable: RefCell<Vec<String>>,
    /// Whether the machine is no member of its cluster.
    pub is_removed: Cell<bool>,
    /// A change of the rights that gets into the log just before the next command that names a user.
    pub overtaking: RefCell<Option<Bytes>>,
    /// Whether it hears nothing of newer rights, although it reaches the others.
    pub misses_rights: Cell<bool>,
    pub serving: RefCell<Serving>,
    /// What its directory says, once it has been started.
    pub record: RefCell<Option<Record>>,
    pub phase: Cell<Phase>,
    pub problems: RefCell<Vec<String>>,
    /// How it answers whoever sends it a map.
    pub map_failure: RefCell<Option<Failure>>,
    /// The id that its surveys find in place of the true one.
    pub reported_id: Cell<Option<StoreId>>,
    /// Whether its leader is lost just after it has applied a new map.
    pub loses_map_answers: Cell<bool>,
    /// For the changes of the map that it makes.
    pub change_timeout: Cell<Duration>,
    /// How many requests of other clusters have reached it.
    pub asked_count: Cell<u64>,
    pub relies_on_coordinator: Cell<bool>,
    pub vouches_until: Cell<Option<Time>>,
    applied: Cell<u64>,
    epoch_at_refusal: Cell<u64>,
    pub world: Rc<World>,
}

impl Cluster {
    /// A cluster that is not started yet. Its level is at most that of the world.
    pub fn new(
        world: &Rc<World>,
        name: ClusterName,
        (access, level): (ClientAccess, u32),
        file: Option<MapFile>,
    ) -> Rc<Cluster> {
        world.last_cluster_id.update(|it| it + 1);
        Cluster::with_id(world, (name, world.last_cluster_id.get()), (access, level), file)
    }

    pub fn with_id(
        world: &Rc<World>,
        (name, id): (ClusterName, u64),
        (access, level): (ClientAccess, u32),
        file: Option<MapFile>,
    ) -> Rc<Cluster> {
        let (url, elects_until, is_cut_off, problems, applied, epoch_at_refusal) =
            Default::default();
        let (store, world) = (SharedStore::new(), Rc::clone(world));
        let cluster = Cluster {
            serving: Serving::new(Some(name.clone()), file.is_some()).into(),
            id,
            name,
            store,
            quota: Meter::new(u64::MAX),
            access,
            file: RefCell::new(file),
            url,
            elects_until,
            is_cut_off,
            overtaking: RefCell::default(),
            misses_rights: Cell::new(false),
            is_removed: Cell::new(false),
            address: RefCell::default(),
            unreachable: RefCell::default(),
            record: RefCell::default(),
            phase: Cell::new(Phase::Serving),
            problems,
            reported_id: Cell::new(None),
            loses_map_answers: Cell::new(false),
            map_failure: RefCell::default(),
            change_timeout: Cell::new(REQUEST_TIMEOUT),
            asked_count: Cell::new(0),
            relies_on_coordinator: Cell::new(false),
            vouches_until: Cell::new(None),
            applied,
            epoch_at_refusal,
            world,
        };
        cluster.apply(&encode_raise(level));
        Rc::new(cluster)
    }

    /// A store of its own, which nobody else reaches.
    pub fn alone(world: &Rc<World>, level: u32) -> Rc<Cluster> {
        Cluster::new(world, super::operator::name("alone"), (ClientAccess::Open, level), None)
    }

    /// A new cluster with the backup of a member.
    pub fn restored(
        world: &Rc<World>,
        backup: &SharedStore,
        access: ClientAccess,
        file: Option<MapFile>,
    ) -> Rc<Cluster> {
        let name = backup.ownership().expect("a member has a map").cluster().clone();
        let cluster = Cluster::new(world, name, (access, 0), file);
        cluster.load(backup);
        cluster
    }

    /// Does what `--restore` and `kv recover` do before the cluster has a log.
    pub fn load(&self, backup: &SharedStore) {
        let mut store = self.store.clone();
        restore(&mut store, backup);
        store.raise_revisions(REVISION_BUMP);
        store.give_up_place();
    }

    /// A process that is not started yet, on a copy of this one's directory.
    pub fn copy_directory(&self) -> Rc<Cluster> {
        let (name, file) = (self.name.clone(), self.file.borrow().clone());
        let cluster = Cluster::with_id(&self.world, (name, self.id), (self.access, 0), file);
        restore(&mut cluster.store.clone(), &self.store);
        cluster.applied.set(self.applied.get());
        cluster.record.replace(self.record.borrow().clone());
        cluster
    }

    /// Starts a new process on the directory of one that has ended.
    pub fn boot_again(&self) -> Rc<Cluster> {
        let cluster = self.copy_directory();
        cluster.start_at(self.address.borrow().clone());
        cluster
    }

    pub fn move_to(&self, url: String) {
        self.address.replace(url.clone());
        self.url.replace(Some(url));
    }

    pub fn start_at(self: &Rc<Self>, url: String) {
        self.move_to(url);
        self.open_directory();
        self.world.clusters.borrow_mut().push(Rc::clone(self));
        self.spawn(Rc::clone(self).sync_maps());
        self.spawn(Rc::clone(self).decide_serving());
        self.spawn(Rc::clone(self).import());
        self.spawn(Rc::clone(self).keep_up());
        self.spawn(Rc::clone(self).spread_rights());
    }

    /// The task ends with this process.
    pub fn spawn(self: &Rc<Self>, task: impl Future<Output = Checked> + 'static) {
        let cluster = Rc::clone(self);
        self.world
            .executor
            .spawn(async move { cluster.while_running(task).await.unwrap_or(Ok(())) });
    }

    /// `None` if the process ends first.
    pub async fn while_running<T>(&self, work: impl Future<Output = T>) -> Option<T> {
        unless(|| !self.is_running(), work).await
    }

    pub fn is_running(&self) -> bool {
        self.url.borrow().is_some()
    }

    pub fn member(&self) -> Member {
        Member::new(self.name.clone(), Vec::from_iter(self.url.borrow().clone()))
    }

    pub fn apply(&self, command: &Bytes) -> (LogPosition, Reply) {
        self.applied.set(self.applied.get() + 1);
        let at = LogPosition { index: Index(self.applied.get()), term: Term(1) };
        let reply = self.store.clone().apply(at, command);
        let observer = self.world.on_apply.borrow().clone();
        observer.inspect(|it| it(self));
        (at, reply)
    }

    async fn commit(&self, command: &Bytes) -> (LogPosition, Reply) {
        self.world.sleep(self.elects_until.get().since(self.world.now())).await;
        self.world.delay().await;
        if let Some(change) = Principal::unguard(command).and_then(|_| self.overtaking.take()) {
            self.apply(&change);
        }
        self.apply(command)
    }

    pub fn readiness(&self) -> Readiness {
        Readiness {
            has_certificates: self.world.has_certificates,
            serving: self.verdict(),
            lacks_store: self
                .is_removed
                .get()
                .then(|| Reason::Removed { others: Vec::new() }.into()),
            ..Readiness::default()
        }
    }

    pub fn admission(&self) -> Admission<'_> {
        Admission {
            store: &self.store,
            cluster_id: self.id,
            quota: &self.quota,
            answer_bytes_max: u64::MAX,
            is_out_of_memory: false,
            comes_from_ac9c422: false,
            readiness: self.readiness(),
        }
    }

    pub async fn serve(&self, request: impl Into<Envelope>, hops: u8) -> Result<Answer, Failure> {
        let (user, request) = request.into().open();
        self.serve_as(user, request, hops).await
    }

    pub async fn serve_as(
        &self,
        user: Principal,
        request: Request,
        hops: u8,
    ) -> Result<Answer, Failure> {
        if let (Request::SetMap { .. }, Some(failure)) = (&request, &*self.map_failure.borrow()) {
            return Err(failure.clone());
        }
        let (world, store) = (&self.world, &self.store);
        let call = Call::new(request, world.now() + REQUEST_TIMEOUT, hops, Limits::default());
        let mut call = with_user(call, user);
        let mut input = call::Input::Begin;
        let result = loop {
            let (me, ownership) = (NodeId(1), store.ownership());
            let view = LocalView {
                me,
                leader: Some(me),
                leader_term: Some(Term(1)),
                last_leader_contact: Some(world.now()),
                phase: self.phase.get(),
                ownership: ownership.as_deref(),
            };
            input = match self.admission().step(&mut call, world.now(), &view, input) {
                call::Step::Propose(command) => {
                    let (at, reply) = self.commit(&command).await;
                    call::Input::Proposed(proposals::Outcome::Applied { at, reply })
                }
                call::Step::ReadBarrier => {
                    world.delay().await;
                    call::Input::ReadBarrier(Ok(Index(self.applied.get())))
                }
                call::Step::Read => match call.read(world.now(), store) {
                    Some(result) => break result,
                    None => call::Input::WrongCluster,
                },
                call::Step::ForwardToCluster { cluster, urls, hops } => {
                    let (to, request) =
                        (Member::new(cluster, urls), request_to_forward(&call, store));
                    call::Input::Forwarded(Box::pin(self.forward(&to, request, hops)).await)
                }
                call::Step::WaitToRetry { until } => {
                    world.sleep(until.since(world.now())).await;
                    call::Input::Waited
                }
                call::Step::Forward { .. } => unreachable!("the only machine leads"),
                call::Step::Answer(result) => break result,
            };
        };
        if let Err(Failure { reason: Reason::MapRefused { .. }, .. }) = result {
            self.epoch_at_refusal.set(store.map_epoch().unwrap_or(0));
        }
        match result {
            Ok(Answer::MapSet { changed: true, .. }) if self.loses_map_answers.get() => {
                Err(lost_leader())
            }
            result => result,
        }
    }

    #[cfg(test)]
    pub async fn serve_for(&self, user: &Principal, request: Request) -> Checked<Answer> {
        self.must(user.enclose(&request, &self.store)).await
    }

    pub async fn must(&self, request: impl Into<Envelope>) -> Checked<Answer> {
        self.serve(request, 0).await.map_err(|it| format!("{} answers {it:?}", self.name))
    }

    async fn spread_rights(self: Rc<Self>) -> Checked {
        let (mut timer, has_certificates) = (PollTimer::default(), self.world.has_certificates);
        while self.is_running() {
            self.world.sleep(8 * TICK).await;
            let is_due = timer.begins_poll(self.world.now(), &self.store);
            let due =
                poll(&self.store, has_certificates).filter(|_| is_due && !self.misses_rights.get());
            let Some((members, request)) = due else { continue };
            let relies =
                self.relies_on_coordinator.get() && !must_ask_all(&self.store, has_certificates);
            let first_count = usize::from(relies).min(members.len());
            let mut results = self.ask_all(&members[..first_count], &request).await;
            if !ends_poll(&results) {
                results = self.ask_all(&members, &request).await;
            }
            for (member, result) in members.iter().zip(&results) {
                if let Some(request) = first_rights_for(&self.store, has_certificates, result) {
                    drop(self.ask(member, request).await);
                }
            }
            if let Some(request) = conclude_poll(&self.store, &results) {
                drop(self.serve(request, 0).await);
            }
        }
        Ok(())
    }

    async fn carry_out(self: &Rc<Self>, step: Step) -> Input {
        match step {
            Step::Survey { members, known_epoch, timeout } => {
                let surveys = members.iter().map(|it| self.survey(it, known_epoch, timeout));
                Input::Surveyed(self.world.executor.join_all(surveys).await)
            }
            Step::Send { members, map_json, user, .. } => {
                let sends = members.iter().map(async |member| {
                    let (cluster, map_json) = (member.id.clone(), map_json.clone());
                    let request = Request::SetMap { cluster, map_json };
                    self.ask(member, user.enclose(&request, &self.store)).await.map(drop)
                });
                Input::Sent(self.world.executor.join_all(sends).await)
            }
            Step::FillIds => {
                let attach = self.begin_attach(Principal::Trusted, Wish::default()).finish();
                Input::Sent(vec![Box::pin(attach).await.map(drop)])
            }
            Step::Wait(pause) => {
                self.world.sleep(pause).await;
                Input::Done
            }
        }
    }

    /// `first_map` is the one that it makes if it has none.
    pub async fn change_map(
        self: &Rc<Self>,
        intent: MapChange,
        first_map: &ShardMap,
    ) -> Result<ShardMap, Failure> {
        self.change_map_as(self.world.operator(), intent, first_map).await
    }

    pub async fn change_map_as(
        self: &Rc<Self>,
        user: Principal,
        intent: MapChange,
        first_map: &ShardMap,
    ) -> Result<ShardMap, Failure> {
        let (world, view) = (&self.world, self.store.view());
        self.verdict().check_speaking(&view).map_err(Failure::from)?;
        let map = view.ownership().map_or(first_map, |it| it.shard_map()).clone();
        let (cluster, access) = (self.name.clone(), self.access);
        let requester = Requester {
            cluster,
            user,
            cluster_id: self.id,
            access,
            encrypts: false,
            clients_use_tls: false,
            deadlines: Deadlines::default(),
        };
        let deadline = world.now() + self.change_timeout.get();
        let mut changer =
            MapChanger::new(intent, requester, (&view, map), deadline, world.below(u64::MAX));
        let mut input = Input::Done;
        loop {
            match changer.step(world.now(), &self.store.view(), input) {
                ControlFlow::Continue(step) => input = self.carry_out(step).await,
                ControlFlow::Break(result) => return result.map(|it| it.map),
            }
        }
    }

    async fn sync_maps(self: Rc<Self>) -> Checked {
        let (world, mut was_outside_at) = (&self.world, self.world.now());
        while self.is_running() {
            let term_began_at = self.elects_until.get();
            self.relies_on_coordinator.set(false);
            self.vouches_until.set(None);
            world.sleep(term_began_at.since(world.now())).await;
            let mut sync = MapSync::new(
                self.file.borrow().clone(),
                self.id,
                self.access,
                world.below(u64::MAX),
            );
            while self.is_running() && term_began_at == self.elects_until.get() {
                let is_due =
                    self.speaks() && sync.is_due(world.now(), self.store.ownership().as_deref());
                sync.set_verdict(self.verdict());
                let mut input = is_due.then_some(Input::Done);
                while let Some(last) = input.take() {
                    sync.on_map_refused(world.now(), Epoch(self.epoch_at_refusal.get()));
                    let step = sync.step(world.now(), &self.store.view(), last);
                    self.relies_on_coordinator.set(sync.relies_on_coordinator());
                    self.vouches_until.set(sync.vouches_until());
                    if let Some(map) = sync.take_ousting_map() {
                        self.tell(Event::Saw(map.into()));
                    }
                    if let Some(step) = step {
                        input = Some(self.carry_out(step).await);
                    }
                }
                // Without an id, it may have met the map of the other store. No story forks the map of one store.
                if StoreId::of(&self.store).is_none()
                    || self.state() != State::Member
                    || self.store.ownership().is_none_or(|it| !it.is_member())
                {
                    was_outside_at = world.now();
                } else if was_outside_at + PROBLEM_TIME < world.now() {
                    for problem in sync.problems(world.now() + PROBLEM_TIME) {
                        ensure!(
                            !problem.contains("shard maps"),
                            "{} reports a fork: {problem}",
                            self.name
                        );
                    }
                }
                sync.take_notices();
                sync.problems(world.now()).clone_into(&mut self.problems.borrow_mut());
                world.sleep(TICK).await;
            }
        }
        Ok(())
    }

    async fn keep_up(self: Rc<Self>) -> Checked {
        let (answers_kept_for, freeze_timeout) = (ANSWERS_KEPT_FOR, FREEZE_TIMEOUT);
        let history_bytes_max = self.world.history_bytes_max.get();
        let upkeep = Upkeep { history_bytes_max, answers_kept_for, freeze_timeout, floor: 0 };
        while self.is_running() {
            let applied = Index(self.applied.get());
            for command in upkeep.due_commands(&self.store, || self.world.now(), Term(1), applied) {
                self.commit(&command).await;
            }
            self.world.sleep(4 * TICK).await;
        }
        Ok(())
    }

    async fn import(self: Rc<Self>) -> Checked {
        let world = &self.world;
        let sizes = BatchSizes { slots_per_move: 1 + world.below(8) as usize, piece_bytes: 200 };
        let (mut importer, mut input) = (Importer::new(sizes), importer::Input::Done);
        while self.is_running() {
            if !self.speaks() || self.state() != State::Member {
                (importer, input) = (Importer::new(sizes), importer::Input::Done);
                world.sleep(TICK).await;
                continue;
            }
            input = match importer.step(world.now(), &self.store.view(), input) {
                importer::Step::Propose(command) => match self.commit(&command).await.1 {
                    Reply::WrongCluster(_) => importer::Input::Failed,
                    _ => importer::Input::Done,
                },
                importer::Step::Ask(source, request) => match self
                    .ask(&source, Request::from(request))
                    .await
                {
                    Ok(Answer::Shard(it)) if world.below(100) != 0 => importer::Input::Answered(it),
                    _ => importer::Input::Failed,
                },
                importer::Step::Wait(pause) => {
                    world.sleep(pause).await;
                    importer::Input::Done
                }
            };
        }
        Ok(())
    }
}

pub(super) fn lost_leader() -> Failure {
    Failure { reason: Reason::LeaderLost, outcome: Some(Outcome::Unknown) }
}
