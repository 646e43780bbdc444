//! Checks that a transport follows [the rules](super). Run these checks in a test of your own
//! transport:
//!
//! ```
//! use raft_core::transport::{TcpTransport, conformance};
//!
//! let bind = || TcpTransport::bind("127.0.0.1:0").expect("a free port");
//! conformance::check_member_transport(bind)?;
//! # Ok::<(), conformance::BrokenRule>(())
//! ```
//!
//! The checks connect transports to stub nodes that only record what arrives and answer requests.
//! The checks take a second or two, or up to 20 s if an expected event never happens. They need a
//! reliable network, such as the loopback interface. So they cannot show what a transport does when
//! the network is partitioned or damages bytes.

mod messages;
mod recorder;
mod requests;

use std::error::Error;
use std::sync::Arc;
use std::time::{Duration, Instant};
use std::{fmt, thread};

pub use messages::{check_messages, check_peer_down};

use super::{Endpoint, MemberTransport, Transport};
use crate::message::Message;

/// How long a check waits for an expected event before it fails.
const TIMEOUT: Duration = Duration::from_secs(20);

/// The rule that a transport has broken.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BrokenRule(pub String);

/// Checks how a transport delivers one-way Raft messages ([`check_messages`]), and requests that
/// get an answer. `bind` must return a new transport each time, at a new address.
pub fn check_member_transport<T: MemberTransport>(
    mut bind: impl FnMut() -> T,
) -> Result<(), BrokenRule> {
    check_messages(|node| listen(bind(), node))?;
    requests::check_requests(bind)
}

/// Makes a [`MemberTransport`] listen. Returns its address and a wrapper that closes the transport
/// when dropped, as [`check_messages`] and [`check_peer_down`] require.
///
/// # Panics
/// If the transport cannot listen.
pub fn listen<T: MemberTransport>(
    transport: T,
    node: Arc<dyn Endpoint>,
) -> (String, impl Transport + use<T>) {
    transport.listen(node).expect("a new transport can listen");
    (transport.address(), CloseOnDrop(transport))
}

struct CloseOnDrop<T: MemberTransport>(T);

impl<T: MemberTransport> Transport for CloseOnDrop<T> {
    fn send(&mut self, messages: Vec<Message>) {
        self.0.send(messages);
    }
}

impl<T: MemberTransport> Drop for CloseOnDrop<T> {
    fn drop(&mut self) {
        self.0.close();
    }
}

/// Reports `rule` as broken unless `condition` is true. `rule` describes the *correct* behaviour.
fn ensure(condition: bool, rule: &str) -> Result<(), BrokenRule> {
    if condition { Ok(()) } else { Err(BrokenRule(rule.to_owned())) }
}

/// Waits until `condition` returns `true`. Reports `rule` as broken after `TIMEOUT`.
fn eventually(rule: &str, mut condition: impl FnMut() -> bool) -> Result<(), BrokenRule> {
    let started_at = Instant::now();
    while !condition() {
        ensure(started_at.elapsed() < TIMEOUT, rule)?;
        thread::sleep(Duration::from_millis(1));
    }
    Ok(())
}

/// Runs `work` on another thread, so that a blocking transport is reported as a broken rule instead
/// of hanging the test.
fn run_with_timeout<R: Send + 'static>(
    rule: &str,
    work: impl FnOnce() -> R + Send + 'static,
) -> Result<R, BrokenRule> {
    let thread = thread::spawn(work);
    eventually(rule, || thread.is_finished())?;
    // `join` fails only if `work` has panicked, which also counts as breaking the rule.
    thread.join().map_err(|_| BrokenRule(format!("{rule}, without a panic")))
}

impl fmt::Display for BrokenRule {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "the transport breaks this rule: {}", self.0)
    }
}

impl Error for BrokenRule {}
