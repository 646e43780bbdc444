//! The beginning of every connection: what it is for, and the proof that both ends know the secret.
//!
//! ```text
//! opener   -> MAGIC | purpose u8 | has secret u8 | challenge 32
//! acceptor -> MAGIC | purpose u8 | has secret u8 | challenge 32
//! with a secret:
//! opener   -> HMAC-SHA-256(secret, "opener" | both lines above)
//! acceptor -> HMAC-SHA-256(secret, "acceptor" | both lines above)
//! ```
//!
//! The *opener* is the end that connects, and the HMAC is its *proof*. The opener sends its proof
//! first. So a stranger who connects never receives an HMAC, and cannot use one to guess the secret
//! offline.

use std::io::{self, Read, Write};
use std::net::TcpStream;
use std::time::{Duration, Instant};

use super::{Access, connect};

/// The last byte is the version of everything that is sent over these connections.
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
    stream: &'a TcpStream,
    started_at: Instant,
    timeout: Duration,
}

/// Opens a connection.
pub(super) fn open(
    address: &str,
    purpose: Purpose,
    access: &Access,
    timeout: Duration,
) -> io::Result<TcpStream> {
    let stream = connect(address, timeout)?;
    let mut deadline_stream = DeadlineStream::new(&stream, timeout);
    let ours = greeting(purpose, access)?;
    deadline_stream.write_all(&ours)?;
    let (theirs, _) = read_greeting(&mut deadline_stream)?;
    check_both_or_neither_have_secret(&ours, &theirs)?;
    #[cfg(feature = "secret")]
    if let Access::Secret(secret) = access {
        proof::write(&mut deadline_stream, secret, b"opener", [&ours, &theirs])?;
        proof::check(&mut deadline_stream, secret, b"acceptor", [&ours, &theirs])?;
    }
    Ok(stream)
}

/// Performs the acceptor's side of the handshake that [`open`] starts.
pub(super) fn accept(
    stream: &TcpStream,
    access: &Access,
    timeout: Duration,
) -> io::Result<Purpose> {
    stream.set_nodelay(true)?;
    let mut deadline_stream = DeadlineStream::new(stream, timeout);
    let (theirs, purpose) = read_greeting(&mut deadline_stream)?;
    let ours = greeting(purpose, access)?;
    deadline_stream.write_all(&ours)?;
    check_both_or_neither_have_secret(&ours, &theirs)?;
    #[cfg(feature = "secret")]
    if let Access::Secret(secret) = access {
        proof::check(&mut deadline_stream, secret, b"opener", [&theirs, &ours])?;
        proof::write(&mut deadline_stream, secret, b"acceptor", [&theirs, &ours])?;
    }
    Ok(purpose)
}

fn greeting(purpose: Purpose, access: &Access) -> io::Result<Greeting> {
    let mut greeting = [0; GREETING_BYTES];
    greeting[..MAGIC.len()].copy_from_slice(MAGIC);
    greeting[MAGIC.len()] = purpose as u8;
    match access {
        Access::Loopback | Access::TrustedNetwork => {}
        #[cfg(feature = "secret")]
        Access::Secret(_) => {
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
            "the other end is not a TcpTransport of this version: check the address",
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
        let refused =
            || io::Error::other("the other end has another secret: give all members the same one");
        let mut proof = [0; 32];
        from.read_exact(&mut proof).map_err(|error| match error.kind() {
            // The acceptor rejects a wrong proof by closing the connection.
            io::ErrorKind::UnexpectedEof => refused(),
            _ => error,
        })?;
        // `verify_slice` compares in constant time.
        mac(secret, role, greetings).verify_slice(&proof).map_err(|_| refused())
    }

    fn mac(secret: &[u8], role: &[u8], [opener, acceptor]: [&Greeting; 2]) -> Hmac<Sha256> {
        let mac = Hmac::<Sha256>::new_from_slice(secret).expect("HMAC takes keys of any length");
        mac.chain_update(role).chain_update(opener).chain_update(acceptor)
    }
}

impl DeadlineStream<'_> {
    pub(super) fn new(stream: &TcpStream, timeout: Duration) -> DeadlineStream<'_> {
        DeadlineStream { stream, started_at: Instant::now(), timeout }
    }

    /// Calls `attempt` (a read or write) with the remaining time. Retries after a timeout or an
    /// interruption until the deadline has passed.
    fn retry_until_deadline(
        &self,
        mut attempt: impl FnMut(Duration) -> io::Result<usize>,
    ) -> io::Result<usize> {
        loop {
            let left = self.timeout.saturating_sub(self.started_at.elapsed());
            if left.is_zero() {
                let text = format!("no answer within {:?}", self.timeout);
                return Err(io::Error::new(io::ErrorKind::TimedOut, text));
            }
            match attempt(left) {
                Err(error) if super::is_retryable(&error) => {}
                result => return result,
            }
        }
    }
}

impl Read for DeadlineStream<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let mut stream = self.stream;
        let read = |left| stream.set_read_timeout(Some(left)).and_then(|()| stream.read(buffer));
        match self.retry_until_deadline(read)? {
            0 => Err(io::Error::new(io::ErrorKind::UnexpectedEof, "the connection was closed")),
            read => Ok(read),
        }
    }
}

impl Write for DeadlineStream<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let mut stream = self.stream;
        self.retry_until_deadline(|left| {
            stream.set_write_timeout(Some(left)).and_then(|()| stream.write(bytes))
        })
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
