//! Accepts connections, applies their limits, and closes them. Requests are passed to the web
//! framework warp. Its own server is not used, because it has no timeouts, does not set
//! `TCP_NODELAY`, and panics if the port is in use.

use std::collections::{HashMap, VecDeque};
use std::convert::Infallible;
use std::future::poll_fn;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::pin::Pin;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::Either::{Left, Right};
use futures_util::future::select;
use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt, StreamExt};
use hyper::body::{Body, Frame, Incoming, SizeHint};
use hyper::header::{CONNECTION, HeaderValue};
use hyper::server::conn::http1;
use hyper::service::{Service, service_fn};
use hyper_util::rt::TokioIo;
use hyper_util::service::TowerToHyperService;
use kv_client::internal::connect::enable_keep_alive;
use kv_client::internal::stream::Stream;
use kv_service::rights::Principal;
use tokio::net::{TcpListener, TcpSocket, TcpStream, lookup_host};
use tokio::sync::{Semaphore, watch};
use tokio::task::{AbortHandle, Id, JoinSet};
use tokio::time::MissedTickBehavior;
use warp::http::{Request, StatusCode};

use crate::config::{HttpLimits, memory};
use crate::connection::body::{Cancellation, ReservedMemory, with_reservation};
use crate::connection::browsers::{is_event_source, reconnect_response};
use crate::connection::departure::Departure;
use crate::connection::open_files::connection_limit;
use crate::connection::origin::add_host_header;
use crate::connection::pool::{Pool, Pools};
use crate::connection::routing::{
    ETCD_PATH_PREFIX, Handlers, PEER_PATH_PREFIX, ResponseFilter, TOO_MANY_CONNECTIONS_BODY,
    Thread, is_fast, refusal_of, thread_of,
};
use crate::connection::seat::{Place, Seat};
use crate::connection::timeouts::{PhaseTimer, TimedStream};
use crate::connection::tls::{Caller, ConnectionSecurity};
use crate::connection::workers::Workers;
use crate::connection::{http2, http2_requests};
use crate::lifecycle::{Lifecycle, Stage};
use crate::spawn;

/// The name of the pool that counts connections.
pub const CONNECTIONS: &str = "connections";
/// How many connections beyond the limit may be open to show whose they are; see [`Seat`].
pub const PENDING_CONNECTIONS_MAX: usize = 128;
/// If that many are pending, the server closes one to make room for a new one. The
/// server then waits at most this long for the closed connection to release its semaphore permit.
const MAKE_ROOM_TIMEOUT: Duration = Duration::from_millis(250);
/// While the limit is reached, the connections of deleted users are closed this often.
const SWEEP_INTERVAL: Duration = Duration::from_secs(2);
/// At most this many connections wait in a listener.
const BACKLOG_MAX: usize = 4096;
/// How many unsent bytes the kernel buffers for a client that does not read. The limit keeps such
/// clients from causing an election. The thread that writes to clients also reads the answers of
/// other nodes. With the kernel's default of 4 MiB, that thread could spend more than an election
/// timeout on filling the buffers of many clients.
#[cfg(target_os = "linux")]
const UNSENT_BYTES_MAX: u32 = 64 << 10;
/// Marks a response that streams until the client disconnects. The handler adds this marker to the
/// extensions of the response.
#[derive(Clone, Copy, Debug)]
pub struct EndlessResponse;

tokio::task_local! {
    /// The address of a client of HTTP/1.1, for the requests that get no [`Caller`].
    pub static REMOTE_IP: IpAddr;
}

/// The task that accepts connections. Dropping it closes all connections at once;
/// the last stages of its [`Lifecycle`] shut it down cleanly.
#[derive(Debug)]
pub struct AcceptLoop {
    task: tokio::task::JoinHandle<()>,
}

/// Listens on the first address of `host` that can be used. If all addresses fail, returns the last
/// error.
pub async fn listen(host: &str, port: u16) -> io::Result<TcpListener> {
    let bare_host = host.trim_matches(['[', ']']);
    let mut last_error = io::Error::new(io::ErrorKind::NotFound, "the host name has no address");
    for address in lookup_host((bare_host, port)).await? {
        match bind(address) {
            Ok(listener) => return Ok(listener),
            Err(error) => last_error = error,
        }
    }
    Err(last_error)
}

/// By default only 128 connections can wait, and any further client tries again after a pause.
fn bind(address: SocketAddr) -> io::Result<TcpListener> {
    let socket = if address.is_ipv4() { TcpSocket::new_v4() } else { TcpSocket::new_v6() }?;
    socket.set_reuseaddr(true)?;
    socket.bind(address)?;
    socket.listen(BACKLOG_MAX as u32)
}

impl AcceptLoop {
    /// Accepts connections on all `listeners`, and answers their requests on the threads of
    /// `workers`. The listeners must have been made on the runtime that accepts, or else another
    /// thread would have to notice each connection.
    pub fn start(
        listeners: Vec<TcpListener>,
        limits: HttpLimits,
        workers: Workers,
        security: Arc<ConnectionSecurity>,
        handlers: Handlers<impl ResponseFilter>,
        lifecycle: Lifecycle,
        pools: &Pools,
    ) -> AcceptLoop {
        let pool = pools.add(CONNECTIONS, connection_limit(&limits));
        let runtime = handlers.runtimes.accept.clone();
        let task = spawn::task_on(
            &runtime,
            accept_connections(listeners, limits, workers, security, handlers, lifecycle, pool),
        );
        AcceptLoop { task }
    }

    /// Waits until all connections are closed. After `timeout`, the remaining ones are closed at
    /// once.
    pub async fn finish(mut self, timeout: Duration) {
        if tokio::time::timeout(timeout, &mut self.task).await.is_err() {
            log::info!("closing connections that are still open after {timeout:?}");
        }
    }
}

impl Drop for AcceptLoop {
    fn drop(&mut self) {
        self.task.abort();
    }
}

/// The next connection of any listener.
async fn accept_any(listeners: &[TcpListener]) -> io::Result<(TcpStream, SocketAddr)> {
    poll_fn(|cx| {
        listeners.iter().map(|it| it.poll_accept(cx)).find(Poll::is_ready).unwrap_or(Poll::Pending)
    })
    .await
}

/// Closes a listener, and returns the connections that wait in it, which the kernel would reset.
fn close(listener: TcpListener) -> Vec<(TcpStream, SocketAddr)> {
    let Ok(listener) = listener.into_std() else { return Vec::new() };
    let waiting = Vec::from_iter((0..BACKLOG_MAX).map_while(|_| listener.accept().ok()));
    drop(listener);
    let register = |(stream, address): (std::net::TcpStream, _)| {
        stream.set_nonblocking(true).ok()?;
        Some((TcpStream::from_std(stream).ok()?, address))
    };
    waiting.into_iter().filter_map(register).collect()
}

async fn accept_connections(
    mut listeners: Vec<TcpListener>,
    limits: HttpLimits,
    workers: Workers,
    security: Arc<ConnectionSecurity>,
    handlers: Handlers<impl ResponseFilter>,
    lifecycle: Lifecycle,
    pool: Arc<Pool>,
) {
    let pending_permits = Arc::new(Semaphore::new(PENDING_CONNECTIONS_MAX));
    let mut connections = JoinSet::new();
    let mut seats = HashMap::<Id, (AbortHandle, Weak<Seat>)>::new();
    // The pending connections, oldest first.
    let mut pending = VecDeque::<(AbortHandle, Weak<Seat>)>::new();
    let mut sweeps = tokio::time::interval(SWEEP_INTERVAL);
    sweeps.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut last_connections = Vec::new();
    loop {
        let (stream, remote_address) = tokio::select! {
            () = lifecycle.reached(Stage::Closing) => {
                last_connections.extend(listeners.drain(..).flat_map(close));
                lifecycle.advance(Stage::Draining);
                let Some(accepted) = last_connections.pop() else { break };
                accepted
            }
            Some(ended) = connections.join_next_with_id() => {
                seats.remove(&ended.map_or_else(|error| error.id(), |(id, ())| id));
                continue;
            }
            _ = sweeps.tick(), if pool.is_reached() => {
                for (connection, seat) in seats.values() {
                    if seat.upgrade().is_some_and(|it| it.is_of_deleted_user()) {
                        connection.abort();
                    }
                }
                continue;
            }
            accepted = accept_any(&listeners) => match accepted {
                Ok(accepted) => accepted,
                Err(error) => {
                    // There are no free file descriptors, or the client has already disconnected.
                    // The pause avoids a busy loop.
                    log::warn!("cannot accept a connection: {error}");
                    tokio::time::sleep(Duration::from_millis(50)).await;
                    continue;
                }
            },
        };
        let place = match pool.take(&Principal::Anonymous, 1) {
            Some(share) => Place::Counted(share),
            None => {
                let may_close =
                    |it: Arc<Seat>| it.is_pending() && !it.is_of_peer.load(Ordering::Relaxed);
                pending.retain(|(_, seat)| seat.upgrade().is_some_and(may_close));
                let mut permit_timeout = Duration::ZERO;
                if pending_permits.available_permits() == 0
                    && let Some((oldest, _)) = pending.pop_front()
                {
                    oldest.abort();
                    permit_timeout = MAKE_ROOM_TIMEOUT;
                }
                let permit = Arc::clone(&pending_permits).acquire_owned();
                let Ok(Ok(permit)) = tokio::time::timeout(permit_timeout, permit).await else {
                    refuse_connection(stream);
                    continue;
                };
                Place::Pending { _permit: permit }
            }
        };
        let (limits, seat) = (limits.clone(), Seat::new(&pool, place));
        let (is_pending, weak_seat) = (seat.is_pending(), Arc::downgrade(&seat));
        // The socket must be registered with the runtime of the worker thread, not with this one.
        let Ok(stream) = stream.into_std() else { continue };
        let (handlers, departure) = (handlers.clone(), Departure::new(&lifecycle));
        let security = Arc::clone(&security);
        let connection = workers.spawn(&mut connections, async move {
            if let Ok(stream) = TcpStream::from_std(stream) {
                let _ = configure_socket(&stream, &limits);
                let prefers_http2 = seat.may_serve_clients();
                let handshake =
                    security.accept(stream, remote_address, prefers_http2, departure.started());
                // Boxed, so that the connection does not keep room for the state of a TLS handshake.
                let result = Box::pin(tokio::time::timeout(limits.header_timeout, handshake)).await;
                match result {
                    Ok(Ok((stream, caller))) => {
                        serve(stream, caller, &limits, &seat, handlers, &departure).await;
                    }
                    Ok(Err(error)) => log::debug!("connection from {remote_address}: {error}"),
                    Err(_) => {
                        log::debug!("connection from {remote_address}: no TLS handshake in time")
                    }
                }
            }
        });
        pending.extend(is_pending.then(|| (connection.clone(), weak_seat.clone())));
        seats.insert(connection.id(), (connection, weak_seat));
    }
    while connections.join_next().await.is_some() {}
}

/// Makes the kernel end the connection if the machine at its other end vanishes.
#[cfg_attr(not(target_os = "linux"), expect(unused_variables, reason = "only Linux needs limits"))]
fn configure_socket(stream: &TcpStream, limits: &HttpLimits) -> io::Result<()> {
    stream.set_nodelay(true)?;
    enable_keep_alive(stream)?;
    #[cfg(target_os = "linux")]
    {
        let socket = socket2::SockRef::from(stream);
        // Keep-alive rests while sent bytes are unacknowledged, as the events of a watch would be,
        // and the kernel repeats those for a quarter of an hour. This limit also ends a connection
        // whose receive window stays full, so it must not be shorter than a slow reader's time.
        socket.set_tcp_user_timeout(Some(limits.write_timeout))?;
        socket.set_tcp_notsent_lowat(UNSENT_BYTES_MAX)?;
    }
    Ok(())
}

/// Refuses a client that exceeds the connection limit. The server must not wait for this client,
/// so it drops the response if the socket cannot take the bytes at once.
fn refuse_connection(stream: TcpStream) {
    let _ = stream.try_write(
        format!(
            "HTTP/1.1 503 Service Unavailable\r\ncontent-type: application/problem+json\r\n\
             retry-after: 1\r\nconnection: close\r\ncontent-length: {}\r\n\r\n\
             {TOO_MANY_CONNECTIONS_BODY}",
            TOO_MANY_CONNECTIONS_BODY.len()
        )
        .as_bytes(),
    );
}

/// Waits for the first bytes of a connection, and serves it as HTTP/1.1 or HTTP/2 accordingly.
async fn serve(
    stream: Stream,
    caller: Caller,
    limits: &HttpLimits,
    seat: &Arc<Seat>,
    handlers: Handlers<impl ResponseFilter>,
    departure: &Departure,
) {
    let timer = PhaseTimer::new();
    let mut stream = TimedStream::new(stream, Arc::clone(&timer));
    let is_http2 = tokio::select! {
        biased;
        is_http2 = stream.is_http2() => is_http2,
        () = departure.overdue() => return,
        _ = timer.wait_for_timeout(limits) => return,
    };
    // The futures are boxed, so that a connection takes only the memory for its own protocol.
    match is_http2 {
        Ok(false) => {
            let stream_and_timer = (stream, timer);
            Box::pin(REMOTE_IP.scope(
                caller.address.ip(),
                serve_http1(stream_and_timer, caller, limits, seat, handlers, departure),
            ))
            .await;
        }
        Ok(true) if seat.may_serve_clients() => {
            // Such a client sends a valid one, which tells its own pages from those of other sites.
            if caller.offers_http1 {
                stream.keep_authority();
            } else if tokio::time::timeout(limits.idle_timeout, departure.started()).await.is_err()
            {
                return;
            }
            let handler =
                http2_requests::handler(handlers, caller.clone(), Arc::clone(seat), limits);
            let serve_future = http2::serve(stream, &timer, limits, handler, departure);
            if let Err(error) = Box::pin(serve_future).await {
                log::debug!("connection from {}: {error}", caller.address);
            }
        }
        Ok(true) | Err(_) => {}
    }
}

async fn serve_http1(
    (stream, timer): (TimedStream, Arc<PhaseTimer>),
    caller: Caller,
    limits: &HttpLimits,
    seat: &Arc<Seat>,
    handlers: Handlers<impl ResponseFilter>,
    departure: &Departure,
) {
    let remote_address = caller.address;
    let client_service = TowerToHyperService::new(warp::service(handlers.clients));
    let [peer_service, etcd_json_service] =
        [handlers.peers, handlers.etcd_json].map(|it| TowerToHyperService::new(warp::service(it)));
    let cancellation = &watch::Sender::new(Cancellation::default());
    let service = service_fn(|mut request: Request<Incoming>| {
        timer.begin_request();
        add_host_header(&mut request, None);
        let guard = ResponseGuard(Arc::clone(&timer));
        let has_body = !request.body().is_end_stream();
        let path = request.uri().path();
        let refusal = refusal_of(&request, &caller, seat.admit(&caller, &request))
            .inspect(|_| seat.count_refusal(&caller, &request));
        let is_fast = is_fast(path, request.headers());
        let is_event_source = is_event_source(&request);
        let peer_or_etcd_service = if path.starts_with(PEER_PATH_PREFIX) {
            departure.stay_as_peer();
            seat.is_of_peer.store(refusal.is_none(), Ordering::Relaxed);
            Some(&peer_service)
        } else {
            path.starts_with(ETCD_PATH_PREFIX).then_some(&etcd_json_service)
        };
        let thread =
            if is_fast { Thread::Connection } else { thread_of(request.method(), path, has_body) };
        // Handlers find the `Caller` in the request's extensions. To save time, the `Caller` is not
        // added to the fast requests of a caller that the flags trust, and of which nothing else is known.
        if caller.is_audited
            || caller.common_name.is_some()
            || caller.has_node_certificate
            || !caller.may_use_node_routes
            || !is_fast
        {
            request.extensions_mut().insert(caller.clone());
        }
        let response_future_or_refusal = match (refusal, peer_or_etcd_service) {
            (None, None) => Ok(client_service.call(request).left_future()),
            (None, Some(other_service)) => {
                request.extensions_mut().insert(Arc::clone(&timer));
                Ok(other_service.call(request).right_future())
            }
            (Some(refusal), _) => Err(refusal),
        };
        let (timer, runtimes) = (&timer, &handlers.runtimes);
        async move {
            let response_future = match response_future_or_refusal {
                Ok(future) => future,
                Err(refusal) => {
                    if has_body {
                        timer.mark_body_possibly_unread();
                    }
                    return Ok(refusal.map(|body| ResponseBody::new(body, None, guard)));
                }
            };
            let mut response = match thread {
                Thread::Connection => response_future.await,
                other => runtimes.run_on(other, response_future).await,
            }?;
            if is_event_source && let Some(reconnect) = reconnect_response(response.status()) {
                response = reconnect;
            }
            if (seat.is_pending() || departure.is_due())
                && response.status() != StatusCode::SWITCHING_PROTOCOLS
            {
                // A pending connection serves one request, to make room for another connection.
                response.headers_mut().insert(CONNECTION, HeaderValue::from_static("close"));
            }
            // An error response may be sent before the whole request body has been read.
            if has_body && response.status().as_u16() >= 400 {
                timer.mark_body_possibly_unread();
            }
            if let Some(signal) = response.extensions_mut().remove() {
                cancellation.send_replace(signal);
            }
            let reserved_memory = response.extensions_mut().remove::<ReservedMemory>();
            let response = response.map(|body| ResponseBody::new(body, reserved_memory, guard));
            if response.extensions().get::<EndlessResponse>().is_some() {
                timer.begin_endless_response();
            }
            Ok::<_, Infallible>(response)
        }
    });
    let io = TokioIo::new(stream);
    let connection = http1::Builder::new()
        // Use `PhaseTimer` instead of hyper's timeout, which cannot tell an idle connection from
        // slow headers.
        .header_read_timeout(None)
        .max_header_size(limits.header_bytes_max)
        .max_buf_size(limits.header_bytes_max.max(if memory::is_tight() {
            32 << 10
        } else {
            128 << 10
        }))
        // Otherwise hyper copies each chunk of a body into a buffer that never shrinks.
        .writev(true)
        // A client may close its sending side and still get its response. The option also saves one
        // read per request, because hyper no longer checks whether the client has disconnected.
        .half_close(true)
        .serve_connection(io, service)
        .with_upgrades();

    let mut connection = std::pin::pin!(connection);

    // Three futures can end the connection: the shutdown signal (which yields `None`), the timeout
    // and a cancelled response (which yield the reason). A `FuturesUnordered` polls them only when
    // they are woken, instead of once for each request.
    let cancelled = async {
        let mut signals = cancellation.subscribe();
        loop {
            let Cancellation(signal) = signals.borrow_and_update().clone();
            tokio::select! {
                () = signal.notified() => return Some("its response was cancelled".to_owned()),
                _ = signals.changed() => {}
            }
        }
    };
    let shutdown_signal = async {
        departure.overdue().await;
        None
    };
    let mut end_signals = FuturesUnordered::from_iter([
        shutdown_signal.boxed(),
        timer.wait_for_timeout(limits).map(|kind| Some(format!("a timeout ({kind:?})"))).boxed(),
        cancelled.boxed(),
    ]);
    loop {
        match select(connection.as_mut(), end_signals.next()).await {
            Left((Ok(()), _)) => return,
            Left((Err(error), _)) => {
                return log::debug!("connection from {remote_address}: {error}");
            }
            Right((Some(Some(reason)), _)) => {
                return log::debug!("connection from {remote_address}: closed after {reason}");
            }
            Right(_) => connection.as_mut().graceful_shutdown(),
        }
    }
}

/// Tells the timer when hyper has taken the whole response, or has dropped it.
struct ResponseGuard(Arc<PhaseTimer>);

impl Drop for ResponseGuard {
    fn drop(&mut self) {
        self.0.end_response();
    }
}

/// A response body. It keeps its memory reservation and its guard alive until the body is sent.
struct ResponseBody<B> {
    body: B,
    reserved_memory: Option<ReservedMemory>,
    _guard: ResponseGuard,
}

impl<B> ResponseBody<B> {
    fn new(
        body: B,
        reserved_memory: Option<ReservedMemory>,
        guard: ResponseGuard,
    ) -> ResponseBody<B> {
        ResponseBody { body, reserved_memory, _guard: guard }
    }
}

impl<B> Body for ResponseBody<B>
where
    B: Body<Data = Bytes, Error: std::error::Error + Send + Sync + 'static> + Unpin,
{
    type Data = Bytes;
    type Error = B::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Self::Error>>> {
        let frame = Pin::new(&mut self.body).poll_frame(cx);
        let Some(memory) = &self.reserved_memory else { return frame };
        frame.map_ok(|frame| frame.map_data(|data| with_reservation(data, memory.clone())))
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    /// hyper calls this before it sends the first chunk, to set the `content-length` header.
    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

#[cfg(all(test, target_os = "linux"))]
mod tests {
    use super::*;

    #[tokio::test]
    async fn the_kernel_waits_for_a_full_window_as_long_as_the_server_waits_for_a_slow_reader() {
        let listener = listen("127.0.0.1", 0).await.unwrap();
        let stream = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
        let limits = HttpLimits::default();
        configure_socket(&stream, &limits).unwrap();
        let timeout = socket2::SockRef::from(&stream).tcp_user_timeout().unwrap();
        assert_eq!(timeout, Some(limits.write_timeout));
    }

    #[tokio::test]
    async fn hundreds_of_connections_can_wait_to_be_accepted() {
        let kernel_max = std::fs::read_to_string("/proc/sys/net/core/somaxconn");
        let count = kernel_max.map_or(128, |it| it.trim().parse().unwrap()).min(300);
        let listener = listen("127.0.0.1", 0).await.unwrap();
        let address = listener.local_addr().unwrap();
        for number in 0..count {
            let result = std::net::TcpStream::connect_timeout(&address, Duration::from_secs(10));
            assert!(result.is_ok(), "connection {number}: {result:?}");
        }
    }
}
