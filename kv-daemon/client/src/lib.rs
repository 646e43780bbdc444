//! The client library. Sends each request to a server that can answer it, retries where that is
//! safe, and reports whether a write was applied, was not applied, or may have been applied.
//!
//! ```no_run
//! use kv_client::{Client, Error, Settings, Precondition};
//!
//! # async fn example() -> Result<(), Box<dyn std::error::Error>> {
//! let settings = Settings::new(vec!["http://127.0.0.1:8001".parse()?, "127.0.0.1:8002".parse()?]);
//! let client = Client::new(settings);
//! let put = client.put(b"color", "blue", Precondition::Always).await?;
//! let record = client.get(b"color", Default::default()).await?.expect("it was written");
//! assert_eq!((&record.value[..], record.mod_revision), (&b"blue"[..], put.revision));
//!
//! // Write only if nobody has changed the value in the meantime.
//! match client.put(b"color", "red", Precondition::AtRevision(put.revision)).await {
//!     Ok(put) => println!("now at revision {}", put.revision),
//!     Err(Error::ConditionFailed { current_revision }) => {
//!         println!("changed already: {current_revision:?}")
//!     }
//!     // Whether it was written is unknown: read the key before writing again.
//!     Err(Error::OutcomeUnknown(why)) => println!("{why}"),
//!     Err(other) => return Err(other.into()),
//! }
//! # Ok(())
//! # }
//! ```
//!
//! To coordinate programs, [`Client::hold_lease`] keeps keys alive for as long as a program runs, [`Client::lock`]
//! elects one of several, and [`Client::follow`] keeps a copy of a prefix current. The example `service` uses all three.
//!
//! Rules:
//!
//! - A read is retried until its timeout. A write is retried only if none of its bytes were sent,
//!   or if a server reports that it has not applied it. With [`Settings::idempotent_writes`], a write
//!   is also retried if its outcome is unknown: the header `Idempotency-Key` lets the servers detect
//!   the duplicate and apply the write only once.
//! - [`Client::put_file`] and [`Client::get_stream`] carry large values in little memory, and take
//!   as long as they advance. An upload that was cut short is not applied, so it is sent again. A
//!   download resumes where it was cut.
//! - After all servers have failed, the client waits before the next round, with exponential
//!   backoff and jitter.
//! - However many leases and locks a client has, their renewals open at most 16 further connections to a
//!   server that does not answer.
//! - `next`, `next_page`, `next_chunk`, `receive` and `lost` are cancel safe: if `select!` or a timeout drops
//!   a call, the next call continues its work and its timeout. Any other call is given up when it is dropped,
//!   and a write may be applied all the same. To wait for one in a loop, pin its future before the loop.
//! - Several clusters may share a shard map, which says which cluster owns each key
//!   (`docs/carp.md`). The client fetches the map before its first request, and sends each request
//!   to the key's owner, with the map's epoch (version) in the header `Carp-Epoch`. If an answer
//!   names a larger epoch, the client fetches the newer map in the background. Without a map, all
//!   requests go to the configured servers.
//! - Status 421 is a redirect that names the key's owner: the client corrects its copy of the map
//!   and asks that owner. A lagging node can send a redirect that the client knows to be outdated.
//!   The client then asks the next node instead. In this way a request reaches the right cluster
//!   even while keys move between clusters.
//! - Servers are tried in the order given; those that have failed lately come last. A client that
//!   lives longer than a second also learns the other members of their cluster, and asks those
//!   while all given servers fail.
//! - Each request names the Raft cluster that it is meant for. If another cluster has taken that
//!   one's place, as after a restore, the next request of each clone of the client fails with
//!   [`Error::InvalidRequest`] of the kind `another-cluster`. Later requests go to the new cluster,
//!   but the watches and leases of the old one end with the same error.
//!
//! A request passes through the modules `keys`, `leases` or `list` (which build it), `retry`
//! (attempts, timeout), `route_cache` and `failover` (which server), `pool` (one exchange, idle
//! connections), `privacy` (with TLS or not) and `classify` (what the answer means). A watch (`watch`) and a backup (`backup`)
//! have connections of their own. `discovery` keeps the addresses up to date.
//! `upload` and `download` stream the bodies of large values.

mod background;
mod backup;
mod budget;
mod classify;
mod cluster_ids;
mod connect;
mod denied;
mod detour;
mod discovery;
mod download;
mod error;
mod failover;
mod follow;
pub mod grpc;

mod health;
mod held_lease;
mod history;

mod keys;
mod leases;
mod list;
mod lock;
mod members;
mod pem;
mod pool;
mod privacy;
mod reloadable;
mod resumable;
mod retry;
mod revision;
mod rights;
mod route_cache;
mod shard_map;
mod stream;
pub mod tls;
mod tls_errors;
mod token;
pub mod transaction;
mod trust;
mod upload;

mod values;
mod watch;

use std::collections::HashMap;
use std::fmt;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, OnceLock};
use std::time::{Duration, Instant};

use pool::Pool;
use privacy::Privacy;
use route_cache::RouteCache;
use tls::ClientTls;

pub use backup::BackupStream;
pub use classify::problem_from_response;
pub use download::ValueStream;
pub use error::{Error, Problem};
pub use follow::{Follower, Update};
pub use held_lease::Lease;
pub use keys::{DeleteResult, Precondition, PutOptions, PutResult};
#[doc(inline)]
pub use kv_api::json::shard_map::{
    ClusterProgress, ClusterReport, ImportInProgress, MovesProgress, PlannedChange, PlannedMove,
};
#[doc(inline)]
pub use kv_api::url::ServerUrl;
pub use list::{Item, ListOptions, ListPage, Listing};
pub use lock::Lock;
pub use members::NewLeader;
pub use pool::{ExchangeError, HttpRequest, HttpResponse};
pub use revision::Revision;
pub use shard_map::{InstalledMap, MapChange};
pub use watch::{WatchOptions, Watcher};

// What the signatures of this crate name, so that a program needs no other dependency for them.
#[doc(no_inline)]
pub use bytes::Bytes;
#[doc(no_inline)]
pub use hyper::http;
#[doc(inline)]
pub use kv_api::key_range::KeyRange;
#[doc(inline)]
pub use kv_api::keys::{
    Event, EventId, Expiry, KEY_BYTES_MAX, LIST_ITEMS_MAX, LeaseInfo, ReadLevel, Record,
    TTL_MS_RANGE, VALUE_BYTES_MAX,
};
#[doc(inline)]
pub use kv_api::watch::position::WatchPosition;
#[doc(no_inline)]
pub use {carp, kv_proto, serde_json};

#[cfg(doctest)]
#[doc = include_str!("../README.md")]
struct Readme;

/// The settings of a client.
#[derive(Clone)]
pub struct Settings {
    /// At least one server. All must belong to one cluster, or to clusters that share a shard map.
    pub servers: Vec<ServerUrl>,
    /// How long a request may take, including retries. Default: 5 s. With a smaller value, more
    /// requests fail with [`Error::Timeout`] or [`Error::OutcomeUnknown`] while a leader is
    /// elected, which takes about one second. With a larger value, callers wait longer for an
    /// error.
    pub timeout: Duration,
    /// Whether to fetch the shard map and ask the owner of a key directly. If false, the servers
    /// forward requests, and the client does not look for other members of their cluster.
    pub use_shard_map: bool,
    /// Whether to give each write an `Idempotency-Key` and retry the write if its outcome is
    /// unknown, so that [`Error::OutcomeUnknown`] is rare.
    ///
    /// Default: false, because the cluster has to keep the answer to each such write for ten
    /// minutes. The cluster has room for the answers to about 300 writes per second. The client
    /// sends any further writes without an `Idempotency-Key`, and does not retry them if their
    /// outcome is unknown.
    pub idempotent_writes: bool,
    /// The certificates for `https://` URLs. Default: those that this machine trusts. If they are
    /// set, an address without a scheme means TLS.
    pub tls: Option<Arc<ClientTls>>,
    /// The token that is sent with every request, for servers that need one (`docs/secure.md`).
    /// It leaves the machine without TLS only for a URL that says `http://`. If any of `servers` uses
    /// TLS, that URL must be among them too.
    pub token: Option<String>,
    /// Called after every exchange (one request to one server) over HTTP, except for probes and
    /// the search for members.
    pub observer: Option<Observer>,
    /// The protocol for putting, reading, deleting and listing keys. All other requests use HTTP.
    pub protocol: Protocol,
}

/// An API of the servers.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Protocol {
    /// The HTTP API (`docs/http-api.md`).
    #[default]
    Http,
    /// etcd's gRPC API (`docs/etcd.md`). With this API the client uses no shard map, and cannot
    /// safely retry a write whose outcome is unknown.
    Grpc,
}

/// A function that is called after every exchange.
pub type Observer = Arc<dyn Fn(&Exchange<'_>) + Send + Sync>;

/// One request to one server, and its result.
#[derive(Debug)]
pub struct Exchange<'a> {
    /// The server.
    pub server: &'a ServerUrl,
    /// The request.
    pub request: &'a HttpRequest,
    /// The response, or why there is none.
    pub result: &'a Result<HttpResponse, ExchangeError>,
    /// How long the exchange took.
    pub elapsed: Duration,
}

impl Settings {
    /// Settings for these servers, with the default value in every other field.
    pub fn new(servers: Vec<ServerUrl>) -> Settings {
        Settings {
            servers,
            timeout: Duration::from_secs(5),
            use_shard_map: true,
            idempotent_writes: false,
            tls: None,
            token: None,
            observer: None,
            protocol: Protocol::Http,
        }
    }
}

impl fmt::Debug for Settings {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Settings")
            .field("servers", &self.servers)
            .field("timeout", &self.timeout)
            .field("use_shard_map", &self.use_shard_map)
            .field("idempotent_writes", &self.idempotent_writes)
            .finish_non_exhaustive()
    }
}

/// A client of the store. Clones share connections and the shard map. Needs a tokio runtime, and may be used
/// from several. A watch, a lease or a lock works only while the runtime that has begun it runs.
#[derive(Debug)]
pub struct Client {
    inner: Arc<Inner>,
    /// How many replaced clusters this clone has reported. Clones count separately, because the
    /// user of each may remember revisions.
    reported_count: AtomicU64,
}

impl Clone for Client {
    fn clone(&self) -> Client {
        let reported_count = self.inner.reported_count.load(Ordering::Relaxed).into();
        Client { inner: Arc::clone(&self.inner), reported_count }
    }
}

#[derive(Debug)]
struct Inner {
    settings: Settings,
    pool: Pool,
    /// The connections for [`Protocol::Grpc`].
    grpc_channels: tokio::sync::Mutex<HashMap<(tokio::runtime::Id, ServerUrl), grpc::Channel>>,
    routes: RouteCache,
    map_fetch: background::Background,
    discovery: background::Background,
    first_answer_at: OnceLock<Instant>,
    health: Mutex<health::Health>,
    cluster_ids: Mutex<cluster_ids::ClusterIds>,
    /// The highest count of all clones, with which a new clone begins.
    reported_count: AtomicU64,
    /// Whether a write that a quota refuses is tried again.
    waits_for_room: AtomicBool,
}

impl Client {
    /// Creates a client. Sends nothing yet.
    ///
    /// # Panics
    /// If there is no server in the settings.
    pub fn new(settings: Settings) -> Client {
        let privacy = Privacy::new(&settings, settings.token.is_some());
        Client::with_privacy(settings, privacy)
    }

    fn with_privacy(mut settings: Settings, privacy: Privacy) -> Client {
        settings.servers = settings.servers.iter().map(|it| privacy.resolve(it)).collect();
        let routes = RouteCache::new(settings.servers.clone(), privacy.clone());
        let mut pool = Pool::new(settings.tls.clone(), settings.token.as_deref());
        pool.privacy = privacy;
        pool.keep_all_idle();
        let inner = Inner {
            waits_for_room: AtomicBool::new(true),
            settings,
            pool,
            routes,
            grpc_channels: Default::default(),
            map_fetch: Default::default(),
            discovery: Default::default(),
            first_answer_at: OnceLock::new(),
            health: Mutex::default(),
            cluster_ids: Mutex::default(),
            reported_count: 0.into(),
        };
        Client { inner: Arc::new(inner), reported_count: 0.into() }
    }

    /// Opens a dedicated connection to a server, for programs that speak HTTP themselves.
    ///
    /// # Errors
    /// A human-readable message that says why connecting failed.
    #[doc(hidden)]
    pub async fn connect(&self, server: &ServerUrl) -> Result<stream::Stream, String> {
        self.inner.pool.connect(server).await
    }

    /// A new client with the same settings, for a server that this one has learned of.
    ///
    /// # Errors
    /// This client would not send its token there.
    #[doc(hidden)]
    pub fn for_server(&self, server: &ServerUrl) -> Result<Client, Error> {
        let privacy = self.inner.pool.privacy.clone();
        let admitted =
            privacy.admit(server).map_err(|why| Error::Unavailable(format!("{server}: {why}")))?;
        let settings = Settings { servers: vec![admitted], ..self.settings().clone() };
        Ok(Client::with_privacy(settings, privacy))
    }

    /// A client for a request or an answer with a secret, which it guards as it would a token.
    fn for_secret(&self) -> Client {
        let settings = self.settings();
        match self.inner.pool.privacy.has_secret {
            true => self.clone(),
            false => Client::with_privacy(settings.clone(), Privacy::new(settings, true)),
        }
    }

    fn uses_grpc(&self) -> bool {
        self.settings().protocol == Protocol::Grpc
    }

    /// The settings that this client was created with.
    pub fn settings(&self) -> &Settings {
        &self.inner.settings
    }
}

/// For the other crates of this workspace. Nothing here is offered to programs, and any release may
/// change or remove it.
#[doc(hidden)]
pub mod internal {
    pub use crate::backup::backup_from;
    pub use crate::grpc::coalesced::Coalesced;
    pub use crate::keys::{delete_prefix, oldest_revision};
    pub use crate::leases::{leases_of_user, revoke_lease_in};
    pub use crate::list::{PageDetails, next_page_with_details, with_sizes, with_ttls};
    pub use crate::retry::set_waiting_for_room;
    pub use crate::revision::{format_position, is_part_from_old_node, parse_position};
    pub use crate::shard_map::{
        attach, blocking_leases, level_of, plan_with_map, put_map, status_of, take_map,
    };
    pub use crate::trust::Trust;
    pub use crate::watch::{ShownTtl, more_follows, resume_id, ttl_of_last_event, watch_with_ttls};

    /// Ends the problem of a node that reaches no majority. `kv doctor` may know better.
    pub const RECOVERY_HINT: &str = "; if too many disks are lost for good, see kv recover";

    /// The requests to `/history`, `/undo` and `/usage`.
    pub mod history {
        pub use crate::history::*;
    }

    /// The steps of a lock and of a lease, for `kv`, which also answers signals and guards a job.
    pub mod lock {
        pub use crate::held_lease::{NOT_RENEWED, keep_renewing, now};
        pub use crate::lock::{join_queue, lease_state, prefix_of, wait_for_turn};
    }

    /// The watches that a node opens for its clients.
    pub mod delegate {
        pub use crate::watch::delegate::{
            Behalf, Delegate, Reservation, silent_cluster, start_of_history, until_answered,
        };
    }

    /// The requests to `/auth`.
    pub mod rights {
        pub use crate::rights::{change, path_of, quotas, quotas_target, read};
    }

    pub mod connect {
        pub use crate::connect::*;
    }

    pub mod denied {
        pub use crate::denied::*;
    }

    pub mod pem {
        pub use crate::pem::*;
    }

    pub mod pool {
        pub use crate::pool::*;
    }

    pub mod reloadable {
        pub use crate::reloadable::*;
    }

    pub mod stream {
        pub use crate::stream::*;
    }

    pub mod tls_errors {
        pub use crate::tls_errors::*;
    }

    pub mod token {
        pub use crate::token::*;
    }
}
