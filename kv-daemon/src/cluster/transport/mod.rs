//! Messages and forwarded requests between the nodes of one cluster, all sent to the same port of
//! each node.
//!
//! The Raft core passes its messages to [`PeersTransport`], which writes or queues each message and
//! returns at once. Connections are opened when they are first needed and reopened when they fail:
//!
//! | connection | carries |
//! |---|---|
//! | control stream | votes, heartbeats, read indexes, and their answers |
//! | log stream | appends and their answers |
//! | snapshots | snapshot chunks, one `POST /raft/install-snapshot` after the other |
//! | small requests | client requests forwarded to the leader, in the endless body of a `POST` |
//! | large requests | forwarded requests above 64 KiB, sent in the same way |
//!
//! The two streams begin as HTTP requests and are upgraded to streams of frames
//! (`opened_streams.rs`, `accepted_streams.rs`). The other connections are in `snapshots.rs` and
//! `forwarding/`.
//!
//! Two threads read the requests of peers: one takes control messages and never blocks, the other
//! takes appends and blocks until they are synced. Answers from peers are read on a thread that
//! also serves clients. So if there is only one client, the same thread learns that a write is
//! committed and replies to the client, without waking another thread.
//!
//! Every Raft request can also be sent as a single HTTP request, for example with curl. The HTTP
//! response then waits for the answer of the core (`pending_responses.rs`).
//!
//! The transport contains no Raft logic. Messages may get lost (a full queue, a broken connection),
//! which the core tolerates. A forwarded request that may have left this node is never sent again.

mod accepted_streams;
mod config;
mod endpoints;
mod forwarding;
pub(crate) mod headers;
pub(crate) mod http1;
mod json;
mod opened_streams;
mod peer;
mod peers;
mod pending_responses;
mod queue;
mod reachability;
mod shared;
mod snapshots;
mod stream_io;

pub use self::config::{PeerThreads, PeersConfig};
pub use self::endpoints::{Endpoints, routes};
pub use self::peer::PeerStats;
pub use self::peers::{Core, Peers, PeersTransport, Service};
