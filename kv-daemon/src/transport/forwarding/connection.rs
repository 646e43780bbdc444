//! One connection on which this node forwards requests. They are frames in the never-ending body of
//! a `POST` to `/raft/propose` or `/raft/propose-large`. The answers arrive in the response body,
//! which never ends either.

use std::sync::{Arc, Mutex};
use std::task::{Poll, ready};
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use futures_util::{Stream, StreamExt, stream};
use http_body_util::BodyExt;
use hyper::body::Incoming;
use hyper::header::{CONTENT_TYPE, HOST};
use hyper::{Request, StatusCode};
use kv_service::call::ForwardResult;
use kv_service::codec::decode_result;
use kv_service::frame::{read_answer, take_frame};
use raft_core::types::Time;
use tokio::sync::watch;
use tokio::time::{Instant, MissedTickBehavior, interval, sleep_until, timeout};

use super::outgoing::ForwardQueue;
use crate::transport::answer_timer::AnswerTimer;
use crate::transport::headers::{FRAMES_CONTENT_TYPE, insert_peer_headers};
use crate::transport::http1::{
    Connection, OpenConnection, PeerError, RequestSender, drive_connection, open_to_peer,
    read_refusal_reason, streaming_body,
};
use crate::transport::peer::Peer;
use crate::transport::queue::CHUNK_BYTES;
use crate::transport::shared::{Shared, lock, warn_malformed};

/// A connection that loses packets can be silent for so long, and still deliver its answers.
const SLOW_PEER_SILENCE: Duration = Duration::from_secs(4);
/// How often the [`AnswerTimer`] is asked.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// When it is dropped, the callers of its unanswered requests learn that their outcome is unknown.
pub(super) struct ForwardConnection {
    shared: Arc<Shared>,
    peer: Arc<Peer>,
    requests: Arc<ForwardQueue>,
    sent: Arc<Mutex<SentRequests>>,
    _sender: RequestSender,
    connection: Connection,
    answers: Incoming,
    /// The beginning of an answer.
    buffer: BytesMut,
    raft_stream_reconnects: watch::Receiver<u64>,
}

/// What the body of the request and the reader of the answers share.
#[derive(Default)]
struct SentRequests {
    timer: AnswerTimer,
    newest_id: u64,
    /// Whether the body ends after the request that is being written.
    is_retired: bool,
}

/// Why a connection is not used for further requests.
pub(super) enum End {
    /// Its answers are overdue. They may still come.
    Stalled,
    /// It has stayed silent after the Raft streams to the peer had to be replaced.
    Silent,
    /// It was closed, or the peer has sent something malformed.
    Broken,
}

impl ForwardConnection {
    /// Connects, and waits until the peer has accepted the `POST` with status 200.
    pub(super) async fn open(
        shared: &Arc<Shared>,
        peer: &Arc<Peer>,
        requests: &Arc<ForwardQueue>,
    ) -> Result<ForwardConnection, PeerError> {
        let OpenConnection { address, mut sender, mut connection } =
            open_to_peer(shared, peer).await?;
        let raft_stream_reconnects = peer.reconnect_count.subscribe();
        let sent = Arc::<Mutex<SentRequests>>::default();
        let mut request = Request::post(requests.path)
            .header(HOST, &address)
            .header(CONTENT_TYPE, FRAMES_CONTENT_TYPE)
            .body(streaming_body(request_chunks(shared.clone(), requests, sent.clone())))
            .map_err(|_| PeerError::Failed("its address is not valid in an HTTP header".into()))?;
        insert_peer_headers(shared.link_to(peer.id), request.headers_mut());

        let accept_timeout = shared.config.deadlines().work;
        let response = drive_connection(&mut connection, sender.send_request(request));
        let response = timeout(accept_timeout, response)
            .await
            .unwrap_or_else(|_| Err("no answer in time".to_owned()))
            .and_then(|response| response.map_err(|error| error.to_string()))
            .map_err(PeerError::Failed)?;
        let (status, answers) = (response.status(), response.into_body());
        if status != StatusCode::OK {
            let detail = drive_connection(&mut connection, read_refusal_reason(answers));
            let detail = timeout(accept_timeout, detail).await.ok().and_then(Result::ok);
            return Err(PeerError::from_response(status, detail.unwrap_or_default()));
        }
        Ok(ForwardConnection {
            shared: shared.clone(),
            peer: peer.clone(),
            requests: requests.clone(),
            sent,
            _sender: sender,
            connection,
            answers,
            buffer: BytesMut::new(),
            raft_stream_reconnects,
        })
    }

    /// Sends requests and receives answers until the connection fails or stalls.
    pub(super) async fn run(&mut self) -> End {
        self.run_until(AnswerTimer::is_stalled).await
    }

    /// Takes no more requests from the queue, and finishes those that it has taken.
    pub(super) async fn retire(mut self) {
        lock(&self.sent).is_retired = true;
        self.run_until(|timer, now| !timer.awaits_answer(now)).await;
    }

    async fn run_until(&mut self, is_overdue: fn(&AnswerTimer, Time) -> bool) -> End {
        let mut checks = interval(CHECK_INTERVAL);
        checks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        // This deadline is set when the Raft streams are reopened because the peer stopped answering.
        // If no data arrives before the deadline, we assume that this connection is stuck too.
        let mut silence_deadline: Option<Instant> = None;
        loop {
            let silent_for_too_long = async {
                match silence_deadline {
                    Some(at) => sleep_until(at).await,
                    None => std::future::pending().await,
                }
            };
            let frame = tokio::select! {
                // Read what has arrived before deciding that nothing has.
                biased;
                frame = drive_connection(&mut self.connection, self.answers.frame()) => frame,
                _ = self.raft_stream_reconnects.changed() => {
                    silence_deadline = Some(Instant::now() + self.silence_timeout());
                    continue;
                }
                () = silent_for_too_long => return End::Silent,
                _ = checks.tick() => {
                    if is_overdue(&lock(&self.sent).timer, self.shared.now()) {
                        return End::Stalled;
                    }
                    continue;
                }
            };
            silence_deadline = None;
            let Ok(Some(Ok(frame))) = frame else { return End::Broken };
            let Ok(data) = frame.into_data() else { continue };
            self.buffer.extend_from_slice(&data);
            if let Err(error) = self.deliver_answers() {
                warn_malformed(self.peer.id, "answer to a forwarded request", &error);
                return End::Broken;
            }
        }
    }

    /// Takes all complete answers out of the buffer and passes them to their callers.
    fn deliver_answers(&mut self) -> Result<(), String> {
        let now = self.shared.now();
        while let Some(frame) = take_frame(&mut self.buffer)? {
            let (id, result) = read_answer(frame)?;
            let result = decode_result(&result).map_err(|error| error.to_string())?;
            lock(&self.sent).timer.on_answer(id, now);
            self.requests.resolve(id, ForwardResult::Answered(result));
        }
        Ok(())
    }

    fn silence_timeout(&self) -> Duration {
        let is_slow = self.shared.local_node.get().is_some_and(|it| it.is_slow_peer(self.peer.id));
        self.requests.silence_timeout + if is_slow { SLOW_PEER_SILENCE } else { Duration::ZERO }
    }
}

impl Drop for ForwardConnection {
    fn drop(&mut self) {
        for id in lock(&self.sent).timer.unanswered() {
            self.requests.resolve(id, ForwardResult::Unanswered);
        }
    }
}

/// The body of the `POST`. A large request is handed over in pieces. hyper asks for the next one
/// only when the socket has taken the earlier ones, which shows that a slow upload is getting on.
fn request_chunks(
    shared: Arc<Shared>,
    requests: &Arc<ForwardQueue>,
    sent: Arc<Mutex<SentRequests>>,
) -> impl Stream<Item = Bytes> + use<> {
    let mut frames = requests.frames({
        let (shared, sent) = (shared.clone(), sent.clone());
        move |id, time_left| {
            let mut sent = lock(&sent);
            sent.timer.on_sent(id, shared.now() + time_left);
            sent.newest_id = id;
        }
    });
    let mut unwritten = Bytes::new();
    stream::poll_fn(move |context| {
        if !unwritten.is_empty() {
            let SentRequests { timer, newest_id, .. } = &mut *lock(&sent);
            timer.on_progress(*newest_id, shared.now());
        } else if lock(&sent).is_retired {
            return Poll::Ready(None);
        } else {
            let Some(Ok(chunk)) = ready!(frames.poll_next_unpin(context)) else {
                return Poll::Ready(None);
            };
            unwritten = chunk;
        }
        Poll::Ready(Some(unwritten.split_to(unwritten.len().min(CHUNK_BYTES))))
    })
}
