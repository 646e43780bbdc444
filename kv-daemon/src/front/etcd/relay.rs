//! Passes a call that only the leader can answer on to it, as JSON.

use std::time::Instant;

use serde::Deserialize;
use warp::http::Method;

use super::context::Context;
use super::errors::status_from_admin;
use kv_proto::encoding::{Encoding, Message};
use kv_proto::status::{Code, Status};

#[derive(Deserialize)]
struct JsonError {
    code: u16,
    message: String,
}

/// The leader's response; `None` if this node leads. The enums in `request` must be valid.
pub async fn ask_leader<R: Message>(
    context: &Context,
    request: &impl Message,
    deadline: Instant,
) -> Result<Option<R>, Status> {
    // Each of these calls opens a connection.
    let _permit = context.allowance.slow_call_permits.acquire().await;
    let (path, body) =
        (format!("/v3/{}", context.method.json_path), Encoding::Json.encode(request));
    let answer = context.arrival(deadline).relay(Method::POST, &path, body.into()).await;
    let Some(answer) = answer.map_err(status_from_admin)? else { return Ok(None) };
    if answer.status.is_success() {
        return Encoding::Json.decode(answer.body).map(Some);
    }
    Err(match serde_json::from_slice(&answer.body) {
        Ok(JsonError { code, message }) => Status::new(code.into(), message),
        Err(_) => Status::new(Code::Unavailable, format!("the leader answers {}", answer.status)),
    })
}
