//! Sends every route and every gRPC method as nobody, as a team and as `root`. One without a row fails the test.

use std::collections::BTreeSet;

use kv_proto::status::Status;
use kv_proto::{AuthEmptyRequest, WatchResponse};

use self::Allowed::*;
use crate::support::one_node::OneNode;
use crate::support::rights::Caller;

#[derive(Clone, Copy, Debug)]
enum Allowed {
    Everybody,
    Users,
    /// A team, but only for its own keys.
    Owners,
    Root,
    Nodes,
}

#[derive(Debug, PartialEq)]
enum Verdict {
    LetIn,
    Unknown,
    Forbidden,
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
            "POST /auth/enable",
            "POST /auth/disable?unknown",
            "GET,POST /auth/users",
            "GET,PATCH,DELETE /auth/users/{name}",
            "POST /auth/tokens",
            "DELETE /auth/tokens/{id}",
            "GET,POST /auth/roles",
            "GET,PATCH,DELETE /auth/roles/{name}",
        ],
    ),
    (Nodes, &["POST /carp/ask"]),
];

/// A service, its methods, and the numbers of the nested fields that lead to the key of a request.
const METHODS: &[(Allowed, &str, &str, &[u8])] = &[
    (Owners, "KV", "Range Put DeleteRange", &[1]),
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
fn every_route_and_method_lets_in_only_whom_its_row_names() {
    let node = OneNode::start("");
    let nobody = Caller::nobody(node.port());
    let root = nobody.enable();
    let team = root.add_team("pay");
    let check = |allowed: Allowed, what: &str, send: &dyn Fn(&Caller, &str) -> Verdict| {
        let callers = [
            (&nobody, "pay/nobody"),
            (&team, "other/team"),
            (&team, "pay/team"),
            (&root, "other/root"),
        ];
        let expected = match allowed {
            Everybody => [Verdict::LetIn, Verdict::LetIn, Verdict::LetIn, Verdict::LetIn],
            Users => [Verdict::Unknown, Verdict::LetIn, Verdict::LetIn, Verdict::LetIn],
            Owners => [Verdict::Unknown, Verdict::Forbidden, Verdict::LetIn, Verdict::LetIn],
            Root => [Verdict::Unknown, Verdict::Forbidden, Verdict::Forbidden, Verdict::LetIn],
            Nodes => [(); 4].map(|()| Verdict::Forbidden),
        };
        assert_eq!(callers.map(|(caller, key)| send(caller, key)), expected, "{what}");
    };

    let mut sent = BTreeSet::new();
    for (allowed, row) in
        ROUTES.iter().flat_map(|(allowed, rows)| rows.iter().map(move |it| (*allowed, it)))
    {
        let (methods, target) = row.split_once(' ').unwrap();
        for method in methods.replace("GET", "GET,HEAD").split(',') {
            check(allowed, &format!("{method} {target}"), &|caller, key| {
                send_http(caller, method, target, key)
            });
        }
        let path = target.split('?').next().unwrap();
        sent.extend(methods.split(',').map(|method| format!("{} {path}", method.to_lowercase())));
    }
    let openapi = root.expect(200, "GET /openapi.json").json();
    let routes = openapi["paths"].as_object().unwrap().iter().flat_map(|(path, item)| {
        let methods = item.as_object().unwrap().keys().filter(|it| *it != "parameters");
        methods.map(move |method| format!("{method} {path}"))
    });
    assert_eq!(
        Vec::from_iter(routes.filter(|it| !sent.contains(it))),
        [""; 0],
        "routes without a row"
    );

    let mut sent = BTreeSet::new();
    for (allowed, service, names, fields) in METHODS {
        for method in names.split(' ').map(|name| format!("{service}/{name}")) {
            check(*allowed, &method, &|caller, key| {
                send_grpc(caller, &method, fields, &format!("{key}-{service}"))
            });
            sent.insert(method.rsplit('.').next().unwrap().to_owned());
        }
    }
    let mut service = "";
    for line in include_str!("../../proto/etcd.proto").lines() {
        match Vec::from_iter(line.trim().split([' ', '(']))[..] {
            ["service", name, ..] => service = name,
            ["rpc", name, ..] => {
                assert!(sent.remove(&format!("{service}/{name}")), "{name} has no row")
            }
            _ => {}
        }
    }
    assert_eq!(sent, BTreeSet::new());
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
        _ => Verdict::LetIn,
    }
}

fn send_grpc(caller: &Caller, method: &str, fields: &[u8], key: &str) -> Verdict {
    let nest =
        |inner: Vec<u8>, field: &u8| [vec![field << 3 | 2, inner.len() as u8], inner].concat();
    let message =
        if fields.is_empty() { Vec::new() } else { fields.iter().rfold(key.into(), nest) };
    let grpc = caller.grpc();
    let mut call = grpc.open_stream(method);
    call.send_bytes([vec![0, 0, 0, 0, message.len() as u8], message].concat().into(), true);
    let error = match method {
        "Watch/Watch" => {
            grpc.block_on(call.receive::<WatchResponse>()).map(|it| it.unwrap().cancel_reason)
        }
        _ => grpc.block_on(call.receive::<AuthEmptyRequest>()).map(|_| String::new()),
    };
    match error.unwrap_or_else(|status| status.message.into_owned()) {
        text if text == Status::NO_TOKEN.message => Verdict::Unknown,
        text if text.ends_with(&*Status::PERMISSION_DENIED.message) => Verdict::Forbidden,
        _ => Verdict::LetIn,
    }
}
