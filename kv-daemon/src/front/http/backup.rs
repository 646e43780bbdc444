//! `GET /backup`: the whole store of this cluster as a file (`kv_service::backup`).

use std::sync::Arc;
use std::time::{SystemTime, UNIX_EPOCH};

use futures_util::stream;
use warp::Reply;
use warp::http::HeaderValue;
use warp::http::header::{CONTENT_TYPE, ETAG};

use super::reply::Response;
use super::request::{Refused, RequestContext};
use super::{condition, lists};
use kv_client::headers::REVISION;
use kv_service::backup::{BackupEncoder, BackupInfo};
use kv_service::request::{Failure, ReadLevel, Reason};
use raft_core::types::LogPosition;

static BACKUP: HeaderValue = HeaderValue::from_static("application/vnd.kv.backup");

pub async fn backup(mut context: RequestContext<'_>) -> Result<Response, Refused> {
    context.refuse_more_params_or_conditions()?;
    let permit = Arc::clone(&context.api.backups).try_acquire_owned();
    let permit = permit.map_err(|_| Failure::without_outcome(Reason::Busy))?;
    let store = lists::view(context.node, context.deadline, ReadLevel::Linearizable).await?;
    let status = context.serving()?.handle.status();
    let last = LogPosition::new(status.core.applied, status.core.term);
    let created = SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |since| since.as_secs());
    let revision = store.revision();
    let info = BackupInfo::new(&store, context.serving()?.cluster.to_string(), created, last);
    let pieces = stream::unfold(
        (BackupEncoder::new(&store, info), permit),
        |(mut encoder, permit)| async move {
            tokio::task::yield_now().await;
            let piece = encoder.next_piece()?;
            Some((Ok::<_, std::convert::Infallible>(piece), (encoder, permit)))
        },
    );
    let mut response = warp::reply::stream(pieces).into_response();
    let headers = response.headers_mut();
    headers.insert(CONTENT_TYPE, BACKUP.clone());
    headers.insert(ETAG, condition::etag(revision));
    headers.insert(&REVISION, HeaderValue::from(revision));
    Ok(response)
}
