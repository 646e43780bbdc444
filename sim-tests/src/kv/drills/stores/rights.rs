//! The rights of a sharded store change, while its clusters are cut off, added and restored. Once a change has
//! reached all of them, no cluster serves by a right that it has taken, and in the end all have the same rights.

use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use kv_api::failure::{Denial, Failure, Reason};
use kv_api::json::rights::Modes;
use kv_api::key_range::KeyRange;
use kv_api::keys::{ListQuery, ListShape, ReadLevel};
use kv_api::transaction::{Command, KeyOrRange, Operation};
use kv_service::admin::map_change::MapChange;
use kv_service::admin::token_gate::TokenGate;
use kv_service::call::view::Viewer;
use kv_service::request::{Condition, LeaseAction, Request};
use kv_service::rights::{Announcement, Change, Principal, ROOT, RightsCommand};
use kv_service::store::command::CommandRules;
use kv_service::store::level::LEVEL_MAX;
use kv_service::store::rights::{awaits_rights, renew_rights, with_rights};
use raft_core::state_machine::{RestoreStep, StateMachine};

use super::client::{KEY_COUNT, key};
use super::cluster::Cluster;
use super::executor::Checked;
use super::operator::{members, name};
use super::{Store, World, expect_failure};
use crate::kv::drills::entrances::check_entrances;
use crate::kv::drills::rights::{life_of_user, refusal_in};
use crate::kv::drills::views::visible_keys;
use crate::observers::marks::CoverageMark;

const USER_COUNT: u8 = 4;

/// A cluster, and the pieces of its snapshot.
type Backup = (Rc<Cluster>, Vec<Bytes>);

pub(super) async fn run(world: Rc<World>) -> Checked {
    ask_voters(&world)?;
    let has_file = world.below(2) == 0;
    let store = Store::new(&world, 0, has_file);
    store.start(LEVEL_MAX, has_file).await?;
    store.await_ids().await?;
    store.await_same_rights().await?;
    let before_rights = store.back_up();
    let enable = vec![Change::EnsureRoot, Change::Enable([1; 32])];
    store.depose(Principal::Anonymous, enable).await?;
    store.restore_one(&before_rights, &Principal::Anonymous).await?;
    for number in 0..USER_COUNT {
        let (mut grant, user, revocations) = life_of_user(number, KeyRange::with_prefix(b"key-"));
        // Merged, these end just before the key `other`.
        grant.extend([("m", "o"), ("n", "other")].map(|(start, end)| Change::Grant {
            role: format!("user-{number}"),
            range: KeyRange { start: start.into(), end: end.into() },
            modes: Modes::BOTH,
            replaces: false,
        }));
        store.change_wrongly().await?;
        store.change_everywhere(grant).await?;
        store.check_clients(&user, true).await?;
        let (before, revocation) =
            (store.back_up(), world.pick(&revocations).into_iter().collect());
        match world.below(5) {
            0 => store.change_beside_lost_cluster(revocation).await?,
            1 => {
                store.change_everywhere(revocation).await?;
                store.restore_one(&before, &user).await?;
            }
            2 => {
                store.change_everywhere(revocation).await?;
                store.add_cluster(number, &user).await?;
            }
            3 => {
                store.change_everywhere(revocation).await?;
                // One of the backups suffices for the change.
                let newest = store.back_up().pop().expect("the store has members");
                let others = before.iter().filter(|it| !Rc::ptr_eq(&it.0, &newest.0));
                store.restore(&Vec::from_iter(others.chain([&newest]))).await;
                before.iter().for_each(|it| it.0.is_cut_off.set(false));
                world.hit(CoverageMark::RestoredClustersAgreedOnRights);
            }
            _ => store.change_everywhere(revocation).await?,
        }
        store.check_clients(&user, false).await?;
        store.await_same_rights().await?;
    }
    let (mut grant, admin, [deletion, ..]) = life_of_user(USER_COUNT, KeyRange::default());
    grant.push(Change::GrantRole { user: format!("user-{USER_COUNT}"), role: ROOT.into() });
    store.change_everywhere(grant).await?;
    check_entrances(&store.cluster(&name("a")).store, USER_COUNT)?;
    store.depose(admin, vec![deletion]).await?;
    store.ask_removed_machine().await
}

impl Store {
    /// Returns the number of clusters that it has not reached.
    async fn change_rights(&self, via: &Cluster, changes: Vec<Change>) -> Checked<usize> {
        let request = RightsCommand::request_for(changes, false).map_err(|it| it.to_string())?;
        let result = via.serve(Principal::Trusted.enclose(&request, &via.store), 0).await;
        let announcement = result.as_ref().ok().and_then(Announcement::of);
        let announcement =
            announcement.ok_or_else(|| format!("a change of rights gets {result:?}"))?;
        let (members, request) =
            announcement.to_send.as_ref().ok_or("the store has one cluster")?;
        let results = via.ask_all(members, request).await;
        Ok(results.iter().filter(|it| !announcement.is_taken(it)).count())
    }

    pub(super) async fn change_everywhere(&self, changes: Vec<Change>) -> Checked {
        match self.change_rights(&self.any_member(), changes).await? {
            0 => Ok(()),
            count => Err(format!("a change has missed {count} clusters that run")),
        }
    }

    /// An administrator changes the map and takes backups, until `changes` end that. Then it changes the map neither
    /// through a cluster that has missed them, nor with a request that they overtake.
    async fn depose(&self, admin: Principal, changes: Vec<Change>) -> Checked {
        self.settle().await?;
        let map = self.map();
        let [coordinator, other] = [0, 1].map(|it| self.cluster(&map.members()[it].id));
        let limit = async |bytes_per_s| {
            let intent = MapChange::LimitCopyRate(bytes_per_s);
            other.change_map_as(admin.clone(), intent, &self.first_map).await
        };
        let gets_backup = || {
            Viewer { readiness: other.readiness(), user: admin.clone() }.whole(&other.store).is_ok()
        };
        let result = limit(1 << 30).await;
        if result.is_err() || !gets_backup() {
            return Err(format!("{admin:?} is refused: {:?}", result.err()));
        }
        other.misses_rights.set(true);
        let change = Principal::Trusted.guard(&[&RightsCommand::Change(changes).encode()]);
        match self.world.below(2) == 0 {
            true => drop(coordinator.overtaking.replace(Some(change))),
            false => drop(coordinator.apply(&change)),
        }
        let why = if admin == Principal::Anonymous { "NoToken" } else { "UnknownToken" };
        expect_failure(limit(1 << 31).await, why)?;
        if self.map().pace().limit_bytes_per_s != 1 << 30 {
            return Err(format!("{admin:?} has changed the map without the right"));
        }
        other.misses_rights.set(false);
        self.await_same_rights().await?;
        if gets_backup() {
            Err(format!("{admin:?} gets a backup without the right"))
        } else {
            Ok(())
        }
    }

    async fn ask_removed_machine(&self) -> Checked {
        let (via, request) = (self.any_member(), self.any_request(key(0), true));
        via.is_removed.set(true);
        match via.serve(Principal::Trusted.enclose(&request, &via.store), 0).await {
            Err(Failure { reason: Reason::Removed { .. }, .. }) => Ok(()),
            result => Err(format!("a removed node answers {result:?}")),
        }
    }

    async fn change_beside_lost_cluster(&self, changes: Vec<Change>) -> Checked {
        let map = self.map();
        let [coordinator, lost] = [0, 1].map(|it| self.cluster(&map.members()[it].id));
        lost.is_cut_off.set(true);
        if self.change_rights(&coordinator, changes).await? != 1 {
            return Err("a change does not name the cluster that it has missed".to_owned());
        }
        // The third cluster, if there is one, has to pass the change on.
        coordinator.is_cut_off.set(2 < map.members().len());
        lost.is_cut_off.set(false);
        self.await_same_rights().await?;
        coordinator.is_cut_off.set(false);
        Ok(())
    }

    async fn add_cluster(&self, number: u8, revoked: &Principal) -> Checked {
        let Some(spare) = self.members_and_spares().1.pop() else { return Ok(()) };
        if self.world.below(2) == 0 {
            // Its own rights have a higher version than those of the store, and allow more.
            let (grant, ..) = life_of_user(number, KeyRange::default());
            spare.apply(&RightsCommand::Change(grant).encode());
            (0..20).for_each(|it| {
                drop(
                    spare.apply(
                        &RightsCommand::Change(vec![Change::AddRole(it.to_string())]).encode(),
                    ),
                )
            });
            spare.apply(
                &RightsCommand::Change(vec![Change::EnsureRoot, Change::Enable([2; 32])]).encode(),
            );
            self.world.hit(CoverageMark::NewClusterGaveUpRights);
        }
        self.must(members(carp::Change::Add(spare.member()))).await?;
        self.check_clients(revoked, false).await?;
        self.settle().await
    }

    fn back_up(&self) -> Vec<Backup> {
        let back_up = |cluster: Rc<Cluster>| {
            let mut source = cluster.store.snapshot();
            (cluster, std::iter::from_fn(|| source.next_piece()).collect())
        };
        self.members().into_iter().map(back_up).collect()
    }

    /// Leaves the clusters cut off.
    async fn restore(&self, backups: &[&Backup]) {
        backups.iter().for_each(|it| it.0.is_cut_off.set(true));
        // What the former processes have begun ends with them.
        self.world.sleep(Duration::from_secs(1)).await;
        for (cluster, pieces) in backups {
            let (mut store, pieces) =
                (cluster.store.clone(), pieces.iter().cloned().map(RestoreStep::Piece));
            for step in [RestoreStep::Begin].into_iter().chain(pieces).chain([RestoreStep::End]) {
                store.restore(step).expect("the snapshot is whole");
            }
            renew_rights(&mut store, [1 + self.world.below(255) as u8; 32]);
        }
    }

    /// For a while, it reaches no other cluster.
    async fn restore_one(&self, backups: &[Backup], revoked: &Principal) -> Checked {
        let backup = self.world.pick(backups).ok_or("the store has no members")?;
        self.restore(&[&backup]).await;
        self.check_snapshots()?;
        (0..USER_COUNT).try_for_each(|it| check_entrances(&backup.0.store, it))?;
        let viewer = Viewer { readiness: backup.0.readiness(), user: revoked.clone() };
        if let Some(key) =
            visible_keys(&viewer, &backup.0.store, &KeyRange::with_prefix(b"key-")).first()
        {
            return Err(format!("a restored cluster shows {key:?} by the rights of its backup"));
        }
        let own_key = (0..KEY_COUNT).map(key).find(|it| backup.0.store.get(it).is_ok());
        if let Some(key) = own_key {
            let get =
                Request::Get { key, revision: None, level: ReadLevel::Stale { max_stale: None } };
            let result = backup.0.serve(revoked.enclose(&get, &backup.0.store), 0).await;
            if refusal_in(&result) != Some(Denial::Awaited) {
                return Err(format!(
                    "a restored cluster answers {result:?} by the rights of its backup"
                ));
            }
            self.world.hit(CoverageMark::RestoredClusterAwaitedRights);
        }
        backup.0.is_cut_off.set(false);
        self.check_clients(revoked, false).await?;
        self.await_same_rights().await
    }

    async fn check_clients(&self, who: &Principal, is_allowed: bool) -> Checked {
        for _ in 0..8 {
            let (via, is_own) = (self.any_member(), self.world.below(4) != 0);
            let key = if is_own { key(self.world.below(KEY_COUNT)) } else { "other".into() };
            let request = self.any_request(key, is_own);
            // A cluster that has no map yet is no part of the store.
            if via.store.ownership().is_some() {
                let result = via.serve(who.enclose(&request, &via.store), 0).await;
                let is_right = if is_allowed && is_own {
                    result.is_ok()
                } else {
                    refusal_in(&result).is_some()
                };
                if !is_right {
                    return Err(format!("{request:?} of {who:?} at {} gets {result:?}", via.name));
                }
            }
            self.world.sleep(Duration::from_millis(self.world.below(60))).await;
        }
        Ok(())
    }

    /// A request for this key. Unless `is_own`, it may also be one that no team may send.
    fn any_request(&self, key: Bytes, is_own: bool) -> Request {
        let (level, condition) = (ReadLevel::Linearizable, Condition::default());
        let (range, shape) = (KeyRange::of_key(&key), ListShape::Keys);
        let query = ListQuery { range, reverse: false, after: None, limit: 1, shape };
        let of = |operation| Command { otherwise: vec![operation], ..Command::default() };
        let put = Operation::PutKeepingExpiry { key: key.clone(), value: Some(Bytes::new()) };
        match self.world.below(if is_own { 7 } else { 10 }) {
            0 => Request::Get { key, revision: None, level },
            1 => Request::Put { key, value: Bytes::new(), condition },
            2 => Request::Delete { key, condition },
            3 => Request::List { query, revision: None, level },
            4 => of(Operation::Get(key)).into_request(),
            5 => of(Operation::Transaction(of(put).into())).into_request(),
            6 => of(Operation::Delete(KeyOrRange::One(key)))
                .into_request()
                .with_idempotency_key(Some(self.world.below(u64::MAX).to_string().into())),
            7 => of(Operation::List(query.into())).into_request(),
            8 => Request::Compact { revision: 1 },
            _ => {
                let action = LeaseAction::List { after: 0 };
                Request::Lease { action, key: None, idempotency_key: None }
            }
        }
    }

    /// A change that would lock the administrator out, or makes no sense, is refused with all its parts.
    async fn change_wrongly(&self) -> Checked {
        let (root, modes) = (|| "root".to_owned(), Modes::default());
        let mistakes = [
            (Change::DeleteUser(root()), "LastRoot"),
            (Change::DeleteRole(root()), "LastRoot"),
            (Change::AddUser(root()), "UserExists"),
            (Change::GrantRole { user: root(), role: "unknown".into() }, "NoRole"),
            (
                Change::Grant { role: root(), range: KeyRange::default(), modes, replaces: true },
                "A grant needs a mode",
            ),
        ];
        let (mistake, why) = self.world.pick(&mistakes).expect("there are some");
        let changes = vec![Change::Enable([3; 32]), Change::AddRole("part".into()), mistake];
        expect_failure(self.change_rights(&self.any_member(), changes.clone()).await, why)?;
        let has_part = |it: &Rc<Cluster>| with_rights(&it.store, |it| it.grants("part").is_ok());
        match self.members().iter().any(has_part) {
            true => Err(format!("{changes:?} has taken effect")),
            false => Ok(()),
        }
    }

    pub(super) async fn await_same_rights(&self) -> Checked {
        let rights_of = |it: &Cluster| with_rights(&it.store, Clone::clone);
        let first = self.cluster(&name("a"));
        let agrees = |it: &Rc<Cluster>| {
            !awaits_rights(&it.store, true) && rights_of(it) == rights_of(&first)
        };
        self.expect("all members have the same rights", || self.members().iter().all(agrees)).await
    }
}

/// New voters without tokens hear only some of the others in each round. They open if nobody has tokens, and never if a majority has.
fn ask_voters(world: &World) -> Checked {
    let new_count = if world.below(2) == 0 { 2 } else { 5 };
    let mut voters = [(true, TokenGate::Open); 5];
    voters[..new_count].fill((false, TokenGate::Asking));
    for round in (0..5).rev() {
        for me in 0..new_count {
            let hears = |it| it == me || round == 0 || world.below(4) == 0;
            let answers = Vec::from_iter((0..5).map(|it| hears(it).then_some(voters[it])));
            voters[me].1 = voters[me].1.after(&answers);
        }
    }
    let due = if new_count == 5 { TokenGate::Open } else { TokenGate::Closed };
    ensure!(
        voters[..new_count].iter().all(|it| it.1 == due),
        "the gates of the voters are {voters:?}"
    );
    Ok(())
}
