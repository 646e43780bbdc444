//! `?cluster=NAME`: a request about a whole cluster, which any node of the store passes on to that
//! cluster. A request for the history or the size of one key or tag goes to its owner in the same way.

use kv_api::failure::{Failure, Reason};
use kv_api::headers::{
    BACKUP_SET, CLUSTER, CUT_OFF, EPOCH, IDEMPOTENCY_KEY, PAUSED_AT, POSITION, REVISION,
};
use kv_api::key_range::KeyRange;
use kv_api::params::Params;
use kv_api::transaction::routing_key;
use kv_client::ServerUrl;
use kv_client::internal::is_part_from_old_node;
use kv_client::internal::pool::HttpRequest;
use warp::Reply as _;
use warp::http::header::{
    ACCEPT, AUTHORIZATION, CONTENT_TYPE, ETAG, IF_MATCH, IF_NONE_MATCH, RETRY_AFTER,
    WWW_AUTHENTICATE,
};
use warp::http::{HeaderMap, HeaderName, Method, StatusCode};

use super::{require_ownership, require_shard_map};
use crate::front::http::keys::CONSISTENCY;
use crate::front::http::lists::key_range_in;
use crate::front::http::reply::{Problem, Response};
use crate::front::http::request::{HttpError, RequestContext, bad_param};
use crate::front::http::routes::{ResponseFuture, Route};
use crate::front::http::watch::LAST_EVENT_ID;
use crate::sharding::read_details::LAST_CONTACT;
use crate::sharding::remote::{FOR_OWNER, NOT_IN_MAP, RelayKind};

pub fn is_for_owner(headers: &HeaderMap) -> bool {
    headers.contains_key(&FOR_OWNER)
}

/// Whether a node of 0.7.0 refuses `cluster=` here. Without it, that node answers for its own cluster.
fn is_parameter_new(route: &Route, method: &Method) -> bool {
    matches!(route.path, "/kv" | "/watch" | "/config")
        || route.path == "/leases/{id}" && *method == Method::POST
}

/// The request that [`to_cluster`] passes on. Where the parameter is new, only `Carp-Cluster` names the cluster.
pub fn request_for_cluster(route: &Route, method: &Method, path: &str, query: &str) -> HttpRequest {
    // With `scatter`, a node of 0.7.0 would cover all clusters, so it has to refuse the request.
    let has_scatter = || Params::parse(query).is_ok_and(|mut it| it.take("scatter").is_some());
    if !is_parameter_new(route, method) || has_scatter() {
        return HttpRequest::new(method.clone(), format!("{path}?{query}"));
    }
    let query = Vec::from_iter(query.split('&').filter(|it| !it.starts_with("cluster="))).join("&");
    let mut request = HttpRequest::new(method.clone(), format!("{path}?{query}"));
    // That node would pass on the delete of a tag that another cluster owns.
    if *method == Method::DELETE {
        request.headers.insert(&EPOCH, 1.into());
    }
    request
}

/// The name that [`request_for_cluster`] has taken out of the query.
pub fn cluster_in_header(route: &Route, method: &Method, headers: &HeaderMap) -> Option<String> {
    let name = is_parameter_new(route, method).then(|| headers.get(&CLUSTER))??;
    name.to_str().ok().map(str::to_owned)
}

/// Passes a read on to the cluster that owns its key or tag. `None` if it has neither, or this cluster owns it.
pub fn to_owner<'a>(
    context: &RequestContext<'a>,
    path: &str,
    query: &str,
) -> Result<Option<ResponseFuture<'a>>, HttpError> {
    let ownership = context.node.ownership_if_sharded().filter(|_| !context.wants_own_part());
    let Some(ownership) = ownership else { return Ok(None) };
    let mut params = Params::parse(query)?;
    let range = match params.take("key") {
        Some(key) => KeyRange::of_key(&key),
        None => key_range_in(&mut params)?,
    };
    let Some(moved) = routing_key(&range).and_then(|key| ownership.redirect(key)) else {
        return Ok(None);
    };
    let mut request = HttpRequest::get(format!("{path}?{query}"));
    kv_api::url::push_param(
        &mut request.path_and_query,
        "cluster",
        moved.owner.as_str().as_bytes(),
    );
    request.headers.insert(&FOR_OWNER, 1.into());
    to_cluster(context, moved.owner.as_str(), request, RelayKind::Other)
}

/// Passes the request on to the cluster `name`. `None` if that is this cluster.
pub fn to_cluster<'a>(
    context: &RequestContext<'a>,
    name: &str,
    mut request: HttpRequest,
    kind: RelayKind,
) -> Result<Option<ResponseFuture<'a>>, HttpError> {
    // Only nodes send this header. A copy answers for itself only to a client that has come to it.
    let is_from_node = context.headers.contains_key(&CLUSTER);
    let ownership =
        if is_from_node { require_shard_map(context) } else { require_ownership(context) };
    if ownership.as_ref().is_ok_and(|it| it.cluster().as_str() == name) {
        return Ok(None);
    }
    // The sender then tries the next address, and no request circles.
    if is_from_node {
        let (title, why) = ("another cluster answers here", format!("This is not cluster {name}."));
        return Err(Problem::new(StatusCode::SERVICE_UNAVAILABLE, NOT_IN_MAP, title, why));
    }
    let Some(mut member) =
        require_shard_map(context)?.other_clusters().find(|it| it.id.as_str() == name).cloned()
    else {
        return Err(bad_param(format!("the shard map has no cluster `{name}`; see kv carp show")));
    };
    let names = [
        &ACCEPT,
        &AUTHORIZATION,
        &BACKUP_SET,
        &IDEMPOTENCY_KEY,
        &IF_MATCH,
        &IF_NONE_MATCH,
        &LAST_EVENT_ID,
    ];
    request.headers.extend(copy(context.headers, &names));
    // A token that has arrived encrypted never goes on in the clear.
    let tls = &context.node.tls;
    if request.headers.contains_key(AUTHORIZATION)
        && tls.is_used_by_clients
        && tls.between_nodes.is_none()
    {
        member.urls.retain(|url| url.parse().is_ok_and(|url: ServerUrl| url.uses_tls()));
    }
    let (remote, deadline) = (&context.node.sharding.remote_clusters, context.deadline);
    let user = context.client.principal().clone();
    Ok(Some(Box::pin(async move {
        let (is_write, is_for_owner) = (!request.method.is_safe(), is_for_owner(&request.headers));
        let (head, body) =
            remote.relay(&member, (&user, request), kind, deadline).await.map_err(|outcome| {
                Failure {
                    reason: Reason::Unreachable { cluster: member.id },
                    outcome: is_write.then_some(outcome),
                }
            })?;
        if is_for_owner && is_part_from_old_node(&head.headers) {
            return Err(Reason::Moving.into());
        }
        let mut response: Response = warp::reply::stream(body).into_response();
        *response.status_mut() = head.status;
        let names = [
            &CONTENT_TYPE,
            &ETAG,
            &RETRY_AFTER,
            &WWW_AUTHENTICATE,
            &REVISION,
            &PAUSED_AT,
            &POSITION,
            &CONSISTENCY,
            &LAST_CONTACT,
            &CUT_OFF,
        ];
        *response.headers_mut() = copy(&head.headers, &names);
        Ok(response)
    })))
}

fn copy(headers: &HeaderMap, names: &[&HeaderName]) -> HeaderMap {
    names.iter().filter_map(|name| Some(((*name).clone(), headers.get(*name)?.clone()))).collect()
}
