//! `GET /backup`: the whole store of this cluster as a file (`kv_service::backup`).

use std::convert::Infallible;

use futures_util::StreamExt;
use warp::Reply;
use warp::http::HeaderValue;
use warp::http::header::{CONTENT_TYPE, ETAG};

use super::condition;
use super::reply::Response;
use super::request::{Refused, RequestContext};
use kv_client::headers::REVISION;

static BACKUP: HeaderValue = HeaderValue::from_static("application/vnd.kv.backup");

pub async fn backup(mut context: RequestContext<'_>) -> Result<Response, Refused> {
    context.refuse_more_params_or_conditions()?;
    let (revision, pieces) = context.api.shared.backup(context.deadline).await?;
    let mut response = warp::reply::stream(pieces.map(Ok::<_, Infallible>)).into_response();
    let headers = response.headers_mut();
    headers.insert(CONTENT_TYPE, BACKUP.clone());
    headers.insert(ETAG, condition::etag(revision));
    headers.insert(&REVISION, HeaderValue::from(revision));
    Ok(response)
}
