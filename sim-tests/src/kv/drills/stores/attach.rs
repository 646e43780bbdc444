//! Carries out the steps of `kv carp attach`.

use std::ops::ControlFlow;
use std::rc::Rc;
use std::time::Duration;

use carp::{ClusterName, Member};
use kv_api::failure::Failure;
use kv_service::admin::map_change::map_refused_failure;
use kv_service::request::{Answer, Request};
use kv_service::rights::Principal;
use kv_service::sharding::attach::{Address, Attach, Attached, Heard, Input, Operator, Step, Wish};
use kv_service::sharding::steps::Absence;
use kv_service::sharding::{Holdings, ShardAnswer, ShardRequest};
use kv_service::store::level::{LEVEL_MAX, encode_raise};
use kv_service::store::shared::SharedStore;
use raft_core::internal::Deadlines;

use super::cluster::Cluster;
use super::network::Headers;

/// `kv carp attach`, with the name and URL of each of these clusters.
pub(super) fn attaching<'a>(clusters: impl IntoIterator<Item = &'a Rc<Cluster>>) -> Wish {
    Wish { clusters: clusters.into_iter().map(|it| it.member()).collect(), ..Wish::default() }
}

/// `kv carp forget --accept-data-loss`.
pub(super) fn forgetting(names: &[ClusterName]) -> Wish {
    Wish { forgotten: names.to_vec(), accepts_data_loss: true, ..Wish::default() }
}

/// A command that is under way.
pub(super) struct Command<'a> {
    via: &'a Cluster,
    attach: Attach,
    /// The result of the last step.
    pub input: Input,
}

impl Command<'_> {
    pub fn step(&mut self) -> ControlFlow<Result<Attached, Failure>, Step> {
        let input = std::mem::replace(&mut self.input, Input::Done(Vec::new()));
        self.attach.step(self.via.world.now(), input)
    }

    pub async fn carry_out(&mut self, step: Step) {
        self.input = self.via.carry_out_attach(step).await;
    }

    pub async fn finish(mut self) -> Result<Attached, Failure> {
        loop {
            match self.step() {
                ControlFlow::Continue(step) => self.carry_out(step).await,
                ControlFlow::Break(result) => return result,
            }
        }
    }
}

impl Cluster {
    pub async fn attach(&self, wish: Wish) -> Result<Attached, Failure> {
        self.begin_attach(self.world.operator(), wish).finish().await
    }

    pub fn begin_attach(&self, user: Principal, wish: Wish) -> Command<'_> {
        let world = &self.world;
        let operator = Operator {
            user,
            deadlines: Deadlines::default(),
            started_at: (world.now(), world.unix_time()),
            deadline: world.now() + self.change_timeout.get(),
            random_bits: world.below(u64::MAX),
        };
        Command { via: self, attach: Attach::new(wish, operator), input: Input::Done(Vec::new()) }
    }

    async fn carry_out_attach(&self, step: Step) -> Input {
        let executor = &self.world.executor;
        match step {
            Step::Ask(addresses, timeout) => Input::Heard(
                executor.join_all(addresses.iter().map(|it| self.hear(it, timeout))).await,
            ),
            Step::Raise(addresses, _) => {
                Input::Done(executor.join_all(addresses.iter().map(|it| self.raise(it))).await)
            }
            Step::Order(orders, user) => {
                let sends = orders.into_iter().map(async |(address, cluster, map_json)| {
                    self.order(&address, &user, Request::SetMap { cluster, map_json }).await
                });
                Input::Done(executor.join_all(sends).await)
            }
            Step::Wait(pause) => {
                self.world.sleep(pause).await;
                Input::Done(Vec::new())
            }
        }
    }

    pub async fn holdings(&self) -> Holdings {
        self.world.delay().await;
        self.serving.borrow_mut().holdings(self.world.now(), &self.store.view(), self.id)
    }

    async fn hear(&self, address: &Address, timeout: Duration) -> Heard {
        let member = member_at(address);
        let other = member.as_ref().and_then(|it| self.reach(it));
        let asked = if member.is_some() { other.as_deref() } else { Some(self) };
        if let Err(absence) = self.await_leader_of(asked, timeout).await {
            return Heard::Absent(absence);
        }
        let Some(member) = member else {
            return Heard::Holdings(self.holdings().await.into(), Some(self.access));
        };
        match self
            .send(&member, Headers::default(), (Request::from(ShardRequest::Holdings), 1))
            .await
        {
            Ok((other, Ok(Answer::Shard(ShardAnswer::Holdings(it))))) => {
                Heard::Holdings(it, Some(other.access))
            }
            _ => Heard::Absent(Absence::Down("it has just gone".into())),
        }
    }

    async fn raise(&self, address: &Address) -> Result<(), Failure> {
        self.world.delay().await;
        let silence =
            || map_refused_failure("a cluster has to finish its upgrade first".to_owned());
        let other = member_at(address).map(|it| self.reach(&it).ok_or_else(silence)).transpose()?;
        other.as_deref().unwrap_or(self).apply(&encode_raise(LEVEL_MAX));
        Ok(())
    }

    async fn order(
        &self,
        address: &Address,
        user: &Principal,
        request: Request,
    ) -> Result<(), Failure> {
        let Some(member) = member_at(address) else {
            return self.serve_as(user.clone(), request, 0).await.map(drop);
        };
        let request = user.enclose(&request, &SharedStore::new());
        let sent = self.send(&member, Headers::default(), (request, 1)).await;
        sent.map_err(|it| it.failure(&member))?.1.map(drop)
    }
}

/// `None` for the cluster that runs the command.
fn member_at(address: &Address) -> Option<Member> {
    let Address::At(name, urls) = address else { return None };
    Some(Member::new(name.clone(), urls.clone()))
}
