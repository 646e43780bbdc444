//! A connection pool: sends one HTTP request, reads the response, and keeps the connection for
//! reuse. On failure, the error says whether the server may have received the request. The pool
//! never resends a request that may have been sent.

use std::collections::HashMap;
use std::convert::Infallible;
use std::fmt;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex, OnceLock, PoisonError};
use std::time::{Duration, Instant};

use bytes::Bytes;
use http_body_util::{BodyExt, Full, Limited, StreamBody};
use hyper::body::{Body, Frame, Incoming};
use hyper::client::conn::http1;
use hyper::header::{AUTHORIZATION, EXPECT, HOST, HeaderName, HeaderValue};
use hyper::{HeaderMap, Method, Request, Response, StatusCode};
use hyper_util::rt::TokioIo;
use kv_api::keys::VALUE_BYTES_MAX;
use kv_api::url::ServerUrl;
use tokio::runtime::{self, Handle};
use tokio::sync::{Notify, mpsc};
use tokio::task::JoinHandle;
use tokio::time::{timeout, timeout_at};

use crate::budget::{Admission, Budgets};
use crate::connect::connect;
use crate::failover::PROBE_TIMEOUT;
use crate::privacy::Privacy;
use crate::stream::Stream;
use crate::tls::{ALPN_HTTP, ClientTls, TlsFiles};
use crate::tls_errors::{NEEDS_TLS, Side, asks_for_tls, failure_message};

/// A connection that was idle for this long is not used again. The server closes idle connections
/// after 75 s, and the pool must stop using them well before that. Otherwise the pool might send a
/// write just as the server closes the connection, and the write's outcome would be unknown.
const IDLE_TIME_MAX: Duration = Duration::from_secs(45);

const SWEEP_INTERVAL: Duration = Duration::from_secs(1);

/// The maximum number of idle connections of a [`Pool`], across all servers. While the pool is full, a
/// connection is closed after its request instead of being kept. A `Client` keeps more, if it may open enough files.
pub const IDLE_CONNECTIONS_MAX: usize = 256;

/// The longest body that is read: the largest possible value, with room for its JSON encoding.
const BODY_BYTES_MAX: usize = (VALUE_BYTES_MAX as usize).saturating_mul(7);

/// Values up to this size are not worth streaming.
pub const BUFFERED_BYTES_MAX: u64 = 256 << 10;

/// An HTTP request.
#[derive(Clone, Debug)]
pub struct HttpRequest {
    /// The method.
    pub method: Method,
    /// Path and query.
    pub path_and_query: String,
    /// All headers except `Host`, the token, and those that describe the length of the body.
    pub headers: HeaderMap,
    /// The body; may be empty. A streamed body is not here, and has a `Content-Length` in `headers`.
    pub body: Bytes,
}

impl HttpRequest {
    /// A request without headers or body.
    pub fn new(method: Method, target: impl Into<String>) -> HttpRequest {
        HttpRequest {
            method,
            path_and_query: target.into(),
            headers: HeaderMap::new(),
            body: Bytes::new(),
        }
    }

    /// `GET target`.
    pub fn get(target: impl Into<String>) -> HttpRequest {
        HttpRequest::new(Method::GET, target)
    }
}

/// An HTTP response, read completely.
#[derive(Clone, Debug)]
pub struct HttpResponse {
    /// The status code.
    pub status: StatusCode,
    /// All headers.
    pub headers: HeaderMap,
    /// The body; empty if it is streamed.
    pub body: Bytes,
}

impl HttpResponse {
    /// The value of a header; `None` if it is missing or not text.
    pub fn header(&self, name: &HeaderName) -> Option<&str> {
        self.headers.get(name).and_then(|value| value.to_str().ok())
    }

    /// The value of a header that is a whole number; `None` if it is missing or not a number.
    pub fn numeric_header(&self, name: &HeaderName) -> Option<u64> {
        self.header(name).and_then(|value| value.parse().ok())
    }
}

/// Why there is no response. The strings are human-readable messages.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ExchangeError {
    /// No part of the request was sent, or an upload lacks its end, so that no server can apply it.
    NothingSent(String),
    /// The server may have received the request.
    MaybeSent(String),
}

struct Sender<B = Full<Bytes>> {
    requests: http1::SendRequest<B>,
    address: SocketAddr,
    task: ConnectionTask,
    /// The runtime of that task. It may pause or end while another one waits for an answer.
    runtime: runtime::Id,
}

/// The task that reads and writes a connection. It ends when the sender is dropped or the server
/// closes the connection.
pub(crate) struct ConnectionTask {
    side: Side,
    refusal: JoinHandle<Option<String>>,
}

impl ConnectionTask {
    pub(crate) fn spawn<E: std::error::Error + 'static>(
        side: Side,
        connection: impl Future<Output = Result<(), E>> + Send + 'static,
    ) -> ConnectionTask {
        let refusal = tokio::spawn(async move {
            let error = connection.await.err()?;
            log::debug!("a connection ended: {error}");
            side.refusal(&error)
        });
        ConnectionTask { side, refusal }
    }

    /// Whether a request has failed because our certificate was refused. Depending on when the
    /// refusal arrives, either the request or the task gets it.
    pub(crate) async fn refusal(
        self,
        error: &(impl std::error::Error + 'static),
    ) -> Option<String> {
        let of_request = self.side.refusal(error);
        match of_request {
            None => timeout(Duration::from_millis(100), self.refusal).await.ok()?.ok()?,
            refusal => refusal,
        }
    }

    async fn failure(
        self,
        error: hyper::Error,
        otherwise: fn(String) -> ExchangeError,
    ) -> ExchangeError {
        let refusal = self.refusal(&error).await;
        refusal.map_or_else(|| otherwise(error_text(&error)), ExchangeError::NothingSent)
    }
}

/// An idle connection, and the time at which it became idle.
type IdleConnection = (Sender, Instant);

/// Sends the requests of one client, and keeps its idle connections.
#[derive(Default)]
pub struct Pool {
    tls: Option<Arc<ClientTls>>,
    /// The `Authorization` header that is sent with every request.
    authorization: Option<HeaderValue>,
    pub(crate) privacy: Privacy,
    /// The idle connections to each server. The most recently used one is last.
    idle: Mutex<HashMap<ServerUrl, Vec<IdleConnection>>>,
    /// Takes the place of [`IDLE_CONNECTIONS_MAX`].
    idle_max: Option<usize>,
    /// When the connections that cannot be used any more were last closed.
    swept_at: Mutex<Option<Instant>>,
    budgets: Budgets,
}

/// A request on a connection that was idle. If it gets no answer, a NAT or a load balancer may have forgotten
/// that connection, and then also those that were idle with it.
struct Reuse<'a> {
    pool: &'a Pool,
    server: &'a ServerUrl,
    unanswered_since: Option<Instant>,
}

impl Drop for Reuse<'_> {
    fn drop(&mut self) {
        let Some(sent_at) = self.unanswered_since else { return };
        let mut idle = self.pool.idle.lock().unwrap_or_else(PoisonError::into_inner);
        idle.get_mut(self.server).into_iter().for_each(|list| list.retain(|it| sent_at < it.1));
    }
}

impl Pool {
    /// A pool that uses these certificates and sends this token with every request. Without `tls`,
    /// it trusts this machine's certificate authorities for `https://` URLs.
    pub fn new(tls: Option<Arc<ClientTls>>, token: Option<&str>) -> Pool {
        let authorization = token.map(|token| {
            // `$(cat file)` keeps a byte order mark and a carriage return.
            let token = token.trim_matches(kv_api::text::is_blank);
            // A token with characters that a header cannot carry is invalid anyway. Send an empty
            // token instead, so that the server refuses the request.
            let value = HeaderValue::from_str(&format!("Bearer {token}"));
            let mut value = value.unwrap_or(HeaderValue::from_static("Bearer"));
            value.set_sensitive(true);
            value
        });
        Pool { tls, authorization, ..Pool::default() }
    }

    /// Lets the pool keep as many connections to each server as were lately in use at once, since it
    /// reuses the newest and closes the old ones. Half of the process's files stay for other uses.
    pub(crate) fn keep_all_idle(&mut self) {
        let files_max = rustix::process::getrlimit(rustix::process::Resource::Nofile).current;
        let half = files_max.and_then(|it| usize::try_from(it / 2).ok()).unwrap_or(usize::MAX);
        self.keep_idle(half.max(IDLE_CONNECTIONS_MAX));
    }

    pub(crate) fn keep_idle(&mut self, count_max: usize) {
        self.idle_max = Some(count_max);
    }

    /// Sends `http_request` to `server` and reads the response. Gives up at `deadline`.
    ///
    /// # Errors
    /// Fails if no complete response arrives. The error says whether the server may have received
    /// the request.
    pub async fn exchange(
        &self,
        server: &ServerUrl,
        http_request: &HttpRequest,
        deadline: Instant,
    ) -> Result<HttpResponse, ExchangeError> {
        self.exchange_or_stream(server, http_request, deadline, None, Admission::Immediate).await
    }

    /// Like [`Pool::exchange`], but leaves the long body of a success in `unread`, if that is given.
    pub(crate) async fn exchange_or_stream(
        &self,
        server: &ServerUrl,
        http_request: &HttpRequest,
        mut deadline: Instant,
        unread: Option<&mut Option<(ServerUrl, Incoming)>>,
        admission: Admission,
    ) -> Result<HttpResponse, ExchangeError> {
        use ExchangeError::{MaybeSent, NothingSent};

        let timeout_message = || "no answer in time".to_owned();
        let mut request = Some(self.build_request(server, http_request).map_err(NothingSent)?);
        let budget = (admission != Admission::Immediate).then(|| self.budgets.of(server));
        let idle_after = (admission == Admission::Hedged).then(Instant::now);
        let take_idle = || self.take_idle(server, idle_after);
        loop {
            let (idle_sender, permit) = match &budget {
                None => (take_idle(), None),
                Some(budget) => timeout_at(deadline.into(), budget.admit(admission, take_idle))
                    .await
                    .map_err(|_| NothingSent(timeout_message()))?,
            };
            // Behind a load balancer, a new connection may work while all others hang. So the last
            // permit is never held for long.
            if permit.is_some() && budget.as_ref().is_some_and(|it| it.is_used_up()) {
                deadline = deadline.min(Instant::now() + PROBE_TIMEOUT);
            }
            let is_new_connection = idle_sender.is_none();
            let open_result = match idle_sender {
                Some(sender) => Ok(Ok(sender)),
                None => timeout_at(deadline.into(), self.open_sender(server)).await,
            };
            let mut sender = match open_result {
                Ok(Ok(sender)) => sender,
                Ok(Err(why)) => return Err(NothingSent(why)),
                Err(_) => return Err(NothingSent(no_connection_text(server))),
            };
            match timeout_at(deadline.into(), sender.requests.ready()).await {
                Ok(Ok(())) => {}
                Ok(Err(_)) if !is_new_connection => continue,
                Ok(Err(error)) => return Err(sender.task.failure(error, NothingSent).await),
                Err(_) => {
                    return Err(NothingSent("no connection in time".to_owned()));
                }
            }
            let unsent_request =
                request.take().expect("the loop repeats only while the request is unsent");
            let mut reuse = Reuse {
                pool: self,
                server,
                unanswered_since: (!is_new_connection).then(Instant::now),
            };
            let send_result =
                timeout_at(deadline.into(), sender.requests.try_send_request(unsent_request)).await;
            let response = match send_result {
                Ok(Ok(response)) => response,
                Ok(Err(mut error)) => match error.take_message() {
                    // The server closed the connection before the first byte was sent. This is
                    // normal for an idle connection: use the next idle one, or open a new one.
                    Some(unsent) if !is_new_connection => {
                        (request, reuse.unanswered_since) = (Some(unsent), None);
                        continue;
                    }
                    Some(_) => {
                        return Err(sender.task.failure(error.into_error(), NothingSent).await);
                    }
                    None => return Err(sender.task.failure(error.into_error(), MaybeSent).await),
                },
                Err(_) => return Err(MaybeSent(timeout_message())),
            };
            reuse.unanswered_since = None;
            if let Some(unread) = unread
                && response.status().is_success()
                && BUFFERED_BYTES_MAX < response.size_hint().lower()
            {
                let (head, body) = response.into_parts();
                *unread = Some((server.clone(), body));
                return Ok(HttpResponse {
                    status: head.status,
                    headers: head.headers,
                    body: Bytes::new(),
                });
            }
            let response = timeout_at(deadline.into(), read_whole(response)).await;
            let response = response.map_err(|_| MaybeSent(timeout_message()))??;
            self.return_to_pool(server, sender);
            if let Some(budget) = &budget {
                budget.on_idle_connection();
            }
            return Ok(response);
        }
    }

    /// Sends `http_request` to `server` over a dedicated connection, and returns as soon as the
    /// response begins.
    ///
    /// # Errors
    /// The request failed, or no response arrived before `deadline`.
    pub async fn open_response_stream(
        &self,
        server: &ServerUrl,
        http_request: &HttpRequest,
        deadline: Instant,
    ) -> Result<Response<Incoming>, ExchangeError> {
        use ExchangeError::{MaybeSent, NothingSent};

        let request = self.build_request(server, http_request).map_err(NothingSent)?;
        let open_result = timeout_at(deadline.into(), self.open_sender(server)).await;
        let mut sender = match open_result {
            Ok(sender) => sender.map_err(NothingSent)?,
            Err(_) => return Err(NothingSent(no_connection_text(server))),
        };
        match timeout_at(deadline.into(), sender.requests.send_request(request)).await {
            Ok(Ok(response)) => Ok(response),
            Ok(Err(error)) => Err(sender.task.failure(error, MaybeSent).await),
            Err(_) => Err(MaybeSent("no answer in time".to_owned())),
        }
    }

    /// Opens a dedicated connection before `deadline`. The returned future sends `http_request` with
    /// `chunks` as its body, and reads the response, without a timeout.
    ///
    /// The chunks should wait for `may_continue`. A server that refuses a body closes the
    /// connection, and its answer can get lost if the client is still writing.
    pub(crate) async fn begin_upload(
        &self,
        server: &ServerUrl,
        http_request: &HttpRequest,
        mut chunks: mpsc::Receiver<Bytes>,
        may_continue: Arc<Notify>,
        deadline: Instant,
    ) -> Result<impl Future<Output = Result<HttpResponse, ExchangeError>> + use<>, ExchangeError>
    {
        use ExchangeError::{MaybeSent, NothingSent};

        let frames = futures_util::stream::poll_fn(move |context| {
            chunks.poll_recv(context).map(|chunk| chunk.map(Frame::data).map(Ok::<_, Infallible>))
        });
        let request = self.build_request(server, http_request).map_err(NothingSent)?;
        let mut request = request.map(|_| StreamBody::new(frames));
        request.headers_mut().insert(EXPECT, HeaderValue::from_static("100-continue"));
        hyper::ext::on_informational(&mut request, move |_| may_continue.notify_one());
        let sender = timeout_at(deadline.into(), self.open_sender(server)).await;
        let mut sender =
            sender.unwrap_or_else(|_| Err(no_connection_text(server))).map_err(NothingSent)?;
        Ok(async move {
            match sender.requests.send_request(request).await {
                Ok(response) => read_whole(response).await,
                Err(error) => Err(sender.task.failure(error, MaybeSent).await),
            }
        })
    }

    /// Takes the most recently used idle connection to `server`. Discards connections that were
    /// idle for too long, are known to be closed, or lead to a former address of the host.
    fn take_idle(&self, server: &ServerUrl, idle_after: Option<Instant>) -> Option<Sender> {
        let mut idle = self.idle.lock().unwrap_or_else(PoisonError::into_inner);
        let connections = idle.get_mut(server)?;
        let runtime = Handle::current().id();
        let is_suitable = |it: &IdleConnection| it.0.runtime == runtime && idle_after < Some(it.1);
        while let Some(at) = connections.iter().rposition(is_suitable) {
            let connection = connections.remove(at);
            if is_usable(&connection)
                && !raft_kv_names::has_moved(server.authority(), connection.0.address)
            {
                return Some(connection.0);
            }
        }
        None
    }

    fn return_to_pool(&self, server: &ServerUrl, sender: Sender) {
        if sender.requests.is_closed() {
            return;
        }
        let mut idle = self.idle.lock().unwrap_or_else(PoisonError::into_inner);
        let (now, idle_max) = (Instant::now(), self.idle_max.unwrap_or(IDLE_CONNECTIONS_MAX));
        let mut swept_at = self.swept_at.lock().unwrap_or_else(PoisonError::into_inner);
        if swept_at.is_none_or(|it| it + SWEEP_INTERVAL <= now) {
            *swept_at = Some(now);
            idle.values_mut().for_each(|list| list.retain(is_usable));
            idle.retain(|_, list| !list.is_empty());
        }
        if idle_max <= connection_count(&idle) {
            return;
        }
        let connections = match idle.get_mut(server) {
            Some(list) => list,
            None => idle.entry(server.clone()).or_default(),
        };
        connections.push((sender, now));
    }

    fn build_request(
        &self,
        server: &ServerUrl,
        http_request: &HttpRequest,
    ) -> Result<Request<Full<Bytes>>, String> {
        let mut request = Request::builder()
            .method(http_request.method.clone())
            .uri(http_request.path_and_query.as_str())
            .header(HOST, server.authority())
            .body(Full::new(http_request.body.clone()))
            .map_err(|error| format!("the request is invalid: {error}"))?;
        for (name, value) in &http_request.headers {
            request.headers_mut().append(name, value.clone());
        }
        if let Some(authorization) = &self.authorization {
            request.headers_mut().insert(AUTHORIZATION, authorization.clone());
        }
        Ok(request)
    }

    async fn open_sender<B>(&self, server: &ServerUrl) -> Result<Sender<B>, String>
    where
        B: Body<Data = Bytes, Error = Infallible> + Send + 'static,
    {
        let stream = self.connect(server).await?;
        let address = stream.socket().peer_addr().map_err(|error| error.to_string())?;
        let (requests, connection) =
            http1::handshake(TokioIo::new(stream)).await.map_err(|error| error.to_string())?;
        let side = self.tls.as_deref().map_or(Side::CLIENT, ClientTls::side);
        Ok(Sender {
            requests,
            address,
            runtime: Handle::current().id(),
            task: ConnectionTask::spawn(side, connection),
        })
    }

    /// Opens a connection that is not part of the pool.
    ///
    /// # Errors
    /// A human-readable message that says why connecting failed.
    pub async fn connect(&self, server: &ServerUrl) -> Result<Stream, String> {
        static SYSTEM_TLS: OnceLock<Result<ClientTls, String>> = OnceLock::new();
        let server = self.privacy.admit(server)?;
        let tls = match &self.tls {
            Some(tls) if server.uses_tls() || tls.always_encrypt => Some(&**tls),
            None if server.uses_tls() => {
                let read_system_tls = || ClientTls::read(TlsFiles::default(), ALPN_HTTP, false);
                Some(SYSTEM_TLS.get_or_init(read_system_tls).as_ref().map_err(String::clone)?)
            }
            _ => None,
        };
        connect(server.authority(), tls).await.map_err(|error| error.message)
    }
}

/// The output leaves out the token, which is secret.
impl fmt::Debug for Pool {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Pool").field("tls", &self.tls).finish_non_exhaustive()
    }
}

async fn read_whole(response: Response<Incoming>) -> Result<HttpResponse, ExchangeError> {
    let (head, body) = response.into_parts();
    let body = Limited::new(body, BODY_BYTES_MAX).collect().await;
    let body = body.map_err(|error| ExchangeError::MaybeSent(error.to_string()))?.to_bytes();
    let response = HttpResponse { status: head.status, headers: head.headers, body };
    if asks_for_tls(&response) {
        return Err(ExchangeError::NothingSent(failure_message(NEEDS_TLS)));
    }
    Ok(response)
}

/// Why there is no connection to `server` by the deadline.
pub(crate) fn no_connection_text(server: &ServerUrl) -> String {
    match raft_kv_names::known(server.authority()) {
        None => raft_kv_names::timeout_message(server.authority()),
        Some(Err(why)) => why,
        Some(Ok(_)) => "no connection in time".to_owned(),
    }
}

fn connection_count(idle: &HashMap<ServerUrl, Vec<IdleConnection>>) -> usize {
    idle.values().map(Vec::len).sum()
}

fn is_usable((sender, idle_since): &IdleConnection) -> bool {
    idle_since.elapsed() < IDLE_TIME_MAX && !sender.requests.is_closed()
}

/// The message for an error, with hyper's jargon for a closed connection replaced by plain words.
fn error_text(error: &hyper::Error) -> String {
    if error.is_incomplete_message() || error.is_closed() {
        return "the server closed the connection".to_owned();
    }
    error.to_string()
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::TcpListener;

    use super::*;

    /// Answers once `count` connections have a request, and keeps them open.
    async fn serve(listener: TcpListener, count: usize) -> Vec<tokio::net::TcpStream> {
        let mut sockets = Vec::new();
        for _ in 0..count {
            sockets.push(listener.accept().await.unwrap().0);
        }
        for socket in &mut sockets {
            assert_ne!(socket.read(&mut [0; 1024]).await.unwrap(), 0);
            socket.write_all(b"HTTP/1.1 200 OK\r\ncontent-length: 0\r\n\r\n").await.unwrap();
        }
        sockets
    }

    #[tokio::test]
    async fn a_client_keeps_the_connections_that_it_has_used_at_once_and_a_node_keeps_its_budget() {
        for is_client in [false, true] {
            let (mut pool, mut sockets) = (Pool::default(), Vec::new());
            if is_client {
                pool.keep_all_idle();
            }
            for _ in 0..3 {
                let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
                let url: ServerUrl = listener.local_addr().unwrap().to_string().parse().unwrap();
                let (request, deadline) = (HttpRequest::get("/"), Instant::now() + IDLE_TIME_MAX);
                let calls = (0..90).map(|_| pool.exchange(&url, &request, deadline));
                let (open, answers) =
                    tokio::join!(serve(listener, 90), futures_util::future::join_all(calls));
                assert!(answers.iter().all(Result::is_ok));
                sockets.push(open);
            }
            let expected = if is_client { 270 } else { IDLE_CONNECTIONS_MAX };
            assert_eq!(connection_count(&pool.idle.lock().unwrap()), expected);
        }
    }
}
