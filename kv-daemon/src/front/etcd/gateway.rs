//! Serves etcd's API as JSON over HTTP (etcd's "gRPC gateway"). One HTTP request is one
//! gRPC call, and its body contains all request messages of that call. A streaming method sends
//! each response message as one HTTP chunk.

use std::future::ready;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use futures_util::{FutureExt, StreamExt, TryStreamExt, stream};
use kv_api::text::tokens::mask_tokens;
use kv_proto::encoding::{Encoding, take_json_message};
use kv_proto::status::{Code, Status};
use serde_json::json;
use tokio::sync::mpsc;
use tokio::time::timeout;
use warp::filters::BoxedFilter;
use warp::http::header::{CACHE_CONTROL, CONTENT_TYPE};
use warp::http::{self, HeaderMap, HeaderValue, StatusCode};
use warp::path::FullPath;
use warp::reply::Response;
use warp::{Filter, Reply};

use super::call::{Call, Transport};
use super::context::{Connection, Context, REQUEST_TIMEOUT};
use super::errors::canceled;
use super::methods::Method;
use crate::connection::accept::EndlessResponse;
use crate::connection::body::{self, Body, BodyStream, into_bytes};
use crate::connection::browsers::{NO_CACHE, unbuffered};
use crate::connection::timeouts::PhaseTimer;
use crate::connection::tls::Caller;
use crate::front::shared::Shared;
use crate::spawn;

const QUIET_STREAM_DELAY: Duration = Duration::from_millis(250);
/// A client that has closed its sending side may still wait for its login, but looks like one that is gone.
const HALF_CLOSED_LOGIN_TIMEOUT: Duration = Duration::from_secs(1);

pub fn filter(shared: Arc<Shared>) -> BoxedFilter<(Response,)> {
    warp::any()
        .map(move || Arc::clone(&shared))
        .and(warp::ext::get::<Caller>())
        .and(warp::ext::optional::<Arc<PhaseTimer>>())
        .and(warp::method())
        .and(warp::path::full())
        .and(warp::header::headers_cloned())
        .and(warp::body::stream())
        .then(|shared, caller, timer, http_method, path: FullPath, headers, body| async move {
            let body = pin!(TryStreamExt::map_ok(body, into_bytes));
            let result =
                serve_call(shared, (caller, timer), (http_method, path.as_str()), &headers, body)
                    .await;
            let mut response = result.unwrap_or_else(error_response);
            response
                .headers_mut()
                .insert(CONTENT_TYPE, HeaderValue::from_static("application/json"));
            response.headers_mut().insert(CACHE_CONTROL, NO_CACHE);
            response
        })
        .boxed()
}

async fn serve_call(
    shared: Arc<Shared>,
    (caller, timer): (Caller, Option<Arc<PhaseTimer>>),
    (http_method, path): (http::Method, &str),
    headers: &HeaderMap,
    body: Pin<&mut BodyStream<'_>>,
) -> Result<Response, Status> {
    let method = Method::from_json_path(path)?;
    if http_method != http::Method::POST {
        return Err(Status::new(Code::Unimplemented, "send this request with POST"));
    }
    let encoding = if method.is_stream { Encoding::JsonStream } else { Encoding::Json };
    let connection = Connection::new(Arc::clone(&shared), caller);
    let context = Context::begin(&connection, method, encoding, headers).await?;
    let user = context.client.principal();
    // In JSON, keys and values are in base64, which turns every three bytes into four.
    let bytes_max = method.request_bytes_max() as u64 * 4 / 3;
    let body =
        body::read(body, headers, bytes_max, shared.limits.body_timeout, &shared.body_budget, user)
            .await
            .map_err(|it| context.refuse(it.into()))?;
    let (response_sender, responses) = mpsc::channel(1);
    let mut transport =
        JsonTransport { body, is_stream: method.is_stream, responses: response_sender };
    if !method.is_stream {
        let call = async move { Call::serve(context, &mut transport).await };
        let mut response = pin!(unary_response(call.boxed(), responses));
        if method.is_login()
            && let Ok(response) = timeout(HALF_CLOSED_LOGIN_TIMEOUT, &mut response).await
        {
            return response;
        }
        // From here on, the connection ends the call if its client is gone.
        timer
            .filter(|_| method.is_waiting() || method.is_login())
            .inspect(|it| it.begin_endless_response());
        return response.await;
    }
    if method.is_endless() && transport.body.bytes.trim_ascii().is_empty() {
        return Err(Status::invalid("the body contains no request"));
    }
    let call = async move { Call::serve(context, &mut transport).await };
    Ok(stream_response(method, call.boxed(), responses).await)
}

/// An error before the first message is the status of the response. A later one is its last chunk.
async fn stream_response(
    method: &'static Method,
    call: BoxFuture<'static, Result<(), Status>>,
    mut messages: mpsc::Receiver<Bytes>,
) -> Response {
    let messages = stream::poll_fn(move |cx| messages.poll_recv(cx)).map(Ok);
    let failure = spawn::task(call).map(|it| it.unwrap_or(Err(canceled())).err().map(Err));
    let mut items = Box::pin(messages.chain(stream::once(failure).filter_map(ready)).peekable());
    // An election may have nothing to tell for a long time, and its client may wait for the headers.
    let is_election = method.json_path == "election/observe";
    let time_limit =
        if is_election { QUIET_STREAM_DELAY } else { REQUEST_TIMEOUT + QUIET_STREAM_DELAY };
    if let Ok(Some(Err(status))) = timeout(time_limit, items.as_mut().peek()).await {
        let mut response = Response::new(error_chunk(status).into());
        *response.status_mut() = http_status(status.code);
        return response;
    }
    let chunks = items.map(move |item| match item {
        // With a regular end, a client would keep the file.
        Err(status) if method.json_path == "maintenance/snapshot" => Err(status),
        item => Ok(item.unwrap_or_else(|status| error_chunk(&status))),
    });
    let mut response = warp::reply::stream(chunks).into_response();
    if method.is_endless() {
        response.extensions_mut().insert(EndlessResponse);
    }
    unbuffered(response)
}

/// A response in several parts is streamed. If its call fails after the first, the body breaks off.
async fn unary_response(
    mut call: BoxFuture<'static, Result<(), Status>>,
    mut parts: mpsc::Receiver<Bytes>,
) -> Result<Response, Status> {
    let first = tokio::select! {
        biased;
        result = &mut call => {
            return result.map(|()| Response::new(parts.try_recv().expect("the handler responded").into()));
        }
        Some(first) = parts.recv() => first,
    };
    let parts = stream::iter([first]).chain(stream::poll_fn(move |cx| parts.poll_recv(cx)));
    let end = spawn::task(call).map(|it| it.unwrap_or(Err(canceled())).map(|()| Bytes::new()));
    Ok(warp::reply::stream(parts.map(Ok).chain(stream::once(end))).into_response())
}

struct JsonTransport {
    /// The requests that the handler has not read yet.
    body: Body,
    is_stream: bool,
    responses: mpsc::Sender<Bytes>,
}

impl Transport for JsonTransport {
    fn receive(&mut self) -> BoxFuture<'_, Result<Option<Bytes>, Status>> {
        Box::pin(async {
            match self.is_stream {
                true => take_json_message(&mut self.body.bytes),
                false => Ok(Some(std::mem::take(&mut self.body.bytes))),
            }
        })
    }

    fn send(&mut self, response: Bytes) -> BoxFuture<'_, Result<(), Status>> {
        // A client that reads slowly must not keep the memory for requests.
        if !self.is_stream {
            self.body = Body::default();
        }
        self.responses.send(response).map(|sent| sent.map_err(|_| canceled())).boxed()
    }

    fn canceled(&mut self) -> BoxFuture<'_, ()> {
        self.responses.closed().boxed()
    }
}

fn error_response(Status { code, message }: Status) -> Response {
    let message = mask_tokens(&message);
    let json = json!({ "error": message, "message": message, "code": code as u16 });
    let mut response = Response::new(json.to_string().into());
    *response.status_mut() = http_status(code);
    response
}

/// The last HTTP chunk of a stream that has failed. It reports the error.
fn error_chunk(Status { code, message }: &Status) -> Bytes {
    let status_code = http_status(*code);
    let error = json!({
        "grpc_code": *code as u16,
        "http_code": status_code.as_u16(),
        "message": mask_tokens(message),
        "http_status": status_code.canonical_reason(),
    });
    format!("{}\n", json!({ "error": error })).into()
}

fn http_status(code: Code) -> StatusCode {
    match code {
        Code::Ok => StatusCode::OK,
        Code::InvalidArgument | Code::OutOfRange | Code::FailedPrecondition => {
            StatusCode::BAD_REQUEST
        }
        Code::Unauthenticated => StatusCode::UNAUTHORIZED,
        Code::PermissionDenied => StatusCode::FORBIDDEN,
        Code::NotFound => StatusCode::NOT_FOUND,
        Code::Canceled | Code::DeadlineExceeded => StatusCode::REQUEST_TIMEOUT,
        Code::ResourceExhausted => StatusCode::TOO_MANY_REQUESTS,
        Code::Unknown | Code::Internal => StatusCode::INTERNAL_SERVER_ERROR,
        Code::Unimplemented => StatusCode::NOT_IMPLEMENTED,
        Code::Unavailable => StatusCode::SERVICE_UNAVAILABLE,
    }
}
