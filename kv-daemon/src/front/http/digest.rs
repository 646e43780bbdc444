//! `/cluster/digest`: a hash of each node's store, taken at the same log index. Comparing the
//! digests shows whether all nodes have the same data.
//!
//! `POST` appends a log entry that makes every node keep a checkpoint (a read-only copy of its
//! store). `GET ?index=` returns the digest of that checkpoint and discards the checkpoint.
//! `kv check consistency` compares the digests.

use std::time::{Duration, Instant};

use bytes::Bytes;
use serde_json::json;
use tokio::time::sleep;
use warp::http::{Method, StatusCode};

use super::leader_request::LeaderRequest;
use super::reply::{self, Problem, Response};
use super::request::{HttpError, RequestContext, bad_param, internal_error};
use kv_service::request::{Failure, Reason};
use kv_service::store::LogCommand;
use raft_core::proposals::Outcome;
use raft_core::types::Index;

/// How often `get_digest` checks whether this node has applied the checkpoint entry.
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// `POST /cluster/digest`
pub async fn create_checkpoint(mut context: RequestContext<'_>) -> Result<Response, HttpError> {
    context.refuse_unknown_params_and_conditions()?;
    let (raft, deadline) = (context.require_serving()?, context.deadline);
    let hops = context.origin()?.hops;
    let (path, query_flag, body) = ("/cluster/digest", None, Bytes::new());
    let request = LeaderRequest { method: Method::POST, path, query_flag, body, hops, deadline };
    if let Some(response) = request.forward(context.node, raft, context.headers).await? {
        return Ok(response);
    }
    match raft.handle.propose(LogCommand::encode_checkpoint(), Some(deadline)).await {
        Outcome::Applied { at, .. } => {
            Ok(reply::json(StatusCode::OK, &json!({ "index": at.index.0 }), context.pretty))
        }
        _ => Err(Problem::new(
            StatusCode::SERVICE_UNAVAILABLE,
            "leader-lost",
            "the leader did not confirm the new entry",
            "Try again; GET /health of the leader shows whether something is wrong.",
        )
        .with_retry_after(Duration::from_secs(1))),
    }
}

/// `GET /cluster/digest?index=`
pub async fn get_digest(mut context: RequestContext<'_>) -> Result<Response, HttpError> {
    let index = context.params.take_number("index")?;
    context.refuse_unknown_params_and_conditions()?;
    let index = index.ok_or_else(|| bad_param("pass the `index` that POST returned".to_owned()))?;
    let (raft, index) = (context.require_serving()?, Index(index));
    let store = loop {
        let applied_index = raft.handle.status().core.applied;
        match raft.store.remove_checkpoint(index) {
            Some(store) => break store,
            None if index <= applied_index => {
                return Err(Problem::no_digest(index.0));
            }
            None if context.deadline <= Instant::now() => {
                return Err(Failure::from_reason(Reason::Deadline).into());
            }
            None => sleep(POLL_INTERVAL).await,
        }
    };
    let revision = store.revision();
    let digest =
        tokio::task::spawn_blocking(move || store.digest()).await.map_err(|_| internal_error())?;
    let json =
        json!({ "index": index.0, "revision": revision, "digest": format!("{digest:016x}") });
    Ok(reply::json(StatusCode::OK, &json, context.pretty))
}
