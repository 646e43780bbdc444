//! The Cache Array Routing Protocol (CARP) v1.0, exactly as published in the Internet-Draft
//! draft-vinod-carp-v1-03 (Valloppillil and Ross, 1998). CARP computes a score for each pair of key
//! and member (server). The member with the highest score owns the key.
//!
//! This module exists for comparison, and for programs that still use the draft. The key-value
//! store does *not* place its keys by the draft, for three reasons (see
//! `docs/decisions/slots-instead-of-the-carp-draft.md`):
//!
//! - The owner depends only on the low ten bits of the key's hash, so the load is uneven.
//! - Changing a member's weight moves more keys than necessary.
//! - If the owner is down, the draft sends requests to the runner-up. That is fine for a cache, but
//!   in a store the runner-up does not have the data.
//!
//! Where the draft leaves details open, this implementation chooses as follows: bytes are unsigned;
//! names are compared in lower case (ASCII); a tie goes to the lower name in byte order; real
//! numbers are `f64`.
//!
//! [`table`] reads and writes the draft's text format, the Proxy Array Membership Table.

pub mod table;

use std::cmp::Ordering;
use std::fmt;

pub use table::{MembershipTable, TableError, TableMember};

/// The constant that `member_hash` and `combined_hash` multiply by. The draft writes the product as
/// `h + h * 0x62531965`, which equals `h * 0x62531966`.
const HASH_FACTOR: u32 = 0x6253_1966;

/// The maximum number of members of a [`ProxyArray`].
pub const MEMBERS_MAX: usize = 1024;

/// The hash of a URL or key (draft 3.1).
///
/// ```
/// assert_eq!(carp::draft::key_hash(b"ab"), 0x0308_00c3);
/// ```
pub fn key_hash(key: &[u8]) -> u32 {
    key.iter().fold(0u32, |hash, byte| {
        hash.wrapping_add(hash.rotate_left(19)).wrapping_add(u32::from(*byte))
    })
}

/// The hash of a member's name in lower case (draft 3.2).
pub fn member_hash(name: &str) -> u32 {
    key_hash(name.to_ascii_lowercase().as_bytes()).wrapping_mul(HASH_FACTOR).rotate_left(21)
}

/// The hash of key and member together (draft 3.3).
pub fn combined_hash(key_hash: u32, member_hash: u32) -> u32 {
    (key_hash ^ member_hash).wrapping_mul(HASH_FACTOR).rotate_left(21)
}

/// The load factor multipliers (draft 3.4) for the given load factors, in the same order. A load
/// factor is the draft's term for a member's weight.
///
/// The scores of a member are spread evenly from 0 to its multiplier (times 2^32). With these
/// multipliers, each member wins a share of the keys proportional to its load factor. If all load
/// factors are equal, each multiplier is 1. The product of the multipliers is always 1. Panics if a
/// load factor is 0.
pub fn multipliers(load_factors: &[u32]) -> Vec<f64> {
    assert!(
        load_factors.iter().all(|load_factor| 1 <= *load_factor),
        "a load factor must be at least 1"
    );
    let total: f64 = load_factors.iter().map(|load_factor| f64::from(*load_factor)).sum();
    let mut indexes_by_load_factor: Vec<usize> = (0..load_factors.len()).collect();
    indexes_by_load_factor.sort_by_key(|index| load_factors[*index]);

    let mut multipliers = vec![0.0; load_factors.len()];
    let (mut previous_share, mut previous_multiplier, mut product) = (0.0, 0.0f64, 1.0);
    for (done_count, index) in indexes_by_load_factor.into_iter().enumerate() {
        let remaining_count = (load_factors.len() - done_count) as f64;
        let share = f64::from(load_factors[index]) / total;
        let power = remaining_count * (share - previous_share) / product
            + previous_multiplier.powf(remaining_count);
        let multiplier = power.powf(1.0 / remaining_count);
        multipliers[index] = multiplier;
        (previous_share, previous_multiplier, product) = (share, multiplier, product * multiplier);
    }
    multipliers
}

/// Why a list of members is not a valid array.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum DraftError {
    /// The list is empty.
    NoMembers,
    /// There are more than [`MEMBERS_MAX`] members.
    TooManyMembers,
    /// Two names are equal once they are in lower case.
    DuplicateMember(String),
    /// A member has load factor 0.
    ZeroLoadFactor(String),
}

impl fmt::Display for DraftError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            DraftError::NoMembers => write!(f, "the array has no members"),
            DraftError::TooManyMembers => write!(f, "an array has at most {MEMBERS_MAX} members"),
            DraftError::DuplicateMember(name) => write!(f, "two members are called {name}"),
            DraftError::ZeroLoadFactor(name) => {
                write!(f, "{name} has load factor 0; load factors start at 1")
            }
        }
    }
}

impl std::error::Error for DraftError {}

/// A member, with the values that its scores are computed from.
#[derive(Clone, Debug, PartialEq)]
pub struct DraftMember {
    /// Its name, in lower case.
    pub name: String,
    /// [`member_hash`] of the name.
    pub hash: u32,
    /// The factor by which its scores are scaled; see [`multipliers`].
    pub multiplier: f64,
}

impl DraftMember {
    /// The score of this member for a key. The member with the highest score owns the key.
    pub fn score(&self, key_hash: u32) -> f64 {
        f64::from(combined_hash(key_hash, self.hash)) * self.multiplier
    }
}

/// A proxy array (the draft's term for a group of cache servers) that routes keys to its members.
#[derive(Clone, Debug, PartialEq)]
pub struct ProxyArray {
    members: Vec<DraftMember>,
}

impl ProxyArray {
    /// An array of members with these names and load factors.
    ///
    /// ```
    /// use carp::draft::ProxyArray;
    /// let draft = ProxyArray::new(&[("cluster-1", 1), ("cluster-2", 1), ("cluster-3", 1)])?;
    /// assert_eq!(draft.owner(b"http://www.example.com/").name, "cluster-3");
    /// # Ok::<(), carp::draft::DraftError>(())
    /// ```
    pub fn new(members: &[(&str, u32)]) -> Result<ProxyArray, DraftError> {
        if members.is_empty() {
            return Err(DraftError::NoMembers);
        }
        if MEMBERS_MAX < members.len() {
            return Err(DraftError::TooManyMembers);
        }
        if let Some((name, _)) = members.iter().find(|(_, load_factor)| *load_factor == 0) {
            return Err(DraftError::ZeroLoadFactor((*name).to_owned()));
        }
        let load_factors: Vec<u32> = members.iter().map(|(_, load_factor)| *load_factor).collect();
        let members: Vec<DraftMember> = members
            .iter()
            .zip(multipliers(&load_factors))
            .map(|((name, _), multiplier)| {
                let name = name.to_ascii_lowercase();
                DraftMember { hash: member_hash(&name), name, multiplier }
            })
            .collect();
        let mut names: Vec<&String> = members.iter().map(|member| &member.name).collect();
        names.sort_unstable();
        if let Some(pair) = names.windows(2).find(|pair| pair[0] == pair[1]) {
            return Err(DraftError::DuplicateMember(pair[0].clone()));
        }
        Ok(ProxyArray { members })
    }

    /// The members, in the order given.
    pub fn members(&self) -> &[DraftMember] {
        &self.members
    }

    /// The owner of a key.
    pub fn owner(&self, key: &[u8]) -> &DraftMember {
        let hash = key_hash(key);
        self.members
            .iter()
            .min_by(|a, b| compare_best_first(hash, a, b))
            .expect("`new` rejects an empty list of members")
    }

    /// All members, best first. The draft sends a request to the second one if the first is down.
    pub fn rank(&self, key: &[u8]) -> Vec<&DraftMember> {
        let hash = key_hash(key);
        let mut members: Vec<&DraftMember> = self.members.iter().collect();
        members.sort_by(|a, b| compare_best_first(hash, a, b));
        members
    }
}

fn compare_best_first(key_hash: u32, a: &DraftMember, b: &DraftMember) -> Ordering {
    b.score(key_hash).total_cmp(&a.score(key_hash)).then_with(|| a.name.cmp(&b.name))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn multipliers_satisfy_the_rules_of_the_draft() {
        for load_factors in [&[1u32, 2, 3][..], &[7, 1, 7, 30], &[1, u32::MAX], &[5; 9]] {
            let multipliers = multipliers(load_factors);
            let product: f64 = multipliers.iter().product();
            assert!((product - 1.0).abs() < 1e-9, "{load_factors:?}");
            for (load, multiplier) in load_factors.iter().zip(&multipliers) {
                for (other_load, other_multiplier) in load_factors.iter().zip(&multipliers) {
                    assert!(
                        other_load < load || multiplier <= other_multiplier,
                        "a higher load factor got a smaller multiplier"
                    );
                }
            }
        }
    }

    #[test]
    fn multipliers_are_finite_for_the_largest_and_most_uneven_arrays() {
        let mut load_factors = vec![1; MEMBERS_MAX];
        load_factors[500] = u32::MAX;
        assert!(multipliers(&load_factors).iter().all(|x| x.is_finite() && 0.0 < *x));
    }

    #[test]
    fn shares_follow_the_load_factors() {
        let array = ProxyArray::new(&[("a.example", 1), ("b.example", 3)]).unwrap();
        let keys = (0..100_000u32).map(|n| n.wrapping_mul(0x9e37_79b9).to_le_bytes());
        let keys_of_b = keys.filter(|key| array.owner(key).name == "b.example").count();
        assert!((70_000..80_000).contains(&keys_of_b), "{keys_of_b}");
    }

    #[test]
    fn invalid_members_are_reported() {
        assert_eq!(ProxyArray::new(&[]), Err(DraftError::NoMembers));
        assert_eq!(ProxyArray::new(&[("a", 0)]), Err(DraftError::ZeroLoadFactor("a".into())));
        assert_eq!(
            ProxyArray::new(&[("kv.Example", 1), ("KV.example", 1)]),
            Err(DraftError::DuplicateMember("kv.example".into()))
        );
        let too_many_members = vec![("a", 1); MEMBERS_MAX + 1];
        assert_eq!(ProxyArray::new(&too_many_members), Err(DraftError::TooManyMembers));
    }

    #[test]
    fn member_names_are_hashed_in_lower_case_and_keys_are_not() {
        assert_eq!(member_hash("Cluster-1"), member_hash("cluster-1"));
        assert_ne!(key_hash(b"A"), key_hash(b"a"));
    }
}
