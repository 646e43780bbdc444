//! Follows the changes of keys. A watch survives restarts and changes of the leader: it reconnects
//! to any server of the cluster and continues after the last event that it has received.

use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::{Buf, Bytes, BytesMut};
use http_body_util::BodyExt;
use hyper::StatusCode;
use hyper::body::Incoming;
use hyper::header::{HeaderName, HeaderValue};
use kv_service::key_range::KeyRange;
use kv_service::request::{Event, EventId};
use kv_service::store::command::routing_key;
use tokio::sync::mpsc;
use tokio::task::JoinSet;

use crate::Client;
use crate::classify::problem;
use crate::error::{Error, Problem};
use crate::headers::REVISION;
use crate::json::parse_event;
use crate::pool::{Call, ExchangeError, Reply};
use crate::retry::{backoff, random};
use crate::route_cache::Servers;
use crate::url::{ServerUrl, push_param};

/// A server sends something at least every 15 seconds. A connection that is silent for this long is
/// considered broken.
const SILENCE_MAX: Duration = Duration::from_secs(40);

/// The size limit for one event, in bytes. An event that carries a value of the largest possible
/// size exceeds this limit and cannot be received.
const EVENT_BYTES_MAX: usize = 1 << 30;

static LAST_EVENT_ID: HeaderName = HeaderName::from_static("last-event-id");

/// What to watch.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct WatchOptions {
    /// The keys.
    pub range: KeyRange,
    /// Begin with the change at this position, or the first one after it; `None`: begin with the
    /// next change. To miss nothing after a read, pass the revision of the read plus one. Use this
    /// only for keys of a single cluster, because each cluster has its own revisions.
    pub from: Option<EventId>,
    /// Include the record before each change.
    pub with_previous: bool,
}

/// A running watch. Dropping it ends it.
#[derive(Debug)]
pub struct Watcher {
    events: mpsc::Receiver<Result<Event, Error>>,
    _tasks: JoinSet<()>,
}

impl Client {
    /// Begins to follow changes. If several clusters share a shard map, and the keys can be in any
    /// of them, the events of all clusters are merged; events are then ordered only within each
    /// cluster.
    pub async fn watch(&self, options: WatchOptions) -> Watcher {
        // Capacity 1: a slow receiver slows down the connection instead of filling a queue.
        let (sender, events) = mpsc::channel(1);
        let mut tasks = JoinSet::new();
        let is_sharded = self.is_sharded().await;
        let routes = &self.inner.routes;
        let clusters = match (routing_key(&options.range), routes.shard_map()) {
            (Some(key), _) => vec![routes.route(key).servers],
            (None, Some(map)) if is_sharded => {
                let servers = |member: &carp::Member| {
                    let urls = member.urls.iter().filter_map(|url| url.parse().ok()).collect();
                    Arc::new(Servers::new(urls))
                };
                map.members().iter().map(servers).collect()
            }
            _ => vec![routes.all_servers()],
        };
        for servers in clusters.into_iter().filter(|servers| !servers.list().is_empty()) {
            let cluster = ClusterWatch {
                client: self.clone(),
                options: options.clone(),
                servers,
                resume_after: options.from.map(|first| id_before(first).to_string()),
                has_received: false,
                events: sender.clone(),
            };
            tasks.spawn(cluster.run());
        }
        Watcher { events, _tasks: tasks }
    }
}

impl Watcher {
    /// Waits for the next event.
    ///
    /// # Errors
    /// [`Error::Unavailable`] if no server could be reached for as long as the timeout of the
    /// client; the watch goes on trying. Any other error ends the watch of one cluster. After the
    /// watches of all clusters have ended, `next` returns `None`.
    pub async fn next(&mut self) -> Option<Result<Event, Error>> {
        self.events.recv().await
    }
}

/// The part of a watch that one cluster serves.
struct ClusterWatch {
    client: Client,
    options: WatchOptions,
    servers: Arc<Servers>,
    /// The position to resume after (`Last-Event-ID`): the last id received or, before the first
    /// event, the position just before the start of the watch.
    resume_after: Option<String>,
    /// Whether the current connection has delivered a message, even if only a progress report.
    has_received: bool,
    events: mpsc::Sender<Result<Event, Error>>,
}

/// Why a connection has ended.
#[derive(Debug)]
enum Ended {
    /// Try the next server.
    Retry(String),
    /// Report the error to the receiver, and stop.
    Fatal(Error),
    /// Nobody receives the events any more.
    Dropped,
}

impl ClusterWatch {
    async fn run(mut self) {
        let timeout = self.client.settings().timeout;
        let (mut attempt, mut failing_since) = (0, Instant::now());
        loop {
            let index = self.servers.index(attempt);
            let server = self.servers.list()[index].clone();
            let ended = self.follow(&server).await;
            if std::mem::take(&mut self.has_received) {
                self.servers.prefer(index);
                (attempt, failing_since) = (0, Instant::now());
            }
            let error = match ended {
                Ended::Dropped => return,
                Ended::Fatal(error) => {
                    let _ = self.events.send(Err(error)).await;
                    return;
                }
                Ended::Retry(why) => Error::Unavailable(format!("{server}: {why}")),
            };
            attempt += 1;
            if timeout < failing_since.elapsed() {
                failing_since = Instant::now();
                if self.events.send(Err(error)).await.is_err() {
                    return;
                }
            }
            let rounds = (attempt / self.servers.list().len()) as u32;
            tokio::time::sleep(backoff(rounds, random())).await;
        }
    }

    /// Receives events from one server until the connection ends.
    async fn follow(&mut self, server: &ServerUrl) -> Ended {
        let mut call = Call::get("/watch");
        push_param(&mut call.target, "start", &self.options.range.start);
        push_param(&mut call.target, "end", &self.options.range.end);
        if self.options.with_previous {
            push_param(&mut call.target, "prev", b"true");
        }
        if let Some(id) = self.resume_after.as_ref().and_then(|id| HeaderValue::from_str(id).ok()) {
            call.headers.insert(&LAST_EVENT_ID, id);
        }
        let deadline = Instant::now() + self.client.settings().timeout;
        let (head, mut body) = match self.client.inner.pool.stream(server, &call, deadline).await {
            Ok(response) => response.into_parts(),
            Err(ExchangeError::NothingSent(why) | ExchangeError::MaybeSent(why)) => {
                return Ended::Retry(why);
            }
        };
        if head.status != StatusCode::OK {
            let body = http_body_util::Limited::new(body, 1 << 20).collect().await;
            let body = body.map(|body| body.to_bytes()).unwrap_or_default();
            return refused(&Reply { status: head.status, headers: head.headers, body });
        }
        if self.resume_after.is_none() {
            let begin = head.headers.get(&REVISION).and_then(|revision| revision.to_str().ok());
            self.resume_after = begin.map(str::to_owned);
        }
        let mut messages = MessageReader::default();
        loop {
            let message = match tokio::time::timeout(SILENCE_MAX, messages.next(&mut body)).await {
                Ok(Ok(Some(message))) => message,
                Ok(Ok(None)) => return Ended::Retry("the server ended the watch".to_owned()),
                Ok(Err(ended)) => return ended,
                Err(_) => return Ended::Retry("nothing was received for too long".to_owned()),
            };
            self.has_received = true;
            match &*message.kind {
                "put" | "delete" => {
                    let Some(event) = parse_event(&message.id, &message.kind, &message.data) else {
                        let why = "an event that cannot be read".to_owned();
                        return Ended::Fatal(Error::InvalidAnswer(why));
                    };
                    if self.events.send(Ok(event)).await.is_err() {
                        return Ended::Dropped;
                    }
                }
                "compacted" => {
                    return Ended::Fatal(Error::Compacted);
                }
                _ => {}
            }
            if !message.id.is_empty() {
                self.resume_after = Some(message.id);
            }
            if self.events.is_closed() {
                return Ended::Dropped;
            }
        }
    }
}

/// The position right before this one.
fn id_before(first: EventId) -> EventId {
    match first.number.checked_sub(1) {
        Some(number) => EventId { number, ..first },
        None => EventId { revision: first.revision.saturating_sub(1), number: u32::MAX },
    }
}

fn refused(reply: &Reply) -> Ended {
    let problem = problem(reply);
    match reply.status.as_u16() {
        410 => Ended::Fatal(Error::Compacted),
        401 | 403 => Ended::Fatal(Error::Denied(problem)),
        400..=499 => Ended::Fatal(Error::InvalidRequest(problem)),
        _ => Ended::Retry(problem.to_string()),
    }
}

/// A server-sent event.
#[derive(Debug, Default, PartialEq, Eq)]
struct Message {
    id: String,
    kind: String,
    data: String,
}

/// Splits a body into server-sent events.
#[derive(Default)]
struct MessageReader {
    buffer: BytesMut,
    /// How many bytes at the start of `buffer` are known to contain no newline.
    searched: usize,
    message: Message,
}

impl MessageReader {
    /// Reads the next event; `None` at the end of the body.
    async fn next(&mut self, body: &mut Incoming) -> Result<Option<Message>, Ended> {
        loop {
            if let Some(message) = self.take() {
                return Ok(Some(message));
            }
            match body.frame().await {
                None => return Ok(None),
                Some(Err(error)) => return Err(Ended::Retry(error.to_string())),
                Some(Ok(frame)) => {
                    if let Ok(data) = frame.into_data() {
                        self.push(&data)?;
                    }
                }
            }
        }
    }

    fn push(&mut self, data: &Bytes) -> Result<(), Ended> {
        if EVENT_BYTES_MAX < self.buffer.len() + data.len() {
            // Every server would send the same event again, so a retry cannot help.
            return Err(Ended::Fatal(Error::TooLarge(Problem {
                title: "an event is too large".to_owned(),
                detail: "Read the keys again, and begin a new watch after that read.".to_owned(),
                ..Problem::default()
            })));
        }
        self.buffer.extend_from_slice(data);
        Ok(())
    }

    /// The next event, if it is complete.
    fn take(&mut self) -> Option<Message> {
        while let Some(end) = self.buffer[self.searched..].iter().position(|byte| *byte == b'\n') {
            let line = self.buffer.split_to(self.searched + end);
            self.buffer.advance(1);
            self.searched = 0;
            let line = String::from_utf8_lossy(&line);
            let line = line.trim_end_matches('\r');
            if line.is_empty() {
                let message = std::mem::take(&mut self.message);
                // An empty line also follows a comment, which is not an event: skip it.
                if message != Message::default() {
                    return Some(message);
                }
                continue;
            }
            let (name, value) = line.split_once(':').unwrap_or((line, ""));
            let value = value.strip_prefix(' ').unwrap_or(value);
            match name {
                "id" => value.clone_into(&mut self.message.id),
                "event" => value.clone_into(&mut self.message.kind),
                "data" if self.message.data.is_empty() => value.clone_into(&mut self.message.data),
                "data" => {
                    self.message.data.push('\n');
                    self.message.data.push_str(value);
                }
                _ => {}
            }
        }
        self.searched = self.buffer.len();
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn events_are_read_wherever_the_stream_is_cut() {
        let text = ": hello\n\nid: 7.0\nevent: put\ndata: {\"a\":1}\n\nevent:x\r\ndata:1\r\ndata: 2\r\n\r\n";
        let message = |id: &str, kind: &str, data: &str| Message {
            id: id.to_owned(),
            kind: kind.to_owned(),
            data: data.to_owned(),
        };
        let expected = [message("7.0", "put", "{\"a\":1}"), message("", "x", "1\n2")];
        for size in 1..text.len() {
            let mut messages = MessageReader::default();
            let mut found = Vec::new();
            for part in text.as_bytes().chunks(size) {
                messages.push(&Bytes::copy_from_slice(part)).unwrap();
                found.extend(std::iter::from_fn(|| messages.take()));
            }
            assert_eq!(found, expected, "parts of {size} bytes");
        }
    }

    /// Regression: a watch used to reconnect for ever, and to receive the same event each time.
    #[test]
    fn an_event_that_is_too_large_ends_the_watch() {
        // These zeros are never read, so they take no real memory.
        let data = Bytes::from(vec![0; EVENT_BYTES_MAX + 1]);
        let ended = MessageReader::default().push(&data);
        assert!(matches!(ended, Err(Ended::Fatal(Error::TooLarge(_)))), "{ended:?}");
    }
}
