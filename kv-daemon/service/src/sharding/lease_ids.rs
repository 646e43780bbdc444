//! Ids from which every cluster can tell where the lease is. Clients of etcd name a key at most when
//! they are granted a lease, and send only its id afterwards.
//!
//! | bits | field |
//! |---|---|
//! | 6 | 0b010110 |
//! | 22 | a number whose decimal digits are a key in the lease's slot |
//! | 36 | random |

use bytes::Bytes;
use carp::ShardMap;

const MARK: u64 = 0b01_0110;
const KEY_BITS: u32 = 22;
const RANDOM_BITS: u32 = 36;

/// An id for a lease that is granted for `key`. Takes about one hash for each slot of the map.
pub fn lease_id_for(map: &ShardMap, key: &[u8], random_bits: u64) -> Option<u64> {
    let slot = map.slot(key);
    let number = (0..1 << KEY_BITS).find(|it: &u64| map.slot(it.to_string().as_bytes()) == slot)?;
    Some((MARK << KEY_BITS | number) << RANDOM_BITS | random_bits >> (64 - RANDOM_BITS))
}

/// A key that leads to the lease, if [`lease_id_for`] may have made its id. A client may have chosen
/// such an id too.
pub fn key_in_lease_id(id: u64) -> Option<Bytes> {
    let number = (id >> RANDOM_BITS) % (1 << KEY_BITS);
    (id >> (KEY_BITS + RANDOM_BITS) == MARK).then(|| number.to_string().into())
}
