//! A replicated key-value server over HTTP, built on `raft-core`.
//!
//! A request passes through these modules:
//!
//! ```text
//! connection             accepts the connection, applies limits and timeouts
//! front::http::routes    finds the handler for the path and the method
//! front::http::keys      converts the HTTP request to a kv_service::request::Request
//! node                   proposes the request, forwards it, or reads the store;
//!                        kv_service::call decides which
//! front::http::reply     converts the answer or failure to an HTTP response
//! ```
//!
//! `front::etcd` takes the place of `front::http` for the clients of etcd.
//!
//! Each folder is a layer, and `docs/architecture.md` lists them. A process starts in `program`,
//! checks its flags in `config`, and runs the node in `run`. The Raft logic is in `raft-core`, and
//! the logic for serving a request is in `kv-service`.
//!
//! This crate is no interface for users, and any release may change it. What is public is for our
//! programs and tests. Other programs use `kv-client`.

pub mod config;
mod connection;
mod flag_files;
mod front;
mod lifecycle;
mod node;
mod offline;
pub mod program;
#[cfg(test)]
#[path = "../../raft-core/tests/wire/recording.rs"]
mod recording;
pub mod run;
mod sharding;
mod spawn;
mod telemetry;
pub mod transport;

pub use kv_service::version;
