//! The store's side of [`crate::rights`]: it applies their commands, and checks each request and each entry.

use std::sync::Arc;

use carp::Ownership;
use kv_api::failure::Denial;
use kv_api::keys::TransactionResult;
use kv_api::transaction::Command;
use serde::{Deserialize, Serialize};

use super::command::Reply;
use super::entry::Entry;
use super::files::FileCommand;
use super::level::{ADMINISTRATION_LEVEL, LOCKOUT_LEVEL};
use super::owners::owner_name;
use super::ownership::WrongCluster;
use super::shared::SharedStore;
use super::{LeaseCommand, LogCommand, Store};
use crate::request::{LeaseAction, Request};
use crate::retention::is_revision_step;
use crate::rights::spread::{Report, other_coordinator};
use crate::rights::{Access, Change, Principal, RIGHTS_LEVEL, Rights, RightsCommand, Role, Secret};
use crate::store::command::CommandRules;

/// The least bump that an operator can choose for a restore or a recovery. The old cluster might have had
/// later writes, but far fewer than this number. With or without a bump, the new cluster begins above this
/// revision, by which mirrors and older levels recognize it.
pub const REVISION_BUMP: u64 = 1 << 32;

/// A cluster that begins to order changes may not know the last ones of the cluster before it. It skips this
/// many versions, so that its own prevail.
const VERSION_JUMP: u64 = 1 << 20;

/// A cluster's copy of the rights.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ClusterRights {
    pub rights: Arc<Rights>,
    /// Whether the other clusters may have newer ones, which this cluster has never seen.
    pub is_awaited: bool,
    /// Whether they come from this cluster's own log.
    is_ordering: bool,
}

impl ClusterRights {
    /// Whether the cluster had turned them on before it joined its store. They stay in force until that has
    /// turned its own on.
    pub fn are_foreign(&self) -> bool {
        self.rights.version == 0 && self.rights.is_enabled
    }

    pub fn would_adopt(&self, other: &Rights) -> bool {
        let is_newer = self.rights.stamp() < other.stamp();
        // A restored cluster gives up the secret that it has made for itself.
        let is_original = self.is_awaited && self.rights.version == other.version;
        other.version != 0 && (is_newer || is_original) && (other.is_enabled || !self.are_foreign())
    }

    pub fn with_secret(&self, secret: Secret) -> ClusterRights {
        let mut copy = self.clone();
        if copy.rights.version != 0 || copy.rights.is_enabled {
            Arc::make_mut(&mut copy.rights).secret = secret;
        }
        copy
    }
}

impl Store {
    pub(crate) fn rights(&self) -> &Arc<Rights> {
        &self.rights.rights
    }

    pub(super) fn knows_rights(&self) -> bool {
        RIGHTS_LEVEL <= self.level
    }

    /// See [`has_own_quotas`].
    pub(crate) fn has_own_quotas(&self) -> bool {
        self.ownership.is_none()
            && (self.rights.is_ordering || self.is_restored())
            && self.rights().quotas().next().is_some()
    }

    fn has_other_clusters(&self) -> bool {
        self.ownership.as_ref().is_some_and(|it| it.has_other_clusters())
    }

    /// Whether all clusters are known to check users. One that has never answered may hold old data, and know
    /// none. A store gets its id only once all have answered.
    pub(crate) fn carries_users(&self) -> bool {
        !self.has_other_clusters() || self.store_id.is_some() || self.rights().version != 0
    }

    /// See [`awaits_rights`].
    pub(crate) fn awaits_rights(&self, has_certificates: bool) -> bool {
        self.rights.is_awaited
            && (has_certificates || self.rights().is_enabled)
            && self.has_other_clusters()
    }

    /// Called when this cluster gets its first map. It gives up its own rights for those of the coordinator.
    pub(super) fn await_rights_of_store(&mut self) {
        if self.knows_rights() && self.ownership.as_deref().and_then(other_coordinator).is_some() {
            let before = Arc::clone(self.rights());
            let mut own = if before.is_enabled { (*before).clone() } else { Rights::default() };
            own.version = 0;
            self.rights =
                ClusterRights { rights: Arc::new(own), is_awaited: true, is_ordering: false };
            self.follow_quotas(&before);
        }
    }

    /// Called when this cluster is attached. The others may have changed the rights without it.
    pub(super) fn await_newer_rights(&mut self) {
        (self.rights.is_awaited, self.rights.is_ordering) = (self.has_other_clusters(), false);
    }

    /// A new cluster can get its map before its level, and a restored one may come from an older backup.
    pub(super) fn on_rights_level(&mut self) {
        if self.key_count() == 0 {
            self.await_rights_of_store();
        }
        self.rights.is_awaited |=
            self.is_restored() && self.knows_rights() && self.has_other_clusters();
    }

    /// Decides a request of a user. The leases that a write revokes or attaches keys to are left to `check_entry`.
    pub(crate) fn check_request(&self, who: &Principal, request: &Request) -> Result<(), Denial> {
        if request.is_between_nodes() {
            return Ok(());
        }
        let Some(access) = self.rights().access_of(who)? else { return Ok(()) };
        match request {
            Request::Lease { action: LeaseAction::Renew { id, .. }, .. } => {
                self.check_renewal(access, *id)
            }
            _ => access.check_request(request),
        }
    }

    /// Decides an entry, at its place in the log. The entries that nodes make for themselves have no guard.
    pub(super) fn check_entry(
        &self,
        guard: Option<&Principal>,
        entry: &Entry,
    ) -> Result<(), Denial> {
        let access = match self.rights().access_of(guard.unwrap_or(&Principal::Anonymous)) {
            Ok(None) => return Ok(()),
            Ok(Some(access)) => Ok(&**access),
            Err(refusal) => Err(refusal),
        };
        match entry {
            Entry::Command(LogCommand::SetMap(_) | LogCommand::Compact(_))
                if guard.is_some() && ADMINISTRATION_LEVEL <= self.level =>
            {
                access?.check_role(Role::Admin)
            }
            Entry::Command(command) => self.check_command(access, command),
            Entry::File(FileCommand::Finish(finish)) => LogCommand::decode(&finish.command)
                .map_or(Ok(()), |command| self.check_command(access, &command)),
            Entry::Rights(RightsCommand::Change(_)) => access?.check_role(Role::Admin),
            Entry::Legacy
            | Entry::Raise { .. }
            | Entry::Control(_)
            | Entry::File(_)
            | Entry::Reservation(_)
            | Entry::Compare(_)
            | Entry::Rights(_)
            | Entry::Guarded(..) => Ok(()),
        }
    }

    fn check_command(
        &self,
        access: Result<&Access, Denial>,
        command: &LogCommand,
    ) -> Result<(), Denial> {
        match command {
            LogCommand::WithIdempotencyKey { command, .. } => self.check_command(access, command),
            LogCommand::Transaction(command, _) if access.is_err() && is_revision_step(command) => {
                Ok(())
            }
            LogCommand::Transaction(command, _) => self.check_transaction(access?, command),
            LogCommand::Lease(LeaseCommand::Grant { .. }) => access.map(drop),
            LogCommand::Lease(LeaseCommand::Revoke { id, .. }) => self.check_lease(access?, *id),
            LogCommand::Lease(LeaseCommand::End { .. })
            | LogCommand::SetMap(_)
            | LogCommand::Move(_)
            | LogCommand::Compact(_)
            | LogCommand::ForgetAnswers(_)
            | LogCommand::Checkpoint => Ok(()),
        }
    }

    fn check_transaction(&self, access: &Access, command: &Command) -> Result<(), Denial> {
        access.check_command(command, self.level)?;
        let mut lease_ids = command.lease_ids();
        lease_ids.sort_unstable();
        lease_ids.dedup();
        lease_ids.into_iter().try_for_each(|id| self.check_attachment(access, id))
    }

    pub(super) fn apply_rights(&mut self, command: RightsCommand, asker: &Principal) -> Reply {
        let before = Arc::clone(self.rights());
        let report = match command {
            RightsCommand::Change(_)
                if self.ownership.as_deref().and_then(other_coordinator).is_some() =>
            {
                return Reply::WrongCluster(WrongCluster::Elsewhere);
            }
            RightsCommand::Change(changes) => match self.change_rights(changes, asker) {
                Ok(report) => report,
                Err(refusal) => return Reply::Denied(refusal),
            },
            RightsCommand::Adopt { rights, ends_wait } => {
                if let Some(rights) = rights.filter(|it| self.rights.would_adopt(it)) {
                    (self.rights.rights, self.rights.is_ordering) = (rights, false);
                }
                self.rights.is_awaited &= !ends_wait || self.rights.are_foreign();
                Report { version: self.rights().version, ..Report::default() }
            }
            RightsCommand::Fetch { .. } => Report::default(),
        };
        self.forget_changed_holders(&before);
        let deleted = self.rights.rights.deleted_users(&before);
        self.saved_answers.forget_owners(deleted.map(|it| owner_name(it, false)));
        self.follow_quotas(&before);
        Reply::Rights { report: report.into(), revision: self.revision }
    }

    fn change_rights(&mut self, changes: Vec<Change>, asker: &Principal) -> Result<Report, Denial> {
        if self.rights.is_awaited && self.has_other_clusters() {
            return Err(Denial::Awaited);
        }
        let (old, mut next) = (self.rights().version, self.rights().after(changes)?);
        if LOCKOUT_LEVEL <= self.level {
            self.rights().check_way_in(&next, asker)?;
        }
        next.version =
            old.saturating_add(if self.rights.is_ordering || old == 0 { 1 } else { VERSION_JUMP });
        self.rights =
            ClusterRights { rights: Arc::new(next), is_awaited: false, is_ordering: true };
        let others = self.ownership.iter().flat_map(|it| it.other_clusters());
        let others = Vec::from_iter(others.map(|it| (it.id.clone(), it.urls.clone())));
        let rights = (!others.is_empty()).then(|| Arc::clone(self.rights()));
        Ok(Report { version: self.rights().version, rights, is_current: true, others })
    }

    /// The answer to [`RightsCommand::Fetch`].
    pub(crate) fn report_rights(&self, command: &RightsCommand) -> TransactionResult {
        let (mut report, own) =
            (Report { version: self.rights().version, ..Report::default() }, self.rights());
        if let RightsCommand::Fetch { asker, known } = command {
            report.rights =
                (known.0 <= own.version && *known != own.stamp()).then(|| Arc::clone(own));
            let orders_for_asker = |it: &&Arc<Ownership>| {
                other_coordinator(it).is_none() && it.shard_map().member(asker).is_some()
            };
            report.is_current =
                self.ownership().filter(orders_for_asker).is_some() && !self.rights.is_awaited;
        }
        report.into_result(self.revision)
    }
}

impl SharedStore {
    pub(crate) fn carries_users(&self) -> bool {
        self.with_store(Store::carries_users)
    }
}

/// Calls `read` with this node's copy of the rights, while the store is locked.
pub fn with_rights<T>(store: &SharedStore, read: impl FnOnce(&Arc<Rights>) -> T) -> T {
    store.with_store(|it| read(it.rights()))
}

/// Whether a cluster has quotas that it would give up with its first map, unless it is the coordinator. Those that
/// another cluster has sent it do not count.
pub fn has_own_quotas(store: &SharedStore) -> bool {
    store.with_store(Store::has_own_quotas)
}

/// Whether a cluster serves no clients, because it may lack the newest rights of its store. Without
/// certificates between its nodes, a store of several clusters cannot have turned them on.
pub fn awaits_rights(store: &SharedStore, has_certificates: bool) -> bool {
    store.with_store(|it| it.awaits_rights(has_certificates))
}

/// Prepares a store that was restored or recovered, before its new cluster has a log. All logins end.
pub fn renew_rights(target: &mut SharedStore, secret: Secret) {
    let mut store = target.view();
    let is_awaited = store.knows_rights() && store.has_other_clusters();
    store.rights =
        ClusterRights { is_awaited, is_ordering: false, ..store.rights.with_secret(secret) };
    target.replace(store);
}

/// Gives a store that was built from another system's data the rights of that system.
pub fn import_rights(target: &mut SharedStore, mut rights: Rights) {
    let mut store = target.view();
    rights.version = 1;
    store.rights = ClusterRights { rights: Arc::new(rights), is_awaited: false, is_ordering: true };
    store.recount_quotas();
    target.replace(store);
}
