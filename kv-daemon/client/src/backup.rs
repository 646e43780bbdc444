//! Downloads a backup from a server as a stream.

use std::time::{Duration, Instant};

use bytes::Bytes;
use http_body_util::{BodyExt, Limited};
use hyper::body::Incoming;
use kv_api::headers::{BACKUP_SET, OWN_PART, PAUSED_AT, SEVERAL_CLUSTERS};
use kv_api::url::ServerUrl;
use tokio::time::timeout_at;

use crate::Client;
use crate::classify::problem_from_response;
use crate::error::Error;
use crate::pool::{ExchangeError, HttpRequest, HttpResponse};
use crate::resumable::ResumableTimeout;
use crate::revision::{is_part_from_old_node, several_clusters};

const PROBLEM_BYTES_MAX: usize = 64 << 10;

/// A backup that is being downloaded.
#[derive(Debug)]
pub struct BackupStream {
    body: Incoming,
    server: ServerUrl,
    silence_max: Duration,
    silence: ResumableTimeout,
    paused_at: Option<u64>,
}

impl Client {
    /// Requests a backup of a store that has one cluster. The module `kv_service::backup` can parse the
    /// downloaded bytes.
    ///
    /// # Errors
    /// [`Error::Denied`] if the client has no admin token, [`Error::NotApplied`] if a value has no good
    /// copy, [`Error::InvalidRequest`] if there are several clusters, for which there is `kv backup`, and
    /// [`Error::Unavailable`] if no server sends a backup.
    pub async fn backup(&self) -> Result<BackupStream, Error> {
        self.download_backup(HttpRequest::get("/backup")).await
    }

    async fn download_backup(&self, request: HttpRequest) -> Result<BackupStream, Error> {
        let mut last_error = Error::Unavailable("no server is configured".to_owned());
        // Try only the configured servers. The shard map (the table of which cluster owns which
        // keys) also lists servers of other clusters, whose backups would hold different keys.
        for server in &self.settings().servers {
            let deadline = Instant::now() + self.settings().timeout;
            let response = self.inner.pool.open_response_stream(server, &request, deadline).await;
            last_error = match response {
                Ok(response) if response.status().is_success() => {
                    if is_part_from_old_node(response.headers())
                        && !request.headers.contains_key(&OWN_PART)
                    {
                        return Err(several_clusters(
                            "the store has several clusters; use kv backup".into(),
                        ));
                    }
                    let paused_at = response.headers().get(&PAUSED_AT);
                    return Ok(BackupStream {
                        paused_at: paused_at.and_then(|it| it.to_str().ok()?.parse().ok()),
                        body: response.into_body(),
                        server: server.clone(),
                        silence_max: self.settings().timeout,
                        silence: ResumableTimeout::default(),
                    });
                }
                Ok(response) => {
                    let (head, body) = response.into_parts();
                    let body = Limited::new(body, PROBLEM_BYTES_MAX).collect();
                    let body = timeout_at(deadline.into(), body).await.ok().and_then(Result::ok);
                    let body = body.map(|it| it.to_bytes()).unwrap_or_default();
                    let problem = problem_from_response(&HttpResponse {
                        status: head.status,
                        headers: head.headers,
                        body,
                    });
                    match problem.status {
                        401 | 403 => return Err(Error::Denied(problem)),
                        400 if problem.kind == SEVERAL_CLUSTERS => {
                            return Err(Error::InvalidRequest(problem));
                        }
                        500 if problem.kind == "value-damaged" => Error::NotApplied(problem),
                        _ => Error::Unavailable(format!("{server}: {problem}")),
                    }
                }
                Err(ExchangeError::NothingSent(why) | ExchangeError::MaybeSent(why)) => {
                    Error::Unavailable(format!("{server}: {why}"))
                }
            };
        }
        Err(last_error)
    }
}

/// The backup of the cluster that answers at `target`, a path and query. `set` is the number of its set.
pub async fn backup_from(
    client: &Client,
    target: &str,
    set: Option<u64>,
) -> Result<BackupStream, Error> {
    let mut request = HttpRequest::get(target);
    request.headers.insert(&OWN_PART, 1.into());
    request.headers.extend(set.map(|set| (BACKUP_SET.clone(), set.into())));
    client.download_backup(request).await
}

impl BackupStream {
    /// The next bytes; `None` at the end. This method is cancel safe.
    ///
    /// # Errors
    /// The connection broke, or nothing arrived within [`Settings::timeout`](crate::Settings).
    pub async fn next_chunk(&mut self) -> Result<Option<Bytes>, Error> {
        let why = loop {
            match self.silence.run(self.silence_max, self.body.frame()).await {
                Some(None) => return Ok(None),
                Some(Some(Ok(frame))) if frame.is_data() => return Ok(frame.into_data().ok()),
                Some(Some(Ok(_))) => {}
                Some(Some(Err(error))) => break error.to_string(),
                None => break format!("it has sent nothing for {:?}", self.silence_max),
            }
        };
        Err(Error::Unavailable(format!("{}: {why}", self.server)))
    }

    /// The index of the pause during which the backup was taken.
    #[doc(hidden)]
    pub fn paused_at(&self) -> Option<u64> {
        self.paused_at
    }
}
