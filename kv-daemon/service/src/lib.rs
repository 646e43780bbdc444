//! The key-value service without any IO. Its modules are internals of the server, and hidden from
//! these docs. The crate `kv-client` re-exports and documents the types that programs need.
//!
//! The server converts each client request to a `request::Request`, and a `call::Call` decides
//! step by step how to serve it. A write is encoded as a `store::command::Command` and proposed
//! to the log; a follower instead encodes the request (`codec`) and forwards it. Once the
//! command is committed, `store::shared::SharedStore` applies it to the `store::Store` on every
//! node, and the call turns the reply into a `request::Answer`. A linearizable read first waits
//! until the local store has every acknowledged write (a read barrier).
//!
//! - Several clusters can share a shard map. The store then knows which keys this cluster owns
//!   (`store::ownership`), and `destination` finds the owner of every other key. `sharding`
//!   keeps the map up to date and moves slots (groups of keys) between the clusters.
//! - The store remembers its recent changes, and a `watch::Watch` reports them to a client.
//! - `upkeep` proposes maintenance commands, such as ending expired leases. `retention` decides
//!   how much history is kept.
//! - Larger values are kept in files (`store::files`), and results carry a `reference` to them. The
//!   largest reach the log in chunks (`upload`).
//! - `rights` has users, roles and tokens, and decides what a client may do.
//! - `lock` has the queue of a lock or an election.
//! - A full store refuses writes that need more memory (`quota`).
//! - `backup` defines the file format of backups, and `admin` the rules for operators' calls.
//! - `text`, `units` and `etcd_flags` read what people write, and `version` names the build, for all
//!   programs.
//!
//! The simulator runs this crate just as the server does. To stay deterministic, the crate uses no
//! sockets, clocks, threads or hash maps; the time is passed in as `raft_core::types::Time`.

#[doc(hidden)]
pub mod admin;
#[doc(hidden)]
pub mod backup;
#[doc(hidden)]
pub mod call;
#[doc(hidden)]
pub mod codec;
mod destination;

#[doc(hidden)]
pub mod etcd_flags;
#[doc(hidden)]
pub mod frame;
#[doc(hidden)]
pub mod internal;
mod key;
#[doc(hidden)]
pub mod key_range;
mod legacy_map;
mod lock;
#[doc(hidden)]
pub mod params;
#[doc(hidden)]
pub mod quota;
mod reader;
#[cfg(test)]
#[path = "../../../raft-core/tests/wire/recording.rs"]
mod recording;
#[doc(hidden)]
pub mod reference;
#[doc(hidden)]
pub mod request;
#[doc(hidden)]
pub mod retention;
mod revision_times;
mod rights;
mod shard_messages;
#[doc(hidden)]
pub mod sharding;
mod shared_limit;
#[doc(hidden)]
pub mod store;
#[doc(hidden)]
pub mod text;
#[doc(hidden)]
pub mod units;
#[doc(hidden)]
pub mod upkeep;
#[doc(hidden)]
pub mod upload;
#[doc(hidden)]
pub mod version;
#[doc(hidden)]
pub mod watch;

#[cfg(test)]
mod tests;
