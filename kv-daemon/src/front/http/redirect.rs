//! Answers a write request with an HTTP redirect to the leader, if the client asks for that with
//! `?redirect` or `Prefer: redirect`. By default, a follower forwards the write itself. A read with
//! `?redirect` is sent to the cluster of its key.

use raft_core::node::random_bits;
use warp::http::header::LOCATION;
use warp::http::{HeaderValue, StatusCode};

use super::negotiation::prefers;
use super::reply::{self, Response};
use super::request::{HttpError, RequestContext};

/// Whether the client asks for a redirect. Consumes the query parameter `redirect`.
pub fn is_requested(context: &mut RequestContext<'_>) -> Result<bool, HttpError> {
    Ok(context.params.take_flag("redirect")?
        || (!context.can_skip_header_lookups && prefers(context.headers, "redirect")))
}

/// The redirect to the same path and query at the leader. Returns `None` if this node is the
/// leader or does not know the leader; the write is then handled as usual.
pub fn to_leader(context: &RequestContext<'_>, path: &str, query: &str) -> Option<Response> {
    let status = context.node.raft()?.status();
    if status.leader()? == context.node.me.node_id {
        return None;
    }
    to_node(&context.node.tls.leader_url(&status)?, path, query)
}

/// The redirect to any node of the cluster that owns the key; `None` if that is this cluster.
pub fn to_owner(
    context: &RequestContext<'_>,
    path: &str,
    query: &str,
) -> Result<Option<Response>, HttpError> {
    let key = context.key()?;
    let raft = context.node.raft().filter(|_| context.node.require_original().is_ok());
    let moved = raft.and_then(|it| it.ownership()?.redirect(&key));
    let urls = moved.map(|it| it.urls).unwrap_or_default();
    let url = urls.get(random_bits() as usize % urls.len().max(1));
    Ok(url.and_then(|url| to_node(url.trim_end_matches('/'), path, query)))
}

fn to_node(url: &str, path: &str, query: &str) -> Option<Response> {
    let separator = if query.is_empty() { "" } else { "?" };
    let location = HeaderValue::try_from(format!("{url}{path}{separator}{query}")).ok()?;
    // Unlike 301 and 302, the status 307 makes the client repeat the same method and body.
    let mut response = reply::empty(StatusCode::TEMPORARY_REDIRECT);
    response.headers_mut().insert(LOCATION, location);
    Some(response)
}
