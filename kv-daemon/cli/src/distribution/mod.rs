//! `kv carp distribution`: measures how evenly a shard map spreads keys, compared with the
//! algorithm in the CARP Internet-Draft of 1998 ("the draft"). A shard map hashes each key to a
//! slot, and assigns each slot to a member (a cluster).
//!
//! The command needs no server. It reads a shard map from a file, or makes one for the given
//! weights. It generates keys of each family (a naming pattern, such as URLs or UUIDs), and assigns
//! them to members in three ways: by the map, by the draft and by consistent hashing (`ring`). It
//! prints the result as text or JSON, and can also draw a chart (`charts`).

mod charts;
mod ring;

use std::fs;
use std::io::Write;

use carp::draft::ProxyArray;
use carp::spread::{KeyFamily, Spread};
use carp::{ClusterName, Member, ShardMap, SlotBits};
use serde_json::{Value, json};

use crate::args::{Chart, DistributionArgs, Format, KeyFamilyArg};
use crate::exit::CliError;
use crate::output::{self, Table};
use crate::session::Session;
use crate::shard_map;
use ring::Ring;

pub fn distribution(session: &Session, args: &DistributionArgs) -> Result<(), CliError> {
    let map = map_from_args(args)?;
    let placements = Placements::new(&map)?;
    let families: Vec<KeyFamily> = match args.family {
        Some(name) => vec![family_of(name)],
        None => KeyFamily::ALL.to_vec(),
    };
    let counts: Vec<KeyCounts> =
        families.iter().map(|family| placements.count_keys(*family, args.keys)).collect();
    if let Some(path) = &args.svg {
        let svg = match args.chart {
            Chart::Bars => charts::key_count_chart(&placements, &counts[0]),
            Chart::Bits => charts::hash_bits_chart(&placements, families[0], args.keys),
            Chart::Sizes => {
                charts::excess_load_chart(&loads_by_member_count(&families, args.keys)?, args.keys)
            }
        };
        fs::write(path, &svg).map_err(|error| CliError::file(path, error))?;
        session.print_note(format!("the chart is in {}", path.display()));
    }
    let mut out = output::stdout();
    match session.format {
        Format::Json => writeln!(out, "{}", as_json(&placements, &counts))?,
        Format::Plain => summary_table(&counts).write_as(Format::Plain, &mut out)?,
        Format::Table => {
            write_bars(&placements, &counts[0], &mut out)?;
            writeln!(out)?;
            summary_table(&counts).write_columns(&mut out)?;
        }
    }
    out.flush()?;
    Ok(())
}

/// Three ways to place keys on the same members: the shard map, the draft, and a hash ring.
pub struct Placements {
    map: ShardMap,
    draft: ProxyArray,
    ring: Ring,
    /// The members that get slots: name, weight, number of slots.
    members: Vec<(String, u64, u64)>,
    /// For each slot, the index of its owner in `members`.
    slot_owners: Vec<usize>,
}

/// How many keys of one family each member gets under each placement method (`by_*`), and how even
/// these counts are (`*_spread`).
pub struct KeyCounts {
    family: KeyFamily,
    key_count: u32,
    by_draft: Vec<u64>,
    by_map: Vec<u64>,
    by_ring: Vec<u64>,
    draft_spread: Spread,
    map_spread: Spread,
    ring_spread: Spread,
}

impl Placements {
    fn new(map: &ShardMap) -> Result<Placements, CliError> {
        let slot_counts = map.slot_counts();
        let members: Vec<(String, u64, u64)> = map
            .members()
            .iter()
            .zip(slot_counts)
            .filter(|(member, _)| 0 < member.effective_weight())
            .map(|(member, slots)| {
                (member.id.to_string(), member.effective_weight().into(), slots as u64)
            })
            .collect();
        let load_factors: Vec<(&str, u32)> =
            members.iter().map(|(name, weight, _)| (name.as_str(), *weight as u32)).collect();
        let draft =
            ProxyArray::new(&load_factors).map_err(|error| CliError::other(error.to_string()))?;
        let names: Vec<&str> = members.iter().map(|(name, _, _)| name.as_str()).collect();
        let slot_owners = shard_map::slot_owner_indexes(map, &names).ok_or_else(|| {
            CliError::other("a draining member still owns slots; use a map without such members")
        })?;
        let weighted_names: Vec<(&str, u64)> =
            members.iter().map(|(name, weight, _)| (name.as_str(), *weight)).collect();
        Ok(Placements {
            draft,
            ring: Ring::new(&weighted_names),
            slot_owners,
            map: map.clone(),
            members,
        })
    }

    fn count_keys(&self, family: KeyFamily, key_count: u32) -> KeyCounts {
        let mut by_draft = vec![0; self.members.len()];
        let mut by_map = vec![0; self.members.len()];
        let mut by_ring = by_map.clone();
        for number in 0..key_count {
            let key = family.key(number);
            by_draft[self.owner_by_draft(&key)] += 1;
            by_map[self.owner_by_map(&key)] += 1;
            by_ring[self.ring.owner(&key)] += 1;
        }
        let weights: Vec<u64> = self.members.iter().map(|(_, weight, _)| *weight).collect();
        let slot_counts: Vec<u64> = self.members.iter().map(|(_, _, slots)| *slots).collect();
        let spread = |counts: &[u64], expected: &[u64]| {
            Spread::of(counts, expected).expect("there are keys, and a member with weight")
        };
        let against_weights = spread(&by_map, &weights);
        // Chi-square and its p-value test whether keys fall into slots at random. For this test, a
        // member's expected key count must come from its number of slots, not from its weight. The
        // map rounds each member's share to whole slots, and the test would mistake that rounding
        // for a bad hash.
        let against_slots = spread(&by_map, &slot_counts);
        let map_spread =
            Spread { chi2: against_slots.chi2, p_value: against_slots.p_value, ..against_weights };
        KeyCounts {
            family,
            key_count,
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
        self.slot_owners[usize::from(self.map.slot(key).0)]
    }

    /// The number of keys a member should get by its weight.
    fn expected_key_count(&self, member_index: usize, key_count: u32) -> f64 {
        let total_weight: u64 = self.members.iter().map(|(_, weight, _)| weight).sum();
        f64::from(key_count) * self.members[member_index].1 as f64 / total_weight as f64
    }
}

/// The load of the busiest of `member_count` members, under each placement method. The load is the
/// member's key count divided by its expected key count: 1.1 means 10% too many keys. Each load is
/// that of the worst key family.
struct LoadByMemberCount {
    member_count: usize,
    by_draft: f64,
    /// Plain rendezvous hashing: each slot goes to its top-ranked member, without the shard map's
    /// quotas on the number of slots per member.
    by_rendezvous: f64,
    by_map: f64,
}

fn loads_by_member_count(
    families: &[KeyFamily],
    key_count: u32,
) -> Result<Vec<LoadByMemberCount>, CliError> {
    const MEMBER_COUNTS: [usize; 10] = [3, 4, 6, 8, 12, 16, 24, 32, 48, 64];
    let load_of = |member_count: usize| {
        let map = map_from_weights(&vec![1; member_count])?;
        let mut placements = Placements::new(&map)?;
        let mut load =
            LoadByMemberCount { member_count, by_draft: 0.0, by_rendezvous: 0.0, by_map: 0.0 };
        let counts: Vec<KeyCounts> =
            families.iter().map(|family| placements.count_keys(*family, key_count)).collect();
        for counts in &counts {
            load.by_draft = load.by_draft.max(counts.draft_spread.max_over_expected);
            load.by_map = load.by_map.max(counts.map_spread.max_over_expected);
        }
        let top_ranked_member = |slot| {
            let top_id = &map.rank(slot, 1)[0].id;
            map.members().iter().position(|member| member.id == *top_id)
        };
        let rendezvous_owners: Option<Vec<usize>> =
            map.slot_bits().all_slots().map(top_ranked_member).collect();
        placements.slot_owners = rendezvous_owners.expect("the ranking contains only members");
        for family in families {
            let counts = placements.count_keys(*family, key_count);
            load.by_rendezvous = load.by_rendezvous.max(counts.map_spread.max_over_expected);
        }
        Ok(load)
    };
    MEMBER_COUNTS.into_iter().map(load_of).collect()
}

fn map_from_args(args: &DistributionArgs) -> Result<ShardMap, CliError> {
    match &args.map {
        Some(path) => shard_map::read_map_file("--map", path, None),
        None if args.weights.is_empty() => map_from_weights(&vec![1; args.members as usize]),
        None => map_from_weights(&args.weights),
    }
}

fn map_from_weights(weights: &[u32]) -> Result<ShardMap, CliError> {
    let member = |(number, weight): (usize, &u32)| {
        let id = ClusterName::new(format!("cluster-{}", number + 1)).expect("the name is valid");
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
        KeyFamilyArg::Random => KeyFamily::RandomHex,
        KeyFamilyArg::Uuid => KeyFamily::Uuid,
        KeyFamilyArg::Email => KeyFamily::Email,
        KeyFamilyArg::Dated => KeyFamily::Timestamped,
        KeyFamilyArg::Binary => KeyFamily::Binary,
    }
}

/// Draws two bars for each member: its key count under the draft and under the map. `|` marks the
/// expected count.
fn write_bars(
    placements: &Placements,
    counts: &KeyCounts,
    out: &mut impl Write,
) -> std::io::Result<()> {
    const WIDTH: usize = 26;
    let member_count = placements.members.len();
    let largest_count = counts.by_draft.iter().chain(&counts.by_map).max().map_or(1, |most| *most);
    let expected: Vec<f64> =
        (0..member_count).map(|at| placements.expected_key_count(at, counts.key_count)).collect();
    let cells_per_key =
        WIDTH as f64 / expected.iter().copied().fold(largest_count as f64, f64::max);
    let name_width = placements.members.iter().map(|(name, _, _)| name.chars().count()).max();
    let name_width = name_width.unwrap_or(0);
    writeln!(
        out,
        "{} keys of the family `{}`, relative to the expected number, which is marked by |",
        counts.key_count,
        counts.family.name()
    )?;
    writeln!(out, "{:name_width$}  {:WIDTH$}          shard map", "", "draft of 1998")?;
    for (at, (name, _, _)) in placements.members.iter().enumerate() {
        let column = |count: u64| {
            let bar = bar(count as f64 * cells_per_key, expected[at] * cells_per_key, WIDTH);
            format!("{bar} {:6.3}", count as f64 / expected[at])
        };
        let (by_draft, by_map) = (column(counts.by_draft[at]), column(counts.by_map[at]));
        writeln!(out, "{name:name_width$}  {by_draft}   {by_map}")?;
    }
    Ok(())
}

/// A bar of `length` cells, drawn in eighths of a cell, with a `|` in the cell at `mark`.
fn bar(length: f64, mark: f64, width: usize) -> String {
    const EIGHTHS: [char; 8] = [' ', '▏', '▎', '▍', '▌', '▋', '▊', '▉'];
    let mark = (mark as usize).min(width - 1);
    let cell = |at: usize| {
        let filled_eighths = ((length - at as f64) * 8.0).round().clamp(0.0, 8.0) as usize;
        match filled_eighths {
            _ if at == mark => '|',
            8 => '█',
            part => EIGHTHS[part],
        }
    };
    (0..width).map(cell).collect()
}

fn summary_table(counts: &[KeyCounts]) -> Table {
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
        table.add_row([
            family.name().to_owned(),
            format!("{:.3}", draft.max_over_expected),
            format!("{:.3}", draft.min_over_expected),
            format!("{:.0}", draft.chi2),
            format!("{:.4}", map.max_over_expected),
            format!("{:.4}", map.min_over_expected),
            format!("{:.1}", map.chi2),
            format!("{:.4}", map.p_value),
            format!("{:.3}", ring.max_over_expected),
            format!("{:.3}", ring.min_over_expected),
        ]);
    }
    table
}

fn as_json(placements: &Placements, counts: &[KeyCounts]) -> Value {
    let method_json = |counts: &[u64], spread: &Spread| {
        json!({
            "keys": counts,
            "max_over_mean": spread.max_over_expected,
            "min_over_mean": spread.min_over_expected,
            "chi2": spread.chi2,
            "p": spread.p_value,
        })
    };
    let members: Vec<Value> = placements
        .members
        .iter()
        .map(|(id, weight, slots)| json!({"id": id, "weight": weight, "slots": slots}))
        .collect();
    let families: Vec<Value> = counts
        .iter()
        .map(|counts| {
            json!({
                "family": counts.family.name(),
                "draft": method_json(&counts.by_draft, &counts.draft_spread),
                "shard_map": method_json(&counts.by_map, &counts.map_spread),
                "ring": method_json(&counts.by_ring, &counts.ring_spread),
            })
        })
        .collect();
    json!({"keys": counts[0].key_count, "members": members, "families": families})
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_key_is_placed_once_by_each_method() {
        let placements = Placements::new(&map_from_weights(&[1, 3]).unwrap()).unwrap();
        let counts = placements.count_keys(KeyFamily::Counter, 10_000);
        assert_eq!(counts.by_draft.iter().sum::<u64>(), 10_000);
        assert_eq!(counts.by_map.iter().sum::<u64>(), 10_000);
        assert_eq!(counts.by_ring.iter().sum::<u64>(), 10_000);
        assert_eq!(
            (placements.expected_key_count(0, 10_000), placements.expected_key_count(1, 10_000)),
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
