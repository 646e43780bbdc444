//! Serves etcd's API over gRPC. Each call is an HTTP/2 stream with length-prefixed messages, and a
//! status in its trailers.

use std::future::{poll_fn, ready};
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::{Bytes, BytesMut};
use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use h2::server::SendResponse;
use h2::{Reason, RecvStream, SendStream};
use kv_api::text::tokens::mask_tokens;
use kv_client::grpc::{GRPC_CONTENT_TYPE, insert_status};
use kv_proto::encoding::Encoding;
use kv_proto::frame::take_frame;
use kv_proto::status::{Code, Status};
use tokio::runtime::Handle;
use tokio::time::timeout_at;
use warp::http::header::CONTENT_TYPE;
use warp::http::{HeaderMap, HeaderValue, Request, Response};

use super::call::{Call, Transport};
use super::context::{Connection, Context};
use super::errors::canceled;
use super::methods::Method;
use crate::connection::allowance::Reservation;
use crate::connection::body::{BodyError, time_allowed};
use crate::connection::http2::{
    SendError, StreamHandlerFactory, discard_rest, poll_data, send_data,
};
use crate::front::cluster_id::{self, IdMismatch};
use crate::front::shared::Shared;
use crate::node::KvNode;
use crate::spawn;

/// The approximate memory for a call's task, its stream and a short response. The memory for the
/// call's request messages is reserved separately.
const CALL_OVERHEAD_BYTES: usize = 8 << 10;

pub fn connection_handler(shared: Arc<Shared>) -> StreamHandlerFactory {
    Arc::new(move |caller| {
        let connection = Arc::new(Connection::new(Arc::clone(&shared), caller));
        Box::new(move |request, responder| {
            let method = Method::from_grpc_path(request.uri().path());
            let is_stream = method.as_ref().is_ok_and(|it| it.is_stream);
            let call = serve_call(Arc::clone(&connection), method, request, responder);
            if !is_stream {
                return call.boxed();
            }
            // A streaming call can stay busy for a long time, so it gets its own task. Tokio lets a
            // task do only a limited amount of work per turn. On the connection's task, the call
            // would use up each turn, and delay the other calls of the connection.
            async move { spawn::run_on(&Handle::current(), call).await }.boxed()
        })
    })
}

async fn serve_call(
    connection: Arc<Connection>,
    method: Result<&'static Method, Status>,
    request: Request<RecvStream>,
    responder: SendResponse<Bytes>,
) {
    let (head, mut request_body) = request.into_parts();
    let (node, expected) = (&connection.shared.node, cluster_id::expected(&head.headers));
    let cluster_check = cluster_id::check(node, expected);
    let expected_cluster = expected.map(|id| Box::new((Arc::clone(node), id.clone())));
    let mut response_sender = ResponseSender { responder, body: None, expected_cluster };
    let run_call = async {
        let method = method?;
        cluster_check.map_err(|refusal| match refusal {
            IdMismatch::Forming => Status::NO_LEADER,
            IdMismatch::AnotherCluster(detail) => Status::new(Code::FailedPrecondition, detail),
        })?;
        let context = Context::begin(&connection, method, Encoding::Grpc, &head.headers).await?;
        drop(head);
        let _call_memory = context.reserve(CALL_OVERHEAD_BYTES).map_err(|it| context.refuse(it))?;
        // Some clients send their first request only after they have received the response headers,
        // so send the headers now.
        if method.is_stream {
            response_sender.open_body()?;
        }
        let mut stream = GrpcStream {
            context: &context,
            request_body: &mut request_body,
            buffer: BytesMut::new(),
            waiting_since: None,
            request_memory: context.upload_allowance.empty_reservation(),
            response_sender: &mut response_sender,
        };
        Call::serve(Arc::clone(&context), &mut stream).await
    };
    let result = run_call.await;
    response_sender.finish(result);
    if !request_body.is_end_stream() {
        discard_rest(|cx| poll_data(&mut request_body, cx)).await;
    }
}

struct GrpcStream<'a> {
    context: &'a Context,
    request_body: &'a mut RecvStream,
    /// The bytes that were received, but not yet split into request messages.
    buffer: BytesMut,
    /// The time at which the call began to wait for the rest of the next request.
    waiting_since: Option<Instant>,
    /// The memory reservation for `buffer`, or for the request that was last taken from it.
    request_memory: Reservation,
    response_sender: &'a mut ResponseSender,
}

impl GrpcStream<'_> {
    /// Appends the next chunk of data to the buffer. Returns false at the end of the stream.
    async fn read_chunk(&mut self) -> Result<bool, Status> {
        let chunk = match self.request_body.data().now_or_never() {
            Some(chunk) => chunk,
            // A streaming call may pause indefinitely between two requests.
            None if self.buffer.is_empty() && self.context.method.is_stream => {
                // Release the reserved memory during the pause. Shrinking a reservation cannot
                // fail.
                let _ = self.request_memory.resize(0);
                self.request_body.data().await
            }
            None => {
                let pause_timeout = self.context.shared.limits.body_timeout;
                let waiting_since = *self.waiting_since.get_or_insert_with(Instant::now);
                let deadline = (Instant::now() + pause_timeout)
                    .min(waiting_since + time_allowed(self.buffer.len() as u64, pause_timeout));
                timeout_at(deadline.into(), self.request_body.data())
                    .await
                    .map_err(|_| BodyError::TooSlow)?
            }
        };
        let Some(chunk) = chunk.transpose().map_err(|_| canceled())? else { return Ok(false) };
        if !self.request_memory.resize(self.buffer.len() + chunk.len()) {
            return Err(Status::TOO_MANY_REQUESTS);
        }
        self.buffer.extend_from_slice(&chunk);
        self.request_body.flow_control().release_capacity(chunk.len()).map_err(|_| canceled())?;
        Ok(true)
    }
}

impl Transport for GrpcStream<'_> {
    fn receive(&mut self) -> BoxFuture<'_, Result<Option<Bytes>, Status>> {
        Box::pin(async {
            let bytes_max = self.context.method.request_bytes_max();
            loop {
                if let Some(request) = take_frame(&mut self.buffer, bytes_max)? {
                    self.waiting_since = None;
                    if self.buffer.is_empty() {
                        // Free the buffer, which would otherwise stay as large as the longest
                        // request.
                        self.buffer = BytesMut::new();
                    }
                    return Ok(Some(request));
                }
                if !self.read_chunk().await? {
                    return if self.buffer.is_empty() {
                        Ok(None)
                    } else {
                        Err(BodyError::Broken.into())
                    };
                }
            }
        })
    }

    fn send(&mut self, response: Bytes) -> BoxFuture<'_, Result<(), Status>> {
        // A client that reads slowly must not keep the memory for requests.
        self.release_request();
        // Fast path: if the response fits into the client's flow-control window, send it at once.
        if let Ok(body) = self.response_sender.open_body() {
            body.reserve_capacity(response.len());
            if response.len() <= body.capacity() {
                return Box::pin(ready(body.send_data(response, false).map_err(|_| canceled())));
            }
        }
        self.response_sender.send(response, self.context.shared.limits.write_timeout).boxed()
    }

    fn release_request(&mut self) {
        if !self.context.method.is_stream {
            let _ = self.request_memory.resize(0);
        }
    }

    /// Behind half a message, a client would take any status for an internal error.
    fn break_off(&mut self) {
        self.response_sender.responder.send_reset(Reason::REFUSED_STREAM);
    }

    fn canceled(&mut self) -> BoxFuture<'_, ()> {
        Box::pin(async {
            // This sends no headers, after which gRPC would not repeat the call.
            let ResponseSender { responder, body, .. } = self.response_sender;
            let _ = match body {
                Some(body) => poll_fn(|cx| body.poll_reset(cx)).await,
                None => poll_fn(|cx| responder.poll_reset(cx)).await,
            };
        })
    }
}

/// The sending side of a stream.
struct ResponseSender {
    responder: SendResponse<Bytes>,
    /// `None` until the headers are sent.
    body: Option<SendStream<Bytes>>,
    /// Set if the request has the header `KV-Cluster-Id`.
    expected_cluster: Option<Box<(Arc<KvNode>, HeaderValue)>>,
}

impl ResponseSender {
    fn head(&self) -> Response<()> {
        let mut response = response_head();
        if let Some((node, expected)) = self.expected_cluster.as_deref() {
            cluster_id::add_headers(node, Some(expected), response.headers_mut());
        }
        response
    }

    /// Returns the response body. The first call sends the response headers.
    fn open_body(&mut self) -> Result<&mut SendStream<Bytes>, Status> {
        let body = match self.body.take() {
            Some(body) => body,
            None => self.responder.send_response(self.head(), false).map_err(|_| canceled())?,
        };
        Ok(self.body.insert(body))
    }

    async fn send(&mut self, bytes: Bytes, pause_timeout: Duration) -> Result<(), Status> {
        send_data(self.open_body()?, bytes, pause_timeout).await.map_err(|error| match error {
            SendError::Reset => canceled(),
            SendError::TooSlow => Status::new(Code::Unavailable, "the client reads too slowly"),
        })
    }

    /// Sends the call's final status. Errors are ignored, because they only mean that the client
    /// has disconnected.
    fn finish(mut self, result: Result<(), Status>) {
        let result =
            result.map_err(|it| Status::new(it.code, mask_tokens(&it.message).into_owned()));
        if let Some(mut body) = self.body {
            let mut trailers = HeaderMap::new();
            insert_status(&mut trailers, result);
            let _ = body.send_trailers(trailers);
        } else {
            let mut response = self.head();
            insert_status(response.headers_mut(), result);
            let _ = self.responder.send_response(response, true);
        }
    }
}

fn response_head() -> Response<()> {
    let mut response = Response::new(());
    response.headers_mut().insert(CONTENT_TYPE, GRPC_CONTENT_TYPE.clone());
    response
}
