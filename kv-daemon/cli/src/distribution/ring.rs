//! Consistent hashing, to compare its key distribution with that of the shard map. Each member
//! (cluster) has many points on a ring of hashes, and a key belongs to the member whose point comes
//! next after the key's hash. Many memcached clients use this scheme, under the name ketama.

use std::collections::BTreeMap;
use std::hash::{DefaultHasher, Hash, Hasher};

/// The average number of points per member. As in ketama, weights change how the points are divided
/// among the members, not their total.
const POINTS_PER_MEMBER: u64 = 160;

pub struct Ring {
    /// The index of the member at each point.
    points: BTreeMap<u64, usize>,
}

impl Ring {
    /// Builds a ring from the name and the weight of each member.
    pub fn new(members: &[(&str, u64)]) -> Ring {
        let total_points = POINTS_PER_MEMBER * members.len() as u64;
        let total_weight: u64 = members.iter().map(|(_, weight)| weight).sum();
        let mut points = BTreeMap::new();
        for (index, (name, weight)) in members.iter().enumerate() {
            let point_count = (total_points * weight / total_weight).max(1);
            points.extend((0..point_count).map(|point| (hash(&(name, point)), index)));
        }
        Ring { points }
    }

    /// The index of the member that owns a key.
    pub fn owner(&self, key: &[u8]) -> usize {
        let mut successors = self.points.range(hash(&key)..).chain(&self.points);
        *successors.next().expect("a ring has members").1
    }
}

/// A hash that is the same in every run, because `DefaultHasher::new` uses fixed keys.
fn hash(value: &impl Hash) -> u64 {
    let mut hasher = DefaultHasher::new();
    value.hash(&mut hasher);
    hasher.finish()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Regression: the ring used to have 160 points per unit of weight, so large weights took
    /// gigabytes of memory.
    #[test]
    fn large_weights_need_no_more_points_than_small_ones() {
        let count_points = |weights: [u64; 2]| {
            let ring = Ring::new(&[("a", weights[0]), ("b", weights[1])]);
            let points_of_b = ring.points.values().filter(|index| **index == 1).count();
            (ring.points.len(), points_of_b)
        };
        assert_eq!(count_points([1, 1]), (320, 160));
        assert_eq!(count_points([3_000_000, 1_000_000]), (320, 80));
        assert_eq!(count_points([1_000_000, 1]), (320, 1));
    }
}
