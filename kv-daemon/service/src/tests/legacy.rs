//! The commands and snapshots of release ac9c422. The integration test `releases` opens files that
//! this release wrote; here are the cases that those files do not have.

use bytes::Bytes;
use carp::{Change, ClusterName, Member, ShardMap, SlotBits};
use proptest::prelude::*;
use raft_core::state_machine::{Malformed, RestoreStep, StateMachine};
use raft_core::types::LogPosition;

use super::{bytes, encode_as_command, put};
use crate::request::Request;
use crate::store::Store;
use crate::store::command::Reply;
use crate::store::legacy::MapState;
use crate::store::ownership::SetMap;
use crate::store::shared::SharedStore;

fn name(text: &str) -> ClusterName {
    ClusterName::new(text).unwrap()
}

fn old_key(key: &str) -> Vec<u8> {
    [&(key.len() as u16).to_le_bytes(), key.as_bytes()].concat()
}

/// A put of the value `v`, with one comparison or none.
fn old_put_if(key: &str, test: Option<(u8, &[u8])>) -> Bytes {
    let mut command = vec![1, test.is_some().into(), 1, 0];
    if let Some((test, operand)) = test {
        command.extend([&[test], &old_key(key)[..], operand].concat());
    }
    [&command[..], &[1, 1, 0, 0, 0], &old_key(key), b"v"].concat().into()
}

fn old_put(key: &str) -> Bytes {
    old_put_if(key, None)
}

fn old_delete(key: &str) -> Bytes {
    [&[1, 0, 1, 0, 2], &old_key(key)[..]].concat().into()
}

fn old_map_json(map: &ShardMap) -> Bytes {
    let json = map.to_json().replace("\"slot_owners\"", "\"meta\":\"a\",\"table\"");
    json.replace("\"min\"", "\"least\"").replace("\"above_min\"", "\"above\"").into()
}

/// The command with which cluster b takes a map.
fn old_set_map(map: &ShardMap) -> Bytes {
    SetMap { cluster: name("b"), map_json: old_map_json(map) }.encode()
}

/// The command that records a report of cluster a.
fn old_adopt(epoch: u64, settled: u64) -> Bytes {
    [&b"\x03\x01\0\x01a"[..], &epoch.to_le_bytes(), &settled.to_le_bytes()].concat().into()
}

/// Maps of the epochs 1 to 3, in which b has 8, 12 and 4 of 16 slots.
fn maps() -> [ShardMap; 3] {
    let members = ["a", "b"].map(|id| Member::new(name(id), Vec::new())).to_vec();
    let first = ShardMap::with_members("kv", SlotBits::new(4).unwrap(), 0, members).unwrap();
    let changed = |map: &ShardMap, id, weight| {
        let mut next = map.clone();
        next.apply_plan_at_once(&map.plan(Change::Weight(name(id), weight)).unwrap()).unwrap();
        next
    };
    let second = changed(&first, "b", 3);
    let third = changed(&second, "a", 9);
    [first, second, third]
}

/// A key with these owners in the first maps.
fn key_owned_by(owners: &[&str]) -> String {
    let maps = maps();
    let has_owners = |key: &String| {
        maps.iter().zip(owners).all(|(map, id)| map.route(key.as_bytes()).member.id == name(id))
    };
    (0..1000).map(|number| number.to_string()).find(has_owners).expect("such a key")
}

fn replay(mut store: SharedStore, commands: &[Bytes]) -> SharedStore {
    for command in commands {
        store.apply(LogPosition::default(), command);
    }
    store
}

fn snapshot_of(store: &SharedStore) -> Vec<u8> {
    let mut source = store.snapshot();
    std::iter::from_fn(|| source.next_piece()).collect::<Vec<_>>().concat()
}

fn restore(snapshot: &[u8], piece_bytes: usize) -> Result<SharedStore, Malformed> {
    let mut store = SharedStore::new();
    store.restore(RestoreStep::Begin)?;
    for piece in snapshot.chunks(piece_bytes) {
        store.restore(RestoreStep::Piece(Bytes::copy_from_slice(piece)))?;
    }
    store.restore(RestoreStep::End).map(|()| store)
}

fn map_state(commands: &[Bytes]) -> MapState {
    MapState::of(std::iter::empty(), &commands.iter().collect::<Vec<_>>()).unwrap()
}

fn succeeded_at(reply: Reply) -> (bool, u64) {
    let Reply::Transaction(result) = reply else { panic!("{reply:?}") };
    (result.succeeded, result.revision)
}

#[test]
fn revisions_count_from_zero_and_conditions_see_them() {
    let mut store = Store::default();
    let revision_one = &[1, 0, 0, 0, 1, 0, 0, 0, 0, 0, 0, 0][..];
    let steps = [
        (old_delete("k"), (true, 0)),
        (old_put_if("k", Some((1, &[]))), (false, 0)),
        (old_put_if("k", Some((3, revision_one))), (false, 0)),
        (old_put_if("k", Some((2, &[]))), (true, 1)),
        (old_put_if("k", Some((2, &[]))), (false, 1)),
        (old_put_if("k", Some((4, revision_one))), (false, 1)),
        (old_put_if("k", Some((3, revision_one))), (true, 2)),
        (old_put_if("k", Some((1, &[]))), (true, 3)),
        (old_delete("k"), (true, 4)),
        (old_put_if("k", Some((4, revision_one))), (true, 5)),
        (encode_as_command(&put("k", "new")), (true, 6)),
    ];
    for (command, expected) in steps {
        assert_eq!(succeeded_at(store.apply(&command)), expected, "{command:?}");
    }
    assert_eq!((store.oldest_revision(), store.history_size().0), (5, 1));
}

#[test]
fn a_command_that_ac9c422_refused_changes_nothing() {
    let too_many = [&[1, 0, 129, 0][..], &[2, 1, 0, b'k'].repeat(129)].concat();
    let trailing_byte = [&old_put("k")[..], &[0]].concat();
    let commands = [
        old_put(""),
        old_put(&"k".repeat(4097)),
        old_put("k").slice(..10),
        old_put_if("k", Some((5, &[]))),
        old_put_if("k", Some((3, &[0xff; 4]))),
        old_adopt(1, 1).slice(..9),
        too_many.into(),
        trailing_byte.into(),
    ];
    let mut store = replay(SharedStore::new(), &[old_put("k")]);
    let before = store.view();
    for command in commands {
        let reply = store.apply(LogPosition::default(), &command);
        assert!(matches!(reply, Reply::Malformed(_)), "{command:?}: {reply:?}");
        assert!(store.failure().is_none() && store.view() == before);
    }
}

#[test]
fn a_slot_is_served_once_its_former_owner_has_released_it() {
    let ([first, second, _], arriving_key) = (maps(), key_owned_by(&["a", "b"]));
    let mut store = Store::default();
    store.apply(&old_set_map(&first));
    store.apply(&old_put(&key_owned_by(&["b", "b"])));
    let reply = store.apply(&old_set_map(&second));
    assert_eq!(reply, Reply::MapSet { epoch: second.epoch(), changed: true });
    for too_old_or_too_new in [old_adopt(2, 1), old_adopt(3, 3)] {
        assert_eq!(store.apply(&too_old_or_too_new), Reply::ImportStep { changed: false });
        assert!(matches!(store.apply(&old_put(&arriving_key)), Reply::WrongCluster(_)));
        assert_eq!(store.legacy_slots_arriving(), 4);
    }
    assert_eq!(store.apply(&old_adopt(2, 2)), Reply::ImportStep { changed: true });
    assert_eq!(succeeded_at(store.apply(&old_put(&arriving_key))), (true, 2));
}

#[test]
fn a_map_that_gives_keys_away_is_refused_then_and_now() {
    let ([first, second, third], key) = (maps(), key_owned_by(&["b", "b", "a"]));
    let log = [old_set_map(&first), old_put(&key), old_set_map(&second), old_adopt(2, 2)];
    let mut store = replay(SharedStore::new(), &log).view();
    assert!(matches!(store.apply(&old_set_map(&third)), Reply::MapRefused(_)));
    assert_eq!(store.ownership().unwrap().shard_map(), &second);
    store.apply(&encode_as_command(&put(&key, "new")));
    assert_eq!([&second, &third].map(|map| store.legacy_keys_lost_under(map)), [0, 1]);
    store.level = crate::store::level::LEVEL_MAX;
    assert_eq!(store.legacy_keys_lost_under(&third), 1);
}

/// Release 21019b6f took the map for invalid, and accepted the key of the other cluster.
#[test]
fn writes_that_21019b6f_accepted_after_it_lost_the_map_stay() {
    let ([first, ..], key) = (maps(), key_owned_by(&["a"]));
    let log = [old_set_map(&first), encode_as_command(&put(&key, "v"))];
    let store = replay(SharedStore::new(), &log).view();
    assert_eq!(store, replay(SharedStore::new(), &log[1..]).view());
    assert_eq!(store.get(key.as_bytes()).unwrap().unwrap().value, bytes("v"));
    assert_eq!(map_state(&log), MapState::Dropped);
}

#[test]
fn a_map_without_keys_comes_into_force_when_it_is_confirmed() {
    let [first, second, _] = maps();
    let mut log = vec![old_set_map(&first), old_set_map(&second)];
    assert_eq!(map_state(&log), MapState::SlotsArriving(4));
    log.push(old_adopt(2, 2));
    assert_eq!(map_state(&log), MapState::Unconfirmed);
    log.push(replay(SharedStore::new(), &log).view().legacy_map_command().unwrap());
    let store = replay(SharedStore::new(), &log).view();
    assert_eq!((store.ownership().unwrap().shard_map(), store.revision()), (&second, 1));
    assert_eq!(store.legacy_map_command(), None);
    log.push(encode_as_command(&put(&key_owned_by(&["b", "b"]), "v")));
    assert_eq!(map_state(&log), MapState::Settled);
}

#[test]
fn an_old_write_after_a_new_one_is_not_merged() {
    let mut store = Store::default();
    store.apply(&encode_as_command(&put("k", "new")));
    let Reply::Malformed(why) = store.apply(&old_put("k")) else { panic!("it was applied") };
    assert!(why.0.contains("an older program"), "{why}");
}

#[test]
fn a_request_cannot_put_an_old_map_into_the_log() {
    let request = Request::SetMap { cluster: name("b"), map_json: old_map_json(&maps()[0]) };
    assert!(request.validate().is_err());
}

#[test]
fn an_old_snapshot_is_refused_unless_it_is_whole() {
    let [first, second, _] = maps();
    let log = [old_set_map(&first), old_put(&key_owned_by(&["b", "b"])), old_set_map(&second)];
    let snapshot = snapshot_of(&replay(SharedStore::new(), &log));
    assert_eq!(snapshot[0], 2);
    for length in 0..snapshot.len() {
        assert!(restore(&snapshot[..length], 100).is_err(), "cut to {length} bytes");
        let mut damaged = snapshot.clone();
        damaged[length] ^= 0x81;
        let is_in_header = (0..21).contains(&length) && !(1..8).contains(&length);
        assert!(restore(&damaged, 100).is_err() || !is_in_header, "byte {length}");
    }
    assert!(restore(&[&snapshot[..], &[0]].concat(), 100).is_err());
}

fn any_old_command() -> impl Strategy<Value = Bytes> {
    prop_oneof![
        (0..20u8).prop_map(|key| old_put(&key.to_string())),
        (0..20u8).prop_map(|key| old_delete(&key.to_string())),
        (0..3usize).prop_map(|index| old_set_map(&maps()[index])),
        (1..4u64, 1..4u64).prop_map(|(epoch, settled)| old_adopt(epoch, settled)),
    ]
}

proptest! {
    #[test]
    fn a_snapshot_at_any_old_entry_leads_to_the_same_store(
        log in prop::collection::vec(any_old_command(), 0..12),
        piece_bytes in 1..500usize,
    ) {
        let replayed = replay(SharedStore::new(), &log).view();
        for cut in 0..=log.len() {
            let snapshot = snapshot_of(&replay(SharedStore::new(), &log[..cut]));
            let restored = replay(restore(&snapshot, piece_bytes).unwrap(), &log[cut..]).view();
            prop_assert_eq!(restored.digest(), replayed.digest());
            prop_assert_eq!(&restored, &replayed);
        }
    }
}
