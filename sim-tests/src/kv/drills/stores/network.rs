//! Requests between clusters: what they say about their sender, and what the receiver makes of that.

use std::rc::Rc;
use std::time::Duration;

use carp::{Epoch, Member, ShardMap};
use kv_api::failure::{Failure, Outcome, Reason};
use kv_api::store_id::{Sender, StoreId};
use kv_service::call::ForwardResult;
use kv_service::request::{Answer, Request};
use kv_service::rights::Envelope;
use kv_service::sharding::gate::{Receiver, SenderRules, Verdict};
use kv_service::sharding::serving::Event;
use kv_service::sharding::steps::{Absence, Finding};
use kv_service::sharding::{ShardAnswer, ShardRequest};
use kv_service::store::rights::{has_own_quotas, with_rights};
use kv_service::store::shared::SharedStore;
use kv_service::store::store_id::StoreIdOf;
use raft_core::state_machine::StateMachine;

use super::cluster::Cluster;
use crate::app::App;
use crate::kv::Kv;
use crate::observers::marks::CoverageMark;

/// What a request says about its sender. With the default, it comes from no store.
#[derive(Default)]
pub(super) struct Headers {
    sender: String,
    /// The id that the sender's map has for the receiver.
    meant_id: Option<u64>,
    /// The sender, by its own map.
    caller: Option<Member>,
}

/// Why a request has no answer.
pub(super) enum Miss {
    Unreachable,
    OtherStore(String),
    NotTheMember,
    Misdirected,
    /// The receiver may have carried it out.
    Unanswered,
}

impl Headers {
    fn of(store: &SharedStore, to: &Member) -> Headers {
        let own = store.ownership();
        let map = own.as_ref().map(|it| it.shard_map()).filter(|it| it.member(&to.id).is_some());
        let sender = Sender { map_name: map.map(ShardMap::name), store_id: StoreId::of(store) };
        Headers {
            sender: sender.text(),
            meant_id: map.and_then(|it| it.cluster_id(&to.id)),
            caller: own.as_ref().and_then(|it| it.shard_map().member(it.cluster()).cloned()),
        }
    }
}

impl Miss {
    pub fn failure(&self, to: &Member) -> Failure {
        let outcome =
            if let Miss::Unanswered = self { Outcome::Unknown } else { Outcome::NotApplied };
        Failure { reason: Reason::Unreachable { cluster: to.id.clone() }, outcome: Some(outcome) }
    }
}

impl Cluster {
    pub fn reach(&self, member: &Member) -> Option<Rc<Cluster>> {
        self.world.at(member.urls.first()?).filter(|it| self.is_running() && self.has_link_to(it))
    }

    fn has_link_to(&self, other: &Cluster) -> bool {
        let is_blocked =
            other.url.borrow().as_ref().is_some_and(|it| self.unreachable.borrow().contains(it));
        !(is_blocked
            || self.world.is_cut(self, other)
            || self.is_cut_off.get()
            || other.is_cut_off.get())
    }

    /// Returns the cluster that has answered, and its answer.
    pub async fn send(
        &self,
        to: &Member,
        headers: Headers,
        (request, hops): (impl Into<Envelope>, u8),
    ) -> Result<(Rc<Cluster>, Result<Answer, Failure>), Miss> {
        self.world.delay().await;
        let other = self.reach(to).ok_or(Miss::Unreachable)?;
        let answer = other.while_running(other.receive(to, headers, (request.into(), hops))).await;
        let answer = answer.ok_or(Miss::Unanswered)??.or_else(|it| Kv::reencode_answer(Err(it)));
        self.world.delay().await;
        if self.world.is_cut(self, &other) { Err(Miss::Unanswered) } else { Ok((other, answer)) }
    }

    async fn receive(
        &self,
        meant: &Member,
        Headers { sender, meant_id, caller }: Headers,
        (request, hops): (Envelope, u8),
    ) -> Result<Result<Answer, Failure>, Miss> {
        self.asked_count.set(self.asked_count.get() + 1);
        let (sender, opened) = (Sender::parse(&sender), request.request.clone());
        sender.check(&self.store).map_err(Miss::OtherStore)?;
        let own_name = Some(&self.name).filter(|it| sender.map_name.is_some() && **it == meant.id);
        let as_member = own_name.filter(|_| sender.store_id.is_some() && meant_id != Some(self.id));
        if let Some(name) = as_member.filter(|_| self.store.ownership().is_none()) {
            self.tell(Event::AskedEarly(name.clone()));
        }
        let question = if let Request::Shard(it) = &opened { Some(&**it) } else { None };
        if let (Some(caller), Some(ShardRequest::Report { .. })) = (caller, question) {
            self.tell(Event::Called(caller, self.world.now()));
        }
        if Sender::needs_barrier(&opened, &self.store) {
            self.world.delay().await;
        }
        let (speaks, is_mistaken) = (self.speaks(), meant_id.is_some_and(|it| it != self.id));
        let receiver = Receiver { name: Some(&self.name), speaks, is_mistaken };
        let result = match sender.judge(&opened, &self.store, receiver) {
            Verdict::Serve if question == Some(&ShardRequest::Holdings) => {
                Ok(Answer::Shard(ShardAnswer::Holdings(self.holdings().await.into())))
            }
            Verdict::Serve => self.serve(request, hops).await,
            Verdict::Refuse(failure) => Err(failure),
            Verdict::Misdirected if speaks => return Err(Miss::Misdirected),
            Verdict::Misdirected => return Err(Miss::NotTheMember),
        };
        if let (Ok(Answer::Shard(ShardAnswer::Report(None))), Some(name)) = (&result, own_name) {
            as_member.inspect(|_| self.tell(Event::AskedAsMember(name.clone())));
            self.tell(Event::Asked(name.clone(), self.world.now()));
        }
        Ok(result)
    }

    pub async fn forward(
        &self,
        to: &Member,
        request: impl Into<Envelope>,
        hops: u8,
    ) -> ForwardResult {
        match self.send(to, Headers::of(&self.store, to), (request, hops)).await {
            Ok((_, result)) => ForwardResult::Answered(result),
            Err(Miss::Unanswered) => ForwardResult::Unanswered,
            Err(_) => ForwardResult::NothingSent,
        }
    }

    pub async fn ask(&self, to: &Member, request: impl Into<Envelope>) -> Result<Answer, Failure> {
        if to.id == self.name {
            return self.serve(request, 0).await;
        }
        let sent = self.send(to, Headers::of(&self.store, to), (request, 1)).await;
        sent.map_err(|it| it.failure(to))?.1
    }

    pub async fn ask_all(
        &self,
        members: &[Member],
        request: &Request,
    ) -> Vec<Result<Answer, Failure>> {
        self.world.executor.join_all(members.iter().map(|it| self.ask(it, request.clone()))).await
    }

    /// Waits until `other` has a leader. `None` stands for a cluster that cannot be reached.
    pub async fn await_leader_of(
        &self,
        other: Option<&Cluster>,
        timeout: Duration,
    ) -> Result<(), Absence> {
        let wait = match other {
            Some(other) => other.elects_until.get().since(self.world.now()),
            None if self.world.drops_packets.get() => Duration::MAX,
            None => return Err(Absence::Down("it is down".into())),
        };
        if !wait.is_zero() {
            self.world.sleep(wait.min(timeout)).await;
        }
        (wait <= timeout).then_some(()).ok_or(Absence::Slow("it is silent".into()))
    }

    pub async fn survey(&self, member: &Member, known_epoch: Epoch, timeout: Duration) -> Finding {
        let request = Request::from(ShardRequest::Report { known_epoch });
        let (is_own, other) = (member.id == self.name, self.reach(member));
        let asked = if is_own { Some(self) } else { other.as_deref() };
        if let Err(absence) = self.await_leader_of(asked, timeout).await {
            return Finding::absent(absence);
        }
        let mut finding = match is_own {
            true => self.finding(member, self.serve(request, 0).await),
            false => {
                match self.send(member, Headers::of(&self.store, member), (request, 1)).await {
                    Ok((other, result)) => other.finding(member, result),
                    Err(Miss::OtherStore(why)) => {
                        self.world.hit(CoverageMark::OtherStoreRefused);
                        Finding::absent(Absence::Stranger(why))
                    }
                    Err(Miss::NotTheMember) => Finding::absent(Absence::not_the_member()),
                    Err(_) => Finding::absent(Absence::Down("it has just gone".into())),
                }
            }
        };
        finding.store_id = self.reported_id.get().or(finding.store_id);
        match self.store.ownership().filter(|_| !is_own) {
            Some(own) => finding.checked_by(own.shard_map(), &member.id),
            None => finding,
        }
    }

    /// What the answer of this cluster tells somebody who has asked `member` for a report.
    fn finding(&self, member: &Member, result: Result<Answer, Failure>) -> Finding {
        let Ok(Answer::Shard(ShardAnswer::Report(report))) = result else {
            return Finding::absent(Absence::Slow("it gives no report".into()));
        };
        if let Some(report) = report.as_ref().filter(|it| it.cluster != member.id) {
            return Finding::absent(Absence::Stranger(report.cluster.to_string()));
        }
        Finding {
            report: Ok(report.map(|it| *it)),
            cluster_id: Some(self.id),
            store_id: StoreId::of(&self.store),
            level: self.store.cluster_level().into(),
            access: Some(self.access),
            encrypts: None,
            has_rights: with_rights(&self.store, |it| it.is_enabled()),
            has_own_quotas: has_own_quotas(&self.store),
            has_history: self.store.has_history(),
            vouches_for: self.vouches_until.get().unwrap_or_default().since(self.world.now()),
        }
    }
}
