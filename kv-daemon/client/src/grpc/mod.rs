//! A gRPC connection to a node or to etcd. The `keys` module sends the requests of a [`Client`]
//! over this connection. This file also defines the gRPC headers that client and server share.

pub(crate) mod coalesced;
pub(crate) mod keys;

use std::borrow::Cow;

use bytes::{Bytes, BytesMut};
use h2::client::{Builder, ResponseFuture, SendRequest};
use h2::{Ping, Reason, RecvStream, SendStream};
use hyper::header::{CONTENT_TYPE, HeaderName, HeaderValue, TE};
use hyper::{HeaderMap, Request};
use kv_api::keys::VALUE_BYTES_MAX;
use kv_api::params::percent_decode;
use kv_proto::frame::{Protobuf, encode_frame, take_frame};
use kv_proto::status::{Code, Status};

use self::coalesced::Coalesced;
use crate::pool::ConnectionTask;
use crate::tls_errors::Side;
use crate::{Client, ServerUrl};

/// The content type of requests and responses.
#[doc(hidden)]
pub static GRPC_CONTENT_TYPE: HeaderValue = HeaderValue::from_static("application/grpc");
static STATUS_HEADER: HeaderName = HeaderName::from_static("grpc-status");
static MESSAGE_HEADER: HeaderName = HeaderName::from_static("grpc-message");

/// The HTTP/2 flow control windows: how many unread bytes the server may send, per stream and per
/// connection.
const STREAM_WINDOW_BYTES: u32 = 1 << 20;
const CONNECTION_WINDOW_BYTES: u32 = 64 << 20;
const RESPONSE_BYTES_MAX: usize = 2 * VALUE_BYTES_MAX as usize;

/// After these two, the server has not processed the call, so even a write may be sent again (RFC 9113, 8.7).
const REFUSED_STREAM: Status = unavailable("refused stream: the server cannot take the call now");
const GOING_AWAY: Status = unavailable("the server is closing the connection");

/// A connection that carries many calls at a time. Clones share it.
#[derive(Clone, Debug)]
pub struct Channel {
    sender: SendRequest<Bytes>,
    server: ServerUrl,
    /// The headers of every call.
    pub metadata: HeaderMap,
}

/// A call with any number of requests and responses. Dropping this value cancels the call.
#[derive(Debug)]
pub struct StreamingCall {
    requests: SendStream<Bytes>,
    /// Resolves when the response headers arrive.
    response_head: ResponseFuture,
    /// Empty until they have arrived.
    response_headers: HeaderMap,
    /// The body with the response messages; `None` until the headers have arrived.
    responses: Option<RecvStream>,
    /// Received bytes that have not been decoded yet.
    buffer: BytesMut,
    response_bytes_max: usize,
}

impl Client {
    /// Opens a connection for gRPC, with the certificates and the token of this client.
    ///
    /// # Errors
    /// A human-readable reason why the connection failed.
    pub async fn channel(&self, server: &ServerUrl) -> Result<Channel, String> {
        let stream = self.connect(server).await?;
        let handshake = Builder::new()
            .initial_window_size(STREAM_WINDOW_BYTES)
            .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
            // Late responses to cancelled calls count against both limits, for the connection's whole life.
            .max_local_error_reset_streams(None)
            .data_frame_budget(usize::MAX)
            .handshake(Coalesced::new(stream));
        let (sender, mut connection) = handshake.await.map_err(|error| error.to_string())?;
        let mut ping_pong = connection.ping_pong().expect("`ping_pong` is called only once");
        // This task ends when the channel and its calls are dropped, or when the server closes the
        // connection.
        let task = ConnectionTask::spawn(Side::CLIENT, connection);
        // Check with a ping that the server responds. An open connection does not prove that,
        // because the kernel accepts connections even for a server that hangs. If the client sent a
        // write to such a server, the client could not know whether the write takes effect.
        if let Err(error) = ping_pong.ping(Ping::opaque()).await {
            let refusal = task.refusal(&error).await;
            // A server that refuses a client may have closed the connection before its reason is read.
            let why = match server.uses_tls() {
                true => "the server requires a certificate (--cert), or does not speak gRPC",
                false => "the server does not speak gRPC, or requires TLS (an https:// URL)",
            };
            return Err(refusal.unwrap_or_else(|| format!("{why}: {error}")));
        }
        let mut metadata = HeaderMap::from_iter([
            (CONTENT_TYPE, GRPC_CONTENT_TYPE.clone()),
            (TE, HeaderValue::from_static("trailers")),
        ]);
        if let Some(Ok(mut token)) = self.settings().token.as_deref().map(HeaderValue::from_str) {
            token.set_sensitive(true);
            metadata.insert("token", token);
        }
        Ok(Channel { sender, server: server.clone(), metadata })
    }
}

impl Channel {
    /// Calls a method with one request and one response, such as `KV/Put`.
    ///
    /// # Errors
    /// The error of the server, or [`Code::Unavailable`] if the connection has failed.
    pub async fn call<R: Protobuf>(
        &self,
        method: &str,
        request: &impl Protobuf,
    ) -> Result<R, Status> {
        self.open(method).await?.exchange(request).await
    }

    /// Begins a call. `method` begins with its package, unless that is `etcdserverpb`.
    ///
    /// # Errors
    /// Fails if the connection is closed. In that case nothing was sent.
    pub async fn open(&self, method: &str) -> Result<StreamingCall, Status> {
        let package = if method.contains('.') { "" } else { "etcdserverpb." };
        let request = Request::post(format!("{}/{package}{method}", self.server)).body(());
        let mut request = request.map_err(Status::invalid)?;
        request.headers_mut().clone_from(&self.metadata);
        let mut sender = self.sender.clone().ready().await.map_err(connection_error)?;
        let (response_head, requests) =
            sender.send_request(request, false).map_err(connection_error)?;
        Ok(StreamingCall {
            requests,
            response_head,
            response_headers: HeaderMap::new(),
            responses: None,
            buffer: BytesMut::new(),
            response_bytes_max: RESPONSE_BYTES_MAX,
        })
    }
}

impl StreamingCall {
    /// Sends a request. If the call has failed, [`receive`](StreamingCall::receive) says why.
    pub fn send(&mut self, request: &impl Protobuf) {
        self.send_bytes(encode_frame(request).into(), false);
    }

    /// Sends requests that are already encoded. `is_end_of_stream` closes the request stream after
    /// them.
    pub fn send_bytes(&mut self, frames: Bytes, is_end_of_stream: bool) {
        let _ = self.requests.send_data(frames, is_end_of_stream);
    }

    /// The next response; `None` if the call has ended without an error.
    ///
    /// # Errors
    /// The same errors as [`Channel::call`].
    pub async fn receive<R: Protobuf>(&mut self) -> Result<Option<R>, Status> {
        let responses = match &mut self.responses {
            Some(responses) => responses,
            no_responses_yet => {
                let (head, body) =
                    (&mut self.response_head).await.map_err(error_before_response)?.into_parts();
                let responses = no_responses_yet.insert(body);
                self.response_headers = head.headers;
                // A call that ends without a response has its status in the headers, not the
                // trailers.
                if self.response_headers.contains_key(&STATUS_HEADER) {
                    return read_status(&self.response_headers).map(|()| None);
                }
                responses
            }
        };
        loop {
            if let Some(message) = take_frame(&mut self.buffer, self.response_bytes_max)? {
                let response = R::decode(message).map_err(Status::invalid);
                return response.map(Some).map_err(|why| Status::new(Code::Internal, why.message));
            }
            let Some(chunk) = responses.data().await.transpose().map_err(connection_error)? else {
                let trailers = responses.trailers().await.map_err(connection_error)?;
                return read_status(&trailers.unwrap_or_default()).map(|()| None);
            };
            responses.flow_control().release_capacity(chunk.len()).map_err(connection_error)?;
            self.buffer.extend_from_slice(&chunk);
            // `take_frame` refuses a message that is too long.
            if let Some(&[_, a, b, c, d]) = self.buffer.first_chunk()
                && let length = u32::from_be_bytes([a, b, c, d]) as usize
                && length <= self.response_bytes_max
            {
                self.buffer.reserve((length + 5).saturating_sub(self.buffer.len()));
            }
        }
    }

    /// Sends the only request, and receives the only response.
    async fn exchange<R: Protobuf>(&mut self, request: &impl Protobuf) -> Result<R, Status> {
        self.send_bytes(encode_frame(request).into(), true);
        let response = self.receive().await?;
        let response =
            response.ok_or(Status::new(Code::Internal, "the server sent no response"))?;
        // Continue reading until the call ends, because its final status may still be an error.
        self.receive::<R>().await?;
        Ok(response)
    }
}

fn connection_error(error: h2::Error) -> Status {
    Status::new(Code::Unavailable, error.to_string())
}

const fn unavailable(message: &'static str) -> Status {
    Status { code: Code::Unavailable, message: Cow::Borrowed(message) }
}

fn error_before_response(error: h2::Error) -> Status {
    match error.reason() {
        _ if !error.is_remote() => connection_error(error),
        // h2 reports a GOAWAY only to the streams beyond its last one.
        _ if error.is_go_away() => GOING_AWAY,
        Some(Reason::REFUSED_STREAM) => REFUSED_STREAM,
        _ => connection_error(error),
    }
}

/// Adds the status of a call to its trailers (the final headers).
#[doc(hidden)]
pub fn insert_status(headers: &mut HeaderMap, result: Result<(), Status>) {
    let Err(Status { code, message }) = result else {
        headers.insert(&STATUS_HEADER, HeaderValue::from_static("0"));
        return;
    };
    let escape = |byte: u8| match byte {
        b' '..=b'~' if byte != b'%' => char::from(byte).to_string(),
        _ => format!("%{byte:02X}"),
    };
    let message: String = message.bytes().map(escape).collect();
    headers.insert(&STATUS_HEADER, HeaderValue::from(code as u16));
    headers.insert(&MESSAGE_HEADER, message.parse().expect("the escaped message is visible ASCII"));
}

fn read_status(headers: &HeaderMap) -> Result<(), Status> {
    let number = headers.get(&STATUS_HEADER).and_then(|it| it.to_str().ok()?.parse::<u16>().ok());
    let code = number.map_or(Code::Unknown, Code::from);
    if code == Code::Ok {
        return Ok(());
    }
    let message = headers.get(&MESSAGE_HEADER).and_then(|it| percent_decode(it.as_bytes(), false));
    Err(Status::new(code, String::from_utf8_lossy(&message.unwrap_or_default()).into_owned()))
}
