//! The table of all endpoints. It drives dispatch, the `Allow` header, metric labels,
//! `GET /openapi.json` and the page at `GET /`. To add an endpoint, write a handler, describe its
//! operation in `kv_api::openapi`, and add an entry here.

use std::fmt::Write as _;
use std::future::Future;
use std::pin::Pin;
use std::time::Duration;

use kv_api::openapi::{self as api, Operation};
use kv_service::admin::map_change::MapChange;
use warp::http::{HeaderValue, StatusCode};

use super::dispatch::TIMEOUT_MAX;
use super::reply::{self, Response};
use super::request::{HttpError, RequestContext};
use super::sharding::{change, inter_cluster, moves, show};
use super::{
    admin, backup, digest, events, history, keys, leases, lists, members, openapi, quotas, rights,
    top, transaction, ui, upgrade, usage, watch,
};
use crate::node::REQUEST_TIMEOUT_DEFAULT;
use crate::node::access::{Exemption, Role};
use crate::node::observe::status;

/// The future that a handler returns. It is boxed so that all handlers have the same type, and so
/// that the enclosing request future stays small.
pub type ResponseFuture<'a> =
    Pin<Box<dyn Future<Output = Result<Response, HttpError>> + Send + 'a>>;

type Handler = for<'a> fn(RequestContext<'a>) -> ResponseFuture<'a>;

/// A path, and the handler of each of its methods.
pub struct Route {
    /// The path pattern. A placeholder at the end, as in `/kv/{key}`, matches the rest of the path.
    pub path: &'static str,
    /// An alternative path for this route; equal to `path` if there is none.
    alias: &'static str,
    /// The length of `path` before the `{`.
    prefix_len: usize,
    methods: &'static [(Operation, Handler)],
    /// The description on the page at `GET /`.
    description: &'static str,
    /// The timeout of requests without `?timeout=`.
    pub default_timeout: Duration,
    /// Whether the route reads or writes keys. A stopping node refuses new requests for such
    /// routes.
    pub accesses_keys: bool,
    /// Who may use the route.
    allowed_users: AllowedUsers,
    /// The method that a node serves although it waits for its rights, and why.
    exempt: (&'static str, Exemption),
}

/// Who is allowed to use a route on a node that requires tokens.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum AllowedUsers {
    /// Everybody, even without a token.
    Everybody,
    /// Every client. The handler checks whether the client may use the requested keys.
    Clients,
    /// Every client may use GET, HEAD and OPTIONS. Other methods need the admin role.
    ClientsReadAdminsWrite,
    Admins,
    /// Only other nodes.
    Nodes,
}

/// The authorization that a request needs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Permission {
    Public,
    Role(Role),
    /// The request must come from another node.
    Node,
}

/// Every route is also served under this prefix, where JSON always encodes values as base64.
pub const API_V1: &str = "/api/v1";

/// All routes. They are searched in this order, so the most frequent one comes first.
pub static ROUTES: &[Route] = &[
    Route::new(
        "/kv/{key}",
        "one key",
        &[
            (api::GET_KEY, |it| Box::pin(keys::get(it))),
            (api::PUT_KEY, |it| Box::pin(keys::put(it))),
            (api::DELETE_KEY, |it| Box::pin(keys::delete(it))),
        ],
    )
    .accesses_keys(),
    Route::new(
        "/kv",
        "keys in order: ?prefix= ?start= ?end= ?separator= ?reverse ?limit= ?keys ?count",
        &[
            (api::LIST_KEYS, |it| Box::pin(lists::list(it))),
            (api::DELETE_KEYS, |it| Box::pin(lists::delete_range(it))),
        ],
    )
    .accesses_keys(),
    Route::new(
        "/txn",
        "reads and writes several keys atomically",
        &[(api::RUN_TRANSACTION, |it| Box::pin(transaction::execute(it)))],
    )
    .accesses_keys(),
    Route::new(
        "/leases",
        "leases; POST grants one",
        &[
            (api::LIST_LEASES, |it| Box::pin(leases::list(it))),
            (api::GRANT_LEASE, |it| Box::pin(leases::grant(it))),
        ],
    )
    .accesses_keys(),
    Route::new(
        "/leases/{id}",
        "one lease; POST /leases/{id}/keepalive renews it",
        &[
            (api::GET_LEASE, |it| Box::pin(leases::show(it))),
            (api::RENEW_LEASE, |it| Box::pin(leases::renew(it))),
            (api::REVOKE_LEASE, |it| Box::pin(leases::revoke(it))),
        ],
    )
    .accesses_keys(),
    Route::new(
        "/watch",
        "changes as they happen: ?key= ?prefix= ?position=",
        &[(api::WATCH, |it| Box::pin(watch::watch(it)))],
    )
    .accesses_keys(),
    Route::new(
        "/history",
        "what recent revisions have changed: ?key= ?prefix= ?before=",
        &[(api::GET_HISTORY, |it| Box::pin(history::list(it)))],
    )
    .accesses_keys(),
    Route::new(
        "/undo",
        "takes revisions back: ?rev= ?to= ?dry_run",
        &[(api::UNDO_REVISION, |it| Box::pin(history::undo(it)))],
    )
    .accesses_keys()
    .default_timeout(TIMEOUT_MAX),
    Route::new(
        "/usage",
        "keys and bytes of each folder, and the quotas: ?prefix=",
        &[(api::GET_USAGE, |it| Box::pin(usage::show(it)))],
    )
    .accesses_keys(),
    Route::new("/", "this page", &[(api::GET_INDEX, |it| Box::pin(index_page(it)))]),
    Route::new("/ui", "the web UI", &[(api::GET_UI, |it| Box::pin(ui::get_page(it)))])
        .allowed_users(AllowedUsers::Everybody),
    Route::new(
        "/ui/{file}",
        "the files of the web UI",
        &[(api::GET_UI_FILE, |it| Box::pin(ui::get_file(it)))],
    )
    .allowed_users(AllowedUsers::Everybody),
    Route::new(
        "/events",
        "elections, new log entries and the status, as they happen",
        &[(api::STREAM_EVENTS, |it| Box::pin(events::stream_events(it)))],
    ),
    Route::new(
        "/health",
        "the health of this node",
        &[(api::GET_HEALTH, |it| Box::pin(admin::health(it)))],
    )
    .exempt("GET", Exemption::TellsWhy),
    Route::new(
        "/livez",
        "whether the process is up",
        &[(api::CHECK_LIVE, |it| Box::pin(admin::livez(it)))],
    )
    .alias("/health/live")
    .allowed_users(AllowedUsers::Everybody),
    Route::new(
        "/readyz",
        "whether the node can serve clients",
        &[(api::CHECK_READY, |it| Box::pin(admin::readyz(it)))],
    )
    .alias("/health/ready")
    .allowed_users(AllowedUsers::Everybody),
    Route::new(
        "/cluster/status",
        "the members",
        &[(api::GET_STATUS, |it| Box::pin(admin::cluster_status(it)))],
    )
    .exempt("GET", Exemption::ShowsLayout),
    Route::new(
        "/cluster/nodes",
        "the members; POST adds one",
        &[
            (api::LIST_MEMBERS, |it| Box::pin(members::list(it))),
            (api::ADD_MEMBER, |it| Box::pin(members::add(it))),
        ],
    )
    // The timeout is long because adding a node takes a few seconds, even with little data.
    .default_timeout(Duration::from_secs(30)),
    Route::new(
        "/cluster/nodes/{id}",
        "one member; DELETE removes it, POST /cluster/nodes/{id}/promote makes it a voter",
        &[
            (api::GET_MEMBER, |it| Box::pin(members::show(it))),
            (api::PROMOTE_MEMBER, |it| Box::pin(members::promote(it))),
            (api::UPDATE_MEMBER, |it| Box::pin(members::update(it))),
            (api::REMOVE_MEMBER, |it| Box::pin(members::remove(it))),
        ],
    )
    .default_timeout(Duration::from_secs(30)),
    Route::new(
        "/cluster/join",
        "lets this node join another cluster, if it is alone and empty",
        &[(api::JOIN_CLUSTER, |it| Box::pin(members::join(it)))],
    ),
    Route::new(
        "/cluster/leader",
        "the leader; POST transfers leadership",
        &[
            (api::GET_LEADER, |it| Box::pin(admin::leader(it))),
            (api::TRANSFER_LEADER, |it| Box::pin(members::transfer(it))),
        ],
    ),
    Route::new(
        "/cluster/upgrade",
        "the cluster's level, and the levels that its members support",
        &[(api::GET_UPGRADE, |it| Box::pin(upgrade::status(it)))],
    ),
    Route::new(
        "/cluster/upgrade/finish",
        "raises the level, after which older programs cannot come back",
        &[(api::FINISH_UPGRADE, |it| Box::pin(upgrade::finish(it)))],
    )
    .default_timeout(Duration::from_secs(30)),
    Route::new(
        "/cluster/digest",
        "a hash of the data, to compare nodes",
        &[
            (api::GET_DIGEST, |it| Box::pin(digest::get_digest(it))),
            (api::REQUEST_DIGESTS, |it| Box::pin(digest::create_checkpoint(it))),
        ],
    )
    // Even GET needs the admin role, because the node discards a digest once it is fetched.
    .allowed_users(AllowedUsers::Admins)
    .default_timeout(Duration::from_secs(30)),
    Route::new(
        "/cluster/snapshot",
        "takes a snapshot",
        &[(api::TAKE_SNAPSHOT, |it| Box::pin(admin::snapshot(it)))],
    )
    // The timeout is long because the node throttles snapshot writes, to avoid delaying clients.
    .default_timeout(TIMEOUT_MAX),
    Route::new(
        "/backup",
        "all keys of one cluster as a file",
        &[(api::GET_BACKUP, |it| Box::pin(backup::backup(it)))],
    )
    .accesses_keys()
    .allowed_users(AllowedUsers::Admins),
    Route::new(
        "/backup/pause",
        "holds writes for a moment, for a backup of several clusters",
        &[(api::PAUSE_WRITES, |it| Box::pin(backup::pause(it)))],
    ),
    Route::new(
        "/backup/pause/{index}",
        "ends that pause",
        &[(api::RESUME_WRITES, |it| Box::pin(backup::resume(it)))],
    ),
    Route::new(
        "/carp",
        "the shard map",
        &[
            (api::GET_MAP, |it| Box::pin(show::get_map(it))),
            (api::PUT_MAP, |it| Box::pin(change::put(it))),
        ],
    )
    .exempt("GET", Exemption::ConcernsMap),
    Route::new(
        "/carp.txt",
        "the shard map in the CARP draft's table format",
        &[(api::GET_MAP_TABLE, |it| Box::pin(show::get_table(it)))],
    ),
    Route::new(
        "/carp/route",
        "the owner of ?key=",
        &[(api::GET_KEY_OWNER, |it| Box::pin(show::get_route(it)))],
    ),
    Route::new(
        "/carp/slots/{n}",
        "one slot",
        &[(api::GET_SLOT, |it| Box::pin(show::get_slot(it)))],
    ),
    Route::new(
        "/carp/stats",
        "keys and bytes of this cluster",
        &[(api::GET_STATS, |it| Box::pin(show::get_stats(it)))],
    ),
    Route::new(
        "/carp/plan",
        "what a change would move",
        &[(api::PLAN_CHANGE, |it| Box::pin(change::plan(it)))],
    ),
    Route::new(
        "/carp/leases",
        "the leases that would block the moves of a map",
        &[(api::CHECK_LEASES, |it| Box::pin(change::check_leases(it)))],
    ),
    Route::new(
        "/carp/members",
        "adds a cluster",
        &[(api::ADD_CLUSTER, |it| Box::pin(moves::add_cluster(it)))],
    ),
    Route::new(
        "/carp/members/{id}",
        "PATCH drains a cluster or sets its weight, DELETE removes it",
        &[
            (api::UPDATE_CLUSTER, |it| Box::pin(moves::update_cluster(it))),
            (api::REMOVE_CLUSTER, |it| Box::pin(moves::remove_cluster(it))),
        ],
    ),
    Route::new(
        "/carp/moves",
        "the progress of slot moves; POST moves one tag",
        &[
            (api::GET_MOVES, |it| Box::pin(moves::show_progress(it))),
            (api::MOVE_TAG, |it| Box::pin(moves::move_tag(it))),
        ],
    )
    .exempt("GET", Exemption::ConcernsMap),
    Route::new(
        "/carp/moves/pause",
        "pauses slot moves",
        &[(api::PAUSE_MOVES, |it| Box::pin(moves::control_moves(it, MapChange::SetPaused(true))))],
    ),
    Route::new(
        "/carp/moves/resume",
        "resumes slot moves",
        &[(api::RESUME_MOVES, |it| {
            Box::pin(moves::control_moves(it, MapChange::SetPaused(false)))
        })],
    ),
    Route::new(
        "/carp/moves/cancel",
        "cancels the remaining slot moves",
        &[(api::CANCEL_MOVES, |it| Box::pin(moves::control_moves(it, MapChange::CancelMoves)))],
    ),
    Route::new(
        "/carp/attach",
        "puts restored clusters in the place of lost ones",
        &[(api::ATTACH_CLUSTER, |it| Box::pin(moves::attach(it)))],
    )
    .exempt("POST", Exemption::ConcernsMap)
    .default_timeout(Duration::from_secs(30)),
    Route::new(
        "/carp/adopt",
        "ends a conflict between two shard maps",
        &[(api::ADOPT_MAP, |it| Box::pin(moves::adopt(it)))],
    )
    .default_timeout(Duration::from_secs(30)),
    Route::new(
        "/carp/limit",
        "limits the move rate",
        &[(api::LIMIT_MOVES, |it| Box::pin(moves::set_rate_limit(it)))],
    ),
    Route::new(
        "/carp/check",
        "whether all clusters have the same map",
        &[(api::CHECK_MAP, |it| Box::pin(change::check(it)))],
    ),
    Route::new(
        "/carp/departed",
        "between clusters only",
        &[(api::CHECK_DEPARTED_KEYS, |it| Box::pin(history::check_departed_keys(it)))],
    )
    .allowed_users(AllowedUsers::Nodes),
    Route::new(
        "/carp/ask",
        "between clusters only",
        &[(api::ASK_CLUSTER, |it| Box::pin(inter_cluster::handle_request(it)))],
    )
    .accesses_keys()
    .allowed_users(AllowedUsers::Nodes),
    Route::new(
        "/auth",
        "whether rights are on, and what the caller may do",
        &[(api::GET_AUTH, |it| Box::pin(rights::status(it)))],
    ),
    Route::new(
        "/auth/enable",
        "turns rights on, and makes a token for root",
        &[(api::ENABLE_AUTH, |it| Box::pin(rights::enable(it)))],
    )
    .allowed_users(AllowedUsers::Admins),
    Route::new(
        "/auth/disable",
        "turns rights off",
        &[(api::DISABLE_AUTH, |it| Box::pin(rights::disable(it)))],
    )
    .allowed_users(AllowedUsers::Admins),
    Route::new(
        "/auth/users",
        "the users; POST adds one",
        &[
            (api::LIST_USERS, |it| Box::pin(rights::list_users(it))),
            (api::ADD_USER, |it| Box::pin(rights::add_user(it))),
        ],
    )
    .allowed_users(AllowedUsers::Admins),
    Route::new(
        "/auth/users/{name}",
        "one user; PATCH changes its roles or its password",
        &[
            (api::GET_USER, |it| Box::pin(rights::show_user(it))),
            (api::UPDATE_USER, |it| Box::pin(rights::update_user(it))),
            (api::DELETE_USER, |it| Box::pin(rights::delete_user(it))),
        ],
    )
    .allowed_users(AllowedUsers::Admins),
    Route::new(
        "/auth/tokens",
        "makes a token for a user",
        &[(api::ADD_TOKEN, |it| Box::pin(rights::add_token(it)))],
    )
    .allowed_users(AllowedUsers::Admins),
    Route::new(
        "/auth/tokens/{id}",
        "revokes a token",
        &[(api::REVOKE_TOKEN, |it| Box::pin(rights::revoke_token(it)))],
    )
    .allowed_users(AllowedUsers::Admins),
    Route::new(
        "/auth/roles",
        "the roles; POST adds one",
        &[
            (api::LIST_ROLES, |it| Box::pin(rights::list_roles(it))),
            (api::ADD_ROLE, |it| Box::pin(rights::add_role(it))),
        ],
    )
    .allowed_users(AllowedUsers::Admins),
    Route::new(
        "/auth/roles/{name}",
        "one role; PATCH grants or revokes keys",
        &[
            (api::GET_ROLE, |it| Box::pin(rights::show_role(it))),
            (api::UPDATE_ROLE, |it| Box::pin(rights::update_role(it))),
            (api::DELETE_ROLE, |it| Box::pin(rights::delete_role(it))),
        ],
    )
    .allowed_users(AllowedUsers::Admins),
    Route::new(
        "/quotas",
        "the quotas for prefixes; PUT sets one: ?prefix=&limit=",
        &[
            (api::LIST_QUOTAS, |it| Box::pin(quotas::list(it))),
            (api::SET_QUOTA, |it| Box::pin(quotas::set(it))),
            (api::REMOVE_QUOTA, |it| Box::pin(quotas::remove(it))),
        ],
    )
    .allowed_users(AllowedUsers::ClientsReadAdminsWrite),
    Route::new(
        "/openapi.json",
        "this API in OpenAPI format",
        &[(api::GET_OPENAPI, |it| Box::pin(openapi::openapi(it)))],
    ),
    Route::new(
        "/top",
        "the heaviest clients of the last minute",
        &[(api::GET_TOP, |it| Box::pin(top::show(it)))],
    )
    .allowed_users(AllowedUsers::Admins),
    Route::new("/config", "the settings", &[(api::GET_CONFIG, |it| Box::pin(admin::config(it)))])
        .allowed_users(AllowedUsers::Admins),
    Route::new(
        "/metrics",
        "Prometheus metrics",
        &[(api::GET_METRICS, |it| Box::pin(admin::metrics(it)))],
    )
    .exempt("GET", Exemption::TellsWhy),
    Route::new(
        "/version",
        "the program's version",
        &[(api::GET_VERSION, |it| Box::pin(admin::version(it)))],
    )
    .allowed_users(AllowedUsers::Everybody),
];

/// Finds the route for `path` (without a query string). Also returns the part of the path that
/// matches `{...}`, still percent-encoded.
pub fn find(path: &str) -> Option<(&'static Route, &str)> {
    let path = if path.is_empty() { "/" } else { path };
    let exact_match = find_exactly(path);
    exact_match
        .or_else(|| path.strip_prefix(API_V1).filter(|rest| rest.len() > 1).and_then(find_exactly))
}

fn find_exactly(path: &str) -> Option<(&'static Route, &str)> {
    ROUTES.iter().find_map(|route| {
        if route.prefix_len < route.path.len() {
            return path.strip_prefix(&route.path[..route.prefix_len]).map(|rest| (route, rest));
        }
        (path == route.path || path == route.alias).then_some((route, ""))
    })
}

impl Route {
    const fn new(
        path: &'static str,
        description: &'static str,
        methods: &'static [(Operation, Handler)],
    ) -> Route {
        let mut prefix_len = 0;
        while prefix_len < path.len() && path.as_bytes()[prefix_len] != b'{' {
            prefix_len += 1;
        }
        Route {
            path,
            alias: path,
            prefix_len,
            methods,
            description,
            default_timeout: REQUEST_TIMEOUT_DEFAULT,
            accesses_keys: false,
            allowed_users: AllowedUsers::ClientsReadAdminsWrite,
            exempt: ("", Exemption::None),
        }
    }

    const fn alias(self, alias: &'static str) -> Route {
        Route { alias, ..self }
    }

    /// Marks the route as reading or writing keys, and allows every client to use it.
    const fn accesses_keys(self) -> Route {
        Route { accesses_keys: true, allowed_users: AllowedUsers::Clients, ..self }
    }

    pub fn serves_keys_to_clients(&self) -> bool {
        self.accesses_keys && !matches!(self.allowed_users, AllowedUsers::Nodes)
    }

    const fn allowed_users(self, allowed_users: AllowedUsers) -> Route {
        Route { allowed_users, ..self }
    }

    const fn default_timeout(self, default_timeout: Duration) -> Route {
        Route { default_timeout, ..self }
    }

    const fn exempt(self, method: &'static str, exemption: Exemption) -> Route {
        Route { exempt: (method, exemption), ..self }
    }

    pub fn exemption(&self, method: &str) -> Exemption {
        let is_exempt = self.handler(method).is_some_and(|(it, _)| it.method == self.exempt.0);
        if is_exempt { self.exempt.1 } else { Exemption::None }
    }

    /// The authorization that a request with this method needs.
    pub fn required_permission(&self, method: &str) -> Permission {
        match self.allowed_users {
            AllowedUsers::Everybody => Permission::Public,
            AllowedUsers::Clients => Permission::Role(Role::Read),
            AllowedUsers::ClientsReadAdminsWrite
                if ["GET", "HEAD", "OPTIONS"].contains(&method) =>
            {
                Permission::Role(Role::Read)
            }
            AllowedUsers::ClientsReadAdminsWrite | AllowedUsers::Admins => {
                Permission::Role(Role::Admin)
            }
            AllowedUsers::Nodes => Permission::Node,
        }
    }

    pub fn operations(&self) -> impl Iterator<Item = &'static Operation> {
        self.methods.iter().map(|(operation, _)| operation)
    }

    /// The methods that this route has handlers for.
    pub fn methods(&self) -> impl Iterator<Item = &'static str> {
        self.operations().map(|operation| operation.method)
    }

    /// The operation and the handler of a method. HEAD uses those of GET; hyper leaves out the body.
    pub fn handler(&self, method: &str) -> Option<&'static (Operation, Handler)> {
        let method = if method == "HEAD" { "GET" } else { method };
        self.methods.iter().find(|(operation, _)| operation.method == method)
    }

    /// The methods that this route accepts, as the header `Allow` lists them.
    pub fn allow_header(&self) -> HeaderValue {
        let mut allow = String::new();
        for method in self.methods() {
            allow += method;
            allow += if method == "GET" { ", HEAD, " } else { ", " };
        }
        allow += "OPTIONS";
        HeaderValue::from_str(&allow).expect("methods are visible ASCII")
    }
}

/// `GET /`: the state of this node, examples of requests, and all endpoints.
async fn index_page(mut context: RequestContext<'_>) -> Result<Response, HttpError> {
    context.refuse_unknown_params_and_conditions()?;
    let mut text = status::root_page(context.node);
    for route in ROUTES {
        let methods: Vec<&str> = route.methods().collect();
        let _ = writeln!(text, "{:16} {:18} {}", methods.join(" "), route.path, route.description);
    }
    Ok(reply::text(StatusCode::OK, text))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn route_and_rest(path: &str) -> Option<(&'static str, &str)> {
        find(path).map(|(route, rest)| (route.path, rest))
    }

    #[test]
    fn paths_find_their_routes() {
        for (path, expected) in [
            ("/kv", Some(("/kv", ""))),
            ("/kv/", Some(("/kv/{key}", ""))),
            ("/kv/a/b", Some(("/kv/{key}", "a/b"))),
            ("/kvx", None),
            ("", Some(("/", ""))),
            ("/health/live", Some(("/livez", ""))),
            ("/health/", None),
            ("/carp/slots/7", Some(("/carp/slots/{n}", "7"))),
            ("/api/v1/kv/a", Some(("/kv/{key}", "a"))),
            ("/api/v1/cluster/nodes", Some(("/cluster/nodes", ""))),
            ("/api/v1/", None),
        ] {
            assert_eq!(route_and_rest(path), expected, "{path}");
        }
    }

    /// A route with a timeout of its own must be named in a paragraph or table row that has it.
    #[test]
    fn the_docs_have_the_default_timeout_of_each_route() {
        let page = include_str!("../../../../docs/http-api.md");
        let passages = Vec::from_iter(page.split("\n\n").flat_map(|it| it.split("\n|")));
        let usual_timeout = find("/kv").unwrap().0.default_timeout;
        for route in ROUTES {
            let name = match route.default_timeout == usual_timeout {
                true => "`?timeout".to_owned(),
                false => format!("{}`", route.path.replace("{id}", "ID")),
            };
            let seconds = route.default_timeout.as_secs();
            let spellings = match seconds < 60 {
                true => [format!("`{seconds}s`"), format!(" {seconds} s")],
                false => [format!("`{}m`", seconds / 60), format!(" {} minutes", seconds / 60)],
            };
            let is_documented = passages.iter().any(|passage| {
                passage.contains(&name) && spellings.iter().any(|it| passage.contains(it))
            });
            assert!(is_documented, "http-api.md lacks the {seconds} s of {}", route.path);
        }
    }

    #[test]
    fn get_implies_head_and_options_is_always_allowed() {
        let allow = |path| find(path).unwrap().0.allow_header();
        assert_eq!(allow("/kv/a"), "GET, HEAD, PUT, DELETE, OPTIONS");
        assert_eq!(allow("/carp/plan"), "POST, OPTIONS");
        assert!(find("/kv/a").unwrap().0.handler("HEAD").is_some());
        assert!(find("/carp/plan").unwrap().0.handler("HEAD").is_none());
    }

    /// The server gets the same key that was given to the client library.
    #[test]
    fn keys_survive_encoding_and_decoding() {
        let all_bytes: Vec<u8> = (0..=255).collect();
        let keys: [&[u8]; 7] =
            [b"color", b"app/color", b"/a", b"a/", b"..", b"a b?c#d%+", &all_bytes];
        for key in keys {
            let path = kv_api::url::key_path(key);
            let (route, rest) = route_and_rest(&path).unwrap();
            assert_eq!(route, "/kv/{key}");
            assert_eq!(kv_api::params::decode_key(rest).unwrap(), key);
            assert!(path.parse::<hyper::Uri>().is_ok(), "{path}");
        }
    }
}
