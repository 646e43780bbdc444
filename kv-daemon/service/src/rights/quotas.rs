//! The quotas for prefixes, as a part of the rights. `store::prefix_usage` counts what they cover, and
//! `call::prefix_quota` checks writes.
//!
//! They are stored as the grants of a role that no client can name. Each grant allows nothing, and its bounds
//! are the prefix and the limit, in 8 bytes. So rights have one format at all levels.

use std::ops::Bound;

use bytes::Bytes;
use kv_api::failure::Denial;
use kv_api::json::rights::Modes;
use kv_api::keys::KEY_BYTES_MAX;

use super::{Change, Grants, RIGHTS_LEVEL, Rights, RightsCommand, Tables, check_name};

/// From this level on, a log can hold changes of the quotas for prefixes.
const QUOTAS_LEVEL: u32 = 9;

pub(super) const QUOTAS_ROLE: &str = "\0quotas";
const QUOTAS_MAX: usize = 10_000;

impl Rights {
    /// Each prefix with its limit in bytes, in order. No prefix begins with another.
    pub(crate) fn quotas(&self) -> impl Iterator<Item = (&Bytes, u64)> {
        let bounds = self.tables.roles.get(QUOTAS_ROLE).into_iter().flat_map(|it| it.keys());
        bounds.filter_map(|(prefix, limit)| Some((prefix, decode_limit(limit)?)))
    }

    /// The limit of the quota for exactly this prefix.
    pub(crate) fn quota(&self, prefix: &Bytes) -> Option<u64> {
        decode_limit(&bounds_of(self.tables.roles.get(QUOTAS_ROLE)?, prefix)?.1)
    }

    /// The prefixes that have another quota than in `before`, or none any more.
    pub(crate) fn changed_quotas(&self, before: &Rights) -> Vec<Bytes> {
        let none = Grants::default();
        let [old, new] = [before, self].map(|it| it.tables.roles.get(QUOTAS_ROLE).unwrap_or(&none));
        new.differences(old, PartialEq::eq).map(|((prefix, _), ..)| prefix.clone()).collect()
    }
}

impl Tables {
    pub(super) fn set_quota(&mut self, prefix: Bytes, limit: u64) -> Result<(), Denial> {
        if !(1..=KEY_BYTES_MAX).contains(&prefix.len()) || limit == 0 {
            let why = "A quota needs a prefix of 1 to 4096 bytes, and a size above 0. To lift a quota, remove it.";
            return Err(Denial::Invalid(why.to_owned()));
        }
        self.ensure_role(QUOTAS_ROLE);
        let quotas = self.grants_mut(QUOTAS_ROLE.to_owned())?;
        if let Some(old) = bounds_of(quotas, &prefix).cloned() {
            quotas.remove(&old);
        }
        // As no others are nested, one that this is nested with is next to it.
        let before = quotas.last_up_to(&(prefix.clone(), Bytes::new())).map(|it| it.0);
        let neighbors = [before, first_from(quotas, &prefix)].into_iter().flatten();
        let is_nested = |other: &&Bytes| other.starts_with(&prefix) || prefix.starts_with(other);
        if let Some(other) = neighbors.map(|it| &it.0).find(is_nested) {
            return Err(Denial::NotPossible(format!(
                "Quotas cannot be nested, and the prefix \"{}\" has one: remove that first.",
                other.escape_ascii()
            )));
        }
        if QUOTAS_MAX <= quotas.len() {
            let why = format!("A store has at most {QUOTAS_MAX} quotas: remove some first.");
            return Err(Denial::NotPossible(why));
        }
        quotas.insert((prefix, Bytes::copy_from_slice(&limit.to_le_bytes())), Modes::default());
        Ok(())
    }

    pub(super) fn remove_quota(&mut self, prefix: &Bytes) -> Result<(), Denial> {
        let quotas = self.roles.get_mut(QUOTAS_ROLE).ok_or(Denial::NoQuota)?;
        let bounds = bounds_of(quotas, prefix).cloned().ok_or(Denial::NoQuota)?;
        quotas.remove(&bounds);
        if quotas.len() == 0 {
            self.roles.remove(QUOTAS_ROLE);
        }
        Ok(())
    }
}

impl RightsCommand {
    /// Decided before the log, because `apply` accepts these changes.
    pub(crate) fn check_quotas(&self, rights: &Rights) -> Result<(), Denial> {
        use Change::*;
        let RightsCommand::Change(changes) = self else { return Ok(()) };
        changes.iter().try_for_each(|change| match change {
            SetQuota { prefix, .. } if prefix.ends_with(b"*") && rights.quota(prefix).is_none() => {
                let why = "`*` is no wildcard: give only the beginning of the keys, such as pay/.";
                Err(Denial::Invalid(why.to_owned()))
            }
            AddRole(role)
            | DeleteRole(role)
            | GrantRole { role, .. }
            | Grant { role, .. }
            | Revoke { role, .. }
                if role == QUOTAS_ROLE =>
            {
                check_name(role)
            }
            _ => Ok(()),
        })
    }

    /// The level from which on programs can decode it.
    pub(crate) fn level(&self) -> u32 {
        let is_of_quota =
            |it: &Change| matches!(it, Change::SetQuota { .. } | Change::RemoveQuota(_));
        match self {
            RightsCommand::Change(changes) if changes.iter().any(is_of_quota) => QUOTAS_LEVEL,
            _ => RIGHTS_LEVEL,
        }
    }
}

fn bounds_of<'a>(quotas: &'a Grants, prefix: &Bytes) -> Option<&'a (Bytes, Bytes)> {
    first_from(quotas, prefix).filter(|it| it.0 == prefix)
}

fn first_from<'a>(quotas: &'a Grants, prefix: &Bytes) -> Option<&'a (Bytes, Bytes)> {
    quotas.range(Bound::Included(&(prefix.clone(), Bytes::new()))).next().map(|it| it.0)
}

fn decode_limit(bytes: &[u8]) -> Option<u64> {
    Some(u64::from_le_bytes(*bytes.first_chunk()?))
}
