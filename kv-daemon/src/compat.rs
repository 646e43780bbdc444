//! What the release ac9c422 offered: the fields, header and metrics that it had for the shard map,
//! its public modules for clients, and how its nodes are recognized. The old fields of the map itself
//! are in `carp`.

use carp::Ownership;
use raft_core::bootstrap::Hello;
use warp::http::{HeaderMap, HeaderValue};

use crate::telemetry::prometheus::MetricsWriter;

/// The version of the protocol between nodes in ac9c422.
const PROTOCOL_VERSION: u32 = 1;

/// What is wrong with a peer that runs ac9c422, and what to do about it.
pub const PEER_PROBLEM: &str = "it runs release ac9c422 (protocol 1), which cannot work with this \
     version: stop all nodes, upgrade all of them, and start them again";

pub fn is_old_peer(hello: &Hello) -> bool {
    hello.protocol == PROTOCOL_VERSION
}

/// `GET /carp`. A map names a new owner only after the old one has given the slot up, so every
/// epoch is settled.
pub fn add_map_headers(headers: &mut HeaderMap, ownership: &Ownership) {
    headers.insert("carp-settled", HeaderValue::from(ownership.shard_map().epoch().0));
}

/// `GET /metrics`.
pub fn add_metrics(text: &mut MetricsWriter, ownership: Option<&Ownership>) {
    let help = "Deprecated: use kv_carp_slots_serving.";
    text.gauge("kv_carp_slots_owned", help, ownership.map_or(0, Ownership::slots_serving));
    let help = "Deprecated: slots that still have to move to this cluster.";
    text.gauge("kv_carp_slots_coming", help, ownership.map_or(0, slots_coming));
}

/// How many slots still have to move to this cluster, whether or not their move has begun.
pub fn slots_coming(ownership: &Ownership) -> usize {
    let moves = ownership.shard_map().moves();
    let incoming = moves.iter().filter(|it| it.to == *ownership.cluster()).flat_map(|it| &it.slots);
    incoming.filter(|slot| !ownership.slot_state(**slot).serves_reads()).count()
}

/// Now [`kv_service::units`].
pub mod units {
    pub use kv_service::units::{format_size as size, parse_duration, parse_size};
}

/// The types of `kv_daemon::kv` that callers of [`client`] need. Now in [`kv_service::request`].
pub mod kv {
    /// Now [`kv_service::request`].
    pub mod request {
        pub use kv_service::request::{
            KEY_BYTES_MAX, LIST_ITEMS_MAX, ReadLevel, Record, VALUE_BYTES_MAX,
        };
    }
}

/// A wrapper around [`kv_client`] with the names of ac9c422.
#[allow(missing_docs, deprecated, reason = "each old name points to its replacement")]
pub mod client {
    use std::fmt;
    use std::sync::Arc;
    use std::time::Duration;

    use bytes::Bytes;
    use carp::ShardMap;
    pub use kv_client::{Item, Problem, ServerUrl};
    use kv_service::request::{ReadLevel, Record};

    use self::wire::{Broken, Call, Reply};

    #[deprecated = "use `kv_client::Precondition`"]
    pub type When = kv_client::Precondition;
    #[deprecated = "use `kv_client::PutResult`"]
    pub type Put = kv_client::PutResult;
    #[deprecated = "use `kv_client::DeleteResult`"]
    pub type Deleted = kv_client::DeleteResult;
    #[deprecated = "use `kv_client::InstalledMap`"]
    pub type ArraySet = kv_client::InstalledMap;
    #[deprecated = "use `kv_client::Observer`"]
    pub type Watch = Arc<dyn Fn(&Exchange<'_>) + Send + Sync>;

    pub mod wire {
        #[deprecated = "use `kv_client::pool::HttpRequest`"]
        pub type Call = kv_client::pool::HttpRequest;
        #[deprecated = "use `kv_client::pool::HttpResponse`"]
        pub type Reply = kv_client::pool::HttpResponse;
        #[deprecated = "use `kv_client::pool::ExchangeError`"]
        pub type Broken = kv_client::pool::ExchangeError;
    }

    #[deprecated = "use `kv_client::Settings`"]
    #[derive(Clone)]
    pub struct Settings {
        pub servers: Vec<ServerUrl>,
        pub timeout: Duration,
        pub routes: bool,
        pub watch: Option<Watch>,
    }

    impl Settings {
        pub fn new(servers: Vec<ServerUrl>) -> Settings {
            let kv_client::Settings { servers, timeout, use_shard_map, .. } =
                kv_client::Settings::new(servers);
            Settings { servers, timeout, routes: use_shard_map, watch: None }
        }

        fn to_current(&self) -> kv_client::Settings {
            let observe = |watch: Watch| -> kv_client::Observer {
                Arc::new(move |it| {
                    let kv_client::Exchange { server, request, result, elapsed } = *it;
                    watch(&Exchange { server, call: request, result, took: elapsed });
                })
            };
            kv_client::Settings {
                timeout: self.timeout,
                use_shard_map: self.routes,
                observer: self.watch.clone().map(observe),
                ..kv_client::Settings::new(self.servers.clone())
            }
        }
    }

    impl fmt::Debug for Settings {
        fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
            self.to_current().fmt(f)
        }
    }

    #[deprecated = "use `kv_client::Exchange`"]
    #[derive(Debug)]
    pub struct Exchange<'a> {
        pub server: &'a ServerUrl,
        pub call: &'a Call,
        pub result: &'a Result<Reply, Broken>,
        pub took: Duration,
    }

    #[deprecated = "use `kv_client::Client`"]
    #[derive(Clone, Debug)]
    pub struct Client {
        client: kv_client::Client,
        settings: Arc<Settings>,
    }

    impl Client {
        pub fn new(settings: Settings) -> Client {
            Client {
                client: kv_client::Client::new(settings.to_current()),
                settings: settings.into(),
            }
        }

        pub fn settings(&self) -> &Settings {
            &self.settings
        }

        pub async fn put(
            &self,
            key: &[u8],
            value: impl Into<Bytes>,
            when: When,
        ) -> Result<Put, Error> {
            self.client.put(key, value, when).await.map_err(Error::from_current)
        }

        pub async fn get(&self, key: &[u8], level: ReadLevel) -> Result<Option<Record>, Error> {
            self.client.get(key, level).await.map_err(Error::from_current)
        }

        pub async fn delete(&self, key: &[u8], when: When) -> Result<Deleted, Error> {
            self.client.delete(key, when).await.map_err(Error::from_current)
        }

        pub fn list(&self, Wanted { prefix, keys_only, level }: Wanted) -> Listing {
            let options = kv_client::ListOptions { prefix, keys_only, level, ..Default::default() };
            Listing(self.client.list(options))
        }

        pub async fn ask_server(&self, server: &ServerUrl, call: Call) -> Result<Reply, Error> {
            self.client.request_to_server(server, call).await.map_err(Error::from_current)
        }

        pub async fn array(&self) -> Result<Option<ShardMap>, Error> {
            self.client.shard_map().await.map_err(Error::from_current)
        }

        pub async fn set_array(&self, map: &ShardMap) -> Result<ArraySet, Error> {
            self.client.set_shard_map(map).await.map_err(Error::from_current)
        }

        pub async fn set_array_at(
            &self,
            server: &ServerUrl,
            map: &ShardMap,
        ) -> Result<ArraySet, Error> {
            self.client.set_shard_map_at(server, map).await.map_err(Error::from_current)
        }
    }

    #[deprecated = "use `kv_client::ListOptions`"]
    #[derive(Clone, Debug, Default, PartialEq, Eq)]
    pub struct Wanted {
        pub prefix: Bytes,
        pub keys_only: bool,
        pub level: ReadLevel,
    }

    #[deprecated = "use `kv_client::ListPage`"]
    #[derive(Clone, Debug, PartialEq, Eq)]
    pub struct ListPage {
        pub items: Vec<Item>,
        pub more: bool,
    }

    #[deprecated = "use `kv_client::Listing`"]
    #[derive(Debug)]
    pub struct Listing(kv_client::Listing);

    impl Listing {
        pub async fn next(&mut self, limit: u32) -> Result<ListPage, Error> {
            let page = self.0.next_page(limit).await.map_err(Error::from_current)?;
            Ok(ListPage { items: page.items, more: page.has_more })
        }
    }

    #[deprecated = "use `kv_client::Error`"]
    #[derive(Clone, Debug, PartialEq, Eq)]
    pub enum Error {
        Unavailable(String),
        NotApplied(Problem),
        Unknown(String),
        Timeout(String),
        ConditionFailed { current: Option<u64> },
        TooLarge(Problem),
        Denied(Problem),
        Refused(Problem),
        Strange(String),
    }

    impl Error {
        fn from_current(error: kv_client::Error) -> Error {
            use kv_client::Error as Current;
            match error {
                Current::Unavailable(why) => Error::Unavailable(why),
                Current::NotApplied(problem) => Error::NotApplied(problem),
                Current::OutcomeUnknown(why) => Error::Unknown(why),
                Current::Timeout(why) => Error::Timeout(why),
                Current::ConditionFailed { current_revision } => {
                    Error::ConditionFailed { current: current_revision }
                }
                Current::TooLarge(problem) => Error::TooLarge(problem),
                Current::Denied(problem) => Error::Denied(problem),
                Current::InvalidRequest(problem) => Error::Refused(problem),
                Current::InvalidAnswer(why) => Error::Strange(why),
                // Only watches end with this error, and this client has none.
                Current::Compacted => Error::Strange(error.to_string()),
            }
        }
    }

    impl fmt::Display for Error {
        fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
            use kv_client::Error as Current;
            let current = match self.clone() {
                Error::Unavailable(why) => Current::Unavailable(why),
                Error::NotApplied(problem) => Current::NotApplied(problem),
                Error::Unknown(why) => Current::OutcomeUnknown(why),
                Error::Timeout(why) => Current::Timeout(why),
                Error::ConditionFailed { current } => {
                    Current::ConditionFailed { current_revision: current }
                }
                Error::TooLarge(problem) => Current::TooLarge(problem),
                Error::Denied(problem) => Current::Denied(problem),
                Error::Refused(problem) => Current::InvalidRequest(problem),
                Error::Strange(why) => Current::InvalidAnswer(why),
            };
            current.fmt(f)
        }
    }

    impl std::error::Error for Error {}
}
