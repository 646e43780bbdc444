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
//! `cluster` connects the nodes of one cluster, `sharding` connects this cluster to others, and
//! `observe` reports status and metrics. `watches` wakes the clients that watch keys, and
//! `upkeep` proposes maintenance commands, such as ending expired leases. A process starts in
//! `program`, checks its flags in `config` and `preflight`, and runs the node in `run`. `recover`
//! and `inspect` work on the files of stopped nodes. The Raft logic is in `raft-core`, and the
//! logic for serving a request is in `kv-service`.

#[doc(hidden)]
pub mod cluster;
mod compat;
pub mod config;
mod config_file;
mod connection;
mod data_dir_opener;
mod front;
#[doc(hidden)]
pub mod inspect;
mod legacy;
mod memory;
mod node;
mod observe;
#[doc(hidden)]
pub mod preflight;
pub mod program;
mod quota;
#[doc(hidden)]
pub mod recover;
pub mod run;
mod sharding;
mod upgrade;
mod upkeep;
mod watches;

#[doc(hidden)]
pub use compat::{client, kv, units};
#[doc(hidden)]
pub use kv_cli::version;
