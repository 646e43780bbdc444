//! The key-value service without any IO. It is no interface for users: any release may change it.
//! What clients share with it is in `kv-api`.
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
//! - `etcd_flags` reads the settings of etcd, and `version` names the build, for both programs.
//!
//! The simulator runs this crate just as the server does. To stay deterministic, the crate uses no
//! sockets, clocks, threads or hash maps; the time is passed in as `raft_core::types::Time`.

pub mod admin;
pub mod backup;
pub mod call;
pub mod codec;
mod destination;

pub mod etcd_flags;
pub mod frame;

mod key;

mod legacy_map;
pub mod lock;

pub mod quota;
mod reader;
#[cfg(test)]
#[path = "../../../raft-core/tests/wire/recording.rs"]
mod recording;
pub mod reference;
pub mod request;
pub mod retention;
pub mod revision_times;
pub mod rights;
mod shard_messages;
pub mod sharding;
pub mod shared_limit;
pub mod store;

pub mod upkeep;
pub mod upload;
pub mod version;
pub mod watch;

#[cfg(test)]
mod tests;
