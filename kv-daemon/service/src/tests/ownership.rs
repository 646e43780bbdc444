//! Tests how the store and `Call` (which serves one client request) behave when a shard map divides
//! the keys among several clusters. This node is n1 of cluster `a`, and there are 16 slots (groups
//! of keys).

use std::collections::BTreeMap;
use std::sync::Arc;

use carp::shard_map::Epoch;
use carp::{Change, MapRefused, Member, MemberId, Ownership, ShardMap, SlotBits};
use raft_core::consensus::event::ProposalRefusal;
use raft_core::proposals;
use raft_core::state_machine::StateMachine;
use raft_core::types::{Index, NodeId};

use super::call::{applied, ms};
use super::snapshot::{at, pieces, restore};
use super::*;
use crate::call::{Call, Forwarded, Input, LEADER_WAIT_MAX, Limits, Phase, Step, View};
use crate::request::{Answer, Failure, ListQuery, Outcome, ReadLevel, Reason};
use crate::store::command::{Compare, Keys, Operation, Test};
use crate::store::ownership::{SetMap, WrongCluster};
use crate::store::shared::SharedStore;
use crate::store::{LeaseCommand, Store};

const ME: NodeId = NodeId(1);

pub(super) fn id(name: &str) -> MemberId {
    MemberId::new(name).unwrap()
}

fn map_of(names: &[&str]) -> ShardMap {
    let member = |name: &&str| Member::new(id(name), vec![format!("http://{name}:1")]);
    let members = names.iter().map(member).collect();
    ShardMap::with_members("kv", SlotBits::new(4).unwrap(), 0, members).unwrap()
}

/// The map that results from `change`, with all its moves completed.
fn map_after(map: &ShardMap, change: Change) -> ShardMap {
    let mut next = map.clone();
    next.apply_plan(&map.plan(change).unwrap()).unwrap();
    next
}

/// The command that gives `map` to the cluster called `me`.
pub(super) fn set_map(me: &str, map: &ShardMap) -> Bytes {
    SetMap { cluster: id(me), text: map.to_json().into() }.encode()
}

/// The `n`-th key that `cluster` owns, counted from 0.
fn key_of(map: &ShardMap, cluster: &str, n: usize) -> String {
    let keys = (0..).map(|number| format!("k{number}"));
    keys.filter(|key| map.route(key.as_bytes()).member.id.as_str() == cluster).nth(n).unwrap()
}

fn map_set_reply(epoch: u64, changed: bool) -> Reply {
    Reply::MapSet { epoch: Epoch(epoch), changed }
}

#[test]
fn set_map_has_a_stable_encoding_and_malformed_commands_change_nothing() {
    let set = SetMap { cluster: id("a"), text: bytes("{}") };
    assert_eq!(&set.encode()[..], b"\x02\x01a{}");
    assert_eq!(SetMap::decode(&set.encode()), Ok(set));
    for junk in [&b"\x02"[..], b"\x02\x01", b"\x02\x00{}", b"\x02\x02a b", b"\x0b", b"\x0b\x09"] {
        let mut store = Store::default();
        let reply = store.apply(&Bytes::copy_from_slice(junk));
        assert!(matches!(reply, Reply::Malformed(_)), "{junk:?}: {reply:?}");
        assert_eq!(store, Store::default());
    }
}

#[test]
fn a_refused_map_leaves_the_old_one_in_use() {
    let first = map_of(&["a", "b"]);
    let second = map_after(&first, Change::Weight(id("a"), 3));
    let mut store = Store::default();
    assert_eq!(store.apply(&set_map("a", &second)), map_set_reply(2, true));
    assert_eq!(
        store.apply(&set_map("a", &second)),
        map_set_reply(2, false),
        "the cluster already follows this map"
    );
    let before = store.clone();
    let refused: Vec<(Bytes, &str)> = vec![
        (set_map("a", &first), "a shard map of epoch 1 cannot replace one of epoch 2"),
        (set_map("a", &map_after(&first, Change::Weight(id("a"), 4))), "also has epoch 2"),
        (set_map("b", &map_after(&second, Change::Drain(id("b")))), "called a in its log, not b"),
        (set_map("a", &map_of(&["b", "c"])), "cannot replace"),
        (SetMap { cluster: id("a"), text: bytes("{") }.encode(), "not a shard map in JSON"),
    ];
    for (command, why) in refused {
        let Reply::MapRefused(refused) = store.apply(&command) else {
            panic!("accepted, expected: {why}")
        };
        assert!(refused.to_string().contains(why), "{refused} / {why}");
        assert_eq!(store, before);
    }
}

#[test]
fn a_map_that_would_lose_keys_is_refused_and_the_error_counts_the_keys() {
    let map = map_of(&["a", "b"]);
    let (ours, theirs) = (key_of(&map, "a", 0), [key_of(&map, "b", 0), key_of(&map, "b", 1)]);
    let mut store = Store::default();
    for key in [&ours, &theirs[0], &theirs[1]] {
        store.apply(&encoded(&put(key, "v")));
    }
    let Reply::MapRefused(refused) = store.apply(&set_map("a", &map)) else { panic!("accepted") };
    assert!(refused.to_string().contains("holds 2 keys"), "{refused}");
    for key in &theirs {
        assert!(
            store.get(key.as_bytes()).unwrap().is_some(),
            "without a map, the cluster owns all slots"
        );
        store.apply(&encoded(&delete(key)));
    }
    assert_eq!(store.apply(&set_map("a", &map)), map_set_reply(1, true));
    assert!(store.get(ours.as_bytes()).unwrap().is_some());
}

/// Regression (seed 15428): a restarted leader proposed to delete a range that spans several
/// clusters, before it had applied the shard map. The store then deleted only this cluster's part
/// of the range.
#[test]
fn a_transaction_with_a_range_of_several_clusters_is_not_applied() {
    let map = map_of(&["a", "b"]);
    let mut store = Store::default();
    store.apply(&set_map("a", &map));
    let before = store.clone();
    let delete_all = Operation::Delete(Keys::Range(KeyRange::default()));
    let put = Operation::Put { key: bytes(&key_of(&map, "a", 0)), value: bytes("v") };
    let command = Command { then: vec![delete_all, put], ..Command::default() };
    assert_eq!(store.apply(&command.encode()), Reply::WrongCluster(WrongCluster::Elsewhere));
    assert_eq!(store, before);
}

/// Ownership is checked when a command is applied, for each key that it reads or writes.
#[test]
fn keys_of_other_clusters_are_neither_read_nor_written() {
    let map = map_of(&["a", "b", "c"]);
    let mut store = Store::default();
    store.apply(&set_map("a", &map));
    let [ours, of_b, of_c] = ["a", "b", "c"].map(|cluster| key_of(&map, cluster, 0));
    let before = store.clone();
    for request in [put(&of_b, "v"), delete(&of_b)] {
        assert_eq!(store.apply(&encoded(&request)), Reply::WrongCluster(WrongCluster::Elsewhere));
    }
    assert_eq!(store.get(of_b.as_bytes()), Err(WrongCluster::Elsewhere));
    let put_of = |key: &str| Operation::Put { key: bytes(key), value: bytes("v") };
    let compare = |key: &str| Compare { keys: Keys::One(bytes(key)), test: Test::ABSENT };
    let spans_clusters = |owners: &[(&str, &[&String])]| {
        let keys = |keys: &[&String]| keys.iter().map(|key| bytes(key)).collect::<Vec<_>>();
        let owners = owners.iter().map(|(owner, of)| (id(owner), keys(of)));
        Reply::WrongCluster(WrongCluster::SeveralClusters(owners.collect::<BTreeMap<_, _>>()))
    };
    let tx = |compares: &[&str], then: &[&str], otherwise: &[&str]| {
        let command = Command {
            compares: compares.iter().map(|key| compare(key)).collect(),
            then: then.iter().map(|key| put_of(key)).collect(),
            otherwise: otherwise.iter().map(|key| put_of(key)).collect(),
        };
        command.encode()
    };
    let (a, b, c) = (ours.as_str(), of_b.as_str(), of_c.as_str());
    let elsewhere = Reply::WrongCluster(WrongCluster::Elsewhere);
    assert_eq!(store.apply(&tx(&[b], &[b], &[])), elsewhere);
    assert_eq!(
        store.apply(&tx(&[], &[a, b, b], &[])),
        spans_clusters(&[("a", &[&ours]), ("b", &[&of_b])])
    );
    assert_eq!(
        store.apply(&tx(&[c], &[a], &[])),
        spans_clusters(&[("a", &[&ours]), ("c", &[&of_c])])
    );
    assert_eq!(
        store.apply(&tx(&[], &[b], &[c])),
        spans_clusters(&[("b", &[&of_b]), ("c", &[&of_c])])
    );
    assert_eq!(store, before, "nothing was changed");
    let done = vec![OperationResult::Put { created: true, version: 1 }];
    assert_eq!(store.apply(&tx(&[a], &[a], &[])), succeeded(2, done));
}

#[test]
fn a_snapshot_contains_the_ownership() {
    let first = map_of(&["a", "b"]);
    let second = map_after(&first, Change::Drain(id("b")));
    let mut store = SharedStore::new();
    store.apply(at(1), &set_map("a", &first));
    store.apply(at(2), &encoded(&put(&key_of(&first, "a", 0), "v")));
    let first_digest = store.view().digest();
    store.apply(at(3), &set_map("a", &second));
    assert_ne!(store.view().digest(), first_digest, "the map is part of the state");

    let mut restored = SharedStore::new();
    restore(&mut restored, &pieces(store.snapshot())).unwrap();
    assert!(restored.view() == store.view());
    assert_eq!(restored.view().digest(), store.view().digest());
    let ownership = restored.ownership().unwrap();
    assert_eq!((ownership.slots_serving(), restored.map_epoch()), (16, Some(2)));
}

/// The shard map is so large that it does not fit into one piece (chunk) of a snapshot.
#[test]
fn a_large_map_is_restored_from_several_pieces() {
    let member = |n: usize| {
        let urls = vec![format!("http://{}:1", "h".repeat(200)); 8];
        Member::new(id(&format!("cluster-{n}")), urls)
    };
    let members = (0..900).map(member).collect();
    let map = ShardMap::with_members("kv", SlotBits::new(10).unwrap(), 0, members).unwrap();
    let mut store = SharedStore::new();
    store.apply(at(1), &set_map("cluster-7", &map));
    let ours = key_of(&map, "cluster-7", 0);
    store.apply(at(2), &encoded(&put(&ours, "v")));
    let pieces = pieces(store.snapshot());
    assert!(1 < pieces.len(), "{} pieces", pieces.len());
    let mut restored = SharedStore::new();
    restore(&mut restored, &pieces).unwrap();
    assert!(restored.view() == store.view());
}

#[test]
fn keys_and_bytes_are_counted_for_each_slot() {
    let map = map_of(&["a", "b"]);
    let mut store = Store::default();
    assert!(store.slot_loads().is_empty());
    store.apply(&set_map("a", &map));
    let key = key_of(&map, "a", 0);
    store.apply(&encoded(&put(&key, "value")));
    let loads = store.slot_loads();
    let slot = usize::from(map.slot(key.as_bytes()).0);
    assert_eq!((loads[slot].keys, loads[slot].bytes), (1, key.len() as u64 + 5));
    assert_eq!(loads.iter().map(|load| load.keys).sum::<u64>(), 1);
}

// Tests of calls.

fn ownership_of(map: &ShardMap) -> Ownership {
    Ownership::install(None, &id("a"), map.clone(), |_| 0).unwrap().unwrap()
}

pub(super) fn view(ownership: &Ownership) -> View<'_> {
    View {
        me: ME,
        leader: Some(ME),
        leader_term: None,
        last_leader_contact: None,
        phase: Phase::Serving,
        ownership: Some(ownership),
    }
}

/// A call for a request that was forwarded `hops` times. `epoch` is that of the client's shard map.
pub(super) fn call(request: &Request, hops: u8, epoch: Option<u64>) -> Call {
    Call::new(request.clone(), ms(5000), hops, Limits::default()).with_client_epoch(epoch)
}

pub(super) fn get(key: &str) -> Request {
    Request::Get { key: bytes(key), revision: None, level: ReadLevel::Linearizable }
}

pub(super) fn failed(reason: Reason, outcome: Option<Outcome>) -> Step {
    Step::Answer(Err(Failure { reason, outcome }))
}

#[test]
fn a_request_for_another_cluster_is_forwarded_or_redirected() {
    let map = map_of(&["a", "b"]);
    let ownership = ownership_of(&map);
    let (ours, theirs) = (key_of(&map, "a", 0), key_of(&map, "b", 0));
    let urls = vec!["http://b:1".to_owned()];
    let forwarded = |hops| Step::ForwardToCluster { cluster: id("b"), urls: urls.clone(), hops };
    let moved = Box::new(ownership.redirect(theirs.as_bytes()).unwrap());
    for request in [put(&theirs, "v"), get(&theirs), delete(&theirs)] {
        let begin =
            |hops, epoch| call(&request, hops, epoch).step(ms(0), &view(&ownership), Input::Begin);
        let outcome = request.is_write().then_some(Outcome::NotApplied);
        assert_eq!(begin(0, None), forwarded(1), "a client without a shard map is not redirected");
        assert_eq!(begin(0, Some(1)), failed(Reason::Moved(moved.clone()), outcome));
        assert_eq!(
            begin(0, Some(9)),
            forwarded(1),
            "a client with a newer shard map is not corrected"
        );
        assert_eq!(
            begin(2, Some(1)),
            forwarded(3),
            "a node that forwards a request is not redirected"
        );
        assert_eq!(begin(3, None), failed(Reason::TooManyHops, outcome));
    }
    for epoch in [None, Some(1)] {
        let step = call(&put(&ours, "v"), 0, epoch).step(ms(0), &view(&ownership), Input::Begin);
        assert_eq!(step, Step::Propose(encoded(&put(&ours, "v"))));
        let step = call(&get(&ours), 0, epoch).step(ms(0), &view(&ownership), Input::Begin);
        assert_eq!(step, Step::ReadBarrier);
    }
    let query = ListQuery { limit: 1, ..ListQuery::default() };
    let list = Request::List { query, revision: None, level: ReadLevel::Linearizable };
    let step = call(&list, 0, Some(1)).step(ms(0), &view(&ownership), Input::Begin);
    assert_eq!(step, Step::ReadBarrier, "a list reads only this cluster");
}

/// The client gets the answer of the other cluster, or the outcome `Unknown` if no answer arrives.
#[test]
fn a_forwarded_write_reports_its_true_outcome() {
    let map = map_of(&["a", "b"]);
    let ownership = ownership_of(&map);
    let theirs = key_of(&map, "b", 0);
    let forwarded_call = |request: &Request| {
        let mut call = call(request, 0, None);
        let step = call.step(ms(0), &view(&ownership), Input::Begin);
        assert!(matches!(step, Step::ForwardToCluster { .. }), "{step:?}");
        call
    };
    let result_of = |request: &Request, result| {
        forwarded_call(request).step(ms(9), &view(&ownership), Input::Forwarded(result))
    };
    let write = put(&theirs, "v");
    let answer = Answer::Put { revision: 3, created: true, version: 1 };
    assert_eq!(
        result_of(&write, Forwarded::Answered(Ok(answer.clone()))),
        Step::Answer(Ok(answer))
    );
    let unknown = failed(Reason::LeaderLost, Some(Outcome::Unknown));
    assert_eq!(result_of(&write, Forwarded::Broken), unknown);
    let busy = Failure { reason: Reason::Busy, outcome: Some(Outcome::NotApplied) };
    assert_eq!(result_of(&write, Forwarded::Answered(Err(busy.clone()))), Step::Answer(Err(busy)));

    // If nothing was sent, or if the request is a read, the call retries for a limited time.
    for (request, result) in [
        (&write, Forwarded::NothingSent),
        (&get(&theirs), Forwarded::NothingSent),
        (&get(&theirs), Forwarded::Broken),
    ] {
        let mut call = forwarded_call(request);
        let step = call.step(ms(9), &view(&ownership), Input::Forwarded(result.clone()));
        assert_eq!(step, Step::WaitToRetry { until: ms(29) });
        let step = call.step(ms(29), &view(&ownership), Input::Waited);
        assert!(matches!(step, Step::ForwardToCluster { .. }), "{step:?}");
        let late = ms(9) + LEADER_WAIT_MAX;
        let step = call.step(late, &view(&ownership), Input::Forwarded(result));
        let outcome = request.is_write().then_some(Outcome::NotApplied);
        assert_eq!(step, failed(Reason::Unreachable { cluster: id("b") }, outcome));
    }
}

/// If the call used an older shard map than the store has, the store refuses the request. The call
/// then forwards it to the new owner.
#[test]
fn a_request_that_the_store_refuses_is_forwarded() {
    let first = map_of(&["a", "b"]);
    let second = map_after(&first, Change::Drain(id("a")));
    let before = ownership_of(&first);
    let now = Ownership::install(Some(&before), &id("a"), second, |_| 0).unwrap().unwrap();
    let key = key_of(&first, "a", 0);
    let forwarded =
        Step::ForwardToCluster { cluster: id("b"), urls: vec!["http://b:1".into()], hops: 1 };

    let mut write = call(&put(&key, "v"), 0, None);
    assert!(matches!(write.step(ms(0), &view(&before), Input::Begin), Step::Propose(_)));
    let refused = applied(Reply::WrongCluster(WrongCluster::Elsewhere));
    assert_eq!(write.step(ms(5), &view(&now), refused), forwarded);

    let mut read = call(&get(&key), 0, None);
    assert_eq!(read.step(ms(0), &view(&before), Input::Begin), Step::ReadBarrier);
    assert_eq!(read.step(ms(1), &view(&before), Input::ReadBarrier(Ok(Index(7)))), Step::Read);
    assert_eq!(read.step(ms(2), &view(&now), Input::WrongCluster), forwarded);
}

/// The reported reason is the same whether or not this cluster has a leader.
#[test]
fn a_request_that_waits_for_another_cluster_names_the_reason_at_its_deadline() {
    let map = map_of(&["a", "b"]);
    let (ownership, theirs) = (ownership_of(&map), put(&key_of(&map, "b", 0), "v"));
    for leader in [Some(ME), None] {
        let view = View { leader, ..view(&ownership) };
        let mut waiting = Call::new(theirs.clone(), ms(10), 0, Limits::default());
        waiting.step(ms(0), &view, Input::Begin);
        let step = waiting.step(ms(0), &view, Input::Forwarded(Forwarded::NothingSent));
        assert_eq!(step, Step::WaitToRetry { until: ms(10) });
        let step = waiting.step(ms(10), &view, Input::Waited);
        let unreachable = Reason::Unreachable { cluster: id("b") };
        assert_eq!(step, failed(unreachable, Some(Outcome::NotApplied)));
    }
}

#[test]
fn a_map_is_proposed_like_a_write_and_a_refusal_is_reported() {
    let map = map_of(&["a", "b"]);
    let request = Request::SetMap { cluster: id("a"), text: map.to_json().into() };
    let mut accepted = call(&request, 0, None);
    let view = View {
        me: ME,
        leader: Some(ME),
        leader_term: None,
        last_leader_contact: None,
        phase: Phase::Serving,
        ownership: None,
    };
    let step = accepted.step(ms(0), &view, Input::Begin);
    assert_eq!(step, Step::Propose(set_map("a", &map)));
    let answer = Answer::MapSet { epoch: 1, changed: true };
    assert_eq!(
        accepted.step(ms(1), &view, applied(map_set_reply(1, true))),
        Step::Answer(Ok(answer))
    );

    let mut refused = call(&request, 0, None);
    refused.step(ms(0), &view, Input::Begin);
    let refusal = MapRefused::HoldsForeignKeys { keys: 2 };
    let (why, reply) = (refusal.to_string(), Reply::MapRefused(Box::new(refusal)));
    let step = refused.step(ms(1), &view, applied(reply));
    assert_eq!(step, failed(Reason::MapRefused { why }, Some(Outcome::NotApplied)));

    let mut on_follower = call(&request, 0, None);
    on_follower.step(ms(0), &view, Input::Begin);
    let not_leader = ProposalRefusal::NotLeader { leader: Some(NodeId(2)) };
    let step =
        on_follower.step(ms(1), &view, Input::Proposed(proposals::Outcome::Refused(not_leader)));
    assert_eq!(step, Step::Forward { to: NodeId(2), hops: 1 });
}

#[test]
fn readers_share_one_copy_of_the_map() {
    let mut store = SharedStore::new();
    store.apply(at(1), &set_map("a", &map_of(&["a", "b"])));
    let (one, other) = (store.ownership().unwrap(), store.clone().ownership().unwrap());
    assert!(Arc::ptr_eq(&one, &other));
}

/// The store itself must refuse a lease command for another cluster's key, because a node that does
/// not know the shard map yet may propose one. Found by the simulation.
#[test]
fn a_lease_is_granted_only_by_the_cluster_of_its_key() {
    let map = map_of(&["a", "b"]);
    let mut store = Store::default();
    store.apply(&set_map("a", &map));
    let grant = |key: String| LeaseCommand::Grant { id: 7, ttl_ms: 1000, key: key.into() }.encode();
    let elsewhere = Reply::WrongCluster(WrongCluster::Elsewhere);
    assert_eq!(store.apply(&grant(key_of(&map, "b", 0))), elsewhere);
    assert_eq!(store.apply(&grant(key_of(&map, "a", 0))), Reply::Granted { id: 7, ttl_ms: 1000 });
    let revoke = LeaseCommand::Revoke { id: 7, key: key_of(&map, "b", 0).into() };
    assert_eq!(store.apply(&revoke.encode()), elsewhere);
}
