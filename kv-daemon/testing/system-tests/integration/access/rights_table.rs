//! Sends every route and every gRPC method as nobody, as a deleted administrator, as a team and as `root`, to a
//! node in each state. A route, a method or a reason for a node to wait that has no row fails the test.

use std::collections::BTreeSet;
use std::sync::Mutex;
use std::thread;

use kv_api::failure::Unready;
use kv_proto::status::{Code, Status};
use kv_proto::{AuthEmptyRequest, WatchResponse};

use self::Allowed::*;
use crate::support::http::Response;
use crate::support::one_node::OneNode;
use crate::support::rights::{Caller, SecuredStore};
use crate::support::{interface, wait_for, wait_until};

/// Most requests to a node in doubt wait for seconds.
const REQUESTS_AT_ONCE: usize = 64;

#[derive(Clone, Copy, Debug)]
enum Allowed {
    Everybody,
    Users,
    /// A team, but only for its own keys.
    Owners,
    Root,
    Nodes,
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Verdict {
    Served,
    /// The request has failed for a reason of its own.
    LetIn,
    Unknown,
    Forbidden,
    Unavailable,
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum State {
    Serving,
    /// It was down when rights were turned on, and has not found its leader yet.
    Returning,
    /// It has restarted, has only the rights of its snapshot, and reaches no leader.
    Restarted,
    /// Its cluster has the rights of a backup, and reaches no other.
    Restored,
    /// Its cluster is told of no changes, since it has left the shard map.
    Removed,
}

/// A new reason to wait does not compile without a state that shows a wait of its kind.
const _: fn(Unready) -> State = |why| match why {
    Unready::Store(_)
    | Unready::Floor
    | Unready::Tokens
    | Unready::TokensOfVoters
    | Unready::RightsOfCluster => State::Restarted,
    Unready::RightsOfStore
    | Unready::MemberIds(_)
    | Unready::NewestMap(_)
    | Unready::NotTheMember(_)
    | Unready::Map(_) => State::Restored,
};

/// They tell why a node waits.
const DIAGNOSES: &str = "GET /health, GET /metrics";

/// They tell which clusters it waits for.
const LAYOUT: &str = "GET /cluster/status, GET /carp, GET /carp/moves";

/// A whole set has no other rights than those of its backup. A cluster that stays checks the operator again.
const ATTACH: &str = "POST /carp/attach";

/// Like stale reads, they need no leader, and show only what the node had before the change that it has missed.
const OWN_COPY: &str = "GET /, GET /auth, GET /events, GET /openapi.json, GET /watch?key={key}, GET /cluster/status, \
    GET /cluster/nodes, GET /carp, GET /carp.txt, GET /carp/route?key={key}, GET /carp/slots/{n}, GET /carp/stats, \
    GET /carp/moves, Cluster/MemberList, Maintenance/Status, Maintenance/Alarm, Auth/AuthStatus, \
    Lease/LeaseTimeToLive, Lease/LeaseKeepAlive";

/// The same for an administrator, while the node takes rights to be off.
const OWN_COPY_OF_OPEN_NODE: &str = "GET /config, GET /auth/users, GET /auth/roles, POST /carp/check, \
    GET /top, POST /cluster/snapshot, Maintenance/Defragment, Maintenance/Hash, Maintenance/HashKV";

impl State {
    /// What such a node serves by the rights that it has.
    fn exceptions(self) -> &'static [&'static str] {
        match self {
            State::Serving => &[],
            State::Returning => &[DIAGNOSES, OWN_COPY, OWN_COPY_OF_OPEN_NODE],
            State::Removed => &[DIAGNOSES],
            State::Restarted => &[DIAGNOSES, LAYOUT],
            State::Restored => &[DIAGNOSES, LAYOUT, ATTACH],
        }
    }

    /// `due` is the verdict by the rights of the store.
    fn permits(self, row: &Row, due: Verdict, found: Verdict) -> bool {
        use Verdict::*;
        let name = row.name.replace("HEAD", "GET");
        let is_exception =
            self.exceptions().iter().flat_map(|it| it.split(", ")).any(|it| it == name);
        match (self, found) {
            (State::Serving, _) => due == found || (due, found) == (LetIn, Served),
            (_, Unavailable) => true,
            // After these, a client gives up.
            (_, Unknown | Forbidden) => due != LetIn,
            _ if is_exception || matches!(row.allowed, Everybody) => true,
            (State::Restarted | State::Restored, _) => false,
            (State::Returning, LetIn) => true,
            (State::Returning | State::Removed, _) => due == LetIn,
        }
    }
}

/// One method of a route, or one method of gRPC with the fields that lead to its key.
struct Row {
    allowed: Allowed,
    name: String,
    fields: Option<&'static [u8]>,
}

struct Callers {
    deleted: Caller,
    team: Caller,
    root: Caller,
}

/// Methods and a target. Without a body, or with `?unknown`, a request fails only after it was let in.
const ROUTES: &[(Allowed, &[&str])] = &[
    (Everybody, &["GET /ui", "GET /ui/{file}", "GET /livez", "GET /readyz", "GET /version"]),
    (
        Owners,
        &[
            "GET,PUT,DELETE /kv/{key}",
            "GET,DELETE /kv?prefix={key}",
            "GET /watch?key={key}",
            "POST /txn",
            "GET /history?key={key}",
            "POST /undo?rev=1&key={key}",
            "GET /usage?prefix={key}",
        ],
    ),
    (
        Users,
        &[
            "POST /leases",
            "GET,DELETE /leases/{id}",
            "POST /leases/{id}/keepalive",
            "GET /",
            "GET /auth",
            "GET /quotas",
            "GET /events",
            "GET /health",
            "GET /metrics",
            "GET /openapi.json",
            "GET /cluster/status",
            "GET /cluster/nodes",
            "GET /cluster/nodes/{id}",
            "GET /cluster/leader",
            "GET /cluster/upgrade",
            "GET /carp",
            "GET /carp.txt",
            "GET /carp/route?key={key}",
            "GET /carp/slots/{n}",
            "GET /carp/stats",
            "GET /carp/moves",
        ],
    ),
    (
        Root,
        &[
            "GET /leases",
            "GET /config",
            "GET /top",
            "GET /backup",
            "POST /backup/pause?unknown",
            "DELETE /backup/pause/{index}",
            "POST /cluster/nodes",
            "PATCH,DELETE /cluster/nodes/{id}",
            "POST /cluster/nodes/{id}/promote",
            "POST /cluster/leader",
            "POST /cluster/join",
            "POST /cluster/upgrade/finish",
            "GET,POST /cluster/digest",
            "POST /cluster/snapshot",
            "PUT /carp",
            "POST /carp/plan",
            "POST /carp/leases",
            "POST /carp/check",
            "POST /carp/members",
            "PATCH,DELETE /carp/members/{id}",
            "POST /carp/moves",
            "POST /carp/moves/pause",
            "POST /carp/moves/resume",
            "POST /carp/moves/cancel",
            "PUT /carp/limit",
            "POST /carp/attach",
            "POST /carp/adopt",
            "POST /auth/enable",
            "POST /auth/disable?unknown",
            "GET,POST /auth/users",
            "GET,PATCH,DELETE /auth/users/{name}",
            "POST /auth/tokens",
            "DELETE /auth/tokens/{id}",
            "PUT,DELETE /quotas",
            "GET,POST /auth/roles",
            "GET,PATCH,DELETE /auth/roles/{name}",
        ],
    ),
    (Nodes, &["POST /carp/ask", "POST /carp/departed"]),
];

/// A service, its methods, and the numbers of the nested fields that lead to the key of a request.
const METHODS: &[(Allowed, &str, &str, &[u8])] = &[
    (Owners, "KV", "Range RangeStream Put DeleteRange", &[1]),
    (Owners, "KV", "Txn", &[2, 2, 1]),
    (Root, "KV", "Compact", &[]),
    (Owners, "Watch", "Watch", &[1, 1]),
    (Users, "Lease", "LeaseGrant LeaseRevoke LeaseKeepAlive LeaseTimeToLive", &[]),
    (Root, "Lease", "LeaseLeases", &[]),
    (Users, "Cluster", "MemberList", &[]),
    (Root, "Cluster", "MemberAdd MemberRemove MemberUpdate MemberPromote", &[]),
    (Users, "Maintenance", "Status Alarm", &[]),
    (Root, "Maintenance", "Hash HashKV Snapshot Defragment MoveLeader", &[]),
    (Owners, "v3lockpb.Lock", "Lock Unlock", &[1]),
    (Owners, "v3electionpb.Election", "Campaign Leader Observe", &[1]),
    (Owners, "v3electionpb.Election", "Proclaim Resign", &[1, 2]),
    (Everybody, "grpc.health.v1.Health", "Check Watch", &[]),
    (Everybody, "Auth", "Authenticate", &[]),
    (Users, "Auth", "AuthStatus", &[]),
    (Root, "Auth", "UserAdd UserGet UserList UserDelete UserChangePassword", &[1]),
    (Root, "Auth", "UserGrantRole UserRevokeRole RoleAdd RoleGet RoleList RoleDelete", &[1]),
    // The last call turns rights off.
    (Root, "Auth", "RoleGrantPermission RoleRevokePermission AuthEnable AuthDisable", &[]),
];

#[test]
fn every_route_and_method_has_a_row() {
    let node = OneNode::start("");
    let short_name = |row: Row| match row.fields {
        Some(_) => row.name.rsplit('.').next().unwrap().to_owned(),
        None => row.name.split('?').next().unwrap().to_owned(),
    };
    let listed = BTreeSet::from_iter(rows().map(short_name).filter(|it| !it.starts_with("HEAD")));
    assert_eq!(listed, interface::routes_and_calls(node.port()));
}

#[test]
fn a_serving_node_lets_in_only_whom_a_row_names() {
    let node = OneNode::start("");
    let admin = enable(&Caller::nobody(node.port()));
    check(State::Serving, node.port(), &replace(&admin));
}

#[test]
fn a_returning_node_shows_nothing_new_and_changes_nothing() {
    let mut store = SecuredStore::start();
    let callers = store.miss(|nobody| replace(&enable(&nobody)));
    check(State::Returning, store.port(1), &callers);
}

#[test]
fn a_restarted_node_lets_nobody_in_by_the_rights_of_its_snapshot() {
    let mut store = SecuredStore::start();
    let admin = enable(&Caller::nobody(store.port(0)));
    let mark = store.clusters[1].node_setup_mut(0).data_dir.join("RIGHTS-ON");
    wait_until("it is recorded", || mark.exists());
    let callers = store.miss_as(&admin, |admin| replace(&admin));
    check(State::Restarted, store.port(1), &callers);
}

#[test]
fn a_restored_cluster_lets_nobody_in() {
    let mut store = SecuredStore::with_nodes(1);
    let admin = enable(&Caller::nobody(store.port(1)));
    let backup = admin.own_backup();
    let callers = replace(&admin);
    store.restore_b_alone(&backup);
    check(State::Restored, store.port(1), &callers);
}

#[test]
fn a_cluster_that_was_removed_from_the_map_goes_by_the_rights_of_the_store() {
    let mut store = SecuredStore::with_nodes(1);
    let admin = enable(&Caller::nobody(store.port(0)));
    admin.expect(200, r#"PATCH /carp/members/b {"state":"draining"}"#);
    wait_until("b is removed", || {
        [200, 404].contains(&admin.send("DELETE /carp/members/b", &[]).status)
    });
    let b = store.port(1);
    wait_until("b knows it", || {
        admin.at(b).expect(200, "GET /carp").json()["members"][1].is_null()
    });
    for _ in 0..3 {
        let (next, revocation) = admin.new_token("ada");
        next.at(b).own_backup();
        admin.expect(200, &revocation);
        next.at(b).expect(401, "GET /history");
    }
    store.clusters[1].pause(0);
    let callers = replace(&admin);
    store.clusters[0].kill(0);
    store.clusters[1].resume(0);
    check(State::Removed, b, &callers);
}

/// Turns rights on, and returns the administrator `ada`.
fn enable(nobody: &Caller) -> Caller {
    let root = nobody.enable();
    root.expect(200, r#"POST /auth/users {"name":"ada","roles":["root"]}"#);
    root.new_token("ada").0
}

/// Makes new tokens for `root` and for a team, and deletes `ada`.
fn replace(admin: &Caller) -> Callers {
    let change = |line: &str| {
        // 202 says that a cluster has missed it.
        let is_final = |it: &Response| ![503, 504].contains(&it.status);
        let response = wait_for(line, || Some(admin.send(line, &[])).filter(is_final));
        assert!([200, 202].contains(&response.status), "{line}: {}", response.text());
        response.json()
    };
    change(
        r#"PATCH /auth/roles/pay {"grant":[{"keys":{"prefix":"pay/"},"read":true,"write":true}]}"#,
    );
    change(r#"POST /auth/users {"name":"pay","roles":["pay"]}"#);
    let [team, root] = ["pay", "root"].map(|user| {
        let made = change(&format!(r#"POST /auth/tokens {{"user":"{user}"}}"#));
        admin.with_token(made["token"].as_str().unwrap())
    });
    change("DELETE /auth/users/ada");
    Callers { deleted: admin.clone(), team, root }
}

fn rows() -> impl Iterator<Item = Row> {
    let routes =
        ROUTES.iter().flat_map(|(allowed, rows)| rows.iter().map(move |it| (*allowed, it)));
    let routes = routes.flat_map(|(allowed, row)| {
        let (methods, target) = row.split_once(' ').unwrap();
        let methods = methods.split(',').chain(methods.contains("GET").then_some("HEAD"));
        methods.map(move |method| Row { allowed, name: format!("{method} {target}"), fields: None })
    });
    routes.chain(METHODS.iter().flat_map(|&(allowed, service, names, fields)| {
        names.split(' ').map(move |name| Row {
            allowed,
            name: format!("{service}/{name}"),
            fields: Some(fields),
        })
    }))
}

fn check(state: State, port: u16, Callers { deleted, team, root }: &Callers) {
    use Verdict::{Forbidden, LetIn, Unknown};
    let callers = [
        (Caller::nobody(port), "pay/nobody"),
        (deleted.at(port), "pay/deleted"),
        (team.at(port), "other/team"),
        (team.at(port), "pay/team"),
        (root.at(port), "other/root"),
    ];
    let rows = Vec::from_iter(rows());
    let requests = Mutex::new(rows.iter().flat_map(|row| {
        let verdicts = match row.allowed {
            Everybody => [LetIn; 5],
            Users => [Unknown, Unknown, LetIn, LetIn, LetIn],
            Owners => [Unknown, Unknown, Forbidden, LetIn, LetIn],
            Root => [Unknown, Unknown, Forbidden, Forbidden, LetIn],
            Nodes => [Forbidden; 5],
        };
        callers.iter().zip(verdicts).map(move |(caller, due)| (row, caller, due))
    }));
    let (next, mistakes) = (|| requests.lock().unwrap().next(), Mutex::new(Vec::new()));
    let send_all = || {
        while let Some((row, (caller, key), due)) = next() {
            let found = match (row.fields, row.name.split_once([' ', '/']).unwrap()) {
                (Some(fields), (service, _)) => {
                    send_grpc(caller, &row.name, fields, &format!("{key}-{service}"))
                }
                (None, (method, target)) => send_http(caller, method, target, key),
            };
            if !state.permits(row, due, found) {
                mistakes.lock().unwrap().push(format!("{} for {key}: {found:?}", row.name));
            }
        }
    };
    // At a serving node, requests depend on those before them.
    let thread_count = if state == State::Serving { 1 } else { REQUESTS_AT_ONCE };
    thread::scope(|scope| (0..thread_count).for_each(|_| _ = scope.spawn(send_all)));
    let mistakes = mistakes.into_inner().unwrap();
    assert!(mistakes.is_empty(), "{state:?}: {mistakes:#?}");
}

/// Reads only the head of the response, because some bodies have no end.
fn send_http(caller: &Caller, method: &str, target: &str, key: &str) -> Verdict {
    let body = match target {
        "/txn" => format!(r#"{{"success":[{{"put":{{"key":"{key}","value":""}}}}]}}"#),
        "/leases" if method == "POST" => r#"{"ttl":"1h"}"#.to_owned(),
        _ => String::new(),
    };
    let target = target.replace("{key}", key);
    let target =
        Vec::from_iter(target.split('/').map(|it| if it.starts_with('{') { "7" } else { it }))
            .join("/");
    let mut connection =
        caller.begin(&format!("{method} {target}"), &[&format!("Content-Length: {}", body.len())]);
    // A node that refuses may have closed the connection.
    let _ = connection.send(body.as_bytes());
    match connection.read_head().unwrap().0.split(' ').nth(1).unwrap() {
        "401" => Verdict::Unknown,
        "403" => Verdict::Forbidden,
        "405" | "500" => panic!("{method} {target} is not served"),
        "429" | "503" | "504" => Verdict::Unavailable,
        status if status.starts_with('2') => Verdict::Served,
        _ => Verdict::LetIn,
    }
}

fn send_grpc(caller: &Caller, method: &str, fields: &[u8], key: &str) -> Verdict {
    let nest =
        |inner: Vec<u8>, field: &u8| [vec![field << 3 | 2, inner.len() as u8], inner].concat();
    let message =
        if fields.is_empty() { Vec::new() } else { fields.iter().rfold(key.into(), nest) };
    let mut grpc = caller.grpc();
    // Otherwise an observer of an election would wait for a leader.
    if method.ends_with("Observe") {
        grpc.channel.metadata.insert("hasleader", "true".parse().unwrap());
    }
    let mut call = grpc.open_stream(method);
    call.send_bytes([vec![0, 0, 0, 0, message.len() as u8], message].concat().into(), true);
    let error = match method {
        "Watch/Watch" => {
            grpc.block_on(call.receive::<WatchResponse>()).map(|it| it.unwrap().cancel_reason)
        }
        _ => grpc.block_on(call.receive::<AuthEmptyRequest>()).map(|_| String::new()),
    };
    match error {
        Ok(reason) if reason.is_empty() => Verdict::Served,
        Ok(reason) if reason.ends_with(&*Status::PERMISSION_DENIED.message) => Verdict::Forbidden,
        Ok(reason)
            if [Status::NO_TOKEN, Status::INVALID_TOKEN]
                .iter()
                .any(|it| reason.ends_with(&*it.message)) =>
        {
            Verdict::Unknown
        }
        Err(status) if [Status::NO_TOKEN, Status::INVALID_TOKEN].contains(&status) => {
            Verdict::Unknown
        }
        Err(status) if status == Status::PERMISSION_DENIED => Verdict::Forbidden,
        Err(status) if status.code == Code::Unavailable => Verdict::Unavailable,
        _ => Verdict::LetIn,
    }
}
