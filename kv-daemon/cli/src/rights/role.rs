//! `kv role`. The right to write a prefix comes and goes together with its locks.

use std::ffi::OsStr;

use hyper::Method;
use kv_api::json::rights::{Grant, Modes, Role, RoleUpdate};
use kv_client::KeyRange;
use kv_client::internal::rights::path_of;
use kv_client::internal::token::{advice_for_pattern, check_prefixes};
use serde::Serialize;
use serde_json::json;

use super::{change, describe, range_of, read, report};
use crate::args::{Extent, Mode, Name, RoleCommand};
use crate::exit::CliError;
use crate::output::{self, Table, escaped};
use crate::session::Session;
use crate::token::with_locks;

pub async fn run(session: &Session, command: RoleCommand) -> Result<(), CliError> {
    match command {
        RoleCommand::Grant { role, mode, prefix, extent, write_only } => {
            let modes = match (mode, write_only) {
                (Mode::Read, false) => Modes::READ,
                (Mode::Read, true) => return Err(CliError::usage("--write-only is for `write`")),
                (Mode::Write, false) => Modes::BOTH,
                (Mode::Write, true) => Modes::WRITE,
            };
            let range = parse_range(session, prefix.as_deref(), &extent)?;
            if !extent.key && !extent.all && extent.end.is_none() {
                check_prefix(&String::from_utf8_lossy(&range.start)).map_err(CliError::usage)?;
            }
            grant(session, &role.name, &range, modes).await
        }
        RoleCommand::Revoke { role, words, extent } => {
            let (mode, prefix) = match words.split_last() {
                Some((prefix, mode)) if !extent.all => (mode, Some(&**prefix)),
                _ => (&words[..], None),
            };
            let modes = match mode {
                [] => Modes::BOTH,
                [mode] if mode == "read" => Modes::READ,
                [mode] if mode == "write" => Modes::WRITE,
                _ => return Err(CliError::usage("give `read` or `write`, and a prefix or --all")),
            };
            revoke(session, &role.name, &parse_range(session, prefix, &extent)?, modes).await
        }
        RoleCommand::Add(Name { name }) => {
            let body = Some(json!({ "name": name }));
            let changed = change(session, Method::POST, "/auth/roles", body).await?;
            report(session, &changed, &format!("added the role {name:?}"))
        }
        RoleCommand::Delete(Name { name }) => {
            let changed = change(session, Method::DELETE, &path_of("roles", &name), None).await?;
            report(session, &changed, &format!("deleted the role {name:?}"))
        }
        RoleCommand::List => {
            let roles: Vec<Role> = read(session, "/auth/roles").await?;
            print(session, &roles, &roles)
        }
        RoleCommand::Show(Name { name }) => {
            let role: Role = read(session, &path_of("roles", &name)).await?;
            print(session, std::slice::from_ref(&role), &role)
        }
    }
}

async fn grant(
    session: &Session,
    role: &str,
    range: &KeyRange,
    modes: Modes,
) -> Result<(), CliError> {
    let mut grant = vec![Grant::new(range, modes)];
    let mut note = format!("the role {role:?} may {} {}", modes.words(), describe(range));
    let locks = if modes.write { locks_of(range) } else { Vec::new() };
    if !locks.is_empty() {
        // A process reads the queue of its lock, so this is never only `write`.
        grant.extend(locks.iter().map(|it| Grant::new(it, Modes::BOTH)));
        let prefixes = Vec::from_iter(locks.iter().map(|it| escaped(&it.start))).join(" and ");
        note += &format!(", and take the locks whose names begin with it ({prefixes})");
    }
    update(session, role, RoleUpdate { grant, revoke: Vec::new() }, &note).await
}

async fn revoke(
    session: &Session,
    role: &str,
    range: &KeyRange,
    modes: Modes,
) -> Result<(), CliError> {
    let Role { grants, .. } = read(session, &path_of("roles", role)).await?;
    let grant_for =
        |range: &KeyRange| grants.iter().find(|it| it.keys.range().as_ref() == Ok(range));
    let old = grant_for(range).map(Grant::modes).unwrap_or_default();
    let taken = Modes { read: old.read && modes.read, write: old.write && modes.write };
    if taken == Modes::default() {
        let what = if modes == Modes::BOTH { "use" } else { modes.words() };
        return Err(CliError::other(format!(
            "the role {role:?} has no grant to {what} exactly {}; see kv role show",
            describe(range)
        )));
    }
    let mut revoke = vec![Grant::new(range, taken)];
    if taken.write {
        revoke.extend(locks_of(range).iter().filter_map(grant_for).cloned());
    }
    let mut note =
        format!("the role {role:?} has lost its grant to {} {}", taken.words(), describe(range));
    if 1 < revoke.len() {
        note += ", and the locks whose names begin with it";
    }
    if taken != old {
        note += if taken.write { "; it may still read" } else { "; it may still write" };
    }
    update(session, role, RoleUpdate { grant: Vec::new(), revoke }, &note).await
}

async fn update(
    session: &Session,
    role: &str,
    update: RoleUpdate,
    note: &str,
) -> Result<(), CliError> {
    let (path, body) = (path_of("roles", role), Some(json!(update)));
    report(session, &change(session, Method::PATCH, &path, body).await?, note)
}

fn print(session: &Session, roles: &[Role], document: &impl Serialize) -> Result<(), CliError> {
    let mut table = Table::new(&["role", "may", "keys"]);
    for Role { name, grants } in roles {
        let name = escaped(name.as_bytes());
        if grants.is_empty() {
            table.add_row([name.clone(), "-".to_owned(), "-".to_owned()]);
        }
        for grant in grants {
            let keys = describe(&range_of(&grant.keys)?);
            table.add_row([name.clone(), grant.modes().words().to_owned(), keys]);
        }
    }
    Ok(output::print_data(session.format, &table, document)?)
}

/// An empty argument may be a variable that is not set, so it never stands for more keys.
fn parse_range(
    session: &Session,
    prefix: Option<&OsStr>,
    extent: &Extent,
) -> Result<KeyRange, CliError> {
    let start = session.bytes(prefix.unwrap_or_default())?;
    match extent.end.as_deref().map(|it| session.bytes(it)).transpose()? {
        _ if extent.all => Ok(KeyRange::default()),
        _ if start.is_empty() => {
            Err(CliError::usage("give a prefix or key, or --all for all keys"))
        }
        Some(end) if end <= start => Err(CliError::usage("--end must come after the first key")),
        Some(end) => Ok(KeyRange { start, end }),
        None if extent.key => Ok(KeyRange::of_key(&start)),
        None => Ok(KeyRange::with_prefix(&start)),
    }
}

fn check_prefix(prefix: &str) -> Result<(), String> {
    match prefix.trim_end_matches('*') {
        "" => Err("a prefix is no pattern: write --all for all keys".to_owned()),
        _ if prefix.ends_with('*') => Err(advice_for_pattern(prefix)),
        _ => check_prefixes(&[prefix.to_owned()], false)
            .map_err(|why| format!("{why}, or add --key for this one key")),
    }
}

/// The keys of the locks whose names begin with a prefix. Other ranges have none.
fn locks_of(range: &KeyRange) -> Vec<KeyRange> {
    let is_prefix = *range == KeyRange::with_prefix(&range.start);
    let Some(prefix) = str::from_utf8(&range.start).ok().filter(|_| is_prefix) else {
        return Vec::new();
    };
    let prefixes = with_locks(vec![prefix.to_owned()]);
    prefixes[1..].iter().map(|it| KeyRange::with_prefix(it.as_bytes())).collect()
}
