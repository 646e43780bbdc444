//! The input of every handler: the parsed request, and the state that all requests share. Nothing
//! in this file is specific to one endpoint.

use std::num::NonZeroU64;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Instant;

use bytes::Bytes;
use serde::de::DeserializeOwned;
use tokio::sync::Semaphore;
use warp::http::header::{
    ACCEPT, AUTHORIZATION, CONNECTION, CONTENT_LENGTH, CONTENT_TYPE, HOST, USER_AGENT,
};
use warp::http::{HeaderMap, HeaderName, HeaderValue, StatusCode};

use super::condition;
use super::events::EventStreams;
use super::metrics::HttpMetrics;
use super::reply::Problem;
use crate::connection::body::{self, Body, BodyStream};
use crate::front::access::{Access, Role};
use crate::front::shared::Shared;
use crate::node::{KvNode, RequestOrigin, Serving};
use kv_client::headers::{EPOCH, FORWARDED, IDEMPOTENCY_KEY};
use kv_client::json::ValueEncoding;
use kv_service::key_range::KeyRange;
use kv_service::params::{self, BadParam, Params};
use kv_service::request::{Failure, Outcome, RETRY_KEY_BYTES_MAX, Request};

/// The error type of handlers. Boxed, because it is large and rare.
pub type Refused = Box<Problem>;

/// How many key listings may be streamed as NDJSON at a time.
const NDJSON_STREAMS_MAX: usize = 4;

/// The state that all requests of this API share.
pub struct HttpApi {
    pub shared: Arc<Shared>,
    /// Limits the key listings streamed as NDJSON. Each holds a read-only copy of the store, which
    /// keeps deleted values in memory until everything is sent.
    pub ndjson_permits: Arc<Semaphore>,
    pub(super) event_streams: EventStreams,
    /// Whether the web page is served.
    pub has_ui: bool,
    /// Counts requests by route, method and status.
    pub metrics: HttpMetrics,
    /// The name of the node, for the header `KV-Served-By`.
    pub served_by: HeaderValue,
}

/// One request, as its handler sees it.
pub struct RequestContext<'a> {
    pub api: &'a Arc<HttpApi>,
    pub node: &'a KvNode,
    pub headers: &'a HeaderMap,
    /// Whether the request has only common headers, such as `Host`. If so, the most frequently used
    /// handlers save time by not looking up other headers.
    pub has_only_common_headers: bool,
    /// The part of the path that matches `{...}` of the route, still percent-encoded.
    pub path_param: &'a str,
    /// The query parameters that no handler has taken yet. Any that are left over are refused.
    pub params: Params<'a>,
    /// The client does not wait for an answer after this time.
    pub deadline: Instant,
    /// Whether the client wants indented JSON (`?pretty`).
    pub pretty: bool,
    /// How values are written in the JSON of the request and of the response.
    pub encoding: ValueEncoding,
    /// The client's permissions; `None` if the client is not restricted.
    pub access: Option<Arc<Access>>,
    /// The body; read it with [`RequestContext::body`].
    pub body_stream: Pin<&'a mut BodyStream<'a>>,
}

impl HttpApi {
    pub fn new(shared: Arc<Shared>, has_ui: bool) -> HttpApi {
        // Node names are valid header values: `config.rs` allows only letters, digits, dots, dashes
        // and underscores.
        let served_by =
            HeaderValue::from_str(&shared.node.me.name).unwrap_or(HeaderValue::from_static("?"));
        let ndjson_permits = Arc::new(Semaphore::new(NDJSON_STREAMS_MAX));
        let (event_streams, metrics) = Default::default();
        HttpApi { shared, ndjson_permits, event_streams, has_ui, metrics, served_by }
    }
}

impl<'a> RequestContext<'a> {
    /// The key in the path of the request, percent-decoded.
    pub fn key(&self) -> Result<Bytes, Refused> {
        params::key(self.path_param).map_err(Refused::from)
    }

    /// Refuses a request that the client is not allowed to send.
    pub fn check_access(&self, request: &Request) -> Result<(), Refused> {
        self.access.as_ref().map_or(Ok(()), |access| Ok(access.check(request)?))
    }

    /// Refuses the request unless the client has the `needed` role and may use `key`. Unlike
    /// `check_access`, this can be called before the request body is read.
    pub fn check_key_access(&self, key: &Bytes, needed: Role) -> Result<(), Refused> {
        let Some(access) = &self.access else { return Ok(()) };
        access.check_role(needed)?;
        Ok(access.check_range(&KeyRange::of_key(key))?)
    }

    /// Refuses the request unless the client may use all keys in `range`.
    pub fn check_range_access(&self, range: &KeyRange) -> Result<(), Refused> {
        self.access.as_ref().map_or(Ok(()), |access| Ok(access.check_range(range)?))
    }

    /// The parts of the node that exist once the Raft node has started.
    pub fn serving(&self) -> Result<&'a Serving, Refused> {
        let serving = self.node.require_serving();
        serving.map_err(|reason| Failure::without_outcome(reason).into())
    }

    /// Like `serving`, for a request that changes the cluster: the error also tells the client that
    /// nothing was changed.
    pub fn serving_for_change(&self) -> Result<&'a Serving, Refused> {
        let serving = self.node.require_serving();
        serving.map_err(|reason| Failure { reason, outcome: Some(Outcome::NotApplied) }.into())
    }

    /// Refuses the parameters that the handler has not taken.
    pub fn refuse_more_params(&mut self) -> Result<(), BadParam> {
        std::mem::take(&mut self.params).finish()
    }

    /// Like [`refuse_more_params`](RequestContext::refuse_more_params), but also refuses
    /// conditional headers.
    pub fn refuse_more_params_or_conditions(&mut self) -> Result<(), BadParam> {
        self.refuse_more_params()?;
        condition::refuse(self.headers)
    }

    /// Reads the body. The deadline is extended by the time spent reading, because the upload has
    /// its own limit, `body_timeout`.
    pub async fn body(&mut self, bytes_max: u64) -> Result<Body, Refused> {
        let read = body::read(
            self.body_stream.as_mut(),
            self.headers,
            bytes_max,
            self.api.shared.limits.body_timeout,
            &self.api.shared.body_budget,
        );
        let body = read.await?;
        // Check the token again: a body can take hours to arrive, and the token may have been
        // revoked meanwhile.
        self.api.shared.check_token(self.access.as_deref())?;
        self.deadline += body.took;
        Ok(body)
    }

    /// How many times the request was forwarded, and the epoch (version) of the client's shard map,
    /// if the client sent one.
    pub fn origin(&self) -> Result<RequestOrigin, Refused> {
        if self.has_only_common_headers {
            return Ok(RequestOrigin::default());
        }
        Ok(RequestOrigin {
            hops: self.number(&FORWARDED, "KV-Forwarded")?.unwrap_or(0),
            epoch: self
                .number(&EPOCH, "Carp-Epoch")?
                .map(|epoch| NonZeroU64::new(epoch).unwrap_or(NonZeroU64::MIN)),
        })
    }

    /// The key by which the store recognizes a repeated write, derived from `Idempotency-Key`.
    pub fn retry_key(&self) -> Result<Option<Bytes>, Refused> {
        let key = self.headers.get(&IDEMPOTENCY_KEY);
        match key.map(HeaderValue::as_bytes) {
            Some(key) if !(1..=RETRY_KEY_BYTES_MAX).contains(&key.len()) => {
                Err(bad_param("`Idempotency-Key` must be 1 to 128 bytes long".to_owned()))
            }
            key => Ok(key.map(|key| match &self.access {
                Some(access) => access.retry_key(key),
                None => Bytes::copy_from_slice(key),
            })),
        }
    }

    /// Parses the header `name` as a number. `display_name` is how the error spells the header's
    /// name.
    fn number<T: std::str::FromStr>(
        &self,
        name: &HeaderName,
        display_name: &str,
    ) -> Result<Option<T>, Refused> {
        let Some(value) = self.headers.get(name) else { return Ok(None) };
        let number = value.to_str().ok().and_then(|value| value.parse().ok());
        number.map(Some).ok_or_else(|| bad_param(format!("`{display_name}` must be a number")))
    }
}

pub fn has_only_common_headers(headers: &HeaderMap) -> bool {
    const COMMON: [HeaderName; 7] =
        [AUTHORIZATION, HOST, CONTENT_LENGTH, USER_AGENT, ACCEPT, CONTENT_TYPE, CONNECTION];
    headers.keys().all(|name| COMMON.contains(name))
}

/// 400, for an invalid parameter or header. `fault` is a sentence without its full stop.
pub fn bad_param(fault: String) -> Refused {
    BadParam(fault).into()
}

/// Reads a JSON body. The error shows an example of a valid one.
pub fn parse_json<T: DeserializeOwned>(body: &[u8], example: &str) -> Result<T, Refused> {
    serde_json::from_slice(body)
        .map_err(|error| Problem::invalid(format!("The body is not JSON like {example}: {error}.")))
}

/// 500, for an `Answer` whose type does not match the request. This node does not panic in that
/// case, because the answer might come from another node.
pub fn internal() -> Refused {
    let title = "internal error";
    Problem::new(StatusCode::INTERNAL_SERVER_ERROR, "internal", title, "This is a bug; report it.")
}
