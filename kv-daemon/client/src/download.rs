//! Reads a value a chunk at a time, and resumes after a broken connection. It never joins the bytes
//! of two revisions, and never ends early without an error.

use std::sync::Arc;
use std::time::Duration;

use bytes::{Buf, Bytes};
use http_body_util::BodyExt;
use hyper::StatusCode;
use hyper::body::{Body, Incoming};
use hyper::header::{CONTENT_RANGE, HeaderName, HeaderValue, IF_RANGE, RANGE};
use kv_api::url::push_param;

use crate::classify::RequestKind;
use crate::keys::{etag, get_request, parse_record};
use crate::pool::HttpRequest;
use crate::resumable::{ResumableTask, ResumableTimeout};
use crate::retry::{Target, Transfer};
use crate::revision::{invalid, only_owner, resolve_position};
use crate::{Client, Error, KeyRange, ReadLevel, Record, Revision, ServerUrl};

static TTL: HeaderName = HeaderName::from_static("kv-ttl-ms");

/// How often in a row a download is resumed without getting a new byte.
const RESUMPTIONS_MAX: u32 = 3;

/// A value that is being downloaded.
#[derive(Debug)]
pub struct ValueStream {
    client: Arc<Client>,
    key: Bytes,
    request: HttpRequest,
    /// How many bytes the caller has got.
    position: u64,
    answer: Answer,
    resumption: ResumableTask<Option<Answer>>,
    /// Since the caller has last got a result.
    resumption_count: u32,
}

/// One server's answer, which has the value from `position` to `size`.
#[derive(Debug)]
struct Answer {
    record: Record,
    time_to_live: Option<Duration>,
    position: u64,
    size: u64,
    /// A short body has arrived whole.
    buffered: Bytes,
    unread: Option<(ServerUrl, Incoming)>,
    silence: ResumableTimeout,
}

impl Client {
    /// Like [`Client::get`], but returns as soon as the value begins to arrive. Memory does not grow
    /// with the value, except with [`Protocol::Grpc`](crate::Protocol::Grpc).
    ///
    /// # Errors
    /// The key could not be read.
    pub async fn get_stream(
        &self,
        key: &[u8],
        level: ReadLevel,
    ) -> Result<Option<ValueStream>, Error> {
        let request = get_request(key, level);
        let answer = match self.uses_grpc() {
            true => self.get(key, level).await?.map(|record| Answer::new(record, 0, None)),
            false => self.begin_download(key, request.clone()).await?,
        };
        self.stream_of(key, request, answer)
    }

    /// Like [`Client::get_stream`], for the value that the key had at a revision, or at its cluster's part
    /// of a position. Always uses HTTP.
    ///
    /// # Errors
    /// The key could not be read. [`Error::InvalidRequest`] of the kind `compacted` says that the history no
    /// longer reaches back that far.
    pub async fn get_stream_at(
        &self,
        key: &[u8],
        position: &[Revision],
        level: ReadLevel,
    ) -> Result<Option<ValueStream>, Error> {
        let (map, range) = (self.known_map().await?, KeyRange::of_key(key));
        let owner = map.as_ref().and_then(|it| only_owner(it, &range));
        let position = resolve_position(position, map.as_ref(), &range)?;
        let Some(revision) = position.iter().find(|it| it.cluster.as_ref() == owner) else {
            let owner = owner.map_or("", |it| it.as_str());
            return Err(invalid(format!("give a revision of the key's cluster: {owner}=REV")));
        };
        let mut request = get_request(key, level);
        push_param(&mut request.path_and_query, "rev", revision.number.to_string().as_bytes());
        let answer = self.begin_download(key, request.clone()).await?;
        self.stream_of(key, request, answer)
    }

    fn stream_of(
        &self,
        key: &[u8],
        request: HttpRequest,
        answer: Option<Answer>,
    ) -> Result<Option<ValueStream>, Error> {
        let (client, key) = (Arc::new(self.clone()), Bytes::copy_from_slice(key));
        match answer {
            Some(Answer { position: 1.., .. }) => Err(wrong_range()),
            _ => Ok(answer.map(|answer| ValueStream {
                client,
                key,
                request,
                position: 0,
                answer,
                resumption: ResumableTask::default(),
                resumption_count: 0,
            })),
        }
    }

    async fn begin_download(
        &self,
        key: &[u8],
        request: HttpRequest,
    ) -> Result<Option<Answer>, Error> {
        let (target, mut unread) = (Target { key: Some(key), ..Target::default() }, None);
        let transfer = Transfer::Download(&mut unread);
        let response = self.request_with(target, RequestKind::Read, request, transfer).await?;
        let position = match response.status {
            StatusCode::PARTIAL_CONTENT => response
                .header(&CONTENT_RANGE)
                .and_then(|range| range.strip_prefix("bytes ")?.split_once('-')?.0.parse().ok())
                .ok_or_else(wrong_range)?,
            _ => 0,
        };
        let time_to_live = response.numeric_header(&TTL).map(Duration::from_millis);
        let answer = |record| Answer { time_to_live, ..Answer::new(record, position, unread) };
        Ok(parse_record(response)?.map(answer))
    }
}

impl ValueStream {
    /// The key's revisions and lease. The field `value` is empty.
    pub fn record(&self) -> &Record {
        &self.answer.record
    }

    /// The whole time to live of the key or its lease. `None` if the key is permanent, and with
    /// [`Protocol::Grpc`](crate::Protocol::Grpc).
    pub fn time_to_live(&self) -> Option<Duration> {
        self.answer.time_to_live
    }

    /// The length of the whole value, in bytes.
    pub fn size(&self) -> u64 {
        self.answer.size
    }

    /// The next bytes; `None` once the value is complete. If the connection breaks, or is silent
    /// for [`Settings::timeout`](crate::Settings), the next server is asked for the rest.
    /// This method is cancel safe.
    ///
    /// # Errors
    /// The rest could not be read. [`Error::ConditionFailed`] says that the key has changed.
    pub async fn next_chunk(&mut self) -> Result<Option<Bytes>, Error> {
        let result = self.read_or_resume().await;
        self.resumption_count = 0;
        result
    }

    async fn read_or_resume(&mut self) -> Result<Option<Bytes>, Error> {
        if self.resumption.is_pending() {
            self.resume().await?;
        }
        while self.position < self.size() {
            // A server that ignores `Range` repeats what the caller has.
            let repeated_bytes = self.position - self.answer.position;
            match self.answer.next_chunk(&self.client).await {
                Ok(chunk) if chunk.len() as u64 <= repeated_bytes => {}
                Ok(mut chunk) => {
                    chunk.advance(repeated_bytes as usize);
                    self.position = self.answer.position;
                    return Ok(Some(chunk));
                }
                Err(error) if self.resumption_count == RESUMPTIONS_MAX => return Err(error),
                Err(_) => {
                    self.resumption_count += 1;
                    self.resume().await?;
                }
            }
        }
        Ok(None)
    }

    async fn resume(&mut self) -> Result<(), Error> {
        let mut request = self.request.clone();
        let range = HeaderValue::try_from(format!("bytes={}-", self.position));
        request.headers.insert(RANGE, range.expect("digits are visible ASCII"));
        request.headers.insert(IF_RANGE, etag(self.record().mod_revision));
        let (client, key) = (Arc::clone(&self.client), self.key.clone());
        let download = || async move { client.begin_download(&key, request).await };
        match self.resumption.run(download).await? {
            Some(answer) if answer.record == *self.record() => {
                if self.position < answer.position || answer.size != self.size() {
                    return Err(wrong_range());
                }
                self.answer = answer;
                Ok(())
            }
            other => Err(Error::ConditionFailed {
                current_revision: other.map(|it| it.record.mod_revision),
            }),
        }
    }
}

impl Answer {
    fn new(mut record: Record, position: u64, unread: Option<(ServerUrl, Incoming)>) -> Answer {
        let buffered = std::mem::take(&mut record.value);
        let length = unread.as_ref().map_or(buffered.len() as u64, |it| it.1.size_hint().lower());
        let size = position.saturating_add(length);
        let silence = ResumableTimeout::default();
        Answer { record, time_to_live: None, position, size, buffered, unread, silence }
    }

    /// Must not be called at the end of the value.
    async fn next_chunk(&mut self, client: &Client) -> Result<Bytes, Error> {
        let timeout = client.settings().timeout;
        let chunk = match &mut self.unread {
            None => std::mem::take(&mut self.buffered),
            Some((server, body)) => match self.silence.run(timeout, body.frame()).await {
                Some(Some(Ok(frame))) => frame.into_data().unwrap_or_default(),
                failure => {
                    client.on_refused(server);
                    let what = if failure.is_some() { "was cut short" } else { "has stalled" };
                    return Err(Error::Timeout(format!("{server}: the download {what}")));
                }
            },
        };
        self.position += chunk.len() as u64;
        Ok(chunk)
    }
}

fn wrong_range() -> Error {
    Error::InvalidAnswer("it has another part of the value than was requested".to_owned())
}
