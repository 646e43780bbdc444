//! A stream of messages between two nodes, without the IO: framing, the bounded queue of messages
//! to send, and the detection of a lost connection. The transport supplies the clock and the
//! connection, which may be any byte stream.
//!
//! A node opens two streams to each peer ([`StreamKind`]), so that urgent messages never wait
//! behind large ones or behind a disk write. The node sends its requests on these streams, and each
//! answer comes back on the stream of its request. Each end of a stream has an [`Outgoing`] and an
//! [`Incoming`] half:
//!
//! ```text
//! node that opened it                                    peer
//!   Outgoing  --- requests: frames of codec::frame --->  Incoming
//!   Incoming  <-------------- answers -----------------  Outgoing
//! ```
//!
//! TCP may take minutes to notice that a peer is gone, and just as long to resume sending after a
//! network outage. Streams notice a lost peer sooner, because a working peer answers heartbeats,
//! probes, pre-votes and read index requests promptly. If no answer comes for some time, the node closes
//! both streams and opens new ones ([`Outgoing::answer_deadline`]).

use std::collections::VecDeque;
use std::io::IoSlice;
use std::time::Duration;

use bytes::BytesMut;

use crate::codec::{FrameBuffer, FrameDecoder};
use crate::message::{Body, Message, Side};
use crate::state_machine::Malformed;
use crate::types::{ClusterId, Entry, NodeId, Time};

/// The kind of messages on a stream.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum StreamKind {
    /// Votes, heartbeats, probes and read indexes. They are small, and the thread that reads them never
    /// waits.
    Control,
    /// Appends. The thread that reads them might wait for the disk before it continues.
    Log,
}

/// One of the two directions of a stream, named after what it carries.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Direction {
    /// Requests, from the node that opened the stream.
    Requests,
    /// Answers, from the peer that accepted the stream.
    Answers,
}

/// Says which node sends on a stream, which node receives, and which cluster both belong to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PeerLink {
    /// The cluster of both nodes.
    pub cluster: ClusterId,
    /// The sender.
    pub from: NodeId,
    /// The receiver.
    pub to: NodeId,
}

/// The sending half: queued messages, and encoded ones that are not written yet.
#[derive(Debug)]
pub struct Outgoing {
    cluster: ClusterId,
    queue: VecDeque<Message>,
    queue_bytes: u64,
    queue_bytes_max: u64,
    encoded: FrameBuffer,
    answer_timeout: Duration,
    /// The time at which this node began to wait for an answer to a heartbeat, pre-vote or read
    /// index request. `None` if the node is not waiting.
    unanswered_since: Option<Time>,
    /// The heartbeat whose answer will measure the round trip: its id, and when it was queued.
    timed_heartbeat: Option<(u64, Time)>,
    round_trip: Option<Duration>,
}

/// The receiving half: decodes bytes to messages.
#[derive(Debug)]
pub struct Incoming {
    link: PeerLink,
    kind: StreamKind,
    direction: Direction,
    decoder: FrameDecoder,
    buffer: BytesMut,
    /// Whether the buffer was enlarged for a large frame. Such a buffer is freed once empty.
    is_buffer_large: bool,
    /// Whether the length of the incomplete frame in the buffer is known to be right.
    is_length_checked: bool,
}

/// About how many bytes are encoded at a time: enough for one write to the connection. The other
/// messages stay in the queue, where a newer heartbeat can still replace an older one.
const ENCODE_AHEAD_BYTES: usize = 256 << 10;

/// The minimum free space in the receive buffer before each read.
const READ_BYTES_MIN: usize = 64 << 10;

/// The most bytes reserved at once for a large frame. The limit is needed because a peer may
/// announce a frame length and never send that many bytes.
const RESERVED_BYTES_MAX: usize = 64 << 20;

/// A receive buffer that has grown beyond this size is released once it is empty.
const KEPT_BUFFER_BYTES_MAX: usize = 1 << 20;

impl StreamKind {
    /// Both kinds, in the order in which they are opened.
    pub const ALL: [StreamKind; 2] = [StreamKind::Control, StreamKind::Log];

    /// The stream for a message; `None` for a snapshot chunk, which would delay other messages on
    /// either stream, and for all side messages but probes and their answers.
    pub fn of(body: &Body) -> Option<StreamKind> {
        match body {
            Body::InstallSnapshot { .. } => None,
            Body::Side(side) => side.is_probe_or_echo().then_some(StreamKind::Control),
            Body::Append { .. } | Body::AppendReply { .. } | Body::SnapshotReply { .. } => {
                Some(StreamKind::Log)
            }
            Body::PreVote { .. }
            | Body::PreVoteReply { .. }
            | Body::RequestVote { .. }
            | Body::VoteReply { .. }
            | Body::Heartbeat { .. }
            | Body::HeartbeatReply { .. }
            | Body::TimeoutNow { .. }
            | Body::ReadIndex
            | Body::ReadIndexReply { .. } => Some(StreamKind::Control),
        }
    }

    /// `control` or `log`.
    pub fn name(self) -> &'static str {
        match self {
            StreamKind::Control => "control",
            StreamKind::Log => "log",
        }
    }
}

impl Outgoing {
    /// Creates an empty queue that holds up to `queue_bytes_max` bytes. An empty queue accepts a
    /// message of any size. The connection counts as lost when a heartbeat, pre-vote or read index
    /// request stays unanswered for `answer_timeout`.
    pub fn new(cluster: ClusterId, queue_bytes_max: u64, answer_timeout: Duration) -> Outgoing {
        Outgoing {
            cluster,
            queue: VecDeque::new(),
            queue_bytes: 0,
            queue_bytes_max,
            encoded: FrameBuffer::default(),
            answer_timeout,
            unanswered_since: None,
            timed_heartbeat: None,
            round_trip: None,
        }
    }

    /// Queues a message; `false` if there is no room and it was dropped. A heartbeat replaces any
    /// queued heartbeat, because only the newest one matters.
    pub fn push(&mut self, now: Time, message: Message) -> bool {
        let is_heartbeat = |it: &Message| matches!(it.body, Body::Heartbeat { .. });
        if is_heartbeat(&message) {
            self.remove_queued(is_heartbeat);
        }
        let bytes = message_size(&message);
        if !self.queue.is_empty() && self.queue_bytes_max < self.queue_bytes + bytes {
            return false;
        }
        match &message.body {
            Body::Heartbeat { .. } => {
                self.timed_heartbeat.get_or_insert((message.id, now));
                self.unanswered_since.get_or_insert(now);
            }
            Body::PreVote { .. } | Body::ReadIndex => {
                self.unanswered_since.get_or_insert(now);
            }
            Body::Side(side) if side.is_probe() => {
                self.unanswered_since.get_or_insert(now);
            }
            _ => {}
        }
        self.queue_bytes += bytes;
        self.queue.push_back(message);
        true
    }

    /// Whether everything is written.
    pub fn is_empty(&self) -> bool {
        self.queue.is_empty() && self.encoded.is_empty()
    }

    /// About how many bytes are waiting to be written.
    pub fn waiting_bytes(&self) -> u64 {
        self.queue_bytes + self.encoded.len() as u64
    }

    /// The bytes to write next, in order; empty when everything is written.
    pub fn slices(&mut self) -> Vec<IoSlice<'_>> {
        while self.encoded.len() < ENCODE_AHEAD_BYTES
            && let Some(message) = self.queue.pop_front()
        {
            self.queue_bytes -= message_size(&message);
            self.encoded.put(self.cluster, &message);
        }
        self.encoded.slices()
    }

    /// Records that the first `bytes` bytes of [`slices`](Outgoing::slices) were written.
    pub fn advance(&mut self, bytes: usize) {
        self.encoded.advance(bytes);
    }

    /// Call this when a connection has opened. Restarts the answer timeout, if it is running.
    pub fn on_connect(&mut self, now: Time) {
        self.unanswered_since = self.unanswered_since.map(|_| now);
        self.timed_heartbeat = self.timed_heartbeat.map(|(id, _)| (id, now));
    }

    /// Call this for each message from the peer on this stream. Clears the answer timeout.
    pub fn on_message(&mut self, now: Time, message: &Message) {
        self.unanswered_since = None;
        if matches!(message.body, Body::HeartbeatReply { .. })
            && let Some((_, queued_at)) = self.timed_heartbeat.take_if(|(id, _)| *id <= message.id)
        {
            let sample = now.since(queued_at);
            // An exponential moving average: the new value has a weight of 1/8.
            self.round_trip = Some(self.round_trip.map_or(sample, |it| it - it / 8 + sample / 8));
        }
    }

    /// The time at which the connection counts as lost, unless the peer sends something first.
    /// `Time::NEVER` if no answer is outstanding.
    pub fn answer_deadline(&self) -> Time {
        self.unanswered_since.map_or(Time::NEVER, |since| since + self.answer_timeout)
    }

    /// The average time between a heartbeat and its answer; `None` before the first answer.
    pub fn round_trip(&self) -> Option<Duration> {
        self.round_trip
    }

    /// Call this when the connection is lost. Drops all queued messages: the consensus core resends
    /// those that still matter. Returns how many messages were still in the queue.
    pub fn reset(&mut self) -> u64 {
        let dropped = self.queue.len() as u64;
        self.queue.clear();
        self.queue_bytes = 0;
        self.encoded.clear();
        self.unanswered_since = None;
        self.timed_heartbeat = None;
        dropped
    }

    fn remove_queued(&mut self, is_obsolete: impl Fn(&Message) -> bool) {
        if self.queue.iter().any(&is_obsolete) {
            self.queue.retain(|message| !is_obsolete(message));
            self.queue_bytes = self.queue.iter().map(message_size).sum();
        }
    }
}

impl Incoming {
    /// The receiving half of a new stream. In `link`, the other node is the sender. Frames larger
    /// than `frame_bytes_max` are refused.
    pub fn new(
        link: PeerLink,
        kind: StreamKind,
        direction: Direction,
        frame_bytes_max: usize,
    ) -> Incoming {
        let decoder = FrameDecoder::new(frame_bytes_max);
        let (buffer, is_buffer_large, is_length_checked) = (BytesMut::new(), false, false);
        Incoming { link, kind, direction, decoder, buffer, is_buffer_large, is_length_checked }
    }

    /// The sender and the receiver.
    pub fn link(&self) -> PeerLink {
        self.link
    }

    /// The buffer to which the transport appends received bytes. It has room for at least 64 KiB.
    pub fn buffer(&mut self) -> &mut BytesMut {
        let missing_bytes = self.decoder.missing_bytes(&self.buffer);
        self.is_buffer_large |= KEPT_BUFFER_BYTES_MAX < missing_bytes;
        self.buffer.reserve(missing_bytes.clamp(READ_BYTES_MIN, RESERVED_BYTES_MAX));
        &mut self.buffer
    }

    /// The next complete message.
    ///
    /// # Errors
    /// Fails if the bytes are not a valid message, or the message does not belong on this stream.
    /// The rest of the stream is then unusable.
    pub fn take_message(&mut self) -> Result<Option<Message>, Malformed> {
        let Some((cluster, message)) = self.decoder.decode(&mut self.buffer)? else {
            if self.buffer.is_empty() && std::mem::take(&mut self.is_buffer_large) {
                self.buffer = BytesMut::new();
            }
            self.is_length_checked =
                self.is_length_checked || FrameDecoder::check_length(&self.buffer)?;
            return Ok(None);
        };
        self.is_length_checked = false;
        let link = PeerLink { cluster, from: message.from, to: message.to };
        if link != self.link {
            return Err(Malformed::new(format!("a frame on {link}, expected {}", self.link)));
        }
        let kind = StreamKind::of(&message.body);
        let direction =
            if message.body.is_reply() { Direction::Answers } else { Direction::Requests };
        if (kind, direction) != (Some(self.kind), self.direction) {
            let (message_kind, stream) = (message.body.kind(), self.kind.name());
            return Err(Malformed::new(format!(
                "a {message_kind} on the {stream} stream of {link}"
            )));
        }
        Ok(Some(message))
    }
}

impl PeerLink {
    /// The link in the other direction.
    pub fn reversed(self) -> PeerLink {
        PeerLink { from: self.to, to: self.from, ..self }
    }
}

impl std::fmt::Display for PeerLink {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{} -> {} in cluster {}", self.from, self.to, self.cluster)
    }
}

/// The approximate size of a message in the queue.
pub(super) fn message_size(message: &Message) -> u64 {
    const OVERHEAD_BYTES: u64 = 96;
    match &message.body {
        Body::Append { entries, .. } => {
            OVERHEAD_BYTES + entries.iter().map(Entry::size).sum::<u64>()
        }
        Body::InstallSnapshot { data, .. } | Body::Side(Side(data)) => {
            OVERHEAD_BYTES + data.len() as u64
        }
        _ => OVERHEAD_BYTES,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::message::AppendResult;
    use crate::types::{Index, LogPosition, Payload, Term};

    const LINK: PeerLink = PeerLink { cluster: ClusterId(7), from: NodeId(1), to: NodeId(2) };
    const TIMEOUT: Duration = Duration::from_millis(500);

    fn at(millis: u64) -> Time {
        Time(0) + Duration::from_millis(millis)
    }

    fn message(id: u64, body: Body) -> Message {
        Message { from: LINK.from, to: LINK.to, term: Term(3), id, body }
    }

    fn heartbeat(id: u64) -> Message {
        message(id, Body::Heartbeat { round: id, commit_up_to: Index(0), leader_commit: Index(0) })
    }

    fn append(id: u64, bytes: usize) -> Message {
        let prev = LogPosition::new(Index(id), Term(3));
        let position = LogPosition::new(prev.index.next(), Term(3));
        let entry = Entry { position, payload: Payload::Command(vec![7; bytes].into()) };
        message(id, Body::Append { prev, entries: vec![entry], commit: Index(0) })
    }

    fn heartbeat_reply(id: u64) -> Message {
        let [matched, received, applied] = [Index(0); 3];
        let body = Body::HeartbeatReply { round: id, matched, received, applied };
        Message { from: LINK.to, to: LINK.from, term: Term(3), id, body }
    }

    fn outgoing() -> Outgoing {
        Outgoing::new(LINK.cluster, 1 << 20, TIMEOUT)
    }

    /// Writes at most `bytes_max` bytes.
    fn write(outgoing: &mut Outgoing, bytes_max: usize) -> Vec<u8> {
        let mut bytes: Vec<u8> =
            outgoing.slices().iter().flat_map(|slice| slice.iter().copied()).collect();
        bytes.truncate(bytes_max);
        outgoing.advance(bytes.len());
        bytes
    }

    fn take_message_ids(incoming: &mut Incoming) -> Vec<u64> {
        std::iter::from_fn(|| incoming.take_message().expect("the frame is valid"))
            .map(|it| it.id)
            .collect()
    }

    #[test]
    fn messages_arrive_in_order_however_the_bytes_are_split() {
        let mut outgoing = outgoing();
        let mut incoming = Incoming::new(LINK, StreamKind::Log, Direction::Requests, 1 << 20);
        let mut arrived_ids = Vec::new();
        for id in 1..=50 {
            assert!(outgoing.push(at(0), append(id, 3000 * (id as usize % 25))));
            incoming.buffer().extend_from_slice(&write(&mut outgoing, 10_007));
            arrived_ids.extend(take_message_ids(&mut incoming));
        }
        while !outgoing.is_empty() {
            incoming.buffer().extend_from_slice(&write(&mut outgoing, 10_007));
            arrived_ids.extend(take_message_ids(&mut incoming));
        }
        assert_eq!(arrived_ids, (1..=50).collect::<Vec<_>>());
        assert_eq!(outgoing.waiting_bytes(), 0);
    }

    #[test]
    fn the_queue_is_bounded_except_for_a_single_message() {
        let mut outgoing = outgoing();
        assert!(outgoing.push(at(0), append(1, 2 << 20)), "an empty queue accepts any size");
        assert!(!outgoing.push(at(0), append(2, 1)));
        assert_eq!(outgoing.reset(), 1);
        assert!(outgoing.is_empty() && outgoing.push(at(0), append(3, 1)));
    }

    #[test]
    fn a_newer_heartbeat_replaces_a_waiting_one() {
        let mut outgoing = outgoing();
        outgoing.push(at(0), message(1, Body::ReadIndex));
        (2..=40).for_each(|id| assert!(outgoing.push(at(0), heartbeat(id))));
        let mut incoming = Incoming::new(LINK, StreamKind::Control, Direction::Requests, 1 << 10);
        incoming.buffer().extend_from_slice(&write(&mut outgoing, usize::MAX));
        assert_eq!(take_message_ids(&mut incoming), [1, 40]);

        // The newer heartbeat is accepted even if the queue has no room for both heartbeats.
        let mut full = Outgoing::new(LINK.cluster, 150, TIMEOUT);
        assert!(full.push(at(0), heartbeat(1)) && full.push(at(0), heartbeat(2)));
    }

    #[test]
    fn a_peer_that_does_not_answer_in_time_is_lost() {
        let mut outgoing = outgoing();
        assert_eq!(outgoing.answer_deadline(), Time::NEVER);
        outgoing.push(at(0), message(1, Body::TimeoutNow { last: LogPosition::ORIGIN }));
        assert_eq!(outgoing.answer_deadline(), Time::NEVER, "`TimeoutNow` expects no answer");
        outgoing.push(at(100), heartbeat(2));
        outgoing.push(at(175), heartbeat(3));
        assert_eq!(
            outgoing.answer_deadline(),
            at(600),
            "the timeout runs from the first heartbeat"
        );
        outgoing.on_message(at(180), &heartbeat_reply(2));
        assert_eq!(outgoing.answer_deadline(), Time::NEVER);
        let last = LogPosition::new(Index(5), Term(2));
        outgoing.push(at(200), message(4, Body::PreVote { last }));
        assert_eq!(outgoing.answer_deadline(), at(700));
        outgoing.reset();
        assert_eq!(
            outgoing.answer_deadline(),
            Time::NEVER,
            "`reset` must clear the answer timeout"
        );
    }

    /// Regression: a connection that was slow to open used to be considered lost at once, which
    /// dropped the vote request in its queue.
    #[test]
    fn the_answer_timeout_starts_when_the_connection_opens() {
        let mut outgoing = outgoing();
        outgoing.push(at(100), message(1, Body::ReadIndex));
        outgoing.on_connect(at(900));
        assert_eq!(outgoing.answer_deadline(), at(1400));
        outgoing.on_message(at(950), &heartbeat_reply(1));
        outgoing.on_connect(at(2000));
        assert_eq!(outgoing.answer_deadline(), Time::NEVER);
    }

    #[test]
    fn the_round_trip_is_measured_by_heartbeats() {
        let mut outgoing = outgoing();
        outgoing.push(at(0), heartbeat(1));
        outgoing.push(at(5), heartbeat(2));
        outgoing.on_message(at(8), &heartbeat_reply(1));
        assert_eq!(outgoing.round_trip(), Some(Duration::from_millis(8)));
        outgoing.on_message(at(20), &heartbeat_reply(2));
        assert_eq!(
            outgoing.round_trip(),
            Some(Duration::from_millis(8)),
            "heartbeat 2 was not timed"
        );
        outgoing.push(at(100), heartbeat(3));
        outgoing.on_message(at(116), &heartbeat_reply(3));
        assert_eq!(outgoing.round_trip(), Some(Duration::from_millis(9)));
    }

    #[test]
    fn a_message_that_does_not_belong_on_a_stream_is_refused() {
        let frame = |message: Message| {
            let mut outgoing = outgoing();
            outgoing.push(at(0), message);
            write(&mut outgoing, usize::MAX)
        };
        let from_other_node = Message { from: NodeId(9), ..heartbeat(1) };
        let answer = Body::AppendReply { result: AppendResult::Matched(Index(1)) };
        for (message, expected) in [
            (from_other_node, "n9 -> n2"),
            (append(1, 1), "append-entries"),
            (message(1, answer), "append-reply"),
            (heartbeat_reply(1), "n2 -> n1"),
        ] {
            let mut incoming =
                Incoming::new(LINK, StreamKind::Control, Direction::Requests, 1 << 10);
            incoming.buffer().extend_from_slice(&frame(heartbeat(7)));
            incoming.buffer().extend_from_slice(&frame(message));
            assert!(matches!(incoming.take_message(), Ok(Some(_))), "the valid frame is delivered");
            let error = incoming.take_message().expect_err(expected).to_string();
            assert!(error.contains(expected), "{expected} is not in {error}");
        }
    }

    /// Regression: a length that was too large hid all later messages.
    #[test]
    fn a_damaged_length_is_refused_without_waiting_for_the_end_that_it_announces() {
        let mut outgoing = outgoing();
        outgoing.push(at(0), append(1, 1000));
        let frame = write(&mut outgoing, usize::MAX);
        for bit in 0..32 {
            let mut incoming = Incoming::new(LINK, StreamKind::Log, Direction::Requests, 1 << 30);
            for byte in &frame {
                incoming.buffer().extend_from_slice(&[*byte]);
                incoming.take_message().expect("the first frame is intact");
            }
            let mut damaged = frame.clone();
            damaged[bit / 8] ^= 1 << (bit % 8);
            incoming.buffer().extend_from_slice(&damaged);
            assert!(incoming.take_message().is_err(), "bit {bit}");
        }
    }

    #[test]
    fn a_large_frame_leaves_no_large_buffer_behind() {
        let mut outgoing = outgoing();
        outgoing.push(at(0), append(1, 3 << 20));
        let mut incoming = Incoming::new(LINK, StreamKind::Log, Direction::Requests, 8 << 20);
        let frame = write(&mut outgoing, usize::MAX);
        incoming.buffer().extend_from_slice(&frame[..100]);
        let buffer = incoming.buffer();
        assert!(frame.len() <= buffer.capacity(), "the buffer has room for the whole frame");
        buffer.extend_from_slice(&frame[100..]);
        assert_eq!(take_message_ids(&mut incoming), [1]);
        assert!(incoming.buffer().capacity() <= KEPT_BUFFER_BYTES_MAX);
    }
}
