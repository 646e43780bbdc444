//! The incoming connections from clients and other nodes. These modules do not depend on which HTTP
//! endpoints exist, except that `routing` checks a few path prefixes.
//!
//! ```text
//! accept         accepts connections, limits their number, and closes them
//! pool           counts what each user holds of a limit
//! seat           counts a connection for its user
//! tls            performs the TLS handshake, and tells clients and other nodes apart
//! node_authority decides which certificates are those of nodes
//! http2          serves a connection that uses HTTP/2
//! http2_requests serves those of its streams that are not gRPC
//! routing        refuses a request, or chooses its handler and its thread
//! browsers       refuses writes from other sites, and keeps event streams going
//! origin         tells from which machine a request comes, and for which host it asks
//! allowance      limits the memory and the work of all calls of one connection
//! open_files     limits client connections, so that file descriptors remain for the node's files
//! thread_limit   finds for how many cores the limits on threads have room
//! workers        the threads that serve connections
//! list_threads   the threads that read and encode lists
//! timeouts       detects connections that are idle, slow or stuck
//! body           reads the body of a request, within limits
//! batched_wake   lets one system call wake all requests that were completed together
//! ```

pub mod accept;
pub mod allowance;
pub mod batched_wake;
pub mod body;
pub mod browsers;
mod common_name;
mod departure;
pub mod http2;
mod http2_requests;
pub mod list_threads;
mod node_authority;
pub mod open_files;
pub mod origin;
pub mod pool;
pub mod routing;
mod seat;
pub mod thread_limit;
pub mod timeouts;
pub mod tls;
pub mod user_header;
mod validity;
pub mod workers;
