//! Serves the HTTP API over HTTP/2. A client that offers both versions in its TLS handshake may be a
//! gRPC client, so it gets HTTP/2, also if it is `curl` or a browser.
//!
//! The memory of requests is bounded by the number of connections. So each request that runs beside
//! another of its connection counts as one more connection.

use std::future::poll_fn;
use std::pin::Pin;
use std::sync::{Arc, Mutex, PoisonError};
use std::task::{Context, Poll};
use std::time::{Duration, SystemTime};

use bytes::Bytes;
use futures_util::FutureExt;
use h2::server::SendResponse;
use h2::{Reason, RecvStream};
use http_body_util::BodyExt;
use hyper::body::{Body, Frame};
use hyper::header::{CONNECTION, CONTENT_LENGTH, DATE, EXPECT, HeaderValue, TRANSFER_ENCODING};
use hyper::service::Service;
use hyper::{Method, Request, StatusCode};
use hyper_util::service::TowerToHyperService;
use tokio::runtime::Handle;
use tokio::sync::Semaphore;
use warp::reply::Response;

use super::body::{Cancellation, ReservedMemory, with_reservation};
use super::browsers::{is_event_source, reconnect_response};
use super::http2::{StreamHandler, discard_rest, is_grpc, poll_data, send_data};
use super::routing::{
    AllowedRequests, ETCD_PATH_PREFIX, Handlers, PEER_PATH_PREFIX, ResponseFilter, Thread, is_fast,
    refusal_of, thread_of,
};
use super::seat::Seat;
use super::tls::Caller;
use crate::config::HttpLimits;
use crate::spawn;

struct Connection<F> {
    handlers: Handlers<F>,
    caller: Caller,
    seat: Arc<Seat>,
    /// For the one request that counts as the connection itself.
    own_permit: Semaphore,
    write_timeout: Duration,
}

/// Answers all streams of one connection.
pub fn handler(
    handlers: Handlers<impl ResponseFilter>,
    caller: Caller,
    seat: Arc<Seat>,
    &HttpLimits { write_timeout, .. }: &HttpLimits,
) -> StreamHandler {
    let grpc = (handlers.grpc)(Caller { speaks_grpc: true, ..caller.clone() });
    let own_permit = Semaphore::new(1);
    let connection = Arc::new(Connection { handlers, caller, seat, own_permit, write_timeout });
    Box::new(move |request, mut responder| {
        if is_grpc(&request) {
            if connection.seat.admit(&connection.caller, &request) == AllowedRequests::All {
                return grpc(request, responder);
            }
            connection.seat.count_refusal(&connection.caller, &request);
            // After this, unlike after a status, gRPC repeats even a write on another node.
            responder.send_reset(Reason::REFUSED_STREAM);
            return std::future::ready(()).boxed();
        }
        let serving = Arc::clone(&connection).serve(request, responder);
        async move { spawn::run_on(&Handle::current(), serving).await }.boxed()
    })
}

impl<F: ResponseFilter> Connection<F> {
    async fn serve(self: Arc<Self>, request: Request<RecvStream>, responder: SendResponse<Bytes>) {
        let request = request.map(|stream| RequestBody(Arc::new(Mutex::new(stream))));
        let mut body = request.body().clone();
        if self.respond(request, responder).await.is_some() {
            discard_rest(|cx| Pin::new(&mut body).poll_frame(cx)).await;
        }
    }

    /// `None` if the response is not complete.
    async fn respond(
        &self,
        request: Request<RequestBody>,
        mut responder: SendResponse<Bytes>,
    ) -> Option<()> {
        let place =
            self.own_permit.try_acquire().map_err(|_| self.seat.another(&self.caller, &request));
        let allowed = match place {
            Ok(_) => self.seat.admit(&self.caller, &request),
            Err(Some(_)) => AllowedRequests::All,
            Err(None) => AllowedRequests::PeersAndLiveness,
        };
        let is_head = request.method() == Method::HEAD;
        let expects_continue = request.headers().contains_key(EXPECT);
        let reset = async {
            // The handler is polled first, so a request that it refuses at once gets no invitation.
            if expects_continue {
                let mut invitation = hyper::Response::new(());
                *invitation.status_mut() = StatusCode::CONTINUE;
                let _ = responder.send_informational(invitation);
            }
            poll_fn(|cx| responder.poll_reset(cx)).await
        };
        let mut response = match refusal_of(&request, &self.caller, allowed) {
            Some(refusal) => {
                self.seat.count_refusal(&self.caller, &request);
                *refusal
            }
            None => tokio::select! {
                biased;
                response = self.answer(request) => response,
                _ = reset => return None,
            },
        };
        let Cancellation(cancelled) = response.extensions_mut().remove().unwrap_or_default();
        tokio::select! {
            sent = self.send(response, is_head, responder) => sent,
            () = cancelled.notified() => None,
        }
    }

    async fn answer(&self, mut request: Request<RequestBody>) -> Response {
        let (has_body, is_event_source) =
            (!request.body().is_end_stream(), is_event_source(&request));
        request.extensions_mut().insert(self.caller.clone());
        // Handlers know a body of unknown length by this header.
        if has_body && !request.headers().contains_key(CONTENT_LENGTH) {
            request.headers_mut().insert(TRANSFER_ENCODING, HeaderValue::from_static("chunked"));
        }
        let (Handlers { peers, etcd_json, clients, runtimes, .. }, path) =
            (&self.handlers, request.uri().path());
        let thread = match is_fast(path, request.headers()) {
            true => Thread::Connection,
            false => thread_of(request.method(), path, has_body),
        };
        let others = [(PEER_PATH_PREFIX, peers), (ETCD_PATH_PREFIX, etcd_json)];
        let response = match others.into_iter().find(|(prefix, _)| path.starts_with(prefix)) {
            Some((_, it)) => {
                TowerToHyperService::new(warp::service(it.clone())).call(request).boxed()
            }
            None => TowerToHyperService::new(warp::service(clients.clone())).call(request).boxed(),
        };
        let Ok(response) = match thread {
            Thread::Connection => response.await,
            other => runtimes.run_on(other, response).await,
        };
        is_event_source.then(|| reconnect_response(response.status())).flatten().unwrap_or(response)
    }

    async fn send(
        &self,
        response: Response,
        is_head: bool,
        mut responder: SendResponse<Bytes>,
    ) -> Option<()> {
        let (mut head, mut body) = response.into_parts();
        let memory = head.extensions.remove::<ReservedMemory>();
        head.headers.remove(CONNECTION);
        let date = httpdate::fmt_http_date(SystemTime::now());
        head.headers.extend(HeaderValue::try_from(date).map(|it| (DATE, it)));
        if let Some(length) = body.size_hint().exact()
            && !matches!(head.status.as_u16(), 204 | 304)
        {
            head.headers.entry(CONTENT_LENGTH).or_insert(length.into());
        }
        let is_empty = is_head || body.is_end_stream();
        let mut stream =
            responder.send_response(hyper::Response::from_parts(head, ()), is_empty).ok()?;
        if is_empty {
            return Some(());
        }
        loop {
            let frame = tokio::select! {
                frame = body.frame() => frame,
                _ = poll_fn(|cx| stream.poll_reset(cx)) => return None,
            };
            let Some(frame) = frame else { return stream.send_data(Bytes::new(), true).ok() };
            let Ok(Ok(data)) = frame.map(Frame::into_data) else {
                stream.send_reset(Reason::INTERNAL_ERROR);
                return None;
            };
            send_data(&mut stream, with_reservation(data, memory.clone()), self.write_timeout)
                .await
                .ok()?;
        }
    }
}

#[derive(Clone)]
struct RequestBody(Arc<Mutex<RecvStream>>);

impl Body for RequestBody {
    type Data = Bytes;
    type Error = h2::Error;

    fn poll_frame(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, h2::Error>>> {
        let mut stream = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        poll_data(&mut stream, cx).map_ok(Frame::data)
    }

    fn is_end_stream(&self) -> bool {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).is_end_stream()
    }
}
