//! The HTTP API: routing, the request handlers, and their responses.

pub mod admin;
mod api_v1;
mod backup;
pub mod condition;
mod digest;
pub mod dispatch;
mod events;
pub mod json_body;
mod keys;
mod leases;
mod lists;
pub mod members;
mod memory_metrics;
mod metrics;
pub mod metrics_port;
mod negotiation;
mod openapi;
mod redirect;
pub mod reply;
pub mod request;
pub mod routes;
pub mod sharding;
mod transaction;
mod ui;
mod upgrade;
mod watch;
