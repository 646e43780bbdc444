//! Opens a connection to `host:port`, trying every address of the host.

use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use futures_util::stream::{FuturesUnordered, StreamExt};
use raft_kv_names::{Found, Lookup, failure_message, last_failure};
use rustix::net::sockopt;
use tokio::net::TcpStream;
use tokio::sync::Semaphore;
use tokio::time::timeout;

use crate::stream::Stream;
use crate::tls::ClientTls;

/// Resolvers wait 5 s for each name server that is dead, and again for each search domain.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(30);
/// The timeout for connecting to each address of a host.
const CONNECT_TIMEOUT: Duration = Duration::from_millis(500);
/// The timeout for the TLS handshake. It is longer than `CONNECT_TIMEOUT` because the handshake
/// needs CPU time.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(2);
/// The delay before starting another connection attempt, while earlier attempts keep running. The
/// kernel resends a lost SYN only after one second, so a fresh attempt connects sooner once the
/// network works again.
const ATTEMPT_INTERVAL: Duration = Duration::from_millis(200);

/// Limits those further attempts in the whole process, because each takes one of its open files.
static FURTHER_ATTEMPTS: Semaphore = Semaphore::const_new(16);

/// Why connecting failed.
#[derive(Debug)]
pub struct ConnectError {
    /// Whether every address of the host refused the connection. If so, nothing listens on the
    /// port.
    pub is_port_closed: bool,
    /// The cause that `message` begins with.
    pub cause: Cause,
    /// A human-readable reason.
    pub message: String,
}

/// The causes of a failure that callers tell apart.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Cause {
    /// The host name could not be looked up. Its former address, if there is one, has failed too.
    Lookup,
    /// The last address of the host refused the connection.
    ConnectionRefused,
    /// Anything else.
    Other,
}

impl ConnectError {
    fn new(cause: Cause, message: String) -> ConnectError {
        ConnectError { is_port_closed: false, cause, message }
    }
}

/// Resolves `address` (`host:port`) and connects to the first IP address that accepts the
/// connection. Encrypts the connection if `tls` is given.
pub async fn connect(address: &str, tls: Option<&ClientTls>) -> Result<Stream, ConnectError> {
    let stream = connect_tcp(address).await?;
    let Some(tls) = tls else { return Ok(Stream::Plain(stream)) };
    let encrypted = timeout(HANDSHAKE_TIMEOUT, tls.encrypt(address, stream)).await;
    let encrypted = encrypted.unwrap_or_else(|_| Err("the TLS handshake timed out".to_owned()));
    encrypted.map_err(|message| ConnectError::new(Cause::Other, message))
}

/// The addresses of `host:port`. If the future is dropped, the lookup goes on for the next caller.
pub async fn look_up(address: &str) -> Found {
    let lookup = Lookup::new(address, LOOKUP_TIMEOUT);
    loop {
        match lookup.poll() {
            Some(found) => return found,
            None => tokio::time::sleep(lookup.pause()).await,
        }
    }
}

async fn connect_tcp(address: &str) -> Result<TcpStream, ConnectError> {
    let candidates =
        look_up(address).await.map_err(|message| ConnectError::new(Cause::Lookup, message))?;
    let mut is_port_closed = true;
    let mut last_error = None;
    for candidate in candidates {
        let error = match timeout(CONNECT_TIMEOUT, race_connection_attempts(candidate)).await {
            Ok(Ok(stream)) => {
                let configure_result = configure_socket(&stream);
                configure_result
                    .map_err(|error| ConnectError::new(Cause::Other, error_text(&error)))?;
                return Ok(stream);
            }
            Ok(Err(error)) => error,
            Err(_) => {
                io::Error::new(io::ErrorKind::TimedOut, "no answer to the connection attempt")
            }
        };
        is_port_closed &= error.kind() == io::ErrorKind::ConnectionRefused;
        last_error = Some(error);
    }
    let Some(error) = last_error else {
        let message = failure_message(address, "the host name has no address");
        return Err(ConnectError::new(Cause::Lookup, message));
    };
    let text = error_text(&error);
    let (cause, message) = match (last_failure(address), error.kind()) {
        (Some(why), _) => (Cause::Lookup, format!("{why}; at its former address: {text}")),
        (None, io::ErrorKind::ConnectionRefused) => (Cause::ConnectionRefused, text),
        (None, _) => (Cause::Other, text),
    };
    Err(ConnectError { is_port_closed, cause, message })
}

/// Starts a new connection attempt every `ATTEMPT_INTERVAL`, and returns the result of the attempt
/// that finishes first.
async fn race_connection_attempts(address: SocketAddr) -> io::Result<TcpStream> {
    let mut attempts = FuturesUnordered::from_iter([TcpStream::connect(address)]);
    let mut permits = Vec::new();
    loop {
        if let Ok(Some(result)) = timeout(ATTEMPT_INTERVAL, attempts.next()).await {
            return result;
        }
        if let Ok(permit) = FURTHER_ATTEMPTS.try_acquire() {
            permits.push(permit);
            attempts.push(TcpStream::connect(address));
        }
    }
}

/// Configures a connection, on the client side or the server side. Disables Nagle's algorithm,
/// which would delay small messages.
pub fn configure_socket(stream: &TcpStream) -> io::Result<()> {
    stream.set_nodelay(true)?;
    enable_keep_alive(stream)?;
    // Fail the connection if sent data stays unacknowledged for 5000 ms. By default, the kernel may
    // wait for minutes.
    #[cfg(target_os = "linux")]
    sockopt::set_tcp_user_timeout(stream, 5000)?;
    Ok(())
}

/// Enables TCP keep-alive, which detects dead idle connections. It also keeps firewalls from
/// forgetting an idle connection and then silently dropping its packets.
pub fn enable_keep_alive(stream: &TcpStream) -> io::Result<()> {
    sockopt::set_socket_keepalive(stream, true)?;
    sockopt::set_tcp_keepidle(stream, Duration::from_secs(10))?;
    sockopt::set_tcp_keepintvl(stream, Duration::from_secs(2))?;
    sockopt::set_tcp_keepcnt(stream, 3)?;
    Ok(())
}

/// A short text for an error: `connection refused` rather than `Connection refused (os error 111)`.
fn error_text(error: &io::Error) -> String {
    match error.kind() {
        io::ErrorKind::ConnectionRefused => "connection refused".to_owned(),
        io::ErrorKind::TimedOut => "no answer to the connection attempt".to_owned(),
        _ => error.to_string(),
    }
}
