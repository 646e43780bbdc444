//! The API of etcd, version 3 (`docs/etcd.md`). This module translates etcd calls to requests of
//! the crate `kv-service`. A *call* is one invocation of a gRPC method. The submodules are:
//!
//! ```text
//! grpc, gateway    turn an HTTP/2 stream or a JSON request into a call
//! methods          finds the handler of the call
//! call             receives the requests of the call and sends the responses
//! meter            records the call for the metrics, `kv top` and the log
//! context          checks the client's token, and lets a handler use the node and reserve memory
//! range, range_stream, keys, transaction, watch, leases, locks, members, maintenance, auth, health    the handlers
//! relay            passes a call on to the leader
//! convert          converts keys, ranges and records
//! errors           gives each failure the status code and message that etcd uses for it
//! ```

pub mod auth;
mod call;
mod context;
mod convert;
mod errors;
pub mod gateway;
pub mod grpc;
mod health;
mod keys;
mod leases;
mod locks;
mod maintenance;
mod members;
mod meter;
mod methods;
mod range;
mod range_stream;
mod relay;
mod retries;
mod scatter;
mod transaction;
mod watch;
