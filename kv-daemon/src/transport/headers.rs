//! The headers of HTTP requests between nodes, and the responses that refuse such a request. Nodes
//! use these requests to send Raft messages and to forward the requests of clients.
//!
//! If a header does not match, the refusal states both the sender's value and this node's value,
//! so that an operator can tell which node is misconfigured.

use hyper::HeaderMap;
use hyper::header::{CONTENT_TYPE, HeaderName, HeaderValue};
use kv_api::json::problem::ProblemJson;
use raft_core::internal::bootstrap::{PROTOCOL_VERSION, hex_id};
use raft_core::transport::stream::PeerLink;
use raft_core::types::{ClusterId, NodeId};
use serde_json::json;
use warp::http::StatusCode;
use warp::reply::Response;

/// The cluster of the sender: 16 hex digits.
const KV_CLUSTER: HeaderName = HeaderName::from_static("kv-cluster");
/// The version of the protocol between nodes that the sender uses.
const KV_PROTOCOL: HeaderName = HeaderName::from_static("kv-protocol");
/// The node id of the sender: 16 hex digits.
const KV_FROM: HeaderName = HeaderName::from_static("kv-from");
/// The node id of the intended receiver: 16 hex digits.
const KV_TO: HeaderName = HeaderName::from_static("kv-to");
/// The address of the sender, `host:port`. A receiver that has lost its disk uses the address to
/// find its cluster again.
pub(crate) const KV_ADDRESS: HeaderName = HeaderName::from_static("kv-address");

/// The content type of a body that consists of frames (messages in their binary encoding).
pub(crate) const FRAMES_CONTENT_TYPE: HeaderValue =
    HeaderValue::from_static("application/x-bincode");
pub(crate) const JSON_CONTENT_TYPE: HeaderValue = HeaderValue::from_static("application/json");
pub(super) const PROBLEM_CONTENT_TYPE: HeaderValue =
    HeaderValue::from_static("application/problem+json");

/// The value of the `Upgrade` header that switches a connection from HTTP to a stream of frames.
pub(crate) const UPGRADE_PROTOCOL: HeaderValue = HeaderValue::from_static("kv-raft");

pub(crate) fn insert_peer_headers(link: PeerLink, headers: &mut HeaderMap) {
    let mut insert = |name, text: String| {
        let value = HeaderValue::from_str(&text).expect("digits are valid in headers");
        headers.insert(name, value);
    };
    insert(KV_CLUSTER, link.cluster.to_string());
    insert(KV_PROTOCOL, PROTOCOL_VERSION.to_string());
    insert(KV_FROM, format!("{:016x}", link.from.0));
    insert(KV_TO, format!("{:016x}", link.to.0));
}

/// The `kv-*` headers of a received request, except `kv-address`. A missing header is `None`.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct PeerHeaders {
    pub(crate) cluster: Option<ClusterId>,
    pub(crate) protocol: Option<u32>,
    pub(crate) from: Option<NodeId>,
    pub(crate) to: Option<NodeId>,
}

impl PeerHeaders {
    /// Reads the headers; refuses a request with a header that is not valid.
    pub(crate) fn read(headers: &HeaderMap) -> Result<PeerHeaders, RequestRefused> {
        let parse_id = |name: HeaderName| -> Result<Option<u64>, RequestRefused> {
            let Some(value) = headers.get(&name) else { return Ok(None) };
            let id = value.to_str().ok().and_then(hex_id::parse);
            let refused = || RequestRefused::malformed(format!("{name} is not 16 hex digits"));
            id.map(Some).ok_or_else(refused)
        };
        let parse_number = |value: &HeaderValue| value.to_str().ok()?.parse().ok();
        let protocol = headers.get(KV_PROTOCOL).map(|value| {
            parse_number(value)
                .ok_or_else(|| RequestRefused::malformed("kv-protocol is not a number"))
        });
        Ok(PeerHeaders {
            cluster: parse_id(KV_CLUSTER)?.map(ClusterId),
            protocol: protocol.transpose()?,
            from: parse_id(KV_FROM)?.map(NodeId),
            to: parse_id(KV_TO)?.map(NodeId),
        })
    }
}

/// The response to a request that was refused. Such a request has changed nothing.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct RequestRefused {
    status: StatusCode,
    kind: &'static str,
    title: &'static str,
    detail: String,
}

impl RequestRefused {
    /// 400: the request cannot be understood.
    pub(crate) fn malformed(detail: impl Into<String>) -> RequestRefused {
        let (kind, title) = ("urn:kv:malformed", "Malformed request");
        RequestRefused { status: StatusCode::BAD_REQUEST, kind, title, detail: detail.into() }
    }

    /// 409: the sender belongs to another cluster, uses another protocol version, has the same id
    /// as this node, or addressed the request to another node.
    pub(crate) fn peer_mismatch(detail: impl Into<String>) -> RequestRefused {
        let title = "The sender is not a valid peer of this node";
        let kind = "urn:kv:peer-mismatch";
        RequestRefused { status: StatusCode::CONFLICT, kind, title, detail: detail.into() }
    }

    /// 503: this node does not accept messages yet, is stopping, or is overloaded.
    pub(crate) fn unavailable(detail: impl Into<String>) -> RequestRefused {
        RequestRefused {
            status: StatusCode::SERVICE_UNAVAILABLE,
            kind: "urn:kv:unavailable",
            title: "Not accepting messages from peers",
            detail: detail.into(),
        }
    }

    /// 426: a request to open a stream of frames lacks the headers for an HTTP upgrade.
    pub(crate) fn upgrade_required() -> RequestRefused {
        RequestRefused::other(
            StatusCode::UPGRADE_REQUIRED,
            "Upgrade required",
            "this path is a stream between nodes; send the headers `connection: upgrade` and \
             `upgrade: kv-raft`"
                .to_owned(),
        )
    }

    /// Any other status.
    pub(crate) fn other(status: StatusCode, title: &'static str, detail: String) -> RequestRefused {
        RequestRefused { status, kind: "about:blank", title, detail }
    }

    /// The response, as `application/problem+json` (RFC 9457).
    pub(crate) fn into_response(self) -> Response {
        let problem = json!({
            "type": self.kind,
            "title": self.title,
            "status": self.status.as_u16(),
            "detail": self.detail,
        });
        let mut response = Response::new(problem.to_string().into());
        *response.status_mut() = self.status;
        response.headers_mut().insert(CONTENT_TYPE, PROBLEM_CONTENT_TYPE);
        response
    }
}

/// The `detail` of an `application/problem+json` body from another node, or else the beginning of
/// the body's text.
pub(crate) fn problem_detail(body: &[u8]) -> String {
    const CHARS_MAX: usize = 600;
    let detail = ProblemJson::parse(body).detail;
    let text = if detail.is_empty() { String::from_utf8_lossy(body) } else { detail.into() };
    text.chars().filter(|c| !c.is_control()).take(CHARS_MAX).collect()
}
