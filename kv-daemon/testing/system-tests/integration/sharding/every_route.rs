//! Sends every route and every call of etcd's API to a store of one cluster, and to each cluster of a store
//! of two with the same keys. The second gives the same keys as the first, or an error that names the cause.

use std::collections::BTreeSet;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use kv_proto::{AuthEmptyRequest, RangeRequest, RangeStreamResponse};
use kv_service::store::level::LEVEL_MAX;
use serde_json::{Value, json};

use crate::support::etcd::{base64, message_from_json};
use crate::support::events::EventStream;
use crate::support::one_node::OneNode;
use crate::support::rights::Caller;
use crate::support::sharded_clusters::{ShardedClusters, ShardingLayout};
use crate::support::{budget, interface, wait_until};

/// A sharded store must answer these. `$KEY` and `$TAG` belong to its second cluster, and so does lease 8.
/// In a request of etcd's API, a text in `<>` is sent as base64.
const WHOLE: &[&str] = &[
    "GET /kv",
    "GET /kv?prefix=app/&keys",
    "GET /kv?prefix=app/&count",
    "GET /kv?prefix=app/&sizes&ttl",
    "GET /kv?prefix=app/&limit=5&reverse",
    "GET /kv?prefix=app/&separator=/",
    "GET /kv?prefix=app/&scatter",
    "GET /kv?prefix=app/ ndjson",
    "GET /kv?prefix=$TAG/",
    "DELETE /kv?prefix=app/",
    "DELETE /kv?prefix=$TAG/",
    "DELETE /kv?all",
    "GET /kv/$KEY",
    "GET /kv/$KEY?wait=10m&index=1",
    "PUT /kv/$KEY?lease=8 1",
    "DELETE /kv/$KEY",
    "GET /watch?prefix=app/",
    "GET /watch?prefix=$TAG/",
    "GET /watch?key=$KEY",
    r#"POST /txn {"success":[{"get":{"key":"$KEY"}}]}"#,
    r#"POST /txn {"success":[{"list":{"prefix":"$TAG/"}}]}"#,
    r#"POST /leases?key=$KEY {"ttl":"1h"}"#,
    "GET /leases/8?key=$KEY",
    r#"KV/Range {"key":"<$TAG/>","range_end":"<$TAG0>"}"#,
    r#"KV/Range {"key":"<$KEY>"}"#,
    r#"KV/Put {"key":"<$KEY>","prev_kv":true}"#,
    r#"KV/DeleteRange {"key":"<$TAG/>","range_end":"<$TAG0>"}"#,
];

/// It may refuse these. `$REV` is the revision of the last write, and `$CREATED` the one that created `$KEY`.
const WHOLE_OR_REFUSED: &[&str] = &[
    "GET /kv?prefix=app/&rev=$REV",
    r#"POST /txn {"success":[{"list":{"prefix":"app/"}}]}"#,
    r#"POST /txn {"success":[{"delete":{"prefix":"app/"}}]}"#,
    r#"POST /txn {"compare":[{"prefix":"app/","target":"version","op":">","value":0}]}"#,
    "GET /history?prefix=app/&limit=1000",
    "GET /history?key=$KEY&limit=1",
    "POST /undo?rev=$REV&dry_run",
    "GET /usage?prefix=app/",
    "GET /usage?prefix=$TAG/",
    "GET /backup",
    "GET /leases",
    "GET /leases/8",
    "POST /leases/8/keepalive",
    "DELETE /leases/8",
    r#"KV/Range {"key":"<app/>","range_end":"<app0>","revision":$REV}"#,
    r#"KV/Range {"key":"<app/>","range_end":"<app0>"}"#,
    r#"KV/Range {"key":"<app/>","range_end":"<app0>","count_only":true}"#,
    r#"KV/DeleteRange {"key":"<app/>","range_end":"<app0>"}"#,
    r#"KV/RangeStream {"key":"<app/>","range_end":"<app0>"}"#,
    r#"KV/DeleteRange {"key":"<app/>","range_end":"<app0>","prev_kv":true}"#,
    r#"KV/Txn {"success":[{"request_range":{"key":"<app/>","range_end":"<app0>"}}]}"#,
    r#"KV/Txn {"success":[{"request_delete_range":{"key":"<app/>","range_end":"<app0>"}}]}"#,
    r#"Watch/Watch {"create_request":{"key":"<app/>","range_end":"<app0>"}}"#,
    r#"Watch/Watch {"create_request":{"key":"<$KEY>"}}"#,
    r#"Lease/LeaseTimeToLive {"ID":8,"keys":true}"#,
    r#"Lease/LeaseRevoke {"ID":8}"#,
    "Lease/LeaseLeases {}",
    "Maintenance/Snapshot {}",
    r#"Election/Leader {"name":"<app>"}"#,
    r#"Election/Observe {"name":"<app>"}"#,
    r#"Lock/Lock {"name":"<$TAG.lock>","lease":8}"#,
    r#"Election/Campaign {"name":"<$TAG.election>","lease":8}"#,
    r#"Lock/Unlock {"key":"<$KEY>"}"#,
    r#"Election/Proclaim {"leader":{"key":"<$KEY>","rev":$CREATED,"lease":8},"value":"<2>"}"#,
    r#"Election/Resign {"leader":{"key":"<$KEY>","rev":$CREATED,"lease":8}}"#,
    r#"Lease/LeaseKeepAlive {"ID":8}"#,
];

/// These report on nodes, and have a test of their own.
const OF_NODES: &[&str] = &["GET /events", "GET /top"];

/// These show no key and change none, unless a request names one. They are sent without a body.
const WITHOUT_KEYS: &str = "GET /, GET /auth, GET /auth/roles, POST /auth/roles, GET /auth/roles/{name}, \
    PATCH /auth/roles/{name}, DELETE /auth/roles/{name}, POST /auth/tokens, DELETE /auth/tokens/{id}, \
    GET /auth/users, POST /auth/users, GET /auth/users/{name}, PATCH /auth/users/{name}, \
    DELETE /auth/users/{name}, POST /auth/disable, POST /auth/enable?unknown, POST /backup/pause?unknown, \
    DELETE /backup/pause/{index}, GET /carp, PUT /carp, GET /carp.txt, POST /carp/adopt, POST /carp/ask, \
    POST /carp/attach, POST /carp/check, POST /carp/departed, POST /carp/leases, PUT /carp/limit, \
    POST /carp/members, PATCH /carp/members/{id}, DELETE /carp/members/{id}, GET /carp/moves, \
    POST /carp/moves, POST /carp/moves/cancel, POST /carp/moves/pause, POST /carp/moves/resume, \
    POST /carp/plan, GET /carp/route, GET /carp/slots/{n}, GET /carp/stats, GET /cluster/digest, \
    POST /cluster/digest, POST /cluster/join, GET /cluster/leader, POST /cluster/leader, GET /cluster/nodes, \
    POST /cluster/nodes, GET /cluster/nodes/{id}, PATCH /cluster/nodes/{id}, DELETE /cluster/nodes/{id}, \
    POST /cluster/nodes/{id}/promote, POST /cluster/snapshot, GET /cluster/status, GET /cluster/upgrade, \
    POST /cluster/upgrade/finish, GET /config, GET /health, GET /livez, GET /metrics, \
    GET /openapi.json, GET /quotas, PUT /quotas, DELETE /quotas, GET /readyz, GET /ui, \
    GET /ui/{file}, GET /version, \
    KV/Compact, Lease/LeaseGrant, Cluster/MemberList, Cluster/MemberAdd, \
    Cluster/MemberRemove, Cluster/MemberUpdate, Cluster/MemberPromote, Maintenance/Status, Maintenance/Alarm, \
    Maintenance/Hash, Maintenance/HashKV, Maintenance/Defragment, Maintenance/MoveLeader, \
    Health/Check, Health/Watch, \
    Auth/Authenticate, Auth/AuthStatus, Auth/AuthEnable, Auth/AuthDisable, Auth/UserAdd, Auth/UserGet, \
    Auth/UserList, Auth/UserDelete, Auth/UserChangePassword, Auth/UserGrantRole, Auth/UserRevokeRole, \
    Auth/RoleAdd, Auth/RoleGet, Auth/RoleList, Auth/RoleDelete, Auth/RoleGrantPermission, \
    Auth/RoleRevokePermission";

/// The fields of an answer that sum up keys or leases.
const TOTALS: [&str; 7] = ["count", "deleted", "keys", "key_count", "succeeded", "leases", "items"];

/// The keys that an answer names, and its totals.
type Facts = BTreeSet<String>;

/// What both stores hold before each request.
struct Keys {
    all: Vec<String>,
    /// Those of the leases 7 and 8, one in each cluster.
    leased: [String; 2],
    tag: String,
}

#[test]
fn every_route_and_call_has_a_row() {
    let name_of = |row: &str| {
        let words = Vec::from_iter(row.split([' ', '?']));
        match row.split_once(' ').is_some_and(|it| it.1.starts_with('/')) {
            true => words[..2].join(" ").replace("$KEY", "{key}").replace("/8", "/{id}"),
            false => words[0].to_owned(),
        }
    };
    let rows =
        [WHOLE, WHOLE_OR_REFUSED, OF_NODES].concat().into_iter().chain(WITHOUT_KEYS.split(", "));
    let node = OneNode::start("");
    assert_eq!(BTreeSet::from_iter(rows.map(name_of)), interface::routes_and_calls(node.port()));
}

#[test]
fn two_clusters_give_the_keys_of_one_or_an_error() {
    budget::reserve(3);
    let layout =
        ShardingLayout { member_count: 2, spare_count: 0, nodes_per_cluster: 1, slot_bits: 8 };
    let (mut sharded, node) = (ShardedClusters::start(layout), OneNode::start(""));
    sharded.settle();
    let (keys, single) = (Keys::of(&sharded), Caller::nobody(node.port()));
    wait_until("its level has risen", || node.get("/cluster/upgrade").json()["level"] == LEVEL_MAX);
    let entries = [0, 1].map(|it| Caller::nobody(sharded.port(it)));
    let names_cause = |why: &String| why.contains("cluster") || why.contains("belongs to b");
    let mut mistakes = Vec::new();

    for row in [WHOLE, WHOLE_OR_REFUSED].concat() {
        for (cluster, entry) in entries.iter().enumerate() {
            let (answer, left) = keys.try_row(&single, row);
            let due =
                (Ok(answer.unwrap_or_else(|why| panic!("{row} at one cluster: {why}"))), left);
            let found = keys.try_row(entry, row);
            let is_refused = found.0.as_ref().is_err_and(names_cause)
                && found.1 == keys.all.len()
                && !WHOLE.contains(&row);
            if found != due && !is_refused {
                mistakes.push(format!("{row} at cluster {cluster}: {found:?} instead of {due:?}"));
            }
        }
    }
    for caller in [&single].into_iter().chain(&entries) {
        keys.write(caller);
        for row in WITHOUT_KEYS.split(", ") {
            let named = keys.named_in(&send_without_body(caller, row));
            assert!(named.is_empty(), "{row} shows keys, so it needs a row: {named:?}");
        }
        assert_eq!(keys.count_left(caller), keys.all.len());
    }
    assert!(mistakes.is_empty(), "{mistakes:#?}");
}

#[test]
fn the_load_is_that_of_all_clusters_and_the_events_are_those_of_one_node() {
    let layout =
        ShardingLayout { member_count: 2, spare_count: 0, nodes_per_cluster: 1, slot_bits: 8 };
    let mut sharded = ShardedClusters::start(layout);
    sharded.settle();
    let (keys, value) = ([0, 1].map(|it| sharded.key_of(it, "key")), "v".repeat(1000));
    let entries = [0, 1].map(|it| Caller::nobody(sharded.port(it)));
    wait_until("the first cluster reports a client that only the second has", || {
        entries[1].send(&format!("PUT /kv/{} {value}", keys[1]), &[]);
        let top = entries[0].expect(200, "GET /top?timeout=100s").json();
        assert_eq!(top["missing"], json!([]));
        Some(1000) <= top["clients"][0]["load"]["bytes_in"].as_u64()
    });
    entries[1].send(&format!("PUT /kv/{} 1", keys[0]), &[]);
    for cluster in [0, 1] {
        let shown =
            EventStream::open(sharded.port(cluster), "").unwrap().next_entries().join(" ") + " ";
        let is_shown = |it: usize| shown.contains(&format!("{} ", keys[it]));
        assert!(is_shown(cluster) && !is_shown(1 - cluster), "{shown}");
    }
}

impl Keys {
    fn of(sharded: &ShardedClusters) -> Keys {
        // The dot keeps each name from being the prefix of another.
        let key_of = |cluster, number| sharded.key_of(cluster, &format!("app/{number}.k"));
        let mut all = Vec::from_iter((0..8).map(|it| key_of(it % 2, it)));
        let tag = format!("{{{}}}", sharded.key_of(1, "tag"));
        all.extend(["first", "second"].map(|it| format!("{tag}/{it}")));
        Keys { leased: [all[0].clone(), all[1].clone()], all, tag }
    }

    /// Returns the revision of the last write.
    fn write(&self, caller: &Caller) -> String {
        let mut revision = String::new();
        for (id, key) in (7..).zip(&self.leased) {
            caller.send(&format!(r#"POST /leases?key={key} {{"ttl":"1h","id":{id}}}"#), &[]);
        }
        for key in &self.all {
            let lease = self.leased.iter().position(|it| it == key).map(|it| 7 + it);
            let lease = lease.map_or(String::new(), |id| format!("?lease={id}"));
            let response = caller.send(&format!("PUT /kv/{}{lease} 1", in_url(key)), &[]);
            assert!([200, 201].contains(&response.status), "{key}: {}", response.text());
            revision = response.header("kv-revision").to_owned();
        }
        revision
    }

    fn count_left(&self, caller: &Caller) -> usize {
        let status_of = |key| caller.send(&format!("GET /kv/{}", in_url(key)), &[]).status;
        self.all.iter().filter(|key| status_of(key) != 404).count()
    }

    fn named_in(&self, text: &str) -> Facts {
        self.all.iter().filter(|key| text.contains(*key)).cloned().collect()
    }

    /// Writes the keys anew, and sends a request. Also returns how many keys are left after it.
    fn try_row(&self, caller: &Caller, row: &str) -> (Result<Facts, String>, usize) {
        let tag = if row.contains("=$TAG") { in_url(&self.tag) } else { self.tag.clone() };
        let line = row.replace("$KEY", &self.leased[1]).replace("$TAG", &tag);
        let line = line.replace("$REV", &self.write(caller));
        let read =
            caller.send(&format!("GET /kv/{}", self.leased[1]), &["Accept: application/json"]);
        let line = line.replace("$CREATED", &read.json()["create_revision"].to_string());
        let answer = match line.split_once(' ').unwrap() {
            ("KV/RangeStream", body) => self.stream_range(caller, &with_base64(body)),
            (call, body) if call.contains('/') => {
                let path = gateway_path(call);
                self.send(caller, &format!("POST /v3/{path} {}", with_base64(body)))
            }
            _ => self.send(caller, &line),
        };
        (answer, self.count_left(caller))
    }

    fn send(&self, caller: &Caller, line: &str) -> Result<Facts, String> {
        let mut parts = line.splitn(3, ' ');
        let [method, target, body] = [(); 3].map(|()| parts.next().unwrap_or_default());
        let (body, header) = match body {
            "ndjson" => ("", "Accept: application/x-ndjson".to_owned()),
            _ => (body, format!("Content-Length: {}", body.len())),
        };
        let mut connection = caller.begin(&format!("{method} {target}"), &[&header]);
        connection.send(body.as_bytes()).unwrap();
        let (status, headers) = connection.read_head().unwrap();
        if !status.contains(" 20") {
            return Err(String::from_utf8(connection.read_body(&headers).unwrap()).unwrap());
        }
        if !target.contains("/watch") {
            let body = match target.ends_with("/observe") {
                true => connection.read_chunk().unwrap(),
                false => connection.read_body(&headers).unwrap(),
            };
            return self.facts_of(&String::from_utf8_lossy(&body), target.starts_with("/v3/"));
        }
        // A watch that misses a key makes the read time out.
        let is_watched = |key: &&String| match line.contains(&base64("app0")) {
            true => key.starts_with("app/"),
            false if body.is_empty() => in_url(key).starts_with(target.split('=').nth(1).unwrap()),
            false => **key == self.leased[1],
        };
        let due = Facts::from_iter(self.all.iter().filter(is_watched).cloned());
        let mut text = String::from_utf8(connection.read_chunk().unwrap()).unwrap();
        self.write(caller);
        loop {
            let facts = self.facts_of(&text, !body.is_empty())?;
            if due.is_subset(&facts) {
                return Ok(facts);
            }
            let chunk = connection.read_chunk().unwrap_or_else(|it| panic!("{line}: {it}: {text}"));
            if chunk.is_empty() {
                return Ok(facts);
            }
            text += str::from_utf8(&chunk).unwrap();
        }
    }

    fn stream_range(&self, caller: &Caller, request: &str) -> Result<Facts, String> {
        let request: RangeRequest = message_from_json(request.parse().unwrap());
        let (grpc, mut text) = (caller.grpc(), String::new());
        let mut call = grpc.open_stream("KV/RangeStream");
        call.send(&request);
        call.send_bytes(Vec::new().into(), true);
        let mut next = || grpc.block_on(call.receive::<RangeStreamResponse>());
        while let Some(part) = next().map_err(|it| it.message.to_string())? {
            text += &format!("{}\n", json!(part));
        }
        Ok(self.facts_of(&text, true)?.into_iter().filter(|it| self.all.contains(it)).collect())
    }

    /// Takes text, or lines of JSON. A stream of etcd's API has its error in such a line.
    fn facts_of(&self, text: &str, has_base64: bool) -> Result<Facts, String> {
        let (mut facts, mut decoded) = (Facts::new(), text.as_bytes().to_vec());
        let mut values = Vec::from_iter(text.lines().flat_map(str::parse).map(|it| (None, it)));
        while let Some((name, value)) = values.pop() {
            match name.as_deref() {
                Some("error" | "cancel_reason") => return Err(format!("{value}")),
                // Each cluster has its own.
                Some("quotas") => continue,
                Some("TTL") => drop(facts.insert(format!("is_alive={}", value != "-1"))),
                Some(name) if TOTALS.contains(&name) => {
                    let total = Value::as_array(&value).map_or(value.clone(), |it| it.len().into());
                    facts.insert(format!("{name}={total}"));
                }
                _ => {}
            }
            match value {
                Value::Object(fields) => {
                    values.extend(fields.into_iter().map(|it| (Some(it.0), it.1)))
                }
                Value::Array(items) => {
                    values.extend(items.into_iter().map(|it| (None::<String>, it)))
                }
                Value::String(it) if has_base64 => {
                    decoded.extend(STANDARD.decode(it).unwrap_or_default())
                }
                _ => {}
            }
        }
        Ok(&facts | &self.named_in(&String::from_utf8_lossy(&decoded)))
    }
}

fn send_without_body(caller: &Caller, row: &str) -> String {
    let Some((method, target)) = row.split_once(' ') else {
        let grpc = caller.grpc();
        let mut call = grpc.open_stream(&with_package(row));
        call.send_bytes(vec![0; 5].into(), true);
        return format!("{:?}", grpc.block_on(call.receive::<AuthEmptyRequest>()));
    };
    let target = target.split('/').map(|it| if it.starts_with('{') { "7" } else { it });
    let response = caller.send(&format!("{method} {}", Vec::from_iter(target).join("/")), &[]);
    String::from_utf8_lossy(&response.body).into_owned()
}

fn in_url(key: &str) -> String {
    key.replace('{', "%7B").replace('}', "%7D")
}

fn with_base64(body: &str) -> String {
    let parts = body.split(['<', '>']).enumerate();
    parts.map(|(index, it)| if index % 2 == 1 { base64(it) } else { it.to_owned() }).collect()
}

fn gateway_path(call: &str) -> String {
    call.to_lowercase().replace("/lease", "/").replace("/watch", "")
}

fn with_package(call: &str) -> String {
    let package = match call.split('/').next() {
        Some("Lock") => "v3lockpb.",
        Some("Election") => "v3electionpb.",
        Some("Health") => "grpc.health.v1.",
        _ => "",
    };
    format!("{package}{call}")
}
