//! Carries out the steps of `kv carp attach`, which [`Attach`] decides.

use std::ops::ControlFlow;
use std::time::{Duration, Instant, UNIX_EPOCH};

use carp::{Epoch, Member};
use futures_util::future::join_all;
use hyper::{Method, StatusCode};
use kv_api::failure::{Failure, Reason};
use kv_api::json::map_changes::{MapAttached, MapChanged};
use kv_api::json::problem::ProblemJson;
use kv_client::internal::pool::HttpRequest;
use kv_service::admin::AdminError;
use kv_service::admin::map_change::{check_scheme, map_refused_failure};
use kv_service::call::ForwardResult;
use kv_service::request::{Answer, Request};
use kv_service::rights::Principal;
use kv_service::sharding::attach::{Address, Attach, Attached, Heard, Input, Operator, Step, Wish};
use kv_service::sharding::steps::{Absence, REPORT_TIMEOUT};
use kv_service::sharding::{Holdings, ShardAnswer, ShardRequest};
use raft_core::node::random_bits;
use tokio::time::timeout_at;

use super::map_change::node_urls;
use super::settings::fetch_settings;
use super::shard_map::explain;
use super::upgrade::{self, FINISH_PATH};
use super::{Admin, Arrival, not_applied};
use crate::node::access::client::Client;
use crate::node::{KvNode, RequestOrigin};
use crate::sharding::remote::RemoteClusters;
use crate::spawn;

/// A wish that names nobody stands for this cluster, at the URLs of its nodes. Returns once all members have the map.
pub async fn attach(admin: Admin<'_>, mut wish: Wish) -> Result<MapAttached, AdminError> {
    let Admin { node, raft, .. } = admin;
    node.require_floor().map_err(not_applied)?;
    admin.confirm().await?;
    node.check_may_have_peers()?;
    let refuse = |why| explain(map_refused_failure(why));
    if wish.clusters.is_empty() && wish.forgotten.is_empty() {
        let no_name = || refuse("this cluster has no name; run kv carp attach NAME=URL".to_owned());
        wish.clusters
            .push(Member::new(node.cluster_name().ok_or_else(no_name)?, node_urls(node, raft)));
    }
    for member in &wish.clusters {
        member.validate().map_err(|it| refuse(it.to_string()))?;
        check_scheme(member, node.tls.is_used_by_clients)
            .map_err(|why| refuse(format!("cluster {} cannot be attached: {why}", member.id)))?;
    }
    let Attached { map, lost_slots } = run(admin, wish).await.map_err(explain)?;
    let map =
        MapChanged { changed: true, epoch: map.epoch().0, slots_left: Some(map.slots_to_move()) };
    Ok(MapAttached { map, lost_slots })
}

/// Gives all members their ids.
pub async fn fill_ids(node: &KvNode) -> Result<(), Failure> {
    let (client, deadline) = (Client::trusted(), Instant::now() + node.deadlines().change);
    let admin = Admin::new(Arrival::local(node, &client, deadline))?;
    let Attached { map, .. } = run(admin, Wish::default()).await?;
    log::info!("the shard map of epoch {} has the ids of all members", map.epoch());
    Ok(())
}

/// What this cluster holds, after all that it has acknowledged.
pub async fn own_holdings(node: &KvNode, deadline: Instant) -> Result<Holdings, Reason> {
    node.require_floor()?;
    let raft = node.require_serving()?;
    raft.read_barrier(deadline).await.map_err(|_| Reason::NoLeader)?;
    let store = raft.whole_view()?;
    let mut holdings =
        node.sharding.serving.with(|it| it.holdings(raft.now(), &store, raft.cluster.0));
    if let Some(callers) = holdings.callers.as_mut().filter(|_| !holdings.is_member) {
        let status = raft.handle.status();
        let peers = status.core.membership.members().filter(|(id, _)| *id != node.me.node_id);
        // A peer that is silent must not use up the time for the answer.
        let until = Instant::now() + deadline.saturating_duration_since(Instant::now()) / 2;
        let asks = peers.map(|(_, it)| timeout_at(until.into(), fetch_settings(node, &it.address)));
        for mut settings in join_all(Vec::from_iter(asks)).await.into_iter().flatten().flatten() {
            callers.append(
                &mut serde_json::from_value(settings["callers"].take()).unwrap_or_default(),
            );
        }
    }
    Ok(holdings)
}

async fn run(admin: Admin<'_>, wish: Wish) -> Result<Attached, Failure> {
    let Admin { node, raft, deadline, arrival } = admin;
    let operator = Operator {
        user: arrival.client.principal().clone(),
        deadlines: node.deadlines(),
        started_at: (raft.now(), UNIX_EPOCH.elapsed().unwrap_or_default()),
        deadline: raft.handle.time_of(deadline),
        random_bits: random_bits(),
    };
    let given = wish.clusters.iter().map(Address::from).collect();
    let (mut attach, mut input) = (Attach::new(wish, operator), Input::Done(Vec::new()));
    let driver = Driver { admin, given, remote: node.sharding.remote_clusters.without_store() };
    loop {
        let (now, step);
        now = raft.now();
        let stepped = spawn::blocking(move || (attach.step(now, input), attach)).await;
        (step, attach) = stepped.map_err(|error| map_refused_failure(error.to_string()))?;
        match step {
            ControlFlow::Continue(step) => input = driver.carry_out(step).await,
            ControlFlow::Break(result) => return result,
        }
    }
}

struct Driver<'a> {
    admin: Admin<'a>,
    remote: RemoteClusters,
    /// The addresses in the command.
    given: Vec<Address>,
}

impl Driver<'_> {
    async fn carry_out(&self, step: Step) -> Input {
        match step {
            Step::Ask(addresses, timeout) => {
                let asks = addresses.iter().map(|it| self.ask(it, timeout));
                Input::Heard(join_all(Vec::from_iter(asks)).await)
            }
            Step::Raise(addresses, user) => {
                let raises = addresses.iter().map(|it| self.raise(it, &user));
                Input::Done(join_all(Vec::from_iter(raises)).await)
            }
            Step::Order(orders, user) => {
                let sends = orders.into_iter().map(async |(address, cluster, map_json)| {
                    self.send(&address, &user, Request::SetMap { cluster, map_json }).await
                });
                Input::Done(join_all(Vec::from_iter(sends)).await)
            }
            Step::Wait(pause) => {
                tokio::time::sleep(pause).await;
                Input::Done(Vec::new())
            }
        }
    }

    async fn ask(&self, address: &Address, timeout: Duration) -> Heard {
        let node = self.admin.node;
        let Address::At(name, urls) = address else {
            return match own_holdings(node, Instant::now() + timeout).await {
                Ok(it) => Heard::Holdings(it.into(), Some(node.client_access())),
                Err(_) => Heard::Absent(Absence::Slow("it has no leader".to_owned())),
            };
        };
        let ask = async |url: &String, request: ShardRequest| {
            let (urls, deadline) = (std::slice::from_ref(url), Instant::now() + timeout);
            let request = (&Principal::Trusted, &request.into());
            self.remote.forward(name, urls, request, deadline, deadline, 1).await
        };
        let asks = urls.iter().map(async |url| {
            let asked_at = Instant::now();
            let answer = ask(url, ShardRequest::Holdings).await;
            let is_quick = asked_at.elapsed() < timeout.min(REPORT_TIMEOUT);
            let why = format!("each of its nodes is unreachable or has no leader; tried {urls:?}");
            match answer.result {
                ForwardResult::Answered(Ok(Answer::Shard(ShardAnswer::Holdings(it)))) => {
                    Heard::Holdings(it, answer.access)
                }
                // A closed port is an answer, and so is a proxy with no node behind it.
                ForwardResult::NothingSent | ForwardResult::Unanswered if is_quick => {
                    let report = ShardRequest::Report { known_epoch: Epoch(u64::MAX) };
                    match ask(url, report).await.result {
                        ForwardResult::Answered(_) if answer.raft_cluster.is_none() => {
                            Heard::OlderRelease
                        }
                        _ => Heard::Absent(Absence::Down(why)),
                    }
                }
                _ => Heard::Absent(Absence::Slow(why)),
            }
        });
        let heard =
            Heard::of_nodes(join_all(Vec::from_iter(asks)).await, self.given.contains(address));
        heard.unwrap_or(Heard::Absent(Absence::Down("it has no URL".to_owned())))
    }

    async fn raise(&self, address: &Address, user: &Principal) -> Result<(), Failure> {
        let (name, why) = match address {
            Address::Own => match upgrade::finish(self.admin).await {
                Ok(_) => return Ok(()),
                Err(AdminError::Failed(failure)) => return Err(failure),
                Err(AdminError::Refused(_, why)) => ("this cluster".to_owned(), why),
                Err(AdminError::AtLeader(_)) => {
                    ("this cluster".to_owned(), "Its leader refuses.".to_owned())
                }
            },
            Address::At(name, urls) => {
                let call = HttpRequest::new(Method::POST, FINISH_PATH);
                let timeout = self.admin.deadline.saturating_duration_since(Instant::now());
                let why =
                    match self.remote.send_to_any_node(name, urls, (user, &call), timeout).await {
                        Some(reply) if reply.status == StatusCode::OK => return Ok(()),
                        Some(reply) => ProblemJson::parse(&reply.body).detail,
                        None => "All its nodes have to run.".to_owned(),
                    };
                (format!("cluster {name}"), why)
            }
        };
        Err(map_refused_failure(format!(
            "{name} has to finish its upgrade first; see kv upgrade status. {why}"
        )))
    }

    async fn send(
        &self,
        address: &Address,
        user: &Principal,
        request: Request,
    ) -> Result<(), Failure> {
        let Admin { node, deadline, .. } = self.admin;
        let Address::At(name, urls) = address else {
            let origin = RequestOrigin::of(Client::new(user.clone(), None));
            return node.serve_request(request, deadline, origin).await.map(drop);
        };
        // A node that hangs must not take all the time.
        let deadline = deadline.min(Instant::now() + node.deadlines().work);
        match self.remote.forward(name, urls, (user, &request), deadline, deadline, 1).await.result
        {
            ForwardResult::Answered(result) => result.map(drop),
            _ => Err(Failure::from(Reason::Unreachable { cluster: name.clone() })),
        }
    }
}
