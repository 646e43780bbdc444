//! Places the slots of a first map by classic consistent hashing. A slot is the top bits of a hash, and so an
//! arc of the ring of all hashes. Each `host:port` is a point on that ring, and a slot belongs to the member
//! with the first point at or after the start of its arc.

use std::collections::BTreeMap;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use carp::ShardMap;
use carp::slots::member_hash;
use serde_json::Value;

use crate::args::NewArgs;
use crate::exit::CliError;

/// `map` was made from `args`, and has its members in their order.
pub fn place_on_ring(map: &ShardMap, args: &NewArgs) -> Result<ShardMap, CliError> {
    let mut points = BTreeMap::new();
    for (index, member) in (0u16..).zip(&args.members) {
        for address in member.urls.iter().map(|url| url.authority()) {
            if points.insert(member_hash(address), index).is_some_and(|other| other != index) {
                return Err(CliError::usage(format!("two members have the address {address}")));
            }
        }
    }
    let owners = Vec::from_iter(map.slot_bits().all_slots().map(|slot| {
        let start = u64::from(slot.0) << (64 - map.slot_bits().bits());
        *points.range(start..).chain(&points).next().expect("a member has a URL").1
    }));

    let mut json: Value = serde_json::from_str(&map.to_json()).expect("`to_json` writes JSON");
    for (index, member) in args.members.iter().enumerate() {
        let slot_count = owners.iter().filter(|owner| usize::from(**owner) == index).count();
        if slot_count == 0 {
            return Err(CliError::usage(format!(
                "{} would get no slot, because its address is too close to another on the ring; \
                 give it another port, or leave out --ring",
                member.name
            )));
        }
        json["members"][index]["slots"] = slot_count.into();
    }
    let table = Vec::from_iter(owners.into_iter().flat_map(u16::to_le_bytes));
    json["slot_owners"] = STANDARD.encode(table).into();
    ShardMap::from_json(json.to_string().as_bytes()).map_err(|it| CliError::usage(it.to_string()))
}
