//! Writes a value from a file, a chunk at a time. Each attempt of [`crate::retry`] reads the file
//! anew, and has a connection of its own.

use std::fs::File;
use std::io::{self, Seek};
use std::os::unix::fs::FileExt;
use std::pin::pin;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use hyper::header::CONTENT_LENGTH;
use kv_api::keys::ANSWERS_KEPT_FOR;
use tokio::sync::{Notify, mpsc};
use tokio::time::timeout;

use crate::classify::RequestKind;
use crate::keys::{GRPC_VALUE_BYTES_MAX, parse_json};
use crate::pool::{BUFFERED_BYTES_MAX, ExchangeError, HttpRequest, HttpResponse};
use crate::retry::{Target, Transfer};
use crate::{Client, Error, Problem, PutOptions, PutResult, ServerUrl};

const CHUNK_BYTES: u64 = 128 << 10;

/// How long to wait for `100 Continue`, which some proxies never send.
const CONTINUE_TIMEOUT: Duration = Duration::from_secs(1);

/// Sockets and proxies may hold this many bytes, whose progress the client cannot see.
const IN_FLIGHT_BYTES_MAX: u64 = 8 << 20;
/// Those bytes get time to arrive at this speed.
const BYTES_PER_SECOND_MIN: u64 = 64 << 10;

/// The value of one write, and how far its attempts have got.
pub(super) struct Upload<'a> {
    file: Arc<File>,
    start: u64,
    size: u64,
    on_progress: &'a mut (dyn FnMut(u64) + Send),
    /// Of the latest attempt.
    sent_bytes: u64,
    /// Of all attempts.
    sent_bytes_max: u64,
    /// When an attempt first sent everything, and so may have been applied.
    completed_at: Option<Instant>,
    read_error: Option<io::Error>,
}

impl Client {
    /// Like [`Client::put`], with memory that does not grow with the value. The value is the content
    /// of a regular file from its current position on, and must not change meanwhile.
    /// `on_progress` gets the number of bytes sent so far, which begins anew with a retry.
    ///
    /// For a value of more than 256 KiB, [`Settings::timeout`](crate::Settings) does not end an
    /// upload over HTTP that advances.
    ///
    /// # Errors
    /// The same as for [`Client::put`], and [`Error::InvalidRequest`] if the file cannot be read.
    pub async fn put_file(
        &self,
        key: &[u8],
        mut file: File,
        options: impl Into<PutOptions>,
        mut on_progress: impl FnMut(u64) + Send,
    ) -> Result<PutResult, Error> {
        let options: PutOptions = options.into();
        let (start, size) = rest_of(&mut file).map_err(unreadable)?;
        let file = Arc::new(file);
        if size <= BUFFERED_BYTES_MAX || (self.uses_grpc() && size <= GRPC_VALUE_BYTES_MAX as u64) {
            let value = read_at(&file, start, size).await.map_err(unreadable)?;
            return self.put(key, value, options).await.inspect(|_| on_progress(size));
        }
        self.check_lease(key, options.expiry)?;
        self.upload(key, (file, start, size), self.put_request(key, options), on_progress).await
    }

    /// Like [`Client::put_file`], with the expiry as in [`Client::put_keeping_expiry`]. The value of a new
    /// key may be sent twice.
    ///
    /// # Errors
    /// The same as for [`Client::put_file`].
    pub async fn put_file_keeping_expiry(
        &self,
        key: &[u8],
        mut file: File,
        options: impl Into<PutOptions>,
        on_progress: impl Fn(u64) + Sync,
    ) -> Result<PutResult, Error> {
        let (start, size) = rest_of(&mut file).map_err(unreadable)?;
        let file = Arc::new(file);
        if size <= BUFFERED_BYTES_MAX {
            let value = read_at(&file, start, size).await.map_err(unreadable)?;
            return self
                .put_keeping_expiry(key, value, options)
                .await
                .inspect(|_| on_progress(size));
        }
        let send = |request| self.upload(key, (file.clone(), start, size), request, &on_progress);
        self.keep_or_create(key, options.into(), send).await
    }

    async fn upload(
        &self,
        key: &[u8],
        (file, start, size): (Arc<File>, u64, u64),
        mut request: HttpRequest,
        mut on_progress: impl FnMut(u64) + Send,
    ) -> Result<PutResult, Error> {
        request.headers.insert(CONTENT_LENGTH, size.into());
        let upload = Upload {
            file,
            start,
            size,
            on_progress: &mut on_progress,
            sent_bytes: 0,
            sent_bytes_max: 0,
            completed_at: None,
            read_error: None,
        };
        let target = Target { key: Some(key), ..Target::default() };
        let transfer = Transfer::Upload(Box::new(upload));
        parse_json(&self.request_with(target, RequestKind::Write, request, transfer).await?)
    }
}

/// The position of a regular file, and the number of bytes after it.
fn rest_of(file: &mut File) -> io::Result<(u64, u64)> {
    let metadata = file.metadata()?;
    if !metadata.is_file() {
        return Err(io::Error::other("it is not a regular file"));
    }
    let start = file.stream_position()?;
    Ok((start, metadata.len().saturating_sub(start)))
}

impl Upload<'_> {
    /// One attempt. The time until `deadline` is granted anew after each chunk.
    pub async fn exchange(
        &mut self,
        client: &Client,
        server: &ServerUrl,
        request: &HttpRequest,
        deadline: Instant,
    ) -> Result<HttpResponse, ExchangeError> {
        self.sent_bytes = 0;
        let pause_max = deadline.saturating_duration_since(Instant::now());
        let ((chunks, body), may_continue) = (mpsc::channel(1), Arc::new(Notify::new()));
        let pool = &client.inner.pool;
        let answer =
            pool.begin_upload(server, request, body, may_continue.clone(), deadline).await?;
        let feed = async {
            let _ = timeout(CONTINUE_TIMEOUT.min(pause_max), may_continue.notified()).await;
            loop {
                // A retry must arrive while the servers still know its idempotency key.
                if self.completed_at.is_some_and(|at| ANSWERS_KEPT_FOR / 2 < at.elapsed()) {
                    return None;
                }
                let in_flight_bytes = self.sent_bytes.min(IN_FLIGHT_BYTES_MAX);
                let drain_time = Duration::from_secs(in_flight_bytes / BYTES_PER_SECOND_MIN);
                let mut next = pin!(self.send_chunk(&chunks));
                let result = match timeout(pause_max, &mut next).await {
                    Ok(result) => result,
                    // A server that is alive may still be reading, and has timeouts of its own.
                    Err(_) => {
                        client.unless_silent(server, timeout(drain_time, next)).await?.ok()?
                    }
                };
                if let Err(error) = result {
                    return Some(error);
                }
            }
        };
        let result = tokio::select! {
            biased;
            result = answer => result,
            read_error = feed => {
                let why = read_error.as_ref().map_or("no answer in time".into(), |it| it.to_string());
                self.read_error = read_error;
                Err(ExchangeError::MaybeSent(why))
            }
        };
        match result {
            // No server applies a body that is shorter than its `Content-Length`.
            Err(ExchangeError::MaybeSent(why)) if self.sent_bytes < self.size => {
                Err(ExchangeError::NothingSent(format!("the upload was cut short: {why}")))
            }
            result => result,
        }
    }

    /// Ends an attempt. Returns whether it got further than all before it.
    ///
    /// # Errors
    /// The file could not be read, so a retry is useless.
    pub fn finish_attempt(&mut self) -> Result<bool, Error> {
        let has_advanced = self.sent_bytes_max < self.sent_bytes;
        self.sent_bytes_max = self.sent_bytes_max.max(self.sent_bytes);
        self.read_error.take().map_or(Ok(has_advanced), |error| Err(unreadable(error)))
    }

    /// Never returns if all is sent or the connection has ended: then only the answer matters.
    async fn send_chunk(&mut self, chunks: &mpsc::Sender<Bytes>) -> io::Result<()> {
        let length = CHUNK_BYTES.min(self.size - self.sent_bytes);
        let chunk = read_at(&self.file, self.start + self.sent_bytes, length).await?;
        if chunk.is_empty() || chunks.send(chunk).await.is_err() {
            return std::future::pending().await;
        }
        self.sent_bytes += length;
        if self.sent_bytes == self.size {
            self.completed_at.get_or_insert_with(Instant::now);
        }
        (self.on_progress)(self.sent_bytes);
        Ok(())
    }
}

async fn read_at(file: &Arc<File>, offset: u64, length: u64) -> io::Result<Bytes> {
    let (file, mut bytes) = (Arc::clone(file), vec![0; length as usize]);
    let read = move || file.read_exact_at(&mut bytes, offset).map(|()| bytes.into());
    tokio::task::spawn_blocking(read).await?
}

fn unreadable(error: io::Error) -> Error {
    let title = match error.kind() {
        io::ErrorKind::UnexpectedEof => "the file has shrunk during the upload".to_owned(),
        _ => format!("cannot read the file: {error}"),
    };
    Error::InvalidRequest(Problem { title, ..Problem::default() })
}
