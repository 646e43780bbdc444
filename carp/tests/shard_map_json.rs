//! Tests parsing of untrusted shard map JSON: each error is detected and reported, and nothing
//! panics.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use carp::json::JSON_BYTES_MAX;
use carp::shard_map::MemberError;
use carp::{Change, Epoch, Member, MemberId, ShardMap, ShardMapError, Slot, SlotBits};
use proptest::prelude::*;
use serde_json::{Value, json};

fn id(name: &str) -> MemberId {
    MemberId::new(name).unwrap()
}

/// A map with two members and four slots.
fn small_map() -> ShardMap {
    let members = ["one", "two"].map(|name| Member::new(id(name), vec![]));
    ShardMap::with_members("kv", SlotBits::new(2).unwrap(), 7, members.to_vec()).unwrap()
}

fn read(json: &Value) -> Result<ShardMap, ShardMapError> {
    ShardMap::from_json(json.to_string().as_bytes())
}

/// Changes one thing in a valid map, and returns the error that this causes.
fn error_when(change: impl FnOnce(&mut Value)) -> ShardMapError {
    let mut json: Value = serde_json::from_str(&small_map().to_json()).unwrap();
    assert!(read(&json).is_ok(), "the map is invalid before the change");
    change(&mut json);
    read(&json).expect_err("the invalid map was accepted")
}

fn epochs(min: u32, bits: u32, above_min: &[u8]) -> Value {
    json!({"min": min, "bits": bits, "above_min": STANDARD.encode(above_min)})
}

fn slot_owners(owners: &[u16]) -> Value {
    let bytes: Vec<u8> = owners.iter().flat_map(|owner| owner.to_le_bytes()).collect();
    Value::from(STANDARD.encode(bytes))
}

#[test]
fn every_error_is_reported() {
    assert_eq!(error_when(|json| json["members"] = json!([])), ShardMapError::NoMembers);
    assert_eq!(
        error_when(|json| json["slot_owners"] = slot_owners(&[0, 1, 2, 0])),
        ShardMapError::UnknownOwner { slot: Slot(2), member: 2 }
    );
    assert_eq!(
        error_when(|json| json["members"][1]["id"] = json!("one")),
        ShardMapError::DuplicateMember(id("one"))
    );
    assert_eq!(
        error_when(|json| json["members"][0]["slots"] = json!(3)),
        ShardMapError::WrongCount { id: id("one"), listed: 3, owned: 2 }
    );
    assert_eq!(
        error_when(|json| json["slot_owners"] = slot_owners(&[0, 1, 0])),
        ShardMapError::WrongLength { expected: 8, found: 6 }
    );
    // One byte too few or too many (each owner takes two bytes).
    for found in [7, 9] {
        let error = error_when(|json| json["slot_owners"] = json!(STANDARD.encode(vec![0; found])));
        assert_eq!(error, ShardMapError::WrongLength { expected: 8, found });
    }
    assert_eq!(
        error_when(|json| json["slot_owners"] = json!("***")),
        ShardMapError::Base64("slot_owners")
    );
    assert_eq!(
        error_when(|json| json["slot_epochs"] = epochs(0, 0, &[])),
        ShardMapError::SlotEpochZero(Slot(0))
    );
    for (bits, above_min) in [(2, &[][..]), (2, &[0; 2]), (33, &[0; 17])] {
        let error = error_when(|json| json["slot_epochs"] = epochs(1, bits, above_min));
        assert_eq!(error, ShardMapError::SlotEpochs, "{bits}");
    }
    assert_eq!(
        error_when(|json| json["slot_epochs"] = epochs(u32::MAX, 2, &[0xe4])),
        ShardMapError::SlotEpochTooLarge(Slot(1))
    );
    assert_eq!(error_when(|json| json["carp"] = json!(3)), ShardMapError::Version(3));
    assert_eq!(
        error_when(|json| json["scheme"] = json!("md5")),
        ShardMapError::Scheme("md5".into())
    );
    assert_eq!(error_when(|json| json["slot_bits"] = json!(17)), ShardMapError::SlotBits(17));
    assert_eq!(error_when(|json| json["slot_bits"] = json!(0)), ShardMapError::SlotBits(0));
    assert_eq!(error_when(|json| json["epoch"] = json!(0)), ShardMapError::EpochZero);
    assert_eq!(error_when(|json| json["name"] = json!("k v")), ShardMapError::Name("k v".into()));
    assert_eq!(
        error_when(|json| json["members"][0]["id"] = json!("")),
        ShardMapError::MemberName("".into())
    );
    assert_eq!(
        error_when(|json| json["members"][0]["weight"] = json!(0)),
        ShardMapError::Member(MemberError::Weight { id: id("one"), weight: 0 })
    );
    assert_eq!(
        error_when(|json| json["members"][0]["urls"] = json!(["http://a b"])),
        ShardMapError::Member(MemberError::Urls { id: id("one") })
    );
    let draining = |json: &mut Value| {
        for at in 0..2 {
            json["members"][at]["state"] = json!("draining");
        }
    };
    assert_eq!(error_when(draining), ShardMapError::NoActiveMember);
    let too_many_members: Vec<Value> =
        (0..1025).map(|n| json!({ "id": format!("m{n}") })).collect();
    assert_eq!(
        error_when(|json| json["members"] = json!(too_many_members)),
        ShardMapError::TooManyMembers { found: 1025 }
    );
}

#[test]
fn a_missing_field_is_named() {
    for field in ["epoch", "scheme", "seed", "slot_bits", "slot_owners"] {
        let error = error_when(|json| drop(json.as_object_mut().unwrap().remove(field)));
        assert_eq!(error, ShardMapError::Missing(field));
    }
    for field in ["carp", "name", "members"] {
        let error = error_when(|json| drop(json.as_object_mut().unwrap().remove(field)));
        assert!(error.to_string().contains(&format!("missing field `{field}`")), "{error}");
    }
}

#[test]
fn unknown_fields_are_ignored() {
    let mut json: Value = serde_json::from_str(&small_map().to_json()).unwrap();
    json["moves"] = json!([]);
    json["members"][0]["rack"] = json!("b");
    assert_eq!(read(&json), Ok(small_map()));
}

#[test]
fn a_megabyte_of_junk_gives_a_short_error() {
    let long_word = format!(
        r#"{{"carp":2,"name":"kv","members":[{{"id":"a","state":"{}"}}]}}"#,
        "x".repeat(1 << 20)
    );
    let junk = [
        vec![0xff; 1 << 20],
        vec![b'['; 1 << 20],
        vec![b' '; 1 << 20],
        b"{\"carp\":".repeat(1 << 17),
        long_word.into_bytes(),
        format!(r#"{{"carp":2,"scheme":"{}"}}"#, "x".repeat(1 << 20)).into_bytes(),
        format!(r#"{{"carp":2,"name":"{}","members":[]}}"#, "x".repeat(1 << 20)).into_bytes(),
    ];
    for text in junk {
        for error in [ShardMap::from_json(&text), ShardMap::create_from_json(&text)] {
            let message = error.expect_err("junk was accepted").to_string();
            assert!(message.len() < 1000, "{} bytes of message", message.len());
        }
    }
    let length = JSON_BYTES_MAX + 1;
    assert_eq!(ShardMap::from_json(&vec![b'{'; length]), Err(ShardMapError::TooLong { length }));
}

#[test]
fn the_largest_map_fits_into_the_size_limit() {
    let members = (0..carp::shard_map::MEMBERS_MAX).map(|n| Member {
        weight: carp::slots::WEIGHT_MAX,
        urls: vec!["u".repeat(carp::shard_map::URL_BYTES_MAX); carp::shard_map::URLS_MAX],
        ..Member::new(id(&format!("{n:0128}")), vec![])
    });
    let name = "n".repeat(carp::shard_map::NAME_BYTES_MAX);
    let bits = SlotBits::new(16).unwrap();
    let mut map = ShardMap::with_members(&name, bits, u64::MAX, members.take(2).collect()).unwrap();
    let drain = map.plan(Change::Drain(map.members()[0].id.clone())).unwrap();
    map.apply_plan(&drain).unwrap();
    // A member's `Debug` output is longer than its JSON, so 1024 times that length is an upper
    // bound for a full member list.
    let debug_length = format!("{:?}", map.members()[0]).len();
    let text = map.to_json();
    assert_eq!(ShardMap::from_json(text.as_bytes()), Ok(map));
    assert!(text.len() + 1024 * debug_length < JSON_BYTES_MAX, "{} + {debug_length}", text.len());
}

#[test]
fn a_map_is_only_replaced_by_a_newer_consistent_one() {
    let first = small_map();
    let mut second = first.clone();
    second.apply_plan(&second.plan(Change::Drain(id("one"))).unwrap()).unwrap();

    let mut copy = second.clone();
    assert_eq!(
        copy.replace(first.clone()),
        Err(ShardMapError::OlderEpoch { ours: Epoch(2), theirs: Epoch(1) })
    );
    let mut other = first.clone();
    other.apply_plan(&other.plan(Change::Drain(id("two"))).unwrap()).unwrap();
    assert_eq!(copy.replace(other), Err(ShardMapError::ConflictingEpoch(Epoch(2))));

    // With another seed, keys fall into other slots.
    let members = first.members().to_vec();
    let other_seed = ShardMap::with_members("kv", first.slots(), 8, members.clone()).unwrap();
    let error = copy.replace(other_seed).unwrap_err();
    assert_eq!(error, ShardMapError::DifferentMap { ours: "kv".into(), theirs: "kv".into() });

    // A newer map in which a slot has another owner but the same slot epoch.
    let mut json: Value = serde_json::from_str(&second.to_json()).unwrap();
    json["epoch"] = json!(9);
    json.as_object_mut().unwrap().remove("slot_epochs");
    let forged = read(&json).unwrap();
    let moved = first.diff(&second)[0].slot;
    assert_eq!(copy.replace(forged.clone()), Err(ShardMapError::InconsistentSlotEpoch(moved)));
    assert_eq!(first.clone().replace(forged), Err(ShardMapError::InconsistentSlotEpoch(moved)));
    assert_eq!(copy, second, "a refused map changed the copy");
}

#[test]
fn a_hand_written_map_needs_few_fields() {
    let text = br#"{"carp":2,"name":"kv","slot_bits":4,"ttl_s":5,
        "members":[{"id":"one","urls":["http://10.0.0.1:7001"]},{"id":"two","weight":3}]}"#;
    let map = ShardMap::create_from_json(text).unwrap();
    assert_eq!((map.epoch(), map.slot_counts()), (Epoch(1), vec![4, 12]));
    assert_eq!(map.ttl_s(), 5);
    assert_eq!(ShardMap::from_json(text), Err(ShardMapError::Missing("scheme")));
    // A text with slot owners is an existing map: nothing is computed.
    let existing = small_map().to_json();
    assert_eq!(ShardMap::create_from_json(existing.as_bytes()), Ok(small_map()));
}

/// The epochs are packed without gaps; the epoch of slot 0 is in the lowest bits.
#[test]
fn slot_epochs_are_packed() {
    let mut json: Value = serde_json::from_str(&small_map().to_json()).unwrap();
    // 0b11_10_01_00: the epochs of the slots are 0, 1, 2 and 3 above the minimum.
    json["slot_epochs"] = epochs(7, 2, &[0b1110_0100]);
    let map = read(&json).unwrap();
    let unpacked: Vec<u32> = map.slots().all().map(|slot| map.slot_epoch(slot).unwrap()).collect();
    assert_eq!(unpacked, [7, 8, 9, 10]);
    let written: Value = serde_json::from_str(&map.to_json()).unwrap();
    assert_eq!(written, json);
    json["slot_epochs"] = epochs(3, 0, &[]);
    let map = read(&json).unwrap();
    assert!(map.slots().all().all(|slot| map.slot_epoch(slot) == Some(3)));
    assert_eq!(ShardMap::from_json(map.to_json().as_bytes()), Ok(map));
}

/// Editing the list of members gives the same map as a plan does: the one with the fewest moves.
#[test]
fn a_list_of_members_gives_the_map_with_the_fewest_moves() {
    let edit = |map: &ShardMap, epoch: u64, names: &[&str]| {
        let members: Vec<Value> = names.iter().map(|name| json!({ "id": name })).collect();
        let json = json!({"carp": 2, "name": "kv", "epoch": epoch, "members": members});
        map.update_from_json(json.to_string().as_bytes())
    };
    let first = small_map();
    let mut planned = first.clone();
    let member = Member::new(id("three"), vec![]);
    planned.start_plan(&planned.plan(Change::Add(member)).unwrap()).unwrap();
    let edited = edit(&first, 2, &["one", "two", "three"]).unwrap();
    assert_eq!(edited, planned);
    let mut copy = first.clone();
    assert_eq!(copy.replace(edited.clone()), Ok(true));

    assert_eq!(edit(&edited, 2, &["one", "two", "three"]), Ok(edited.clone()), "the map changed");
    assert_eq!(edit(&edited, 5, &["three", "two"]), Err(ShardMapError::OwnerMissing(id("one"))));
    let error = edit(&edited, 1, &["one"]).unwrap_err();
    assert_eq!(error, ShardMapError::OlderEpoch { ours: Epoch(2), theirs: Epoch(1) });
    let other = br#"{"carp":2,"name":"vk","members":[{"id":"one"}]}"#;
    let error = edited.update_from_json(other).unwrap_err();
    assert_eq!(error, ShardMapError::DifferentMap { ours: "kv".into(), theirs: "vk".into() });
}

/// A typical map stays small, even after many moves.
#[test]
fn a_typical_map_is_below_64_kib() {
    let members = (0..64)
        .map(|n| Member::new(id(&format!("cluster-{n}")), vec!["http://10.0.0.1:7001".into(); 3]));
    let map = ShardMap::with_members("kv", SlotBits::DEFAULT, 0, members.collect()).unwrap();
    assert!(map.to_json().len() <= 64 << 10, "{}", map.to_json().len());
    let mut json: Value = serde_json::from_str(&map.to_json()).unwrap();
    json["slot_epochs"] = epochs(1, 4, &[0x2f; 8192]);
    let moved = read(&json).unwrap().to_json();
    assert!(moved.len() <= 64 << 10, "{}", moved.len());
}

proptest! {
    /// No text causes a panic: neither random bytes nor a valid text that was cut or changed.
    #[test]
    fn parsing_never_panics(junk: Vec<u8>, at in 0..400usize, byte: u8, cut in 0..400usize) {
        let _ = ShardMap::from_json(&junk);
        let _ = ShardMap::create_from_json(&junk);
        let mut text = small_map().to_json().into_bytes();
        let at = at % text.len();
        text[at] = byte;
        if let Ok(map) = ShardMap::from_json(&text) {
            prop_assert_eq!(ShardMap::from_json(map.to_json().as_bytes()), Ok(map));
        }
        let is_complete = text.len() <= cut;
        text.truncate(cut);
        prop_assert!(is_complete || ShardMap::from_json(&text).is_err());
    }
}
