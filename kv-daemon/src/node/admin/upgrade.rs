//! Raises the level of the cluster, and checks the programs of the nodes that form or join it. The rules are in
//! [`raft_core::level`]; this file asks the members and reads the clock.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures_util::future::join_all;
use hyper::{HeaderMap, Method, StatusCode};
use kv_api::failure::Reason;
use kv_api::json::upgrade::{LEVEL_FLOOR, MemberLevels, UpgradeStatus};
use kv_service::admin::members::FLAG_ADVICE;
use kv_service::admin::rise::{Answers, RiseStep, can_talk_to, next_rise, too_old};
use kv_service::admin::{AdminError, Refusal, to_sentence};
use kv_service::rights::Principal;
use kv_service::store::level::{LEVEL_MAX, encode_raise_with_random_bits};
use raft_core::consensus::event::ProposalRefusal;
use raft_core::internal::Deadlines;
use raft_core::internal::bootstrap::{Hello, NodeState};
use raft_core::level::{UpgradeStep, next_step};
use raft_core::membership::Membership;
use raft_core::node::random_bits;
use raft_core::proposals::Outcome;
use raft_core::types::NodeId;

use super::Admin;
use super::forward::{decode, encode};
use crate::node::{KvNode, RunningRaft};
use crate::transport::discovery::{NodeAnswer, fetch_hello, send_as};
use crate::transport::headers::problem_detail;
use crate::transport::http1::unexpected_status_message;
use crate::transport::levels::{NodeLevels, PrepareLevel};

pub(super) const FINISH_PATH: &str = "/cluster/upgrade/finish";

pub const RETRY_INTERVAL: Duration = Duration::from_millis(10);

/// The level of the cluster, and the levels that its members support.
pub async fn status(node: &KvNode, deadline: Instant) -> Result<UpgradeStatus, AdminError> {
    let raft = node.require_serving().map_err(AdminError::not_applied)?;
    // A node that is catching up knows neither the members nor the level.
    raft.read_barrier(deadline).await.map_err(|_| Reason::NoLeader)?;
    Ok(survey(node, raft, 0, deadline).await.to_status())
}

/// Raises the level to the highest that the members support.
pub async fn finish(admin: Admin<'_>) -> Result<UpgradeStatus, AdminError> {
    // Ask the members before forwarding, because the leader may be too old to know this request.
    if !admin.raft.handle.status().is_leader() {
        survey(admin.node, admin.raft, 0, admin.deadline).await.unless_blocked()?;
    }
    match admin.forward(Method::POST, FINISH_PATH, Bytes::new()).await? {
        Some(answer) => decode(&answer),
        None => raise(admin.node, admin.raft, admin.deadline).await?.unless_blocked(),
    }
}

type LevelsOfMembers = BTreeMap<NodeId, Result<NodeLevels, String>>;

/// The answers of all members, and what follows from them.
pub struct Survey {
    level: u32,
    pub membership: Membership,
    answers: LevelsOfMembers,
    pub next_step: RiseStep,
}

/// Asks all members for their levels, after they have prepared `level_to_prepare`. Level 0 changes
/// nothing.
pub(in crate::node) async fn survey(
    node: &KvNode,
    raft: &RunningRaft,
    level_to_prepare: u32,
    deadline: Instant,
) -> Survey {
    let deadlines = node.deadlines_until(deadline);
    let membership = raft.handle.status().core.membership.clone();
    let ask = async |(id, address): (NodeId, String)| match id == node.me.node_id {
        true => (id, NodeLevels::prepare(raft.handle.level_mark(), level_to_prepare).await),
        false => (id, ask_node(node, &address, id, level_to_prepare, deadlines).await),
    };
    // Only a leader records a new address, and old data gets a leader only by these answers.
    let address_of = |(id, _)| Some((id, node.driver().address_of(id, &membership)?));
    let members = Vec::from_iter(membership.members().filter_map(address_of));
    let answers = BTreeMap::from_iter(join_all(members.into_iter().map(ask)).await);
    let (store, own) = (raft.store.view(), raft.handle.level_mark().report());
    let next_step = match store.level() < LEVEL_FLOOR {
        true => next_rise(&store, own, &membership, &answers_of(&answers)),
        false => RiseStep::Level(next_finishing_step(node, store.level(), &membership, &answers)),
    };
    Survey { level: store.level(), membership, answers, next_step }
}

fn next_finishing_step(
    node: &KvNode,
    level: u32,
    membership: &Membership,
    answers: &LevelsOfMembers,
) -> UpgradeStep {
    let reports = answers.iter().map(|(id, it)| (*id, it.clone().map(|levels| levels.report())));
    match next_step(level, membership, &reports.collect()) {
        UpgradeStep::Done if level < LEVEL_MAX && !membership.is_empty() => {
            UpgradeStep::TooOld(format!(
                "level {LEVEL_MAX} needs every member, but {} runs with --max-level: start it without that flag",
                node.me.name
            ))
        }
        UpgradeStep::TooOld(why) => UpgradeStep::TooOld(format!("{why}, and {FLAG_ADVICE}")),
        step => step,
    }
}

fn answers_of(levels: &LevelsOfMembers) -> Answers {
    levels.iter().map(|(id, it)| (*id, it.clone().map(|levels| levels.answer()))).collect()
}

impl Survey {
    pub fn answers(&self) -> Answers {
        answers_of(&self.answers)
    }

    /// The status, unless a member keeps the level from rising.
    pub fn unless_blocked(&self) -> Result<UpgradeStatus, AdminError> {
        let status = self.to_status();
        let Some(why) = &status.problem else { return Ok(status) };
        let is_too_old = matches!(self.next_step, RiseStep::Level(UpgradeStep::TooOld(_)));
        let refusal = if is_too_old { Refusal::MemberTooOld } else { Refusal::MemberSilent };
        Err(refusal.because(to_sentence(why)))
    }

    fn to_status(&self) -> UpgradeStatus {
        let mut status = UpgradeStatus::default();
        for (id, member) in self.membership.members() {
            let mut levels = MemberLevels::default();
            levels.id.clone_from(&member.name);
            match self.answers[&id].clone() {
                Ok(NodeLevels { version, max_level, prepared_level, .. }) => {
                    (levels.version, levels.max_level) = (Some(version), Some(max_level));
                    levels.prepared_level = Some(prepared_level);
                }
                Err(why) => levels.problem = Some(why),
            }
            status.members.push(levels);
        }
        status.members.sort_by(|a, b| a.id.cmp(&b.id));
        status.level = self.level;
        status.max_level =
            status.members.iter().filter_map(|it| it.max_level).fold(self.level, u32::max);
        if let RiseStep::Level(UpgradeStep::TooOld(why) | UpgradeStep::Silent(why)) =
            &self.next_step
        {
            status.problem = Some(match status.describe_prepared_members() {
                Some(prepared) => format!("{why}; {prepared}"),
                None => why.clone(),
            });
        }
        status
    }
}

/// Raises the level as far as the members allow; only the leader can do this. The last survey says
/// whether the upgrade is done.
pub(in crate::node) async fn raise(
    node: &KvNode,
    raft: &RunningRaft,
    deadline: Instant,
) -> Result<Survey, AdminError> {
    let mut level_to_prepare = 0;
    while Instant::now() < deadline {
        if node.require_floor().is_err() {
            // The rise depends on what the rest of the log does to the store.
            raft.read_barrier(deadline).await.map_err(|_| Reason::NoLeader)?;
        }
        let survey = survey(node, raft, level_to_prepare, deadline).await;
        match survey.next_step {
            RiseStep::ConfirmMap(command) => {
                match raft.handle.propose(command, Some(deadline)).await {
                    Outcome::Applied { .. } => log::info!("the shard map of 0.1.0 is in force"),
                    outcome => return Err(AdminError::of_proposal(&outcome)),
                }
            }
            RiseStep::Level(UpgradeStep::Prepare(level)) => level_to_prepare = level,
            RiseStep::Level(UpgradeStep::Raise(confirmation)) => {
                let level = confirmation.level();
                let command = encode_raise_with_random_bits(level, random_bits());
                match raft.handle.raise_level(confirmation, command, Some(deadline)).await {
                    Outcome::Applied { .. } => log::info!("the cluster is at level {level}"),
                    // A member has joined meanwhile.
                    Outcome::Refused(ProposalRefusal::Busy) => {
                        tokio::time::sleep(RETRY_INTERVAL).await
                    }
                    outcome => return Err(AdminError::of_proposal(&outcome)),
                }
            }
            RiseStep::Level(_) => return Ok(survey),
        }
    }
    Err(AdminError::not_applied(Reason::Deadline))
}

/// One attempt, here or at the leader. The next survey shows whether it has worked.
pub(in crate::node) async fn finish_on_leader(
    node: &KvNode,
    raft: &RunningRaft,
    deadline: Instant,
) {
    let status = raft.handle.status();
    if status.is_leader() {
        let _ = raise(node, raft, deadline).await;
    } else if let Some(leader) = status.leader().and_then(|id| status.core.membership.member(id)) {
        let _ =
            post(node, &leader.address, FINISH_PATH, Bytes::new(), node.deadlines_until(deadline))
                .await;
    }
}

/// Asks the node `id` at `address` to prepare a level. The error says why there is no answer.
pub(crate) async fn ask_node(
    node: &KvNode,
    address: &str,
    id: NodeId,
    level: u32,
    deadlines: Deadlines,
) -> Result<NodeLevels, String> {
    let request = encode(&PrepareLevel { node_id: id, level });
    let NodeAnswer { status, body } =
        post(node, address, "/raft/level", request, deadlines).await?;
    match status {
        StatusCode::OK => serde_json::from_slice(&body).map_err(|error| error.to_string()),
        // A program without levels, or a stranger.
        StatusCode::NOT_FOUND => {
            match fetch_hello(address, node.tls.between_nodes.as_deref(), deadlines).await? {
                Hello { identity, version, .. } if identity.node_id == id => {
                    Ok(NodeLevels { version, max_level: 0, prepared_level: 0, floor: None })
                }
                hello => Err(format!("another node is at its address: {}", hello.identity)),
            }
        }
        _ => Err(unexpected_status_message(status, &problem_detail(&body))),
    }
}

/// Fails unless a new node may form a cluster with the node at `address`, or join its cluster.
pub(in crate::node) async fn check_program(
    node: &KvNode,
    address: &str,
    hello: &Hello,
) -> Result<(), String> {
    if hello.version == env!("CARGO_PKG_VERSION") {
        return Ok(());
    }
    let levels = ask_node(node, address, hello.identity.node_id, 0, node.deadlines()).await?;
    if !can_talk_to(levels.max_level) {
        return Err(too_old(&hello.identity.name));
    }
    if !levels.answer().is_older_release || matches!(hello.state, NodeState::Formed { .. }) {
        return Ok(());
    }
    // As the first leader, it would leave the cluster at level 0.
    if levels.max_level < node.level_max {
        return Err(format!(
            "it runs {}: start all nodes of a new cluster with the same release, or this one with --max-level {}",
            hello.version, levels.max_level
        ));
    }
    ask_node(node, address, hello.identity.node_id, LEVEL_FLOOR, node.deadlines()).await.map(drop)
}

/// Marks a request that no operator has made, so that it stays out of the audit log.
pub static OWN_ACCORD: hyper::header::HeaderName =
    hyper::header::HeaderName::from_static("kv-own-accord");

async fn post(
    node: &KvNode,
    address: &str,
    path: &str,
    body: Bytes,
    deadlines: Deadlines,
) -> Result<NodeAnswer, String> {
    let (tls, headers) =
        (node.tls.between_nodes.as_deref(), HeaderMap::from_iter([(OWN_ACCORD.clone(), 1.into())]));
    Ok(send_as(
        &Principal::Trusted,
        address,
        tls,
        (Method::POST, path),
        body,
        headers,
        deadlines.work,
    )
    .await?)
}
