//! Sends the same random operations to etcd and to one of our nodes, over gRPC and as JSON. All
//! answers, errors and events have to be equal, except for ids and times. The operations avoid the
//! differences that `docs/etcd.md` lists. The environment variables `SEED` and `OPERATIONS` set the
//! seed and the number of operations.

use std::collections::BTreeSet;

use kv_proto::encoding::Message;
use kv_proto::*;
use serde_json::{Value, json};

use crate::support::etcd::{Etcd, GrpcClient, base64, message_from_json};
use crate::support::http::{Connection, Request};
use crate::support::one_node::OneNode;
use crate::support::random::Random;
use crate::support::{number_from_env, round_count};

/// There must be at most 12 keys, because etcd's sort is stable only up to 12 items. With more
/// keys, the two servers could return items that compare as equal in different orders.
const KEYS: [&[u8]; 10] = [b"\0", b"a", b"a\0", b"a/1", b"a/2", b"b", b"b/1", b"c", b"d", b"\xff"];
/// The id of a lease that is never revoked. Puts inside transactions use only this lease, to avoid
/// a known difference: etcd and our server treat a missing lease differently if the put is in the
/// branch that the transaction skips.
const PERMANENT_LEASE: i64 = 99;

#[test]
fn random_operations_have_the_same_results() {
    let Some(etcd) = Etcd::start() else { return };
    let node = OneNode::start("");
    let mut servers =
        [etcd.port, node.port()].map(|port| (GrpcClient::connect(port), Connection::to_port(port)));
    let all_keys = json!({ "key": "AA==", "range_end": "AA==" });
    let mut watches = [0, 1].map(|server_index| servers[server_index].0.watch(all_keys.clone()));
    let mut generator =
        RequestGenerator { random: Random::new(number_from_env("SEED", 1) as u64), revision: 1 };
    let mut error_messages = BTreeSet::new();
    for number in 0..round_count("OPERATIONS", 4000, 10_000) {
        let (path, request) = match number {
            0 => ("lease/grant", json!({ "ID": PERMANENT_LEASE, "TTL": 9000 })),
            _ => generator.next_request(),
        };
        let uses_json = generator.one_in(2);
        let [theirs, ours] = servers.each_mut().map(|(grpc, http)| {
            normalize(if uses_json {
                call_json(http, path, &request)
            } else {
                call_grpc(grpc, path, request.clone())
            })
        });
        assert!(theirs == ours, "{number}: {path} {request}\netcd: {theirs}\nours: {ours}");
        error_messages.extend(ours["message"].as_str().map(str::to_owned));
        let revision = ours["header"]["revision"].as_str().map_or(0, |it| it.parse().unwrap());
        if generator.revision < revision {
            generator.revision = revision;
            let [theirs, ours] = [0, 1].map(|server_index| {
                normalize(json!(servers[server_index].0.next_response(&mut watches[server_index])))
            });
            assert!(theirs == ours, "events of {request}\netcd: {theirs}\nours: {ours}");
        }
    }
    println!("revision {}, {error_messages:#?}", generator.revision);
    assert!(
        9 <= error_messages.len() && 1000 < generator.revision,
        "too few writes or kinds of error"
    );
}

fn call_json(connection: &mut Connection, path: &str, request: &Value) -> Value {
    let (target, body) = (format!("/v3/{path}"), request.to_string());
    let response = connection.call(&Request::post(&target, body.as_bytes())).unwrap();
    let mut json = response.json();
    // Later gateways no longer repeat the message as `error`.
    if json.get("error").is_some_and(|it| *it == json["message"]) {
        json.as_object_mut().unwrap().remove("error");
    }
    // For the code 9, Debian's etcd has an old gateway that says 412. Later ones say 400.
    json["http"] = if response.status == 412 { 400 } else { response.status }.into();
    json
}

fn call_grpc(grpc: &GrpcClient, path: &str, request: Value) -> Value {
    fn call<Q: Message, R: Message>(grpc: &GrpcClient, method: &str, request: Value) -> Value {
        match grpc.call::<R>(method, &message_from_json::<Q>(request)) {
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
fn normalize(mut json: Value) -> Value {
    let has_time_left = json.get("grantedTTL").is_some();
    for (name, value) in json.as_object_mut().unwrap() {
        match name.as_str() {
            "header" | "result" => *value = normalize(value.take()),
            "cluster_id" | "member_id" | "raft_term" => *value = Value::Null,
            "TTL" if has_time_left => *value = Value::Null,
            "keys" | "leases" => value.as_array_mut().unwrap().sort_by_key(Value::to_string),
            _ => {}
        }
    }
    json
}

/// Generates random requests.
struct RequestGenerator {
    random: Random,
    /// The highest revision that the servers have reported.
    revision: i64,
}

impl RequestGenerator {
    fn next_request(&mut self) -> (&'static str, Value) {
        let (key, lease) = (self.key(), self.pick(&[1, 2, 3, -4]));
        match self.random.below(100) {
            0..25 => ("kv/range", self.range_request(true)),
            25..55 => ("kv/put", self.put_request(key, lease, true)),
            55..60 => (
                "kv/deleterange",
                json!({ "key": key, "range_end": self.range_end(), "prev_kv": self.one_in(2) }),
            ),
            60..85 => {
                let writes_are_deletes = self.one_in(4);
                ("kv/txn", self.transaction(2, writes_are_deletes))
            }
            85 => {
                let put = json!({ "request_put": { "key": key } });
                ("kv/txn", json!({ "success": [put, put] }))
            }
            86..88 => ("kv/compaction", json!({ "revision": self.random_revision().max(1) })),
            88..92 => {
                ("lease/grant", json!({ "ID": lease, "TTL": self.pick(&[900, 5000, 1i64 << 40]) }))
            }
            92..94 => ("lease/revoke", json!({ "ID": lease })),
            94..96 => ("lease/keepalive", json!({ "ID": lease })),
            96..99 => ("lease/timetolive", json!({ "ID": lease, "keys": self.one_in(2) })),
            _ => ("lease/leases", json!({})),
        }
    }

    fn range_request(&mut self, may_fail: bool) -> Value {
        let key = if may_fail { self.key() } else { base64(self.pick(&KEYS)) };
        let mut range = json!({ "key": key, "range_end": self.range_end() });
        for flag in ["serializable", "keys_only", "count_only"] {
            range[flag] = self.one_in(8).into();
        }
        for bound in ["min_mod", "max_mod", "min_create", "max_create"] {
            if self.one_in(10) {
                range[format!("{bound}_revision")] = self.random_revision().into();
            }
        }
        if may_fail && self.one_in(4) {
            range["revision"] = self.random_revision().max(0).into();
        }
        range["limit"] = self.pick(&[0, 0, 0, 1, 3, -1]).into();
        if self.one_in(3) {
            range["sort_target"] = self.pick(&["KEY", "VERSION", "CREATE", "MOD", "VALUE"]).into();
            let orders = if range["limit"] == 0 { &[0, 1, 2][..] } else { &[1, 2] };
            range["sort_order"] = self.pick(orders).into();
        }
        range
    }

    fn put_request(&mut self, key: String, lease: i64, may_fail: bool) -> Value {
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
    /// puts otherwise. They are never mixed, because etcd refuses a transaction that puts and
    /// deletes the same key, and our server does not.
    fn transaction(&mut self, nesting_left: u32, writes_are_deletes: bool) -> Value {
        let compare: Vec<Value> = (0..self.random.below(3)).map(|_| self.comparison()).collect();
        let [success, failure] = [4, 3].map(|count_limit| {
            (0..self.random.below(count_limit))
                .map(|_| self.operation(nesting_left, writes_are_deletes))
                .collect::<Vec<_>>()
        });
        json!({ "compare": compare, "success": success, "failure": failure })
    }

    fn operation(&mut self, nesting_left: u32, writes_are_deletes: bool) -> Value {
        let key = base64(self.pick(&KEYS));
        match self.random.below(8) {
            0 if 0 < nesting_left => {
                json!({ "request_txn": self.transaction(nesting_left - 1, writes_are_deletes) })
            }
            0..4 => json!({ "request_range": self.range_request(writes_are_deletes) }),
            _ if writes_are_deletes => {
                let delete =
                    json!({ "key": key, "range_end": self.range_end(), "prev_kv": self.one_in(2) });
                json!({ "request_delete_range": delete })
            }
            _ => json!({ "request_put": self.put_request(key, PERMANENT_LEASE, false) }),
        }
    }

    fn comparison(&mut self) -> Value {
        let (target, field, value) = match self.random.below(5) {
            0 => ("VERSION", "version", json!(self.pick(&[-1, 0, 1, 2]))),
            1 => ("CREATE", "create_revision", json!(self.random_revision())),
            2 => ("MOD", "mod_revision", json!(self.random_revision())),
            3 => ("VALUE", "value", json!(self.value())),
            _ => ("LEASE", "lease", json!(self.pick(&[0, 1, -4, PERMANENT_LEASE]))),
        };
        let relations = ["EQUAL", "NOT_EQUAL", "GREATER", "LESS"];
        let relation = self.pick(if target == "LEASE" { &relations[..2] } else { &relations });
        let (key, end) = (base64(self.pick(&KEYS)), self.range_end());
        json!({ "key": key, "range_end": end, "target": target, "result": relation, field: value })
    }

    fn key(&mut self) -> String {
        if self.one_in(100) { String::new() } else { base64(self.pick(&KEYS)) }
    }

    /// A random `range_end`. Half of the time it is empty, which selects a single key.
    fn range_end(&mut self) -> String {
        if self.one_in(2) { String::new() } else { base64(self.pick(&KEYS)) }
    }

    fn value(&mut self) -> String {
        base64(self.pick(&["", "1", "2", "22", "3"]))
    }

    fn random_revision(&mut self) -> i64 {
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
