//! Leases. A lease has a time to live, and keys can be attached to it. If nobody renews the lease
//! in time, the lease ends, and its keys are deleted.
//!
//! The store knows which keys belong to which lease, but has no clock. The leader notices that a
//! lease was not renewed, and proposes a command that ends the lease ([`crate::upkeep`]).
//!
//! Clients know a lease by its *id*, and may reuse the id after the lease has ended. Each lease
//! also has an *internal number*, which is never reused. The leader's proposals refer to leases by
//! number, so a late proposal cannot end a newer lease with the same id.
//!
//! A key with its own time to live gets a *private lease*, which has id 0 and no other keys. There can
//! be millions of these, so they are kept in a smaller form.
//!
//! If several clusters share the keys, the client may supply a key when it requests a lease. That key
//! is the lease's routing key, and selects its cluster. The lease moves with its keys ([`super::moves`]).

mod stored;

use std::collections::BTreeMap;
use std::iter;
use std::ops::Bound;

use bytes::{BufMut, Bytes};
use carp::slots::hashed_part;
use carp::{ClusterName, SlotState};
use kv_api::key_range::KeyRange;
use kv_api::keys::{Expiry, LeaseInfo};
use raft_core::state_machine::Malformed;
use raft_core::types::Term;
use serde::{Deserialize, Serialize};
use twox_hash::XxHash64;

use super::Store;
use super::holders::Holders;
use super::ordered_map::{OrderedMap, Weight};
use super::owners::{Owner, Owners};
use super::record::Key;
use crate::reader::{Reader, put_varint};
use crate::shared_limit::SharedLimit;
use crate::store::command::{Abort, Reply};
use crate::store::ownership::{Access, WrongCluster, check_ownership};
use crate::store::transaction::RANGE_KEYS_MAX;

pub(crate) use self::stored::StoredLeases;

/// The first byte of a [`LeaseCommand`].
pub(crate) const LEASE_TAG: u8 = 5;

/// The approximate memory limit for the leases and their keys, not counting values. Beyond this
/// limit, new leases are refused.
const LIMIT: SharedLimit = SharedLimit { common: 256 << 20, reserve: 32 << 20 };

/// The memory overhead of a lease, or of a key with a lease, in addition to the bytes of the key.
const ENTRY_OVERHEAD_BYTES: u64 = 40;

/// The maximum number of keys of a lease. The limit exists because all these keys are deleted in
/// one step when the lease ends.
const KEYS_PER_LEASE_MAX: u64 = RANGE_KEYS_MAX as u64;

/// How many keys of a lease a [`LeaseInfo`] lists at most.
const KEYS_LISTED_MAX: usize = 1000;

/// A command about leases. In the encoding below, `int` is a LEB128 integer and `n` is the raw
/// bytes up to the end of the command.
///
/// | bytes | field |
/// |---|---|
/// | 1 | the kind of command: 5 |
/// | 1 | the action: 1 grant, 2 revoke, 3 end |
/// | int, int, n | for `Grant`: id (0: the store chooses one), time to live in milliseconds, key |
/// | int, n | for `Revoke`: id, key |
/// | int, int | for `End`: the term of the leader, the count of leases |
/// | one int per lease | for `End`, continued: the internal number of the lease |
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum LeaseCommand {
    /// Creates a lease.
    Grant {
        /// The id of the lease; 0 lets the store choose an id.
        id: u64,
        /// The lease's time to live, counted from the last renewal.
        ttl_ms: u64,
        /// A routing key: only the cluster that owns this key accepts the command. If `key` is
        /// empty, any cluster accepts the command.
        key: Bytes,
    },
    /// Ends a lease at the request of a client.
    Revoke {
        /// The id of the lease.
        id: u64,
        /// As for [`LeaseCommand::Grant`].
        key: Bytes,
    },
    /// Ends leases that were not renewed in time.
    End {
        /// The term of the leader that saw the leases expire. The command is ignored if its log
        /// entry has a different term, because a new leader restarts every lease's time to live.
        term: Term,
        /// The internal numbers (not the ids) of the leases.
        lease_numbers: Vec<u64>,
    },
}

/// A lease.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Lease {
    /// The id that clients see; 0 for the private lease of a key with its own time to live.
    pub id: u64,
    pub ttl_ms: u64,
    /// The routing key, cut down to the part that is hashed to find its slot. `None` if the lease
    /// has no routing key.
    pub routing_key: Option<Key>,
    /// How many keys are attached to the lease.
    #[serde(skip)]
    pub key_count: u64,
}

/// The lease of a key with its own time to live.
#[derive(Clone, Debug, PartialEq, Eq)]
struct PrivateLease {
    ttl_ms: u64,
    key: Key,
}

/// All leases and their keys.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Leases {
    /// The leases of clients, by internal number.
    by_number: OrderedMap<u64, Lease>,
    /// By internal number.
    private: OrderedMap<u64, PrivateLease>,
    /// Maps the id of a lease to its internal number.
    pub(super) number_by_id: OrderedMap<u64, u64>,
    /// A set of pairs: the internal number of a client's lease, and a key that is attached to it.
    attached_keys: OrderedMap<(u64, Key), ()>,
    /// Maps each key that has a lease to the internal number of that lease.
    number_by_key: OrderedMap<Key, u64>,
    pub holders: Holders,
    /// By internal number.
    pub owners: Owners<u64>,
    /// The internal number of the newest lease.
    last_number: u64,
    /// The last id that the store has chosen. The store never chooses an id twice. Otherwise a
    /// client that still uses the id of its expired lease could revoke the lease of another client.
    last_generated_id: u64,
    /// The total length of all keys that have a lease (without their values), and of all routing
    /// keys.
    key_bytes: u64,
}

impl LeaseCommand {
    /// Encodes the command for the log.
    pub fn encode(&self) -> Bytes {
        let mut out = vec![LEASE_TAG];
        match self {
            LeaseCommand::Grant { id, ttl_ms, key } => {
                out.put_u8(1);
                put_varint(&mut out, *id);
                put_varint(&mut out, *ttl_ms);
                out.put_slice(key);
            }
            LeaseCommand::Revoke { id, key } => {
                out.put_u8(2);
                put_varint(&mut out, *id);
                out.put_slice(key);
            }
            LeaseCommand::End { term, lease_numbers } => {
                out.put_u8(3);
                put_varint(&mut out, term.0);
                put_varint(&mut out, lease_numbers.len() as u64);
                lease_numbers.iter().for_each(|number| put_varint(&mut out, *number));
            }
        }
        out.into()
    }

    /// Decodes what [`encode`](LeaseCommand::encode) returned.
    pub fn decode(bytes: &Bytes) -> Result<LeaseCommand, Malformed> {
        let mut reader = Reader::new("lease command", bytes);
        reader.u8("kind")?;
        let command = match reader.u8("action")? {
            1 => {
                let (id, ttl_ms) = (reader.varint("id")?, reader.varint("ttl")?);
                return Ok(LeaseCommand::Grant { id, ttl_ms, key: reader.rest() });
            }
            2 => {
                let id = reader.varint("id")?;
                return Ok(LeaseCommand::Revoke { id, key: reader.rest() });
            }
            3 => {
                let term = Term(reader.varint("term")?);
                let count = reader.varint("number of leases")?;
                let lease_numbers =
                    (0..count).map(|_| reader.varint("lease")).collect::<Result<_, _>>()?;
                LeaseCommand::End { term, lease_numbers }
            }
            action => {
                return Err(reader.malformed(format_args!("action {action}, 1 to 3 are known")));
            }
        };
        reader.finish()?;
        Ok(command)
    }
}

impl Lease {
    fn routing_key_bytes(&self) -> u64 {
        self.routing_key.as_ref().map_or(0, |key| key.as_bytes().len() as u64)
    }
}

impl PrivateLease {
    fn to_lease(&self) -> Lease {
        Lease { id: 0, ttl_ms: self.ttl_ms, routing_key: None, key_count: 1 }
    }
}

impl Leases {
    pub fn len(&self) -> usize {
        self.by_number.len() + self.private.len()
    }

    /// How many keys have the lease of a client.
    pub fn attached_count(&self) -> u64 {
        self.attached_keys.len() as u64
    }

    /// Whether new leases are refused, including the private leases of keys with their own time to
    /// live, unless their user gets the reserve.
    pub fn are_full(&self) -> bool {
        LIMIT.common < self.bytes()
    }

    /// Whether the leader admits a new lease, or a key with one.
    pub fn have_room_for(&self, owner: Option<Owner<'_>>) -> bool {
        match owner {
            Some(it) if it.is_admin() => LIMIT.admits(self.bytes(), 0, true),
            Some(it) => LIMIT.admits(self.bytes(), self.held_by(&it), false),
            None => !self.are_full(),
        }
    }

    /// About the size of a user's leases, and of the keys with a lease that it may write.
    pub fn held_by(&self, owner: &Owner<'_>) -> u64 {
        self.owners.held_by(&owner.name).1
            + self.number_by_key.size_of_ranges(owner.access.writable.ranges()).1[0]
    }

    pub fn set_owner(&mut self, number: u64, owner: &str) {
        let bytes = ENTRY_OVERHEAD_BYTES + self.get(number).map_or(0, |it| it.routing_key_bytes());
        self.owners.insert(number, owner, bytes);
    }

    /// About the size of the leases and their keys, without values.
    pub fn bytes(&self) -> u64 {
        let entry_count = self.len() + self.number_by_key.len();
        self.key_bytes + ENTRY_OVERHEAD_BYTES * entry_count as u64
    }

    /// The lease with this internal number.
    pub fn get(&self, number: u64) -> Option<Lease> {
        let private = || self.private.get(&number).map(PrivateLease::to_lease);
        self.by_number.get(&number).cloned().or_else(private)
    }

    /// The internal number of the lease with this id.
    pub fn number_of(&self, id: u64) -> Option<u64> {
        self.number_by_id.get(&id).copied()
    }

    /// Checks that these leases exist and have room for more keys. `lease_ids` has one entry for
    /// each key to attach. For example, `[7, 7, 9]` means two keys for lease 7 and one for lease 9.
    pub fn check_attachable(&self, lease_ids: &[u64]) -> Result<(), Abort> {
        let mut added_by_id: BTreeMap<u64, u64> = BTreeMap::new();
        for id in lease_ids {
            let lease = self.number_of(*id).and_then(|number| self.get(number));
            let lease = lease.ok_or(Abort::NoLease { id: *id })?;
            let added_keys = added_by_id.entry(*id).or_default();
            *added_keys += 1;
            if KEYS_PER_LEASE_MAX < lease.key_count + *added_keys {
                return Err(Abort::TooManyKeys);
            }
        }
        Ok(())
    }

    /// Whether there has ever been a lease.
    pub fn were_ever_granted(&self) -> bool {
        (self.last_number, self.last_generated_id) != (0, 0)
    }

    /// Rises with each new lease.
    pub fn last_number(&self) -> u64 {
        self.last_number
    }

    /// Whether a lease or a time to live has ever existed here.
    pub fn has_had_any(&self) -> bool {
        self.last_number != 0
    }

    /// The leases that were granted after the lease with this number, oldest first.
    pub fn granted_after(&self, number: u64) -> impl Iterator<Item = (u64, Lease)> {
        let mut of_clients = self.by_number.range(Bound::Excluded(&number)).peekable();
        let mut private = self.private.range(Bound::Excluded(&number)).peekable();
        iter::from_fn(move || {
            match of_clients.next_if(|(number, _)| private.peek().is_none_or(|it| *number < it.0)) {
                Some((number, lease)) => Some((*number, lease.clone())),
                None => private.next().map(|(number, it)| (*number, it.to_lease())),
            }
        })
    }

    /// The lease of a key.
    pub fn of_key(&self, key: &[u8]) -> Option<Lease> {
        self.get(*self.number_by_key.get(key)?)
    }

    /// Whether a key has a lease or a time to live.
    pub fn has_key(&self, key: &[u8]) -> bool {
        self.number_by_key.get(key).is_some()
    }

    /// Whether a key has a time to live of its own.
    pub fn has_ttl(&self, key: &[u8]) -> bool {
        self.number_by_key.get(key).is_some_and(|number| self.private.get(number).is_some())
    }

    /// The keys of a range that have a time to live of their own.
    pub fn keys_with_ttl_in(&self, range: &KeyRange) -> impl Iterator<Item = &Key> {
        let keys = self.number_by_key.range(Bound::Included(&range.start[..]));
        keys.take_while(|(key, _)| range.ends_after(key.as_bytes()))
            .filter(|(_, number)| self.private.get(*number).is_some())
            .map(|(key, _)| key)
    }

    /// How many keys of these ranges have a lease or a time to live.
    pub fn key_count_in(&self, ranges: &[KeyRange]) -> u64 {
        self.number_by_key.size_of_ranges(ranges).0
    }

    /// The leases that clients have requested, each with its internal number. Private leases are
    /// left out.
    pub fn client_leases(&self) -> impl Iterator<Item = (u64, &Lease)> {
        self.number_by_id
            .iter()
            .filter_map(|(_, number)| Some((*number, self.by_number.get(number)?)))
    }

    /// Adds a client's lease without keys, and returns its internal number.
    pub fn grant(&mut self, lease: Lease) -> u64 {
        self.last_number += 1;
        self.number_by_id.insert(lease.id, self.last_number);
        self.key_bytes += lease.routing_key_bytes();
        self.by_number.append(self.last_number, Lease { key_count: 0, ..lease });
        self.last_number
    }

    /// Gives a key that has no lease a time to live of its own.
    pub fn grant_key_ttl(&mut self, key: &[u8], ttl_ms: u64) {
        self.last_number += 1;
        let key = self.add_key(key, self.last_number);
        self.private.append(self.last_number, PrivateLease { ttl_ms, key });
    }

    /// Chooses an id that no lease has, and that was never chosen before. `cluster` is the name of
    /// this cluster, or `None` without a shard map.
    ///
    /// Different clusters should choose different ids. Otherwise a request that reaches the wrong
    /// cluster could renew or end an unrelated lease. So each cluster starts counting at a hash of
    /// its name.
    fn generate_id(&mut self, cluster: Option<&ClusterName>) -> u64 {
        let id_base = cluster.map_or(0, |name| {
            // Many JSON parsers keep only 53 bits of a number: use 20 bits for the hash and 32 for
            // the counter.
            (XxHash64::oneshot(0, name.as_str().as_bytes()) >> 44) << 32
        });
        // Skip ids that clients have chosen.
        let free_id =
            (self.last_generated_id.max(id_base) + 1..).find(|id| self.number_of(*id).is_none());
        self.last_generated_id = free_id.expect("the 2^64 ids never run out");
        self.last_generated_id
    }

    /// Continues the ids at a random place: above those that `generate_id` derives from names, and
    /// with room for 2^51 ids below 2^53.
    pub fn move_ids(&mut self, random_bits: u64) {
        self.last_generated_id = (1 << 52) + (random_bits >> 13);
    }

    /// Detaches a key from its lease, because the key was written or deleted, or gets another
    /// lease. A private lease is removed when its key is detached. Returns whether it was one.
    pub fn detach(&mut self, key: &[u8]) -> bool {
        if self.number_by_key.len() == 0 {
            return false;
        }
        let Some(number) = self.number_by_key.remove(key) else { return false };
        self.key_bytes -= key.len() as u64;
        let Some(lease) = self.by_number.get_mut(&number) else {
            return self.private.remove(&number).is_some();
        };
        lease.key_count -= 1;
        self.attached_keys.remove(&(number, Key::new(key)));
        false
    }

    /// Attaches `key` to the client's lease with this internal number. The key must not have a lease yet.
    pub fn attach(&mut self, key: &[u8], number: u64) {
        let lease =
            self.by_number.get_mut(&number).expect("cannot attach a key to a missing lease");
        lease.key_count += 1;
        let key = self.add_key(key, number);
        self.attached_keys.insert((number, key), ());
    }

    fn add_key(&mut self, key: &[u8], number: u64) -> Key {
        self.key_bytes += key.len() as u64;
        let key = Key::new(key);
        self.number_by_key.insert(key.clone(), number);
        key
    }

    /// The keys of a lease, in order.
    pub fn keys(&self, number: u64) -> impl Iterator<Item = &Key> {
        self.keys_from(number, b"")
    }

    /// Those of them that are not less than `first`.
    pub fn keys_from<'a>(
        &'a self,
        number: u64,
        first: &[u8],
    ) -> impl Iterator<Item = &'a Key> + use<'a> {
        let private =
            self.private.get(&number).map(|it| &it.key).filter(|it| first <= it.as_bytes());
        let keys = self.attached_keys.range(Bound::Included(&(number, Key::new(first))));
        keys.take_while(move |((key_lease_number, _), ())| *key_lease_number == number)
            .map(|((_, key), ())| key)
            .chain(private)
    }

    /// Removes a lease. Its keys are detached, but not deleted.
    pub fn remove(&mut self, number: u64) {
        let keys: Vec<Key> = self.keys(number).cloned().collect();
        keys.iter().for_each(|key| _ = self.detach(key.as_bytes()));
        if let Some(lease) = self.by_number.remove(&number) {
            self.number_by_id.remove(&lease.id);
            self.holders.remove(&number);
            self.owners.remove(&number);
            self.key_bytes -= lease.routing_key_bytes();
        }
    }
}

impl Weight for (Key, u64) {
    fn weight(&self) -> [u64; 3] {
        [ENTRY_OVERHEAD_BYTES + self.0.as_bytes().len() as u64, 0, 0]
    }
}

impl Store {
    /// Whether an entry gets no lease. Who gets the reserve is up to the leader, which knows the user's keys.
    pub(super) fn refuses_leases(&self) -> bool {
        self.leases.are_full() && (!self.knows_owners() || LIMIT.total() < self.leases.bytes())
    }

    /// Sets how long a key lives. Returns whether the key exists. If `expiry` names a lease, that
    /// lease must exist. `revision` is the revision of the transaction that makes this change.
    pub(super) fn set_expiry(&mut self, key: &[u8], expiry: Expiry, revision: u64) -> bool {
        let Some(stored) = self.map.get_mut(key) else { return false };
        let lease = match expiry {
            Expiry::WithLease { id } => id,
            Expiry::Never | Expiry::After { .. } => 0,
        };
        if lease != stored.lease() {
            *stored = match self.history.last_put_mut(revision, key) {
                Some(written) => {
                    *written = stored.copied_with_lease(lease);
                    written.clone()
                }
                None => stored.with_lease(lease),
            };
        }
        self.detach(key);
        match expiry {
            Expiry::Never => {}
            Expiry::After { ttl_ms } => self.grant_ttl(key, ttl_ms),
            Expiry::WithLease { id } => {
                let number = self.leases.number_of(id);
                self.leases.attach(key, number.expect("the caller has checked the lease"));
            }
        }
        true
    }

    /// Applies a lease command. `entry_term` is the term of its log entry.
    pub(super) fn apply_lease(&mut self, command: LeaseCommand, entry_term: Term) -> Reply {
        if let LeaseCommand::Grant { key, .. } | LeaseCommand::Revoke { key, .. } = &command
            && !key.is_empty()
            && let Some(ownership) = &self.ownership
            && let Err(wrong_cluster) = check_ownership(ownership, &[key], Access::Write)
        {
            return Reply::WrongCluster(wrong_cluster);
        }
        match command {
            LeaseCommand::Grant { id, ttl_ms, key } => {
                let cluster = self.ownership.as_ref().map(|ownership| ownership.cluster());
                if self.leases.number_of(id).is_some() {
                    return Reply::LeaseExists { id };
                }
                if self.refuses_leases() {
                    return Reply::NoRoomForLeases;
                }
                let id = if id == 0 { self.leases.generate_id(cluster) } else { id };
                if self.moves.is_lease_arriving(id) {
                    return Reply::LeaseExists { id };
                }
                let routing_key = (!key.is_empty()).then(|| Key::new(hashed_part(&key)));
                self.leases.grant(Lease { id, ttl_ms, routing_key, key_count: 0 });
                self.forget_departure(id);
                Reply::Granted { id, ttl_ms }
            }
            LeaseCommand::Revoke { id, key } => match self.leases.number_of(id) {
                Some(number) if self.is_lease_moving(number) => {
                    Reply::WrongCluster(WrongCluster::Frozen)
                }
                Some(number) => self.end_leases(&[number]),
                None if key.is_empty() && self.key_of_departed_lease(id).is_some() => {
                    Reply::WrongCluster(WrongCluster::Elsewhere)
                }
                None => Reply::NoLease { id },
            },
            LeaseCommand::End { term, mut lease_numbers } => {
                // Skip all leases if the command is from another term (see `LeaseCommand::End`).
                // Also skip leases that are moving to another cluster. If the move is cancelled,
                // the leader proposes their end again.
                lease_numbers.retain(|number| term == entry_term && !self.is_lease_moving(*number));
                self.end_leases(&lease_numbers)
            }
        }
    }

    /// Whether a lease must not be changed now, because it is moving between clusters.
    ///
    /// - A client's lease is moving while the slot that it moves with is frozen. A slot is frozen
    ///   (closed to writes) during the last steps of a move.
    /// - A private lease is moving while the slot of its only key is frozen, or is not served by
    ///   this cluster. For example, the key may have arrived in a move that is not finished yet.
    pub(super) fn is_lease_moving(&self, number: u64) -> bool {
        let Some((ownership, lease)) = self.ownership.as_ref().zip(self.leases.get(number)) else {
            return false;
        };
        let state_of_key = |key: &Key| ownership.state_of_key(key.as_bytes());
        match lease.id {
            0 => self
                .leases
                .keys(number)
                .map(state_of_key)
                .any(|state| state == SlotState::Frozen || !state.serves_reads()),
            _ => self.anchor_of(number, &lease).map(state_of_key) == Some(SlotState::Frozen),
        }
    }

    /// Removes these leases and deletes their keys, all in one revision. Keys that this cluster
    /// does not serve are only detached.
    fn end_leases(&mut self, numbers: &[u64]) -> Reply {
        let (revision, mut deleted_count) = (self.revision + 1, 0);
        for number in numbers {
            let keys = self.leases.keys(*number).filter(|key| self.serves(key.as_bytes()));
            for key in Vec::from_iter(keys.cloned()) {
                deleted_count += self.delete(key.as_bytes(), revision);
            }
            self.leases.remove(*number);
        }
        Reply::LeasesEnded { deleted: deleted_count, revision: self.revision }
    }

    /// What is known about a lease. `None` if it does not exist.
    pub(crate) fn lease_info(&self, id: u64) -> Option<LeaseInfo> {
        let number = self.leases.number_of(id)?;
        let Lease { ttl_ms, key_count, .. } = self.leases.get(number)?;
        let keys = self.leases.keys(number).take(KEYS_LISTED_MAX).map(Key::to_bytes).collect();
        Some(LeaseInfo { id, ttl_ms, left_ms: None, keys, key_count })
    }

    /// Like [`Store::lease_info`], as if the lease had no keys.
    pub(crate) fn lease_without_keys(&self, id: u64) -> Option<LeaseInfo> {
        let ttl_ms = self.leases.get(self.leases.number_of(id)?)?.ttl_ms;
        Some(LeaseInfo { id, ttl_ms, left_ms: None, keys: Vec::new(), key_count: 0 })
    }

    /// The lease ids greater than `after`, in order, at most `limit`.
    pub(crate) fn lease_ids(&self, after: u64, limit: usize) -> Vec<u64> {
        self.leases
            .number_by_id
            .range(Bound::Excluded(&after))
            .take(limit)
            .map(|(id, _)| *id)
            .collect()
    }

    /// The lease of a key: its id and its time to live in milliseconds. The id is 0 if the key has
    /// only a time to live of its own.
    pub fn lease_of(&self, key: &[u8]) -> Option<(u64, u64)> {
        self.leases.of_key(key).map(|lease| (lease.id, lease.ttl_ms))
    }

    /// The number of leases, including the private leases of keys with their own time to live.
    pub fn lease_count(&self) -> u64 {
        self.leases.len() as u64
    }
}
