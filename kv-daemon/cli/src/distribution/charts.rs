//! The charts of `kv carp distribution`. They compare how two methods spread keys over members
//! (clusters): our shard map ("the map") and the CARP Internet-Draft of 1998 ("the draft").
//!
//! The CSS classes `a`, `b` and `c` set the color of a method: `a` is the draft, `b` is the map,
//! and `c` is the map without its quotas. (A quota limits how many slots, or hash buckets of keys,
//! one member gets.)

use std::collections::BTreeMap;

use carp::draft::key_hash;
use carp::spread::KeyFamily;

use super::{KeyCounts, LoadByMemberCount, Placements};
use crate::svg::{Anchor, MEMBER_COLOR_COUNT, Svg, WIDTH, grid_step, with_commas};

/// The area of a plot within its chart.
struct PlotArea {
    left: f64,
    right: f64,
    top: f64,
    bottom: f64,
}

const PLOT_AREA: PlotArea = PlotArea { left: 70.0, right: WIDTH - 20.0, top: 100.0, bottom: 340.0 };

/// A bar chart of each member's key count under the draft and under the map, with a line at the
/// member's expected count.
pub fn key_count_chart(placements: &Placements, counts: &KeyCounts) -> String {
    let members = &placements.members;
    let title = format!(
        "{} keys of the family \u{201c}{}\u{201d} on {} clusters",
        with_commas(counts.key_count.into()),
        counts.family.name(),
        members.len()
    );
    let mut svg = Svg::new(WIDTH, 380.0, &title);
    svg.text("strong", Anchor::Start, PLOT_AREA.left, 26.0, &title);
    let legend =
        [("a", "CARP draft, 1998", &counts.draft_spread), ("b", "shard map", &counts.map_spread)];
    for (row, (class, name, spread)) in legend.into_iter().enumerate() {
        let y = 52.0 + 20.0 * row as f64;
        svg.rect(class, PLOT_AREA.left, y - 10.0, 12.0, 12.0);
        let text = format!(
            "{name}: the busiest gets {:.3} of its share, the least busy {:.3}; chi-square {}",
            spread.max_over_expected,
            spread.min_over_expected,
            with_commas(spread.chi2.round() as u64)
        );
        svg.text("", Anchor::Start, PLOT_AREA.left + 20.0, y, text);
    }

    let expected_keys = |member: usize| placements.expected_key_count(member, counts.key_count);
    let largest_count = counts.by_draft.iter().chain(&counts.by_map).max();
    let axis_max =
        (0..members.len()).map(expected_keys).fold(*largest_count.unwrap_or(&1) as f64, f64::max)
            * 1.05;
    let y_of = |keys: f64| PLOT_AREA.bottom - (PLOT_AREA.bottom - PLOT_AREA.top) * keys / axis_max;
    let step = grid_step(axis_max / 4.0);
    for line in 0..=(axis_max / step) as u32 {
        let keys = f64::from(line) * step;
        let class = if line == 0 { "axis" } else { "grid" };
        svg.line(class, (PLOT_AREA.left, y_of(keys)), (PLOT_AREA.right, y_of(keys)));
        let label = with_commas(keys as u64);
        svg.text("soft", Anchor::End, PLOT_AREA.left - 8.0, y_of(keys) + 4.0, label);
    }

    let group_width = (PLOT_AREA.right - PLOT_AREA.left) / members.len() as f64;
    let label_interval = members.len().div_ceil(10);
    let is_weighted = members.iter().any(|(_, weight, _)| *weight != members[0].1);
    for (index, (name, weight, _)) in members.iter().enumerate() {
        let left = PLOT_AREA.left + group_width * index as f64;
        let bar_width = group_width * 0.36;
        for (class, x, keys) in [
            ("a", left + group_width * 0.12, counts.by_draft[index]),
            ("b", left + group_width * 0.52, counts.by_map[index]),
        ] {
            let y = y_of(keys as f64);
            svg.rect(class, x, y, bar_width, PLOT_AREA.bottom - y);
        }
        if index % label_interval == 0 {
            let middle = left + group_width / 2.0;
            svg.text("soft", Anchor::Middle, middle, PLOT_AREA.bottom + 18.0, name);
            if is_weighted {
                let text = format!("weight {weight}");
                svg.text("soft", Anchor::Middle, middle, PLOT_AREA.bottom + 34.0, text);
            }
        }
    }
    // Draw the line of the expected count over the bars. Neighboring members with the same expected
    // count share one line.
    let mut line_start = 0;
    for line_end in 1..=members.len() {
        if line_end == members.len() || expected_keys(line_end) != expected_keys(line_start) {
            let x_of = |index: usize| PLOT_AREA.left + group_width * index as f64;
            svg.line(
                "ideal",
                (x_of(line_start), y_of(expected_keys(line_start))),
                (x_of(line_end), y_of(expected_keys(line_start))),
            );
            line_start = line_end;
        }
    }
    svg.finish()
}

/// Shows how a key's owner depends on the last ten bits of the key's hash. Draws one grid for the
/// draft and one for the map. Each grid has 1,024 squares, one for each value of these bits.
pub fn hash_bits_chart(placements: &Placements, family: KeyFamily, key_count: u32) -> String {
    const SQUARES_PER_SIDE: usize = 32;
    const SQUARE_WIDTH: f64 = 11.0;
    let member_count = placements.members.len();
    // For each value of the last ten bits, how many keys each member gets.
    let mut by_draft = vec![vec![0u64; member_count]; SQUARES_PER_SIDE * SQUARES_PER_SIDE];
    let mut by_map = by_draft.clone();
    for number in 0..key_count {
        let key = family.key(number);
        let low_bits = key_hash(&key) as usize % (SQUARES_PER_SIDE * SQUARES_PER_SIDE);
        by_draft[low_bits][placements.owner_by_draft(&key)] += 1;
        by_map[low_bits][placements.owner_by_map(&key)] += 1;
    }
    let title = "Which cluster owns a key, by the last ten bits of its hash";
    let mut svg = Svg::new(WIDTH, 500.0, title);
    let text = format!(
        "{} keys of the family \u{201c}{}\u{201d} on {member_count} clusters. Each square stands for all keys \
         whose hashes end in the same ten bits.",
        with_commas(key_count.into()),
        family.name()
    );
    svg.text("strong", Anchor::Start, 40.0, 26.0, title);
    svg.text("soft", Anchor::Start, 40.0, 48.0, text);
    let text = "The color shows which cluster owns most of these keys: the stronger, the larger its share.";
    let color_note =
        if MEMBER_COLOR_COUNT < member_count { " Colors repeat after eight clusters." } else { "" };
    svg.text("soft", Anchor::Start, 40.0, 66.0, format!("{text}{color_note}"));
    for (left, class, name, counts_by_bits) in [
        (40.0, "a", "CARP draft, 1998", by_draft),
        (WIDTH - 40.0 - SQUARES_PER_SIDE as f64 * SQUARE_WIDTH, "b", "shard map", by_map),
    ] {
        // The main owner of a square is the member that owns the most keys in that square.
        let (mut main_owner_keys, mut total_keys) = (0, 0);
        // Squares of the same color and opacity are drawn together, which keeps the file small.
        let mut squares: BTreeMap<(usize, u64), Vec<(f64, f64)>> = BTreeMap::new();
        for (low_bits, keys_per_member) in counts_by_bits.iter().enumerate() {
            let square_keys: u64 = keys_per_member.iter().sum();
            let largest_count = keys_per_member.iter().copied().max().unwrap_or(0);
            (main_owner_keys, total_keys) =
                (main_owner_keys + largest_count, total_keys + square_keys);
            let Some(owner) = keys_per_member
                .iter()
                .position(|count| 0 < largest_count && *count == largest_count)
            else {
                continue;
            };
            let corner = (
                left + (low_bits % SQUARES_PER_SIDE) as f64 * SQUARE_WIDTH,
                112.0 + (low_bits / SQUARES_PER_SIDE) as f64 * SQUARE_WIDTH,
            );
            let share = largest_count as f64 / square_keys as f64;
            let opacity_tenths = (10.0 * share).ceil() as u64;
            squares.entry((owner % MEMBER_COLOR_COUNT, opacity_tenths)).or_default().push(corner);
        }
        for ((color, opacity_tenths), corners) in squares {
            let class = format!("owner-{color}");
            svg.squares(&class, opacity_tenths as f64 / 10.0, SQUARE_WIDTH - 1.0, &corners);
        }
        svg.text(class, Anchor::Start, left, 98.0, name);
        let percent = 100.0 * main_owner_keys as f64 / total_keys.max(1) as f64;
        let text = format!("{percent:.1} % of the keys belong to the main owner of their square");
        svg.text(
            "soft",
            Anchor::Start,
            left,
            112.0 + SQUARES_PER_SIDE as f64 * SQUARE_WIDTH + 20.0,
            text,
        );
    }
    svg.finish()
}

/// A line chart of how far the busiest member exceeds its fair share of keys, for different numbers
/// of members.
pub fn excess_load_chart(loads: &[LoadByMemberCount], key_count: u32) -> String {
    let title = "How far the busiest cluster exceeds its share";
    let mut svg = Svg::new(WIDTH, 400.0, title);
    let text = format!(
        "{} keys; for each number of clusters, the kind of key with the highest load",
        with_commas(key_count.into())
    );
    svg.text("strong", Anchor::Start, PLOT_AREA.left, 26.0, title);
    svg.text("soft", Anchor::Start, PLOT_AREA.left, 48.0, text);
    // Both axes are logarithmic. The y axis shows an excess from 0.1 % to about 300 %, and the x
    // axis shows 3 to 64 members.
    const LABELS_WIDTH: f64 = 130.0;
    let (top, right) = (80.0, PLOT_AREA.right - LABELS_WIDTH);
    let y_of = |excess: f64| {
        let height = PLOT_AREA.bottom - top;
        PLOT_AREA.bottom - height * (excess.max(1e-3).log10() + 3.0) / 3.5
    };
    let x_of = |member_count: usize| {
        let fraction = (member_count as f64 / 3.0).ln() / (64.0f64 / 3.0).ln();
        PLOT_AREA.left + 15.0 + (right - PLOT_AREA.left - 30.0) * fraction
    };
    for (excess, label) in [(0.001, "0.1 %"), (0.01, "1 %"), (0.1, "10 %"), (1.0, "100 %")] {
        let class = if excess == 0.001 { "axis" } else { "grid" };
        svg.line(class, (PLOT_AREA.left, y_of(excess)), (right, y_of(excess)));
        svg.text("soft", Anchor::End, PLOT_AREA.left - 8.0, y_of(excess) + 4.0, label);
    }
    for load in loads {
        let (x, y) = (x_of(load.member_count), PLOT_AREA.bottom + 18.0);
        svg.text("soft", Anchor::Middle, x, y, load.member_count);
    }
    let middle = (PLOT_AREA.left + right) / 2.0;
    svg.text("soft", Anchor::Middle, middle, PLOT_AREA.bottom + 40.0, "clusters");
    let excess_by = |load_of_method: fn(&LoadByMemberCount) -> f64| {
        loads.iter().map(load_of_method).map(|it| it - 1.0)
    };
    for (class, name, excess) in [
        ("a", "CARP draft, 1998", excess_by(|load| load.by_draft)),
        ("c", "without quotas", excess_by(|load| load.by_rendezvous)),
        ("b", "shard map", excess_by(|load| load.by_map)),
    ] {
        let xs = loads.iter().map(|load| x_of(load.member_count));
        let points: Vec<(f64, f64)> = xs.zip(excess.map(y_of)).collect();
        svg.path(class, &points);
        points.iter().for_each(|(x, y)| svg.dot(class, *x, *y));
        if let Some((x, y)) = points.last() {
            svg.text(class, Anchor::Start, x + 12.0, y + 4.0, name);
        }
    }
    svg.finish()
}
