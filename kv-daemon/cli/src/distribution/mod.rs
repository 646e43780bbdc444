//! `kv carp distribution`: measures how evenly a shard map spreads keys, compared with the
//! algorithm in the CARP Internet-Draft of 1998 ("the draft"). A shard map hashes each key to a
//! slot, and assigns each slot to a member (a cluster).
//!
//! Takes a shard map from a file, or makes one for the given weights. Generates keys of each family
//! (a naming pattern, such as URLs or UUIDs), and places them by the map, by the draft and by
//! consistent hashing (`ring`). Prints the result as text or JSON, or draws a chart (`charts`).
//! Needs no server.

mod charts;
mod ring;

use std::fs;
use std::io::Write;

use carp::draft::ProxyArray;
use carp::spread::{KeyFamily, Spread};
use carp::{Member, MemberId, ShardMap, SlotBits};
use serde_json::{Value, json};

use crate::args::{Chart, DistributionArgs, Format, KeyFamilyArg};
use crate::exit::CliError;
use crate::output::{self, Table};
use crate::session::Session;
use crate::shard_map;
use ring::Ring;

pub fn distribution(session: &Session, args: &DistributionArgs) -> Result<(), CliError> {
    let map = map_of(args)?;
    let placement = Placement::new(&map)?;
    let families: Vec<KeyFamily> = match args.family {
        Some(name) => vec![family_of(name)],
        None => KeyFamily::ALL.to_vec(),
    };
    let counts: Vec<KeyCounts> =
        families.iter().map(|family| placement.count(*family, args.keys)).collect();
    if let Some(path) = &args.svg {
        let svg = match args.chart {
            Chart::Bars => charts::bars(&placement, &counts[0]),
            Chart::Bits => charts::owners_by_hash_bits(&placement, families[0], args.keys),
            Chart::Sizes => charts::sizes(&loads_by_member_count(&families, args.keys)?, args.keys),
        };
        fs::write(path, &svg).map_err(|error| CliError::file(path, error))?;
        session.note(format!("the chart is in {}", path.display()));
    }
    let mut out = output::stdout();
    match session.format {
        Format::Json => writeln!(out, "{}", as_json(&placement, &counts))?,
        Format::Plain => summary(&counts).show(Format::Plain, &mut out)?,
        Format::Table => {
            write_bars(&placement, &counts[0], &mut out)?;
            writeln!(out)?;
            summary(&counts).write_columns(&mut out)?;
        }
    }
    out.flush()?;
    Ok(())
}

/// Three ways to place keys on the same members: the shard map, the draft, and a hash ring.
pub struct Placement {
    map: ShardMap,
    draft: ProxyArray,
    ring: Ring,
    /// The members that get slots: name, weight, number of slots.
    members: Vec<(String, u64, u64)>,
    /// For each slot the index of its owner in `members`.
    owners: Vec<usize>,
}

/// How many keys of one family each member gets under each placement method (`by_*`), and how even
/// these counts are (`*_spread`).
pub struct KeyCounts {
    family: KeyFamily,
    keys: u32,
    by_draft: Vec<u64>,
    by_map: Vec<u64>,
    by_ring: Vec<u64>,
    draft_spread: Spread,
    map_spread: Spread,
    ring_spread: Spread,
}

impl Placement {
    fn new(map: &ShardMap) -> Result<Placement, CliError> {
        let slots = map.slot_counts();
        let members: Vec<(String, u64, u64)> = map
            .members()
            .iter()
            .zip(slots)
            .filter(|(member, _)| 0 < member.effective_weight())
            .map(|(member, slots)| {
                (member.id.to_string(), member.effective_weight().into(), slots as u64)
            })
            .collect();
        let loads: Vec<(&str, u32)> =
            members.iter().map(|(name, weight, _)| (name.as_str(), *weight as u32)).collect();
        let draft = ProxyArray::new(&loads).map_err(|error| CliError::other(error.to_string()))?;
        let names: Vec<&str> = members.iter().map(|(name, _, _)| name.as_str()).collect();
        let owners = shard_map::slot_owners(map, &names).ok_or_else(|| {
            CliError::other("a draining member still owns slots; use a map without such members")
        })?;
        let weighted: Vec<(&str, u64)> =
            members.iter().map(|(name, weight, _)| (name.as_str(), *weight)).collect();
        Ok(Placement { draft, ring: Ring::new(&weighted), owners, map: map.clone(), members })
    }

    fn count(&self, family: KeyFamily, keys: u32) -> KeyCounts {
        let mut by_draft = vec![0; self.members.len()];
        let mut by_map = vec![0; self.members.len()];
        let mut by_ring = by_map.clone();
        for number in 0..keys {
            let key = family.key(number);
            by_draft[self.owner_by_draft(&key)] += 1;
            by_map[self.owner_by_map(&key)] += 1;
            by_ring[self.ring.owner(&key)] += 1;
        }
        let weights: Vec<u64> = self.members.iter().map(|(_, weight, _)| *weight).collect();
        let slots: Vec<u64> = self.members.iter().map(|(_, _, slots)| *slots).collect();
        let spread = |counts: &[u64], expected: &[u64]| {
            Spread::of(counts, expected).expect("there are keys, and a member with weight")
        };
        let against_weights = spread(&by_map, &weights);
        // Chi-square and its p-value test whether keys fall into slots at random. So they compare a
        // member's key count with its number of slots, not with its weight.
        let against_slots = spread(&by_map, &slots);
        let map_spread = Spread { chi2: against_slots.chi2, p: against_slots.p, ..against_weights };
        KeyCounts {
            family,
            keys,
            draft_spread: spread(&by_draft, &weights),
            map_spread,
            ring_spread: spread(&by_ring, &weights),
            by_draft,
            by_map,
            by_ring,
        }
    }

    /// The index in `members` of the owner of a key.
    fn owner_by_draft(&self, key: &[u8]) -> usize {
        let owner = self.draft.owner(key);
        let index = self.draft.members().iter().position(|member| std::ptr::eq(member, owner));
        index.expect("the owner is a member")
    }

    fn owner_by_map(&self, key: &[u8]) -> usize {
        self.owners[usize::from(self.map.slot(key).0)]
    }

    /// The number of keys a member should get by its weight.
    fn expected(&self, member: usize, keys: u32) -> f64 {
        let total_weight: u64 = self.members.iter().map(|(_, weight, _)| weight).sum();
        f64::from(keys) * self.members[member].1 as f64 / total_weight as f64
    }
}

/// The load of the busiest member, for a given number of members and each placement method. The
/// load is the member's key count divided by its fair share, in the worst key family.
struct LoadByMemberCount {
    members: usize,
    draft: f64,
    /// Plain rendezvous hashing: each slot goes to its top-ranked member, without the shard map's
    /// quotas on the number of slots per member.
    rendezvous: f64,
    map: f64,
}

fn loads_by_member_count(
    families: &[KeyFamily],
    keys: u32,
) -> Result<Vec<LoadByMemberCount>, CliError> {
    const MEMBER_COUNTS: [usize; 10] = [3, 4, 6, 8, 12, 16, 24, 32, 48, 64];
    let load_of = |members: usize| {
        let map = map_of_weights(&vec![1; members])?;
        let mut placement = Placement::new(&map)?;
        let mut load = LoadByMemberCount { members, draft: 0.0, rendezvous: 0.0, map: 0.0 };
        let counts: Vec<KeyCounts> =
            families.iter().map(|family| placement.count(*family, keys)).collect();
        for counts in &counts {
            load.draft = load.draft.max(counts.draft_spread.max_over_expected);
            load.map = load.map.max(counts.map_spread.max_over_expected);
        }
        let best = |slot| {
            let best = &map.rank(slot, 1)[0].id;
            map.members().iter().position(|member| member.id == *best)
        };
        let ranked: Option<Vec<usize>> = map.slots().all().map(best).collect();
        placement.owners = ranked.expect("the ranking contains only members");
        for family in families {
            let counts = placement.count(*family, keys);
            load.rendezvous = load.rendezvous.max(counts.map_spread.max_over_expected);
        }
        Ok(load)
    };
    MEMBER_COUNTS.into_iter().map(load_of).collect()
}

fn map_of(args: &DistributionArgs) -> Result<ShardMap, CliError> {
    match &args.map {
        Some(path) => shard_map::read_file(path, None),
        None if args.weights.is_empty() => map_of_weights(&vec![1; args.members as usize]),
        None => map_of_weights(&args.weights),
    }
}

fn map_of_weights(weights: &[u32]) -> Result<ShardMap, CliError> {
    let member = |(number, weight): (usize, &u32)| {
        let id = MemberId::new(format!("cluster-{}", number + 1)).expect("the name is valid");
        Member { weight: *weight, ..Member::new(id, Vec::new()) }
    };
    let members = weights.iter().enumerate().map(member).collect();
    ShardMap::with_members("kv", SlotBits::DEFAULT, 0, members)
        .map_err(|error| CliError::usage(error.to_string()))
}

fn family_of(name: KeyFamilyArg) -> KeyFamily {
    match name {
        KeyFamilyArg::Counter => KeyFamily::Counter,
        KeyFamilyArg::Url => KeyFamily::Url,
        KeyFamilyArg::Random => KeyFamily::Random,
        KeyFamilyArg::Uuid => KeyFamily::Uuid,
        KeyFamilyArg::Email => KeyFamily::Email,
        KeyFamilyArg::Dated => KeyFamily::Dated,
        KeyFamilyArg::Binary => KeyFamily::Binary,
    }
}

/// Draws two bars for each member: its key count under the draft and under the map. `|` marks the
/// expected count.
fn write_bars(
    placement: &Placement,
    counts: &KeyCounts,
    out: &mut impl Write,
) -> std::io::Result<()> {
    const WIDTH: usize = 26;
    let members = placement.members.len();
    let largest = counts.by_draft.iter().chain(&counts.by_map).max().map_or(1, |most| *most);
    let expected: Vec<f64> = (0..members).map(|at| placement.expected(at, counts.keys)).collect();
    let scale = WIDTH as f64 / expected.iter().copied().fold(largest as f64, f64::max);
    let name_width = placement.members.iter().map(|(name, _, _)| name.chars().count()).max();
    let name_width = name_width.unwrap_or(0);
    writeln!(
        out,
        "{} keys of the family `{}`, relative to the expected number, which is marked by |",
        counts.keys,
        counts.family.name()
    )?;
    writeln!(out, "{:name_width$}  {:WIDTH$}          shard map", "", "draft of 1998")?;
    for (at, (name, _, _)) in placement.members.iter().enumerate() {
        let column = |count: u64| {
            let bar = bar(count as f64 * scale, expected[at] * scale, WIDTH);
            format!("{bar} {:6.3}", count as f64 / expected[at])
        };
        let (draft, by_map) = (column(counts.by_draft[at]), column(counts.by_map[at]));
        writeln!(out, "{name:name_width$}  {draft}   {by_map}")?;
    }
    Ok(())
}

/// A bar of `length` cells, drawn in eighths of a cell, with a `|` in the cell at `mark`.
fn bar(length: f64, mark: f64, width: usize) -> String {
    const EIGHTHS: [char; 8] = [' ', '▏', '▎', '▍', '▌', '▋', '▊', '▉'];
    let mark = (mark as usize).min(width - 1);
    let cell = |at: usize| {
        let filled = ((length - at as f64) * 8.0).round().clamp(0.0, 8.0) as usize;
        match filled {
            _ if at == mark => '|',
            8 => '█',
            part => EIGHTHS[part],
        }
    };
    (0..width).map(cell).collect()
}

fn summary(counts: &[KeyCounts]) -> Table {
    let mut table = Table::new(&[
        "family",
        ">draft max/expected",
        ">min/expected",
        ">chi2",
        ">map max/expected",
        ">min/expected",
        ">chi2",
        ">p",
        ">ring max/expected",
        ">min/expected",
    ]);
    for KeyCounts { family, draft_spread: draft, map_spread: map, ring_spread: ring, .. } in counts
    {
        table.row([
            family.name().to_owned(),
            format!("{:.3}", draft.max_over_expected),
            format!("{:.3}", draft.min_over_expected),
            format!("{:.0}", draft.chi2),
            format!("{:.4}", map.max_over_expected),
            format!("{:.4}", map.min_over_expected),
            format!("{:.1}", map.chi2),
            format!("{:.4}", map.p),
            format!("{:.3}", ring.max_over_expected),
            format!("{:.3}", ring.min_over_expected),
        ]);
    }
    table
}

fn as_json(placement: &Placement, counts: &[KeyCounts]) -> Value {
    let spread = |counts: &[u64], spread: &Spread| {
        json!({
            "keys": counts,
            "max_over_mean": spread.max_over_expected,
            "min_over_mean": spread.min_over_expected,
            "chi2": spread.chi2,
            "p": spread.p,
        })
    };
    let members: Vec<Value> = placement
        .members
        .iter()
        .map(|(id, weight, slots)| json!({"id": id, "weight": weight, "slots": slots}))
        .collect();
    let families: Vec<Value> = counts
        .iter()
        .map(|counts| {
            json!({
                "family": counts.family.name(),
                "draft": spread(&counts.by_draft, &counts.draft_spread),
                "shard_map": spread(&counts.by_map, &counts.map_spread),
                "ring": spread(&counts.by_ring, &counts.ring_spread),
            })
        })
        .collect();
    json!({"keys": counts[0].keys, "members": members, "families": families})
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_key_is_placed_once_by_each_method() {
        let placement = Placement::new(&map_of_weights(&[1, 3]).unwrap()).unwrap();
        let counts = placement.count(KeyFamily::Counter, 10_000);
        assert_eq!(counts.by_draft.iter().sum::<u64>(), 10_000);
        assert_eq!(counts.by_map.iter().sum::<u64>(), 10_000);
        assert_eq!(counts.by_ring.iter().sum::<u64>(), 10_000);
        assert_eq!(
            (placement.expected(0, 10_000), placement.expected(1, 10_000)),
            (2_500.0, 7_500.0)
        );
        assert!((0.95..1.05).contains(&(counts.by_map[1] as f64 / 7_500.0)));
    }

    #[test]
    fn a_bar_has_the_right_length_and_shows_its_mark() {
        assert_eq!(bar(2.5, 3.0, 5), "██▌| ");
        assert_eq!(bar(5.0, 3.9, 5), "███|█");
        assert_eq!(bar(0.0, 9.0, 3), "  |");
    }
}
