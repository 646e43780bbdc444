//! The HTTP handlers for the shard map, whose paths begin with `/carp`. Keys are hashed to slots,
//! and the map assigns each slot to one of its members. Each member is a whole cluster.
//!
//! - [`show`] returns the map, and statistics about its slots.
//! - [`change`] replaces the map, and computes what a change would do.
//! - [`moves`] changes the members, and controls how slots move between them.
//! - [`inter_cluster`] answers requests of other clusters.
//! - [`relay`] passes a request on to the cluster that it names.

pub mod change;
pub mod inter_cluster;
pub mod moves;
pub mod relay;
pub mod show;

use std::sync::Arc;

use carp::Ownership;
use kv_api::failure::Failure;
use warp::http::StatusCode;

use crate::front::http::reply::Problem;
use crate::front::http::request::{HttpError, RequestContext};

/// The shard map and the slots of this cluster; refuses the request if there is no map.
fn require_shard_map(context: &RequestContext<'_>) -> Result<Arc<Ownership>, HttpError> {
    let ownership = require_ownership(context)?;
    context.node.require_original().map_err(Failure::from)?;
    Ok(ownership)
}

/// Like [`require_shard_map`], but also in a cluster that is not the member, whose map may be outdated.
fn require_ownership(context: &RequestContext<'_>) -> Result<Arc<Ownership>, HttpError> {
    let raft = context.require_serving()?;
    raft.ownership().ok_or_else(|| {
        Problem::new(
            StatusCode::NOT_FOUND,
            "no-map",
            "this cluster has no shard map",
            "It owns every key. To share the keys with another cluster, see kv carp add.",
        )
    })
}
