//! Handlers that show and change the members of this cluster, and transfer leadership:
//! `/cluster/nodes`, `POST /cluster/leader`. Only the leader can change the members, so other nodes
//! forward such a request to it. Which changes are allowed is decided in `raft_core`.

use std::time::{Duration, Instant};

use bytes::Bytes;
use raft_core::bootstrap::{Hello, PeerSpec, admit, check_removal, hex_id};
use raft_core::consensus::event::{MembershipChange, MembershipRefusal, TransferFailure};
use raft_core::membership::{LearnerGoal, Member};
use raft_core::node::NodeStatus;
use raft_core::replica::MembershipFailure;
use raft_core::types::NodeId;
use serde::de::DeserializeOwned;
use serde_json::json;
use warp::http::{Method, StatusCode};

use super::leader_request::{LeaderRequest, leader_lost, not_applied};
use super::reply::{self, Problem, Response};
use super::request::{Refused, RequestContext, parse_json};
use crate::cluster::discovery;
use crate::node::{KvNode, Serving, name_of};
use crate::observe::log_lines::node_names;
use crate::observe::{members, status};
use kv_client::json::members::{AddRequest, TransferRequest, UpdateRequest};
use kv_client::tls::ClientTls;
use kv_service::request::{Failure, Outcome, Reason};

const BODY_BYTES_MAX: u64 = 16 << 10;
/// Before a voter is removed, how long to wait for answers from the remaining voters.
const VOTERS_TIMEOUT: Duration = Duration::from_secs(1);
const VOTERS_CHECK_INTERVAL: Duration = Duration::from_millis(10);
/// How often a request with `?wait` checks whether the change is complete.
const CHECK_INTERVAL: Duration = Duration::from_millis(25);

/// `GET /cluster/nodes`: the members, as in `/cluster/status`.
pub async fn list(mut context: RequestContext<'_>) -> Result<Response, Refused> {
    context.refuse_more_params_or_conditions()?;
    let members = members::members(context.node, context.serving()?);
    Ok(reply::json(StatusCode::OK, &members, context.pretty))
}

/// `GET /cluster/nodes/{id}`: one member, by its name or its node id.
pub async fn show(mut context: RequestContext<'_>) -> Result<Response, Refused> {
    context.refuse_more_params_or_conditions()?;
    let serving = context.serving()?;
    let id = find(&serving.handle.status(), context.path_param)?;
    Ok(member_response(context.node, serving, id, StatusCode::OK, context.pretty))
}

/// `POST /cluster/nodes`: adds the node at an address. Answers 200 if the node already has its
/// requested role (voter or read replica), and 202 if it does not yet. With `?wait`, the answer is
/// delayed until the node has that role.
pub async fn add(mut context: RequestContext<'_>) -> Result<Response, Refused> {
    let (wait, hops) = take_flag_and_hops(&mut context, "wait")?;
    let (request, body): (AddRequest, Bytes) = json_body(
        &mut context,
        r#"{"address":"localhost:8004"}, and optionally "id" and "voter":false"#,
    )
    .await?;
    let (node, serving, pretty) = (context.node, context.serving_for_change()?, context.pretty);
    let deadline = context.deadline;
    let flag = wait.then_some("wait");
    let request_to_leader =
        LeaderRequest { method: Method::POST, path: "/cluster/nodes", flag, body, hops, deadline };
    if let Some(response) = request_to_leader.forward(node, serving, context.headers).await? {
        return Ok(response);
    }
    let address = &request.address;
    let hello = fetch_hello(address, node.tls.nodes.as_deref()).await?;
    let (name, id) = (&hello.identity.name, hello.identity.node_id);
    if let Some(wanted) = request.id.filter(|wanted| *wanted != *name && *wanted != status::hex(id))
    {
        let detail =
            format!("The node at {address} is {name} ({}), not {wanted}.", status::hex(id));
        return Err(refused("another-node", detail));
    }
    let node_status = serving.handle.status();
    let now = serving.handle.now();
    let silent_for = |id| node_status.core.silent_for(id, now);
    let membership = &node_status.core.membership;
    let admitted = admit(&hello, serving.cluster, membership, request.voter, silent_for);
    let (member, goal) = admitted.map_err(|why| refused("not-admitted", reply::sentence(&why)))?;
    if !request.voter && membership.is_voter(id) {
        return Err(cannot_demote_voter());
    }
    if let LearnerGoal::Replacement(old) = goal {
        log::warn!(
            "{} takes the place of {}, which has not answered for {} s",
            hello.identity,
            name_of(&node_status, old),
            silent_for(old).as_secs()
        );
    }
    node_names::learn([(id, &*member.name)]);
    change(serving, MembershipChange::Add { id, member, goal }, deadline).await?;
    wait_and_respond(node, serving, id, wait.then_some(deadline), pretty).await
}

/// `PATCH /cluster/nodes/{id}`: changes the address of a member, or makes a read replica a voter.
pub async fn update(mut context: RequestContext<'_>) -> Result<Response, Refused> {
    let (wait, hops) = take_flag_and_hops(&mut context, "wait")?;
    let (request, body): (UpdateRequest, Bytes) =
        json_body(&mut context, r#"{"address":"localhost:8004"} or {"voter":true}"#).await?;
    let wanted = context.path_param;
    update_member(context, wanted, (request, body), wait, hops).await
}

/// `POST /cluster/nodes/{id}/promote`: the same as `PATCH` with `{"voter":true}`.
pub async fn promote(mut context: RequestContext<'_>) -> Result<Response, Refused> {
    let path_param = context.path_param;
    let wanted = path_param.strip_suffix("/promote");
    let wanted =
        wanted.ok_or_else(|| Problem::no_route(&format!("/cluster/nodes/{path_param}")))?;
    let (wait, hops) = take_flag_and_hops(&mut context, "wait")?;
    let request = UpdateRequest { address: None, voter: Some(true) };
    let body = Bytes::from(json!(request).to_string());
    update_member(context, wanted, (request, body), wait, hops).await
}

/// Changes the member whose name or node id is `wanted`. `body` is the request as JSON, to forward
/// it to the leader.
async fn update_member(
    context: RequestContext<'_>,
    wanted: &str,
    (request, body): (UpdateRequest, Bytes),
    wait: bool,
    hops: u8,
) -> Result<Response, Refused> {
    let (node, serving, pretty) = (context.node, context.serving_for_change()?, context.pretty);
    let deadline = context.deadline;
    let (path, flag) = (format!("/cluster/nodes/{wanted}"), wait.then_some("wait"));
    let request_to_leader =
        LeaderRequest { method: Method::PATCH, path: &path, flag, body, hops, deadline };
    if let Some(response) = request_to_leader.forward(node, serving, context.headers).await? {
        return Ok(response);
    }
    let node_status = serving.handle.status();
    let id = find(&node_status, wanted)?;
    if request.voter == Some(false) && node_status.core.membership.is_voter(id) {
        return Err(cannot_demote_voter());
    }
    if let Some(address) = request.address {
        let identity = fetch_hello(&address, node.tls.nodes.as_deref()).await?.identity;
        if identity.node_id != id {
            let detail = format!("The node at {address} is {identity}, not this member.");
            return Err(refused("another-node", detail));
        }
        let member = Member { name: identity.name, address: identity.address };
        change(serving, MembershipChange::Update { id, member }, deadline).await?;
    }
    if request.voter == Some(true) {
        change(serving, MembershipChange::Promote(id), deadline).await?;
    }
    wait_and_respond(node, serving, id, wait.then_some(deadline), pretty).await
}

/// `DELETE /cluster/nodes/{id}`: removes a member. Answers 204 once it is removed, or 202 if the
/// removal is still in progress when the request times out. If there is no such member, answers
/// 204, or 404 with `?existing`.
pub async fn remove(mut context: RequestContext<'_>) -> Result<Response, Refused> {
    let (must_exist, hops) = take_flag_and_hops(&mut context, "existing")?;
    let serving = context.serving_for_change()?;
    let (wanted, deadline) = (context.path_param, context.deadline);
    let (path, flag) = (format!("/cluster/nodes/{wanted}"), must_exist.then_some("existing"));
    let body = Bytes::new();
    let request_to_leader =
        LeaderRequest { method: Method::DELETE, path: &path, flag, body, hops, deadline };
    if let Some(response) =
        request_to_leader.forward(context.node, serving, context.headers).await?
    {
        return Ok(response);
    }
    let before = serving.handle.status();
    let Some(id) = lookup(&before, wanted)? else {
        // A newer leader may have added the member, so look again after a read barrier, which
        // confirms that this node still leads.
        let barrier = serving.handle.read_barrier(Some(deadline)).await;
        let now = serving.handle.status();
        return match (barrier, lookup(&now, wanted)?) {
            (Err(_), _) | (_, Some(_)) => Err(not_applied(Reason::NoLeader)),
            (Ok(_), None) if must_exist => Err(no_member(&now, wanted)),
            (Ok(_), None) => Ok(reply::empty(StatusCode::NO_CONTENT)),
        };
    };
    check_majority_without(serving, id, deadline).await?;
    change(serving, MembershipChange::Remove(id), deadline).await?;
    log::info!("removing {} on request", name_of(&before, id));
    while serving.handle.status().core.committed_membership.contains(id) {
        if deadline <= Instant::now() {
            return Ok(reply::empty(StatusCode::ACCEPTED));
        }
        tokio::time::sleep(CHECK_INTERVAL).await;
    }
    Ok(reply::empty(StatusCode::NO_CONTENT))
}

/// `POST /cluster/leader`: transfers leadership to the node named in the body (`{"id": "node2"}`).
/// Without a body, the most up-to-date follower is chosen. Answers once the chosen node is the
/// leader. The answer has that node's name, and says whether the leader has changed.
pub async fn transfer(mut context: RequestContext<'_>) -> Result<Response, Refused> {
    context.refuse_more_params_or_conditions()?;
    let hops = context.origin()?.hops;
    let (request, body) = match context.body(BODY_BYTES_MAX).await?.bytes {
        empty if empty.is_empty() => (TransferRequest::default(), empty),
        bytes => (parse_json(&bytes, r#"{"id":"node2"}"#)?, bytes),
    };
    let (serving, deadline) = (context.serving_for_change()?, context.deadline);
    let (method, path, flag) = (Method::POST, "/cluster/leader", None);
    let request_to_leader = LeaderRequest { method, path, flag, body, hops, deadline };
    if let Some(response) =
        request_to_leader.forward(context.node, serving, context.headers).await?
    {
        return Ok(response);
    }
    let status = serving.handle.status();
    let to = request.id.map(|wanted| find(&status, &wanted)).transpose()?;
    let leader_response = |id, changed| {
        let leader = json!({ "id": name_of(&status, id), "changed": changed });
        Ok(reply::json(StatusCode::OK, &leader, context.pretty))
    };
    if to == Some(context.node.me.node_id) {
        return leader_response(context.node.me.node_id, false);
    }
    let until = tokio::time::Instant::from_std(deadline);
    let failure = match tokio::time::timeout_at(until, serving.handle.transfer(to)).await {
        Ok(Ok(leader)) => {
            log::info!("transferred leadership to {} on request", name_of(&status, leader));
            return leader_response(leader, true);
        }
        Ok(Err(failure)) => failure,
        Err(_) => return Err(Failure::without_outcome(Reason::Deadline).into()),
    };
    Err(match failure {
        TransferFailure::NotLeader => Failure::without_outcome(Reason::NoLeader).into(),
        TransferFailure::Stopped => Failure::without_outcome(Reason::ShuttingDown).into(),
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
        .retry(Duration::from_secs(1)),
    })
}

fn cannot_demote_voter() -> Refused {
    let detail = "A voter cannot become a read replica. Remove the node, and add it again as one.";
    refused("voter", detail.to_owned())
}

/// Asks the node at `host:port` who it is.
async fn fetch_hello(address: &str, tls: Option<&ClientTls>) -> Result<Hello, Refused> {
    if let Err(why) = address.parse::<PeerSpec>() {
        return Err(Problem::invalid(format!("`address`: {why}.")));
    }
    discovery::hello(address, tls).await.map_err(|why| {
        refused("no-answer", format!("No node answers at {address} ({why}). Start it first."))
    })
}

/// Returns whether the query parameter `flag` is set, and how many times the request has been
/// forwarded. Refuses any other parameter.
fn take_flag_and_hops(context: &mut RequestContext<'_>, flag: &str) -> Result<(bool, u8), Refused> {
    let is_set = context.params.take_flag(flag)?;
    context.refuse_more_params_or_conditions()?;
    Ok((is_set, context.origin()?.hops))
}

/// Reads the body. Also returns its bytes, to forward them.
async fn json_body<T: DeserializeOwned>(
    context: &mut RequestContext<'_>,
    example: &str,
) -> Result<(T, Bytes), Refused> {
    let bytes = context.body(BODY_BYTES_MAX).await?.bytes;
    Ok((parse_json(&bytes, example)?, bytes))
}

/// Checks that the cluster keeps a majority without `leaving`: waits until enough of the remaining
/// voters have answered the leader since this request arrived.
async fn check_majority_without(
    serving: &Serving,
    leaving: NodeId,
    deadline: Instant,
) -> Result<(), Refused> {
    let (asked_at, give_up_at) =
        (serving.handle.now(), deadline.min(Instant::now() + VOTERS_TIMEOUT));
    loop {
        let status = serving.handle.status();
        let has_answered = |id| status.has_answered_since(id, asked_at);
        let Err(missing) = check_removal(&status.core.membership, leaving, has_answered) else {
            return Ok(());
        };
        if give_up_at <= Instant::now() {
            return Err(no_quorum(missing.voters, missing.needed, missing.reached));
        }
        tokio::time::sleep(VOTERS_CHECK_INTERVAL).await;
    }
}

fn no_quorum(voters: usize, needed: usize, reached: usize) -> Refused {
    refused(
        "no-quorum",
        format!(
            "The change needs a majority of both the old and the new voters. Of {voters}, \
             {reached} answer, but {needed} are needed. Start more of them, or if they are lost \
             for good, see kv recover."
        ),
    )
}

/// Changes the membership, and waits until the change is committed. Only the leader can do this.
async fn change(
    serving: &Serving,
    change: MembershipChange,
    deadline: Instant,
) -> Result<(), Refused> {
    let changed = serving.handle.change_membership(change, Some(deadline)).await;
    let refusal = match changed {
        Ok(_) => return Ok(()),
        Err(MembershipFailure::NotApplied) => return Err(leader_lost(Outcome::NotApplied)),
        Err(MembershipFailure::Unknown(_)) => return Err(leader_lost(Outcome::Unknown)),
        Err(MembershipFailure::Refused(refusal)) => refusal,
    };
    let status = serving.handle.status();
    let name = |id: NodeId| name_of(&status, id);
    Err(match refusal {
        MembershipRefusal::NotLeader { .. } => not_applied(Reason::NoLeader),
        MembershipRefusal::Stopped => not_applied(Reason::ShuttingDown),
        MembershipRefusal::NotReady => retry_soon(
            "The leader was elected a moment ago, or is transferring leadership.".to_owned(),
        ),
        MembershipRefusal::InProgress { since } => retry_soon(format!(
            "Another membership change has been in progress since entry {since}; GET \
             /cluster/status shows it."
        )),
        MembershipRefusal::NoSuchMember { id } => no_member(&status, &status::hex(id)),
        MembershipRefusal::InUse { by } => {
            refused("in-use", format!("{} has the same name or address.", name(by)))
        }
        MembershipRefusal::TooMany { members_max } => {
            refused("too-many-members", format!("A cluster has at most {members_max} members."))
        }
        MembershipRefusal::LastVoter => refused(
            "last-voter",
            "It is the only voter, and has all the data. To move the data to another node, start \
             that node with --join, wait until it has caught up, and then remove this one."
                .to_owned(),
        ),
        MembershipRefusal::NoQuorum { voters, needed, reached } => {
            no_quorum(voters, needed, reached)
        }
    })
}

/// Waits until the member has its requested role (voter or read replica), but not beyond
/// `wait_until`. Returns at once if the member cannot get that role until another node is added.
/// Responds with the member: 200 if it has that role, otherwise 202.
async fn wait_and_respond(
    node: &KvNode,
    serving: &Serving,
    id: NodeId,
    wait_until: Option<Instant>,
    pretty: bool,
) -> Result<Response, Refused> {
    loop {
        let membership = serving.handle.status().core.committed_membership.clone();
        let has_requested_role = membership.contains(id)
            && !membership.is_joint()
            && !members::will_become_voter(&membership, id);
        let needs_another_node = || {
            let members = members::members(node, serving);
            members.iter().any(|it| it.node_id == status::hex(id) && it.waiting.is_some())
        };
        let is_wait_over = wait_until.is_none_or(|until| until <= Instant::now());
        if has_requested_role || is_wait_over || needs_another_node() {
            let code = if has_requested_role { StatusCode::OK } else { StatusCode::ACCEPTED };
            return Ok(member_response(node, serving, id, code, pretty));
        }
        tokio::time::sleep(CHECK_INTERVAL).await;
    }
}

fn member_response(
    node: &KvNode,
    serving: &Serving,
    id: NodeId,
    code: StatusCode,
    pretty: bool,
) -> Response {
    let members = members::members(node, serving);
    match members.iter().find(|member| member.node_id == status::hex(id)) {
        Some(member) => reply::json(code, member, pretty),
        None => reply::empty(StatusCode::NO_CONTENT),
    }
}

/// The member with this name or node id.
fn find(status: &NodeStatus, wanted: &str) -> Result<NodeId, Refused> {
    lookup(status, wanted)?.ok_or_else(|| no_member(status, wanted))
}

/// Like [`find`], but `None` if there is no such member. Refuses an ambiguous name: a member that
/// lost its disk can have the same name as the node that replaces it.
fn lookup(status: &NodeStatus, wanted: &str) -> Result<Option<NodeId>, Refused> {
    let id = hex_id::parse(wanted).map(NodeId);
    let members = status.core.membership.members();
    let found: Vec<NodeId> = members
        .filter(|(other, member)| member.name == wanted || Some(*other) == id)
        .map(|(id, _)| id)
        .collect();
    match &found[..] {
        [] => Ok(None),
        [id] => Ok(Some(*id)),
        [..] => {
            let ids: Vec<String> = found.iter().map(|id| status::hex(*id)).collect();
            let detail =
                format!("Several members are called {wanted}. Use a node id: {}.", ids.join(", "));
            Err(refused("ambiguous", detail))
        }
    }
}

fn no_member(status: &NodeStatus, wanted: &str) -> Refused {
    let members = status.core.membership.members();
    let mut names: Vec<&str> = members.map(|(_, member)| member.name.as_str()).collect();
    names.sort_unstable();
    let detail = format!("`{wanted}` is not among the members: {}.", names.join(", "));
    Problem::new(StatusCode::NOT_FOUND, "no-node", "there is no such member", detail)
}

fn refused(kind: &'static str, detail: String) -> Refused {
    Problem::new(StatusCode::CONFLICT, kind, "the members were not changed", detail)
}

fn retry_soon(detail: String) -> Refused {
    refused("change-in-progress", detail).retry(Duration::from_secs(1))
}
