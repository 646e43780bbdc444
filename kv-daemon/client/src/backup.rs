//! Downloads a backup from a server as a stream.

use std::time::Instant;

use bytes::Bytes;
use http_body_util::BodyExt;
use hyper::body::Incoming;

use crate::Client;
use crate::classify::problem_from_response;
use crate::error::Error;
use crate::pool::{ExchangeError, HttpRequest, HttpResponse};

/// A backup that is being downloaded.
#[derive(Debug)]
pub struct BackupStream {
    body: Incoming,
}

impl Client {
    /// Requests a backup of the cluster that the configured servers belong to. The module
    /// `kv_service::backup` can parse the downloaded bytes.
    ///
    /// # Errors
    /// [`Error::Denied`] if the client has no admin token, and [`Error::Unavailable`] if no server
    /// sends a backup.
    pub async fn backup(&self) -> Result<BackupStream, Error> {
        let mut last_error = Error::Unavailable("no server is configured".to_owned());
        // Try only the configured servers. The shard map (the table of which cluster owns which
        // keys) also lists servers of other clusters, whose backups would hold different keys.
        for server in &self.settings().servers {
            let deadline = Instant::now() + self.settings().timeout;
            let response = self
                .inner
                .pool
                .open_response_stream(server, &HttpRequest::get("/backup"), deadline)
                .await;
            last_error = match response {
                Ok(response) if response.status().is_success() => {
                    return Ok(BackupStream { body: response.into_body() });
                }
                Ok(response) => {
                    let (head, body) = response.into_parts();
                    let body = body.collect().await.map(|it| it.to_bytes()).unwrap_or_default();
                    let problem = problem_from_response(&HttpResponse {
                        status: head.status,
                        headers: head.headers,
                        body,
                    });
                    match problem.status {
                        401 | 403 => return Err(Error::Denied(problem)),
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

impl BackupStream {
    /// The next bytes; `None` at the end.
    ///
    /// # Errors
    /// The connection broke.
    pub async fn next_chunk(&mut self) -> Result<Option<Bytes>, Error> {
        loop {
            match self.body.frame().await {
                None => return Ok(None),
                Some(Err(error)) => return Err(Error::Unavailable(error.to_string())),
                Some(Ok(frame)) => {
                    if let Ok(bytes) = frame.into_data() {
                        return Ok(Some(bytes));
                    }
                }
            }
        }
    }
}
