//! The two streams that this node opens to a peer: the control stream for small messages such as
//! heartbeats, and the log stream for log entries. Both carry this node's requests and the peer's
//! answers. They are opened together when there is something to send, and closed together when one
//! of them fails.
//!
//! Each stream begins as an HTTP/1.1 request for an upgrade, `GET /raft/control` or
//! `GET /raft/log`. After the response `101` the connection carries framed Raft messages. No
//! message is sent before that response, so a peer that refuses a stream gets no message on it.

use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::try_join;
use hyper::header::{CONNECTION, CONTENT_TYPE, HOST, SERVER, UPGRADE};
use hyper::{HeaderMap, Request, StatusCode};
use kv_client::internal::tls_errors::is_needs_tls;
use raft_core::internal::StallDetector;
use raft_core::transport::stream::{Direction, Incoming, Outgoing, StreamKind};
use raft_core::types::Time;
use tokio::sync::Notify;
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep, timeout};

use super::append_timer::AppendTimer;
use super::config::PeersConfig;
use super::headers::{KV_ADDRESS, PROBLEM_CONTENT_TYPE, UPGRADE_PROTOCOL, insert_peer_headers};
use super::http1::{
    OpenConnection, PeerError, drive_connection, error_text, full_body, open_to_peer,
    read_refusal_reason,
};
use super::levels::Program;
use super::peer::Peer;
use super::shared::{Shared, lock};
use super::stalls;
use super::stream_io::{MessageReader, MessageWriter, Socket, UpgradedStream};
use crate::spawn;

/// If the streams break within this time after they were opened, that counts as a failed connection
/// attempt, so the next attempt is delayed by a backoff.
const STABLE_DURATION_MIN: Duration = Duration::from_secs(1);
/// The maximum total size of the queued control messages.
const QUEUED_CONTROL_BYTES_MAX: u64 = 64 << 10;
/// The maximum total size of the queued appends. An empty queue accepts one message of any size.
/// This limit is rarely reached, because Raft stops sending to a peer long before this
/// many bytes are unacknowledged.
const QUEUED_LOG_BYTES_MAX: u64 = 128 << 20;
/// The largest answer that is accepted. Answers are small.
const ANSWER_BYTES_MAX: usize = 64 << 10;

/// The writers of both streams. While the streams are not open, they queue messages.
pub(super) struct OpenedStreams {
    control: MessageWriter,
    log: MessageWriter,
    /// Tells when the log stream has stalled.
    pub(super) append_timer: Mutex<AppendTimer>,
    /// Notified when a message was queued while the streams were not open.
    pub(super) message_queued: Notify,
}

enum StreamEnd {
    /// The peer has not answered on the control stream in time.
    AnswerOverdue,
    /// The peer answers heartbeats, but no appends.
    LogStalled,
    /// One of the connections broke, for this reason.
    Broken(String),
    /// This node is stopping.
    Stopping,
}

impl OpenedStreams {
    pub(super) fn new(config: &PeersConfig) -> OpenedStreams {
        let new_outgoing = |bytes_max| {
            // Wait 25 % longer than `answer_timeout` (the election timeout), because a peer may
            // answer late while it is busy.
            Outgoing::new(config.cluster, bytes_max, config.answer_timeout * 5 / 4)
        };
        OpenedStreams {
            control: MessageWriter::new(new_outgoing(QUEUED_CONTROL_BYTES_MAX)),
            log: MessageWriter::new(new_outgoing(QUEUED_LOG_BYTES_MAX)),
            append_timer: Mutex::new(AppendTimer::new(config.deadlines().work)),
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
    // Whether the previous streams were closed because the peer did not answer in time. If so, this
    // node's other connections to the peer may be stuck too. `notify_streams_replaced` tells the
    // tasks of those connections as soon as new streams are open.
    let mut answer_was_overdue = false;
    let mut stall_detector = StallDetector::default();
    loop {
        while !peer.opened_streams.has_queued_messages() {
            tokio::select! {
                () = peer.opened_streams.message_queued.notified() => {}
                _ = stopping.wait_for(|stop| *stop) => return,
            }
        }
        let open_both = try_join(
            open_stream(&shared, &peer, StreamKind::Control),
            open_stream(&shared, &peer, StreamKind::Log),
        );
        match open_both.await {
            Ok((control, log)) => {
                peer.reachability.record_success();
                peer.opened_streams
                    .control
                    .with_outgoing(|outgoing| outgoing.on_connect(shared.now()));
                if std::mem::take(&mut answer_was_overdue) {
                    peer.notify_streams_replaced();
                }
                let opened_at = Instant::now();
                match exchange_messages(&shared, &peer, control, log, &mut stall_detector).await {
                    StreamEnd::AnswerOverdue => {
                        answer_was_overdue = true;
                        peer.record_unreachable("no answer in time");
                    }
                    StreamEnd::LogStalled => peer.record_stall("the log stream"),
                    StreamEnd::Broken(reason) => {
                        log::debug!("the streams to {} ended: {reason}", peer.id);
                        if opened_at.elapsed() < STABLE_DURATION_MIN {
                            peer.record_unreachable(&reason);
                        } else {
                            peer.error_count.fetch_add(1, Ordering::Relaxed);
                        }
                        shared.handle_broken_connection(&peer);
                    }
                    StreamEnd::Stopping => return,
                }
            }
            Err(error) => peer.record_request_error(error),
        }
        // Drop the queued messages: they will be out of date when the peer can be reached again.
        peer.opened_streams.control.disconnect();
        peer.opened_streams.log.disconnect();
        lock(&peer.opened_streams.append_timer).reset();
        stalls::report(&shared, peer.id, stall_detector.record_close());
        peer.reachability.wait_to_retry().await;
    }
}

async fn open_stream(shared: &Shared, peer: &Peer, kind: StreamKind) -> Result<Socket, PeerError> {
    let connection = open_to_peer(shared, peer).await?;
    match timeout(shared.config.deadlines().brief, upgrade(shared, peer, kind, connection)).await {
        Ok(result) => result,
        Err(_) => Err(PeerError::Failed("no answer in time".to_owned())),
    }
}

/// Explains an answer that shows an HTTP proxy: it refuses the upgrade, or leaves its headers out.
fn proxy_refusal(status: StatusCode, headers: &HeaderMap) -> Option<String> {
    let is_from_node = headers.get(CONTENT_TYPE) == Some(&PROBLEM_CONTENT_TYPE);
    let is_refusal = matches!(status.as_u16(), 400 | 403 | 405 | 501) && !is_from_node;
    (is_refusal || status == StatusCode::UPGRADE_REQUIRED).then(|| {
        let name = headers.get(SERVER).and_then(|it| it.to_str().ok());
        format!(
            "a proxy{} does not pass `Upgrade: kv-raft` on ({status}): let it treat the port as plain TCP, \
             in Kubernetes with `appProtocol: tcp`",
            name.map_or(String::new(), |it| format!(" ({it:.40})"))
        )
    })
}

/// Asks the peer to accept the stream on this connection, and waits until it has.
async fn upgrade(
    shared: &Shared,
    peer: &Peer,
    kind: StreamKind,
    open_connection: OpenConnection,
) -> Result<Socket, PeerError> {
    let to_peer_error = |error: &dyn std::fmt::Display| PeerError::Failed(error.to_string());
    let OpenConnection { address, mut sender, connection } = open_connection;
    let mut request = Request::get(format!("/raft/{}", kind.name()))
        .header(HOST, &address)
        .header(CONNECTION, "upgrade")
        .header(UPGRADE, UPGRADE_PROTOCOL)
        .body(full_body(Bytes::new()))
        .map_err(|error| to_peer_error(&error))?;
    insert_peer_headers(shared.link_to(peer.id), request.headers_mut());
    shared.program.get().inspect(|program| program.insert_headers(request.headers_mut()));
    if let Some(own_address) = shared.own_address_header() {
        request.headers_mut().insert(KV_ADDRESS, own_address);
    }

    let mut connection = connection.with_upgrades();
    let response = drive_connection(&mut connection, sender.send_request(request)).await;
    let response =
        response.and_then(|it| it.map_err(|it| error_text(&it))).map_err(PeerError::Failed)?;
    let status = response.status();
    if status != StatusCode::SWITCHING_PROTOCOLS {
        let proxy_refusal = proxy_refusal(status, response.headers());
        let detail =
            drive_connection(&mut connection, read_refusal_reason(response.into_body())).await;
        let detail = detail.unwrap_or_default();
        return Err(match proxy_refusal.filter(|_| !is_needs_tls(&detail)) {
            Some(why) => PeerError::RefusedByProxy(why),
            None => PeerError::from_response(status, detail),
        });
    }
    let program = Program::from_headers(response.headers());
    lock(&peer.program).insert(program).check("that node").map_err(PeerError::Refused)?;
    let upgraded = drive_connection(&mut connection, hyper::upgrade::on(response)).await;
    let upgraded =
        upgraded.map_err(|error| to_peer_error(&error))?.map_err(|error| to_peer_error(&error))?;
    UpgradedStream::new(upgraded)
        .and_then(UpgradedStream::into_socket)
        .map_err(|error| to_peer_error(&error))
}

/// Sends requests and receives answers until one of the streams ends.
async fn exchange_messages(
    shared: &Arc<Shared>,
    peer: &Arc<Peer>,
    control: Socket,
    log: Socket,
    stall_detector: &mut StallDetector,
) -> StreamEnd {
    let streams = &peer.opened_streams;
    let new_incoming = |kind| {
        Incoming::new(
            shared.link_to(peer.id).reversed(),
            kind,
            Direction::Answers,
            ANSWER_BYTES_MAX,
        )
    };
    let deliver = |now, answers| {
        lock(&streams.append_timer).on_answers(now, Vec::as_slice(&answers));
        shared.deliver(answers);
    };
    let control_reader = MessageReader::new(control.read_half, new_incoming(StreamKind::Control));
    let read_control = control_reader.deliver_all(|answers| {
        let now = shared.now();
        streams.control.with_outgoing(|outgoing| {
            answers.iter().for_each(|answer| outgoing.on_message(now, answer));
        });
        deliver(now, answers);
    });
    let read_log = MessageReader::new(log.read_half, new_incoming(StreamKind::Log))
        .deliver_all(|answers| deliver(shared.now(), answers));
    // The thread that sends a message usually writes it to the socket at once (`flush` in
    // `stream_io.rs`), but leaves large appends in the queue. The task below writes whatever is
    // left in the queue of the log stream. The task runs on the `bulk` runtime (the threads for
    // slow work), so that large appends delay neither heartbeats nor fast client requests.
    let writing_peer = peer.clone();
    let write_log = spawn::task_on(&shared.threads.bulk, async move {
        writing_peer.opened_streams.log.write_to(log.write_half).await
    });
    let mut write_log = AbortOnDrop(write_log);
    let mut stopping = shared.stopping.subscribe();
    tokio::select! {
        // Poll in this order, so that answers that have already arrived are read before the check
        // for an overdue answer.
        biased;
        error = streams.control.write_to(control.write_half) => StreamEnd::Broken(error.to_string()),
        reason = read_control => StreamEnd::Broken(reason),
        reason = read_log => StreamEnd::Broken(reason),
        _ = &mut write_log.0 => StreamEnd::Broken("writing to the log stream failed".to_owned()),
        end = wait_for_overdue_answer(shared, peer) => end,
        never = stalls::watch(shared, peer.id, log.monitor, stall_detector) => match never {},
        _ = stopping.wait_for(|stop| *stop) => StreamEnd::Stopping,
    }
}

/// Returns when an answer of the peer on either stream is overdue.
async fn wait_for_overdue_answer(shared: &Shared, peer: &Peer) -> StreamEnd {
    loop {
        let answer_deadline =
            peer.opened_streams.control.with_outgoing(|outgoing| outgoing.answer_deadline());
        let now = shared.now();
        if answer_deadline <= now {
            return StreamEnd::AnswerOverdue;
        }
        if lock(&peer.opened_streams.append_timer).is_stalled() {
            return StreamEnd::LogStalled;
        }
        if answer_deadline == Time::NEVER {
            // The streams are open and no answer is outstanding, so the peer is reachable. Record
            // this again, although `run` has done so: an older probe (a test connection, see
            // `shared.rs`) may have failed late and marked the peer as unreachable.
            peer.reachability.record_success();
        }
        // Sleep at most `answer_timeout`, so that a request sent meanwhile cannot become overdue
        // before we wake.
        sleep(answer_deadline.since(now).min(shared.config.answer_timeout)).await;
    }
}

/// Cancels a spawned task when this guard is dropped.
pub(super) struct AbortOnDrop<T>(pub(super) JoinHandle<T>);

impl<T> Drop for AbortOnDrop<T> {
    fn drop(&mut self) {
        self.0.abort();
    }
}
