//! The body of a response that another cluster sends through this node. It may take any time, but
//! must not fall silent for good: it would keep its client waiting, and one of the places for
//! requests to other clusters.

use std::io;
use std::time::Duration;

use bytes::Bytes;
use carp::ClusterName;
use futures_util::{Stream, StreamExt, stream};
use http_body_util::BodyExt;
use hyper::body::{Body, Incoming};
use tokio::time::timeout;

/// How long a body may pause beyond the time of its request.
const GRACE: Duration = Duration::from_secs(5);
/// The sender makes a body of unknown length on the way, and may wait this long for the memory.
const STREAM_PAUSE_MAX: Duration = Duration::from_secs(60);

/// The chunks of a response from `cluster` to a request that had `time_left`.
pub(super) fn chunks(
    body: Incoming,
    cluster: ClusterName,
    time_left: Duration,
) -> impl Stream<Item = io::Result<Bytes>> {
    let pause = if body.size_hint().exact().is_some() { GRACE } else { STREAM_PAUSE_MAX };
    fail_after_pause(body.into_data_stream(), cluster, pause.max(time_left) + GRACE)
}

/// Only the wait for a chunk counts, and not the time that a slow client takes for the last one.
fn fail_after_pause(
    chunks: impl Stream<Item = hyper::Result<Bytes>> + Unpin,
    cluster: ClusterName,
    pause_max: Duration,
) -> impl Stream<Item = io::Result<Bytes>> {
    stream::try_unfold((chunks, cluster), move |(mut chunks, cluster)| async move {
        let Ok(chunk) = timeout(pause_max, chunks.next()).await else {
            log::warn!("a response of cluster {cluster} is silent for {pause_max:.0?}, closing it");
            return Err(io::ErrorKind::TimedOut.into());
        };
        Ok(chunk.transpose().map_err(io::Error::other)?.map(|it| (it, (chunks, cluster))))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_body_that_falls_silent_ends_with_an_error() {
        let body = stream::iter([Ok(Bytes::from("first"))]).chain(stream::pending());
        let chunks = fail_after_pause(body, ClusterName::new("b").unwrap(), Duration::ZERO);
        let chunks: Vec<_> = chunks.map(|it| it.map_err(|error| error.kind())).collect().await;
        assert_eq!(chunks, [Ok(Bytes::from("first")), Err(io::ErrorKind::TimedOut)]);
    }
}
