//! Handlers of `/kv`: list keys in order (in pages, grouped into folders, or streamed as NDJSON),
//! and delete a range of keys.

use std::io;
use std::sync::Arc;
use std::time::Instant;

use bytes::Bytes;
use carp::{ClusterName, Ownership};
use futures_util::stream;
use serde_json::{Value, json};
use warp::Reply;
use warp::http::header::CONTENT_TYPE;
use warp::http::{HeaderValue, StatusCode};

use super::json_body::{form_of, json_length};
use super::keys::{add_freshness_headers, take_read_level};
use super::negotiation::accepts;
use super::partial::{OwnedBefore, Partial};
use super::reply::{self, Response};
use super::request::{HttpError, RequestContext, bad_param, internal_error};
use crate::connection::body::with_reservation;
use crate::front::large_values::{LargeValues, Pieces};
use crate::front::shared::{Shared, cancelled, unreadable};
use crate::node::access::Modes;
use crate::node::client::Client;
use crate::node::scatter::Scatter;
use crate::node::watches::MEMORY_RETRY_INTERVAL;
use crate::node::{KvNode, RequestOrigin};
use kv_client::Revision;
use kv_client::headers::{CLUSTER, REVISION};
use kv_client::internal::{PageWithTtls, WithTtl, format_position, parse_position};
use kv_client::json::ValueEncoding;
use kv_client::json::keys::{DeletedKeys, DeletedRange, FolderPageJson};
use kv_client::json::transaction::{LIST_ITEMS_DEFAULT, is_valid_bound};
use kv_client::json::{ItemJson, PageJson, decode_cursor};
use kv_service::internal::{Fault, View, deleted_count_and_revision, page_of};
use kv_service::key_range::KeyRange;
use kv_service::params::Params;
use kv_service::request::{
    Failure, KEY_BYTES_MAX, LIST_ITEMS_MAX, ListQuery, ListResult, ListShape, ReadLevel, Reason,
    Request,
};
use kv_service::store::command::{Command, KeyOrRange, Operation, routing_key};
use kv_service::store::pins::Pinned;

static NDJSON: HeaderValue = HeaderValue::from_static("application/x-ndjson; charset=utf-8");

/// The maximum number of lines in one chunk of an NDJSON response. Between chunks, other tasks get
/// to run.
const LINES_PER_CHUNK: u32 = 1000;
/// A chunk ends with the line that reaches this size.
const CHUNK_BYTES: usize = 256 << 10;

/// `GET /kv`: one page of this cluster's keys, in order. With `?scatter`, the page has the keys of
/// all clusters that share the shard map.
pub async fn list(mut context: RequestContext<'_>) -> Result<Response, HttpError> {
    let level = take_read_level(&mut context)?;
    let revision = context.params.take_number("rev")?;
    let wants_all_clusters = context.params.take_flag("scatter")?;
    let position = take_position(&mut context, wants_all_clusters)?;
    let separator = take_separator(&mut context)?;
    let wants_sizes = context.params.take_flag("sizes")?;
    let wants_ttls = context.params.take_flag("ttl")?;
    let limit = context.params.take_number("limit")?;
    let wants_ndjson = accepts(context.headers, "application/x-ndjson", "application/json");
    let query = take_list_query(&mut context, limit.filter(|_| !wants_ndjson))?;
    context.refuse_unknown_params_and_conditions()?;
    context.require_range(query.range.clone(), Modes::READ).await?;
    let origin = context.origin()?;
    if wants_all_clusters && revision.is_some() {
        return Err(bad_param(
            "each cluster has its own revisions; with `scatter`, give a `position`".to_owned(),
        ));
    }
    if wants_sizes && (query.shape != ListShape::Items || wants_ndjson || separator.is_some()) {
        return Err(bad_param(
            "`sizes` cannot be used with `keys`, `count`, `separator` or NDJSON".to_owned(),
        ));
    }
    if wants_ndjson || separator.is_some() {
        if wants_all_clusters || revision.is_some() || query.shape == ListShape::Count {
            return Err(bad_param(
                "`scatter`, `rev` and `count` cannot be used with `separator` or NDJSON".to_owned(),
            ));
        }
        return match (separator, wants_ndjson) {
            (None, _) => Box::pin(stream_ndjson(context, query, limit, level, wants_ttls)).await,
            (Some(separator), false) => {
                Box::pin(list_folder(context, query, separator, level, wants_ttls)).await
            }
            (Some(_), true) => Err(bad_param("`separator` cannot be used with NDJSON".to_owned())),
        };
    }
    let owned = OwnedBefore::now(context.node);
    let local_range = (!wants_all_clusters).then(|| query.range.clone());
    let (listed, ttls) = if wants_all_clusters {
        let origin = RequestOrigin { takes_references: wants_sizes, ..origin };
        let scatter = Scatter::new(context.node, context.deadline, origin).await?;
        match wants_ttls {
            true => scatter.at(position)?.list_with_ttls(query, level).await?,
            false => (scatter.at(position)?.list(query, level).await?, Vec::new()),
        }
    } else {
        let ttl_range = wants_ttls.then(|| query.range.clone());
        let request = Request::List { query, revision, level };
        let origin = RequestOrigin { takes_references: true, ..origin };
        match revision {
            None => own_page(context.node, request, ttl_range, context.deadline, origin).await?,
            Some(_) => {
                // It may be slow, and a request with a body is still on its connection's thread.
                let (node, deadline) = (Arc::clone(&context.api.shared.node), context.deadline);
                let serving =
                    async move { own_page(&node, request, ttl_range, deadline, origin).await };
                context.api.shared.run_on_list_thread(serving).await?
            }
        }
    };
    let ownership = if wants_all_clusters { None } else { ownership_if_sharded(context.node) };
    let (cluster, revision) = (ownership.as_deref().map(Ownership::cluster), listed.revision);
    let partial = local_range.map(|it| owned.after_read(context.node, &it)).unwrap_or_default();
    let mut response = if wants_sizes {
        let page = page_with_sizes(listed, &ttls, cluster);
        context.json_with_values(&partial.mark_body(page), LargeValues::default())?
    } else {
        let (listed, large_values) = context.load(listed).await?;
        let page = PageJson { list_result: &listed, cluster, encoding: context.encoding };
        context.json_with_values(
            &partial.mark_body(PageWithTtls { page, ttls: &ttls }),
            large_values,
        )?
    };
    add_freshness_headers(context.node, response.headers_mut(), level, revision);
    Ok(partial.mark(response))
}

/// A page of this cluster's keys. With the range of the request as `ttl_range`, also their times to live.
async fn own_page(
    node: &KvNode,
    request: Request,
    ttl_range: Option<KeyRange>,
    deadline: Instant,
    origin: RequestOrigin,
) -> Result<(ListResult, Vec<Option<u64>>), Fault> {
    let ttl_reader = ttl_range.map(|range| (origin.client.clone(), range));
    let page = page_of(node.serve_request(request, deadline, origin).await?)?;
    let ttls = match ttl_reader {
        Some((client, range)) => node.ttls_of(&client, &range, &page, deadline).await?,
        None => Vec::new(),
    };
    Ok((page, ttls))
}

/// The page without its values, none of which has to be read from a file.
fn page_with_sizes(
    mut listed: ListResult,
    ttls: &[Option<u64>],
    cluster: Option<&ClusterName>,
) -> Value {
    let sizes = Vec::from_iter(listed.items.iter().map(|(_, record)| record.value_length()));
    listed.items.iter_mut().for_each(|(_, record)| drop(record.take_reference()));
    let list_result = &ListResult { shape: ListShape::Keys, ..listed };
    let page = PageJson { list_result, cluster, encoding: ValueEncoding::Text };
    let mut page = json!(PageWithTtls { page, ttls });
    for (index, bytes) in sizes.into_iter().enumerate() {
        page["items"][index]["bytes"] = bytes.into();
    }
    page
}

/// `?separator=/`: a page of keys and folders. For example, the keys `a/1` and `a/2` are listed as
/// the one folder `a/`. In the JSON, a folder is an item that has only a key.
async fn list_folder(
    mut context: RequestContext<'_>,
    query: ListQuery,
    separator: u8,
    level: ReadLevel,
    wants_ttls: bool,
) -> Result<Response, HttpError> {
    let store = context.view(&query.range, level).await?;
    let partial = Partial::of_view(&store, &query.range);
    let (page, large_values) = context.load(store.list_folder(&query, separator)).await?;
    let with_value = query.shape == ListShape::Items;
    let ttl_ms_of = |key: &[u8]| wants_ttls.then(|| store.present_ttl_ms(key)).flatten();
    let mut body =
        FolderPageJson::new(&page, store.revision(), with_value, context.encoding, ttl_ms_of);
    body.cluster = ownership_if_sharded(context.node).map(|it| it.cluster().clone());
    let mut response = context.json_with_values(&partial.mark_body(body), large_values)?;
    add_freshness_headers(context.node, response.headers_mut(), level, store.revision());
    Ok(partial.mark(response))
}

/// `Accept: application/x-ndjson`: streams all keys of a range, as of the start of the request,
/// with one JSON object per line.
async fn stream_ndjson(
    mut context: RequestContext<'_>,
    query: ListQuery,
    limit: Option<u64>,
    level: ReadLevel,
    wants_ttls: bool,
) -> Result<Response, HttpError> {
    // Limit the number of such streams: each holds a view (a read-only copy) of the store, which
    // keeps deleted values in memory until the last line is sent.
    let permit = context.api.ndjson_permits.take(context.client.principal(), 1);
    let permit = permit.ok_or_else(|| Failure::from_reason(Reason::Busy))?;
    let store = context.view(&query.range, level).await?;
    let partial = Partial::of_view(&store, &query.range);
    let (revision, encoding) = (store.revision(), context.encoding);
    let view = store.without_history().pin(context.require_serving()?.pins(), |view| view);
    let (shared, lines_left) = (Arc::clone(&context.api.shared), limit.unwrap_or(u64::MAX));
    let client = context.client.clone();
    let lines = Lines {
        shared,
        client,
        view,
        query,
        lines_left,
        encoding,
        wants_ttls,
        chunk: Pieces::default(),
    };
    let chunks = stream::try_unfold((lines, permit), |(mut lines, permit)| async move {
        tokio::task::yield_now().await;
        io::Result::Ok(lines.next_piece().await?.map(|piece| (piece, (lines, permit))))
    });
    let mut response = warp::reply::stream(chunks).into_response();
    response.headers_mut().insert(CONTENT_TYPE, NDJSON.clone());
    if let Some(ownership) = ownership_if_sharded(context.node) {
        let cluster = HeaderValue::from_str(ownership.cluster().as_str());
        response
            .headers_mut()
            .insert(&CLUSTER, cluster.expect("the name of a cluster is visible ASCII"));
    }
    add_freshness_headers(context.node, response.headers_mut(), level, revision);
    Ok(partial.mark(response))
}

/// What an NDJSON response has not sent yet.
struct Lines {
    shared: Arc<Shared>,
    client: Client,
    view: Pinned<View>,
    query: ListQuery,
    lines_left: u64,
    encoding: ValueEncoding,
    wants_ttls: bool,
    /// The rest of the lines that are being sent.
    chunk: Pieces,
}

impl Lines {
    /// `None` at the end.
    async fn next_piece(&mut self) -> io::Result<Option<Bytes>> {
        loop {
            let piece = self.chunk.next().await.map_err(|fault| unreadable("a list", &fault))?;
            if piece.is_some() || self.lines_left == 0 {
                return Ok(piece);
            }
            self.chunk = self.next_chunk().await?;
        }
    }

    /// Waits until there is memory for the next lines, and encodes them.
    async fn next_chunk(&mut self) -> io::Result<Pieces> {
        self.query.limit = self.lines_left.min(LINES_PER_CHUNK.into()) as u32;
        let view = self.view.with(|view| view.clone()).ok_or_else(|| cancelled("a list"))?;
        let mut page = view.list(&self.query);
        let ttls = Vec::from_iter(
            page.items
                .iter()
                .map(|it| self.wants_ttls.then(|| view.present_ttl_ms(&it.0)).flatten()),
        );
        drop(view);
        // Load only the values that this chunk can take.
        let (item_count, mut value_bytes) = (page.items.len(), 0);
        page.items.retain(|(_, record)| {
            let fits = value_bytes < CHUNK_BYTES;
            value_bytes += record.value_length();
            fits
        });
        let loaded = LargeValues::take(&self.shared.node, page, form_of(self.encoding)).await;
        let (page, large_values) = loaded.map_err(|fault| unreadable("a list", &fault))?;
        let (with_value, encoding) = (self.query.shape == ListShape::Items, self.encoding);
        let (mut items, mut bytes) = (Vec::new(), 0);
        for ((key, record), ttl_ms) in page.items.iter().zip(ttls) {
            let item = WithTtl {
                fields: ItemJson { key: Some(key), record, with_value, encoding },
                ttl_ms,
            };
            bytes += json_length(&item) + 1;
            items.push(item);
            self.query.after = Some(key.clone());
            if CHUNK_BYTES <= bytes {
                break;
            }
        }
        let is_last = page.next.is_none() && items.len() == item_count;
        self.lines_left = if is_last { 0 } else { self.lines_left - items.len() as u64 };
        let reserve = async {
            loop {
                match self.shared.response_budget.reserve(self.client.principal(), bytes as u64) {
                    Ok(memory) => return memory,
                    Err(_) => tokio::time::sleep(MEMORY_RETRY_INTERVAL).await,
                }
            }
        };
        // Responses that nobody reads give up their memory after one `write_timeout`.
        let memory = tokio::time::timeout(2 * self.shared.limits.write_timeout, reserve).await?;
        let mut chunk = Vec::with_capacity(bytes);
        for item in items {
            serde_json::to_writer(&mut chunk, &item)?;
            chunk.push(b'\n');
        }
        Ok(large_values.insert_into(with_reservation(chunk.into(), memory)))
    }
}

/// `DELETE /kv?prefix=`: deletes a range of keys in this cluster. With `?scatter`, it deletes the
/// range in all clusters.
pub async fn delete_range(mut context: RequestContext<'_>) -> Result<Response, HttpError> {
    let range = take_key_range(&mut context)?;
    let wants_all_keys = context.params.take_flag("all")?;
    let wants_all_clusters = context.params.take_flag("scatter")?;
    context.refuse_unknown_params_and_conditions()?;
    // Deleting all keys requires `?all`, so that an accidentally empty prefix does not delete
    // everything.
    if (range == KeyRange::default()) != wants_all_keys {
        return Err(bad_param(
            "give a `prefix`, or a `start` or `end`; to delete all keys, give only `all`"
                .to_owned(),
        ));
    }
    let then = vec![Operation::Delete(KeyOrRange::Range(range.clone()))];
    let request = Command { then, ..Command::default() }.into_request();
    let request = request.with_idempotency_key(context.idempotency_key()?);
    context.require_range(range.clone(), Modes::WRITE).await?;
    let (node, deadline, origin) = (context.node, context.deadline, context.origin()?);
    let mut position = Vec::new();
    let owned = OwnedBefore::now(node);
    let (deleted, revision) = if wants_all_clusters {
        Scatter::new(node, deadline, origin).await?.delete(&range, request, &mut position).await?
    } else {
        let answer = node.serve_request(request, deadline, origin).await?;
        deleted_count_and_revision(&answer).ok_or_else(internal_error)?
    };
    let position = (!position.is_empty()).then(|| format_position(&position));
    let mut body = DeletedKeys { deleted, revision, ..DeletedKeys::default() };
    if !wants_all_clusters && let Some(ownership) = ownership_if_sharded(node) {
        body.cluster = Some(ownership.cluster().clone());
    }
    let partial = owned.after_request(node, !wants_all_clusters && routing_key(&range).is_none());
    let body = partial.mark_body(DeletedRange::new(body, position));
    let mut response = reply::json(StatusCode::OK, &body, context.pretty);
    response.headers_mut().insert(&REVISION, HeaderValue::from(revision));
    Ok(partial.mark(response))
}

/// Which keys this cluster owns according to the shard map; `None` if the map has no other cluster,
/// or there is no map.
fn ownership_if_sharded(node: &KvNode) -> Option<Arc<Ownership>> {
    let ownership = node.raft()?.ownership()?;
    ownership.has_other_clusters().then_some(ownership)
}

/// Takes the parameters `prefix`, `start` and `end`, and returns the keys that satisfy all three.
pub fn take_key_range(context: &mut RequestContext<'_>) -> Result<KeyRange, HttpError> {
    key_range_in(&mut context.params)
}

pub fn key_range_in(params: &mut Params<'_>) -> Result<KeyRange, HttpError> {
    let mut take_bound = |name: &str| match params.take(name) {
        Some(key) if !is_valid_bound(&key) => {
            Err(bad_param(format!("`{name}` exceeds the key limit of {KEY_BYTES_MAX} bytes")))
        }
        key => Ok(Bytes::from(key.unwrap_or_default().into_owned())),
    };
    let (prefix, start, end) = (take_bound("prefix")?, take_bound("start")?, take_bound("end")?);
    Ok(KeyRange { start, end }.intersection(KeyRange::with_prefix(&prefix)))
}

/// Like [`take_key_range`], or the parameter `key`.
pub fn take_key_or_range(context: &mut RequestContext<'_>) -> Result<KeyRange, HttpError> {
    let key = context.params.take("key").map(|key| KeyRange::of_key(&key));
    let range = take_key_range(context)?;
    match key {
        Some(key) if key.start.is_empty() => Err(bad_param("`key` is empty".to_owned())),
        Some(key) if range == KeyRange::default() => Ok(key),
        Some(_) => Err(bad_param("give `key` or a range, not both".to_owned())),
        None => Ok(range),
    }
}

/// Builds the query from the parameters. `limit` is the value of `?limit=`. For NDJSON, the caller
/// passes `None` and applies the limit itself, because a stream may exceed `LIST_ITEMS_MAX`.
fn take_list_query(
    context: &mut RequestContext<'_>,
    limit: Option<u64>,
) -> Result<ListQuery, HttpError> {
    let range = take_key_range(context)?;
    let params = &mut context.params;
    let wants_keys_only = params.take_flag("keys")?;
    let wants_count_only = params.take_flag("count")?;
    let shape = match (wants_keys_only, wants_count_only) {
        (true, true) => return Err(bad_param("give `keys` or `count`, not both".to_owned())),
        (true, false) => ListShape::Keys,
        (false, true) => ListShape::Count,
        (false, false) => ListShape::Items,
    };
    let limit = checked_limit(limit.unwrap_or(LIST_ITEMS_DEFAULT.into()))?;
    let reverse = params.take_flag("reverse")?;
    Ok(ListQuery { range, reverse, after: take_cursor(context)?, limit, shape })
}

pub fn take_limit(context: &mut RequestContext<'_>, default: u32) -> Result<u32, HttpError> {
    checked_limit(context.params.take_number("limit")?.unwrap_or(default.into()))
}

fn checked_limit(limit: u64) -> Result<u32, HttpError> {
    let limit = u32::try_from(limit).ok().filter(|limit| (1..=LIST_ITEMS_MAX).contains(limit));
    limit.ok_or_else(|| bad_param(format!("`limit` must be between 1 and {LIST_ITEMS_MAX}")))
}

pub fn take_cursor(context: &mut RequestContext<'_>) -> Result<Option<Bytes>, HttpError> {
    let invalid = || bad_param("`cursor` must be the `next` field of an earlier page".to_owned());
    context.params.take("cursor").map(|it| decode_cursor(&it).ok_or_else(invalid)).transpose()
}

pub fn take_separator(context: &mut RequestContext<'_>) -> Result<Option<u8>, HttpError> {
    match context.params.take("separator").as_deref() {
        None => Ok(None),
        Some(&[separator]) if separator.is_ascii() => Ok(Some(separator)),
        Some(_) => Err(bad_param("`separator` must be one ASCII character".to_owned())),
    }
}

fn take_position(
    context: &mut RequestContext<'_>,
    wants_all_clusters: bool,
) -> Result<Vec<Revision>, HttpError> {
    match context.params.take_text("position")? {
        None => Ok(Vec::new()),
        Some(_) if !wants_all_clusters => Err(bad_param("`position` needs `scatter`".to_owned())),
        Some(text) => parse_position(&text).map_err(|why| bad_param(format!("`position`: {why}"))),
    }
}
