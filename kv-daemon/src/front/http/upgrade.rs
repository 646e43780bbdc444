//! `GET /cluster/upgrade` and `POST /cluster/upgrade/finish`: the level of the cluster, and the
//! levels that its members support.

use bytes::Bytes;
use kv_service::request::{Failure, Reason};
use raft_core::level::UpgradeStep;
use warp::http::{Method, StatusCode};

use super::leader_request::{LeaderRequest, proposal_error};
use super::reply::{self, Problem, Response};
use super::request::{HttpError, RequestContext};
use crate::admin::upgrade::{self, FINISH_PATH, Survey};

pub async fn status(mut context: RequestContext<'_>) -> Result<Response, HttpError> {
    context.refuse_unknown_params_and_conditions()?;
    let raft = context.require_serving()?;
    // A node that is catching up knows neither the members nor the level.
    if raft.handle.read_barrier(Some(context.deadline)).await.is_err() {
        return Err(Failure::from_reason(Reason::NoLeader).into());
    }
    let survey = upgrade::survey(context.node, raft, 0).await;
    Ok(reply::json(StatusCode::OK, &survey.to_status(), context.pretty))
}

pub async fn finish(mut context: RequestContext<'_>) -> Result<Response, HttpError> {
    context.refuse_unknown_params_and_conditions()?;
    let (node, raft) = (context.node, context.require_serving_for_change()?);
    let (hops, deadline) = (context.origin()?.hops, context.deadline);
    // Ask the members before forwarding, because the leader may be too old to know this request.
    if !raft.handle.status().is_leader() {
        refuse_if_blocked(&upgrade::survey(node, raft, 0).await)?;
    }
    let (method, path, body) = (Method::POST, FINISH_PATH, Bytes::new());
    let request_to_leader = LeaderRequest { method, path, query_flag: None, body, hops, deadline };
    if let Some(response) = request_to_leader.forward(node, raft, context.headers).await? {
        return Ok(response);
    }
    let survey = upgrade::finish(node, raft, deadline).await.map_err(|it| proposal_error(&it))?;
    refuse_if_blocked(&survey)?;
    Ok(reply::json(StatusCode::OK, &survey.to_status(), context.pretty))
}

fn refuse_if_blocked(survey: &Survey) -> Result<(), HttpError> {
    let Some(why) = survey.to_status().problem else { return Ok(()) };
    let is_too_old = matches!(survey.next_step, UpgradeStep::TooOld(_));
    let kind = if is_too_old { "member-too-old" } else { "no-answer" };
    Err(Problem::new(
        StatusCode::CONFLICT,
        kind,
        "the level was not raised",
        reply::to_sentence(&why),
    ))
}
