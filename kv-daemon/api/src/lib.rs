//! What the server and its clients share: keys, transactions, failures, their JSON, and how the text
//! of users is read. It does no IO, and knows neither the store nor Raft.
//!
//! It is no interface for users: any release may change it. `kv-client` re-exports the types that
//! programs need.

pub mod failure;
pub mod headers;
#[expect(missing_docs, reason = "comments on these types become a part of the OpenAPI document")]
pub mod json;
pub mod key_range;
pub mod keys;
pub mod lock;
#[cfg(feature = "schema")]
#[expect(missing_docs, reason = "each operation and parameter holds its own description")]
pub mod openapi;
pub mod params;
pub mod store_id;
pub mod text;
pub mod transaction;
pub mod units;
pub mod url;
pub mod watch;
