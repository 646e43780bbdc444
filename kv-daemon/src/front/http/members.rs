//! Handlers that show and change the members of this cluster, and transfer leadership:
//! `/cluster/nodes`, `POST /cluster/leader`. Only the leader can change the members, so other nodes
//! forward such a request to it. `raft_core` decides which changes are allowed.

use std::time::{Duration, Instant};

use bytes::Bytes;
use raft_core::bootstrap::{Hello, PeerSpec, admit, check_removal, hex_id};
use raft_core::consensus::event::{MembershipChange, MembershipRefusal, TransferFailure};
use raft_core::membership::{LearnerGoal, Member};
use raft_core::node::NodeStatus;
use raft_core::replica::MembershipFailure;
use raft_core::types::{LogPosition, NodeId};
use serde::de::DeserializeOwned;
use serde_json::json;
use warp::http::{Method, StatusCode};

use super::leader_request::{LeaderRequest, leader_lost, not_applied};
use super::reply::{self, Problem, Response};
use super::request::{HttpError, RequestContext, parse_json};
use crate::admin::upgrade;
use crate::cluster::discovery;
use crate::node::{KvNode, RunningRaft, name_of};
use crate::observe::{members, status};
use crate::telemetry::log_lines::node_names;
use kv_client::json::members::{AddMemberRequest, TransferLeaderRequest, UpdateMemberRequest};
use kv_client::tls::ClientTls;
use kv_service::request::{Failure, Outcome, Reason};

const BODY_BYTES_MAX: u64 = 16 << 10;
/// How long the leader waits for answers from the remaining voters before it removes a voter.
const VOTER_ANSWER_TIMEOUT: Duration = Duration::from_secs(1);
const VOTER_POLL_INTERVAL: Duration = Duration::from_millis(10);
/// How often a removal, or a request with `?wait`, checks whether the change is complete.
const CHANGE_POLL_INTERVAL: Duration = Duration::from_millis(25);

/// `GET /cluster/nodes`: the members, as in `/cluster/status`.
pub async fn list(mut context: RequestContext<'_>) -> Result<Response, HttpError> {
    context.refuse_unknown_params_and_conditions()?;
    let members = members::member_statuses(context.node, context.require_serving()?);
    Ok(reply::json(StatusCode::OK, &members, context.pretty))
}

/// `GET /cluster/nodes/{id}`: one member, by its name or its node id.
pub async fn show(mut context: RequestContext<'_>) -> Result<Response, HttpError> {
    context.refuse_unknown_params_and_conditions()?;
    let raft = context.require_serving()?;
    let id = require_member(&raft.handle.status(), context.path_param)?;
    Ok(member_response(context.node, raft, id, StatusCode::OK, context.pretty))
}

/// `POST /cluster/nodes`: adds the node at an address. Answers 200 if the node already has its
/// requested role (voter or read replica), and 202 if it does not yet. With `?wait`, the answer is
/// delayed until the node has that role.
pub async fn add(mut context: RequestContext<'_>) -> Result<Response, HttpError> {
    let (should_wait, hops) = take_flag_and_hops(&mut context, "wait")?;
    let (request, body): (AddMemberRequest, Bytes) = read_json_body(
        &mut context,
        r#"{"address":"localhost:8004"}, and optionally "id" and "voter":false"#,
    )
    .await?;
    let (node, raft, pretty) =
        (context.node, context.require_serving_for_change()?, context.pretty);
    let deadline = context.deadline;
    let query_flag = should_wait.then_some("wait");
    let request_to_leader = LeaderRequest {
        method: Method::POST,
        path: "/cluster/nodes",
        query_flag,
        body,
        hops,
        deadline,
    };
    if let Some(response) = request_to_leader.forward(node, raft, context.headers).await? {
        return Ok(response);
    }
    let address = &request.address;
    let hello = fetch_hello(address, node.tls.between_nodes.as_deref()).await?;
    let (name, id) = (&hello.identity.name, hello.identity.node_id);
    if let Some(wanted) =
        request.id.filter(|wanted| *wanted != *name && *wanted != status::node_id_hex(id))
    {
        let detail =
            format!("The node at {address} is {name} ({}), not {wanted}.", status::node_id_hex(id));
        return Err(conflict_error("another-node", detail));
    }
    let node_status = raft.handle.status();
    let now = raft.handle.now();
    let silent_for = |id| node_status.core.silent_for(id, now);
    let membership = &node_status.core.membership;
    let admission = admit(&hello, raft.cluster, membership, request.voter, silent_for);
    let (member, goal) =
        admission.map_err(|why| conflict_error("not-admitted", reply::to_sentence(&why)))?;
    if !request.voter && membership.is_voter(id) {
        return Err(demotion_error());
    }
    let report = upgrade::prepare_joining_node(node, raft, (&hello.identity, address)).await;
    let report = report.map_err(|why| conflict_error("not-admitted", reply::to_sentence(&why)))?;
    if let LearnerGoal::Replacement(replaced_id) = goal {
        log::warn!(
            "{} takes the place of {}, which has not answered for {} s",
            hello.identity,
            name_of(&node_status, replaced_id),
            silent_for(replaced_id).as_secs()
        );
    }
    node_names::register([(id, &*member.name)]);
    let change = MembershipChange::Add { id, member, goal };
    explain_failure(raft, raft.handle.admit(change, report, Some(deadline)).await)?;
    wait_for_role_and_respond(node, raft, id, should_wait.then_some(deadline), pretty).await
}

/// `PATCH /cluster/nodes/{id}`: changes the address of a member, or makes a read replica a voter.
pub async fn update(mut context: RequestContext<'_>) -> Result<Response, HttpError> {
    let (should_wait, hops) = take_flag_and_hops(&mut context, "wait")?;
    let (request, body): (UpdateMemberRequest, Bytes) =
        read_json_body(&mut context, r#"{"address":"localhost:8004"} or {"voter":true}"#).await?;
    let name_or_id = context.path_param;
    update_member(context, name_or_id, (request, body), should_wait, hops).await
}

/// `POST /cluster/nodes/{id}/promote`: the same as `PATCH` with `{"voter":true}`.
pub async fn promote(mut context: RequestContext<'_>) -> Result<Response, HttpError> {
    let path_param = context.path_param;
    let name_or_id = path_param.strip_suffix("/promote");
    let name_or_id =
        name_or_id.ok_or_else(|| Problem::no_route(&format!("/cluster/nodes/{path_param}")))?;
    let (should_wait, hops) = take_flag_and_hops(&mut context, "wait")?;
    let request = UpdateMemberRequest { address: None, voter: Some(true) };
    let body = Bytes::from(json!(request).to_string());
    update_member(context, name_or_id, (request, body), should_wait, hops).await
}

/// Changes the member whose name or node id is `name_or_id`. `body` is the request as JSON, which a
/// follower forwards to the leader.
async fn update_member(
    context: RequestContext<'_>,
    name_or_id: &str,
    (request, body): (UpdateMemberRequest, Bytes),
    should_wait: bool,
    hops: u8,
) -> Result<Response, HttpError> {
    let (node, raft, pretty) =
        (context.node, context.require_serving_for_change()?, context.pretty);
    let deadline = context.deadline;
    let (path, query_flag) =
        (format!("/cluster/nodes/{name_or_id}"), should_wait.then_some("wait"));
    let request_to_leader =
        LeaderRequest { method: Method::PATCH, path: &path, query_flag, body, hops, deadline };
    if let Some(response) = request_to_leader.forward(node, raft, context.headers).await? {
        return Ok(response);
    }
    let node_status = raft.handle.status();
    let id = require_member(&node_status, name_or_id)?;
    if request.voter == Some(false) && node_status.core.membership.is_voter(id) {
        return Err(demotion_error());
    }
    if let Some(address) = request.address {
        let identity = fetch_hello(&address, node.tls.between_nodes.as_deref()).await?.identity;
        if identity.node_id != id {
            let detail = format!("The node at {address} is {identity}, not this member.");
            return Err(conflict_error("another-node", detail));
        }
        let member = Member { name: identity.name, address: identity.address };
        commit_change(raft, MembershipChange::Update { id, member }, deadline).await?;
    }
    if request.voter == Some(true) {
        commit_change(raft, MembershipChange::Promote(id), deadline).await?;
    }
    wait_for_role_and_respond(node, raft, id, should_wait.then_some(deadline), pretty).await
}

/// `DELETE /cluster/nodes/{id}`: removes a member. Answers 204 once it is removed, or 202 if the
/// removal is still in progress when the request times out. If there is no such member, answers
/// 204; if the request has the parameter `?existing`, answers 404 instead.
pub async fn remove(mut context: RequestContext<'_>) -> Result<Response, HttpError> {
    let (must_exist, hops) = take_flag_and_hops(&mut context, "existing")?;
    let raft = context.require_serving_for_change()?;
    let (name_or_id, deadline) = (context.path_param, context.deadline);
    let (path, query_flag) =
        (format!("/cluster/nodes/{name_or_id}"), must_exist.then_some("existing"));
    let body = Bytes::new();
    let request_to_leader =
        LeaderRequest { method: Method::DELETE, path: &path, query_flag, body, hops, deadline };
    if let Some(response) = request_to_leader.forward(context.node, raft, context.headers).await? {
        return Ok(response);
    }
    let status_before = raft.handle.status();
    let Some(id) = find_member(&status_before, name_or_id)? else {
        // This node may have been deposed without knowing it, and the new leader may have added the
        // member. So pass a read barrier, which brings this node up to date, and look again. If the
        // member appears, or the barrier fails, tell the client that nothing was applied.
        let barrier = raft.handle.read_barrier(Some(deadline)).await;
        let status_after = raft.handle.status();
        return match (barrier, find_member(&status_after, name_or_id)?) {
            (Err(_), _) | (_, Some(_)) => Err(not_applied(Reason::NoLeader)),
            (Ok(_), None) if must_exist => Err(no_member_error(&status_after, name_or_id)),
            (Ok(_), None) => Ok(reply::empty(StatusCode::NO_CONTENT)),
        };
    };
    check_majority_without(raft, id, deadline).await?;
    commit_change(raft, MembershipChange::Remove(id), deadline).await?;
    log::info!("removing {} on request", name_of(&status_before, id));
    while raft.handle.status().core.committed_membership.contains(id) {
        if deadline <= Instant::now() {
            return Ok(reply::empty(StatusCode::ACCEPTED));
        }
        tokio::time::sleep(CHANGE_POLL_INTERVAL).await;
    }
    Ok(reply::empty(StatusCode::NO_CONTENT))
}

/// `POST /cluster/leader`: transfers leadership to the node named in the body (`{"id": "node2"}`).
/// Without a body, the most up-to-date follower is chosen. Answers once the chosen node is the
/// leader. The answer has that node's name, and says whether the leader has changed.
pub async fn transfer(mut context: RequestContext<'_>) -> Result<Response, HttpError> {
    context.refuse_unknown_params_and_conditions()?;
    let hops = context.origin()?.hops;
    let (request, body) = match context.read_body(BODY_BYTES_MAX).await?.bytes {
        empty if empty.is_empty() => (TransferLeaderRequest::default(), empty),
        bytes => (parse_json(&bytes, r#"{"id":"node2"}"#)?, bytes),
    };
    let (raft, deadline) = (context.require_serving_for_change()?, context.deadline);
    let (method, path, query_flag) = (Method::POST, "/cluster/leader", None);
    let request_to_leader = LeaderRequest { method, path, query_flag, body, hops, deadline };
    if let Some(response) = request_to_leader.forward(context.node, raft, context.headers).await? {
        return Ok(response);
    }
    let status = raft.handle.status();
    let target = request.id.map(|name_or_id| require_member(&status, &name_or_id)).transpose()?;
    let leader_response = |id, changed| {
        let leader = json!({ "id": name_of(&status, id), "changed": changed });
        Ok(reply::json(StatusCode::OK, &leader, context.pretty))
    };
    if target == Some(context.node.me.node_id) {
        return leader_response(context.node.me.node_id, false);
    }
    let tokio_deadline = tokio::time::Instant::from_std(deadline);
    let failure = match tokio::time::timeout_at(
        tokio_deadline,
        raft.handle.transfer_leadership(target),
    )
    .await
    {
        Ok(Ok(leader)) => {
            log::info!("transferred leadership to {} on request", name_of(&status, leader));
            return leader_response(leader, true);
        }
        Ok(Err(failure)) => failure,
        Err(_) => return Err(Failure::from_reason(Reason::Deadline).into()),
    };
    Err(match failure {
        TransferFailure::NotLeader => Failure::from_reason(Reason::NoLeader).into(),
        TransferFailure::Stopped => Failure::from_reason(Reason::ShuttingDown).into(),
        TransferFailure::NoSuchVoter => Problem::new(
            StatusCode::CONFLICT,
            "no-voter",
            "there is no such voter",
            "Only another voter can become the leader; GET /cluster/status lists them.",
        ),
        TransferFailure::TimedOut => Problem::new(
            StatusCode::GATEWAY_TIMEOUT,
            "transfer",
            "the other node did not take over in time",
            "This node is still the leader. GET /cluster/status shows which nodes are behind.",
        ),
        TransferFailure::InProgress => Problem::new(
            StatusCode::CONFLICT,
            "transfer-in-progress",
            "a leadership transfer is already in progress",
            "Try again when it has finished.",
        )
        .with_retry_after(Duration::from_secs(1)),
    })
}

fn demotion_error() -> HttpError {
    let detail = "A voter cannot become a read replica. Remove the node, and add it again as one.";
    conflict_error("voter", detail.to_owned())
}

/// Asks the node at `address` (`host:port`) for its hello: its identity and its state.
async fn fetch_hello(address: &str, tls: Option<&ClientTls>) -> Result<Hello, HttpError> {
    if let Err(why) = address.parse::<PeerSpec>() {
        return Err(Problem::invalid(format!("`address`: {why}.")));
    }
    discovery::fetch_hello(address, tls).await.map_err(|why| {
        conflict_error(
            "no-answer",
            format!("No node answers at {address} ({why}). Start it first."),
        )
    })
}

/// Returns whether the query parameter `flag` is set, and how many times the request has been
/// forwarded. Refuses any other parameter.
fn take_flag_and_hops(
    context: &mut RequestContext<'_>,
    flag: &str,
) -> Result<(bool, u8), HttpError> {
    let is_set = context.params.take_flag(flag)?;
    context.refuse_unknown_params_and_conditions()?;
    Ok((is_set, context.origin()?.hops))
}

/// Reads and parses the body. Also returns the raw bytes, which a follower forwards to the leader.
/// `example` is a valid body, for the error message.
async fn read_json_body<T: DeserializeOwned>(
    context: &mut RequestContext<'_>,
    example: &str,
) -> Result<(T, Bytes), HttpError> {
    let bytes = context.read_body(BODY_BYTES_MAX).await?.bytes;
    Ok((parse_json(&bytes, example)?, bytes))
}

/// Checks that the cluster keeps a majority without the node `leaving_id`: waits until enough of
/// the remaining voters have answered the leader since this request arrived.
async fn check_majority_without(
    raft: &RunningRaft,
    leaving_id: NodeId,
    deadline: Instant,
) -> Result<(), HttpError> {
    let (asked_at, give_up_at) =
        (raft.handle.now(), deadline.min(Instant::now() + VOTER_ANSWER_TIMEOUT));
    loop {
        let status = raft.handle.status();
        let has_answered = |id| status.has_answered_since(id, asked_at);
        let Err(shortfall) = check_removal(&status.core.membership, leaving_id, has_answered)
        else {
            return Ok(());
        };
        if give_up_at <= Instant::now() {
            return Err(no_quorum_error(shortfall.voters, shortfall.needed, shortfall.answered));
        }
        tokio::time::sleep(VOTER_POLL_INTERVAL).await;
    }
}

fn no_quorum_error(voters: usize, needed: usize, answered: usize) -> HttpError {
    conflict_error(
        "no-quorum",
        format!(
            "The change needs a majority of both the old and the new voters. Only {answered} \
             of {voters} voters can be reached, but {needed} are needed. Start more of them, or if \
             they are lost for good, see kv recover."
        ),
    )
}

/// Proposes a membership change, and waits until it is committed. Only the leader can do this.
async fn commit_change(
    raft: &RunningRaft,
    change: MembershipChange,
    deadline: Instant,
) -> Result<(), HttpError> {
    explain_failure(raft, raft.handle.change_membership(change, Some(deadline)).await)
}

fn explain_failure(
    raft: &RunningRaft,
    result: Result<LogPosition, MembershipFailure>,
) -> Result<(), HttpError> {
    let refusal = match result {
        Ok(_) => return Ok(()),
        Err(MembershipFailure::NotApplied) => return Err(leader_lost(Outcome::NotApplied)),
        Err(MembershipFailure::Unknown(_)) => return Err(leader_lost(Outcome::Unknown)),
        Err(MembershipFailure::Refused(refusal)) => refusal,
    };
    let status = raft.handle.status();
    let name = |id: NodeId| name_of(&status, id);
    Err(match refusal {
        MembershipRefusal::NotLeader { .. } => not_applied(Reason::NoLeader),
        MembershipRefusal::Stopped => not_applied(Reason::ShuttingDown),
        MembershipRefusal::NotReady => retry_soon_error(
            "The leader was elected a moment ago, or is transferring leadership.".to_owned(),
        ),
        MembershipRefusal::InProgress { position } => retry_soon_error(format!(
            "Another membership change has been in progress since entry {position}; GET \
             /cluster/status shows it."
        )),
        MembershipRefusal::NoSuchMember { id } => {
            no_member_error(&status, &status::node_id_hex(id))
        }
        MembershipRefusal::InUse { by } => {
            conflict_error("in-use", format!("{} has the same name or address.", name(by)))
        }
        MembershipRefusal::TooMany { members_max } => conflict_error(
            "too-many-members",
            format!("A cluster has at most {members_max} members."),
        ),
        MembershipRefusal::LastVoter => conflict_error(
            "last-voter",
            "It is the only voter, and has all the data. To move the data to another node, start \
             that node with --join, wait until it has caught up, and then remove this one."
                .to_owned(),
        ),
        MembershipRefusal::NoQuorum { voters, needed, reachable } => {
            no_quorum_error(voters, needed, reachable)
        }
    })
}

/// Responds with the member's status: 200 if the member has its requested role (voter or read
/// replica), and 202 if it does not yet.
///
/// If `wait_until` is set, first waits until the member has the role or that time has come. Stops
/// waiting early if the member can get the role only after another node is added.
async fn wait_for_role_and_respond(
    node: &KvNode,
    raft: &RunningRaft,
    id: NodeId,
    wait_until: Option<Instant>,
    pretty: bool,
) -> Result<Response, HttpError> {
    loop {
        let membership = raft.handle.status().core.committed_membership.clone();
        let has_requested_role = membership.contains(id)
            && !membership.is_joint()
            && !members::will_become_voter(&membership, id);
        let needs_another_node = || {
            let members = members::member_statuses(node, raft);
            members
                .iter()
                .any(|it| it.node_id == status::node_id_hex(id) && it.waiting_reason.is_some())
        };
        let is_wait_over = wait_until.is_none_or(|until| until <= Instant::now());
        if has_requested_role || is_wait_over || needs_another_node() {
            let code = if has_requested_role { StatusCode::OK } else { StatusCode::ACCEPTED };
            return Ok(member_response(node, raft, id, code, pretty));
        }
        tokio::time::sleep(CHANGE_POLL_INTERVAL).await;
    }
}

fn member_response(
    node: &KvNode,
    raft: &RunningRaft,
    id: NodeId,
    code: StatusCode,
    pretty: bool,
) -> Response {
    let members = members::member_statuses(node, raft);
    match members.iter().find(|member| member.node_id == status::node_id_hex(id)) {
        Some(member) => reply::json(code, member, pretty),
        None => reply::empty(StatusCode::NO_CONTENT),
    }
}

/// The member with this name or node id.
fn require_member(status: &NodeStatus, name_or_id: &str) -> Result<NodeId, HttpError> {
    find_member(status, name_or_id)?.ok_or_else(|| no_member_error(status, name_or_id))
}

/// Like [`require_member`], but returns `None` if there is no such member. Refuses an ambiguous
/// name: a member that lost its disk can have the same name as the node that replaces it.
fn find_member(status: &NodeStatus, name_or_id: &str) -> Result<Option<NodeId>, HttpError> {
    let parsed_id = hex_id::parse(name_or_id).map(NodeId);
    let members = status.core.membership.members();
    let matching_ids: Vec<NodeId> = members
        .filter(|(member_id, member)| member.name == name_or_id || Some(*member_id) == parsed_id)
        .map(|(id, _)| id)
        .collect();
    match &matching_ids[..] {
        [] => Ok(None),
        [id] => Ok(Some(*id)),
        [..] => {
            let ids: Vec<String> = matching_ids.iter().map(|id| status::node_id_hex(*id)).collect();
            let detail = format!(
                "Several members are called {name_or_id}. Use a node id: {}.",
                ids.join(", ")
            );
            Err(conflict_error("ambiguous", detail))
        }
    }
}

fn no_member_error(status: &NodeStatus, name_or_id: &str) -> HttpError {
    let members = status.core.membership.members();
    let mut names: Vec<&str> = members.map(|(_, member)| member.name.as_str()).collect();
    names.sort_unstable();
    let detail = format!("`{name_or_id}` is not among the members: {}.", names.join(", "));
    Problem::new(StatusCode::NOT_FOUND, "no-node", "there is no such member", detail)
}

fn conflict_error(kind: &'static str, detail: String) -> HttpError {
    Problem::new(StatusCode::CONFLICT, kind, "the members were not changed", detail)
}

fn retry_soon_error(detail: String) -> HttpError {
    conflict_error("change-in-progress", detail).with_retry_after(Duration::from_secs(1))
}
