//! Tests how the store and `Call` (which serves one client request) behave when a shard map divides
//! the keys among several clusters. This node is n1 of cluster `a`, and there are 16 slots (groups
//! of keys).

use std::collections::BTreeMap;
use std::sync::Arc;

use carp::shard_map::Epoch;
use carp::{Change, ClusterName, MapRefused, Member, Ownership, ShardMap, SlotBits};
use kv_api::failure::{Failure, Outcome, Reason};
use kv_api::keys::{ListQuery, ReadLevel};
use kv_api::store_id::StoreId;
use kv_api::transaction::{Compare, KeyOrRange, Operation, Predicate};
use raft_core::consensus::event::ProposalRefusal;
use raft_core::proposals;
use raft_core::state_machine::StateMachine;
use raft_core::types::{Index, NodeId};

use super::call::{ms, proposal_applied};
use super::snapshot::{collect_pieces, position_at, restore};
use super::*;
use crate::call::{Call, ForwardResult, Input, LEADER_WAIT_MAX, Limits, LocalView, Phase, Step};
use crate::request::Answer;
use crate::store::command::CommandEncoding;
use crate::store::level::{STORE_ID_LEVEL, encode_raise};
use crate::store::map_order::MapOrder;
use crate::store::ownership::{SetMap, WrongCluster};
use crate::store::shared::SharedStore;
use crate::store::{LeaseCommand, Store};

const ME: NodeId = NodeId(1);

pub(super) fn to_cluster_name(name: &str) -> ClusterName {
    ClusterName::new(name).unwrap()
}

pub(super) fn map_of(names: &[&str]) -> ShardMap {
    let member = |name: &&str| Member::new(to_cluster_name(name), vec![format!("http://{name}:1")]);
    let members = names.iter().map(member).collect();
    ShardMap::with_members("kv", SlotBits::new(4).unwrap(), 0, members).unwrap()
}

/// The map that results from `change`, with all its moves completed.
pub(super) fn map_after(map: &ShardMap, change: Change) -> ShardMap {
    let mut next = map.clone();
    next.apply_plan_at_once(&map.plan(change).unwrap()).unwrap();
    next
}

/// The command that gives `map` to the cluster called `cluster_name`.
pub(super) fn set_map_command(cluster_name: &str, map: &ShardMap) -> Bytes {
    SetMap { cluster: to_cluster_name(cluster_name), map_json: map.to_json().into() }.encode()
}

/// The `n`-th key that `cluster` owns, counted from 0.
pub(super) fn key_owned_by(map: &ShardMap, cluster: &str, n: usize) -> String {
    let keys = (0..).map(|number| format!("k{number}"));
    keys.filter(|key| map.route(key.as_bytes()).member.id.as_str() == cluster).nth(n).unwrap()
}

fn map_set_reply(epoch: u64, changed: bool) -> Reply {
    Reply::MapSet { epoch: Epoch(epoch), changed }
}

#[test]
fn set_map_has_a_stable_encoding_and_malformed_commands_change_nothing() {
    let command = SetMap { cluster: to_cluster_name("a"), map_json: bytes("{}") };
    assert_eq!(&command.encode()[..], b"\x02\x01a{}");
    assert_eq!(SetMap::decode(&command.encode()), Ok(command));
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
    let second = map_after(&first, Change::Weight(to_cluster_name("a"), 3));
    let mut store = Store::default();
    assert_eq!(store.apply(&set_map_command("a", &second)), map_set_reply(2, true));
    assert_eq!(
        store.apply(&set_map_command("a", &second)),
        map_set_reply(2, false),
        "the cluster already follows this map"
    );
    let before = store.clone();
    let cases: Vec<(Bytes, &str)> = vec![
        (set_map_command("a", &first), "a shard map of epoch 1 cannot replace one of epoch 2"),
        (
            set_map_command("a", &map_after(&first, Change::Weight(to_cluster_name("a"), 4))),
            "also has epoch 2",
        ),
        (
            set_map_command("b", &map_after(&second, Change::Drain(to_cluster_name("b")))),
            "called a in its log, not b",
        ),
        (set_map_command("a", &map_of(&["b", "c"])), "cannot replace"),
        (
            SetMap { cluster: to_cluster_name("a"), map_json: bytes("{") }.encode(),
            "not a shard map in JSON",
        ),
    ];
    for (command, expected_text) in cases {
        let Reply::MapRefused(refusal) = store.apply(&command) else {
            panic!("accepted, expected: {expected_text}")
        };
        assert!(refusal.to_string().contains(expected_text), "{refusal} / {expected_text}");
        assert_eq!(store, before);
    }
}

#[test]
fn a_map_that_would_lose_keys_is_refused_and_the_error_counts_the_keys() {
    let map = map_of(&["a", "b"]);
    let (our_key, their_keys) =
        (key_owned_by(&map, "a", 0), [key_owned_by(&map, "b", 0), key_owned_by(&map, "b", 1)]);
    let mut store = Store::default();
    for key in [&our_key, &their_keys[0], &their_keys[1]] {
        store.apply(&encode_as_command(&put(key, "v")));
    }
    let Reply::MapRefused(refusal) = store.apply(&set_map_command("a", &map)) else {
        panic!("accepted")
    };
    assert!(refusal.to_string().contains("holds 2 keys"), "{refusal}");
    for key in &their_keys {
        assert!(
            store.get(key.as_bytes()).unwrap().is_some(),
            "without a map, the cluster owns all slots"
        );
        store.apply(&encode_as_command(&delete(key)));
    }
    assert_eq!(store.apply(&set_map_command("a", &map)), map_set_reply(1, true));
    assert!(store.get(our_key.as_bytes()).unwrap().is_some());
}

/// Regression (simulation seed 15428): a restarted leader had not applied the shard map yet, and
/// proposed to delete a range that spans several clusters. The store then deleted only this
/// cluster's part of the range.
#[test]
fn a_transaction_whose_range_spans_several_clusters_is_not_applied() {
    let map = map_of(&["a", "b"]);
    let mut store = Store::default();
    store.apply(&set_map_command("a", &map));
    let before = store.clone();
    let delete_all = Operation::Delete(KeyOrRange::Range(KeyRange::default()));
    let put = Operation::Put { key: bytes(&key_owned_by(&map, "a", 0)), value: bytes("v") };
    let command = Command { then: vec![delete_all, put], ..Command::default() };
    assert_eq!(store.apply(&command.encode()), Reply::WrongCluster(WrongCluster::Elsewhere));
    assert_eq!(store, before);
}

/// Ownership is checked when a command is applied, for each key that it reads or writes.
#[test]
fn keys_of_other_clusters_are_neither_read_nor_written() {
    let map = map_of(&["a", "b", "c"]);
    let mut store = Store::default();
    store.apply(&set_map_command("a", &map));
    let [key_of_a, key_of_b, key_of_c] =
        ["a", "b", "c"].map(|cluster| key_owned_by(&map, cluster, 0));
    let before = store.clone();
    for request in [put(&key_of_b, "v"), delete(&key_of_b)] {
        assert_eq!(
            store.apply(&encode_as_command(&request)),
            Reply::WrongCluster(WrongCluster::Elsewhere)
        );
    }
    assert_eq!(store.get(key_of_b.as_bytes()), Err(WrongCluster::Elsewhere));
    let put_operation = |key: &str| Operation::Put { key: bytes(key), value: bytes("v") };
    let compare =
        |key: &str| Compare { keys: KeyOrRange::One(bytes(key)), predicate: Predicate::ABSENT };
    let several_clusters_reply = |owners: &[(&str, &[&String])]| {
        let keys = |keys: &[&String]| keys.iter().map(|key| bytes(key)).collect::<Vec<_>>();
        let owners =
            owners.iter().map(|(owner, owned_keys)| (to_cluster_name(owner), keys(owned_keys)));
        Reply::WrongCluster(WrongCluster::SeveralClusters(owners.collect::<BTreeMap<_, _>>()))
    };
    let transaction = |compares: &[&str], then: &[&str], otherwise: &[&str]| {
        let command = Command {
            compares: compares.iter().map(|key| compare(key)).collect(),
            then: then.iter().map(|key| put_operation(key)).collect(),
            otherwise: otherwise.iter().map(|key| put_operation(key)).collect(),
        };
        command.encode()
    };
    let (a, b, c) = (key_of_a.as_str(), key_of_b.as_str(), key_of_c.as_str());
    let elsewhere = Reply::WrongCluster(WrongCluster::Elsewhere);
    assert_eq!(store.apply(&transaction(&[b], &[b], &[])), elsewhere);
    assert_eq!(
        store.apply(&transaction(&[], &[a, b, b], &[])),
        several_clusters_reply(&[("a", &[&key_of_a]), ("b", &[&key_of_b])])
    );
    assert_eq!(
        store.apply(&transaction(&[c], &[a], &[])),
        several_clusters_reply(&[("a", &[&key_of_a]), ("c", &[&key_of_c])])
    );
    assert_eq!(
        store.apply(&transaction(&[], &[b], &[c])),
        several_clusters_reply(&[("b", &[&key_of_b]), ("c", &[&key_of_c])])
    );
    assert_eq!(store, before, "nothing was changed");
    let results = vec![OperationResult::Put { created: true, version: 1 }];
    assert_eq!(store.apply(&transaction(&[a], &[a], &[])), success_reply(2, results));
}

#[test]
fn a_snapshot_contains_the_ownership() {
    let first = map_of(&["a", "b"]);
    let second = map_after(&first, Change::Drain(to_cluster_name("b")));
    let mut store = SharedStore::new();
    store.apply(position_at(1), &set_map_command("a", &first));
    store.apply(position_at(2), &encode_as_command(&put(&key_owned_by(&first, "a", 0), "v")));
    let first_digest = store.view().digest();
    store.apply(position_at(3), &set_map_command("a", &second));
    assert_ne!(store.view().digest(), first_digest, "the map is part of the state");

    let mut restored = SharedStore::new();
    restore(&mut restored, &collect_pieces(store.snapshot())).unwrap();
    assert!(restored.view() == store.view());
    assert_eq!(restored.view().digest(), store.view().digest());
    let ownership = restored.ownership().unwrap();
    assert_eq!((ownership.slots_serving(), restored.map_epoch()), (16, Some(2)));
}

/// This test's shard map is too large for one piece of a snapshot.
#[test]
fn a_large_map_is_restored_from_several_pieces() {
    let member = |n: usize| {
        let urls = vec![format!("http://{}:1", "h".repeat(200)); 8];
        Member::new(to_cluster_name(&format!("cluster-{n}")), urls)
    };
    let members = (0..900).map(member).collect();
    let map = ShardMap::with_members("kv", SlotBits::new(10).unwrap(), 0, members).unwrap();
    let mut store = SharedStore::new();
    store.apply(position_at(1), &set_map_command("cluster-7", &map));
    let our_key = key_owned_by(&map, "cluster-7", 0);
    store.apply(position_at(2), &encode_as_command(&put(&our_key, "v")));
    let pieces = collect_pieces(store.snapshot());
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
    store.apply(&set_map_command("a", &map));
    let key = key_owned_by(&map, "a", 0);
    store.apply(&encode_as_command(&put(&key, "value")));
    let loads = store.slot_loads();
    let slot = usize::from(map.slot(key.as_bytes()).0);
    assert_eq!((loads[slot].keys, loads[slot].bytes), (1, key.len() as u64 + 5));
    assert_eq!(loads.iter().map(|load| load.keys).sum::<u64>(), 1);
}

// Tests of `Call`.

fn ownership_of(map: &ShardMap) -> Ownership {
    Ownership::after_installing(None, &to_cluster_name("a"), map.clone(), |_| 0).unwrap().unwrap()
}

pub(super) fn leader_view(ownership: &Ownership) -> LocalView<'_> {
    LocalView {
        me: ME,
        leader: Some(ME),
        leader_term: None,
        last_leader_contact: None,
        phase: Phase::Serving,
        ownership: Some(ownership),
    }
}

/// A call for a request that was forwarded `hops` times. `epoch` is the version of the client's
/// shard map, if the client has one.
pub(super) fn new_call(request: &Request, hops: u8, epoch: Option<u64>) -> Call {
    Call::new(request.clone(), ms(5000), hops, Limits::default()).with_client_epoch(epoch)
}

pub(super) fn get(key: &str) -> Request {
    Request::Get { key: bytes(key), revision: None, level: ReadLevel::Linearizable }
}

pub(super) fn failure_step(reason: Reason, outcome: Option<Outcome>) -> Step {
    Step::Answer(Err(Failure { reason, outcome }))
}

#[test]
fn a_request_for_another_cluster_is_forwarded_or_redirected() {
    let map = map_of(&["a", "b"]);
    let ownership = ownership_of(&map);
    let (our_key, their_key) = (key_owned_by(&map, "a", 0), key_owned_by(&map, "b", 0));
    let urls = vec!["http://b:1".to_owned()];
    let forward_step =
        |hops| Step::ForwardToCluster { cluster: to_cluster_name("b"), urls: urls.clone(), hops };
    let redirect = Box::new(ownership.redirect(their_key.as_bytes()).unwrap());
    for request in [put(&their_key, "v"), get(&their_key), delete(&their_key)] {
        let first_step = |hops, epoch| {
            new_call(&request, hops, epoch).step(ms(0), &leader_view(&ownership), Input::Begin)
        };
        let outcome = request.is_write().then_some(Outcome::NotApplied);
        assert_eq!(
            first_step(0, None),
            forward_step(1),
            "a client without a shard map is not redirected"
        );
        assert_eq!(first_step(0, Some(1)), failure_step(Reason::Moved(redirect.clone()), outcome));
        assert_eq!(
            first_step(0, Some(9)),
            forward_step(1),
            "a client with a newer shard map is not redirected"
        );
        assert_eq!(
            first_step(2, Some(1)),
            forward_step(3),
            "a node that forwards a request is not redirected"
        );
        assert_eq!(first_step(3, None), failure_step(Reason::TooManyHops, outcome));
    }
    for epoch in [None, Some(1)] {
        let step = new_call(&put(&our_key, "v"), 0, epoch).step(
            ms(0),
            &leader_view(&ownership),
            Input::Begin,
        );
        assert_eq!(step, Step::Propose(encode_as_command(&put(&our_key, "v"))));
        let step =
            new_call(&get(&our_key), 0, epoch).step(ms(0), &leader_view(&ownership), Input::Begin);
        assert_eq!(step, Step::ReadBarrier);
    }
    let query = ListQuery { limit: 1, ..ListQuery::default() };
    let list = Request::List { query, revision: None, level: ReadLevel::Linearizable };
    let step = new_call(&list, 0, Some(1)).step(ms(0), &leader_view(&ownership), Input::Begin);
    assert_eq!(step, Step::ReadBarrier, "a list reads only this cluster");
}

/// The client gets the answer of the cluster that owns the key, or the outcome `Unknown` if no
/// answer arrives.
#[test]
fn a_forwarded_write_reports_its_true_outcome() {
    let map = map_of(&["a", "b"]);
    let ownership = ownership_of(&map);
    let their_key = key_owned_by(&map, "b", 0);
    let forwarded_call = |request: &Request| {
        let mut call = new_call(request, 0, None);
        let step = call.step(ms(0), &leader_view(&ownership), Input::Begin);
        assert!(matches!(step, Step::ForwardToCluster { .. }), "{step:?}");
        call
    };
    let step_after_forwarding = |request: &Request, result| {
        forwarded_call(request).step(ms(9), &leader_view(&ownership), Input::Forwarded(result))
    };
    let write = put(&their_key, "v");
    let answer = Answer::Put { revision: 3, created: true, version: 1 };
    assert_eq!(
        step_after_forwarding(&write, ForwardResult::Answered(Ok(answer.clone()))),
        Step::Answer(Ok(answer))
    );
    let unknown = failure_step(Reason::LeaderLost, Some(Outcome::Unknown));
    assert_eq!(step_after_forwarding(&write, ForwardResult::Unanswered), unknown);
    let busy = Failure { reason: Reason::Busy, outcome: Some(Outcome::NotApplied) };
    assert_eq!(
        step_after_forwarding(&write, ForwardResult::Answered(Err(busy.clone()))),
        Step::Answer(Err(busy))
    );

    // If nothing was sent, or if the request is a read, the call retries for a limited time.
    for (request, result) in [
        (&write, ForwardResult::NothingSent),
        (&get(&their_key), ForwardResult::NothingSent),
        (&get(&their_key), ForwardResult::Unanswered),
    ] {
        let mut call = forwarded_call(request);
        let step = call.step(ms(9), &leader_view(&ownership), Input::Forwarded(result.clone()));
        assert_eq!(step, Step::WaitToRetry { until: ms(29) });
        let step = call.step(ms(29), &leader_view(&ownership), Input::Waited);
        assert!(matches!(step, Step::ForwardToCluster { .. }), "{step:?}");
        let give_up_time = ms(9) + LEADER_WAIT_MAX;
        let step = call.step(give_up_time, &leader_view(&ownership), Input::Forwarded(result));
        let outcome = request.is_write().then_some(Outcome::NotApplied);
        assert_eq!(
            step,
            failure_step(Reason::Unreachable { cluster: to_cluster_name("b") }, outcome)
        );
    }
}

/// The shard map changes while a call is in progress, and the key now belongs to another cluster.
/// The store refuses the request, and the call forwards the request to the new owner.
#[test]
fn a_request_that_the_store_refuses_is_forwarded() {
    let first = map_of(&["a", "b"]);
    let second = map_after(&first, Change::Drain(to_cluster_name("a")));
    let old_ownership = ownership_of(&first);
    let new_ownership =
        Ownership::after_installing(Some(&old_ownership), &to_cluster_name("a"), second, |_| 0)
            .unwrap()
            .unwrap();
    let key = key_owned_by(&first, "a", 0);
    let forward_step = Step::ForwardToCluster {
        cluster: to_cluster_name("b"),
        urls: vec!["http://b:1".into()],
        hops: 1,
    };

    let mut write = new_call(&put(&key, "v"), 0, None);
    assert!(matches!(
        write.step(ms(0), &leader_view(&old_ownership), Input::Begin),
        Step::Propose(_)
    ));
    let refusal = proposal_applied(Reply::WrongCluster(WrongCluster::Elsewhere));
    assert_eq!(write.step(ms(5), &leader_view(&new_ownership), refusal), forward_step);

    let mut read = new_call(&get(&key), 0, None);
    assert_eq!(read.step(ms(0), &leader_view(&old_ownership), Input::Begin), Step::ReadBarrier);
    assert_eq!(
        read.step(ms(1), &leader_view(&old_ownership), Input::ReadBarrier(Ok(Index(7)))),
        Step::Read
    );
    assert_eq!(read.step(ms(2), &leader_view(&new_ownership), Input::WrongCluster), forward_step);
}

/// The reported reason is the same whether or not this cluster has a leader.
#[test]
fn a_request_for_an_unreachable_cluster_fails_as_unreachable_at_its_deadline() {
    let map = map_of(&["a", "b"]);
    let (ownership, put_for_b) = (ownership_of(&map), put(&key_owned_by(&map, "b", 0), "v"));
    for leader in [Some(ME), None] {
        let view = LocalView { leader, ..leader_view(&ownership) };
        let mut waiting_call = Call::new(put_for_b.clone(), ms(10), 0, Limits::default());
        waiting_call.step(ms(0), &view, Input::Begin);
        let step = waiting_call.step(ms(0), &view, Input::Forwarded(ForwardResult::NothingSent));
        assert_eq!(step, Step::WaitToRetry { until: ms(10) });
        let step = waiting_call.step(ms(10), &view, Input::Waited);
        let unreachable = Reason::Unreachable { cluster: to_cluster_name("b") };
        assert_eq!(step, failure_step(unreachable, Some(Outcome::NotApplied)));
    }
}

#[test]
fn a_map_is_proposed_like_a_write_and_a_refusal_is_reported() {
    let map = map_of(&["a", "b"]);
    let request = Request::SetMap { cluster: to_cluster_name("a"), map_json: map.to_json().into() };
    let mut accepted_call = new_call(&request, 0, None);
    let view = LocalView {
        me: ME,
        leader: Some(ME),
        leader_term: None,
        last_leader_contact: None,
        phase: Phase::Serving,
        ownership: None,
    };
    let step = accepted_call.step(ms(0), &view, Input::Begin);
    assert_eq!(step, Step::Propose(set_map_command("a", &map)));
    let answer = Answer::MapSet { epoch: 1, changed: true };
    assert_eq!(
        accepted_call.step(ms(1), &view, proposal_applied(map_set_reply(1, true))),
        Step::Answer(Ok(answer))
    );

    let mut refused_call = new_call(&request, 0, None);
    refused_call.step(ms(0), &view, Input::Begin);
    let refusal = MapRefused::HoldsForeignKeys { key_count: 2 };
    let (why, reply) = (refusal.to_string(), Reply::MapRefused(Box::new(refusal)));
    let step = refused_call.step(ms(1), &view, proposal_applied(reply));
    assert_eq!(step, failure_step(Reason::MapRefused { why }, Some(Outcome::NotApplied)));

    let mut follower_call = new_call(&request, 0, None);
    follower_call.step(ms(0), &view, Input::Begin);
    let not_leader = ProposalRefusal::NotLeader { leader: Some(NodeId(2)) };
    let step =
        follower_call.step(ms(1), &view, Input::Proposed(proposals::Outcome::Refused(not_leader)));
    assert_eq!(step, Step::Forward { to: NodeId(2), hops: 1 });
}

#[test]
fn readers_share_one_copy_of_the_map() {
    let mut store = SharedStore::new();
    store.apply(position_at(1), &set_map_command("a", &map_of(&["a", "b"])));
    let (one, other) = (store.ownership().unwrap(), store.clone().ownership().unwrap());
    assert!(Arc::ptr_eq(&one, &other));
}

/// The store itself must refuse a lease command for another cluster's key, because a node that does
/// not know the shard map yet may propose such a command. The simulation found this case.
#[test]
fn a_lease_is_granted_only_by_the_cluster_of_its_key() {
    let map = map_of(&["a", "b"]);
    let mut store = Store::default();
    store.apply(&set_map_command("a", &map));
    let grant = |key: String| LeaseCommand::Grant { id: 7, ttl_ms: 1000, key: key.into() }.encode();
    let elsewhere = Reply::WrongCluster(WrongCluster::Elsewhere);
    assert_eq!(store.apply(&grant(key_owned_by(&map, "b", 0))), elsewhere);
    assert_eq!(
        store.apply(&grant(key_owned_by(&map, "a", 0))),
        Reply::Granted { id: 7, ttl_ms: 1000 }
    );
    let revoke = LeaseCommand::Revoke { id: 7, key: key_owned_by(&map, "b", 0).into() };
    assert_eq!(store.apply(&revoke.encode()), elsewhere);
}

#[test]
fn ids_and_pins_have_no_effect_below_their_level() {
    let (mut pinned, id) = (map_of(&["a", "b"]), Some(StoreId::new(7)));
    pinned.pin(b"k", &to_cluster_name("a")).unwrap();
    let mut plain = pinned.clone();
    plain.drop_pins();
    for (level, has_effect) in [(STORE_ID_LEVEL - 1, false), (STORE_ID_LEVEL, true)] {
        let [none, with_id, with_pin] =
            [(&plain, None), (&plain, id), (&pinned, None)].map(|(map, id)| {
                let mut store = SharedStore::new();
                store.apply(position_at(1), &encode_raise(level));
                let command = SetMap {
                    cluster: to_cluster_name("a"),
                    map_json: MapOrder::follow(map, id).encode(),
                };
                assert_eq!(store.apply(position_at(2), &command.encode()), map_set_reply(2, true));
                store.view().digest()
            });
        assert_eq!([none != with_id, none != with_pin], [has_effect; 2], "at level {level}");
    }
}

/// Regression: a first map moves no keys, so nothing woke the watch. Later it passed over the revisions
/// of this cluster, and began too late in the cluster of its key.
#[test]
fn a_watch_that_is_older_than_the_first_map_follows_its_key_from_where_it_was() {
    use crate::watch::registry::{WatchDispatcher, WatchRegistration, Watches};
    use crate::watch::subscription::WatchSource;
    use crate::watch::{Interruption, Watch};
    use kv_api::keys::EventId;

    let (mut store, watches) = (SharedStore::new(), Arc::<Watches>::default());
    let mut dispatcher = WatchDispatcher::new(watches.clone(), &store);
    let map = map_of(&["a", "b"]);
    let range = KeyRange::of_key(key_owned_by(&map, "b", 0).as_bytes());
    let registration =
        WatchRegistration::new(watches, range.clone(), std::task::Waker::noop().clone());
    let start = EventId { revision: 2, number: 0 };
    let mut watch = Watch::starting_at(range, start);
    assert_eq!(registration.read(&mut watch, &store), Ok(Vec::new()));

    store.apply(position_at(1), &set_map_command("a", &map));
    store.apply(position_at(2), &encode_as_command(&put(&key_owned_by(&map, "a", 0), "")));
    dispatcher.on_changes(ms(0), &store);
    assert_eq!(registration.read(&mut watch, &store), Err(Interruption::Moved));
    assert_eq!(watch.next_id(), start);
}
