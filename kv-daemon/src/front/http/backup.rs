//! `GET /backup`: sends the whole store of this cluster as a file. `kv_service::backup` defines
//! the file format.

use std::convert::Infallible;

use futures_util::StreamExt;
use warp::Reply;
use warp::http::HeaderValue;
use warp::http::header::{CONTENT_TYPE, ETAG};

use super::condition;
use super::reply::Response;
use super::request::{HttpError, RequestContext};
use kv_client::headers::REVISION;

static BACKUP_CONTENT_TYPE: HeaderValue = HeaderValue::from_static("application/vnd.kv.backup");

pub async fn backup(mut context: RequestContext<'_>) -> Result<Response, HttpError> {
    context.refuse_unknown_params_and_conditions()?;
    let (revision, pieces) = context.api.shared.backup(context.deadline).await?;
    let mut response = warp::reply::stream(pieces.map(Ok::<_, Infallible>)).into_response();
    let headers = response.headers_mut();
    headers.insert(CONTENT_TYPE, BACKUP_CONTENT_TYPE.clone());
    headers.insert(ETAG, condition::etag(revision));
    headers.insert(&REVISION, HeaderValue::from(revision));
    Ok(response)
}
