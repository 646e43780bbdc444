//! What one client may do, whether a line of `--auth-file` says so or the rights in the store.

use bytes::Bytes;
use kv_api::failure::Denial;
use kv_api::json::rights::Modes;
use kv_api::key_range::KeyRange;
use kv_api::keys::LeaseInfo;
use kv_api::transaction::{Command, Compare, KeyOrRange, Operation, Predicate, RecordField};
use serde::{Deserialize, Serialize};
use twox_hash::XxHash64;

use super::Secret;
use crate::request::{Condition, LeaseAction, Request};
use crate::store::codec;
use crate::store::level::{LEASE_QUESTION_LEVEL, LEVEL_MAX};

/// What a client may do at all. Each includes those before it. A user of the store is an `Admin` with the role
/// `root`, and otherwise has `Write`, within its grants.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Role {
    /// Read keys, and the state of the cluster.
    Read,
    /// Write keys, and use leases.
    Write,
    /// Change the rights, the members and the shard map, and back up the whole store.
    Admin,
}

/// Ranges in order, of which no two touch.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeySet(Vec<KeyRange>);

/// What one client may do.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Access {
    /// The name of the client.
    pub name: String,
    /// See [`Role`].
    pub role: Role,
    /// The keys that it may read.
    pub readable: KeySet,
    /// The keys that it may write.
    pub writable: KeySet,
    /// For a line of the file: the digest of its token, and its prefixes.
    #[serde(skip)]
    pub line: Option<(Secret, Vec<Bytes>)>,
    /// For a user: a hash of its name and of the keys that it may write.
    #[serde(skip)]
    pub(crate) stamp: u64,
}

impl KeySet {
    fn new(ranges: impl Iterator<Item = KeyRange>) -> KeySet {
        let mut ranges = Vec::from_iter(ranges);
        // No key is less than this one.
        ranges.iter_mut().filter(|it| it.start == "\0").for_each(|it| it.start.clear());
        ranges.sort_by(|a, b| a.start.cmp(&b.start));
        ranges.dedup_by(|next, merged| {
            let touches = merged.end.is_empty() || next.start <= merged.end;
            if touches && !merged.end.is_empty() && next.ends_after(&merged.end) {
                merged.end = next.end.clone();
            }
            touches
        });
        KeySet(ranges)
    }

    /// Its ranges, in order.
    pub fn ranges(&self) -> &[KeyRange] {
        &self.0
    }

    /// Whether it has all keys.
    pub fn is_everything(&self) -> bool {
        self.0.first() == Some(&KeyRange::default())
    }

    /// The range that contains a key.
    pub fn range_of(&self, key: &[u8]) -> Option<&KeyRange> {
        let before = &self.0[..self.0.partition_point(|it| it.start <= key)];
        before.last().filter(|it| it.ends_after(key))
    }

    pub(crate) fn covers(&self, range: &KeyRange) -> bool {
        self.range_of(&range.start)
            .is_some_and(|it| it.end.is_empty() || !range.ends_after(&it.end))
    }
}

impl Access {
    /// A line of the file. Without prefixes, it is for all keys.
    pub fn of_line(name: String, role: Role, digest: Secret, prefixes: Vec<Bytes>) -> Access {
        let readable = match prefixes.is_empty() {
            true => KeySet(vec![KeyRange::default()]),
            false => KeySet::new(prefixes.iter().map(|it| KeyRange::with_prefix(it))),
        };
        let writable = if role == Role::Read { KeySet::default() } else { readable.clone() };
        Access { name, role, readable, writable, line: Some((digest, prefixes)), stamp: 0 }
    }

    /// Somebody who may use no key.
    pub fn of_stranger() -> Access {
        Access { role: Role::Read, ..Access::of_user("somebody".to_owned(), false, Vec::new()) }
    }

    pub(super) fn of_user(
        name: String,
        is_root: bool,
        mut grants: Vec<(KeyRange, Modes)>,
    ) -> Access {
        grants.extend(is_root.then(|| (KeyRange::default(), Modes::BOTH)));
        let keys = |has: fn(Modes) -> bool| {
            KeySet::new(grants.iter().filter(|it| has(it.1)).map(|it| it.0.clone()))
        };
        let role = if is_root { Role::Admin } else { Role::Write };
        let (readable, writable, mut encoded) =
            (keys(|it| it.read), keys(|it| it.write), Vec::new());
        codec::encode(&(&name, &writable), &mut encoded);
        Access { name, role, readable, writable, line: None, stamp: XxHash64::oneshot(0, &encoded) }
    }

    /// Refuses a client with a lower role.
    pub fn check_role(&self, needed: Role) -> Result<(), Denial> {
        let name = match needed {
            _ if needed <= self.role => return Ok(()),
            Role::Read | Role::Write => "write",
            Role::Admin if self.line.is_some() => "admin",
            Role::Admin => super::ROOT,
        };
        Err(Denial::Forbidden(format!("This needs the role `{name}`.")))
    }

    /// Refuses a client that may not do this to a key.
    pub fn check_key(&self, key: &[u8], modes: Modes) -> Result<(), Denial> {
        match self.allows(key, modes) {
            true => Ok(()),
            false => self.check_range(&KeyRange::of_key(key), modes),
        }
    }

    /// Whether the client may do this to a key.
    pub fn allows(&self, key: &[u8], modes: Modes) -> bool {
        let has_key = |keys: &KeySet, is_needed: bool| !is_needed || keys.range_of(key).is_some();
        has_key(&self.readable, modes.read) && has_key(&self.writable, modes.write)
    }

    /// Whether the client may know that a key exists.
    fn knows_of(&self, key: &[u8]) -> bool {
        self.allows(key, Modes::READ) || self.allows(key, Modes::WRITE)
    }

    /// Takes the keys of others out of a lease's list, and out of its count.
    pub(crate) fn hide_keys(&self, lease: &mut LeaseInfo) {
        let foreign_count = lease.keys.iter().filter(|key| !self.knows_of(key)).count();
        lease.key_count = lease.key_count.saturating_sub(foreign_count as u64);
        lease.keys.retain(|key| self.allows(key, Modes::READ));
    }

    /// Refuses a client that may not do this to all keys of a range.
    pub fn check_range(&self, range: &KeyRange, modes: Modes) -> Result<(), Denial> {
        let lacks = Modes {
            read: modes.read && !self.readable.covers(range),
            write: modes.write && !self.writable.covers(range),
        };
        if lacks == Modes::default() {
            return Ok(());
        }
        self.check_role(if modes.write { Role::Write } else { Role::Read })?;
        Err(Denial::Forbidden(match &self.line {
            Some((_, prefixes)) => {
                let quoted =
                    Vec::from_iter(prefixes.iter().map(|it| format!("`{}`", it.escape_ascii())));
                format!("This token may use only keys that begin with {}.", quoted.join(" or "))
            }
            None => format!(
                "The user `{}` may not {} {}; kv auth whoami shows what it may.",
                self.name,
                lacks.words(),
                describe_range(range)
            ),
        }))
    }

    /// Decides a request, apart from the keys of its leases, which only the store knows.
    pub fn check_request(&self, request: &Request) -> Result<(), Denial> {
        let writing = |it: &Condition| Modes {
            read: it.if_match.is_some() || it.if_none_match.is_some(),
            write: true,
        };
        match request {
            _ if self.role == Role::Admin || request.is_between_nodes() => Ok(()),
            Request::Get { key, .. } => self.check_key(key, Modes::READ),
            Request::Put { key, condition, .. } | Request::Delete { key, condition } => {
                self.check_key(key, writing(condition))
            }
            Request::List { query, .. } => self.check_range(&query.range, Modes::READ),
            Request::Transaction { .. } | Request::Upload { .. } => {
                let command = request.transaction();
                let malformed = || Denial::Invalid("The transaction is malformed.".to_owned());
                // A write is decided again at its place in the log, by the level that the store has there.
                self.check_command(&*command.ok_or_else(malformed)?, LEVEL_MAX)
            }
            Request::Lease { action: LeaseAction::Show { .. }, .. } => Ok(()),
            Request::Lease { action: LeaseAction::List { .. }, .. }
                if self.readable.is_everything() =>
            {
                Ok(())
            }
            Request::Lease { action: LeaseAction::List { .. }, .. } => Err(Denial::Forbidden(
                "Only a client that may read all keys can list the leases.".to_owned(),
            )),
            Request::Lease { .. } => self.check_role(Role::Write),
            Request::Rights(_)
            | Request::SetMap { .. }
            | Request::Compact { .. }
            | Request::Shard(_) => self.check_role(Role::Admin),
        }
    }

    /// Decides a transaction by both of its branches.
    pub fn check_command(&self, command: &Command, level: u32) -> Result<(), Denial> {
        let check = |keys: &KeyOrRange, modes| match keys {
            KeyOrRange::One(key) => self.check_key(key, modes),
            KeyOrRange::Range(range) => self.check_range(range, modes),
        };
        for Compare { keys, predicate } in &command.compares {
            // A put takes a key off its lease, so a writer has to be able to ask first.
            let asks_for_lease = matches!(predicate, Predicate::Number(RecordField::Lease, _, 0))
                && matches!(keys, KeyOrRange::One(_))
                && LEASE_QUESTION_LEVEL <= level;
            if !asks_for_lease || check(keys, Modes::WRITE).is_err() {
                check(keys, Modes::READ)?;
            }
        }
        command.then.iter().chain(&command.otherwise).try_for_each(|operation| match operation {
            Operation::Put { key, .. }
            | Operation::PutKeepingExpiry { key, .. }
            | Operation::Expire { key, .. } => self.check_key(key, Modes::WRITE),
            Operation::Delete(keys) => check(keys, Modes::WRITE),
            Operation::Get(key) => self.check_key(key, Modes::READ),
            Operation::List(query) => self.check_range(&query.range, Modes::READ),
            Operation::Query(query) => self.check_range(&query.range, Modes::READ),
            Operation::Transaction(inner) => self.check_command(inner, level),
        })
    }
}

/// A range in words, for messages and the log.
pub fn describe_range(range: &KeyRange) -> String {
    let (start, end) = (range.start.escape_ascii(), range.end.escape_ascii());
    match range.single_key() {
        _ if range.end.is_empty() && range.start <= "\0" => "all keys".to_owned(),
        Some(_) => format!("the key \"{start}\""),
        None if *range == KeyRange::with_prefix(&range.start) => format!("the prefix \"{start}\""),
        None if range.end.is_empty() => format!("the keys from \"{start}\" on"),
        None => format!("the keys from \"{start}\" to \"{end}\""),
    }
}
