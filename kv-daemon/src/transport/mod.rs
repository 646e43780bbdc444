//! Messages and forwarded requests between the nodes of one cluster, all sent to a single port on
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
//! | values | requests for values and their answers, one `POST /raft/values` after the other |
//! | small requests | client requests forwarded to the leader, in the endless body of a `POST` |
//! | large requests | forwarded requests above 64 KiB, sent in the same way |
//!
//! The two streams begin as HTTP requests and are upgraded to streams of frames
//! (`opened_streams.rs`, `accepted_streams.rs`). The other connections are in `snapshots.rs` and
//! `forwarding/`.
//!
//! Two threads read the requests of peers. The first reads the control streams and never blocks.
//! The second reads the log streams, and blocks until the appended entries are synced.
//!
//! The answers of peers are read on one of the threads that serve clients. This lowers the latency
//! of writes. A follower's answer commits a write, and the leader must then reply to the client. If
//! the reading thread also serves that client, it sends the reply without waking another thread.
//! That is the case when a node has a single client.
//!
//! Every Raft request can also be sent as a single HTTP request, for example with curl. The HTTP
//! response then waits for the answer of the core (`pending_responses.rs`).
//!
//! A connection can stop delivering while TCP finds nothing wrong, as when a proxy swallows its
//! bytes. Each is therefore replaced when its answers stay away: the control stream by
//! `Outgoing::answer_deadline`, the log stream and forwarding by `answer_timer.rs`, and the others
//! by a timeout for each request.
//!
//! The transport contains no Raft logic. Messages may get lost (a full queue, a broken connection),
//! which the core tolerates. A forwarded request that may have left this node is never sent again,
//! because a write could otherwise be applied twice.

mod accepted_streams;
mod answer_timer;
mod append_timer;
mod config;
pub mod discovery;
mod endpoints;
mod forwarding;
pub(crate) mod headers;
pub(crate) mod http1;
mod json;
pub(crate) mod levels;
mod opened_streams;
mod peer;
mod peers;
mod pending_responses;
mod queue;
mod reachability;
mod shared;
mod snapshots;
mod stalls;
mod stream_io;
#[cfg(test)]
#[path = "../../tests/wire/peers.rs"]
mod wire;

pub use self::config::{PeerThreads, PeersConfig};
pub use self::endpoints::{PeerServer, routes};
pub use self::peer::PeerStats;
pub use self::peers::{LocalNode, Peers, PeersTransport, Service};
