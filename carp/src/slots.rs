//! Maps a key to its slot, and ranks the members (clusters) of a shard map for a slot.
//!
//! A key is hashed to one of 2^bits slots. For each slot every member has a pseudo-random *draw*,
//! made from the hashes of the slot and the member; the weighted draws rank the members for the
//! slot. This is weighted rendezvous hashing, as in the Cache Array Routing Protocol (CARP). All
//! arithmetic uses integers, so every language and every machine computes the same ranking.
//!
//! The first member in the ranking does not always own the slot, because that would load the
//! members unevenly. [`crate::plan`] chooses the owners.
//!
//! XXH64 is fast and mixes well, but it uses no secret: whoever can choose keys can put all of them
//! into one slot. Each shard map names its placement algorithm ([`SCHEME`]), so a later scheme can
//! use a keyed hash.

use std::cmp::Ordering;
use std::fmt;

use serde::{Deserialize, Serialize};
use twox_hash::XxHash64;

/// Identifies the placement algorithm: the hashing in this file, and the quotas (each member's
/// share of the slots) in [`crate::plan`]. Each shard map stores this name. A reader that does not
/// know the scheme must not route by the map.
pub const SCHEME: &str = "xxh64-log-quota-1";

/// The largest weight of a member. Any result of `neg_log2` times this weight fits into 64 bits.
pub const WEIGHT_MAX: u32 = 1 << 25;

/// The number of fractional bits in the fixed-point result of [`neg_log2`].
const FRACTION_BITS: u32 = 32;

/// The number of a slot, from 0. A slot is a part of the key space: it has one owner and moves as a
/// whole.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema), schemars(inline))]
#[serde(transparent)]
pub struct Slot(pub u16);

impl fmt::Display for Slot {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.0)
    }
}

/// The number of slots, as a power of two from 2^1 to 2^16. It is fixed when a shard map is
/// created, because with another number every key would be in another slot.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SlotBits(u8);

impl SlotBits {
    /// 2^14 = 16,384 slots. With 64 members, each owns 256 slots; with 10 GB of data, each slot
    /// holds about 0.6 MB.
    pub const DEFAULT: SlotBits = SlotBits(14);

    /// `None` unless 1 <= `bits` <= 16.
    pub const fn new(bits: u8) -> Option<SlotBits> {
        if 1 <= bits && bits <= 16 { Some(SlotBits(bits)) } else { None }
    }

    /// The exponent, from 1 to 16.
    pub const fn bits(self) -> u8 {
        self.0
    }

    /// The number of slots, from 2 to 65,536.
    pub const fn slot_count(self) -> usize {
        1 << self.0
    }

    /// Every slot, in ascending order.
    pub fn all_slots(self) -> impl Iterator<Item = Slot> {
        (0..=u16::MAX >> (16 - self.0)).map(Slot)
    }

    /// Whether there is such a slot.
    pub const fn contains(self, slot: Slot) -> bool {
        (slot.0 as usize) < self.slot_count()
    }

    /// The slot of a key. Keys with the same [`hashed_part`] share a slot.
    ///
    /// ```
    /// use carp::slots::{Slot, SlotBits};
    /// assert_eq!(SlotBits::DEFAULT.slot_of(b"user:0000001", 0), Slot(14486));
    /// ```
    #[inline]
    pub fn slot_of(self, key: &[u8], seed: u64) -> Slot {
        let hash = XxHash64::oneshot(seed, hashed_part(key));
        // The slot is the top bits of the hash. There are at most 16, so the cast loses nothing.
        Slot((hash >> (64 - u32::from(self.0))) as u16)
    }
}

/// The part of a key that decides its slot: the hash tag between the first `{` and the next `}`, or
/// the whole key if there is no tag or an empty one. Keys with the same tag are always in the same
/// slot, and so on the same cluster.
///
/// ```
/// use carp::slots::hashed_part;
/// assert_eq!(hashed_part(b"{user:7}/name"), b"user:7");
/// assert_eq!(hashed_part(b"plain"), b"plain");
/// assert_eq!(hashed_part(b"{}/name"), b"{}/name");
/// ```
#[inline]
pub fn hashed_part(key: &[u8]) -> &[u8] {
    // Fast path, since few keys contain a brace. Unlike `any`, `fold` never stops early, which lets
    // the compiler vectorize it.
    if !key.iter().fold(false, |has_brace, byte| has_brace | (*byte == b'{')) {
        return key;
    }
    let Some(open_index) = key.iter().position(|byte| *byte == b'{') else { return key };
    let after_brace = &key[open_index + 1..];
    match after_brace.iter().position(|byte| *byte == b'}') {
        None | Some(0) => key,
        Some(tag_length) => &after_brace[..tag_length],
    }
}

/// The hash of a member, made from its stable name. Addresses may change, so they are never hashed.
pub fn member_hash(id: &str) -> u64 {
    XxHash64::oneshot(0, id.as_bytes())
}

/// The hash of a slot.
pub fn slot_hash(slot: Slot) -> u64 {
    mix64(u64::from(slot.0).wrapping_add(0x9e37_79b9_7f4a_7c15))
}

/// The draw of a member for a slot: a pseudo-random number, uniform in 64 bits and independent of
/// the draws of other members.
pub fn draw(slot: Slot, member_hash: u64) -> u64 {
    mix64(slot_hash(slot) ^ member_hash)
}

/// Computes -log2(`draw` / 2^64) as a fixed-point number with 32 fractional bits, rounded up. The
/// result is from 1 to 2^38. A `draw` of 0 counts as 1.
///
/// The member with the smallest -log(u) / w ranks first for a slot, where u is its draw (scaled to
/// between 0 and 1) and w is its weight. That quotient is exponentially distributed with rate w, so
/// a member's chance of ranking first is proportional to its weight.
pub fn neg_log2(draw: u64) -> u64 {
    let draw = draw.max(1);
    let exponent = 63 - draw.leading_zeros();
    // The mantissa: 1 <= mantissa / 2^63 < 2. Each squaring yields one more bit of its logarithm.
    let mut mantissa = draw << draw.leading_zeros();
    let mut fraction = 0u64;
    for _ in 0..FRACTION_BITS {
        let square = u128::from(mantissa) * u128::from(mantissa);
        let next_bit = (square >> 127) as u64;
        fraction = fraction << 1 | next_bit;
        // A square of 2 or more is halved. In both cases the result fits into 64 bits.
        mantissa = (square >> (63 + next_bit)) as u64;
    }
    (64 << FRACTION_BITS) - (u64::from(exponent) << FRACTION_BITS | fraction)
}

/// A fast lower bound of [`neg_log2`], which lets [`best_contender`] rule out most members cheaply.
///
/// For the mantissa x (`draw` scaled to between 1 and 2), the straight line x - 1 stands in for
/// log2(x). The largest error of the line is then subtracted from the result. So the result is
/// never above the exact value, and at most 0.0863 below it.
fn neg_log2_lower_bound(draw: u64) -> u64 {
    // max(log2(x) - (x - 1)) for 1 <= x <= 2 is 0.08607.
    const LINE_ERROR_MAX: u64 = (863 << FRACTION_BITS) / 10_000;
    let draw = draw.max(1);
    let zeros = draw.leading_zeros();
    let linear_estimate = (draw << zeros << 1) >> (64 - FRACTION_BITS);
    (u64::from(zeros + 1) << FRACTION_BITS).saturating_sub(linear_estimate + LINE_ERROR_MAX)
}

/// A member of a shard map, reduced to what decides its rank for a slot: its name and its weight.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Contender<'a> {
    /// Its name. If two contenders are equally good, the lower name wins.
    pub id: &'a str,
    /// [`member_hash`] of `id`.
    pub hash: u64,
    /// From 0 to [`WEIGHT_MAX`]. Contenders of weight 0 rank behind all others.
    pub weight: u32,
}

impl<'a> Contender<'a> {
    /// Creates a contender. Panics if `weight` is above `WEIGHT_MAX`.
    pub fn new(id: &'a str, weight: u32) -> Contender<'a> {
        assert!(weight <= WEIGHT_MAX, "the product of weight and logarithm must fit 64 bits");
        Contender { id, hash: member_hash(id), weight }
    }

    /// The negative logarithm of this member's draw for `slot`. The member with the lowest ratio of
    /// cost to weight ranks first.
    pub fn cost(&self, slot: Slot) -> u64 {
        neg_log2(draw(slot, self.hash))
    }
}

/// Compares two contenders, each with its cost for the same slot: `Less` if `a` is better. It
/// compares cost / weight by cross-multiplication, so nothing is rounded.
pub fn compare(a: (&Contender<'_>, u64), b: (&Contender<'_>, u64)) -> Ordering {
    let (left, right) = (a.1 * u64::from(b.0.weight), b.1 * u64::from(a.0.weight));
    left.cmp(&right).then_with(|| a.0.id.cmp(b.0.id))
}

/// The best contender among `candidate_indexes` (indexes into `contenders`), in the order of
/// [`rank`]; `None` if there are no candidates. Faster than `rank`: it skips the exact logarithm
/// for candidates that cannot win.
pub fn best_contender(
    slot: Slot,
    contenders: &[Contender<'_>],
    candidate_indexes: impl Iterator<Item = usize>,
) -> Option<usize> {
    let mut best: Option<(usize, u64)> = None;
    for index in candidate_indexes {
        let candidate = &contenders[index];
        let draw = draw(slot, candidate.hash);
        match best {
            None => best = Some((index, neg_log2(draw))),
            Some((best_index, best_cost)) => {
                let best_so_far = (&contenders[best_index], best_cost);
                let cost_lower_bound = neg_log2_lower_bound(draw);
                let cannot_win = compare(best_so_far, (candidate, cost_lower_bound)).is_lt();
                if !cannot_win {
                    let cost = neg_log2(draw);
                    if compare((candidate, cost), best_so_far).is_lt() {
                        best = Some((index, cost));
                    }
                }
            }
        }
    }
    best.map(|(index, _)| index)
}

/// The indexes of `contenders`, ranked for `slot`, best first.
pub fn rank(slot: Slot, contenders: &[Contender<'_>]) -> Vec<usize> {
    let costs: Vec<u64> = contenders.iter().map(|contender| contender.cost(slot)).collect();
    let mut order: Vec<usize> = (0..contenders.len()).collect();
    order.sort_by(|a, b| compare((&contenders[*a], costs[*a]), (&contenders[*b], costs[*b])));
    order
}

/// The finalizer of MurmurHash3: each bit of `x` flips each bit of the result with a chance of one
/// half.
fn mix64(mut x: u64) -> u64 {
    x ^= x >> 33;
    x = x.wrapping_mul(0xff51_afd7_ed55_8ccd);
    x ^= x >> 33;
    x = x.wrapping_mul(0xc4ce_b9fe_1a85_ec53);
    x ^ x >> 33
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_first_and_the_last_slot_exist_for_every_number_of_bits() {
        for bits in 1..=16 {
            let slot_bits = SlotBits::new(bits).unwrap();
            assert_eq!(slot_bits.all_slots().count(), slot_bits.slot_count());
            assert_eq!(
                slot_bits.all_slots().last(),
                Some(Slot((slot_bits.slot_count() - 1) as u16))
            );
            assert!(slot_bits.all_slots().all(|slot| slot_bits.contains(slot)));
            for key in 0..200u32 {
                assert!(slot_bits.contains(slot_bits.slot_of(&key.to_le_bytes(), 0)));
            }
        }
        assert_eq!((SlotBits::new(0), SlotBits::new(17)), (None, None));
        assert!(!SlotBits::new(3).unwrap().contains(Slot(8)));
    }

    #[test]
    fn keys_with_the_same_first_tag_share_a_slot() {
        let slot = |key: &[u8]| SlotBits::DEFAULT.slot_of(key, 0);
        assert_eq!(slot(b"{user:7}/name"), slot(b"age of {user:7}"));
        assert_eq!(slot(b"{user:7}/name"), slot(b"user:7"));
        assert_eq!(hashed_part(b"a{b}{c}"), b"b");
        assert_eq!(hashed_part(b"a{{b}}"), b"{b");
        for untagged in [&b"{open"[..], b"close}", b"}{", b"{}{tag}", b""] {
            assert_eq!(hashed_part(untagged), untagged);
        }
    }

    #[test]
    fn the_logarithm_is_decreasing_and_exact_for_powers_of_two() {
        for exponent in 0..64u64 {
            assert_eq!(neg_log2(1 << exponent), (64 - exponent) << 32);
        }
        let mut x = 1u64;
        while x < u64::MAX / 3 {
            let next = x * 3 / 2 + 1;
            assert!(neg_log2(next) < neg_log2(x), "{x}");
            x = next;
        }
        for x in [3u64, 0x1234_5678_9abc_def0, 0xc000_0000_0000_0000] {
            let expected = (64.0 - (x as f64).log2()) * (1u64 << 32) as f64;
            assert!((neg_log2(x) as f64 - expected).abs() < 16.0, "{x}");
        }
    }

    #[test]
    fn the_lower_bound_is_never_above_the_logarithm_and_never_far_below() {
        let max_gap = (863 << 32) / 10_000 + 64;
        let mut x = 1u64;
        for step in 0..200_000u64 {
            x = mix64(x ^ step) >> (step % 64);
            let (bound, exact) = (neg_log2_lower_bound(x), neg_log2(x));
            assert!(bound <= exact && exact - bound <= max_gap, "{x}: {bound}, {exact}");
        }
        for x in [0, 1, 2, 3, u64::MAX - 1, u64::MAX, 1 << 63, (1 << 63) - 1] {
            assert!(neg_log2_lower_bound(x) <= neg_log2(x), "{x}");
        }
    }

    #[test]
    fn the_best_contender_is_the_first_in_the_ranking() {
        let names: Vec<String> = (0..20).map(|number| format!("cluster-{number}")).collect();
        let weights = [1, 1, 2, 7, 0, WEIGHT_MAX, 1000];
        for weight_count in 1..=7 {
            let contender =
                |index: usize| Contender::new(&names[index], weights[index % weight_count]);
            let contenders: Vec<Contender<'_>> = (0..20).map(contender).collect();
            for slot in SlotBits::new(9).unwrap().all_slots() {
                let first = rank(slot, &contenders)[0];
                assert_eq!(best_contender(slot, &contenders, 0..20), Some(first));
                assert_eq!(best_contender(slot, &contenders, (0..20).rev()), Some(first));
            }
        }
        assert_eq!(best_contender(Slot(0), &[], 0..0), None);
    }

    #[test]
    fn comparing_the_largest_costs_and_weights_does_not_overflow() {
        let heavy = Contender::new("heavy", WEIGHT_MAX);
        let other = Contender::new("other", WEIGHT_MAX);
        assert_eq!(compare((&heavy, 1 << 38), (&other, 1 << 38)), Ordering::Less);
        assert_eq!(compare((&heavy, 1 << 38), (&other, 1)), Ordering::Greater);
    }

    #[test]
    fn a_member_of_weight_zero_ranks_last_and_ties_go_to_the_lower_name() {
        let weightless_a = Contender::new("a", 0);
        let weightless_b = Contender::new("b", 0);
        let weighted = Contender::new("c", 1);
        assert_eq!(compare((&weighted, 1 << 38), (&weightless_a, 1)), Ordering::Less);
        assert_eq!(compare((&weightless_a, 9), (&weightless_b, 1)), Ordering::Less);
        for slot in SlotBits::new(6).unwrap().all_slots() {
            assert_eq!(rank(slot, &[weightless_b, weighted, weightless_a]), [1, 2, 0]);
        }
    }
}
