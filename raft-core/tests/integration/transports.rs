//! Runs the conformance test (a check of the rules that every transport must follow) on this
//! crate's transports, and on deliberately faulty transports. Also tests how `TcpTransport` handles
//! access control, corrupt bytes and silent peers.

use std::io::{self, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::sync::Arc;
use std::sync::mpsc::{Receiver, Sender, channel};
use std::time::{Duration, Instant};

use bytes::BytesMut;
use raft_core::codec::encode_frame;
use raft_core::message::{Body, Message};
use raft_core::prelude::*;
use raft_core::transport::{
    Endpoint, InMemoryTransport, MemberTransport, RequestError, Transport, conformance,
};
use raft_core::types::{ClusterId, Term};

use crate::node_support::TIMEOUT;

fn bind_tcp(access: AllowedPeers) -> TcpTransport {
    TcpTransport::bind_with("127.0.0.1:0", TcpOptions { access, ..TcpOptions::default() }).unwrap()
}

/// Returns a function that creates a transport at a new address on each call, all in the same
/// network.
fn in_memory_binder() -> impl FnMut() -> InMemoryTransport {
    let (network, mut ports) = (InMemoryNetwork::new(), 1..);
    move || network.bind(&format!("host:{}", ports.next().unwrap()))
}

#[test]
fn the_in_memory_network_passes_the_conformance_test() {
    let mut bind = in_memory_binder();
    conformance::check_member_transport(&mut bind).unwrap();
    conformance::check_peer_down(|node| conformance::listen(bind(), node)).unwrap();
}

#[test]
fn tcp_passes_the_conformance_test() {
    conformance::check_member_transport(|| bind_tcp(AllowedPeers::Loopback)).unwrap();
    conformance::check_peer_down(|node| {
        conformance::listen(bind_tcp(AllowedPeers::Loopback), node)
    })
    .unwrap();
}

/// An in-memory transport with a bug. The second field is a function that plants the bug. That
/// function gets a closure that sends the request, so it can send twice or change the result.
#[derive(Clone)]
struct FaultyTransport(InMemoryTransport, fn(&dyn Fn() -> Answer) -> Answer);
type Answer = Result<Bytes, RequestError>;

impl Transport for FaultyTransport {
    fn send(&mut self, messages: Vec<Message>) {
        self.0.send(messages);
    }
}

impl MemberTransport for FaultyTransport {
    fn address(&self) -> String {
        self.0.address()
    }

    fn listen(&self, node: Arc<dyn Endpoint>) -> io::Result<()> {
        self.0.listen(node)
    }

    fn request(&self, address: &str, request: Bytes, timeout: Duration) -> Answer {
        self.1(&|| self.0.request(address, request.clone(), timeout))
    }

    fn close(&self) {
        self.0.close();
    }
}

#[test]
fn the_conformance_test_finds_transports_that_would_apply_a_command_twice() {
    let broken_rule = |bug| {
        let mut bind = in_memory_binder();
        conformance::check_member_transport(|| FaultyTransport(bind(), bug)).unwrap_err().0
    };
    assert!(broken_rule(|send| send().or_else(|_| send())).contains("at most once"));
    assert!(
        broken_rule(|send| send().map_err(|it| RequestError::NotSent(it.to_string())))
            .contains("`NotSent`")
    );
}

/// A stub that acts as node 2 of cluster 7. It sends the id of each received message to
/// `id_sender`, and echoes requests.
struct Echo {
    peer_address: String,
    id_sender: Sender<u64>,
}

impl Endpoint for Echo {
    fn id(&self) -> NodeId {
        NodeId(2)
    }

    fn cluster(&self) -> Option<ClusterId> {
        Some(ClusterId(7))
    }

    fn address_of(&self, _: NodeId) -> Option<String> {
        Some(self.peer_address.clone())
    }

    fn receive(&self, messages: Vec<Message>) {
        messages.iter().for_each(|message| self.id_sender.send(message.id).unwrap());
    }

    fn answer(&self, request: Bytes) -> Bytes {
        request
    }

    fn peer_down(&self, _: NodeId) {}
}

/// Serves an `Echo` node until the returned transport is dropped. The returned channel yields the
/// ids of received messages. The node uses `peer_address` as the address of every other node.
fn serve_echo(
    transport: &TcpTransport,
    peer_address: &str,
) -> (impl Transport + use<>, Receiver<u64>) {
    let (id_sender, received_ids) = channel();
    (
        conformance::listen(
            transport.clone(),
            Arc::new(Echo { peer_address: peer_address.to_owned(), id_sender }),
        )
        .1,
        received_ids,
    )
}

fn message(id: u64) -> Message {
    Message { from: NodeId(1), to: NodeId(2), term: Term(1), id, body: Body::ReadIndex }
}

/// The handshake bytes that open a connection for votes and heartbeats, when no secret is used.
fn handshake_bytes() -> Vec<u8> {
    [&b"RAFTTCP1"[..], &[0; 34]].concat()
}

/// Whether the peer closes the connection within `TIMEOUT`.
fn is_closed_by_peer(mut stream: TcpStream) -> bool {
    stream.set_read_timeout(Some(TIMEOUT)).unwrap();
    let read_result = stream.read_to_end(&mut Vec::new());
    !read_result.is_err_and(|error| error.kind() == io::ErrorKind::WouldBlock)
}

#[test]
fn tcp_drops_damaged_frames_and_frames_of_other_clusters() {
    let transport = bind_tcp(AllowedPeers::Loopback);
    let (_echo_node, received_ids) = serve_echo(&transport, "");
    let frame = |cluster, id| {
        let mut frame = BytesMut::new();
        encode_frame(ClusterId(cluster), &message(id), &mut frame);
        frame.to_vec()
    };
    let send = |parts: &[Vec<u8>]| {
        let mut stream = TcpStream::connect(transport.address()).unwrap();
        stream.write_all(&parts.concat()).unwrap();
        stream
    };
    let mut damaged = frame(7, 1);
    *damaged.last_mut().unwrap() ^= 1;
    assert!(is_closed_by_peer(send(&[handshake_bytes(), damaged, frame(7, 2)])));
    assert!(is_closed_by_peer(send(&[b"GET / HTTP/1.1\r\n".repeat(3), frame(7, 3)])));
    let _stream = send(&[handshake_bytes(), frame(8, 4), frame(7, 5)]);
    assert_eq!(received_ids.recv_timeout(TIMEOUT), Ok(5));
}

/// Regression: the frame never ended, and the receiver kept confirming that bytes arrive.
#[test]
fn tcp_closes_a_connection_on_which_the_length_of_a_frame_is_damaged() {
    let transport = bind_tcp(AllowedPeers::Loopback);
    let (_echo_node, _received_ids) = serve_echo(&transport, "");
    let mut frame = BytesMut::new();
    encode_frame(ClusterId(7), &message(1), &mut frame);
    frame[3] |= 0x10;
    let mut stream = TcpStream::connect(transport.address()).unwrap();
    stream.write_all(&[&handshake_bytes(), &frame[..]].concat()).unwrap();
    let (ping, deadline) = ([0; 4], Instant::now() + TIMEOUT);
    while stream.write_all(&ping).is_ok() {
        assert!(Instant::now() < deadline, "the connection stays open");
        std::thread::sleep(Duration::from_millis(50));
    }
}

/// The sender reconnects if its connection stays open but silent, as after a network failure.
#[test]
fn tcp_replaces_a_silent_connection() {
    let peer = TcpListener::bind("127.0.0.1:0").unwrap();
    let options = TcpOptions { timeout: Duration::from_millis(500), ..TcpOptions::default() };
    let transport = TcpTransport::bind_with("127.0.0.1:0", options).unwrap();
    let (mut sender, _) = serve_echo(&transport, &peer.local_addr().unwrap().to_string());
    sender.send(vec![message(1)]);
    let (mut silent_stream, _) = peer.accept().unwrap();
    silent_stream.write_all(&handshake_bytes()).unwrap();
    silent_stream.set_read_timeout(Some(TIMEOUT)).unwrap();
    // Pings arrive until the sender closes the connection. If the sender never closed it, this read
    // would end only after 4 KiB of pings, which take well over a minute.
    assert!(silent_stream.take(4096).read_to_end(&mut Vec::new()).unwrap() < 4096);
    sender.send(vec![message(2)]);
    peer.accept().unwrap();
}

#[test]
fn tcp_refuses_settings_that_are_unsafe_or_cannot_work() {
    let trusted_options =
        TcpOptions { access: AllowedPeers::TrustedNetwork, ..TcpOptions::default() };
    for (address, options, expected) in [
        ("0.0.0.0:0", TcpOptions::default(), "would control the cluster"),
        ("0.0.0.0:0", trusted_options.clone(), "set `advertise`"),
        ("localhost", trusted_options.clone(), "is not host:port"),
        ("127.0.0.1:0", TcpOptions { timeout: Duration::ZERO, ..trusted_options }, "`timeout`"),
    ] {
        let error = TcpTransport::bind_with(address, options).unwrap_err().to_string();
        assert!(error.contains(expected), "{error}");
    }
}

#[cfg(feature = "secret")]
#[test]
fn tcp_connects_only_nodes_with_the_same_secret() {
    let secret = |byte| AllowedPeers::Secret(vec![byte; 16]);
    let server = bind_tcp(secret(1));
    let _echo_node = serve_echo(&server, "");
    let send_hello =
        |access, address: &str| bind_tcp(access).request(address, "hello".into(), TIMEOUT);
    let is_refused =
        |answer: Answer, why| matches!(answer, Err(RequestError::NotSent(it)) if it.contains(why));
    assert_eq!(send_hello(secret(1), &server.address()), Ok("hello".into()));
    assert!(is_refused(send_hello(secret(2), &server.address()), "another secret"));
    assert!(is_refused(
        send_hello(AllowedPeers::Loopback, &server.address()),
        "only one end has a secret"
    ));

    // A listener that merely echoes the handshake must not be accepted as a node that knows the
    // secret.
    let mirror = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = mirror.local_addr().unwrap().to_string();
    std::thread::spawn(move || mirror.accept().and_then(|(it, _)| io::copy(&mut &it, &mut &it)));
    assert!(is_refused(send_hello(secret(1), &address), "another secret"));
    // The debug output must not reveal the secret.
    assert!(!format!("{:?}", secret(1)).contains('1'));
}
