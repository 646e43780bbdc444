//! The charts of `kv carp show` and `kv carp plan`: which member (cluster) owns each slot (hash
//! bucket of keys), and how many slots move between which members.

use std::collections::BTreeMap;

use carp::{ClusterName, Member, ShardMap};
use kv_api::json::shard_map::PlannedChange;

use crate::svg::{Anchor, MEMBER_COLOR_COUNT, Svg, WIDTH, with_commas};

/// Draws an SVG with one square for each slot, in the color of its owner. A slot that still has to
/// move has a stripe in the color of its future owner (its target).
pub fn slot_grid(map: &ShardMap) -> String {
    const LEFT: f64 = 40.0;
    const TOP: f64 = 70.0;
    const GRID_SIZE: f64 = 640.0;
    let slot_count = map.slot_bits().slot_count();
    let title = format!(
        "The owners of the {} slots at epoch {}",
        with_commas(slot_count as u64),
        map.epoch()
    );
    let height = GRID_SIZE.max(44.0 * map.members().len() as f64);
    let mut svg = Svg::new(WIDTH, TOP + height + 20.0, &title);
    svg.text("strong", Anchor::Start, LEFT, 26.0, &title);
    let subtitle = format!(
        "Each square is a slot. The {} slots that still have to move have a stripe in the color \
         of their target.",
        with_commas(map.slots_to_move() as u64)
    );
    svg.text("soft", Anchor::Start, LEFT, 48.0, subtitle);

    let columns_log2 = slot_count.next_power_of_two().ilog2().div_ceil(2);
    let (columns, cell_size) = (1usize << columns_log2, GRID_SIZE / f64::from(1 << columns_log2));
    let member_index =
        |member: Option<&Member>| map.members().iter().position(|it| Some(it) == member);
    let (mut squares, mut stripes) = (BTreeMap::new(), BTreeMap::new());
    for (slot_index, slot) in map.slot_bits().all_slots().enumerate() {
        let (owner, target) = (member_index(map.owner(slot)), member_index(map.target(slot)));
        let cell = (slot_index % columns, slot_index / columns);
        squares.entry(owner).or_insert_with(Vec::new).push(cell);
        if owner != target {
            stripes.entry(target).or_insert_with(Vec::new).push(cell);
        }
    }
    for (cells_by_member, thickness) in [(&squares, 1.0), (&stripes, 0.4)] {
        for (member, cells) in cells_by_member {
            let class = color_class(member.expect("owners and targets are members"));
            svg.cells(&class, (LEFT, TOP), cell_size, thickness, cells);
        }
    }
    for (member_index, (member, slots)) in map.members().iter().zip(map.slot_counts()).enumerate() {
        let (x, y) = (LEFT + GRID_SIZE + 20.0, TOP + 12.0 + 44.0 * member_index as f64);
        svg.rect(&color_class(member_index), x, y - 11.0, 12.0, 12.0);
        svg.text("", Anchor::Start, x + 18.0, y, &member.id);
        let incoming_slots = stripes
            .get(&Some(member_index))
            .map(|it| format!(" + {}", with_commas(it.len() as u64)));
        let text =
            format!("{}{} slots", with_commas(slots as u64), incoming_slots.unwrap_or_default());
        svg.text("soft", Anchor::Start, x + 18.0, y + 16.0, text);
    }
    svg.finish()
}

/// Draws an SVG with two bars for each member: its slots before the change on the left, and after
/// the change on the right. Bands between the bars show which slots stay (faint) and which move
/// (strong).
pub fn move_diagram(plan: &PlannedChange) -> String {
    const LEFT: f64 = 180.0;
    const RIGHT: f64 = WIDTH - 180.0;
    const BAR_WIDTH: f64 = 14.0;
    const TOP: f64 = 76.0;
    const GAP: f64 = 18.0;
    /// The height of all slots together.
    const HEIGHT: f64 = 300.0;
    let title = format!(
        "{} of {} slots move",
        with_commas(plan.moved as u64),
        with_commas(plan.slots as u64)
    );
    let mut svg = Svg::new(WIDTH, TOP + HEIGHT + GAP * plan.members.len() as f64, &title);
    svg.text("strong", Anchor::Middle, WIDTH / 2.0, 26.0, &title);
    svg.text("soft", Anchor::End, LEFT, TOP - 14.0, "before");
    svg.text("soft", Anchor::Start, RIGHT, TOP - 14.0, "after");
    let height_of = |slots: usize| HEIGHT * slots as f64 / plan.slots as f64;

    // For each member's left and right bar: the y coordinate at which the next band attaches.
    let (mut left_ys, mut right_ys) = (Vec::new(), Vec::new());
    for (band_ys, is_left) in [(&mut left_ys, true), (&mut right_ys, false)] {
        let mut y = TOP;
        for (member_index, member) in plan.members.iter().enumerate() {
            let (slots, bar_x, anchor, label_x) = match is_left {
                true => (member.slots_before, LEFT - BAR_WIDTH, Anchor::End, LEFT - 22.0),
                false => (member.slots_after, RIGHT, Anchor::Start, RIGHT + 22.0),
            };
            svg.rect(&color_class(member_index), bar_x, y, BAR_WIDTH, height_of(slots));
            let text = format!("{}: {}", member.id, with_commas(slots as u64));
            svg.text("", anchor, label_x, y + height_of(slots) / 2.0 + 4.0, text);
            band_ys.push(y);
            y += height_of(slots) + GAP;
        }
    }
    // If `to` is `None`, this counts the slots that move to any member.
    let slots_moving = |from: &ClusterName, to: Option<&ClusterName>| -> usize {
        let moves = plan.moves.iter().filter(|it| it.from == *from);
        moves.filter(|it| to.is_none_or(|to| it.to == *to)).map(|it| it.slots).sum()
    };
    for (from, source) in plan.members.iter().enumerate() {
        for (to, destination) in plan.members.iter().enumerate() {
            let (slots, opacity) = match from == to {
                true => (source.slots_before - slots_moving(&source.id, None), 0.2),
                false => (slots_moving(&source.id, Some(&destination.id)), 0.7),
            };
            if slots == 0 {
                continue;
            }
            let (left_y, right_y, height) = (left_ys[from], right_ys[to], height_of(slots));
            svg.band(&color_class(from), opacity, (LEFT, left_y), (RIGHT, right_y), height);
            if from != to && 12.0 < height {
                let text = format!("{} to {}", with_commas(slots as u64), destination.id);
                svg.text("", Anchor::Start, LEFT + 8.0, left_y + height / 2.0 + 5.0, text);
            }
            (left_ys[from], right_ys[to]) = (left_y + height, right_y + height);
        }
    }
    svg.finish()
}

fn color_class(member_index: usize) -> String {
    format!("owner-{}", member_index % MEMBER_COLOR_COUNT)
}
