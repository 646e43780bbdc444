//! Who may do what with a lease. That follows from its keys, which several teams may have attached.

use std::collections::BTreeSet;

use kv_api::failure::Denial;
use kv_api::json::rights::Modes;
use kv_api::keys::LeaseInfo;
use raft_core::types::LogPosition;

use super::command::Reply;
use super::files::Prepared;
use super::level::{LEASE_HOLDER_LEVEL, TOKEN_HOLDER_LEVEL};
use super::owners::{Owner, owner_name};
use super::record::Key;
use super::{LogCommand, Store, codec};
use crate::rights::{Access, KeySet, Principal, Rights};

impl Store {
    /// Whoever may write all keys of a lease may revoke it.
    /// Visits one key of the lease for each writable range that has any.
    pub(super) fn check_lease(&self, access: &Access, id: u64) -> Result<(), Denial> {
        let Some(number) = self.leases.number_of(id) else { return Ok(()) };
        let mut from = &[][..];
        while let Some(key) = self.leases.keys_from(number, from).next() {
            let why = || format!("The lease {id} has keys that this client may not write.");
            let range = access.writable.range_of(key.as_bytes());
            from = &range.ok_or_else(|| Denial::Forbidden(why()))?.end;
            if from.is_empty() {
                break;
            }
        }
        Ok(())
    }

    /// Nobody loses a lease through the key of another, so one writable key is enough to renew it. Without any, a user
    /// has either lost its right and must not keep its lock, or has attached nothing. The latter is certain for the
    /// holder of the lease, as long as it may write just what it might when it got the lease.
    pub(super) fn check_renewal(&self, access: &Access, id: u64) -> Result<(), Denial> {
        let Some(number) = self.leases.number_of(id) else { return Ok(()) };
        if self.is_holder(access, number) {
            return Ok(());
        }
        // Skips in turn over ranges without a key, and over keys without a range.
        let (ranges, mut next_key) = (access.writable.ranges(), self.leases.keys(number).next());
        while let Some(key) = next_key.map(Key::as_bytes)
            && let Some(range) = ranges.get(ranges.partition_point(|it| !it.ends_after(key)))
        {
            if range.contains(key) {
                return Ok(());
            }
            next_key = self.leases.keys_from(number, &range.start).next();
        }
        self.check_lease(access, id)
    }

    /// All tokens of the file have the stamp 0, so only the name of the lease's owner tells them apart.
    fn is_holder(&self, access: &Access, number: u64) -> bool {
        let is_owner =
            || self.leases.owners.owner_of(&number) == Some(&owner_name(&access.name, true));
        self.leases.holders.get(&number) == Some(&access.stamp)
            && (access.stamp != 0 || self.level < TOKEN_HOLDER_LEVEL || is_owner())
    }

    /// Leaves the keys of others out of what a client learns about a lease.
    pub(crate) fn hide_keys_of_lease(&self, access: &Access, lease: &mut LeaseInfo) {
        access.hide_keys(lease);
        // The list may end before the last of them.
        if !access.readable.is_everything() && self.check_lease(access, lease.id).is_err() {
            let Some(number) = self.leases.number_of(lease.id) else { return };
            let count = |set: &KeySet, is_readable: bool| {
                let keys = set.ranges().iter().flat_map(|range| {
                    self.leases
                        .keys_from(number, &range.start)
                        .map(Key::as_bytes)
                        .take_while(|it| range.contains(it))
                });
                keys.filter(|key| access.allows(key, Modes::READ) == is_readable).count() as u64
            };
            lease.key_count = count(&access.readable, true) + count(&access.writable, false);
        }
    }

    /// Whoever may renew a lease may attach a key, or a session would live on without being of any use.
    pub(crate) fn check_attachment(&self, access: &Access, id: u64) -> Result<(), Denial> {
        match LEASE_HOLDER_LEVEL <= self.level {
            true => self.check_renewal(access, id),
            false => self.check_lease(access, id),
        }
    }

    /// Called when the rights have changed. A stamp that returns must not bring back a lock that was taken in between.
    pub(super) fn forget_changed_holders(&mut self, before: &Rights) {
        let (rights, holders) = (&self.rights.rights, &mut self.leases.holders);
        if holders.len() == 0 {
            return;
        }
        let numbers: Vec<u64> = if before.user_count() == 0 {
            // A cluster that has given up its users for those of its store still has their stamps.
            let stamps = BTreeSet::from_iter(rights.stamps_of_users());
            holders.iter().filter(|(_, it)| !stamps.contains(it)).map(|it| *it.0).collect()
        } else {
            // 0 is the stamp of the tokens of the file.
            rights.ended_stamps(before).chain([0]).flat_map(|it| holders.leases_of(it)).collect()
        };
        numbers.iter().for_each(|number| holders.remove(number));
    }

    /// Like [`Store::apply_at`], and notes the holder of a new lease. The saved answer to a retry makes none.
    pub(super) fn apply_for(
        &mut self,
        guard: Option<&Principal>,
        position: LogPosition,
        command: LogCommand,
    ) -> Reply {
        let number = self.leases.last_number() + 1;
        let reply = self.apply_prepared(position, command, Prepared::NOTHING, guard);
        if let (Reply::Granted { .. }, Some(who)) = (&reply, guard)
            && LEASE_HOLDER_LEVEL <= self.level
            && self.leases.last_number() == number
            && let Ok(Some(access)) = self.rights.rights.access_of(who)
        {
            self.leases.holders.insert(number, access.stamp);
            if self.knows_owners() {
                self.leases.set_owner(number, &Owner::new(who, access).name);
            }
        }
        reply
    }

    pub(super) fn put_holders(&self, out: &mut Vec<u8>) {
        if LEASE_HOLDER_LEVEL <= self.level {
            codec::encode(&Vec::from_iter(self.leases.holders.iter()), out);
        }
    }

    /// Reads what `put_holders` has written, and returns the rest.
    pub(super) fn read_holders<'a>(&mut self, bytes: &'a [u8]) -> Result<&'a [u8], String> {
        if self.level < LEASE_HOLDER_LEVEL {
            return Ok(bytes);
        }
        let (holders, rest): (Vec<(u64, u64)>, _) = codec::decode_start(bytes)?;
        let is_valid = holders.is_sorted_by(|a, b| a.0 < b.0)
            && holders.iter().all(|it| self.leases.get(it.0).is_some());
        holders.into_iter().for_each(|(number, stamp)| self.leases.holders.insert(number, stamp));
        is_valid.then_some(rest).ok_or("the holders do not fit the leases".to_owned())
    }
}
