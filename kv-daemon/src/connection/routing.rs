//! Whether a request is served, by which handler, and on which thread, in HTTP/1.1 and HTTP/2 alike.

use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use hyper::header::{ACCEPT, CONNECTION, CONTENT_TYPE, HeaderValue, RETRY_AFTER};
use tokio::runtime::Handle;
use warp::filters::BoxedFilter;
use warp::http::{HeaderMap, Method, Request, StatusCode};
use warp::reply::Response;
use warp::{Filter, Rejection};

use super::browsers::{is_event_source, is_from_another_site, reconnect_response};
use super::http2::StreamHandlerFactory;
use super::list_threads;
use super::tls::{Caller, ONLY_FOR_NODES_ERROR};
use crate::spawn;

pub const TOO_MANY_CONNECTIONS_BODY: &str = "{\"type\":\"urn:kv:connections\",\
\"title\":\"too many connections\",\
\"status\":503,\"detail\":\"Close idle connections or try again in a second.\",\
\"outcome\":\"not_applied\",\"retry_after_ms\":1000}\n";

const CROSS_SITE_DENIED_BODY: &str = "{\"type\":\"urn:kv:denied\",\
\"title\":\"cross-site requests from a web page are not allowed\",\
\"status\":403,\"detail\":\"Send it from a program, without Origin and Sec-Fetch-Site. \
If the page is your own, let your proxy pass on the Host header.\",\
\"outcome\":\"not_applied\"}\n";

pub const PEER_PATH_PREFIX: &str = "/raft/";
/// These paths are served on pending connections too. Otherwise a node with too many clients would
/// fail its liveness check, and its supervisor would restart it.
const LIVENESS_PATHS: [&str; 2] = ["/livez", "/health/live"];
/// What supervisors and load balancers ask.
pub const PROBE_PATHS: [&str; 5] =
    ["/livez", "/readyz", "/health", "/health/live", "/health/ready"];

/// The path prefixes of fast, frequent requests: those about a single key, and those that other
/// clusters forward. See [`is_fast`].
const FAST_PATH_PREFIXES: [&str; 2] = ["/kv/", "/carp/ask"];

/// The paths of etcd's API as JSON: `/v3/`, `/v3beta/` and `/v3alpha/`.
pub const ETCD_PATH_PREFIX: &str = "/v3";

/// A warp filter that answers requests.
pub trait ResponseFilter:
    Filter<Extract = (Response,), Error = Rejection> + Clone + Send + Sync + 'static
{
}

impl<F> ResponseFilter for F where
    F: Filter<Extract = (Response,), Error = Rejection> + Clone + Send + Sync + 'static
{
}

/// The request handlers. The path of a request selects one warp filter, so the request is never
/// tried against several filters.
#[derive(Clone)]
pub struct Handlers<F> {
    /// For requests from other nodes, whose paths begin with [`PEER_PATH_PREFIX`].
    pub peers: BoxedFilter<(Response,)>,
    /// For etcd's JSON API, whose paths begin with [`ETCD_PATH_PREFIX`].
    pub etcd_json: BoxedFilter<(Response,)>,
    /// For all other paths.
    pub clients: F,
    /// For the calls of gRPC.
    pub grpc: StreamHandlerFactory,
    pub runtimes: Runtimes,
}

/// Where the handler of a request starts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Thread {
    Connection,
    /// Accepts connections, and answers probes. It does no long work.
    Accept,
    List,
    Background,
}

/// The runtimes that serve no connections.
#[derive(Clone, Debug)]
pub struct Runtimes {
    pub accept: Handle,
    pub list: Handle,
    pub background: Handle,
}

impl Runtimes {
    /// Runs `work` on `thread`, for the task of a connection.
    pub fn run_on<T: Send + 'static>(
        &self,
        thread: Thread,
        work: impl Future<Output = T> + Send + 'static,
    ) -> BoxFuture<'_, T> {
        match thread {
            Thread::Connection => work.boxed(),
            Thread::Accept => spawn::run_on(&self.accept, work).boxed(),
            Thread::List => list_threads::run_on(&self.list, work).boxed(),
            Thread::Background => spawn::run_on(&self.background, work).boxed(),
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AllowedRequests {
    All,
    /// Only requests from other nodes of the cluster, and liveness checks.
    PeersAndLiveness,
}

/// The response to a request that its connection may not send.
pub fn refusal_of<B>(
    request: &Request<B>,
    caller: &Caller,
    allowed: AllowedRequests,
) -> Option<Box<Response>> {
    let path = request.uri().path();
    let (status, problem) = if is_from_another_site(request) {
        (StatusCode::FORBIDDEN, CROSS_SITE_DENIED_BODY.to_owned())
    } else if path.starts_with(PEER_PATH_PREFIX) {
        (!caller.may_use_node_routes).then(|| (StatusCode::FORBIDDEN, only_for_nodes_body()))?
    } else if allowed == AllowedRequests::All || LIVENESS_PATHS.contains(&path) {
        return None;
    } else {
        (StatusCode::SERVICE_UNAVAILABLE, TOO_MANY_CONNECTIONS_BODY.to_owned())
    };
    if is_event_source(request)
        && let Some(response) = reconnect_response(status)
    {
        return Some(Box::new(response));
    }
    let mut response = Response::new(problem.into());
    *response.status_mut() = status;
    let headers = response.headers_mut();
    headers.insert(CONTENT_TYPE, HeaderValue::from_static("application/problem+json"));
    if status == StatusCode::SERVICE_UNAVAILABLE {
        headers.insert(RETRY_AFTER, HeaderValue::from_static("1"));
    }
    headers.insert(CONNECTION, HeaderValue::from_static("close"));
    Some(Box::new(response))
}

fn only_for_nodes_body() -> String {
    let (title, detail) = ONLY_FOR_NODES_ERROR;
    format!(
        "{{\"type\":\"urn:kv:only-for-nodes\",\"title\":\"{title}\",\"status\":403,\"detail\":\"{detail}\",\
         \"outcome\":\"not_applied\"}}\n"
    )
}

/// Whether a request without a body is fast enough to be served on its connection's thread. Lists,
/// reads that return JSON, and rarely used endpoints may be slow. They run on another runtime, so
/// that they do not delay other clients and the answers of other nodes.
pub fn is_fast(path: &str, headers: &HeaderMap) -> bool {
    let mentions_json =
        |it: &HeaderValue| it.as_bytes().windows(4).any(|part| part.eq_ignore_ascii_case(b"json"));
    let wants_json = || headers.get_all(ACCEPT).iter().any(mentions_json);
    FAST_PATH_PREFIXES.iter().any(|it| path.starts_with(it)) && !wants_json()
}

/// Where a request starts that is not [fast](is_fast).
///
/// One whose body is read starts on its connection's thread. If a body breaks off, the handler must
/// return its error response before the connection closes. A handler on another thread could be too
/// late, and the client would get no response.
pub fn thread_of(method: &Method, path: &str, has_body: bool) -> Thread {
    let is_of_peer = path.starts_with(PEER_PATH_PREFIX);
    if has_body && (is_of_peer || !matches!(*method, Method::GET | Method::HEAD)) {
        Thread::Connection
    } else if is_of_peer || PROBE_PATHS.contains(&path) {
        Thread::Accept
    } else if path == "/kv" && matches!(*method, Method::GET | Method::HEAD) {
        Thread::List
    } else {
        Thread::Background
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// That thread also reads the answers of followers, so a long list on it could cost the leader
    /// its leadership.
    #[test]
    fn only_single_keys_are_served_on_the_thread_of_the_connection() {
        let (no_headers, mut json_headers) = (HeaderMap::new(), HeaderMap::new());
        json_headers.insert(ACCEPT, HeaderValue::from_static("text/html, application/json"));
        for (should_be_fast, path, headers) in [
            (true, "/kv/color", &no_headers),
            (false, "/kv/color", &json_headers),
            (false, "/kv", &no_headers),
            (false, "/metrics", &no_headers),
        ] {
            assert_eq!(is_fast(path, headers), should_be_fast, "{path}");
        }
    }

    #[test]
    fn probes_wait_for_no_other_request_and_a_needless_body_changes_nothing() {
        for (method, path, has_body, thread) in [
            (Method::GET, "/livez", false, Thread::Accept),
            (Method::GET, "/raft/hello", false, Thread::Accept),
            (Method::GET, "/kv", true, Thread::List),
            (Method::GET, "/auth/users", true, Thread::Background),
            (Method::DELETE, "/kv", false, Thread::Background),
            (Method::POST, "/txn", true, Thread::Connection),
        ] {
            assert_eq!(thread_of(&method, path, has_body), thread, "{method} {path}");
        }
    }
}
