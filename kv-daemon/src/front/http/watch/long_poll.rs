//! `GET /kv/{key}?wait=`: a read that waits for the key to change, whichever cluster owns it.

use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use kv_api::failure::Reason;
use kv_api::key_range::KeyRange;
use kv_api::keys::{EventId, ListQuery, ListShape, ReadLevel};
use kv_api::params::BadParam;
use kv_api::units::parse_duration;
use kv_service::request::{Answer, Request};
use kv_service::watch::subscription::{WatchEnd, WatchOptions};
use kv_service::watch::{Interruption, Watch};

use super::local::{has_changes, moved_reason};
use super::{refuse_future_revision, routing_of, wanted};
use crate::front::http::request::{HttpError, RequestContext, bad_param, internal_error};
use crate::node::RequestOrigin;
use crate::node::access::Modes;
use crate::node::watches::{FollowedWatch, Start, WatchDriver};

/// The longest `?wait=`.
const WAIT_MAX: Duration = Duration::from_secs(600);

/// A node that restores a snapshot ends each watch at once.
const REOPEN_DELAY: Duration = Duration::from_millis(20);

/// Waits until the key has changed after `known_revision`, but no longer than `wait`. The deadline
/// of the request is extended by the time spent waiting.
pub async fn wait_for_change(
    context: &mut RequestContext<'_>,
    (key, level): (&Bytes, ReadLevel),
    known_revision: u64,
    wait: &str,
) -> Result<(), HttpError> {
    let wait = parse_duration(wait).map_err(BadParam)?;
    if WAIT_MAX < wait {
        return Err(bad_param("`wait` must be at most 10m".to_owned()));
    }
    let (range, started_at) = (KeyRange::of_key(key), Instant::now());
    context.require_range(range.clone(), Modes::READ).await?;
    let (node, raft) = (&context.api.shared.node, context.require_serving()?);
    let is_followed = routing_of(context).is_followed(&range);
    let (mod_revision, current_revision) = match read_here(context, key)? {
        Some(revisions) => revisions,
        None if !is_followed => return Err(moved_reason(node, raft, &range).into()),
        None => {
            let request = Request::Get { key: key.clone(), revision: None, level };
            let origin = RequestOrigin { takes_references: true, ..context.origin()? };
            let answer = node.serve_request(request, context.deadline, origin).await?;
            let Answer::Got { record, revision } = answer else { return Err(internal_error()) };
            (record.map(|it| it.mod_revision), revision)
        }
    };
    let after_revision = match mod_revision {
        Some(revision) if known_revision < revision => return Ok(()),
        // The key has not changed since `known_revision`, so watch from the current revision. This
        // works even if the history at `known_revision` has been compacted.
        Some(_) => known_revision.max(current_revision),
        None => known_revision,
    };
    let mut first = EventId { revision: after_revision.saturating_add(1), number: 0 };
    refuse_future_revision((node, raft), key, first.revision, context.deadline).await?;
    let (until, timeout) =
        (started_at + wait, context.deadline.saturating_duration_since(started_at));
    // Whatever else ends a watch, such as a compaction, also ends the wait.
    let has_moved = loop {
        if is_followed && raft.ownership().is_some_and(|it| !it.serves(key)) {
            break true;
        }
        let watch = Watch::starting_at(range.clone(), first);
        let mut driver =
            WatchDriver::open(node, &context.client, watch, WatchOptions::default()).await?;
        let step = tokio::select! {
            step = driver.next(raft, until) => step,
            refusal = node.revocation(&context.client, &range, Modes::READ) => return Err(refusal.into()),
        };
        first = driver.subscription.watch().next_id();
        match step {
            Err(WatchEnd::Interrupted(Interruption::Moved)) => break is_followed,
            // The members of the map have changed.
            Err(WatchEnd::Unavailable)
                if raft.map_epoch().is_some() && has_changes(node) && Instant::now() < until =>
            {
                tokio::time::sleep(REOPEN_DELAY).await;
            }
            _ => break false,
        }
    };
    if has_moved {
        let wanted = Arc::new(wanted(context, range));
        // The event may be large, so it is not parsed on the thread of the connection.
        let waiting = context.api.shared.run_in_background(async move {
            let (start, deadline) = (Start::At(first), Instant::now() + timeout);
            FollowedWatch::open(&wanted, &start, deadline).await?.next(until).await.map(drop)
        });
        match waiting.await {
            Ok(()) | Err(Reason::Compacted { .. } | Reason::ShuttingDown) => {}
            Err(reason) => return Err(reason.into()),
        }
    }
    context.access()?;
    context.deadline += started_at.elapsed();
    Ok(())
}

/// The revision of the key if it exists, and that of the cluster. `None` if this cluster does not serve the key.
fn read_here(
    context: &RequestContext<'_>,
    key: &[u8],
) -> Result<Option<(Option<u64>, u64)>, Reason> {
    let range = KeyRange::of_key(key);
    let view = context.node.local_view_of(&context.client, &range)?;
    if view.ownership().is_some_and(|it| !it.serves(key)) {
        return Ok(None);
    }
    let query = ListQuery { range, limit: 1, shape: ListShape::Keys, ..ListQuery::default() };
    Ok(Some((view.list(&query).items.pop().map(|(_, it)| it.mod_revision), view.revision())))
}
