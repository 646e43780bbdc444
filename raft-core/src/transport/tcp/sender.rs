//! Sends messages. For each peer and purpose (control, log or snapshots) there is a bounded queue,
//! a thread and a connection. All three are created when the first message is sent, and are dropped
//! after `IDLE_TIMEOUT` without messages.
//!
//! TCP may take minutes to notice that a peer is gone, and just as long to resume after an
//! interruption. So the sender sends pings, and the receiver sends pongs to confirm that bytes
//! arrive. If the pongs stop, the sender replaces the connection. The sender of appends also tells
//! the node when its connection is stalled (`stalls.rs`).

use std::collections::BTreeMap;
use std::io::{self, Read, Write};
use std::sync::{Arc, Condvar, Mutex};
use std::thread;
use std::time::{Duration, Instant};

use super::handshake::{self, Purpose};
use super::stream::Stream;
use super::{PING, PING_INTERVAL, Shared, is_retryable};
use crate::codec::FrameBuffer;
use crate::message::Message;
use crate::node::{lock, wait_timeout};
use crate::transport::StallReport;
use crate::transport::socket_monitor::SocketMonitor;
use crate::transport::stalls::StallDetector;
use crate::transport::stream::{StreamKind, message_size};
use crate::types::NodeId;

/// The pause after a connection could not be opened, or broke.
const RECONNECT_PAUSE: Duration = Duration::from_millis(50);
/// A sender thread exits after this long without messages.
const IDLE_TIMEOUT: Duration = Duration::from_secs(30);

/// The queues of all senders.
#[derive(Default)]
pub(super) struct Senders(Mutex<BTreeMap<(NodeId, Purpose), Arc<Queue>>>);

#[derive(Default)]
struct Queue {
    /// The messages, and their total size in bytes.
    contents: Mutex<(Vec<Message>, u64)>,
    not_empty: Condvar,
}

/// The thread that empties one queue.
struct Sender {
    shared: Arc<Shared>,
    peer: NodeId,
    purpose: Purpose,
    queue: Arc<Queue>,
    stalls: StallDetector,
}

struct Connection {
    stream: Stream,
    monitor: SocketMonitor,
    address: String,
    opened_at: Instant,
    last_checked_at: Instant,
    last_pong_at: Instant,
}

/// Queues the messages. Drops a message if its queue is full or its receiver's address is unknown.
pub(super) fn send(shared: &Arc<Shared>, messages: Vec<Message>) {
    let Some(node) = shared.node() else { return };
    let mut senders = lock(&shared.senders.0);
    for message in messages {
        let (peer, purpose) = (message.to, purpose_of(&message));
        if let Some(queue) = senders.get(&(peer, purpose)) {
            queue.push(message, shared.options.queue_bytes_max);
        } else if node.address_of(peer).is_some() {
            let queue = Arc::<Queue>::default();
            queue.push(message, shared.options.queue_bytes_max);
            let sender = Sender {
                shared: Arc::clone(shared),
                peer,
                purpose,
                queue: Arc::clone(&queue),
                stalls: StallDetector::default(),
            };
            match thread::Builder::new().name("tcp-send".to_owned()).spawn(move || sender.run()) {
                Ok(_) => drop(senders.insert((peer, purpose), queue)),
                Err(error) => log::warn!("cannot start a thread to send to {peer}: {error}"),
            }
        }
    }
}

fn purpose_of(message: &Message) -> Purpose {
    match StreamKind::of(&message.body) {
        Some(StreamKind::Control) => Purpose::Control,
        Some(StreamKind::Log) => Purpose::Log,
        None => Purpose::Snapshots,
    }
}

impl Queue {
    fn push(&self, message: Message, bytes_max: u64) {
        let mut contents = lock(&self.contents);
        let (messages, bytes) = &mut *contents;
        let (size, was_empty) = (message_size(&message), messages.is_empty());
        if was_empty || *bytes + size <= bytes_max {
            *bytes += size;
            messages.push(message);
        }
        drop(contents);
        if was_empty {
            self.not_empty.notify_one();
        }
    }

    /// Takes all messages. If there are none, first waits up to `PING_INTERVAL` for one.
    fn take(&self) -> Vec<Message> {
        let mut contents = lock(&self.contents);
        if contents.0.is_empty() {
            contents = wait_timeout(&self.not_empty, contents, PING_INTERVAL);
        }
        std::mem::take(&mut *contents).0
    }
}

impl Sender {
    fn run(mut self) {
        let (mut connection, mut last_message_at, mut is_failure_logged) =
            (None, Instant::now(), false);
        while self.shared.node().is_some() {
            let messages = self.queue.take();
            if !messages.is_empty() {
                last_message_at = Instant::now();
            } else if IDLE_TIMEOUT < last_message_at.elapsed() && self.remove_queue_if_empty() {
                return;
            } else if connection.is_none() {
                continue;
            }
            match self.write(connection.take(), messages) {
                Ok(open_connection) => {
                    // Another node at the peer's address accepts the connection, but closes it.
                    is_failure_logged &=
                        open_connection.opened_at.elapsed() < self.shared.options.timeout;
                    connection = Some(open_connection);
                }
                Err(error) => {
                    self.report_stall(StallDetector::record_close);
                    // To avoid repeated warnings about one peer, warn only for its control
                    // connection, and only for the first of several consecutive failures.
                    let is_first_failure = !std::mem::replace(&mut is_failure_logged, true);
                    if is_first_failure
                        && self.purpose == Purpose::Control
                        && self.shared.node().is_some()
                    {
                        log::warn!("cannot reach peer {}, retrying: {error}", self.peer);
                    }
                    thread::sleep(RECONNECT_PAUSE);
                }
            }
        }
    }

    /// Removes the queue, unless a message has just arrived. Returns whether it was removed.
    fn remove_queue_if_empty(&self) -> bool {
        let mut senders = lock(&self.shared.senders.0);
        lock(&self.queue.contents).0.is_empty()
            && senders.remove(&(self.peer, self.purpose)).is_some()
    }

    /// Writes the messages, and a ping if one is due. After an error the messages are lost.
    fn write(
        &mut self,
        connection: Option<Connection>,
        messages: Vec<Message>,
    ) -> io::Result<Connection> {
        let mut connection = match connection {
            Some(connection) => connection,
            None => self
                .connect()
                .inspect_err(|_| self.report_stall(|it| it.record_failed_connect()))?,
        };
        let mut frames = FrameBuffer::default();
        if let Some(cluster) = self.shared.node().and_then(|node| node.cluster()) {
            messages.into_iter().for_each(|message| frames.put(cluster, &message));
        }
        loop {
            let written = match frames.is_empty() {
                true => connection.stream.flush().map(|()| 0),
                false => connection.stream.write_vectored(&frames.slices()),
            };
            match written {
                Ok(written) => frames.advance(written),
                Err(error) if is_retryable(&error) => {}
                Err(error) => return Err(error),
            }
            let is_ping_due = PING_INTERVAL <= connection.last_checked_at.elapsed();
            if is_ping_due {
                self.report_stall(|it| it.record(connection.monitor.sample()?));
                self.check_connection(&mut connection)?;
            }
            if frames.is_empty() && !connection.stream.has_unsent_bytes() {
                if is_ping_due {
                    let timeout = self.shared.options.timeout;
                    handshake::DeadlineStream::new(&mut connection.stream, timeout).send(&PING)?;
                    connection.stream.socket.set_write_timeout(Some(PING_INTERVAL))?;
                }
                return Ok(connection);
            }
        }
    }

    fn connect(&self) -> io::Result<Connection> {
        let (address, options) = (self.address()?, &self.shared.options);
        let stream = handshake::open(&address, self.purpose, &options.access, options.timeout)
            .map_err(|error| io::Error::new(error.kind(), format!("{address}: {error}")))?;
        stream.socket.set_write_timeout(Some(PING_INTERVAL))?;
        Ok(Connection {
            monitor: SocketMonitor::new(stream.socket.local_addr(), stream.socket.peer_addr()),
            stream,
            address,
            opened_at: Instant::now(),
            last_checked_at: Instant::now(),
            last_pong_at: Instant::now(),
        })
    }

    /// Reads the pongs that have arrived. Fails if the peer has a new address, has closed the
    /// connection, or has sent no pong within the timeout.
    fn check_connection(&self, connection: &mut Connection) -> io::Result<()> {
        if self.address()? != connection.address {
            return Err(io::Error::other("it has moved to another address"));
        }
        // Have a recent answer ready for the next connection.
        raft_kv_names::known(&connection.address);
        connection.last_checked_at = Instant::now();
        connection.stream.socket.set_nonblocking(true)?;
        let read_result = connection.stream.read(&mut [0; 256]);
        connection.stream.socket.set_nonblocking(false)?;
        match read_result {
            Ok(0) => return Err(io::Error::other("it has closed the connection")),
            Ok(_) => connection.last_pong_at = connection.last_checked_at,
            Err(error) if is_retryable(&error) => {}
            Err(error) => return Err(error),
        }
        match self.shared.options.timeout {
            timeout if connection.last_pong_at.elapsed() < timeout => Ok(()),
            timeout => Err(io::Error::other(format!("it was silent for {timeout:?}"))),
        }
    }

    /// Only the connection for appends is watched.
    fn report_stall(&mut self, detect: impl FnOnce(&mut StallDetector) -> Option<StallReport>) {
        if self.purpose == Purpose::Log
            && let Some(report) = detect(&mut self.stalls)
            && let Some(node) = self.shared.node()
        {
            node.report_stall(self.peer, report);
        }
    }

    fn address(&self) -> io::Result<String> {
        let address = self.shared.node().and_then(|node| node.address_of(self.peer));
        address.ok_or_else(|| io::Error::other("its address is not known any more"))
    }
}
