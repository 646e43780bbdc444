//! The messages of etcd's API, version 3, without any IO. The server and the client share them.
//!
//! `etcd.proto` describes the messages. A test generates the Rust types in `generated` from that
//! file. The generated code is checked in, so that a build needs no `protoc`. [`frame`] encodes the
//! messages for gRPC, and [`status`] has the errors. That is all that a client needs.
//!
//! With the feature `server`, `encoding` also has JSON and the limits of requests. `authority`
//! overwrites the HTTP/2 header `:authority`, in which many gRPC clients send an invalid value.
//! `snapshot` reads etcd's backups.
//!
//! This crate is no interface for users, and any release may change it. Programs use `kv-client`.

#[cfg(feature = "server")]
pub mod authority;
#[cfg(feature = "server")]
pub mod encoding;
pub mod frame;
#[cfg(feature = "server")]
pub mod lengths;
#[cfg(feature = "server")]
pub mod range_parts;
#[cfg(feature = "server")]
pub mod snapshot;
pub mod status;

#[allow(missing_docs, unused_qualifications, clippy::all, reason = "generated code")]
mod generated {
    include!("generated/etcdserverpb.rs");
    #[cfg(feature = "server")]
    include!("generated/etcdserverpb.serde.rs");
}

pub use generated::*;

/// The etcd version that the server reports. Clients use it to decide which features are available.
/// For example, Kubernetes sends watch progress requests only to version 3.5.13 or later, and
/// kubeadm accepts none before 3.5.24.
pub const ETCD_VERSION: &str = "3.5.24";
/// The etcd version reported for the cluster. Its patch level is always 0.
pub const ETCD_CLUSTER_VERSION: &str = "3.5.0";
