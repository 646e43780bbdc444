//! `GET /backup`: sends all keys of one cluster as a file. `kv_service::backup` defines
//! the file format. `/backup/pause` lets the files of several clusters show the same moment.

use kv_api::headers::{BACKUP_SET, PAUSED_AT, REVISION};
use warp::Reply as _;
use warp::http::HeaderValue;
use warp::http::header::{CONTENT_TYPE, ETAG};

use super::condition;
use super::reply::Response;
use super::request::{HttpError, RequestContext, bad_param};
use crate::node::admin::backup::{pause_writes, resume_writes};

static BACKUP_CONTENT_TYPE: HeaderValue = HeaderValue::from_static("application/vnd.kv.backup");

pub async fn backup(mut context: RequestContext<'_>) -> Result<Response, HttpError> {
    context.refuse_unknown_params_and_conditions()?;
    let set = context.headers.get(&BACKUP_SET).and_then(|it| it.to_str().ok()?.parse().ok());
    let scope = (set, context.is_about_cluster());
    let (revision, paused_at, pieces) =
        context.api.shared.backup(&context.client, scope, context.deadline).await?;
    let mut response = warp::reply::stream(pieces).into_response();
    let headers = response.headers_mut();
    headers.insert(CONTENT_TYPE, BACKUP_CONTENT_TYPE.clone());
    headers.insert(ETAG, condition::etag(revision));
    headers.insert(&REVISION, HeaderValue::from(revision));
    headers.extend(paused_at.map(|index| (PAUSED_AT.clone(), index.0.into())));
    Ok(response)
}

/// `POST /backup/pause`.
pub async fn pause(mut context: RequestContext<'_>) -> Result<Response, HttpError> {
    context.refuse_unknown_params_and_conditions()?;
    let entry = pause_writes(context.admin()?).await?;
    Ok(context.json(&entry))
}

/// `DELETE /backup/pause/{index}`.
pub async fn resume(mut context: RequestContext<'_>) -> Result<Response, HttpError> {
    let index = context.path_param.parse();
    let index = index.map_err(|_| bad_param("give the index of the pause".to_owned()))?;
    context.refuse_unknown_params_and_conditions()?;
    let entry = resume_writes(context.admin()?, index).await?;
    Ok(context.json(&entry))
}
