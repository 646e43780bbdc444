//! The input of every handler: the parsed request, and the state that all requests share. Nothing
//! in this file is specific to one endpoint.

use std::borrow::Cow;
use std::num::NonZeroU64;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Instant;

use bytes::Bytes;
use carp::Ownership;
use futures_util::future::BoxFuture;
use kv_api::failure::{Failure, Reason};
use kv_api::headers::{EPOCH, FORWARDED, IDEMPOTENCY_KEY, OWN_PART};
use kv_api::json::ValueEncoding;
use kv_api::json::long_strings::{self, STRING_BYTES_MAX, TooLong};
use kv_api::key_range::KeyRange;
use kv_api::keys::{IDEMPOTENCY_KEY_BYTES_MAX, ReadLevel};
use kv_api::params::{self, BadParam, Params};
use kv_api::transaction::{TRANSACTION_BYTES_MAX, routing_key};
use kv_service::admin::AdminError;
use kv_service::call::view::View;
use kv_service::reference::Records;
use kv_service::sharding::scatter::{has_whole_range, several_clusters};
use kv_service::shared_limit::SharedLimit;
use serde::de::DeserializeOwned;
use warp::http::header::{
    ACCEPT, ACCEPT_ENCODING, AUTHORIZATION, CONNECTION, CONTENT_LENGTH, CONTENT_TYPE, HOST,
    USER_AGENT,
};
use warp::http::{HeaderMap, HeaderName, HeaderValue, StatusCode};

use super::condition;
use super::events::EventStreams;
use super::json_body::{JsonBody, form_of};
use super::metrics::HttpMetrics;
use super::reply::{self, Problem, Response};
use crate::connection::body::{self, Body, BodyError, BodyStream};
use crate::connection::pool::Pool;
use crate::front::large_values::LargeValues;
use crate::front::shared::Shared;
use crate::node::access::client::Client;
use crate::node::access::{Access, Modes};
use crate::node::admin::{Admin, Arrival};
use crate::node::{KvNode, RequestOrigin, RunningRaft};
use crate::sharding::written_in::WrittenIn;

/// The error type of handlers. Boxed, because a `Problem` is large and errors are rare.
pub type HttpError = Box<Problem>;

/// How many key listings may be streamed as NDJSON at a time.
const NDJSON_STREAMS: SharedLimit = SharedLimit { common: 4, reserve: 4 };

/// The state that all requests of this API share.
pub struct HttpApi {
    pub shared: Arc<Shared>,
    /// Limits the key listings streamed as NDJSON. Each holds a read-only copy of the store, which
    /// keeps deleted values in memory until everything is sent.
    pub ndjson_permits: Arc<Pool>,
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
    /// True if the request has only basic headers, such as `Host`. The busiest handlers then save
    /// time by not looking for optional headers, such as `KV-Forwarded`.
    pub can_skip_header_lookups: bool,
    /// Whether the method is GET or HEAD.
    pub is_read: bool,
    pub is_head: bool,
    /// The part of the path that matches `{...}` of the route, still percent-encoded.
    pub path_param: &'a str,
    /// The query parameters that have not been read yet. The handler removes those that it knows,
    /// and refuses the request if any remain.
    pub params: Params<'a>,
    /// The time at which the client stops waiting for an answer.
    pub deadline: Instant,
    /// Whether the client wants indented JSON (`?pretty`).
    pub pretty: bool,
    /// How values are written in the JSON of the request and of the response.
    pub encoding: ValueEncoding,
    pub client: Client,
    /// Set for a write whose response names its cluster.
    pub written_in: Option<WrittenIn>,
    /// Whether the client has chosen a cluster with `cluster=`.
    pub names_cluster: bool,
    /// The body; read it with [`RequestContext::read_body`].
    pub body_stream: Pin<&'a mut BodyStream<'a>>,
}

impl HttpApi {
    pub fn new(shared: Arc<Shared>, has_ui: bool) -> HttpApi {
        // Node names are valid header values: `config.rs` allows only letters, digits, dots, dashes
        // and underscores.
        let served_by =
            HeaderValue::from_str(&shared.node.me.name).unwrap_or(HeaderValue::from_static("?"));
        let ndjson_permits = shared.node.pools.add("NDJSON lists and undos", NDJSON_STREAMS);
        let (event_streams, metrics) =
            (EventStreams::new(&shared.node.pools), HttpMetrics::default());
        HttpApi { shared, ndjson_permits, event_streams, has_ui, metrics, served_by }
    }
}

impl<'a> RequestContext<'a> {
    /// The key in the path of the request, percent-decoded.
    pub fn key(&self) -> Result<Bytes, HttpError> {
        Ok(raft_core::internal::buffer::from_slice(&params::decode_key(self.path_param)?))
    }

    /// The keys of a range, if the client may read them.
    pub async fn view(&mut self, range: &KeyRange, level: ReadLevel) -> Result<View, HttpError> {
        Ok(self.node.view(&self.client, range, level, self.deadline).await?)
    }

    /// See [`KvNode::require_range`].
    pub fn require_range(
        &self,
        range: KeyRange,
        modes: Modes,
    ) -> BoxFuture<'a, Result<(), HttpError>> {
        let (node, client) = (self.node, self.client.clone());
        Box::pin(async move { Ok(node.require_range(&client, &range, modes).await?) })
    }

    /// Whether the request asks for what this cluster has, and not for the whole store.
    pub fn is_about_cluster(&self) -> bool {
        self.names_cluster || self.wants_own_part()
    }

    /// Refuses to answer from a cluster with this ownership, unless it has all of `range` or was asked for its
    /// part. `command` is the one of `kv` that asks all clusters.
    pub fn require_whole(
        &self,
        ownership: Option<&Arc<Ownership>>,
        range: &KeyRange,
        command: &str,
    ) -> Result<(), HttpError> {
        if self.is_about_cluster() || has_whole_range(ownership.map(Arc::as_ref), range) {
            return Ok(());
        }
        // A request about one key or tag was sent to its owner.
        if routing_key(range).is_some() {
            return Err(Reason::Moving.into());
        }
        let members = ownership.iter().flat_map(|it| it.shard_map().members());
        let names = Vec::from_iter(members.map(|it| it.id.as_str())).join(", ");
        let advice = format!(
            "and this request is about one: use {command}, or send it with `cluster=NAME` for each of {names}"
        );
        Err(several_clusters(&advice).into())
    }

    /// What the client may do; `None` if that is everything.
    pub fn access(&self) -> Result<Option<Arc<Access>>, HttpError> {
        Ok(self.node.access_of(&self.client)?)
    }

    /// Whether the request is only about this cluster, although others may have more of its keys.
    pub fn wants_own_part(&self) -> bool {
        self.headers.contains_key(&OWN_PART)
    }

    /// The parts of the node that exist once the Raft node has started.
    pub fn require_serving(&self) -> Result<&'a RunningRaft, HttpError> {
        let raft = self.node.require_serving();
        raft.map_err(|reason| Failure::from(reason).into())
    }

    /// Prepares a result of this node's store for JSON; see [`LargeValues::take`].
    pub fn load<T: Records + Send + 'static>(
        &self,
        result: T,
    ) -> BoxFuture<'a, Result<(T, LargeValues), Failure>> {
        Box::pin(LargeValues::take(self.node, result, form_of(self.encoding)))
    }

    /// Begins an administrative call that a follower forwards to the leader.
    pub fn admin(&self) -> Result<Admin<'_>, HttpError> {
        let (token, is_forwarded) = (self.headers.get(AUTHORIZATION), 0 < self.origin()?.hops);
        let local = Arrival::local(self.node, &self.client, self.deadline);
        Ok(Admin::new(Arrival { token, is_forwarded, ..local })?)
    }

    /// Begins an administrative call that this node carries out itself.
    pub fn local_admin(&self) -> Result<Admin<'_>, HttpError> {
        let is_forwarded = self.headers.contains_key(&FORWARDED);
        let local = Arrival::local(self.node, &self.client, self.deadline);
        Ok(Admin::new(Arrival { is_forwarded, ..local })?)
    }

    /// A successful response with a small JSON body.
    pub fn json(&self, value: &impl serde::Serialize) -> Response {
        reply::json(StatusCode::OK, value, self.pretty)
    }

    /// Refuses the request if it has query parameters that the handler has not read.
    pub fn refuse_unknown_params(&mut self) -> Result<(), BadParam> {
        std::mem::take(&mut self.params).finish()
    }

    /// Like [`refuse_unknown_params`](RequestContext::refuse_unknown_params), but also refuses
    /// conditional headers such as `If-Match`.
    pub fn refuse_unknown_params_and_conditions(&mut self) -> Result<(), BadParam> {
        self.refuse_unknown_params()?;
        condition::refuse_conditional_headers(self.headers, self.is_read)
    }

    /// The JSON response to a read of stored values.
    pub fn json_with_values(
        &self,
        value: &impl serde::Serialize,
        large_values: LargeValues,
    ) -> Result<Response, HttpError> {
        let body = JsonBody::new(&self.api.shared.response_budget, self.client.principal(), false);
        body.respond(StatusCode::OK, value, large_values, self.pretty)
    }

    /// Reads the body. The deadline is extended by the time spent reading, because the upload has
    /// its own limit, `body_timeout`.
    pub async fn read_body(&mut self, bytes_max: u64) -> Result<Body, HttpError> {
        let read = body::read(
            self.body_stream.as_mut(),
            self.headers,
            bytes_max,
            self.api.shared.limits.body_timeout,
            &self.api.shared.body_budget,
            self.client.principal(),
        );
        let body = read.await?;
        // Check the token again: a body can take hours to arrive, and the token may have been
        // revoked meanwhile.
        if self.client.principal().name().is_some() {
            self.access()?;
        }
        self.deadline += body.upload_time;
        Ok(body)
    }

    /// How many times the request was forwarded, and the epoch (version) of the client's shard map,
    /// if the client sent one.
    pub fn origin(&self) -> Result<RequestOrigin, HttpError> {
        let origin = RequestOrigin {
            written_in: self.written_in.clone(),
            ..RequestOrigin::of(self.client.clone())
        };
        if self.can_skip_header_lookups {
            return Ok(origin);
        }
        let epoch: Option<u64> = self.parse_number_header(&EPOCH, "Carp-Epoch")?;
        // The client has this address from a shard map, but another cluster may have taken it.
        if epoch.is_some_and(|epoch| 0 < epoch)
            && let Some(raft) = self.node.raft()
            && (raft.map_epoch().is_none() || self.node.require_original().is_err())
        {
            return Err(Problem::new(
                StatusCode::SERVICE_UNAVAILABLE,
                "not-in-map",
                "this cluster is not the one in the client's shard map",
                "It has no map, or is only a copy. Ask another node, or fetch the map again.",
            ));
        }
        Ok(RequestOrigin {
            hops: self.parse_number_header(&FORWARDED, "KV-Forwarded")?.unwrap_or(0),
            map_epoch: epoch.map(|epoch| NonZeroU64::new(epoch).unwrap_or(NonZeroU64::MIN)),
            ..origin
        })
    }

    /// The key by which the store recognizes a repeated write, derived from `Idempotency-Key`.
    pub fn idempotency_key(&self) -> Result<Option<Bytes>, HttpError> {
        let key = self.headers.get(&IDEMPOTENCY_KEY);
        match key.map(HeaderValue::as_bytes) {
            Some(key) if !(1..=IDEMPOTENCY_KEY_BYTES_MAX).contains(&key.len()) => {
                Err(bad_param("`Idempotency-Key` must be 1 to 128 bytes long".to_owned()))
            }
            key => Ok(key.map(|key| self.node.scoped_idempotency_key(&self.client, key))),
        }
    }

    /// Parses the header `name` as a number. `display_name` is how the error spells the header's
    /// name.
    fn parse_number_header<T: std::str::FromStr>(
        &self,
        name: &HeaderName,
        display_name: &str,
    ) -> Result<Option<T>, HttpError> {
        let Some(value) = self.headers.get(name) else { return Ok(None) };
        let number = value.to_str().ok().and_then(|value| value.parse().ok());
        number.map(Some).ok_or_else(|| bad_param(format!("`{display_name}` must be a number")))
    }
}

/// Whether every header is one that HTTP clients routinely send, such as `Host` or `User-Agent`.
pub fn has_only_basic_headers(headers: &HeaderMap) -> bool {
    const BASIC_HEADERS: [HeaderName; 8] = [
        AUTHORIZATION,
        HOST,
        CONTENT_LENGTH,
        USER_AGENT,
        ACCEPT,
        ACCEPT_ENCODING,
        CONTENT_TYPE,
        CONNECTION,
    ];
    headers.keys().all(|name| BASIC_HEADERS.contains(name))
}

/// A 400 error for an invalid parameter or header. `message` is a sentence without its full stop.
pub fn bad_param(message: String) -> HttpError {
    BadParam(message).into()
}

/// Parses a JSON body. `example` is a valid body, which the error message shows.
pub fn parse_json<T: DeserializeOwned>(body: &[u8], example: &str) -> Result<T, HttpError> {
    kv_api::text::json::of_body(body)
        .and_then(|it| serde_json::from_slice(&it).map_err(|it| it.to_string()))
        .map_err(|why| invalid_body(&format!("JSON like {example}"), &why))
}

/// Returns a JSON body that may have values, as UTF-8. Refuses one with a string that is too long
/// to be parsed, where no value may have more than `value_bytes_max`.
pub fn checked_json(body: &[u8], value_bytes_max: u64) -> Result<Cow<'_, [u8]>, HttpError> {
    let json = kv_api::text::json::of_body(body).map_err(|why| invalid_body("JSON", &why))?;
    // The value of a compare is limited only by the size of its transaction.
    let base64_bytes = (value_bytes_max as usize).max(TRANSACTION_BYTES_MAX).div_ceil(3) * 4;
    match long_strings::check(&json, base64_bytes) {
        Ok(()) => Ok(json),
        Err(TooLong::Value) => Err(BodyError::TooLarge { bytes_max: value_bytes_max }.into()),
        Err(TooLong::Other) => Err(Problem::invalid(format!(
            "The body has a string of more than {} KiB, which only `value` and `value_b64` may be.",
            STRING_BYTES_MAX >> 10
        ))),
    }
}

/// A 400 error for a body that is not what is `expected`. `why` is cut, because it may quote the body.
pub fn invalid_body(expected: &str, why: &str) -> HttpError {
    Problem::invalid(format!("The body is not {expected}: {why:.1000}."))
}

/// A 500 error for a bug, such as an `Answer` whose type does not match the request. Handlers
/// return this error instead of panicking, because the wrong answer might come from another node.
pub fn internal_error() -> HttpError {
    AdminError::bug().into()
}
