//! Sends the same random operations to etcd and to one of our nodes, over gRPC and as JSON. All
//! answers, errors and events have to be equal, except for ids and times. The operations avoid the
//! differences that `docs/etcd.md` lists. The environment variables `SEED` and `OPERATIONS` set the
//! seed and the number of operations.

use std::collections::BTreeSet;

use kv_proto::encoding::Message;
use kv_proto::*;
use serde_json::{Value, json};

use crate::support::etcd::{Etcd, Grpc, base64, message};
use crate::support::http::{Connection, Request};
use crate::support::number_from_env;
use crate::support::one_node::OneNode;
use crate::support::random::Random;

/// There must be at most 12 keys, because etcd's sort is stable only up to 12 items.
const KEYS: [&[u8]; 10] = [b"\0", b"a", b"a\0", b"a/1", b"a/2", b"b", b"b/1", b"c", b"d", b"\xff"];
/// The id of a lease that is never revoked. Put operations inside transactions use it.
const PERMANENT_LEASE: i64 = 99;

#[test]
fn random_operations_have_the_same_results() {
    let Some(etcd) = Etcd::start() else { return };
    let node = OneNode::start("");
    let mut servers = [etcd.port, node.port()].map(|port| (Grpc::to(port), Connection::to(port)));
    let all_keys = json!({ "key": "AA==", "range_end": "AA==" });
    let mut watches = [0, 1].map(|at| servers[at].0.watch(all_keys.clone()));
    let mut operations =
        Operations { random: Random::new(number_from_env("SEED", 1) as u64), revision: 1 };
    let mut errors = BTreeSet::new();
    for number in 0..number_from_env("OPERATIONS", 10_000) {
        let (path, request) = match number {
            0 => ("lease/grant", json!({ "ID": PERMANENT_LEASE, "TTL": 9000 })),
            _ => operations.next(),
        };
        let uses_json = operations.one_in(2);
        let [theirs, ours] = servers.each_mut().map(|(grpc, http)| {
            comparable(if uses_json {
                ask_gateway(http, path, &request)
            } else {
                ask(grpc, path, request.clone())
            })
        });
        assert!(theirs == ours, "{number}: {path} {request}\netcd: {theirs}\nours: {ours}");
        errors.extend(ours["message"].as_str().map(str::to_owned));
        let revision = ours["header"]["revision"].as_str().map_or(0, |it| it.parse().unwrap());
        if operations.revision < revision {
            operations.revision = revision;
            let [theirs, ours] =
                [0, 1].map(|at| comparable(json!(servers[at].0.next(&mut watches[at]))));
            assert!(theirs == ours, "events of {request}\netcd: {theirs}\nours: {ours}");
        }
    }
    println!("revision {}, {errors:#?}", operations.revision);
    assert!(9 <= errors.len() && 1000 < operations.revision, "too few writes or kinds of error");
}

fn ask_gateway(connection: &mut Connection, path: &str, request: &Value) -> Value {
    let (target, body) = (format!("/v3/{path}"), request.to_string());
    let response = connection.call(&Request::post(&target, body.as_bytes())).unwrap();
    let mut json = response.json();
    json["http"] = response.status.into();
    json
}

fn ask(grpc: &Grpc, path: &str, request: Value) -> Value {
    fn call<Q: Message, R: Message>(grpc: &Grpc, method: &str, request: Value) -> Value {
        match grpc.call::<R>(method, &message::<Q>(request)) {
            Ok(response) => json!(response),
            Err(status) => json!({ "code": status.code as u16, "message": status.message }),
        }
    }
    match path {
        "kv/range" => call::<RangeRequest, RangeResponse>(grpc, "KV/Range", request),
        "kv/put" => call::<PutRequest, PutResponse>(grpc, "KV/Put", request),
        "kv/deleterange" => {
            call::<DeleteRangeRequest, DeleteRangeResponse>(grpc, "KV/DeleteRange", request)
        }
        "kv/txn" => call::<TxnRequest, TxnResponse>(grpc, "KV/Txn", request),
        "kv/compaction" => {
            call::<CompactionRequest, CompactionResponse>(grpc, "KV/Compact", request)
        }
        "lease/grant" => {
            call::<LeaseGrantRequest, LeaseGrantResponse>(grpc, "Lease/LeaseGrant", request)
        }
        "lease/revoke" => {
            call::<LeaseRevokeRequest, LeaseRevokeResponse>(grpc, "Lease/LeaseRevoke", request)
        }
        "lease/keepalive" => call::<LeaseKeepAliveRequest, LeaseKeepAliveResponse>(
            grpc,
            "Lease/LeaseKeepAlive",
            request,
        ),
        "lease/timetolive" => call::<LeaseTimeToLiveRequest, LeaseTimeToLiveResponse>(
            grpc,
            "Lease/LeaseTimeToLive",
            request,
        ),
        "lease/leases" => {
            call::<LeaseLeasesRequest, LeaseLeasesResponse>(grpc, "Lease/LeaseLeases", request)
        }
        _ => unreachable!("{path}"),
    }
}

/// Replaces ids and times with null, and sorts the lists that etcd returns in no fixed order.
fn comparable(mut json: Value) -> Value {
    let has_time_left = json.get("grantedTTL").is_some();
    for (name, value) in json.as_object_mut().unwrap() {
        match name.as_str() {
            "header" | "result" => *value = comparable(value.take()),
            "cluster_id" | "member_id" | "raft_term" => *value = Value::Null,
            "TTL" if has_time_left => *value = Value::Null,
            "keys" | "leases" => value.as_array_mut().unwrap().sort_by_key(Value::to_string),
            _ => {}
        }
    }
    json
}

/// Generates random requests.
struct Operations {
    random: Random,
    revision: i64,
}

impl Operations {
    fn next(&mut self) -> (&'static str, Value) {
        let (key, lease) = (self.key(), self.pick(&[1, 2, 3, -4]));
        match self.random.below(100) {
            0..25 => ("kv/range", self.range(true)),
            25..55 => ("kv/put", self.put(key, lease, true)),
            55..60 => (
                "kv/deleterange",
                json!({ "key": key, "range_end": self.end(), "prev_kv": self.one_in(2) }),
            ),
            60..85 => {
                let writes_are_deletes = self.one_in(4);
                ("kv/txn", self.transaction(2, writes_are_deletes))
            }
            85 => {
                let put = json!({ "request_put": { "key": key } });
                ("kv/txn", json!({ "success": [put, put] }))
            }
            86..88 => ("kv/compaction", json!({ "revision": self.some_revision().max(1) })),
            88..92 => {
                ("lease/grant", json!({ "ID": lease, "TTL": self.pick(&[900, 5000, 1i64 << 40]) }))
            }
            92..94 => ("lease/revoke", json!({ "ID": lease })),
            94..96 => ("lease/keepalive", json!({ "ID": lease })),
            96..99 => ("lease/timetolive", json!({ "ID": lease, "keys": self.one_in(2) })),
            _ => ("lease/leases", json!({})),
        }
    }

    fn range(&mut self, may_fail: bool) -> Value {
        let key = if may_fail { self.key() } else { base64(self.pick(&KEYS)) };
        let mut range = json!({ "key": key, "range_end": self.end() });
        for flag in ["serializable", "keys_only", "count_only"] {
            range[flag] = self.one_in(8).into();
        }
        for bound in ["min_mod", "max_mod", "min_create", "max_create"] {
            if self.one_in(10) {
                range[format!("{bound}_revision")] = self.some_revision().into();
            }
        }
        if may_fail && self.one_in(4) {
            range["revision"] = self.some_revision().max(0).into();
        }
        range["limit"] = self.pick(&[0, 0, 0, 1, 3, -1]).into();
        if self.one_in(3) {
            range["sort_target"] = self.pick(&["KEY", "VERSION", "CREATE", "MOD", "VALUE"]).into();
            let orders = if range["limit"] == 0 { &[0, 1, 2][..] } else { &[1, 2] };
            range["sort_order"] = self.pick(orders).into();
        }
        range
    }

    fn put(&mut self, key: String, lease: i64, may_fail: bool) -> Value {
        let (ignore_value, ignore_lease) = (self.one_in(12), self.one_in(12));
        let allows_conflicting_fields = may_fail && self.one_in(4);
        let value =
            if ignore_value && !allows_conflicting_fields { String::new() } else { self.value() };
        let lease = match self.one_in(3) && (!ignore_lease || allows_conflicting_fields) {
            true => lease,
            false => 0,
        };
        json!({
            "key": key, "value": value, "lease": lease, "prev_kv": self.one_in(3),
            "ignore_value": ignore_value, "ignore_lease": ignore_lease,
        })
    }

    /// A random transaction. Its writes are all deletes if `writes_are_deletes` is set, and all
    /// puts otherwise.
    fn transaction(&mut self, depth: u32, writes_are_deletes: bool) -> Value {
        let compare: Vec<Value> = (0..self.random.below(3)).map(|_| self.compare()).collect();
        let [success, failure] = [4, 3].map(|count_limit| {
            (0..self.random.below(count_limit))
                .map(|_| self.operation(depth, writes_are_deletes))
                .collect::<Vec<_>>()
        });
        json!({ "compare": compare, "success": success, "failure": failure })
    }

    fn operation(&mut self, depth: u32, writes_are_deletes: bool) -> Value {
        let key = base64(self.pick(&KEYS));
        match self.random.below(8) {
            0 if 0 < depth => {
                json!({ "request_txn": self.transaction(depth - 1, writes_are_deletes) })
            }
            0..4 => json!({ "request_range": self.range(writes_are_deletes) }),
            _ if writes_are_deletes => {
                let delete =
                    json!({ "key": key, "range_end": self.end(), "prev_kv": self.one_in(2) });
                json!({ "request_delete_range": delete })
            }
            _ => json!({ "request_put": self.put(key, PERMANENT_LEASE, false) }),
        }
    }

    fn compare(&mut self) -> Value {
        let (target, field, value) = match self.random.below(5) {
            0 => ("VERSION", "version", json!(self.pick(&[-1, 0, 1, 2]))),
            1 => ("CREATE", "create_revision", json!(self.some_revision())),
            2 => ("MOD", "mod_revision", json!(self.some_revision())),
            3 => ("VALUE", "value", json!(self.value())),
            _ => ("LEASE", "lease", json!(self.pick(&[0, 1, -4, PERMANENT_LEASE]))),
        };
        let results = ["EQUAL", "NOT_EQUAL", "GREATER", "LESS"];
        let result = self.pick(if target == "LEASE" { &results[..2] } else { &results });
        let (key, end) = (base64(self.pick(&KEYS)), self.end());
        json!({ "key": key, "range_end": end, "target": target, "result": result, field: value })
    }

    fn key(&mut self) -> String {
        if self.one_in(100) { String::new() } else { base64(self.pick(&KEYS)) }
    }

    /// A random `range_end`. Half of the time it is empty, which selects a single key.
    fn end(&mut self) -> String {
        if self.one_in(2) { String::new() } else { base64(self.pick(&KEYS)) }
    }

    fn value(&mut self) -> String {
        base64(self.pick(&["", "1", "2", "22", "3"]))
    }

    fn some_revision(&mut self) -> i64 {
        if self.one_in(10) {
            self.pick(&[0, -1])
        } else {
            self.revision + 2 - self.random.below(30) as i64
        }
    }

    fn pick<T: Copy>(&mut self, items: &[T]) -> T {
        items[self.random.below(items.len())]
    }

    fn one_in(&mut self, count: usize) -> bool {
        self.random.below(count) == 0
    }
}
