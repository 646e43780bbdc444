//! Handlers of `/carp` and below, for the shard map: keys are hashed to slots, and the map assigns
//! each slot to a cluster. [`show`] returns the map and statistics of its slots, [`change`]
//! replaces the map and plans changes, [`moves`] changes the members and controls the moves of
//! slots, and [`ask`] answers requests of other clusters.

pub mod ask;
pub mod change;
pub mod moves;
pub mod show;

use std::sync::Arc;

use carp::Ownership;
use warp::http::StatusCode;

use crate::front::http::reply::Problem;
use crate::front::http::request::{Refused, RequestContext};

/// The shard map and the slots of this cluster; refuses the request if there is no map.
fn require_shard_map(context: &RequestContext<'_>) -> Result<Arc<Ownership>, Refused> {
    let serving = context.serving()?;
    serving.store.ownership().ok_or_else(|| {
        Problem::new(
            StatusCode::NOT_FOUND,
            "no-map",
            "this cluster has no shard map",
            "It owns every key. To share the keys with another cluster, see kv carp add.",
        )
    })
}
