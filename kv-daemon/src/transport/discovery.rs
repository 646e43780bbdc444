//! Single requests to a node: for its hello, to be added to its cluster, or any other.

use std::time::Duration;

use bytes::Bytes;
use hyper::header::{CONTENT_TYPE, HOST};
use hyper::{HeaderMap, Method, Request, StatusCode};
use kv_api::json::members::{AddMemberRequest, UpdateMemberRequest};
use kv_client::internal::connect::look_up;
use kv_client::tls::ClientTls;
use kv_service::rights::Principal;
use raft_core::cluster::Stake;
use raft_core::internal::Deadlines;
use raft_core::internal::bootstrap::{Hello, Identity};
use tokio::time::timeout;

use super::headers::{JSON_CONTENT_TYPE, problem_detail};
use super::http1::{full_body, open, unexpected_status_message};
use crate::connection::user_header;

/// The largest answer that is accepted. An answer to `/raft/hello` may list 64 members.
const ANSWER_BYTES_MAX: usize = 128 << 10;

/// Asks a member to add this node. The error says why the node was not added.
pub(crate) async fn request_admission(
    member: &str,
    me: &Identity,
    voter: bool,
    tls: Option<&ClientTls>,
    deadlines: Deadlines,
) -> Result<(), String> {
    // Send our id too. Otherwise, if our `--advertise` address is wrong, the member might add a
    // different node that listens at that address.
    let (id, address) = (Some(format!("{:016x}", me.node_id.0)), me.address.clone());
    let request = AddMemberRequest { id, address, voter };
    request_change(member, tls, (Method::POST, "/cluster/nodes"), request, deadlines).await
}

/// Asks a member to record this node's address.
pub(crate) async fn announce_address(
    member: &str,
    me: &Identity,
    tls: Option<&ClientTls>,
    deadlines: Deadlines,
) -> Result<(), String> {
    let path = format!("/cluster/nodes/{:016x}", me.node_id.0);
    let request = UpdateMemberRequest { address: Some(me.address.clone()), voter: None };
    request_change(member, tls, (Method::PATCH, &path), request, deadlines).await
}

async fn request_change(
    member: &str,
    tls: Option<&ClientTls>,
    (method, path): (Method, &str),
    request: impl serde::Serialize,
    deadlines: Deadlines,
) -> Result<(), String> {
    let body = serde_json::json!(request).to_string().into();
    let answer = send_as(
        &Principal::Trusted,
        member,
        tls,
        (method, path),
        body,
        HeaderMap::new(),
        deadlines.change,
    )
    .await?;
    if answer.status.is_success() { Ok(()) } else { Err(problem_detail(&answer.body)) }
}

/// Why there is no answer to a request, as human-readable text.
pub enum SendError {
    /// There was no connection, so the other node has not received the request.
    NothingSent(String),
    /// The other node may have received the request.
    NoAnswer(String),
}

impl From<SendError> for String {
    fn from(error: SendError) -> String {
        let (SendError::NothingSent(why) | SendError::NoAnswer(why)) = error;
        why
    }
}

/// The answer of another node to a single request.
pub struct NodeAnswer {
    /// The HTTP status.
    pub status: StatusCode,
    /// JSON, or empty.
    pub body: Bytes,
}

/// Sends a small JSON request of `user` to the node at `host:port`, adding `headers`. Gives up after
/// `time_limit`.
pub(crate) async fn send_as(
    user: &Principal,
    address: &str,
    tls: Option<&ClientTls>,
    (method, path): (Method, &str),
    body: Bytes,
    headers: HeaderMap,
    time_limit: Duration,
) -> Result<NodeAnswer, SendError> {
    let mut request = Request::builder()
        .method(method)
        .uri(path)
        .header(HOST, address)
        .header(CONTENT_TYPE, JSON_CONTENT_TYPE)
        .body(full_body(body))
        .map_err(|error| SendError::NothingSent(error.to_string()))?;
    request.headers_mut().extend(headers);
    user_header::add(request.headers_mut(), user);
    let answer_bytes_max = match path {
        "/raft/repair" | "/raft/fingerprint" => raft_core::codec::FRAME_BYTES_MAX,
        _ => ANSWER_BYTES_MAX,
    };
    let exchange = async {
        let mut connection =
            open(address.to_owned(), tls).await.map_err(|(_, why)| SendError::NothingSent(why))?;
        connection.exchange(request, answer_bytes_max).await.map_err(SendError::NoAnswer)
    };
    let exchange_result = timeout(time_limit, exchange).await;
    let timeout_error = |_| SendError::NoAnswer(format!("no answer within {time_limit:?}"));
    let (status, body) = exchange_result.map_err(timeout_error)??;
    Ok(NodeAnswer { status, body })
}

/// Asks the node at `host:port` for its identity and state. The error is a human-readable reason.
/// The deadline includes the time to connect, but not to look up the name.
pub async fn fetch_hello(
    address: &str,
    tls: Option<&ClientTls>,
    deadlines: Deadlines,
) -> Result<Hello, String> {
    look_up(address).await?;
    let (path, headers) = ("/raft/hello", HeaderMap::new());
    let answer = send_as(
        &Principal::Trusted,
        address,
        tls,
        (Method::GET, path),
        Bytes::new(),
        headers,
        deadlines.call,
    );
    let NodeAnswer { status, body } = answer.await?;
    if status != StatusCode::OK {
        return Err(unexpected_status_message(status, &problem_detail(&body)));
    }
    let hello: Hello =
        serde_json::from_slice(&body).map_err(|error| format!("not a hello: {error}"))?;
    hello.check().map(|()| hello)
}

/// Asks a node of another cluster for its stake. `None` if its program is too old to have one.
pub(crate) async fn fetch_stake(
    address: &str,
    tls: Option<&ClientTls>,
    deadlines: Deadlines,
) -> Result<Option<Stake>, String> {
    let (request, body, headers) = ((Method::POST, "/raft/stake"), Bytes::new(), HeaderMap::new());
    let answer = send_as(&Principal::Trusted, address, tls, request, body, headers, deadlines.call);
    let NodeAnswer { status, body } = answer.await?;
    match status {
        StatusCode::OK => serde_json::from_slice(&body).map(Some).map_err(|it| it.to_string()),
        StatusCode::NOT_FOUND => Ok(None),
        _ => Err(unexpected_status_message(status, &problem_detail(&body))),
    }
}
