//! `GET /backup`: sends the whole store of this cluster as a file. `kv_service::backup` defines
//! the file format. `/backup/pause` lets the files of several clusters show the same moment.

use bytes::Bytes;
use kv_client::headers::{BACKUP_SET, PAUSED_AT, REVISION};
use kv_service::request::{Failure, Reason};
use kv_service::store::command::Reply;
use kv_service::store::control::{CONTROL_LEVEL, Control};
use raft_core::proposals::Outcome;
use raft_core::state_machine::StateMachine;
use raft_core::types::Index;
use serde_json::json;
use warp::Reply as _;
use warp::http::header::{CONTENT_TYPE, ETAG};
use warp::http::{HeaderValue, Method, StatusCode};

use super::condition;
use super::leader_request::{LeaderRequest, not_applied, proposal_error};
use super::reply::{self, Problem, Response};
use super::request::{HttpError, RequestContext, bad_param};

static BACKUP_CONTENT_TYPE: HeaderValue = HeaderValue::from_static("application/vnd.kv.backup");

pub async fn backup(mut context: RequestContext<'_>) -> Result<Response, HttpError> {
    context.refuse_unknown_params_and_conditions()?;
    let set = context.headers.get(&BACKUP_SET).and_then(|it| it.to_str().ok()?.parse().ok());
    let (revision, paused_at, pieces) = context.api.shared.backup(set, context.deadline).await?;
    let mut response = warp::reply::stream(pieces).into_response();
    let headers = response.headers_mut();
    headers.insert(CONTENT_TYPE, BACKUP_CONTENT_TYPE.clone());
    headers.insert(ETAG, condition::etag(revision));
    headers.insert(&REVISION, HeaderValue::from(revision));
    headers.extend(paused_at.map(|index| (PAUSED_AT.clone(), index.0.into())));
    Ok(response)
}

/// `POST /backup/pause`.
pub async fn pause(context: RequestContext<'_>) -> Result<Response, HttpError> {
    propose_on_leader(context, "/backup/pause", Control::Pause).await
}

/// `DELETE /backup/pause/{index}`.
pub async fn resume(context: RequestContext<'_>) -> Result<Response, HttpError> {
    let index = context.path_param.parse();
    let index = index.map_err(|_| bad_param("give the index of the pause".to_owned()))?;
    propose_on_leader(context, &format!("/backup/pause/{index}"), Control::Resume(Index(index)))
        .await
}

async fn propose_on_leader(
    mut context: RequestContext<'_>,
    path: &str,
    control: Control,
) -> Result<Response, HttpError> {
    context.refuse_unknown_params_and_conditions()?;
    let (node, raft) = (context.node, context.require_serving_for_change()?);
    node.require_original().map_err(Failure::from_reason)?;
    if raft.store.cluster_level() < CONTROL_LEVEL {
        let (title, detail) = ("the cluster's level is too low", "Run kv upgrade finish.");
        return Err(Problem::new(StatusCode::CONFLICT, "level", title, detail));
    }
    let method = if control == Control::Pause { Method::POST } else { Method::DELETE };
    let (body, hops, deadline) = (Bytes::new(), context.origin()?.hops, context.deadline);
    let request_to_leader = LeaderRequest { method, path, query_flag: None, body, hops, deadline };
    if let Some(response) = request_to_leader.forward(node, raft, context.headers).await? {
        return Ok(response);
    }
    match raft.handle.propose(control.encode(), Some(deadline)).await {
        Outcome::Applied { reply: Reply::Transaction(result), .. }
            if control == Control::Pause && !result.succeeded =>
        {
            Err(not_applied(Reason::Busy))
        }
        Outcome::Applied { at, .. } => {
            Ok(reply::json(StatusCode::OK, &json!({ "index": at.index.0 }), context.pretty))
        }
        outcome => Err(proposal_error(&outcome)),
    }
}
