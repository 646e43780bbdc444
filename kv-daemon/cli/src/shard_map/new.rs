//! `kv carp new`: prints a new shard map, which says which cluster owns which keys. Servers load
//! such a map with their flag `--carp`.

use std::io::Write;

use carp::{ShardMap, SlotBits};
use serde_json::Value;

use super::ring::place_on_ring;
use crate::args::NewArgs;
use crate::exit::CliError;
use crate::output;
use crate::session::Session;

pub fn new(session: &Session, args: NewArgs) -> Result<(), CliError> {
    let mut members = Vec::new();
    for spec in &args.members {
        let weight_spec = args.weights.iter().find(|weight| weight.name == spec.name);
        members.push(super::build_member(
            session,
            &spec.name,
            &spec.urls,
            weight_spec.map_or(1, |it| it.weight),
        )?);
    }
    if let Some(unmatched_weight) = args
        .weights
        .iter()
        .find(|weight| args.members.iter().all(|member| member.name != weight.name))
    {
        return Err(CliError::usage(format!(
            "--weight {}: there is no --member with this name",
            unmatched_weight.name
        )));
    }
    let map = ShardMap::with_members(&args.name, SlotBits::DEFAULT, 0, members)
        .map_err(|error| CliError::usage(error.to_string()))?;
    let map = if args.ring { place_on_ring(&map, &args)? } else { map };
    let mut out = output::stdout();
    out.write_all(pretty_json(&map).as_bytes())?;
    out.flush()?;
    Ok(())
}

/// The shard map as JSON, indented for people.
pub fn pretty_json(map: &ShardMap) -> String {
    let json: Value = serde_json::from_str(&map.to_json()).expect("`to_json` writes JSON");
    format!("{json:#}\n")
}
