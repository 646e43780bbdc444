//! One watch of several clusters, as a client and a node both keep it.

pub mod merger;
pub mod notice;
pub mod position;
