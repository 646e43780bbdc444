//! Handlers of `/kv`: list keys in order (in pages, or grouped into folders), and delete a range of keys. Both
//! cover all clusters. Where this cluster has all the keys, it answers alone.

use std::num::NonZeroU64;
use std::sync::Arc;

use bytes::Bytes;
use carp::ClusterName;
use kv_api::failure::Failure;
use kv_api::headers::{POSITION, REVISION};
use kv_api::json::keys::{DeletedKeys, DeletedRange, FolderPage, FolderPageJson};
use kv_api::json::transaction::{LIST_ITEMS_DEFAULT, is_valid_bound};
use kv_api::json::ttl::PageWithTtls;
use kv_api::json::{PageJson, ValueEncoding, decode_cursor};
use kv_api::key_range::KeyRange;
use kv_api::keys::{KEY_BYTES_MAX, LIST_ITEMS_MAX, ListQuery, ListResult, ListShape, ReadLevel};
use kv_api::params::Params;
use kv_api::transaction::{Command, KeyOrRange, Operation};
use kv_client::Revision;
use kv_client::internal::{format_position, parse_position};
use kv_service::call::view::View;
use kv_service::reference::Reference;
use kv_service::sharding::scatter::{Position, deleted_count_and_revision, has_whole_range};
use kv_service::store::command::CommandRules;
use kv_service::store::folders::FolderPageOf;
use serde_json::{Value, json};
use warp::http::{HeaderValue, StatusCode};

use super::keys::{add_freshness_headers, take_read_level};
use super::ndjson;
use super::negotiation::accepts;
use super::reply::{self, Response};
use super::request::{HttpError, RequestContext, bad_param, internal_error};
use crate::front::large_values::LargeValues;
use crate::node::access::Modes;
use crate::node::requests::scatter::{Page, Scatter, Selection};
use crate::node::{KvNode, RequestOrigin};

/// Which state a list shows.
pub struct Provenance {
    /// Set if the list has only the part of one of several clusters.
    pub cluster: Option<ClusterName>,
    position: String,
    revision: u64,
    level: ReadLevel,
}

/// `GET /kv`: one page of the keys, in order.
pub async fn list(mut context: RequestContext<'_>) -> Result<Response, HttpError> {
    let level = take_read_level(&mut context)?;
    let (is_own_part, origin) = take_scope(&mut context)?.split(&context)?;
    let position = take_position(&mut context)?;
    context.node.refuse_merged_revision(position.iter().map(|it| it.1))?;
    let separator = take_separator(&mut context)?;
    let wants_sizes = context.params.take_flag("sizes")?;
    let wants_ttls = context.params.take_flag("ttl")?;
    let limit = context.params.take_number("limit")?;
    let wants_ndjson = accepts(context.headers, "application/x-ndjson", "application/json");
    let query = take_list_query(&mut context, limit.filter(|_| !wants_ndjson))?;
    context.refuse_unknown_params_and_conditions()?;
    context.require_range(query.range.clone(), Modes::READ).await?;
    let is_plain_page = !wants_ndjson && separator.is_none();
    if wants_sizes && (query.shape != ListShape::Items || !is_plain_page) {
        return Err(bad_param(
            "`sizes` cannot be used with `keys`, `count`, `separator` or NDJSON".to_owned(),
        ));
    }
    if query.shape == ListShape::Count && !is_plain_page {
        return Err(bad_param("`count` cannot be used with `separator` or NDJSON".to_owned()));
    }
    let selection = Selection { query, level, position, separator, wants_ttls, is_own_part };
    let origin = RequestOrigin { takes_references: true, ..origin };
    match (separator, wants_ndjson) {
        (None, false) => list_page(context, selection, wants_sizes, origin).await,
        (None, true) => Box::pin(ndjson::respond(context, selection, limit, origin)).await,
        (Some(separator), false) => {
            Box::pin(list_folder(context, selection, separator, origin)).await
        }
        (Some(_), true) => Err(bad_param("`separator` cannot be used with NDJSON".to_owned())),
    }
}

async fn list_page(
    context: RequestContext<'_>,
    selection: Selection,
    wants_sizes: bool,
    origin: RequestOrigin,
) -> Result<Response, HttpError> {
    let (node, deadline) = (context.node, context.deadline);
    let own_page = own_page_if_enough(&context, &selection, origin.clone());
    let page = match own_page.await? {
        Some(page) => page,
        None => Box::pin(Scatter::new(node, deadline, origin).await?.page(&selection)).await?,
    };
    let provenance = Provenance::of_page(&context, &selection, &page);
    let (cluster, position, ttls) = (provenance.cluster.as_ref(), &provenance.position, &page.ttls);
    let response = if wants_sizes {
        let page = page_with_sizes(page.listed, ttls, &provenance);
        context.json_with_values(&page, LargeValues::default())?
    } else {
        let (listed, large_values) = context.load(page.listed).await?;
        let page = PageJson { list_result: &listed, cluster, encoding: context.encoding };
        context.json_with_values(&PageWithTtls { page, ttls, position }, large_values)?
    };
    Ok(provenance.add_to(node, response))
}

/// A page of this cluster's keys; `None` if the client needs more than that.
fn own_page_if_enough<'a>(
    context: &RequestContext<'a>,
    selection: &Selection,
    origin: RequestOrigin,
) -> impl Future<Output = Result<Option<Page>, Failure>> + use<'a> {
    let (shared, deadline, selection) = (&context.api.shared, context.deadline, selection.clone());
    async move {
        let Selection { query, level, position, wants_ttls, is_own_part, .. } = selection;
        let revision = match position[..] {
            _ if !is_own_part && shared.node.ownership_if_sharded().is_some() => return Ok(None),
            [] => None,
            [(None, revision)] => Some(revision),
            _ => return Ok(None),
        };
        let read = (query, revision, level);
        let (listed, ttls) = shared.node.own_page(read, wants_ttls, deadline, origin).await?;
        // The map may have changed meanwhile.
        let is_whole =
            shared.node.raft().and_then(|it| it.ownership()).is_none_or(|it| {
                !it.has_other_clusters() && it.slots_digest() == listed.slots_digest
            });
        Ok((is_own_part || is_whole).then(|| Page::of_one_cluster(listed, ttls)))
    }
}

/// The present keys of this cluster; `None` if the client needs more than that.
pub async fn view_if_enough(
    context: &mut RequestContext<'_>,
    Selection { query, level, position, is_own_part, .. }: &Selection,
) -> Result<Option<View>, HttpError> {
    let is_enough = |ownership: Option<&Arc<_>>| {
        *is_own_part || has_whole_range(ownership.map(Arc::as_ref), &query.range)
    };
    if !position.is_empty() || !is_enough(context.node.ownership_if_sharded().as_ref()) {
        return Ok(None);
    }
    let store = context.view(&query.range, *level).await?;
    Ok(is_enough(store.ownership()).then_some(store))
}

/// The page without its values, none of which has to be read from a file.
fn page_with_sizes(mut listed: ListResult, ttls: &[Option<u64>], provenance: &Provenance) -> Value {
    let sizes = Vec::from_iter(listed.items.iter().map(|(_, record)| record.value_length()));
    listed.items.iter_mut().for_each(|(_, record)| drop(record.take_reference()));
    let list_result = &ListResult { shape: ListShape::Keys, ..listed };
    let (cluster, position) = (provenance.cluster.as_ref(), &provenance.position);
    let page = PageJson { list_result, cluster, encoding: ValueEncoding::Text };
    let mut page = json!(PageWithTtls { page, ttls, position });
    for (index, bytes) in sizes.into_iter().enumerate() {
        page["items"][index]["bytes"] = bytes.into();
    }
    page
}

/// `?separator=/`: a page of keys and folders. For example, the keys `a/1` and `a/2` are listed as
/// the one folder `a/`. In the JSON, a folder is an item that has only a key.
async fn list_folder(
    mut context: RequestContext<'_>,
    selection: Selection,
    separator: u8,
    origin: RequestOrigin,
) -> Result<Response, HttpError> {
    let Selection { query, wants_ttls, .. } = &selection;
    let (provenance, page, ttls) = match view_if_enough(&mut context, &selection).await? {
        Some(store) => {
            let page = store.list_folder(query, separator);
            let items = page.items.iter().filter(|_| *wants_ttls);
            let ttls = items.map(|(key, _)| store.present_ttl_ms(key)).collect();
            (Provenance::of_view(&context, &selection, &store), page, ttls)
        }
        None => {
            let scatter = Scatter::new(context.node, context.deadline, origin).await?;
            let page = scatter.page(&selection).await?;
            let provenance = Provenance::of_page(&context, &selection, &page);
            (provenance, FolderPage::of_list(page.listed, &query.range, separator), page.ttls)
        }
    };
    let (page, large_values) = context.load(page).await?;
    let with_value = query.shape == ListShape::Items;
    let mut body =
        FolderPageJson::new(&page, provenance.revision, with_value, context.encoding, &ttls);
    (body.cluster, body.position) = (provenance.cluster.clone(), provenance.position.clone());
    Ok(provenance.add_to(context.node, context.json_with_values(&body, large_values)?))
}

impl Provenance {
    pub fn of_view(
        context: &RequestContext<'_>,
        selection: &Selection,
        store: &View,
    ) -> Provenance {
        Provenance::new(context, selection, store.revision(), &[(None, store.revision())])
    }

    pub fn of_page(context: &RequestContext<'_>, selection: &Selection, page: &Page) -> Provenance {
        Provenance::new(context, selection, page.listed.revision, &page.position)
    }

    fn new(
        context: &RequestContext<'_>,
        selection: &Selection,
        revision: u64,
        position: &[(Option<ClusterName>, u64)],
    ) -> Provenance {
        let cluster = own_name_if(selection.is_own_part, context.node);
        let position = Vec::from_iter(position.iter().map(|(name, number)| Revision {
            cluster: name.as_ref().or(cluster.as_ref()).cloned(),
            number: *number,
        }));
        Provenance {
            cluster,
            position: format_position(&position),
            revision,
            level: selection.level,
        }
    }

    pub fn add_to(self, node: &KvNode, mut response: Response) -> Response {
        let position = HeaderValue::try_from(self.position).expect("names are visible ASCII");
        response.headers_mut().insert(&POSITION, position);
        add_freshness_headers(node, response.headers_mut(), self.level, self.revision);
        response
    }
}

/// `DELETE /kv?prefix=`: deletes a range of keys.
pub async fn delete_range(mut context: RequestContext<'_>) -> Result<Response, HttpError> {
    let range = take_key_range(&mut context)?;
    let wants_all_keys = context.params.take_flag("all")?;
    let scope = take_scope(&mut context)?;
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
    let (node, deadline, (is_own_part, origin)) =
        (context.node, context.deadline, scope.split(&context)?);
    let mut position = Vec::new();
    let (deleted, revision) = if scope == Scope::Cluster {
        // The keys of a tag that another cluster owns are not those of the cluster that was named.
        let map_epoch = origin.map_epoch.or(context.names_cluster.then_some(NonZeroU64::MIN));
        let answer = node.serve_request(request, deadline, RequestOrigin { map_epoch, ..origin });
        deleted_count_and_revision(&answer.await?).ok_or_else(internal_error)?
    } else {
        let result = node.delete_range(&range, request, (deadline, origin), &mut position).await;
        result.map_err(|failure| {
            let mut problem = HttpError::from(failure);
            if !position.is_empty() {
                problem.extra_fields.get_or_insert_default().position =
                    Some(format_position(&position));
            }
            problem
        })?
    };
    let position = (!position.is_empty()).then(|| format_position(&position));
    let cluster = own_name_if(is_own_part, node);
    let body =
        DeletedRange::new(DeletedKeys { cluster, deleted, revision, previous: None }, position);
    let mut response = reply::json(StatusCode::OK, &body, context.pretty);
    response.headers_mut().insert(&REVISION, HeaderValue::from(revision));
    Ok(response)
}

/// The name with which an answer says that it has only the part of this cluster.
fn own_name_if(is_own_part: bool, node: &KvNode) -> Option<ClusterName> {
    Some(is_own_part.then(|| node.ownership_if_sharded())??.cluster().clone())
}

/// Whose keys a request is about.
#[derive(Clone, Copy, PartialEq)]
enum Scope {
    Store,
    /// The same, asked for with `scatter`, as a node of 0.7.0 needs it. Such a request is never redirected.
    Scatter,
    Cluster,
}

impl Scope {
    /// Whether the request is about this cluster alone, and its origin.
    fn split(self, context: &RequestContext<'_>) -> Result<(bool, RequestOrigin), HttpError> {
        let origin = context.origin()?;
        let map_epoch = origin.map_epoch.filter(|_| self != Scope::Scatter);
        Ok((self == Scope::Cluster, RequestOrigin { map_epoch, ..origin }))
    }
}

fn take_scope(context: &mut RequestContext<'_>) -> Result<Scope, HttpError> {
    match context.params.take_flag("scatter")? {
        true if context.names_cluster => {
            Err(bad_param("give `scatter` or `cluster`, not both".to_owned()))
        }
        true => Ok(Scope::Scatter),
        false if context.is_about_cluster() => Ok(Scope::Cluster),
        false => Ok(Scope::Store),
    }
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

/// Takes `rev` or `position`. The result is empty for the present.
fn take_position(context: &mut RequestContext<'_>) -> Result<Position, HttpError> {
    let text = match (context.params.take_number("rev")?, context.params.take_text("position")?) {
        (revision, None) => return Ok(Vec::from_iter(revision.map(|it| (None, it)))),
        (None, Some(text)) => text,
        (Some(_), Some(_)) => {
            return Err(bad_param("give `rev` or `position`, not both".to_owned()));
        }
    };
    let position = parse_position(&text).map_err(|why| bad_param(format!("`position`: {why}")))?;
    Ok(position.into_iter().map(|it| (it.cluster, it.number)).collect())
}
