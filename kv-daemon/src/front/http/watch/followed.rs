//! The events of a watch that this node gets from the owners of its keys.

use std::time::Instant;

use bytes::Bytes;
use kv_api::failure::Reason;
use kv_api::json::EventJson;
use kv_api::json::ttl::WithTtl;
use kv_api::transaction::routing_key;
use warp::sse;

use super::plan::next_revisions;
use super::{
    Opened, PROGRESS_INTERVAL, Source, Step, WatchRequest, change_event, compacted_event,
    progress_event,
};
use crate::node::requests::merged_revision::MERGED_REVISION;
use crate::node::watches::{Change, FollowedWatch};

pub struct FollowedEvents {
    request: WatchRequest,
    watch: FollowedWatch,
    /// Keeps the memory of the most recent event reserved.
    last_key: Option<Bytes>,
}

impl FollowedEvents {
    pub fn begin(request: WatchRequest, watch: FollowedWatch) -> Opened {
        let events = Box::new(FollowedEvents { request, watch, last_key: None });
        let revision = events.watch.resume_id().map_or(0, |it| whole_revision(&it));
        Opened { progress: events.progress(), source: Source::Followed(events), revision }
    }

    pub async fn next(&mut self) -> Step {
        // The connection has taken the previous event.
        self.last_key = None;
        let Change { event, ttl_ms, more } =
            match self.watch.next(Instant::now() + PROGRESS_INTERVAL).await {
                Ok(Some(change)) => change,
                Ok(None) => return self.progress().map_or(Step::End(None), Step::Send),
                Err(Reason::Compacted { oldest }) => {
                    return Step::End(Some(compacted_event(oldest)));
                }
                // The client resumes after its last event, and then learns why.
                Err(_) => return Step::End(None),
            };
        let WatchRequest { wanted, encoding, .. } = &self.request;
        let id = match routing_key(&wanted.range) {
            Some(_) => Some(event.id.to_string()),
            None => self.watch.resume_id(),
        };
        let Some(id) = id else { return Step::End(None) };
        let (with_previous, encoding) = (wanted.with_previous, *encoding);
        let fields = EventJson { event: &event, with_previous, more, encoding };
        let encoded = change_event(&event, id, &WithTtl { fields, ttl_ms });
        self.last_key = Some(event.key);
        Step::Send(encoded)
    }

    fn progress(&self) -> Option<sse::Event> {
        let id = self.watch.resume_id()?;
        let revision = whole_revision(&id);
        Some(progress_event(id, revision))
    }
}

/// The revision up to which a position has all changes.
fn whole_revision(position: &str) -> u64 {
    match Vec::from_iter(next_revisions(position))[..] {
        [] => 0,
        [next] => next.saturating_sub(1),
        _ => MERGED_REVISION,
    }
}
