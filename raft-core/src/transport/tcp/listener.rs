//! Accepts connections and reads the messages on them. When a peer's control connection (the one
//! for heartbeats and votes) breaks, this module checks whether the peer's process has ended.

use std::collections::BTreeMap;
use std::io::{self, Read, Write};
use std::net::{Ipv4Addr, Ipv6Addr, Shutdown, SocketAddr, TcpListener, TcpStream};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::{Arc, Mutex};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use bytes::{Buf, BytesMut};

use super::handshake::{self, Purpose};
use super::stream::Stream;
use super::{PING, PING_INTERVAL, Shared, connect, requests};
use crate::codec::{FRAME_BYTES_MAX, FrameDecoder};
use crate::membership::MEMBERS_MAX;
use crate::node::lock;
use crate::transport::Endpoint;
use crate::types::NodeId;

/// Each member needs three connections for messages and a few for requests. Connections beyond this
/// limit are closed at once.
const CONNECTIONS_MAX: usize = 8 * MEMBERS_MAX;
const READ_CHUNK_BYTES: usize = 64 << 10;
/// A read buffer that has grown beyond this size is freed once it is empty.
const KEPT_BUFFER_BYTES_MAX: usize = 4 << 20;
/// After a peer's connection broke, this node connects to the peer to see whether it is down. These
/// are the pauses before each attempt. One attempt is not enough, because a dying process might
/// still accept connections for a moment.
const PROBE_PAUSES_MILLIS: [u64; 4] = [0, 5, 20, 60];

/// The listening socket, and the connections that it has accepted.
pub(super) struct Listener {
    local_address: SocketAddr,
    /// `None` once the accept thread has taken the socket, or after `close`.
    socket: Mutex<Option<TcpListener>>,
    accept_thread: Mutex<Option<JoinHandle<()>>>,
    connections: Mutex<BTreeMap<u64, Arc<TcpStream>>>,
}

/// Starts the thread that accepts connections for this node.
pub(super) fn start(shared: &Arc<Shared>, node: Arc<dyn Endpoint>) -> io::Result<()> {
    let socket = lock(&shared.listener.socket).take();
    let socket = socket
        .ok_or_else(|| io::Error::other("this transport was already used: bind a new one"))?;
    *lock(&shared.node) = Some(node);
    let thread_shared = Arc::clone(shared);
    let thread = thread::Builder::new().name("tcp-accept".to_owned());
    let thread = thread.spawn(move || accept_loop(&thread_shared, &socket));
    *lock(&shared.listener.accept_thread) =
        Some(thread.inspect_err(|_| drop(lock(&shared.node).take()))?);
    Ok(())
}

impl Listener {
    pub(super) fn new(socket: TcpListener, local_address: SocketAddr) -> Listener {
        let socket = Mutex::new(Some(socket));
        Listener {
            local_address,
            socket,
            accept_thread: Mutex::default(),
            connections: Mutex::default(),
        }
    }

    /// Frees the port, and closes the accepted connections. The caller must first set
    /// `Shared::node` to `None`, which tells the accept thread to exit.
    pub(super) fn close(&self) {
        drop(lock(&self.socket).take());
        let mut own_address = self.local_address;
        match own_address {
            _ if !own_address.ip().is_unspecified() => {}
            SocketAddr::V4(_) => own_address.set_ip(Ipv4Addr::LOCALHOST.into()),
            SocketAddr::V6(_) => own_address.set_ip(Ipv6Addr::LOCALHOST.into()),
        }
        // Connect to our own port to wake the thread that is blocked in `accept`. If the connection
        // is refused, another connection has already woken the thread, and the thread has exited.
        let wake_accept_thread =
            || match TcpStream::connect_timeout(&own_address, Duration::from_secs(1)) {
                Ok(_) => true,
                Err(error) => error.kind() == io::ErrorKind::ConnectionRefused,
            };
        let thread = lock(&self.accept_thread).take();
        if let Some(thread) = thread.filter(|_| wake_accept_thread()) {
            let _ = thread.join();
        }
        for stream in lock(&self.connections).values() {
            // Ignore errors: the connection might be closed already.
            let _ = stream.shutdown(Shutdown::Both);
        }
    }
}

fn accept_loop(shared: &Arc<Shared>, socket: &TcpListener) {
    for (connection_id, accept_result) in (0..).zip(socket.incoming()) {
        if shared.node().is_none() {
            return;
        }
        if let Err(error) =
            accept_result.and_then(|stream| start_reader(shared, connection_id, stream))
        {
            log::warn!("cannot accept a connection at {}: {error}", shared.advertised_address);
            thread::sleep(PING_INTERVAL);
        }
    }
}

fn start_reader(shared: &Arc<Shared>, connection_id: u64, stream: TcpStream) -> io::Result<()> {
    let mut connections = lock(&shared.listener.connections);
    if CONNECTIONS_MAX <= connections.len() {
        return Err(io::Error::other(format!("{CONNECTIONS_MAX} connections are already open")));
    }
    let stream = Arc::new(stream);
    let (shared, thread_stream) = (Arc::clone(shared), Arc::clone(&stream));
    thread::Builder::new().name("tcp-read".to_owned()).spawn(move || {
        // `serve_connection` also calls into the node's code. If that code panics, the connection
        // must still be released.
        let _ = catch_unwind(AssertUnwindSafe(|| serve_connection(&shared, &thread_stream)));
        lock(&shared.listener.connections).remove(&connection_id);
    })?;
    connections.insert(connection_id, stream);
    Ok(())
}

fn serve_connection(shared: &Shared, socket: &Arc<TcpStream>) {
    let (options, mut peer, mut is_control_connection) = (&shared.options, None, false);
    let result = Stream::new(Arc::clone(socket), None, &options.access).and_then(|mut stream| {
        let purpose = handshake::accept(&mut stream, &options.access, options.timeout)?;
        is_control_connection = purpose == Purpose::Control;
        match purpose {
            Purpose::Requests => requests::serve_requests(shared, &mut stream),
            _ => read_messages(shared, &mut stream, &mut peer),
        }
    });
    if let (Err(error), Ok(from)) = (result, socket.peer_addr()) {
        // Connections break whenever a peer stops, and unknown clients must not flood the log. So
        // warn only about invalid data.
        let is_invalid_data = error.kind() == io::ErrorKind::InvalidData;
        let level = if is_invalid_data { log::Level::Warn } else { log::Level::Debug };
        log::log!(level, "closing the connection from {from}: {error}");
    }
    let _ = socket.shutdown(Shutdown::Both);
    if let Some(peer) = peer.filter(|_| is_control_connection) {
        report_if_peer_is_down(shared, peer);
    }
}

/// Passes messages to the node until the connection ends. `peer` is set to their sender.
fn read_messages(
    shared: &Shared,
    stream: &mut Stream,
    peer: &mut Option<NodeId>,
) -> io::Result<()> {
    // This timeout is long because it is only a fallback. The sender pings regularly and has a
    // shorter timeout, so the sender notices a failure first.
    stream.socket.set_read_timeout(Some(shared.options.timeout * 5))?;
    stream.socket.set_write_timeout(Some(shared.options.timeout))?;
    let decoder = FrameDecoder::new(FRAME_BYTES_MAX);
    let (mut buffer, mut chunk) = (BytesMut::new(), vec![0; READ_CHUNK_BYTES]);
    let (mut last_pong_at, mut is_buffer_large) = (Instant::now(), false);
    let mut is_length_checked = false;
    let invalid_data = |why| io::Error::new(io::ErrorKind::InvalidData, why);
    loop {
        let bytes_read = match stream.read(&mut chunk) {
            Err(error) if error.kind() == io::ErrorKind::Interrupted => continue,
            read => read?,
        };
        let Some(node) = shared.node().filter(|_| 0 < bytes_read) else { return Ok(()) };
        if PING_INTERVAL / 2 <= last_pong_at.elapsed() {
            // Send a pong: one byte that tells the sender that the connection still works.
            stream.write_all(&[0])?;
            stream.flush()?;
            last_pong_at = Instant::now();
        }
        buffer.extend_from_slice(&chunk[..bytes_read]);
        is_buffer_large |= KEPT_BUFFER_BYTES_MAX < buffer.len();
        let mut messages = Vec::new();
        loop {
            while buffer.starts_with(&PING) {
                buffer.advance(PING.len());
            }
            let Some((cluster, message)) = decoder.decode(&mut buffer).map_err(invalid_data)?
            else {
                // The pongs would keep a connection alive on which no frame ever ends.
                is_length_checked = is_length_checked
                    || FrameDecoder::check_length(&buffer).map_err(invalid_data)?;
                break;
            };
            is_length_checked = false;
            // The message is for a node that had this address before. Closing the connection makes
            // the sender look up the name again.
            if node.id() != message.to {
                return Err(io::Error::other(format!("its messages are for {}", message.to)));
            }
            if node.cluster() == Some(cluster) {
                *peer = Some(message.from);
                messages.push(message);
            }
        }
        if buffer.is_empty() && std::mem::take(&mut is_buffer_large) {
            buffer = BytesMut::new();
        }
        if !messages.is_empty() {
            node.receive(messages);
        }
    }
}

/// Tries to connect to the peer. If the connection is refused, tells the local node that the peer
/// is down.
fn report_if_peer_is_down(shared: &Shared, peer: NodeId) {
    for pause_millis in PROBE_PAUSES_MILLIS {
        thread::sleep(Duration::from_millis(pause_millis));
        let Some(node) = shared.node() else { return };
        let Some(address) = node.address_of(peer) else { return };
        match connect(&address, shared.options.timeout).map_err(|error| error.kind()) {
            Err(io::ErrorKind::ConnectionRefused) => return node.peer_down(peer),
            Ok(_) | Err(io::ErrorKind::ConnectionReset) => {}
            Err(_) => return,
        }
    }
}
