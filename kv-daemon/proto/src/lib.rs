//! The messages of etcd's API, version 3, without any IO. The server and the client share them.
//!
//! `etcd.proto` describes the messages. A test generates the Rust types in `generated` from that
//! file. The generated code is checked in, so that a build needs no `protoc`. [`encoding`] encodes
//! the messages for gRPC or as JSON, and [`status`] has the errors. [`authority`] overwrites the
//! HTTP/2 header `:authority`, in which many gRPC clients send an invalid value. [`snapshot`] reads
//! etcd's backups.
//!
//! This crate is no interface for users, and any release may change it. Programs use `kv-client`.

pub mod authority;
pub mod encoding;
pub mod lengths;
pub mod range_parts;
pub mod snapshot;
pub mod status;

#[allow(missing_docs, unused_qualifications, clippy::all, reason = "generated code")]
mod generated {
    include!("generated/etcdserverpb.rs");
    include!("generated/etcdserverpb.serde.rs");
}

pub use generated::*;

/// The etcd version that the server reports. Clients use it to decide which features are available.
/// For example, Kubernetes sends watch progress requests only to version 3.5.13 or later, and
/// kubeadm accepts none before 3.5.24.
pub const ETCD_VERSION: &str = "3.5.24";
/// The etcd version reported for the cluster. Its patch level is always 0.
pub const ETCD_CLUSTER_VERSION: &str = "3.5.0";
