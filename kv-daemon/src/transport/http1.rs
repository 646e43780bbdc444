//! Helpers for HTTP/1.1 requests to other nodes: opening a connection, polling it while waiting for
//! a response, building and reading bodies, and classifying failures.

use std::future::Future;

use bytes::Bytes;
use futures_util::{FutureExt, StreamExt};
use http_body_util::combinators::BoxBody;
use http_body_util::{BodyExt, Limited, StreamBody};
use hyper::body::{Body, Frame};
use hyper::{Request, StatusCode};
use hyper_util::rt::TokioIo;
use kv_client::internal::connect::{Cause, connect};
use kv_client::internal::stream::Stream;
use kv_client::internal::tls_errors::{Side, is_needs_tls};
use kv_client::tls::ClientTls;

use super::headers::problem_detail;
use super::peer::Peer;
use super::shared::Shared;

pub(crate) type RequestBody = BoxBody<Bytes, std::convert::Infallible>;
pub(crate) type RequestSender = hyper::client::conn::http1::SendRequest<RequestBody>;
/// The future that reads and writes the socket of a connection. Requests make progress only while
/// this future is polled.
pub(crate) type Connection = hyper::client::conn::http1::Connection<TokioIo<Stream>, RequestBody>;

pub(crate) struct OpenConnection {
    pub(crate) address: String,
    pub(crate) sender: RequestSender,
    pub(crate) connection: Connection,
}

/// Why a request to a peer failed, with a human-readable reason.
pub(super) enum PeerError {
    /// The peer is not in this node's membership list, so the peer's address is unknown. This is
    /// temporary: a new member and the existing members may exchange messages before their logs
    /// list each other.
    NoAddress,
    /// The peer is running but does not accept messages: it is joining the cluster, or stopping.
    NotReady(String),
    /// No connection could be opened.
    NotConnected(Cause, String),
    /// The connection failed, or the answer is not valid.
    Failed(String),
    /// The peer refuses messages of this node, for example because it belongs to another cluster.
    Refused(String),
    /// An HTTP proxy in front of the peer refuses the streams.
    RefusedByProxy(String),
}

impl PeerError {
    /// Converts a response that is not a success. `detail` is the reason given in its body.
    pub(super) fn from_response(status: StatusCode, detail: String) -> PeerError {
        match status {
            StatusCode::CONFLICT => PeerError::Refused(detail),
            StatusCode::SERVICE_UNAVAILABLE => PeerError::NotReady(detail),
            _ => PeerError::Failed(unexpected_status_message(status, &detail)),
        }
    }
}

pub(crate) fn unexpected_status_message(status: StatusCode, detail: &str) -> String {
    if is_needs_tls(detail) {
        return "that node needs TLS: give all nodes --peer-cert, --peer-key and --peer-ca".into();
    }
    format!("the node answered {status}: {detail}")
}

/// The text of an error, or of the refused certificate that has caused it.
pub(super) fn error_text(error: &(impl std::error::Error + 'static)) -> String {
    Side::NODE.refusal(error).unwrap_or_else(|| error.to_string())
}

impl OpenConnection {
    /// Sends a request and reads the whole response, of at most `bytes_max` bytes. The error is a
    /// human-readable reason.
    pub(crate) async fn exchange(
        &mut self,
        request: Request<RequestBody>,
        bytes_max: usize,
    ) -> Result<(StatusCode, Bytes), String> {
        let exchange = async {
            let response = self.sender.send_request(request).await;
            let response = response.map_err(|error| error_text(&error))?;
            let status = response.status();
            Ok((status, read_body(response.into_body(), bytes_max).await?))
        };
        drive_connection(&mut self.connection, exchange).await?
    }
}

/// Opens a connection to `address` (`host:port`). The error has a human-readable reason.
pub(crate) async fn open(
    address: String,
    tls: Option<&ClientTls>,
) -> Result<OpenConnection, (Cause, String)> {
    let stream = connect(&address, tls).await.map_err(|error| (error.cause, error.message))?;
    let handshake_result = hyper::client::conn::http1::handshake(TokioIo::new(stream)).await;
    let (sender, connection) =
        handshake_result.map_err(|error| (Cause::Other, error.to_string()))?;
    Ok(OpenConnection { address, sender, connection })
}

/// Opens a connection to a peer at its current address.
pub(super) async fn open_to_peer(
    shared: &Shared,
    peer: &Peer,
) -> Result<OpenConnection, PeerError> {
    let address = shared.look_up_address(peer).ok_or(PeerError::NoAddress)?;
    open_to_peer_at(shared, address).await
}

/// Opens a connection to a peer at `address`.
pub(super) async fn open_to_peer_at(
    shared: &Shared,
    address: String,
) -> Result<OpenConnection, PeerError> {
    let opened = open(address, shared.config.tls.as_deref()).await;
    opened.map_err(|(cause, why)| PeerError::NotConnected(cause, why))
}

/// Waits for `work`, which uses the connection, and polls the connection meanwhile. If the
/// connection ends before `work` finishes, the error says why.
pub(crate) async fn drive_connection<C, E, F>(
    connection: &mut C,
    work: F,
) -> Result<F::Output, String>
where
    C: Future<Output = Result<(), E>> + Unpin,
    E: std::error::Error + 'static,
    F: Future,
{
    // After a refused certificate, `work` would report only that it was canceled.
    let is_refusal =
        |result: &Result<(), E>| result.as_ref().is_err_and(|it| Side::NODE.refusal(it).is_some());
    tokio::pin!(work);
    tokio::select! {
        biased;
        output = &mut work => Ok(output),
        connection_result = connection => match work.now_or_never().filter(|_| !is_refusal(&connection_result)) {
            Some(output) => Ok(output),
            None => Err(match connection_result {
                Ok(()) => "the connection was closed".to_owned(),
                Err(error) => format!("the connection broke: {}", error_text(&error)),
            }),
        },
    }
}

pub(crate) fn full_body(bytes: Bytes) -> RequestBody {
    http_body_util::Full::new(bytes).boxed()
}

/// A request body that is sent as its `chunks` come.
pub(super) fn streaming_body(
    chunks: impl futures_util::Stream<Item = Bytes> + Send + Sync + 'static,
) -> RequestBody {
    BodyExt::boxed(StreamBody::new(chunks.map(|chunk| Ok(Frame::data(chunk)))))
}

/// Reads a whole response body of at most `bytes_max` bytes.
async fn read_body<B>(body: B, bytes_max: usize) -> Result<Bytes, String>
where
    B: Body<Data = Bytes>,
    B::Error: Into<Box<dyn std::error::Error + Send + Sync>>,
{
    let collected = Limited::new(body, bytes_max).collect().await;
    collected.map(http_body_util::Collected::to_bytes).map_err(|error| error.to_string())
}

/// Reads the reason from the body of a refusal. It is empty if the body cannot be read.
pub(super) async fn read_refusal_reason<B>(body: B) -> String
where
    B: Body<Data = Bytes>,
    B::Error: Into<Box<dyn std::error::Error + Send + Sync>>,
{
    const REFUSAL_BYTES_MAX: usize = 64 << 10;
    read_body(body, REFUSAL_BYTES_MAX)
        .await
        .map_or_else(|_| String::new(), |bytes| problem_detail(&bytes))
}
