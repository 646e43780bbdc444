//! Compares replicas, from level 5 on. A command makes each of them hash its store as it is at that
//! entry, in ranges of keys. A range ends at a key with a certain hash, so one wrong key changes only
//! its own range. A value in a file counts with its id; the scrubber checks its bytes.
//!
//! The command is the byte 16, and the average number of keys in a range, in LEB128.

use std::hash::Hasher;
use std::ops::Bound;
use std::time::Duration;

use bytes::Bytes;
use kv_api::json::upgrade::LEVEL_FLOOR;
use raft_core::membership::Membership;
use raft_core::state_machine::Malformed;
use raft_core::types::{Index, NodeId};
use serde::{Deserialize, Serialize};
use twox_hash::XxHash64;

use super::record::Key;
use super::snapshot::encode_record_head;
use super::{Store, codec};
use crate::reader::{Reader, put_varint};

/// The level that the command needs.
pub const COMPARE_LEVEL: u32 = 5;
pub(super) const COMPARE_TAG: u8 = 16;

const RANGES: u64 = 256;
const RANGES_MAX: usize = 1024;
const SHOWN_KEY_BYTES_MAX: usize = 100;
/// About how much one step hashes.
const STEP_BYTES: usize = 256 << 10;
/// A larger store is compared less often, so that the cost stays the same.
const BYTES_PER_INTERVAL: u64 = 256 << 20;

/// The command. It changes nothing.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Compare {
    keys_per_range: u64,
}

/// The hashes of one replica.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Fingerprint {
    /// The entry of the command.
    pub index: Index,
    /// Of the revision, the level, the leases and the rights.
    rest: u64,
    ranges: Vec<KeyRange>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct KeyRange {
    first: Bytes,
    last: Bytes,
    hash: u64,
}

/// Computes a fingerprint in short steps.
pub struct Fingerprinter {
    view: Store,
    compare: Compare,
    last_key: Option<Key>,
    /// The first key and the hash of the unfinished range.
    range: Option<(Bytes, XxHash64)>,
    fingerprint: Fingerprint,
}

/// A replica that differs from the most common fingerprint.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Difference {
    /// Its node.
    pub node: NodeId,
    /// Whether a majority of the voters agrees against it, so that it has to be replaced.
    pub is_outvoted: bool,
    /// Names the node and the keys.
    pub text: String,
}

impl Compare {
    /// The command for this store, if it serves, and the last one was long enough ago.
    pub fn if_due(store: &Store, since_last: Duration, interval: Duration) -> Option<Compare> {
        let pause = interval.saturating_mul(1 + (store.used_bytes() / BYTES_PER_INTERVAL) as u32);
        (LEVEL_FLOOR <= store.level && !interval.is_zero() && pause <= since_last)
            .then(|| Compare { keys_per_range: 1 + store.key_count() / RANGES })
    }

    /// Encodes the command for the log.
    pub fn encode(self) -> Bytes {
        let mut out = vec![COMPARE_TAG];
        put_varint(&mut out, self.keys_per_range);
        out.into()
    }

    /// Decodes a command; `None` if it is of another kind.
    pub fn decode(bytes: &Bytes) -> Option<Result<Compare, Malformed>> {
        (bytes.first() == Some(&COMPARE_TAG)).then(|| {
            let mut reader = Reader::new("command to compare replicas", bytes);
            reader.u8("kind")?;
            let keys_per_range = reader.varint("keys")?;
            reader.finish().map(|()| Compare { keys_per_range })
        })
    }
}

impl Fingerprinter {
    pub(super) fn new(view: Store, index: Index, compare: Compare) -> Fingerprinter {
        let fingerprint = Fingerprint { index, ..Fingerprint::default() };
        Fingerprinter { view, compare, last_key: None, range: None, fingerprint }
    }

    /// Hashes some keys. Returns the fingerprint after the last one.
    pub fn step(&mut self) -> Option<Fingerprint> {
        let shown = |key: &[u8]| Bytes::copy_from_slice(&key[..key.len().min(SHOWN_KEY_BYTES_MAX)]);
        let (last_key, ranges, mut bytes) = (self.last_key.take(), &mut self.fingerprint.ranges, 0);
        let from = last_key.as_ref().map_or(Bound::Unbounded, |it| Bound::Excluded(it.as_bytes()));
        let mut records = self.view.map.range(from).peekable();
        while let Some((key, stored)) = records.next() {
            let (_, hasher) =
                self.range.get_or_insert_with(|| (shown(key.as_bytes()), XxHash64::default()));
            for part in [&encode_record_head(key, Some(stored))[..], key.as_bytes(), stored.bytes()]
            {
                hasher.write(part);
                bytes += part.len();
            }
            let is_boundary =
                XxHash64::oneshot(0, key.as_bytes()).is_multiple_of(self.compare.keys_per_range);
            let ends_range = is_boundary && ranges.len() < RANGES_MAX || records.peek().is_none();
            if let Some((first, hasher)) = self.range.take_if(|_| ends_range) {
                ranges.push(KeyRange { first, last: shown(key.as_bytes()), hash: hasher.finish() });
            }
            if STEP_BYTES <= bytes {
                self.last_key = Some(key.clone());
                return None;
            }
        }
        let mut rest = Vec::new();
        codec::encode(&(self.view.revision, self.view.level, &self.view.leases), &mut rest);
        if self.view.knows_rights() {
            codec::encode(&self.view.rights, &mut rest);
        }
        Some(Fingerprint {
            rest: XxHash64::oneshot(0, &rest),
            ..std::mem::take(&mut self.fingerprint)
        })
    }
}

impl Fingerprint {
    /// The bytes for a peer, with a checksum: a changed bit must not look like another store.
    pub fn encode(&self) -> Bytes {
        let mut out = Vec::new();
        codec::encode(self, &mut out);
        out.extend_from_slice(&XxHash64::oneshot(0, &out).to_le_bytes());
        out.into()
    }

    /// The reverse of `encode`.
    pub fn decode(bytes: &[u8]) -> Option<Fingerprint> {
        let (bytes, hash) = bytes.split_last_chunk()?;
        (XxHash64::oneshot(0, bytes).to_le_bytes() == *hash).then(|| codec::decode(bytes).ok())?
    }

    fn describe_difference(&self, other: &Fingerprint) -> String {
        let all = self.ranges.iter().chain(&other.ranges);
        let differing = all.filter(|it| !self.ranges.contains(it) || !other.ranges.contains(it));
        match differing.clone().map(|it| &it.first).min().zip(differing.map(|it| &it.last).max()) {
            Some((first, last)) => {
                format!("the keys from \"{}\" to \"{}\"", first.escape_ascii(), last.escape_ascii())
            }
            None => "its revision, its leases or its rights".to_owned(),
        }
    }
}

/// Compares the fingerprints that members have for one entry.
pub fn differences(
    membership: &Membership,
    fingerprints: &[(NodeId, Fingerprint)],
) -> Vec<Difference> {
    let holders = |of: &Fingerprint| {
        Vec::from_iter(fingerprints.iter().filter(|it| it.1 == *of).map(|it| it.0))
    };
    let votes =
        |of: &Fingerprint| holders(of).iter().filter(|it| membership.is_voter(**it)).count();
    let name =
        |id: NodeId| membership.member(id).map_or_else(|| id.to_string(), |it| it.name.clone());
    let Some((_, common)) = fingerprints.iter().max_by_key(|(id, it)| (votes(it), *id)) else {
        return Vec::new();
    };
    let is_outvoted = !membership.is_joint() && membership.voters().len() < 2 * votes(common);
    let others = Vec::from_iter(holders(common).into_iter().map(name)).join(", ");
    let outcome =
        if is_outvoted { "it is replaced" } else { "no majority agrees, so no node is replaced" };
    let differing = fingerprints.iter().filter(|(_, it)| it != common).map(|(node, it)| {
        let (name, place) = (name(*node), it.describe_difference(common));
        let text =
            format!("at entry {}, {name} differs from {others} in {place}: {outcome}", it.index);
        Difference { node: *node, is_outvoted, text }
    });
    differing.collect()
}
