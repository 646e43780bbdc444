//! The administration of a cluster, as typed calls for every front.

pub mod map_change;
pub mod own_urls;
pub mod upgrade;
