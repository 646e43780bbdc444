//! Begins the backups of all clusters at one moment. `kv_service::backup::set` has the steps and
//! the rules; this file sends the requests.

use std::hash::{BuildHasher, RandomState};
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use carp::Ownership;
use carp::ownership::OWNERSHIP_BYTES_MAX;
use futures_util::future::{join_all, try_join_all};
use hyper::Method;
use kv_api::json::status::AppendedEntry;
use kv_client::{BackupStream, Error, HttpRequest, problem_from_response};
use kv_service::backup::read_ownership;
use kv_service::backup::set::{check_pause, check_slots};

use super::ATTEMPTS_MAX;
use super::encryption::Objection;
use super::source::{Source, Sources};
use crate::exit::CliError;
use crate::session::Session;

/// How many moments are tried. One is of no use if it falls into the handover of a slot.
const MOMENTS_MAX: usize = 20;

/// A backup whose view has been taken.
pub struct BegunBackup {
    pub cluster: String,
    /// For how long writes were paused at most; `None` if not all clusters were.
    pub pause: Option<Duration>,
    /// The bytes that were read to learn the slots.
    head: Vec<u8>,
    stream: BackupStream,
}

enum Miss {
    /// Another moment will probably do.
    Moment(String),
    Node(Error),
}

pub async fn begin(session: &Session, sources: &mut Sources) -> Result<Vec<BegunBackup>, CliError> {
    let (mut moment_count, mut failure_count) = (0, 0);
    loop {
        let found = sources.find(session).await?;
        let (checked, started_at) = (sources.check_encryption(&found).await, Instant::now());
        moment_count += 1;
        let attempt = match checked {
            Ok(()) => try_moment(&found).await,
            Err(Objection::Unknown(error)) => Err(Miss::Node(error)),
            Err(objection) => return Err(objection.into()),
        };
        match attempt {
            Ok(begun) => return Ok(begun),
            Err(Miss::Moment(why)) if MOMENTS_MAX <= moment_count => {
                return Err(CliError::other(format!(
                    "no backup was written, because the clusters do not fit together: {why}; see \
                     kv carp moves and kv carp check"
                )));
            }
            Err(Miss::Moment(_)) => {}
            Err(Miss::Node(error)) => {
                failure_count += 1;
                let is_final = matches!(error, Error::Denied(_))
                    || matches!(&error, Error::NotApplied(it) if it.kind == "value-damaged");
                if failure_count == ATTEMPTS_MAX || is_final {
                    return Err(error.into());
                }
                sources.prefer_other_nodes();
            }
        }
        // Leave the writers at least half of the time, and get out of step with other backups.
        let jitter = Duration::from_millis(RandomState::new().hash_one(moment_count) % 300);
        tokio::time::sleep(started_at.elapsed().min(Duration::from_secs(2)) + jitter).await;
    }
}

async fn try_moment(sources: &[Source]) -> Result<Vec<BegunBackup>, Miss> {
    let should_pause = 1 < sources.len();
    let started_at = Instant::now();
    let set = should_pause.then(|| RandomState::new().hash_one(started_at));
    let pause_if_wanted = async |source| if should_pause { pause(source).await } else { Ok(None) };
    let answers = join_all(sources.iter().map(pause_if_wanted)).await;
    let pauses = Vec::from_iter(answers.iter().map(|answer| *answer.as_ref().unwrap_or(&None)));
    let streams = match answers.into_iter().find_map(Result::err) {
        Some(miss) => Err(miss),
        None => try_join_all(sources.iter().map(|it| it.backup(set))).await.map_err(Miss::Node),
    };
    join_all(sources.iter().zip(&pauses).filter_map(|(it, index)| Some(resume(it, (*index)?))))
        .await;
    let pause = pauses.iter().all(Option::is_some).then(|| started_at.elapsed());

    let mut begun = Vec::new();
    for ((source, stream), confirmed) in sources.iter().zip(streams?).zip(pauses) {
        check_pause(confirmed, stream.paused_at()).map_err(Miss::Moment)?;
        begun.push(BegunBackup {
            cluster: source.cluster.clone(),
            pause,
            head: Vec::new(),
            stream,
        });
    }
    let ownerships = try_join_all(begun.iter_mut().map(BegunBackup::read_ownership)).await;
    check_slots(&ownerships.map_err(Miss::Node)?).map_err(Miss::Moment)?;
    Ok(begun)
}

/// Returns the index of the pause; `None` if the cluster's disk is full, which must not prevent a
/// backup.
async fn pause(source @ Source { client, server, .. }: &Source) -> Result<Option<u64>, Miss> {
    let request = HttpRequest::new(Method::POST, source.target("/backup/pause"));
    let reply = client.request_to_server(server, request).await.map_err(Miss::Node)?;
    let index = serde_json::from_slice::<AppendedEntry>(&reply.body).ok().map(|it| it.index);
    let problem = problem_from_response(&reply);
    match problem.status {
        200 if index.is_some() => Ok(index),
        507 => Ok(None),
        429 => Err(Miss::Moment("another backup is beginning".to_owned())),
        401 | 403 => Err(Miss::Node(Error::Denied(problem))),
        _ => Err(Miss::Node(Error::Unavailable(format!("{server}: {problem}")))),
    }
}

/// If this fails, the leader ends the pause by itself.
async fn resume(source @ Source { client, server, .. }: &Source, index: u64) {
    let request =
        HttpRequest::new(Method::DELETE, source.target(&format!("/backup/pause/{index}")));
    let _ = client.request_to_server(server, request).await;
}

impl BegunBackup {
    /// Begins the backup of one cluster, without regard to the others.
    pub async fn alone(source: &Source) -> Result<BegunBackup, Error> {
        let (cluster, stream) = (source.cluster.clone(), source.backup(None).await?);
        Ok(BegunBackup { cluster, pause: None, head: Vec::new(), stream })
    }

    pub async fn next_chunk(&mut self) -> Result<Option<Bytes>, Error> {
        match self.head.is_empty() {
            true => self.stream.next_chunk().await,
            false => Ok(Some(std::mem::take(&mut self.head).into())),
        }
    }

    async fn read_ownership(&mut self) -> Result<Option<Arc<Ownership>>, Error> {
        loop {
            let chunk = self.stream.next_chunk().await?;
            self.head.extend_from_slice(chunk.as_deref().unwrap_or_default());
            match read_ownership(&self.head[..]) {
                Err(_) if chunk.is_some() && self.head.len() < 2 * OWNERSHIP_BYTES_MAX => {}
                result => return result.map_err(|why| Error::InvalidAnswer(why.to_string())),
            }
        }
    }
}
