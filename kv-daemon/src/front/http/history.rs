//! Handlers of `/history` and `/undo`: what recent revisions of this cluster have changed, and taking them back.

use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use kv_api::failure::{Failure, Outcome, Reason};
use kv_api::json::history::{HistoryPage, RevisionSummary, UndoScope};
use kv_api::json::keys::KeyJson;
use kv_api::key_range::KeyRange;
use kv_api::keys::ReadLevel;
use kv_service::call::view::Changes;
use kv_service::reference::Reference;
use kv_service::sharding::scatter::several_clusters;
use kv_service::store::revisions::Summary;
use kv_service::store::undo::DepartedKey;
use warp::http::StatusCode;
use warp::http::header::CONTENT_LENGTH;

use super::json_body::JsonBody;
use super::lists::{take_key_or_range, take_limit};
use super::reply::{self, Problem, Response};
use super::request::{HttpError, RequestContext, bad_param, parse_json};
use crate::front::large_values::LargeValues;
use crate::node::requests::undo::{OwnerAnswer, Undo};
use crate::spawn;

const REVISIONS_DEFAULT: u32 = 100;
const SHOWN_VALUE_BYTES_MAX: usize = 200;
/// A batch of an undo has less than a megabyte of keys, and JSON takes four bytes for each.
const DEPARTED_KEYS_BYTES_MAX: u64 = 4 << 20;
/// An undo may take long, but not to begin.
const VIEW_TIMEOUT: Duration = Duration::from_secs(5);

/// `GET /history`.
pub async fn list(mut context: RequestContext<'_>) -> Result<Response, HttpError> {
    let range = take_key_or_range(&mut context)?;
    let before = context.params.take_number("before")?;
    let limit = take_limit(&mut context, REVISIONS_DEFAULT)? as usize;
    context.refuse_unknown_params_and_conditions()?;
    context.node.refuse_merged_revision(before)?;
    let changes = changes_in(&mut context, range.clone()).await?;
    let must_be_whole = !context.is_about_cluster();
    context.require_whole(changes.ownership(), &range, "kv history")?;
    let cluster = context.require_serving()?.ownership().map(|it| it.cluster().clone());
    let page = context.api.shared.run_in_background(async move {
        let (summaries, next) = changes.summarize(before, limit);
        HistoryPage {
            cluster,
            items: summaries.into_iter().map(to_json).collect(),
            next,
            moved_at: changes.moved_at(),
            is_limited: changes.is_limited(),
            oldest_revision: changes.oldest_revision(),
        }
    });
    let mut page = page.await;
    // No revision is below 1, so such a page is empty in every cluster.
    if let Some(moved_at) =
        page.moved_at.filter(|_| must_be_whole && before.is_none_or(|it| 1 < it))
    {
        page.next = Some(end_after_move(&page, limit, moved_at)?);
    }
    let times = context.require_serving()?.revision_times();
    page.items.iter_mut().for_each(|it| it.made_at = times.time_of(it.revision));
    drop(times);
    context.json_with_values(&page, LargeValues::default())
}

/// The `next` of a page that lies wholly after a move of its keys. Another cluster has the changes before that.
fn end_after_move(page: &HistoryPage, limit: usize, moved_at: u64) -> Result<u64, Reason> {
    let last_of_full_page = page.items.get(limit - 1).map(|it| it.revision);
    let end = page.next.into_iter().chain(last_of_full_page).find(|it| moved_at < *it);
    end.ok_or_else(|| {
        several_clusters(&format!(
            "or had them, and these keys have moved at revision {moved_at}, so no cluster has the whole page: \
             use kv history, or send the request with `cluster=NAME` for each cluster"
        ))
    })
}

/// `POST /undo`.
pub async fn undo(mut context: RequestContext<'_>) -> Result<Response, HttpError> {
    let range = take_key_or_range(&mut context)?;
    let scope = take_scope(&mut context, &range)?;
    context.node.refuse_merged_revision(match &scope {
        UndoScope::Revisions(revisions) => revisions.iter().copied().max(),
        UndoScope::After(revision) => Some(*revision),
    })?;
    let is_dry_run = context.params.take_flag("dry_run")?;
    context.refuse_unknown_params_and_conditions()?;
    let changes = changes_in(&mut context, range).await?;
    // Whatever the range, a revision may be one of a former owner.
    context.require_whole(changes.ownership(), &KeyRange::default(), "kv undo")?;
    let shared = &context.api.shared;
    // Like a stream, an undo keeps old values alive.
    let permit = context.api.ndjson_permits.take(context.client.principal(), 1);
    let permit = permit.ok_or_else(|| Failure::from(Reason::Busy))?;
    let (node, origin, deadline) = (Arc::clone(&shared.node), context.origin()?, context.deadline);
    let undo = Undo { node, origin, deadline, is_dry_run };
    // It goes on without its client, because its own writes may push the revision out of the history.
    let task = spawn::task(shared.run_in_background(async move {
        let _permit = permit;
        undo.run(changes, scope).await
    }));
    let (mut report, refusal) = task
        .await
        .map_err(|_| Failure { reason: Reason::ShuttingDown, outcome: Some(Outcome::Unknown) })??;
    report.refusal = refusal.map(|it| Box::<Problem>::from(Failure::from(it)).detail);
    let body = JsonBody::new(&shared.response_budget, context.client.principal(), !is_dry_run);
    body.respond(StatusCode::OK, &report, LargeValues::default(), context.pretty)
}

/// Runs before a relay, which would drop the body.
pub fn refuse_body_of_undo(context: &RequestContext<'_>) -> Result<(), HttpError> {
    let length = context.headers.get(CONTENT_LENGTH).and_then(|it| it.to_str().ok()?.parse().ok());
    // Some clients send `{}` or `null` for no body.
    if Some("null".len()) < length {
        return Err(bad_param(
            "an undo takes no body: put `dry_run` and the rest into the query".to_owned(),
        ));
    }
    Ok(())
}

fn take_scope(context: &mut RequestContext<'_>, range: &KeyRange) -> Result<UndoScope, HttpError> {
    let why = match (context.params.take_text("rev")?, context.params.take_number("to")?) {
        (Some(list), None) => match list.split(',').map(str::parse).collect() {
            Ok(revisions) => return Ok(UndoScope::Revisions(revisions)),
            Err(_) => "`rev` must be a revision such as 12, or several such as 12,13",
        },
        (None, Some(_)) if *range == KeyRange::default() => {
            "`to` needs a `key`, a `prefix` or a range"
        }
        (None, Some(revision)) => return Ok(UndoScope::After(revision)),
        _ => "give either the revisions to take back as `rev`, or the one to go back to as `to`",
    };
    Err(bad_param(why.to_owned()))
}

/// `POST /carp/departed`: tells a former owner of keys what stands against its undo.
pub async fn check_departed_keys(mut context: RequestContext<'_>) -> Result<Response, HttpError> {
    context.refuse_unknown_params_and_conditions()?;
    let body = context.read_body(DEPARTED_KEYS_BYTES_MAX).await?;
    let parse = |json: Bytes| parse_json::<Vec<DepartedKey>>(&json, "a list of keys");
    let keys = context.api.shared.parse(body.bytes.clone(), parse).await?;
    context.node.require_original()?;
    let store = context
        .node
        .whole_store(&context.client, ReadLevel::Linearizable, context.deadline)
        .await?;
    let checking = async move {
        let obstacles = keys.iter().map(|it| it.obstacle(&store));
        let lose_ttl = keys.iter().filter(|it| it.asks_for_ttl).map(|it| it.loses_ttl(&store));
        let answer = OwnerAnswer(store.revision(), obstacles.collect(), lose_ttl.collect());
        serde_json::json!(answer).to_string()
    };
    let obstacles = context.api.shared.run_in_background(checking).await;
    Ok(reply::with_content_type(StatusCode::OK, &reply::OCTET_STREAM, obstacles))
}

async fn changes_in(
    context: &mut RequestContext<'_>,
    range: KeyRange,
) -> Result<Changes, HttpError> {
    let deadline = context.deadline.min(Instant::now() + VIEW_TIMEOUT);
    Ok(context.node.changes(&context.client, range, deadline).await?)
}

fn to_json(summary: Summary) -> RevisionSummary {
    let Summary { revision, created, replaced, deleted, prefix, written } = summary;
    let bytes = written.as_ref().map(|it| it.value_length() as u64);
    let short = written.filter(|it| !it.is_reference() && it.value.len() <= SHOWN_VALUE_BYTES_MAX);
    let value = short.and_then(|it| String::from_utf8(it.value.into()).ok());
    RevisionSummary {
        revision,
        made_at: None,
        created,
        replaced,
        deleted,
        key: KeyJson::new(&prefix),
        bytes,
        value,
    }
}
