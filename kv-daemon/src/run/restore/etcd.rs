//! `--restore` with a file of `etcdctl snapshot save`. Revisions, versions and lease ids stay as they
//! are, because the clients of etcd go on with them.

use std::collections::BTreeSet;
use std::fs::File;
use std::path::Path;

use bytes::Bytes;
use kv_api::keys::{KEY_BYTES_MAX, Record, TTL_MS_RANGE};
use kv_proto::snapshot::{Accounts, Contents, Place, Snapshot, is_snapshot};
use kv_service::rights::{Change, ROOT, Rights, check_name};
use kv_service::store::imported::{StoreBuilder, is_valid_key};
use kv_service::store::rights::import_rights;
use kv_service::store::shared::SharedStore;

use crate::config::Flags;
use crate::front::etcd::auth::{modes_of, range_of};
use crate::node::access::rights::random_secret;

/// How many keys or users a message names.
const NAMES_MAX: usize = 20;
const NAME_BYTES_MAX: usize = 60;

pub struct EtcdSnapshot {
    file: Snapshot<File>,
    contents: Contents,
    /// `None` if there are none.
    rights: Option<Rights>,
    /// What does not come along as it is.
    pub remarks: Vec<String>,
}

impl EtcdSnapshot {
    /// Checks the whole file, and that nothing is lost without consent. `None` for another kind of file.
    pub fn open(path: &Path, flags: &Flags) -> Result<Option<Self>, String> {
        // A pipe can be read only once.
        let file = path.is_file().then(|| File::open(path).ok()).flatten();
        let Some(file) = file.filter(|it| is_snapshot(it)) else { return Ok(None) };
        let (file, contents) = Snapshot::open(file).map_err(|it| it.to_string())?;
        let long_keys = contents.keys.keys().filter(|key| !is_valid_key(key));
        let long_keys =
            list(&format!("keys of more than {KEY_BYTES_MAX} bytes are left out"), long_keys);
        let (rights, left_out) = translate_rights(file.accounts(), contents.is_auth_enabled)?;
        let needs_consent = long_keys.is_some() || !left_out.is_empty();
        let left_out = list("users and roles are left out", left_out.iter());
        let remarks =
            Vec::from_iter(long_keys.into_iter().chain(left_out).chain(remarks_on(&contents)));
        if needs_consent && !flags.restore_partial {
            let remarks = remarks.join("; ");
            return Err(format!(
                "{remarks}. Nothing was restored: to accept this, add --restore-partial"
            ));
        }
        Ok(Some(EtcdSnapshot { file, contents, rights, remarks }))
    }

    pub fn summary(&self) -> String {
        let Contents { keys, leases, revision, .. } = &self.contents;
        let key_count = keys.keys().filter(|key| is_valid_key(key)).count();
        let rights = self.rights.as_ref().map_or(String::new(), |it| {
            let (users, roles) = (it.user_count(), it.role_names().count());
            let state = if it.is_enabled() { "on" } else { "off" };
            format!(", with {users} users and {roles} roles (rights are {state})")
        });
        format!(
            "{key_count} keys and {} leases of etcd, at revision {revision}{rights}",
            leases.len()
        )
    }

    /// `after_key` can write the values to files.
    pub fn load_into(
        self,
        store: &SharedStore,
        level: u32,
        mut after_key: impl FnMut() -> Result<(), String>,
    ) -> Result<(), String> {
        let (Contents { revision, keys, last_changes, leases, .. }, mut file) =
            (self.contents, self.file);
        let mut read = |place: Place| -> Result<Record, String> {
            let pair = file.read(place).map_err(|it| it.to_string())?;
            let [create_revision, mod_revision, version, lease] =
                [pair.create_revision, pair.mod_revision, pair.version, pair.lease]
                    .map(|it| it as u64);
            Ok(Record { value: pair.value, create_revision, mod_revision, version, lease })
        };
        let mut builder = StoreBuilder::new(store, level, revision, last_changes.is_some());
        leases.iter().for_each(|it| builder.add_lease(it.id as u64, milliseconds(it.ttl)));
        for (key, place) in keys.into_iter().filter(|it| is_valid_key(&it.0)) {
            builder.add_key(&key, read(place)?)?;
            after_key()?;
        }
        for (key, before, after) in
            last_changes.into_iter().flatten().filter(|it| is_valid_key(&it.0))
        {
            let [before, after] = [before, after].map(|it| it.map(&mut read).transpose());
            builder.add_change(&key, before?, after?)?;
            after_key()?;
        }
        builder.finish();
        if let Some(rights) = self.rights {
            import_rights(&mut store.clone(), rights);
        }
        Ok(())
    }
}

/// Also returns the names that cannot be taken. Leaving something out never allows more.
fn translate_rights(
    accounts: &Accounts,
    is_enabled: bool,
) -> Result<(Option<Rights>, Vec<Bytes>), String> {
    let (mut changes, mut left_out) = (Vec::new(), Vec::new());
    let mut take = |name: &Bytes| {
        let text = str::from_utf8(name).ok().filter(|it| check_name(it).is_ok());
        left_out.extend(text.is_none().then(|| name.clone()));
        text.map(str::to_owned)
    };
    let mut known_roles = BTreeSet::from([ROOT.to_owned()]);
    for it in &accounts.roles {
        let Some(role) = take(&it.name) else { continue };
        changes.push(Change::AddRole(role.clone()));
        for it in &it.permissions {
            let range = range_of(&it.key, &it.range_end)
                .filter(|it| it.start.len().max(it.end.len()) <= KEY_BYTES_MAX + 1);
            let grant = |(range, modes)| Change::Grant {
                role: role.clone(),
                range,
                modes,
                replaces: false,
            };
            changes.extend(range.zip(modes_of(it.perm_type)).map(grant));
        }
        known_roles.insert(role);
    }
    for it in &accounts.users {
        let Some(user) = take(&it.name) else { continue };
        let has_password = !it.password.is_empty() && !it.options.is_some_and(|it| it.no_password);
        let hash = has_password.then(|| String::from_utf8_lossy(&it.password).into_owned());
        changes.extend([
            Change::AddUser(user.clone()),
            Change::SetPassword { user: user.clone(), hash },
        ]);
        let roles = it.roles.iter().filter_map(|role| known_roles.get(str::from_utf8(role).ok()?));
        changes
            .extend(roles.map(|role| Change::GrantRole { user: user.clone(), role: role.clone() }));
    }
    changes.extend(is_enabled.then(|| Change::Enable(random_secret())));
    let rights = (!changes.is_empty()).then(|| Rights::default().after(changes)).transpose();
    Ok((
        rights.map_err(|why| format!("the users and roles of etcd cannot be taken. {why}"))?,
        left_out,
    ))
}

fn remarks_on(Contents { keys, leases, .. }: &Contents) -> impl Iterator<Item = String> {
    let known_leases = BTreeSet::from_iter(leases.iter().map(|it| it.id).chain([0]));
    let orphans = keys.iter().filter(|(_, it)| !known_leases.contains(&it.lease)).map(|it| it.0);
    let long_leases = leases.iter().filter(|it| *TTL_MS_RANGE.end() < milliseconds(it.ttl));
    let long_leases = Vec::from_iter(long_leases.map(|it| Bytes::from(format!("{:x}", it.id))));
    let remarks = [
        list("keys whose lease is missing never expire", orphans),
        list("leases are shortened to 10 years", long_leases.iter()),
    ];
    remarks.into_iter().flatten()
}

fn milliseconds(seconds: i64) -> u64 {
    (seconds.max(0) as u64).saturating_mul(1000)
}

fn list<'a>(what: &str, mut names: impl Iterator<Item = &'a Bytes>) -> Option<String> {
    let show = |name: &Bytes| match name.get(..NAME_BYTES_MAX) {
        Some(start) => format!("{}...", start.escape_ascii()),
        None => name.escape_ascii().to_string(),
    };
    let mut shown = Vec::from_iter(names.by_ref().take(NAMES_MAX).map(show));
    shown.extend(Some(names.count()).filter(|it| *it != 0).map(|it| format!("and {it} more")));
    (!shown.is_empty()).then(|| format!("{what}: {}", shown.join(", ")))
}
