//! The charts of `kv carp distribution`. They compare how two methods spread keys over members
//! (clusters): our shard map ("the map") and the CARP Internet-Draft of 1998 ("the draft").

use std::collections::BTreeMap;

use carp::draft::key_hash;
use carp::spread::KeyFamily;

use super::{KeyCounts, LoadByMemberCount, Placement};
use crate::svg::{Anchor, COLORS, Svg, WIDTH, grid_step, with_commas};

/// The area of a plot within its chart.
struct Frame {
    left: f64,
    right: f64,
    top: f64,
    bottom: f64,
}

const FRAME: Frame = Frame { left: 70.0, right: WIDTH - 20.0, top: 100.0, bottom: 340.0 };

/// A bar chart of each member's key count under the draft and under the map, with a line at the
/// member's expected count.
pub fn bars(placement: &Placement, counts: &KeyCounts) -> String {
    let members = &placement.members;
    let title = format!(
        "{} keys of the family \u{201c}{}\u{201d} on {} clusters",
        with_commas(counts.keys.into()),
        counts.family.name(),
        members.len()
    );
    let mut svg = Svg::new(WIDTH, 380.0, &title);
    svg.text("strong", Anchor::Start, FRAME.left, 26.0, &title);
    let legend =
        [("a", "CARP draft, 1998", &counts.draft_spread), ("b", "shard map", &counts.map_spread)];
    for (row, (class, name, spread)) in legend.into_iter().enumerate() {
        let y = 52.0 + 20.0 * row as f64;
        svg.rect(class, FRAME.left, y - 10.0, 12.0, 12.0);
        let text = format!(
            "{name}: the busiest gets {:.3} of its share, the least busy {:.3}; chi-square {}",
            spread.max_over_expected,
            spread.min_over_expected,
            with_commas(spread.chi2.round() as u64)
        );
        svg.text("", Anchor::Start, FRAME.left + 20.0, y, text);
    }

    let expected = |at: usize| placement.expected(at, counts.keys);
    let largest = counts.by_draft.iter().chain(&counts.by_map).max();
    let axis_max =
        (0..members.len()).map(expected).fold(*largest.unwrap_or(&1) as f64, f64::max) * 1.05;
    let y_of = |keys: f64| FRAME.bottom - (FRAME.bottom - FRAME.top) * keys / axis_max;
    let step = grid_step(axis_max / 4.0);
    for line in 0..=(axis_max / step) as u32 {
        let keys = f64::from(line) * step;
        let class = if line == 0 { "axis" } else { "grid" };
        svg.line(class, (FRAME.left, y_of(keys)), (FRAME.right, y_of(keys)));
        let label = with_commas(keys as u64);
        svg.text("soft", Anchor::End, FRAME.left - 8.0, y_of(keys) + 4.0, label);
    }

    let group_width = (FRAME.right - FRAME.left) / members.len() as f64;
    let label_interval = members.len().div_ceil(10);
    let is_weighted = members.iter().any(|(_, weight, _)| *weight != members[0].1);
    for (at, (name, weight, _)) in members.iter().enumerate() {
        let left = FRAME.left + group_width * at as f64;
        let bar_width = group_width * 0.36;
        for (class, x, keys) in [
            ("a", left + group_width * 0.12, counts.by_draft[at]),
            ("b", left + group_width * 0.52, counts.by_map[at]),
        ] {
            let y = y_of(keys as f64);
            svg.rect(class, x, y, bar_width, FRAME.bottom - y);
        }
        if at % label_interval == 0 {
            let middle = left + group_width / 2.0;
            svg.text("soft", Anchor::Middle, middle, FRAME.bottom + 18.0, name);
            if is_weighted {
                let text = format!("weight {weight}");
                svg.text("soft", Anchor::Middle, middle, FRAME.bottom + 34.0, text);
            }
        }
    }
    // Draw the line of the expected count over the bars. Neighboring members with the same expected
    // count share one line.
    let mut from = 0;
    for at in 1..=members.len() {
        if at == members.len() || expected(at) != expected(from) {
            let x_of = |at: usize| FRAME.left + group_width * at as f64;
            svg.line("ideal", (x_of(from), y_of(expected(from))), (x_of(at), y_of(expected(from))));
            from = at;
        }
    }
    svg.finish()
}

/// Shows how a key's owner depends on the last ten bits of the key's hash. Draws 1,024 squares for
/// the draft and 1,024 for the map, one for each value of these bits.
pub fn owners_by_hash_bits(placement: &Placement, family: KeyFamily, keys: u32) -> String {
    const SIDE: usize = 32;
    const CELL: f64 = 11.0;
    let members = placement.members.len();
    // For each value of the last ten bits, how many keys each member gets.
    let mut by_draft = vec![vec![0u64; members]; SIDE * SIDE];
    let mut by_map = by_draft.clone();
    for number in 0..keys {
        let key = family.key(number);
        let low_bits = key_hash(&key) as usize % (SIDE * SIDE);
        by_draft[low_bits][placement.owner_by_draft(&key)] += 1;
        by_map[low_bits][placement.owner_by_map(&key)] += 1;
    }
    let title = "Which cluster owns a key, by the last ten bits of its hash";
    let mut svg = Svg::new(WIDTH, 500.0, title);
    let text = format!(
        "{} keys of the family \u{201c}{}\u{201d} on {members} clusters. Each square stands for all keys \
         whose hashes end in the same ten bits.",
        with_commas(keys.into()),
        family.name()
    );
    svg.text("strong", Anchor::Start, 40.0, 26.0, title);
    svg.text("soft", Anchor::Start, 40.0, 48.0, text);
    let text = "The color shows which cluster owns most of these keys: the stronger, the larger its share.";
    let color_note = if COLORS < members { " Colors repeat after eight clusters." } else { "" };
    svg.text("soft", Anchor::Start, 40.0, 66.0, format!("{text}{color_note}"));
    for (left, class, name, counts_by_bits) in [
        (40.0, "a", "CARP draft, 1998", by_draft),
        (WIDTH - 40.0 - SIDE as f64 * CELL, "b", "shard map", by_map),
    ] {
        // The main owner of a square is the member with most of its keys.
        let (mut main_owner_keys, mut all_keys) = (0, 0);
        // Squares of the same color and opacity are drawn together, which keeps the file small.
        let mut squares: BTreeMap<(usize, u64), Vec<(f64, f64)>> = BTreeMap::new();
        for (at, owners) in counts_by_bits.iter().enumerate() {
            let total: u64 = owners.iter().sum();
            let largest_count = owners.iter().copied().max().unwrap_or(0);
            (main_owner_keys, all_keys) = (main_owner_keys + largest_count, all_keys + total);
            let Some(owner) =
                owners.iter().position(|count| 0 < largest_count && *count == largest_count)
            else {
                continue;
            };
            let corner = (left + (at % SIDE) as f64 * CELL, 112.0 + (at / SIDE) as f64 * CELL);
            let share = largest_count as f64 / total as f64;
            let opacity_tenths = (10.0 * share).ceil() as u64;
            squares.entry((owner % COLORS, opacity_tenths)).or_default().push(corner);
        }
        for ((owner, opacity_tenths), corners) in squares {
            let class = format!("owner-{owner}");
            svg.squares(&class, opacity_tenths as f64 / 10.0, CELL - 1.0, &corners);
        }
        svg.text(class, Anchor::Start, left, 98.0, name);
        let percent = 100.0 * main_owner_keys as f64 / all_keys.max(1) as f64;
        let text = format!("{percent:.1} % of the keys belong to the main owner of their square");
        svg.text("soft", Anchor::Start, left, 112.0 + SIDE as f64 * CELL + 20.0, text);
    }
    svg.finish()
}

/// A line chart of how far the busiest member exceeds its fair share of keys, for different numbers
/// of members.
pub fn sizes(sizes: &[LoadByMemberCount], keys: u32) -> String {
    let title = "How far the busiest cluster exceeds its share";
    let mut svg = Svg::new(WIDTH, 400.0, title);
    let text = format!(
        "{} keys; for each number of clusters, the kind of key with the highest load",
        with_commas(keys.into())
    );
    svg.text("strong", Anchor::Start, FRAME.left, 26.0, title);
    svg.text("soft", Anchor::Start, FRAME.left, 48.0, text);
    // Both axes are logarithmic: an excess of 0.1 % to about 300 %, and 3 to 64 members.
    const LABELS_WIDTH: f64 = 130.0;
    let (top, right) = (80.0, FRAME.right - LABELS_WIDTH);
    let y_of = |excess: f64| {
        let height = FRAME.bottom - top;
        FRAME.bottom - height * (excess.max(1e-3).log10() + 3.0) / 3.5
    };
    let x_of = |members: usize| {
        let part = (members as f64 / 3.0).ln() / (64.0f64 / 3.0).ln();
        FRAME.left + 15.0 + (right - FRAME.left - 30.0) * part
    };
    for (excess, label) in [(0.001, "0.1 %"), (0.01, "1 %"), (0.1, "10 %"), (1.0, "100 %")] {
        let class = if excess == 0.001 { "axis" } else { "grid" };
        svg.line(class, (FRAME.left, y_of(excess)), (right, y_of(excess)));
        svg.text("soft", Anchor::End, FRAME.left - 8.0, y_of(excess) + 4.0, label);
    }
    for size in sizes {
        let (x, y) = (x_of(size.members), FRAME.bottom + 18.0);
        svg.text("soft", Anchor::Middle, x, y, size.members);
    }
    let middle = (FRAME.left + right) / 2.0;
    svg.text("soft", Anchor::Middle, middle, FRAME.bottom + 40.0, "clusters");
    let excess = |load: fn(&LoadByMemberCount) -> f64| sizes.iter().map(load).map(|it| it - 1.0);
    for (class, name, excess) in [
        ("a", "CARP draft, 1998", excess(|size| size.draft)),
        ("c", "without quotas", excess(|size| size.rendezvous)),
        ("b", "shard map", excess(|size| size.map)),
    ] {
        let xs = sizes.iter().map(|size| x_of(size.members));
        let points: Vec<(f64, f64)> = xs.zip(excess.map(y_of)).collect();
        svg.path(class, &points);
        points.iter().for_each(|(x, y)| svg.dot(class, *x, *y));
        if let Some((x, y)) = points.last() {
            svg.text(class, Anchor::Start, x + 12.0, y + 4.0, name);
        }
    }
    svg.finish()
}
