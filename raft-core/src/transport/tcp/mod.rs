//! A transport over TCP, with the threads and sockets of the standard library.
//!
//! A node listens on one port. Each connection begins with a handshake (`handshake.rs`), and then
//! has one purpose:
//!
//! | connections | what they carry | file |
//! |---|---|---|
//! | three to each peer | messages in one direction: one connection for votes and heartbeats, one for appends, one for snapshots | `sender.rs`, `listener.rs` |
//! | one for each concurrent request | a request, then its answer; reused for later requests | `requests.rs` |
//!
//! Each connection has its own thread at the receiver. Message connections also have a thread at
//! the sender. This module contains no Raft logic.

mod handshake;
mod listener;
mod requests;
mod sender;
mod stream;
#[cfg(feature = "tls")]
mod tls;

use std::net::{SocketAddr, TcpListener, TcpStream};
use std::sync::{Arc, Mutex};
use std::time::Duration;
use std::{fmt, io};

use bytes::Bytes;
use raft_kv_names::Lookup;

use super::{Endpoint, MemberTransport, RequestError, Transport};
use crate::bootstrap::PeerSpec;
use crate::bootstrap::address::split_address;
use crate::message::Message;
use crate::node::lock;

#[cfg(feature = "tls")]
pub use self::tls::Tls;

/// Connects the members of a cluster over TCP.
///
/// ```
/// use raft_core::prelude::*;
///
/// // On one machine. Port 0 is any free port.
/// let local = TcpTransport::bind("127.0.0.1:0")?;
///
/// // Between machines: listen on all interfaces, and say how other nodes reach this node.
/// let options = TcpOptions {
///     advertise: Some("node1.example.com:7000".into()),
///     access: AllowedPeers::TrustedNetwork, // or `AllowedPeers::Secret`
///     ..TcpOptions::default()
/// };
/// let public = TcpTransport::bind_with("0.0.0.0:0", options)?;
/// # Ok::<(), std::io::Error>(())
/// ```
///
/// Heartbeats and votes have a connection of their own, so they never wait behind entries or
/// snapshots. Queues are bounded, and every frame (encoded message) has a checksum. The transport
/// notices at once when a peer's process ends. It notices a failure of the peer's machine or of the
/// network after [`TcpOptions::timeout`]. [`AllowedPeers`] says whether traffic is encrypted.
#[derive(Clone)]
pub struct TcpTransport {
    shared: Arc<Shared>,
}

/// The settings of a [`TcpTransport`].
#[derive(Clone, Debug)]
pub struct TcpOptions {
    /// `host:port` at which the other nodes reach this one. Default: the address that the transport
    /// listens on.
    pub advertise: Option<String>,
    /// Who may connect. Default: [`AllowedPeers::Loopback`].
    pub access: AllowedPeers,
    /// How long connecting may take, and how long a peer may be silent before its connection is
    /// replaced. Default 1 s, at least 500 ms. A smaller value may close working connections on a
    /// slow network. A larger value delays reconnecting after a network failure.
    pub timeout: Duration,
    /// How many bytes of messages may be queued for one connection. Further messages are dropped,
    /// but an empty queue accepts a message of any size. Default 16 MiB. To avoid dropping entries,
    /// keep this limit larger than
    /// [`Config::inflight_bytes_max`](crate::config::Config::inflight_bytes_max).
    pub queue_bytes_max: u64,
}

/// Who may connect to a [`TcpTransport`]. Whoever is connected can read and change all data of the
/// cluster. The variants `Secret` and `Tls` exist only with the features `secret` and `tls`.
#[derive(Clone, Default)]
#[non_exhaustive]
pub enum AllowedPeers {
    /// Every process on this machine. The transport refuses to listen on anything but a loopback
    /// address.
    #[default]
    Loopback,
    /// Everybody who reaches the port. For a network that only the members can use, such as a VPN.
    TrustedNetwork,
    /// Only nodes with the same secret of at least 16 *random* bytes. Needs the feature `secret`.
    ///
    /// When a connection opens, both ends prove that they know the secret (HMAC-SHA-256 of two
    /// random challenges); the secret itself is never sent. This keeps out strangers who can
    /// connect to the port, and nodes of other clusters.
    ///
    /// The transport does **not** encrypt, and does not protect the bytes after the handshake.
    /// Whoever can read the traffic sees all data. An attacker can take over a connection by
    /// changing or redirecting the traffic, or by listening at a member's address. And a stranger
    /// can still open so many connections that the node accepts no more. If that matters, use `Tls`,
    /// or a VPN such as WireGuard.
    #[cfg(feature = "secret")]
    Secret(Vec<u8>),
    /// Only nodes with a certificate from the cluster's authority. All traffic is encrypted. Needs the
    /// feature `tls`.
    #[cfg(feature = "tls")]
    Tls(Tls),
}

/// What the threads of a transport share.
struct Shared {
    options: TcpOptions,
    advertised_address: String,
    /// `Some` from the call of `listen` until the call of `close`.
    node: Mutex<Option<Arc<dyn Endpoint>>>,
    listener: listener::Listener,
    senders: sender::Senders,
    idle_connections: requests::IdleConnections,
}

/// How often the sending end of a message connection sends a ping and checks that the receiver is
/// still alive.
const PING_INTERVAL: Duration = Duration::from_millis(100);
/// The bytes of a ping, sent between two frames. They cannot be mistaken for the start of a frame,
/// because a frame begins with its length, which is never 0.
const PING: [u8; 4] = [0; 4];

impl TcpTransport {
    /// Listens at a loopback address such as `127.0.0.1:7001`, for a cluster on one machine.
    pub fn bind(address: &str) -> io::Result<TcpTransport> {
        TcpTransport::bind_with(address, TcpOptions::default())
    }

    /// Listens at `host:port`. Errors of the kind `InvalidInput` say which setting to change.
    pub fn bind_with(address: &str, options: TcpOptions) -> io::Result<TcpTransport> {
        let invalid = |why: String| io::Error::new(io::ErrorKind::InvalidInput, why);
        let (host, _) = split_address(address).ok_or_else(|| {
            invalid(format!("{address:?} is not host:port, as in 127.0.0.1:7001"))
        })?;
        let socket = TcpListener::bind(address).map_err(|error| {
            io::Error::new(error.kind(), format!("cannot listen at {address}: {error}"))
        })?;
        let local_address = socket.local_addr()?;
        options.check(local_address).map_err(invalid)?;
        let advertised_address =
            options.advertise.clone().unwrap_or_else(|| match host.contains(':') {
                true => format!("[{host}]:{}", local_address.port()),
                false => format!("{host}:{}", local_address.port()),
            });
        #[cfg(feature = "tls")]
        if let AllowedPeers::Tls(tls) = &options.access {
            tls.check_address(&advertised_address).map_err(invalid)?;
        }
        let shared = Shared {
            options,
            advertised_address,
            node: Mutex::new(None),
            listener: listener::Listener::new(socket, local_address),
            senders: sender::Senders::default(),
            idle_connections: requests::IdleConnections::default(),
        };
        Ok(TcpTransport { shared: Arc::new(shared) })
    }

    /// `host:port` at which the other nodes reach this one.
    pub fn address(&self) -> String {
        self.shared.advertised_address.clone()
    }
}

impl Transport for TcpTransport {
    fn send(&mut self, messages: Vec<Message>) {
        sender::send(&self.shared, messages);
    }
}

impl MemberTransport for TcpTransport {
    fn address(&self) -> String {
        TcpTransport::address(self)
    }

    fn listen(&self, node: Arc<dyn Endpoint>) -> io::Result<()> {
        listener::start(&self.shared, node)
    }

    fn request(
        &self,
        address: &str,
        request: Bytes,
        timeout: Duration,
    ) -> Result<Bytes, RequestError> {
        requests::send_request(&self.shared, address, &request, timeout)
    }

    fn close(&self) {
        let node = lock(&self.shared.node).take();
        self.shared.listener.close();
        self.shared.idle_connections.clear();
        drop(node);
    }
}

impl Shared {
    /// The node; `None` once the transport is closed, which tells all threads to exit.
    fn node(&self) -> Option<Arc<dyn Endpoint>> {
        lock(&self.node).clone()
    }
}

impl TcpOptions {
    fn check(&self, local_address: SocketAddr) -> Result<(), String> {
        match &self.access {
            AllowedPeers::Loopback if !local_address.ip().is_loopback() => {
                return Err(format!(
                    "anyone who can reach {local_address} would control the cluster: use \
                     TcpTransport::bind_with, and set `access` to AllowedPeers::Tls (feature `tls`), \
                     AllowedPeers::Secret (feature `secret`) or AllowedPeers::TrustedNetwork"
                ));
            }
            #[cfg(feature = "secret")]
            AllowedPeers::Secret(secret) if secret.len() < 16 => {
                return Err(format!(
                    "the secret has {} bytes: use at least 16 random bytes",
                    secret.len()
                ));
            }
            _ => {}
        }
        match &self.advertise {
            Some(address) => drop(address.parse::<PeerSpec>()?),
            None if local_address.ip().is_unspecified() => {
                return Err(format!(
                    "set `advertise` to the address at which others reach {local_address}"
                ));
            }
            None => {}
        }
        if !(PING_INTERVAL * 5..=Duration::from_secs(3600)).contains(&self.timeout) {
            return Err("`timeout` must be between 500 ms and an hour".to_owned());
        }
        Ok(())
    }
}

impl Default for TcpOptions {
    fn default() -> TcpOptions {
        TcpOptions {
            advertise: None,
            access: AllowedPeers::Loopback,
            timeout: Duration::from_secs(1),
            queue_bytes_max: 16 << 20,
        }
    }
}

/// Does not print the secret.
impl fmt::Debug for AllowedPeers {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            AllowedPeers::Loopback => "Loopback",
            AllowedPeers::TrustedNetwork => "TrustedNetwork",
            #[cfg(feature = "secret")]
            AllowedPeers::Secret(_) => "Secret(..)",
            #[cfg(feature = "tls")]
            AllowedPeers::Tls(_) => "Tls(..)",
        })
    }
}

impl fmt::Debug for TcpTransport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "TcpTransport({})", self.shared.advertised_address)
    }
}

/// Tries the host's IP addresses in turn, and returns the first connection that succeeds.
///
/// The error `ConnectionRefused` is taken as a sign that the peer's process has ended. So this
/// function returns that error only if every usable address refused. An address is unusable if it
/// fails with `AddrNotAvailable`, such as an IPv6 address on a machine without IPv6.
fn connect(address: &str, timeout: Duration) -> io::Result<TcpStream> {
    use io::ErrorKind::{AddrNotAvailable, ConnectionRefused};
    let mut errors = Vec::new();
    for resolved in Lookup::new(address, timeout).wait().map_err(io::Error::other)? {
        match TcpStream::connect_timeout(&resolved, timeout) {
            Ok(stream) => return stream.set_nodelay(true).map(|()| stream),
            Err(error) => errors.push(error),
        }
    }
    let most_relevant = errors.into_iter().max_by_key(|error| match error.kind() {
        AddrNotAvailable => 0,
        ConnectionRefused => 1,
        _ => 2,
    });
    Err(most_relevant.unwrap_or_else(|| io::Error::other("the host has no IP address")))
}

/// Whether a read or write merely timed out or was interrupted, so that it can be retried.
fn is_retryable(error: &io::Error) -> bool {
    use io::ErrorKind::{Interrupted, TimedOut, WouldBlock};
    matches!(error.kind(), WouldBlock | TimedOut | Interrupted)
}
