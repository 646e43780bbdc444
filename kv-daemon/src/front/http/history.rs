//! Handlers of `/history` and `/undo`: what recent revisions of this cluster have changed, and taking one back.

use std::sync::Arc;
use std::time::{Duration, Instant};

use kv_client::internal::history::{HistoryPage, RevisionSummary};
use kv_client::json::keys::KeyJson;
use kv_service::internal::history::{Summary, summarize};
use kv_service::key_range::KeyRange;
use kv_service::request::{Failure, ReadLevel, Reason};
use kv_service::store::Store;
use warp::http::StatusCode;

use super::json_body::JsonBody;
use super::lists::{take_key_or_range, take_limit};
use super::reply::Response;
use super::request::{HttpError, RequestContext, bad_param};
use crate::front::access::{Modes, Refusal};
use crate::front::large_values::LargeValues;
use crate::node::undo::Undo;
use crate::spawn;

const REVISIONS_DEFAULT: u32 = 100;
const SHOWN_VALUE_BYTES_MAX: usize = 200;
/// An undo may take long, but not to begin.
const VIEW_TIMEOUT: Duration = Duration::from_secs(5);

/// `GET /history`.
pub async fn list(mut context: RequestContext<'_>) -> Result<Response, HttpError> {
    let range = take_key_or_range(&mut context)?;
    let before = context.params.take_number("before")?;
    let limit = take_limit(&mut context, REVISIONS_DEFAULT)? as usize;
    context.refuse_unknown_params_and_conditions()?;
    let (store, access) = (view_for(&mut context, &range).await?, context.access()?);
    let page = context.api.shared.run_in_background(async move {
        let may_read = |key: &[u8]| access.as_ref().is_none_or(|it| it.allows(key, Modes::READ));
        let is_selected = |key: &[u8]| range.contains(key) && may_read(key);
        let (summaries, next) = summarize(&store, is_selected, before, limit);
        HistoryPage {
            cluster: store.ownership().map(|it| it.cluster().clone()),
            items: summaries.into_iter().map(to_json).collect(),
            next,
            is_limited: access.is_some_and(|it| it.check_range(&range, Modes::READ).is_err()),
            oldest_revision: store.oldest_revision(),
        }
    });
    let page = page.await;
    context.json_with_values(&page, LargeValues::default())
}

/// `POST /undo`.
pub async fn undo(mut context: RequestContext<'_>) -> Result<Response, HttpError> {
    let range = take_key_or_range(&mut context)?;
    let revision = context.params.take_number("rev")?;
    let revision = revision.ok_or_else(|| bad_param("give the revision as `rev`".to_owned()))?;
    let is_dry_run = context.params.take_flag("dry_run")?;
    context.refuse_unknown_params_and_conditions()?;
    let store = view_for(&mut context, &range).await?;
    let shared = &context.api.shared;
    // Like a stream, an undo keeps old values alive.
    let permit = Arc::clone(&context.api.ndjson_permits).try_acquire_owned();
    let permit = permit.map_err(|_| Failure::from_reason(Reason::Busy))?;
    let (node, origin, deadline) = (Arc::clone(&shared.node), context.origin()?, context.deadline);
    let undo = Undo { node, origin, deadline, access: context.access()?, is_dry_run };
    // It goes on without its client, because its own writes may push the revision out of the history.
    let task = spawn::task(shared.run_in_background(async move {
        let _permit = permit;
        undo.run(store, revision, range).await
    }));
    let report = task.await.map_err(|_| Failure::from_reason(Reason::ShuttingDown))??;
    let body = JsonBody::new(&shared.response_budget, !is_dry_run);
    body.respond(StatusCode::OK, &report, LargeValues::default(), context.pretty)
}

/// A client that names no keys gets those that it may read, so it needs no right to the others.
async fn view_for(context: &mut RequestContext<'_>, range: &KeyRange) -> Result<Store, HttpError> {
    let (shared, deadline) = (&context.api.shared, Instant::now() + VIEW_TIMEOUT);
    let store = shared.view(deadline.min(context.deadline), ReadLevel::Linearizable).await?;
    match shared.check_range(&context.client, range, Modes::READ) {
        Err(Refusal::Forbidden(_)) if *range == KeyRange::default() => Ok(store),
        result => Ok(result.map(|()| store)?),
    }
}

fn to_json(summary: Summary) -> RevisionSummary {
    let Summary { revision, created, replaced, deleted, prefix, written } = summary;
    let bytes = written.as_ref().map(|it| it.value_length() as u64);
    let short = written.filter(|it| !it.is_reference() && it.value.len() <= SHOWN_VALUE_BYTES_MAX);
    let value = short.and_then(|it| String::from_utf8(it.value.into()).ok());
    RevisionSummary {
        revision,
        created,
        replaced,
        deleted,
        key: KeyJson::new(&prefix),
        bytes,
        value,
    }
}
