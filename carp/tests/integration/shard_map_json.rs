//! Tests parsing of untrusted shard map JSON: each error is detected and reported, and nothing
//! panics.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use carp::json::JSON_BYTES_MAX;
use carp::shard_map::MemberError;
use carp::{Change, ClusterName, Epoch, Member, ShardMap, ShardMapError, Slot, SlotBits};
use proptest::prelude::*;
use serde_json::{Value, json};

fn cluster_name(name: &str) -> ClusterName {
    ClusterName::new(name).unwrap()
}

/// A map with two members and four slots.
fn small_map() -> ShardMap {
    let members = ["one", "two"].map(|name| Member::new(cluster_name(name), vec![]));
    ShardMap::with_members("kv", SlotBits::new(2).unwrap(), 7, members.to_vec()).unwrap()
}

fn parse_map(json: &Value) -> Result<ShardMap, ShardMapError> {
    ShardMap::from_json(json.to_string().as_bytes())
}

/// Changes one thing in a valid map, and returns the error that this causes.
fn error_when(change: impl FnOnce(&mut Value)) -> ShardMapError {
    let mut json: Value = serde_json::from_str(&small_map().to_json()).unwrap();
    assert!(parse_map(&json).is_ok(), "the map is invalid before the change");
    change(&mut json);
    parse_map(&json).expect_err("the invalid map was accepted")
}

/// Builds the JSON of the slot epochs. A slot's epoch is a counter that rises with each new owner.
/// For each slot, `above_min` holds `epoch - min` as a number of `bits` bits.
fn slot_epochs_json(min: u32, bits: u32, above_min: &[u8]) -> Value {
    json!({"min": min, "bits": bits, "above_min": STANDARD.encode(above_min)})
}

fn slot_owners_json(owners: &[u16]) -> Value {
    let bytes: Vec<u8> = owners.iter().flat_map(|owner| owner.to_le_bytes()).collect();
    Value::from(STANDARD.encode(bytes))
}

#[test]
fn every_error_is_reported() {
    assert_eq!(error_when(|json| json["members"] = json!([])), ShardMapError::NoMembers);
    assert_eq!(
        error_when(|json| json["slot_owners"] = slot_owners_json(&[0, 1, 2, 0])),
        ShardMapError::UnknownOwner { slot: Slot(2), member_index: 2 }
    );
    assert_eq!(
        error_when(|json| json["members"][1]["id"] = json!("one")),
        ShardMapError::DuplicateMember(cluster_name("one"))
    );
    assert_eq!(
        error_when(|json| json["members"][0]["slots"] = json!(3)),
        ShardMapError::WrongSlotCount { id: cluster_name("one"), listed: 3, owned: 2 }
    );
    assert_eq!(
        error_when(|json| json["slot_owners"] = slot_owners_json(&[0, 1, 0])),
        ShardMapError::WrongTableLength { expected: 8, found: 6 }
    );
    // One byte too few or too many (each owner takes two bytes).
    for found in [7, 9] {
        let error = error_when(|json| json["slot_owners"] = json!(STANDARD.encode(vec![0; found])));
        assert_eq!(error, ShardMapError::WrongTableLength { expected: 8, found });
    }
    assert_eq!(
        error_when(|json| json["slot_owners"] = json!("***")),
        ShardMapError::InvalidBase64("slot_owners")
    );
    assert_eq!(
        error_when(|json| json["slot_epochs"] = slot_epochs_json(0, 0, &[])),
        ShardMapError::SlotEpochZero(Slot(0))
    );
    // Too few bytes for four slots, too many bytes, and more bits than a `u32` has.
    for (bits, above_min) in [(2, &[][..]), (2, &[0; 2]), (33, &[0; 17])] {
        let error = error_when(|json| json["slot_epochs"] = slot_epochs_json(1, bits, above_min));
        assert_eq!(error, ShardMapError::MalformedSlotEpochs, "{bits}");
    }
    assert_eq!(
        error_when(|json| json["slot_epochs"] = slot_epochs_json(u32::MAX, 2, &[0xe4])),
        ShardMapError::SlotEpochTooLarge(Slot(1))
    );
    assert_eq!(error_when(|json| json["carp"] = json!(3)), ShardMapError::UnsupportedVersion(3));
    assert_eq!(
        error_when(|json| json["scheme"] = json!("md5")),
        ShardMapError::UnknownScheme("md5".into())
    );
    assert_eq!(
        error_when(|json| json["slot_bits"] = json!(17)),
        ShardMapError::InvalidSlotBits(17)
    );
    assert_eq!(error_when(|json| json["slot_bits"] = json!(0)), ShardMapError::InvalidSlotBits(0));
    assert_eq!(error_when(|json| json["epoch"] = json!(0)), ShardMapError::EpochZero);
    assert_eq!(
        error_when(|json| json["name"] = json!("k v")),
        ShardMapError::InvalidName("k v".into())
    );
    assert_eq!(
        error_when(|json| json["members"][0]["id"] = json!("")),
        ShardMapError::InvalidMemberName("".into())
    );
    assert_eq!(
        error_when(|json| json["members"][0]["weight"] = json!(0)),
        ShardMapError::InvalidMember(MemberError::Weight { id: cluster_name("one"), weight: 0 })
    );
    assert_eq!(
        error_when(|json| json["members"][0]["urls"] = json!(["http://a b"])),
        ShardMapError::InvalidMember(MemberError::Urls { id: cluster_name("one") })
    );
    let drain_all_members = |json: &mut Value| {
        for index in 0..2 {
            json["members"][index]["state"] = json!("draining");
        }
    };
    assert_eq!(error_when(drain_all_members), ShardMapError::NoActiveMember);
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
        assert_eq!(error, ShardMapError::MissingField(field));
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
    assert_eq!(parse_map(&json), Ok(small_map()));
}

#[test]
fn a_megabyte_of_junk_gives_a_short_error() {
    let map_with_long_state = format!(
        r#"{{"carp":2,"name":"kv","members":[{{"id":"a","state":"{}"}}]}}"#,
        "x".repeat(1 << 20)
    );
    let junk = [
        vec![0xff; 1 << 20],
        vec![b'['; 1 << 20],
        vec![b' '; 1 << 20],
        b"{\"carp\":".repeat(1 << 17),
        map_with_long_state.into_bytes(),
        format!(r#"{{"carp":2,"scheme":"{}"}}"#, "x".repeat(1 << 20)).into_bytes(),
        format!(r#"{{"carp":2,"name":"{}","members":[]}}"#, "x".repeat(1 << 20)).into_bytes(),
    ];
    for text in junk {
        for result in [ShardMap::from_json(&text), ShardMap::create_from_json(&text)] {
            let message = result.expect_err("junk was accepted").to_string();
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
        ..Member::new(cluster_name(&format!("{n:0128}")), vec![])
    });
    let name = "n".repeat(carp::shard_map::NAME_BYTES_MAX);
    let bits = SlotBits::new(16).unwrap();
    let mut map = ShardMap::with_members(&name, bits, u64::MAX, members.take(2).collect()).unwrap();
    let drain = map.plan(Change::Drain(map.members()[0].id.clone())).unwrap();
    map.apply_plan_at_once(&drain).unwrap();
    // This map has only two members, but a map can have 1024. Estimate the size of the others from
    // a member's `Debug` output, which is longer than the member's JSON.
    let debug_length = format!("{:?}", map.members()[0]).len();
    let text = map.to_json();
    assert_eq!(ShardMap::from_json(text.as_bytes()), Ok(map));
    assert!(text.len() + 1024 * debug_length < JSON_BYTES_MAX, "{} + {debug_length}", text.len());
}

#[test]
fn a_map_is_only_replaced_by_a_newer_consistent_one() {
    let first = small_map();
    let mut second = first.clone();
    second.apply_plan_at_once(&second.plan(Change::Drain(cluster_name("one"))).unwrap()).unwrap();

    let mut current = second.clone();
    assert_eq!(
        current.replace(first.clone()),
        Err(ShardMapError::OlderEpoch { ours: Epoch(2), theirs: Epoch(1) })
    );
    let mut conflicting = first.clone();
    conflicting
        .apply_plan_at_once(&conflicting.plan(Change::Drain(cluster_name("two"))).unwrap())
        .unwrap();
    assert_eq!(current.replace(conflicting), Err(ShardMapError::ConflictingEpoch(Epoch(2))));

    // With another seed, keys fall into other slots.
    let members = first.members().to_vec();
    let other_seed = ShardMap::with_members("kv", first.slot_bits(), 8, members.clone()).unwrap();
    let error = current.replace(other_seed).unwrap_err();
    assert_eq!(error, ShardMapError::DifferentMap { ours: "kv".into(), theirs: "kv".into() });

    // A newer map in which a slot has another owner but the same slot epoch.
    let mut json: Value = serde_json::from_str(&second.to_json()).unwrap();
    json["epoch"] = json!(9);
    json.as_object_mut().unwrap().remove("slot_epochs");
    let forged = parse_map(&json).unwrap();
    let moved_slot = first.diff(&second)[0].slot;
    assert_eq!(
        current.replace(forged.clone()),
        Err(ShardMapError::InconsistentSlotEpoch(moved_slot))
    );
    assert_eq!(
        first.clone().replace(forged),
        Err(ShardMapError::InconsistentSlotEpoch(moved_slot))
    );
    assert_eq!(current, second, "a refused map changed the copy");
}

#[test]
fn a_hand_written_map_needs_few_fields() {
    let text = br#"{"carp":2,"name":"kv","slot_bits":4,"ttl_s":5,
        "members":[{"id":"one","urls":["http://10.0.0.1:7001"]},{"id":"two","weight":3}]}"#;
    let map = ShardMap::create_from_json(text).unwrap();
    assert_eq!((map.epoch(), map.slot_counts()), (Epoch(1), vec![4, 12]));
    assert_eq!(map.ttl_s(), 5);
    assert_eq!(ShardMap::from_json(text), Err(ShardMapError::MissingField("scheme")));
    // JSON that lists the slot owners describes an existing map, so its slots are not reassigned.
    let existing = small_map().to_json();
    assert_eq!(ShardMap::create_from_json(existing.as_bytes()), Ok(small_map()));
}

/// The epochs are packed without gaps; the epoch of slot 0 is in the lowest bits.
#[test]
fn slot_epochs_are_packed() {
    let mut json: Value = serde_json::from_str(&small_map().to_json()).unwrap();
    // 0b11_10_01_00: the epochs of the slots are 0, 1, 2 and 3 above the minimum.
    json["slot_epochs"] = slot_epochs_json(7, 2, &[0b1110_0100]);
    let map = parse_map(&json).unwrap();
    let unpacked: Vec<u32> =
        map.slot_bits().all_slots().map(|slot| map.slot_epoch(slot).unwrap()).collect();
    assert_eq!(unpacked, [7, 8, 9, 10]);
    let written: Value = serde_json::from_str(&map.to_json()).unwrap();
    assert_eq!(written, json);
    json["slot_epochs"] = slot_epochs_json(3, 0, &[]);
    let map = parse_map(&json).unwrap();
    assert!(map.slot_bits().all_slots().all(|slot| map.slot_epoch(slot) == Some(3)));
    assert_eq!(ShardMap::from_json(map.to_json().as_bytes()), Ok(map));
}

/// Adding a member by editing the JSON gives the same map as planning `Change::Add`: the map that
/// moves the fewest slots.
#[test]
fn a_list_of_members_gives_the_map_with_the_fewest_moves() {
    let with_member_list = |map: &ShardMap, epoch: u64, names: &[&str]| {
        let members: Vec<Value> = names.iter().map(|name| json!({ "id": name })).collect();
        let json = json!({"carp": 2, "name": "kv", "epoch": epoch, "members": members});
        map.update_from_json(json.to_string().as_bytes())
    };
    let first = small_map();
    let mut planned = first.clone();
    let member = Member::new(cluster_name("three"), vec![]);
    planned.start_plan(&planned.plan(Change::Add(member)).unwrap()).unwrap();
    let edited = with_member_list(&first, 2, &["one", "two", "three"]).unwrap();
    assert_eq!(edited, planned);
    let mut copy = first.clone();
    assert_eq!(copy.replace(edited.clone()), Ok(true));

    assert_eq!(
        with_member_list(&edited, 2, &["one", "two", "three"]),
        Ok(edited.clone()),
        "the map changed"
    );
    assert_eq!(
        with_member_list(&edited, 5, &["three", "two"]),
        Err(ShardMapError::OwnerMissing(cluster_name("one")))
    );
    let error = with_member_list(&edited, 1, &["one"]).unwrap_err();
    assert_eq!(error, ShardMapError::OlderEpoch { ours: Epoch(2), theirs: Epoch(1) });
    let other_map_json = br#"{"carp":2,"name":"vk","members":[{"id":"one"}]}"#;
    let error = edited.update_from_json(other_map_json).unwrap_err();
    assert_eq!(error, ShardMapError::DifferentMap { ours: "kv".into(), theirs: "vk".into() });
}

/// A typical map stays small, even after many moves.
#[test]
fn a_typical_map_is_below_64_kib() {
    let members = (0..64).map(|n| {
        Member::new(cluster_name(&format!("cluster-{n}")), vec!["http://10.0.0.1:7001".into(); 3])
    });
    let map = ShardMap::with_members("kv", SlotBits::DEFAULT, 0, members.collect()).unwrap();
    assert!(map.to_json().len() <= 64 << 10, "{}", map.to_json().len());
    let mut json: Value = serde_json::from_str(&map.to_json()).unwrap();
    // Simulate many moves: the slot epochs differ by up to 15, so each takes 4 bits.
    json["slot_epochs"] = slot_epochs_json(1, 4, &[0x2f; 8192]);
    let json_after_moves = parse_map(&json).unwrap().to_json();
    assert!(json_after_moves.len() <= 64 << 10, "{}", json_after_moves.len());
}

proptest! {
    /// No text causes a panic: neither random bytes nor a valid text that was cut or changed.
    #[test]
    fn parsing_never_panics(junk: Vec<u8>, at in 0..400usize, byte: u8, cut_length in 0..400usize) {
        let _ = ShardMap::from_json(&junk);
        let _ = ShardMap::create_from_json(&junk);
        let mut text = small_map().to_json().into_bytes();
        let at = at % text.len();
        text[at] = byte;
        if let Ok(map) = ShardMap::from_json(&text) {
            prop_assert_eq!(ShardMap::from_json(map.to_json().as_bytes()), Ok(map));
        }
        let is_complete = text.len() <= cut_length;
        text.truncate(cut_length);
        prop_assert!(is_complete || ShardMap::from_json(&text).is_err());
    }
}

/// Written by `kv carp plan add c --out` of the release ac9c422, after `c` had taken slots from `a`
/// and `b`.
const MAP_OF_AC9C422: &[u8] = include_bytes!("../data/map_of_ac9c422.json");

#[test]
fn a_map_of_ac9c422_is_read_whole() {
    let old: Value = serde_json::from_slice(MAP_OF_AC9C422).unwrap();
    let map = ShardMap::create_from_json(MAP_OF_AC9C422).unwrap();
    assert_eq!(map.update_from_json(MAP_OF_AC9C422).as_ref(), Ok(&map));

    let written: Value = serde_json::from_str(&map.to_json()).unwrap();
    assert_eq!(written["slot_owners"], old["table"]);
    assert_eq!(written["members"], old["members"]);
    let epochs = &old["slot_epochs"];
    let renamed =
        json!({ "min": epochs["least"], "bits": epochs["bits"], "above_min": epochs["above"] });
    assert_eq!(written["slot_epochs"], renamed);
    for field in ["name", "epoch", "seed", "slot_bits", "ttl_s"] {
        assert_eq!(written[field], old[field], "{field}");
    }
}

/// Every release must treat a map in the log in the same way.
#[test]
fn the_form_for_the_log_has_no_fields_of_ac9c422_and_needs_the_current_ones() {
    assert!(ShardMap::from_json(MAP_OF_AC9C422).is_err());
    let stored = ShardMap::create_from_json(MAP_OF_AC9C422).unwrap().to_json();
    for field in ["table", "meta", "least", "above"] {
        assert!(!stored.contains(&format!("\"{field}\"")), "{stored}");
    }
}

#[test]
fn the_current_fields_win_over_those_of_ac9c422() {
    let map = ShardMap::create_from_json(MAP_OF_AC9C422).unwrap();
    let mut both: Value = serde_json::from_str(&map.to_json()).unwrap();
    both["table"] = "outdated".into();
    assert_eq!(ShardMap::create_from_json(both.to_string().as_bytes()), Ok(map));
}
