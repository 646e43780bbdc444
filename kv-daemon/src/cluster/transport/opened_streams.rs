//! The two streams that this node opens to a peer, control and log. They carry this node's
//! requests, and the peer's answers. They are opened together when there is something to send, and
//! closed together when one of them fails.
//!
//! Each begins as an HTTP/1.1 request for an upgrade, `GET /raft/control` or `GET /raft/log`. After
//! the response `101` the connection carries frames. No message is sent before that response, so a
//! peer that refuses a stream has received no message on it.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::try_join;
use hyper::header::{CONNECTION, HOST, UPGRADE};
use hyper::{Request, StatusCode};
use raft_core::transport::stream::{Incoming, Outgoing, StreamKind, Traffic};
use raft_core::types::Time;
use tokio::sync::Notify;
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep, timeout};

use crate::cluster::transport::config::PeersConfig;
use crate::cluster::transport::headers::{KV_ADDRESS, UPGRADE_PROTOCOL, insert_peer_headers};
use crate::cluster::transport::http1::{
    OpenConnection, PeerError, drive, full_body, open_to, read_refusal,
};
use crate::cluster::transport::peer::Peer;
use crate::cluster::transport::shared::Shared;
use crate::cluster::transport::stream_io::{MessageReader, MessageWriter, Socket, UpgradedStream};

/// How long a peer may take to accept a stream. A larger value delays reconnecting after a network
/// failure.
const ACCEPT_TIMEOUT: Duration = Duration::from_millis(500);
/// If the streams break within this time after they were opened, that counts as a failed connection
/// attempt, so the next attempt is delayed by a backoff.
const STABLE_DURATION_MIN: Duration = Duration::from_secs(1);
/// The maximum total size of the queued control messages.
const QUEUED_CONTROL_BYTES_MAX: u64 = 64 << 10;
/// The maximum total size of the queued appends. An empty queue accepts one message of any size.
/// The core keeps far fewer bytes unacknowledged, so this limit is rarely reached.
const QUEUED_LOG_BYTES_MAX: u64 = 128 << 20;
/// The largest answer that is accepted. Answers are small.
const ANSWER_BYTES_MAX: usize = 64 << 10;

/// The writers of both streams. While the streams are not open, they queue messages.
pub(super) struct OpenedStreams {
    control: MessageWriter,
    log: MessageWriter,
    /// Notified when a message was queued while the streams were not open.
    pub(super) message_queued: Notify,
}

enum StreamEnd {
    /// The peer has not answered on the control stream in time.
    AnswerOverdue,
    /// One of the connections broke, for this reason.
    Broken(String),
    /// This node is stopping.
    Stopping,
}

impl OpenedStreams {
    pub(super) fn new(config: &PeersConfig) -> OpenedStreams {
        let outgoing = |bytes_max| {
            // Wait 25 % longer than `answer_timeout` (the election timeout), because a peer may
            // answer late while it is busy.
            Outgoing::new(config.cluster, bytes_max, config.answer_timeout * 5 / 4)
        };
        OpenedStreams {
            control: MessageWriter::new(outgoing(QUEUED_CONTROL_BYTES_MAX)),
            log: MessageWriter::new(outgoing(QUEUED_LOG_BYTES_MAX)),
            message_queued: Notify::new(),
        }
    }

    pub(super) fn writer(&self, kind: StreamKind) -> &MessageWriter {
        match kind {
            StreamKind::Control => &self.control,
            StreamKind::Log => &self.log,
        }
    }

    fn has_queued_messages(&self) -> bool {
        let has_queued =
            |writer: &MessageWriter| !writer.with_outgoing(|outgoing| outgoing.is_empty());
        has_queued(&self.control) || has_queued(&self.log)
    }
}

/// Opens the streams when there is something to send, and again after they fail, until the node
/// stops.
pub(super) async fn run(shared: Arc<Shared>, peer: Arc<Peer>) {
    let mut stopping = shared.stopping.subscribe();
    // Set when the last streams were closed because an answer was overdue. Other connections with
    // this peer may be stuck in the same way.
    let mut answer_was_overdue = false;
    loop {
        while !peer.streams.has_queued_messages() {
            tokio::select! {
                () = peer.streams.message_queued.notified() => {}
                _ = stopping.wait_for(|stop| *stop) => return,
            }
        }
        let opened = try_join(
            open(&shared, &peer, StreamKind::Control),
            open(&shared, &peer, StreamKind::Log),
        );
        match opened.await {
            Ok((control, log)) => {
                peer.reachability.record_success();
                peer.streams.control.with_outgoing(|outgoing| outgoing.on_connect(shared.now()));
                if std::mem::take(&mut answer_was_overdue) {
                    peer.notify_streams_replaced();
                }
                let opened_at = Instant::now();
                match exchange_messages(&shared, &peer, control, log).await {
                    StreamEnd::AnswerOverdue => {
                        answer_was_overdue = true;
                        peer.record_failure("no answer in time");
                    }
                    StreamEnd::Broken(reason) => {
                        log::debug!("the streams to {} ended: {reason}", peer.id);
                        if opened_at.elapsed() < STABLE_DURATION_MIN {
                            peer.record_failure(&reason);
                        } else {
                            peer.errors.fetch_add(1, Ordering::Relaxed);
                        }
                        shared.handle_broken_connection(&peer);
                    }
                    StreamEnd::Stopping => return,
                }
            }
            Err(error) => peer.record_error(error),
        }
        // By the time the peer can be reached again, the queued messages are out of date.
        peer.streams.control.disconnect();
        peer.streams.log.disconnect();
        peer.reachability.wait_to_retry().await;
    }
}

async fn open(shared: &Shared, peer: &Peer, kind: StreamKind) -> Result<Socket, PeerError> {
    let connection = open_to(shared, peer).await?;
    match timeout(ACCEPT_TIMEOUT, upgrade(shared, peer, kind, connection)).await {
        Ok(opened) => opened,
        Err(_) => Err(PeerError::Failed("no answer in time".to_owned())),
    }
}

/// Asks the peer to accept the stream on this connection, and waits until it has.
async fn upgrade(
    shared: &Shared,
    peer: &Peer,
    kind: StreamKind,
    opened: OpenConnection,
) -> Result<Socket, PeerError> {
    let failed = |error: &dyn std::fmt::Display| PeerError::Failed(error.to_string());
    let OpenConnection { address, mut sender, connection } = opened;
    let mut request = Request::get(format!("/raft/{}", kind.name()))
        .header(HOST, address)
        .header(CONNECTION, "upgrade")
        .header(UPGRADE, UPGRADE_PROTOCOL)
        .body(full_body(Bytes::new()))
        .map_err(|error| failed(&error))?;
    insert_peer_headers(shared.link_to(peer.id), request.headers_mut());
    if let Some(own_address) = shared.own_address() {
        request.headers_mut().insert(KV_ADDRESS, own_address);
    }

    let mut connection = connection.with_upgrades();
    let response = drive(&mut connection, sender.send_request(request)).await;
    let response = response.map_err(|error| failed(&error))?.map_err(|error| failed(&error))?;
    let status = response.status();
    if status != StatusCode::SWITCHING_PROTOCOLS {
        let detail = drive(&mut connection, read_refusal(response.into_body())).await;
        return Err(PeerError::from_response(status, detail.unwrap_or_default()));
    }
    let upgraded = drive(&mut connection, hyper::upgrade::on(response)).await;
    let upgraded = upgraded.map_err(|error| failed(&error))?.map_err(|error| failed(&error))?;
    UpgradedStream::new(upgraded)
        .and_then(UpgradedStream::into_socket)
        .map_err(|error| failed(&error))
}

/// Sends requests and receives answers until one of the streams ends.
async fn exchange_messages(
    shared: &Arc<Shared>,
    peer: &Arc<Peer>,
    control: Socket,
    log: Socket,
) -> StreamEnd {
    let streams = &peer.streams;
    let incoming = |kind| {
        Incoming::new(shared.link_to(peer.id).reversed(), kind, Traffic::Answers, ANSWER_BYTES_MAX)
    };
    let control_reader = MessageReader::new(control.reading, incoming(StreamKind::Control));
    let read_control = control_reader.deliver_all(|answers| {
        let now = shared.now();
        streams.control.with_outgoing(|outgoing| {
            answers.iter().for_each(|answer| outgoing.on_message(now, answer));
        });
        shared.deliver(answers);
    });
    let read_log = MessageReader::new(log.reading, incoming(StreamKind::Log))
        .deliver_all(|answers| shared.deliver(answers));
    // Bytes that `flush` (`stream_io.rs`) did not write, such as large appends, are written on the
    // `bulk` runtime, where they delay neither heartbeats nor fast client requests.
    let writing_peer = peer.clone();
    let write_log = shared
        .threads
        .bulk
        .spawn(async move { writing_peer.streams.log.write_to(log.writing).await });
    let mut write_log = AbortOnDrop(write_log);
    let mut stopping = shared.stopping.subscribe();
    tokio::select! {
        // Poll in this order, so that answers that have already arrived are read before the check
        // for an overdue answer.
        biased;
        error = streams.control.write_to(control.writing) => StreamEnd::Broken(error.to_string()),
        reason = read_control => StreamEnd::Broken(reason),
        reason = read_log => StreamEnd::Broken(reason),
        _ = &mut write_log.0 => StreamEnd::Broken("writing to the log stream failed".to_owned()),
        () = wait_for_overdue_answer(shared, peer) => StreamEnd::AnswerOverdue,
        _ = stopping.wait_for(|stop| *stop) => StreamEnd::Stopping,
    }
}

/// Returns when an answer of the peer on the control stream is overdue.
async fn wait_for_overdue_answer(shared: &Shared, peer: &Peer) {
    loop {
        let answer_deadline =
            peer.streams.control.with_outgoing(|outgoing| outgoing.answer_deadline());
        let now = shared.now();
        if answer_deadline <= now {
            return;
        }
        if answer_deadline == Time::NEVER {
            // No answer is outstanding, so the peer is reachable. Record that again, because a
            // probe (a test connection, see `shared.rs`) might have failed while these streams were
            // being opened.
            peer.reachability.record_success();
        }
        // Sleep at most `answer_timeout`, so that a request sent meanwhile cannot become overdue
        // before we wake.
        sleep(answer_deadline.since(now).min(shared.config.answer_timeout)).await;
    }
}

/// A task on another runtime that is cancelled when this is dropped.
struct AbortOnDrop<T>(JoinHandle<T>);

impl<T> Drop for AbortOnDrop<T> {
    fn drop(&mut self) {
        self.0.abort();
    }
}
