//! The handshake that begins every connection. The two ends exchange greetings, which say what the
//! connection is for. If the cluster has a shared secret, each end then proves that it knows it.
//!
//! ```text
//! opener   -> MAGIC | purpose u8 | has secret u8 | challenge, 32 bytes
//! acceptor -> MAGIC | purpose u8 | has secret u8 | challenge, 32 bytes
//! with a secret:
//! opener   -> HMAC-SHA-256(secret, "opener" | both greetings)
//! acceptor -> HMAC-SHA-256(secret, "acceptor" | both greetings)
//! ```
//!
//! The *opener* is the end that connects, and the HMAC is its *proof*. The opener sends its proof
//! first. So a stranger who connects never receives an HMAC, and cannot use one to guess the secret
//! offline.

#[cfg(test)]
#[path = "../../../tests/wire/handshake.rs"]
mod wire;

use std::io::{self, Read, Write};
use std::net::TcpStream;
use std::time::{Duration, Instant};

use super::stream::Stream;
use super::{AllowedPeers, connect};

/// The first bytes of a greeting. The final `1` is the version of the whole protocol.
const MAGIC: &[u8; 8] = b"RAFTTCP1";
const GREETING_BYTES: usize = MAGIC.len() + 2 + 32;
type Greeting = [u8; GREETING_BYTES];

/// What a connection carries.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Purpose {
    /// Votes, heartbeats and read indexes.
    Control,
    Log,
    Snapshots,
    Requests,
}

/// A connection with one deadline for all its reads and writes. Bytes that trickle in do not extend
/// the deadline. Callers read only when they expect bytes, so end of stream is an error.
pub(super) struct DeadlineStream<'a> {
    stream: &'a mut Stream,
    started_at: Instant,
    timeout: Duration,
}

/// Connects to `address`, and performs the opener's side of the handshake.
pub(super) fn open(
    address: &str,
    purpose: Purpose,
    allowed_peers: &AllowedPeers,
    timeout: Duration,
) -> io::Result<Stream> {
    let mut stream = Stream::new(connect(address, timeout)?.into(), Some(address), allowed_peers)?;
    let mut deadline_stream = DeadlineStream::new(&mut stream, timeout);
    let our_greeting = new_greeting(purpose, allowed_peers)?;
    deadline_stream.send(&our_greeting)?;
    let (their_greeting, _) =
        read_greeting(&mut deadline_stream).map_err(|error| match error.kind() {
            kind @ (io::ErrorKind::UnexpectedEof | io::ErrorKind::ConnectionReset) => {
                io::Error::new(
                    kind,
                    format!("{error}; if that lasts, check that both ends or neither use TLS"),
                )
            }
            _ => error,
        })?;
    check_both_or_neither_have_secret(&our_greeting, &their_greeting)?;
    #[cfg(feature = "secret")]
    if let AllowedPeers::Secret(secret) = allowed_peers {
        proof::write(&mut deadline_stream, secret, b"opener", [&our_greeting, &their_greeting])?;
        proof::check(&mut deadline_stream, secret, b"acceptor", [&our_greeting, &their_greeting])?;
    }
    Ok(stream)
}

/// Performs the acceptor's side of the handshake that [`open`] starts.
pub(super) fn accept(
    stream: &mut Stream,
    allowed_peers: &AllowedPeers,
    timeout: Duration,
) -> io::Result<Purpose> {
    stream.socket.set_nodelay(true)?;
    let mut deadline_stream = DeadlineStream::new(stream, timeout);
    let (their_greeting, purpose) = read_greeting(&mut deadline_stream)?;
    let our_greeting = new_greeting(purpose, allowed_peers)?;
    deadline_stream.send(&our_greeting)?;
    check_both_or_neither_have_secret(&our_greeting, &their_greeting)?;
    #[cfg(feature = "secret")]
    if let AllowedPeers::Secret(secret) = allowed_peers {
        proof::check(&mut deadline_stream, secret, b"opener", [&their_greeting, &our_greeting])?;
        proof::write(&mut deadline_stream, secret, b"acceptor", [&their_greeting, &our_greeting])?;
    }
    Ok(purpose)
}

fn new_greeting(purpose: Purpose, allowed_peers: &AllowedPeers) -> io::Result<Greeting> {
    let mut greeting = [0; GREETING_BYTES];
    greeting[..MAGIC.len()].copy_from_slice(MAGIC);
    greeting[MAGIC.len()] = purpose as u8;
    match allowed_peers {
        AllowedPeers::Loopback | AllowedPeers::TrustedNetwork => {}
        #[cfg(feature = "tls")]
        AllowedPeers::Tls(_) => {}
        #[cfg(feature = "secret")]
        AllowedPeers::Secret(_) => {
            greeting[MAGIC.len() + 1] = 1;
            let challenge = &mut greeting[MAGIC.len() + 2..];
            getrandom::fill(challenge).map_err(|error| io::Error::other(error.to_string()))?;
        }
    }
    Ok(greeting)
}

fn read_greeting(from: &mut DeadlineStream<'_>) -> io::Result<(Greeting, Purpose)> {
    use Purpose::{Control, Log, Requests, Snapshots};
    let mut greeting = [0; GREETING_BYTES];
    from.read_exact(&mut greeting)?;
    let purpose = [Control, Log, Snapshots, Requests].get(usize::from(greeting[MAGIC.len()]));
    match purpose.filter(|_| greeting.starts_with(MAGIC)) {
        Some(purpose) => Ok((greeting, *purpose)),
        None => Err(io::Error::other(
            "the other end is not a TcpTransport of this version: check the address, and that both ends or \
             neither use TLS",
        )),
    }
}

fn check_both_or_neither_have_secret(ours: &Greeting, theirs: &Greeting) -> io::Result<()> {
    match ours[MAGIC.len() + 1] == theirs[MAGIC.len() + 1] {
        true => Ok(()),
        false => Err(io::Error::other("only one end has a secret: give all members the same one")),
    }
}

#[cfg(feature = "secret")]
mod proof {
    use std::io::{self, Read, Write};

    use hmac::{Hmac, KeyInit, Mac};
    use sha2::Sha256;

    use super::{DeadlineStream, Greeting};

    pub(super) fn write(
        to: &mut DeadlineStream<'_>,
        secret: &[u8],
        role: &[u8],
        greetings: [&Greeting; 2],
    ) -> io::Result<()> {
        to.write_all(&mac(secret, role, greetings).finalize().into_bytes())
    }

    pub(super) fn check(
        from: &mut DeadlineStream<'_>,
        secret: &[u8],
        role: &[u8],
        greetings: [&Greeting; 2],
    ) -> io::Result<()> {
        let wrong_secret_error =
            || io::Error::other("the other end has another secret: give all members the same one");
        let mut proof = [0; 32];
        from.read_exact(&mut proof).map_err(|error| match error.kind() {
            // The acceptor rejects a wrong proof by closing the connection.
            io::ErrorKind::UnexpectedEof => wrong_secret_error(),
            _ => error,
        })?;
        // `verify_slice` compares in constant time.
        mac(secret, role, greetings).verify_slice(&proof).map_err(|_| wrong_secret_error())
    }

    fn mac(secret: &[u8], role: &[u8], [opener, acceptor]: [&Greeting; 2]) -> Hmac<Sha256> {
        let mac = Hmac::<Sha256>::new_from_slice(secret).expect("HMAC takes keys of any length");
        mac.chain_update(role).chain_update(opener).chain_update(acceptor)
    }
}

impl DeadlineStream<'_> {
    pub(super) fn new(stream: &mut Stream, timeout: Duration) -> DeadlineStream<'_> {
        DeadlineStream { stream, started_at: Instant::now(), timeout }
    }

    pub(super) fn send(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.write_all(bytes).and_then(|()| self.flush())
    }

    /// Calls `attempt` with the remaining time as a timeout of the socket. Retries after a timeout or an
    /// interruption until the deadline has passed.
    fn retry_until_deadline<T>(
        &mut self,
        set_timeout: fn(&TcpStream, Option<Duration>) -> io::Result<()>,
        mut attempt: impl FnMut(&mut Stream) -> io::Result<T>,
    ) -> io::Result<T> {
        loop {
            let time_left = self.timeout.saturating_sub(self.started_at.elapsed());
            if time_left.is_zero() {
                let text = format!("no answer within {:?}", self.timeout);
                return Err(io::Error::new(io::ErrorKind::TimedOut, text));
            }
            set_timeout(&self.stream.socket, Some(time_left))?;
            match attempt(self.stream) {
                Err(error) if super::is_retryable(&error) => {}
                result => return result,
            }
        }
    }
}

impl Read for DeadlineStream<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        match self.retry_until_deadline(TcpStream::set_read_timeout, |it| it.read(buffer))? {
            0 => Err(io::Error::new(io::ErrorKind::UnexpectedEof, "the connection was closed")),
            read_bytes => Ok(read_bytes),
        }
    }
}

impl Write for DeadlineStream<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.retry_until_deadline(TcpStream::set_write_timeout, |it| it.write(bytes))
    }

    fn flush(&mut self) -> io::Result<()> {
        match self.stream.has_unsent_bytes() {
            true => self.retry_until_deadline(TcpStream::set_write_timeout, Stream::flush),
            false => Ok(()),
        }
    }
}
