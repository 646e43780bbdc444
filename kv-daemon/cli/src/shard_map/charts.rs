//! The charts of `kv carp show` and `kv carp plan`: who owns each slot, and how many slots move
//! between which members.

use std::collections::BTreeMap;

use carp::{Member, MemberId, ShardMap};
use kv_client::json::shard_map::PlannedChange;

use crate::svg::{Anchor, COLORS, Svg, WIDTH, with_commas};

/// One square for each slot, in the color of its owner. A slot that still has to move has a stripe
/// in the color of its future owner.
pub fn slots(map: &ShardMap) -> String {
    const LEFT: f64 = 40.0;
    const TOP: f64 = 70.0;
    const SIDE: f64 = 640.0;
    let count = map.slots().count();
    let title =
        format!("The owners of the {} slots at epoch {}", with_commas(count as u64), map.epoch());
    let height = SIDE.max(44.0 * map.members().len() as f64);
    let mut svg = Svg::new(WIDTH, TOP + height + 20.0, &title);
    svg.text("strong", Anchor::Start, LEFT, 26.0, &title);
    let text = format!(
        "Each square is a slot. The {} slots that still have to move have a stripe in the color \
         of their target.",
        with_commas(map.slots_left() as u64)
    );
    svg.text("soft", Anchor::Start, LEFT, 48.0, text);

    let columns = count.next_power_of_two().ilog2().div_ceil(2);
    let (columns, cell) = (1usize << columns, SIDE / f64::from(1 << columns));
    let index = |member: Option<&Member>| map.members().iter().position(|it| Some(it) == member);
    let (mut squares, mut stripes) = (BTreeMap::new(), BTreeMap::new());
    for (at, slot) in map.slots().all().enumerate() {
        let (owner, target) = (index(map.owner(slot)), index(map.target(slot)));
        let place = (at % columns, at / columns);
        squares.entry(owner).or_insert_with(Vec::new).push(place);
        if owner != target {
            stripes.entry(target).or_insert_with(Vec::new).push(place);
        }
    }
    for (places, thickness) in [(&squares, 1.0), (&stripes, 0.4)] {
        for (member, places) in places {
            let class = color(member.expect("owners and targets are members"));
            svg.cells(&class, (LEFT, TOP), cell, thickness, places);
        }
    }
    for (at, (member, slots)) in map.members().iter().zip(map.slot_counts()).enumerate() {
        let (x, y) = (LEFT + SIDE + 20.0, TOP + 12.0 + 44.0 * at as f64);
        svg.rect(&color(at), x, y - 11.0, 12.0, 12.0);
        svg.text("", Anchor::Start, x + 18.0, y, &member.id);
        let incoming_slots =
            stripes.get(&Some(at)).map(|it| format!(" + {}", with_commas(it.len() as u64)));
        let text =
            format!("{}{} slots", with_commas(slots as u64), incoming_slots.unwrap_or_default());
        svg.text("soft", Anchor::Start, x + 18.0, y + 16.0, text);
    }
    svg.finish()
}

/// The members before a change on the left, and after it on the right. Bands between them show
/// which slots stay (faint) and which move (strong).
pub fn flow(plan: &PlannedChange) -> String {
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
    for (tops, is_left) in [(&mut left_ys, true), (&mut right_ys, false)] {
        let mut y = TOP;
        for (at, member) in plan.members.iter().enumerate() {
            let (slots, bar, anchor, x) = match is_left {
                true => (member.slots_before, LEFT - BAR_WIDTH, Anchor::End, LEFT - 22.0),
                false => (member.slots_after, RIGHT, Anchor::Start, RIGHT + 22.0),
            };
            svg.rect(&color(at), bar, y, BAR_WIDTH, height_of(slots));
            let text = format!("{}: {}", member.id, with_commas(slots as u64));
            svg.text("", anchor, x, y + height_of(slots) / 2.0 + 4.0, text);
            tops.push(y);
            y += height_of(slots) + GAP;
        }
    }
    let slots_moving = |from: &MemberId, to: Option<&MemberId>| -> usize {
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
            let (left, right, height) = (left_ys[from], right_ys[to], height_of(slots));
            svg.band(&color(from), opacity, (LEFT, left), (RIGHT, right), height);
            if from != to && 12.0 < height {
                let text = format!("{} to {}", with_commas(slots as u64), destination.id);
                svg.text("", Anchor::Start, LEFT + 8.0, left + height / 2.0 + 5.0, text);
            }
            (left_ys[from], right_ys[to]) = (left + height, right + height);
        }
    }
    svg.finish()
}

fn color(member: usize) -> String {
    format!("owner-{}", member % COLORS)
}
