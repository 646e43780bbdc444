//! Sends snapshot chunks to a peer, one `POST /raft/install-snapshot` after the other. Chunks are
//! large, so they use a connection of their own, where they cannot delay other messages.
//!
//! The Raft core sends one chunk at a time, and sends it again if no answer arrives. So this module
//! keeps only the newest chunk. The answer arrives in the HTTP response, or later on the log stream
//! (the long-lived connection that carries appends and their answers).
//!
//! Value messages are sent in the same way, on another connection: the answer to a chunk may wait
//! for them.

use std::collections::VecDeque;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::BytesMut;
use hyper::header::{CONTENT_TYPE, HOST};
use hyper::{Request, StatusCode};
use raft_core::codec::{FrameDecoder, encode_frame};
use raft_core::message::Message;
use raft_core::transport::stream::PeerLink;
use raft_core::yielding::yield_if_due;
use tokio::sync::Notify;
use tokio::time::timeout;

use super::headers::{FRAMES_CONTENT_TYPE, KV_ADDRESS, insert_peer_headers, problem_detail};
use super::http1::{OpenConnection, PeerError, full_body, open_to_peer, open_to_peer_at};
use super::peer::Peer;
use super::shared::{Shared, lock};

/// How long it may take to send a chunk and receive its answer. With a larger value, a lost
/// connection delays the snapshot for longer. With too small a value, no chunk ever arrives over a
/// slow network.
const CHUNK_TIMEOUT: Duration = Duration::from_secs(10);
const ANSWER_BYTES_MAX: usize = 64 << 10;

/// The newest chunks or value messages for a peer that have not been sent yet.
pub(super) struct BulkQueue {
    chunks: Mutex<VecDeque<Message>>,
    count_max: usize,
    chunk_stored: Notify,
}

impl BulkQueue {
    pub(super) fn new(count_max: usize) -> BulkQueue {
        BulkQueue { chunks: Mutex::default(), count_max, chunk_stored: Notify::new() }
    }

    /// Stores a newer message. Returns whether it replaced one that was not sent.
    pub(super) fn put(&self, chunk: Message) -> bool {
        let mut chunks = lock(&self.chunks);
        chunks.push_back(chunk);
        self.chunk_stored.notify_one();
        self.count_max < chunks.len() && chunks.pop_front().is_some()
    }

    async fn take(&self) -> Message {
        loop {
            let chunk = lock(&self.chunks).pop_front();
            match chunk {
                Some(chunk) => return chunk,
                None => self.chunk_stored.notified().await,
            }
        }
    }
}

/// Sends the chunks for this peer until the node stops.
pub(super) async fn run(shared: Arc<Shared>, peer: Arc<Peer>, queue_of: fn(&Peer) -> &BulkQueue) {
    let mut stopping = shared.stopping.subscribe();
    tokio::select! {
        () = send_chunks(&shared, &peer, queue_of(&peer)) => {}
        _ = stopping.wait_for(|stop| *stop) => {}
    }
}

async fn send_chunks(shared: &Arc<Shared>, peer: &Arc<Peer>, queue: &BulkQueue) {
    let mut connection = None;
    let mut reconnects = peer.reconnect_count.subscribe();
    loop {
        let chunk = queue.take().await;
        // This node has several connections to the peer. If a stuck Raft stream is replaced
        // while the chunk is being sent, the connection for snapshots is probably stuck too, so
        // give up without waiting for the timeout. Reconnects before this point do not count.
        reconnects.mark_unchanged();
        let send_result = tokio::select! {
            sent = timeout(CHUNK_TIMEOUT, send_chunk(shared, peer, &mut connection, &chunk)) => sent,
            _ = reconnects.changed() => {
                Ok(Err(PeerError::Failed("the connection for snapshots is stuck".to_owned())))
            }
        };
        let error = match send_result {
            Ok(Ok(())) => continue,
            Ok(Err(error)) => error,
            Err(_) => PeerError::Failed("no answer in time".to_owned()),
        };
        connection = None;
        *lock(&peer.address_hint) = None;
        if matches!(error, PeerError::NotConnected(..) | PeerError::Failed(_)) {
            peer.dropped_chunks.fetch_add(1, Ordering::Relaxed);
        }
        peer.record_request_error(error);
        peer.reachability.wait_to_retry().await;
    }
}

/// Sends one chunk and delivers its answer to the core. Keeps the connection for the next chunk.
async fn send_chunk(
    shared: &Shared,
    peer: &Peer,
    kept_connection: &mut Option<OpenConnection>,
    chunk: &Message,
) -> Result<(), PeerError> {
    let connection = match kept_connection {
        Some(kept_connection) if !kept_connection.sender.is_closed() => kept_connection,
        _ => {
            let hint = chunk.body.side().and_then(|_| lock(&peer.address_hint).clone());
            kept_connection.insert(match hint {
                Some(address) => open_to_peer_at(shared, address).await?,
                None => open_to_peer(shared, peer).await?,
            })
        }
    };
    let mut frame = BytesMut::new();
    encode_frame(shared.config.cluster, chunk, &mut frame);
    yield_if_due();
    peer.sent_snapshot_bytes.fetch_add(frame.len() as u64, Ordering::Relaxed);
    let mut request = Request::post(format!("/raft/{}", chunk.body.kind()))
        .header(HOST, connection.address.as_str())
        .header(CONTENT_TYPE, FRAMES_CONTENT_TYPE)
        .body(full_body(frame.freeze()))
        .map_err(|error| PeerError::Failed(error.to_string()))?;
    let link = shared.link_to(peer.id);
    insert_peer_headers(link, request.headers_mut());
    if let Some(address) = shared.own_address_header() {
        request.headers_mut().insert(KV_ADDRESS, address);
    }
    let response = connection.exchange(request, ANSWER_BYTES_MAX).await;
    let (status, body) = response.map_err(PeerError::Failed)?;
    match status {
        StatusCode::OK => {
            let decoder = FrameDecoder::new(ANSWER_BYTES_MAX);
            let answer = match decoder.decode(&mut BytesMut::from(&body[..])) {
                Ok(Some((cluster, answer)))
                    if PeerLink { cluster, from: answer.from, to: answer.to }
                        == link.reversed() =>
                {
                    answer
                }
                _ => return Err(PeerError::Failed("the answer is not valid".to_owned())),
            };
            peer.reachability.record_success();
            shared.deliver(vec![answer]);
            Ok(())
        }
        StatusCode::NO_CONTENT => {
            peer.reachability.record_success();
            Ok(())
        }
        other => Err(PeerError::from_response(other, problem_detail(&body))),
    }
}
