//! Where a client sends its requests: the servers it was given and, if there is one, the shard map.
//! The map assigns each slot (a group of keys) to one of its members, which are clusters. The map's
//! version number is called its epoch.
//!
//! This module uses the servers' answers to update the client's copy of the map. It never sends a
//! request itself.

use std::collections::{HashMap, HashSet};
use std::sync::{Arc, Mutex, PoisonError, RwLock, RwLockReadGuard, RwLockWriteGuard};
use std::time::{Duration, Instant};

use carp::{ClusterName, Epoch, Member, Moved, Router, ShardMap};
use hyper::header::HeaderValue;
use kv_api::store_id::{Sender, StoreId};
use kv_api::url::ServerUrl;

use crate::cluster_ids::Peers;
use crate::error::Error;
use crate::privacy::Privacy;

/// How long to wait before asking for the shard map again, after no server could send it.
const FETCH_RETRY_DELAY: Duration = Duration::from_secs(1);

/// The minimum interval between background fetches of the map. While slots move between clusters,
/// the map changes many times a second. Between two fetches, the client learns the new owners of
/// individual slots from redirects.
const REFRESH_INTERVAL_MIN: Duration = Duration::from_millis(200);

/// How long a map without the id of its store is used. Until the client knows the id, it cannot tell a
/// member from another store at its address. The id comes without a new epoch, and a node that is still
/// reading its log may not have it yet.
const AGE_WITHOUT_ID_MAX: Duration = Duration::from_secs(1);

/// How long the given servers forward the requests for a cluster that only they can reach.
const BYPASS_TIME: Duration = Duration::from_secs(10);

/// The servers to try for a request, for example the servers of one cluster.
#[derive(Debug)]
pub(super) struct Servers {
    list: Vec<ServerUrl>,
    /// When their cluster last served a request that could not reach them directly.
    bypassed_at: Mutex<Option<Instant>>,
}

impl Servers {
    /// These servers, without duplicates.
    fn new(servers: impl IntoIterator<Item = ServerUrl>) -> Servers {
        let mut seen = HashSet::new();
        let list = servers.into_iter().filter(|it| seen.insert(it.clone())).collect();
        Servers { list, bypassed_at: Mutex::default() }
    }

    /// The servers at these URLs; `None` if no URL can be used.
    pub(super) fn from_urls(urls: &[String]) -> Option<Servers> {
        let list: Vec<ServerUrl> = urls.iter().filter_map(|url| url.parse().ok()).collect();
        (!list.is_empty()).then(|| Servers::new(list))
    }

    /// Whether these are the servers at `urls`.
    pub(super) fn matches_urls(&self, urls: &[String]) -> bool {
        Servers::from_urls(urls).is_some_and(|other| other.list == self.list)
    }

    pub(super) fn list(&self) -> &[ServerUrl] {
        &self.list
    }

    pub(super) fn is_bypassed(&self) -> bool {
        let bypassed_at = self.bypassed_at.lock().unwrap_or_else(PoisonError::into_inner);
        bypassed_at.is_some_and(|it| it.elapsed() < BYPASS_TIME)
    }

    pub(super) fn set_bypassed(&self, is_bypassed: bool) {
        *self.bypassed_at.lock().unwrap_or_else(PoisonError::into_inner) =
            is_bypassed.then(Instant::now);
    }
}

/// Where to send a request.
#[derive(Clone, Debug)]
pub(super) struct Route {
    /// Never empty.
    pub(super) servers: Arc<Servers>,
    /// The value for the `Carp-Epoch` header. The header tells a server that the client has a map
    /// and can follow redirects. `None` if the client does not know the servers of the key's owner.
    /// Without the header, the server itself forwards the request to the owner.
    pub(super) epoch: Option<Epoch>,
}

/// Whether and when the client should fetch the shard map.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum MapFetch {
    /// The client does not know yet whether there is a map, so the request must wait for the fetch.
    BeforeRequest,
    /// There may be a newer map. Requests use the old one meanwhile.
    InBackground,
    /// No newer map is expected, or a fetch has just failed.
    NotNow,
}

/// The routes of one client.
#[derive(Debug)]
pub(super) struct RouteCache {
    /// The servers the client was given.
    given_servers: Arc<Servers>,
    /// The URLs that it refuses are left out of the routes.
    privacy: Privacy,
    state: RwLock<CacheState>,
}

#[derive(Debug, Default)]
struct CacheState {
    /// The time of the last successful fetch: a server sent the map, or said that the map has not
    /// changed or does not exist.
    fetched_at: Option<Instant>,
    /// The time of the last fetch in which no server could send the map.
    failed_at: Option<Instant>,
    /// Why the map that a server has sent cannot be read. Set only while there is no `router`.
    unreadable_map: Option<Error>,
    router: Option<Router>,
    /// The id of the store, as the first server that had one has sent it with the map.
    store_id: Option<StoreId>,
    /// The servers of each cluster that a request has been routed to so far.
    servers_by_cluster: HashMap<ClusterName, Arc<Servers>>,
    /// The servers the client was given, then the other members of their cluster.
    home_servers: Option<Arc<Servers>>,
    /// `home_servers`, then those of every cluster in the map.
    all_servers: Option<Arc<Servers>>,
    /// Set when the client has no map, but an answer carries an epoch, which shows that a map
    /// exists now.
    has_seen_map_epoch: bool,
}

impl RouteCache {
    pub(super) fn new(servers: Vec<ServerUrl>, privacy: Privacy) -> RouteCache {
        assert!(!servers.is_empty(), "a client needs at least one server");
        RouteCache {
            given_servers: Arc::new(Servers::new(servers)),
            privacy,
            state: RwLock::default(),
        }
    }

    /// All known servers, for requests that are not about a single key.
    pub(super) fn all_servers(&self) -> Arc<Servers> {
        let cached = self.read();
        Arc::clone(cached.all_servers.as_ref().unwrap_or(self.home_of(&cached)))
    }

    /// The servers the client was given, then the other members of their cluster.
    pub(super) fn home_servers(&self) -> Arc<Servers> {
        Arc::clone(self.home_of(&self.read()))
    }

    fn home_of<'a>(&'a self, cached: &'a CacheState) -> &'a Arc<Servers> {
        cached.home_servers.as_ref().unwrap_or(&self.given_servers)
    }

    pub(super) fn set_learned_servers(&self, members: Vec<ServerUrl>) {
        let home = Servers::new(self.given_servers.list.iter().cloned().chain(members));
        let mut cached = self.write();
        cached.home_servers = Some(Arc::new(home));
        self.merge_servers(&mut cached);
    }

    /// The servers that should belong to the same cluster as `server`.
    pub(super) fn peers_of(&self, server: &ServerUrl) -> Peers {
        let cached = self.read();
        let peers = |name: Option<&ClusterName>, servers: &Servers| {
            servers.list.contains(server).then(|| Peers {
                name: name.map(ToString::to_string),
                servers: servers.list.clone(),
            })
        };
        let in_member = |it: &Member| peers(Some(&it.id), &Servers::from_urls(&it.urls)?);
        let found = match &cached.router {
            Some(router) => router.shard_map().members().iter().find_map(in_member),
            None => peers(None, self.home_of(&cached)),
        };
        found.unwrap_or_default()
    }

    /// The name of the cluster that owns a key, if there is a map.
    pub(super) fn owner_of(&self, key: &[u8]) -> Option<ClusterName> {
        Some(self.read().router.as_ref()?.route(key).owner.clone())
    }

    pub(super) fn when_to_fetch_map(&self) -> MapFetch {
        let cached = self.read();
        let has_failed_recently =
            cached.failed_at.is_some_and(|failed_at| failed_at.elapsed() < FETCH_RETRY_DELAY);
        match (&cached.fetched_at, &cached.router) {
            (None, _) => MapFetch::BeforeRequest,
            (Some(_), _) if has_failed_recently => MapFetch::NotNow,
            (Some(_), None) if cached.has_seen_map_epoch => MapFetch::InBackground,
            (Some(_), None) => MapFetch::NotNow,
            (Some(fetched_at), Some(router)) => {
                let ttl = Duration::from_secs(u64::from(router.ttl_s()));
                let age_max = match (router.needs_refresh(), cached.store_id) {
                    (true, _) => REFRESH_INTERVAL_MIN.min(ttl),
                    (false, None) => AGE_WITHOUT_ID_MAX.min(ttl),
                    (false, Some(_)) => ttl,
                };
                match age_max <= fetched_at.elapsed() {
                    true => MapFetch::InBackground,
                    false => MapFetch::NotNow,
                }
            }
        }
    }

    /// The shard map as it was fetched, without the corrections from redirects.
    pub(super) fn shard_map(&self) -> Option<ShardMap> {
        self.read().router.as_ref().map(|router| router.shard_map().clone())
    }

    /// The members of the shard map; none if there is no map.
    pub(super) fn members(&self) -> Vec<Member> {
        self.read().router.iter().flat_map(|it| it.shard_map().members()).cloned().collect()
    }

    /// Routes a request about this key to the owner's servers. If there is no map, or the owner has
    /// no usable URL, routes it to the servers the client was given, which forward it.
    pub(super) fn route(&self, key: &[u8]) -> Route {
        let via_given_servers =
            |cached: &CacheState| Route { servers: Arc::clone(self.home_of(cached)), epoch: None };
        {
            let cached = self.read();
            let Some(router) = &cached.router else { return via_given_servers(&cached) };
            let target = router.route(key);
            if let Some(servers) = cached.servers_by_cluster.get(target.owner) {
                return Route { servers: Arc::clone(servers), epoch: Some(target.epoch) };
            }
        }
        let mut cached = self.write();
        let Some(router) = &cached.router else { return via_given_servers(&cached) };
        let target = router.route(key);
        let Some(servers) = self.usable_servers(target.urls) else {
            return via_given_servers(&cached);
        };
        let (owner, epoch, servers) = (target.owner.clone(), Some(target.epoch), Arc::new(servers));
        cached.servers_by_cluster.insert(owner, Arc::clone(&servers));
        Route { servers, epoch }
    }

    fn usable_servers(&self, urls: &[String]) -> Option<Servers> {
        let mut servers = Servers::from_urls(urls)?;
        servers.list.retain(|url| self.privacy.admit(url).is_ok());
        (!servers.list.is_empty()).then_some(servers)
    }

    /// Records the shard map epoch from the `Carp-Epoch` header of an answer.
    pub(super) fn note_server_epoch(&self, epoch: Epoch) {
        // The client nearly always knows the epoch already, so check with a read lock first.
        let is_new = match &self.read().router {
            Some(router) => router.shard_map().epoch() < epoch && !router.needs_refresh(),
            None => true,
        };
        if is_new {
            let mut cached = self.write();
            match &mut cached.router {
                Some(router) => router.note_server_epoch(epoch),
                None => cached.has_seen_map_epoch = true,
            }
        }
    }

    /// Records the new owner of one slot, as reported by a redirect. Returns false if the redirect
    /// is not newer than what the client knows.
    pub(super) fn on_redirect(&self, moved: &Moved) -> bool {
        let mut cached = self.write();
        let Some(router) = &mut cached.router else { return false };
        let is_new = router.on_redirect(moved);
        // Drop the owner's cached servers if the redirect lists different URLs.
        if is_new
            && cached
                .servers_by_cluster
                .get(&moved.owner)
                .is_some_and(|it| !it.matches_urls(&moved.urls))
        {
            cached.servers_by_cluster.remove(&moved.owner);
        }
        is_new
    }

    /// The name of the map, with the id of its store if that has one.
    pub(super) fn map_name(&self) -> Option<HeaderValue> {
        let cached = self.read();
        let map_name = Some(cached.router.as_ref()?.shard_map().name());
        Sender { map_name, store_id: cached.store_id }.text().parse().ok()
    }

    pub(super) fn has_store_id(&self) -> bool {
        self.read().store_id.is_some()
    }

    pub(super) fn note_store_id(&self, id: Option<&HeaderValue>) {
        let mut cached = self.write();
        cached.store_id = cached.store_id.or_else(|| StoreId::parse(id?.to_str().ok()?));
    }

    /// The value of `If-None-Match` for a request for the map.
    pub(super) fn etag(&self) -> Option<String> {
        self.read().router.as_ref().map(Router::etag)
    }

    /// Replaces the map by one that was fetched.
    ///
    /// # Errors
    /// The new map is older than the current map or contradicts it. The current map is kept.
    pub(super) fn update_map(&self, map: ShardMap) -> Result<(), carp::ShardMapError> {
        let mut cached = self.write();
        cached.fetched_at = Some(Instant::now());
        cached.has_seen_map_epoch = false;
        cached.unreadable_map = None;
        cached.failed_at = None;
        let is_new = match &mut cached.router {
            Some(router) => router.update(map)?,
            empty_router => {
                *empty_router = Some(Router::new(map));
                true
            }
        };
        if is_new {
            cached.servers_by_cluster.clear();
            self.merge_servers(&mut cached);
        }
        Ok(())
    }

    /// Brings `all_servers` up to date.
    fn merge_servers(&self, cached: &mut CacheState) {
        let members = cached.router.iter().flat_map(|it| it.shard_map().members());
        let in_map = members.filter_map(|it| self.usable_servers(&it.urls)).flat_map(|it| it.list);
        let all = Servers::new(self.home_of(cached).list.iter().cloned().chain(in_map));
        cached.all_servers = Some(Arc::new(all));
    }

    /// Records that no server could send the map.
    pub(super) fn on_fetch_failed(&self) {
        self.write().failed_at = Some(Instant::now());
    }

    /// Records that a server has sent a map that cannot be read.
    pub(super) fn on_unreadable_map(&self, error: &Error) {
        let mut cached = self.write();
        cached.unreadable_map = cached.router.is_none().then(|| error.clone());
    }

    /// Fails if the servers have a map, and the client could read no version of it.
    pub(super) fn require_readable_map(&self) -> Result<(), Error> {
        self.read().unreadable_map.clone().map_or(Ok(()), Err)
    }

    /// Records that a server said that the map has not changed.
    pub(super) fn on_not_modified(&self) {
        let mut cached = self.write();
        cached.fetched_at = Some(Instant::now());
        cached.failed_at = None;
        if let Some(router) = &mut cached.router {
            router.on_not_modified();
        }
    }

    /// Whether a server has sent a map, or an answer has carried the epoch of a map.
    pub(super) fn knows_map_exists(&self) -> bool {
        let cached = self.read();
        cached.router.is_some() || cached.has_seen_map_epoch
    }

    /// Whether an answer has carried an epoch that is newer than the client's map.
    pub(super) fn has_seen_newer_epoch(&self) -> bool {
        self.read().router.as_ref().is_some_and(Router::needs_refresh)
    }

    /// Records that there is no map, and drops all cached routes.
    pub(super) fn on_no_map(&self) {
        self.reset(Some(Instant::now()));
    }

    /// Makes the next request fetch the map as if it were the first.
    pub(super) fn forget_map(&self) {
        self.reset(None);
    }

    fn reset(&self, fetched_at: Option<Instant>) {
        let mut cached = self.write();
        let home_servers = cached.home_servers.take();
        *cached = CacheState { fetched_at, home_servers, ..CacheState::default() };
    }

    fn read(&self) -> RwLockReadGuard<'_, CacheState> {
        self.state.read().unwrap_or_else(PoisonError::into_inner)
    }

    fn write(&self) -> RwLockWriteGuard<'_, CacheState> {
        self.state.write().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests {
    use carp::Change;

    use super::*;

    fn member(name: &str, port: u16) -> Member {
        let url = format!("http://127.0.0.1:{port}");
        Member::new(ClusterName::new(name).unwrap(), vec![url])
    }

    fn map() -> ShardMap {
        let members = vec![member("a", 1), member("b", 2)];
        ShardMap::with_members("kv", carp::SlotBits::DEFAULT, 0, members).unwrap()
    }

    fn new_cache() -> RouteCache {
        RouteCache::new(vec!["127.0.0.1:9".parse().unwrap()], Privacy::default())
    }

    fn preferred_address(route: &Route) -> &str {
        route.servers.list()[0].authority()
    }

    fn when_to_fetch_after_refresh_interval(routes: &RouteCache) -> MapFetch {
        routes.write().fetched_at = Some(Instant::now() - REFRESH_INTERVAL_MIN);
        routes.when_to_fetch_map()
    }

    #[test]
    fn learned_servers_follow_the_given_ones_and_outlast_the_map() {
        let routes = new_cache();
        routes.update_map(map()).unwrap();
        routes.set_learned_servers([5, 9].map(ServerUrl::local).to_vec());
        assert_eq!(routes.all_servers().list(), [9, 5, 1, 2].map(ServerUrl::local));
        routes.forget_map();
        assert_eq!(routes.route(b"k").servers.list(), [9, 5].map(ServerUrl::local));
    }

    #[test]
    fn without_a_map_the_given_servers_are_asked_and_no_epoch_is_sent() {
        let routes = new_cache();
        assert_eq!(routes.when_to_fetch_map(), MapFetch::BeforeRequest);
        assert_eq!(
            (preferred_address(&routes.route(b"k")), routes.route(b"k").epoch),
            ("127.0.0.1:9", None)
        );
        routes.on_no_map();
        assert_eq!(routes.when_to_fetch_map(), MapFetch::NotNow);
        routes.note_server_epoch(Epoch(1));
        assert_eq!(routes.when_to_fetch_map(), MapFetch::InBackground);
    }

    /// A client once got the map from a node that was restarting, and for a minute took the empty list of
    /// another store for that of its own.
    #[test]
    fn a_map_without_the_id_of_its_store_is_soon_fetched_again() {
        let routes = new_cache();
        routes.update_map(map()).unwrap();
        routes.write().fetched_at = Some(Instant::now() - AGE_WITHOUT_ID_MAX);
        assert_eq!(routes.when_to_fetch_map(), MapFetch::InBackground);
        routes.note_store_id(Some(&HeaderValue::from_static("1398240fa66e0b35")));
        assert_eq!(routes.when_to_fetch_map(), MapFetch::NotNow);
    }

    #[test]
    fn with_a_map_each_key_goes_to_its_owner() {
        let routes = new_cache();
        routes.update_map(map()).unwrap();
        let map = map();
        for number in 0..100 {
            let key = format!("key{number}");
            let route = routes.route(key.as_bytes());
            let owner = &map.route(key.as_bytes()).member.urls[0];
            assert_eq!(
                (format!("http://{}", preferred_address(&route)), route.epoch),
                (owner.clone(), Some(Epoch(1)))
            );
        }
    }

    #[test]
    fn a_redirect_changes_one_slot_and_makes_the_map_stale() {
        let routes = new_cache();
        routes.update_map(map()).unwrap();
        let key = (0..)
            .map(|n| format!("key{n}"))
            .find(|key| preferred_address(&routes.route(key.as_bytes())) == "127.0.0.1:1");
        let key = key.unwrap();
        let slot = map().slot(key.as_bytes());
        let urls = vec!["http://127.0.0.1:3".to_owned()];
        let owner = ClusterName::new("c").unwrap();
        let moved = Moved { slot, owner, slot_epoch: 2, epoch: Epoch(2), urls };
        assert!(routes.on_redirect(&moved));
        assert!(!routes.on_redirect(&moved), "a repeated redirect is not new");
        assert_eq!(preferred_address(&routes.route(key.as_bytes())), "127.0.0.1:3");
        assert_eq!(when_to_fetch_after_refresh_interval(&routes), MapFetch::InBackground);
    }

    #[test]
    fn all_servers_includes_the_members_of_the_map() {
        let routes = new_cache();
        routes.update_map(map()).unwrap();
        let servers = routes.all_servers();
        let addresses: Vec<&str> = servers.list().iter().map(ServerUrl::authority).collect();
        assert_eq!(addresses, ["127.0.0.1:9", "127.0.0.1:1", "127.0.0.1:2"]);
        routes.note_server_epoch(Epoch(2));
        routes.on_fetch_failed();
        assert_eq!(
            when_to_fetch_after_refresh_interval(&routes),
            MapFetch::NotNow,
            "the next fetch must wait"
        );
    }

    #[test]
    fn only_a_newer_map_replaces_the_current_one() {
        let routes = new_cache();
        routes.update_map(map()).unwrap();
        let mut newer = map();
        newer.apply_plan_at_once(&newer.plan(Change::Add(member("c", 3))).unwrap()).unwrap();
        routes.note_server_epoch(Epoch(2));
        assert_eq!(when_to_fetch_after_refresh_interval(&routes), MapFetch::InBackground);
        routes.update_map(newer).unwrap();
        assert_eq!(when_to_fetch_after_refresh_interval(&routes), MapFetch::NotNow);
        assert!(routes.update_map(map()).is_err());
        assert_eq!(routes.shard_map().unwrap().epoch(), Epoch(2));
    }
}
