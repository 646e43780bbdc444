//! Adds the events `shards` to the watch of a client that merges the clusters by itself.

use std::future::ready;
use std::sync::Arc;

use futures_util::{Stream, StreamExt, stream};
use kv_service::watch::notice::ShardNotices;
use warp::sse;

use crate::node::KvNode;
use crate::node::watches::due_notice;

/// Puts each notice before the event that needs it.
pub fn with_notices<S: Stream<Item = sse::Event>>(
    node: &Arc<KvNode>,
    events: S,
) -> impl Stream<Item = sse::Event> + use<S> {
    let node = Arc::clone(node);
    let with_notice = move |notices: &mut ShardNotices, event| {
        let notice = node.raft().and_then(|raft| due_notice(raft, notices).ok());
        ready(notice.map(|notice| {
            let data = notice.map(|it| serde_json::json!(it).to_string());
            let notice = data.map(|it| sse::Event::default().event("shards").data(it));
            stream::iter(notice.into_iter().chain([event]))
        }))
    };
    events.scan(ShardNotices::default(), with_notice).flatten()
}
