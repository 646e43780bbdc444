//! Passes each request from warp to the handler that [`routes`] finds, and does the work common to
//! all requests: access control, shared parameters and headers, unsupported methods, and metrics.

use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use futures_util::TryStreamExt;
use hyper::body::Body as _;
use kv_api::failure::{Failure, Outcome, Reason, Unready};
use kv_api::headers::{ANOTHER_CLUSTER, EPOCH, REVISION, SERVED_BY};
use kv_api::json::ValueEncoding;
use kv_api::params::{BadParam, Params};
use kv_api::units::parse_duration;
use kv_service::rights::Principal;
use warp::http::header::{
    ACCEPT_ENCODING, ALLOW, AUTHORIZATION, CACHE_CONTROL, CONTENT_TYPE, WWW_AUTHENTICATE,
};
use warp::http::{HeaderMap, HeaderValue, Method, StatusCode};
use warp::{Filter, Rejection};

use super::meter::{self, Answered};
use super::negotiation::require_plain_body;
use super::redirect;
use super::reply::{self, Problem, ProblemContext, Response};
use super::request::{HttpApi, HttpError, RequestContext, bad_param, has_only_basic_headers};
use super::routes::{self, Permission, Route};
use super::sharding::relay;
use crate::connection::body::{BodyStream, SMALL_BODY_BYTES, into_bytes};
use crate::connection::browsers::NO_CACHE;
use crate::connection::tls::{Caller, ONLY_FOR_NODES_ERROR};
use crate::front::cluster_id::{self, IdMismatch};
use crate::lifecycle::Stage;
use crate::node::access::client::Client;
use crate::node::access::{Denied, Exemption, Role, Sender};
use crate::node::admin::upgrade::OWN_ACCORD;
use crate::node::observe::status::missing_members;
use crate::sharding::remote::RelayKind;
use crate::sharding::remote::{NOT_IN_MAP, WRITTEN_IN};
use crate::sharding::written_in::WrittenIn;
use crate::telemetry::load::Source;

/// The longest `?timeout=`. A higher limit would keep abandoned requests in memory for longer.
pub const TIMEOUT_MAX: Duration = Duration::from_secs(600);

/// The warp filter that handles client requests.
pub fn client_filter(
    api: Arc<HttpApi>,
) -> impl Filter<Extract = (Response,), Error = Rejection> + Clone + Send + Sync + 'static {
    let query = warp::query::raw().or(warp::any().map(String::new)).unify();
    warp::method()
        .and(warp::ext::optional::<Caller>())
        .and(query)
        .and(warp::path::full())
        .and(warp::body::stream())
        .and(warp::header::headers_cloned())
        .then(
            move |method,
                  caller: Option<Caller>,
                  query: String,
                  path: warp::path::FullPath,
                  body,
                  headers| {
                let api = Arc::clone(&api);
                async move {
                    let (caller, bytes_in) = (caller.as_ref(), AtomicU64::new(0));
                    let body = TryStreamExt::map_ok(body, into_bytes).inspect_ok(|chunk| {
                        bytes_in.fetch_add(chunk.len() as u64, Ordering::Relaxed);
                    });
                    let body = std::pin::pin!(body);
                    handle_request(
                        &api,
                        &method,
                        (path.as_str(), &query),
                        &headers,
                        caller,
                        body,
                        &bytes_in,
                    )
                    .await
                }
            },
        )
}

/// Goes before the filter for the requests of other nodes, and answers only those that ask for another host.
pub fn other_host_filter(
    api: Arc<HttpApi>,
) -> impl Filter<Extract = (Response,), Error = Rejection> + Clone + Send + Sync + 'static {
    warp::ext::optional::<Caller>().and(warp::header::headers_cloned()).and_then(
        move |caller: Option<Caller>, headers: HeaderMap| {
            let node = &api.shared.node;
            let sender = Sender { caller: caller.as_ref(), authorization: None, headers: &headers };
            std::future::ready(match node.check_host(sender) {
                Ok(()) => Err(warp::reject()),
                Err(why) => {
                    Ok(HttpError::from(why).into_response(&ProblemContext::of(node), false))
                }
            })
        },
    )
}

async fn handle_request<'a>(
    api: &'a Arc<HttpApi>,
    method: &'a Method,
    (path, query): (&'a str, &'a str),
    headers: &'a HeaderMap,
    caller: Option<&'a Caller>,
    body: Pin<&'a mut BodyStream<'a>>,
    bytes_in: &'a AtomicU64,
) -> Response {
    let _inflight = api.metrics.begin_request();
    let route_match = routes::find(path);
    let received_at = match route_match {
        Some((route, _))
            if route.accesses_keys && !api.shared.node.lifecycle.has_reached(Stage::Serving) =>
        {
            Box::pin(wait_for_start(api, query, headers)).await
        }
        _ => Instant::now(),
    };
    let (mut pretty, mut client) = (false, None);
    let sender = Sender { caller, authorization: headers.get(AUTHORIZATION), headers };
    let request = IncomingRequest { route_match, path, query, headers, body, received_at };
    let admitted = match route_match
        .map(|(route, _)| (route, route.required_permission(method.as_str())))
    {
        Some((route, Permission::Role(role))) => {
            match api.shared.node.admit_at_once(sender, role) {
                Some(known) => Ok(known),
                None => {
                    Box::pin(admit(api, (method, route, query), (sender, role), &mut client)).await
                }
            }
        }
        Some((_, Permission::Node)) => admit_peer(api, sender),
        _ => api.shared.node.admit_stranger(sender).map_err(HttpError::from),
    };
    let admitted = admitted.inspect(|it| client = Some(it.clone()));
    let was_open = admitted.as_ref().is_ok_and(|it| matches!(it.principal(), Principal::Anonymous));
    let _waiting = meter::waits(query)
        .then(|| Some(api.shared.node.load.open_stream(&source_of(api, sender, &client)?)))
        .flatten();
    let result = match dispatch(api, method, request, &mut pretty, admitted) {
        Ok(response_future) => {
            response_future.await.and_then(|it| reserve_memory(api, client.as_ref(), method, it))
        }
        Err(error) => Err(error),
    };
    let mut response = result.unwrap_or_else(|mut problem| {
        // This node has ignored the token, and has met the rights only afterwards.
        if problem.status == StatusCode::UNAUTHORIZED && was_open && sender.has_token_of_store() {
            *problem =
                Problem { outcome: problem.outcome, ..*HttpError::from(Unready::RightsOfCluster) };
        }
        if problem.kind == "no-leader"
            && let Some(missing) = missing_members(&api.shared.node)
        {
            problem.detail = format!("{} {missing}", problem.detail);
        }
        // Tell the client whether a failed write was applied. If the error does not state an
        // outcome yet, it occurred before the write was proposed, so the write was not applied. The
        // exception is an internal error, after which the outcome is unknown.
        let is_write_method = !matches!(*method, Method::GET | Method::HEAD | Method::OPTIONS);
        if is_write_method && route_match.is_some_and(|(route, _)| route.accesses_keys) {
            let is_internal_error = problem.status == StatusCode::INTERNAL_SERVER_ERROR;
            let outcome = if is_internal_error { Outcome::Unknown } else { Outcome::NotApplied };
            problem.outcome.get_or_insert(outcome);
        }
        let mut response = problem.into_response(&ProblemContext::of(&api.shared.node), pretty);
        if response.status() == StatusCode::UNSUPPORTED_MEDIA_TYPE {
            response.headers_mut().insert(ACCEPT_ENCODING, HeaderValue::from_static("identity"));
        }
        // A 401 response normally offers `Basic` authentication, which makes a browser open its
        // login dialog. A script in a web page asks the user for the token itself, and does not
        // want that dialog. So offer only `Bearer` to scripts, which send `x-requested-with`.
        if response.status() == StatusCode::UNAUTHORIZED && headers.contains_key("x-requested-with")
        {
            response.headers_mut().insert(WWW_AUTHENTICATE, HeaderValue::from_static("Bearer"));
        }
        response
    });
    let time = received_at.elapsed();
    if let Some(source) = source_of(api, sender, &client) {
        let bytes_in = bytes_in.load(Ordering::Relaxed);
        let answered = Answered { method, route_match, query, bytes_in, received_at, time };
        answered.record(&api.shared.node.load, &source, &mut response);
    }
    let is_first_rise = || {
        path == "/cluster/upgrade/finish"
            && headers.contains_key(&OWN_ACCORD)
            && api.shared.node.admit_peer(sender.caller).is_some()
    };
    if route_match.is_some_and(|(route, _)| is_audited(route, method)) && !is_first_rise() {
        let query = if path == "/quotas" && api.shared.node.load.hides_keys { "" } else { query };
        let (separator, status) = (if query.is_empty() { "" } else { "?" }, response.status());
        let revision = api.shared.node.revision();
        client.unwrap_or_else(|| sender.stranger()).write_audit_log(format_args!(
            "{method} {path}{separator}{query}: {status}, revision {revision}"
        ));
    }
    api.metrics.record(route_match.map(|(route, _)| route), method, response.status(), time);
    add_common_headers(api, method, response.headers_mut());
    cluster_id::add_headers(
        &api.shared.node,
        cluster_id::expected(headers),
        response.headers_mut(),
    );
    response
}

/// `None` if a node has sent the request.
fn source_of<'a>(
    api: &HttpApi,
    sender: Sender<'_>,
    client: &'a Option<Client>,
) -> Option<Source<'a>> {
    match client.as_ref().map_or(&Principal::Anonymous, Client::principal) {
        Principal::Trusted => None,
        principal => Some(Source::new(principal, api.shared.node.client_address(sender)?)),
    }
}

/// Returns the time from which the request's timeout counts. Half of a `?timeout=` is left for the request itself.
async fn wait_for_start(api: &HttpApi, query: &str, headers: &HeaderMap) -> Instant {
    let arrived_at = Instant::now();
    // Our own client, which names the cluster, would rather ask another node.
    if cluster_id::expected(headers).is_some() {
        return arrived_at;
    }
    let started = api.shared.node.wait_for_start();
    let timeout = query.split('&').find_map(|it| parse_duration(it.strip_prefix("timeout=")?).ok());
    let Some(timeout) = timeout else {
        started.await;
        return Instant::now();
    };
    let _ = tokio::time::timeout(timeout / 2, started).await;
    arrived_at
}

struct IncomingRequest<'a> {
    /// The route that matches the path, and the path parameter, such as the key in `/kv/{key}`.
    route_match: Option<(&'static Route, &'a str)>,
    path: &'a str,
    query: &'a str,
    headers: &'a HeaderMap,
    body: Pin<&'a mut BodyStream<'a>>,
    received_at: Instant,
}

/// Calls the handler of a request, or refuses the request if it has no handler or is not allowed.
/// `pretty` (whether to indent JSON) is an out-parameter, because [`handle_request`] needs it even if
/// the request fails.
fn dispatch<'a>(
    api: &'a Arc<HttpApi>,
    method: &Method,
    request: IncomingRequest<'a>,
    pretty: &mut bool,
    admitted: Result<Client, HttpError>,
) -> Result<routes::ResponseFuture<'a>, HttpError> {
    let IncomingRequest { route_match, path, query, headers, body, received_at } = request;
    let (route, path_param) = route_match.ok_or_else(|| Problem::no_route(path))?;
    let can_skip_header_lookups = has_only_basic_headers(headers);
    if !can_skip_header_lookups {
        check_cluster_id(api, route, headers)?;
    }
    let client = admitted?;
    // A stopping node refuses only new requests. Requests in progress are completed.
    if route.accesses_keys && api.shared.node.is_stopping() {
        return Err(Failure::from(Reason::ShuttingDown).into());
    }
    let Some((operation, handler)) = route.handler(method.as_str()) else {
        let allowed_methods = route.allow_header();
        if *method != Method::OPTIONS {
            return Err(Problem::wrong_method(method.as_str(), allowed_methods));
        }
        let mut response = reply::empty(StatusCode::NO_CONTENT);
        response.headers_mut().insert(ALLOW, allowed_methods);
        return Ok(Box::pin(std::future::ready(Ok(response))));
    };
    let is_read = matches!(*method, Method::GET | Method::HEAD);
    if !is_read && !can_skip_header_lookups {
        require_plain_body(headers)?;
    }
    let mut params = Params::parse(query)?;
    *pretty = params.take_flag("pretty")?;
    // A handler never sees a parameter that `/openapi.json` lacks.
    params.refuse_unknown(|name| operation.has_query_param(name))?;
    let deadline = received_at + take_timeout(route, &mut params)?;
    let node = &*api.shared.node;
    let pretty = *pretty;
    let encoding = match path.starts_with(routes::API_V1) {
        true => ValueEncoding::Base64,
        false => ValueEncoding::Text,
    };
    let mut context = RequestContext {
        api,
        node,
        headers,
        can_skip_header_lookups,
        is_read,
        is_head: *method == Method::HEAD,
        path_param,
        params,
        deadline,
        pretty,
        encoding,
        client,
        names_cluster: false,
        written_in: None,
        body_stream: body,
    };
    let mut cluster = context.params.take_text("cluster")?;
    if cluster.is_none() && !can_skip_header_lookups {
        cluster = relay::cluster_in_header(route, method, headers);
    }
    if route.path == "/undo" {
        super::history::refuse_body_of_undo(&context)?;
    }
    if let Some(name) = cluster {
        context.names_cluster = !relay::is_for_owner(headers);
        let request = relay::request_for_cluster(route, method, path, query);
        let kind = match route.path {
            "/watch" => RelayKind::Watch,
            "/kv" | "/undo" => RelayKind::Range,
            _ => RelayKind::Other,
        };
        if let Some(response) = relay::to_cluster(&context, &name, request, kind)? {
            return Ok(match kind {
                RelayKind::Watch => super::watch::of_other_cluster(context, response),
                _ => response,
            });
        }
    } else if matches!(route.path, "/history" | "/usage")
        && let Some(response) = relay::to_owner(&context, path, query)?
    {
        return Ok(response);
    }
    let writes_key = matches!(*method, Method::PUT | Method::DELETE) && route.path == "/kv/{key}";
    if writes_key
        && redirect::is_requested(&mut context)?
        && let Some(response) = redirect::to_leader(&context, path, query)
    {
        return Ok(Box::pin(std::future::ready(Ok(response))));
    }
    if is_read
        && context.params.take_flag("redirect")?
        && let Some(response) = redirect::to_owner(&context, path, query)?
    {
        return Ok(Box::pin(std::future::ready(Ok(response))));
    }
    if (writes_key || matches!(route.path, "/txn" | "/carp/ask"))
        && node.raft().is_some_and(|it| it.map_epoch().is_some())
    {
        let written_in = context.written_in.insert(WrittenIn::default()).clone();
        let responding = handler(context);
        return Ok(Box::pin(async move {
            let mut response = responding.await?;
            let name = written_in.cluster().and_then(|it| HeaderValue::from_str(it.as_str()).ok());
            response.headers_mut().extend(name.map(|it| (WRITTEN_IN.clone(), it)));
            Ok(response)
        }));
    }
    Ok(handler(context))
}

/// Refuses a request that is meant for another cluster.
fn check_cluster_id(api: &HttpApi, route: &Route, headers: &HeaderMap) -> Result<(), HttpError> {
    let node = &api.shared.node;
    let mut problem = match cluster_id::check(node, cluster_id::expected(headers)) {
        Ok(()) => {
            // Other clusters wait until this node has read its log, and are judged then.
            let is_for_keys = route.serves_keys_to_clients();
            let Err(why) = node.check_store(cluster_id::sender(headers), is_for_keys) else {
                return Ok(());
            };
            let title = "this cluster has another shard map";
            Problem::new(StatusCode::SERVICE_UNAVAILABLE, NOT_IN_MAP, title, why)
        }
        Err(IdMismatch::Forming) => Failure::from(Reason::Forming).into(),
        Err(IdMismatch::AnotherCluster(detail)) => {
            let title = "another cluster answers at this address";
            Problem::new(StatusCode::CONFLICT, ANOTHER_CLUSTER, title, detail)
        }
    };
    problem.outcome = Some(Outcome::NotApplied);
    Err(problem)
}

/// Decides about a client that could not be let in at once. One that is refused is left in `refused`.
async fn admit(
    api: &HttpApi,
    (method, route, query): (&Method, &Route, &str),
    (sender, role): (Sender<'_>, Role),
    refused: &mut Option<Client>,
) -> Result<Client, HttpError> {
    let names_cluster = || Params::parse(query).is_ok_and(|mut it| it.take("cluster").is_some());
    let exemption = match route.exemption(method.as_str()) {
        // The other cluster may take this node for the client, and tell it more than an outsider may learn.
        Exemption::TellsWhy if names_cluster() => Exemption::None,
        exemption => exemption,
    };
    let admitted = api.shared.node.admit(sender, role, exemption).await;
    admitted.map_err(|denied| match denied {
        Denied::Refused(client, refusal) => {
            *refused = Some(client);
            refusal.into()
        }
        Denied::TurnedAway(why) => why.into(),
        Denied::Unready(why) => {
            let mut problem = HttpError::from(why);
            problem.outcome =
                (!matches!(*method, Method::GET | Method::HEAD)).then_some(Outcome::NotApplied);
            problem
        }
    })
}

fn admit_peer(api: &HttpApi, sender: Sender<'_>) -> Result<Client, HttpError> {
    api.shared.node.check_host(sender)?;
    api.shared.node.admit_peer(sender.caller).ok_or_else(|| {
        let (title, detail) = ONLY_FOR_NODES_ERROR;
        Problem::new(StatusCode::FORBIDDEN, "only-for-nodes", title, detail)
    })
}

/// Whether a request is written to the audit log: it needs the admin role, deletes a key range, or is an undo.
/// `/top` is left out, because the web page repeats it.
fn is_audited(route: &Route, method: &Method) -> bool {
    (route.required_permission(method.as_str()) == Permission::Role(Role::Admin)
        && route.path != "/top")
        || (*method == Method::DELETE && route.path == "/kv")
        || (*method == Method::POST && route.path == "/undo")
}

/// Counts a large JSON response against the memory budget, because the client may take long to read
/// it. This covers reports such as the shard map; responses with stored values reserve their memory
/// earlier, in `json_body.rs`.
fn reserve_memory(
    api: &HttpApi,
    client: Option<&Client>,
    method: &Method,
    mut response: Response,
) -> Result<Response, HttpError> {
    let bytes = response.body().size_hint().lower();
    if SMALL_BODY_BYTES < bytes && response.headers().get(CONTENT_TYPE) == Some(&reply::JSON) {
        let is_write = !matches!(*method, Method::GET | Method::HEAD);
        let user = client.map_or(&Principal::Anonymous, Client::principal);
        let memory = api.shared.response_budget.reserve(user, bytes);
        if let Some(memory) = memory.map_err(|_| Problem::no_memory_for_response(is_write))? {
            response.extensions_mut().insert(memory);
        }
    }
    Ok(response)
}

fn take_timeout(route: &Route, params: &mut Params<'_>) -> Result<Duration, HttpError> {
    let Some(text) = params.take_text("timeout")? else {
        return Ok(route.default_timeout);
    };
    match parse_duration(&text).map_err(BadParam)? {
        Duration::ZERO => Err(bad_param("`timeout` must be longer than zero".to_owned())),
        timeout if TIMEOUT_MAX < timeout => {
            Err(bad_param("`timeout` must be at most 10m".to_owned()))
        }
        timeout => Ok(timeout),
    }
}

/// Adds the headers that every response carries.
fn add_common_headers(api: &HttpApi, method: &Method, headers: &mut HeaderMap) {
    // Without this, a cache may answer the next read by itself. It keeps no answer to another method.
    if matches!(*method, Method::GET | Method::HEAD) {
        headers.insert(CACHE_CONTROL, NO_CACHE);
    }
    // A response has only a few headers, so a linear search is faster than a hash lookup.
    if headers.keys().all(|name| name != REVISION) {
        headers.insert(&REVISION, HeaderValue::from(api.shared.node.revision()));
    }
    if let Some(epoch) = api.shared.node.raft().and_then(|raft| raft.map_epoch()) {
        headers.insert(&EPOCH, HeaderValue::from(epoch));
    }
    headers.insert(&SERVED_BY, api.served_by.clone());
}

#[cfg(test)]
mod tests {
    use super::super::keys;
    use super::*;

    /// The futures of a request must stay small, because each one is allocated on the heap, and
    /// hyper and warp move them several times.
    #[test]
    fn the_futures_of_a_request_are_small() {
        fn size_of_handler_future<F>(_: fn(RequestContext<'static>) -> F) -> usize {
            size_of::<F>()
        }
        for (size, label) in [
            (size_of_handler_future(keys::get), "GET"),
            (size_of_handler_future(keys::put), "PUT"),
            (size_of_request_future(handle_request), "what warp moves"),
        ] {
            assert!(size <= 1024, "{label}: {size} bytes");
        }
    }

    #[expect(clippy::type_complexity, reason = "the arguments of `handle_request`")]
    fn size_of_request_future<F>(
        _: fn(
            &'static Arc<HttpApi>,
            &'static Method,
            (&'static str, &'static str),
            &'static HeaderMap,
            Option<&'static Caller>,
            Pin<&'static mut BodyStream<'static>>,
            &'static AtomicU64,
        ) -> F,
    ) -> usize {
        size_of::<F>()
    }
}
