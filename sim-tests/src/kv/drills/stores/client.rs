//! The client of a store. It makes one request at a time, at any cluster, and compares the answer with that
//! of a store without shards. Its requests about leases name no key.

use std::collections::BTreeSet;
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use kv_api::failure::{Failure, Outcome, Reason};
use kv_api::keys::{Expiry, ReadLevel};
use kv_api::transaction::{Command, Operation};
use kv_service::request::{Answer, Condition, LeaseAction, Request};
use kv_service::store::command::CommandRules;
use kv_service::store::moves::ImportError;

use super::Store;
use super::cluster::Cluster;
use super::executor::Checked;
use crate::observers::marks::CoverageMark;

pub(super) const KEY_COUNT: u64 = 40;
const LEASE_COUNT: usize = 4;

/// A key has a time to live of its own if its value begins like this.
pub(super) const EXPIRING: &str = "expiring-";

pub(super) fn key(number: u64) -> Bytes {
    format!("key-{number}").into()
}

#[derive(Default)]
struct Lease {
    id: u64,
    /// The clusters in which it has been seen; none while it does not live.
    homes: Vec<Rc<Cluster>>,
}

pub(super) struct Client {
    store: Rc<Store>,
    leases: [Lease; LEASE_COUNT],
    /// The losses that it knows of. A lease may be lost with a cluster, or the way to it.
    loss_count: u64,
}

impl Client {
    pub async fn run(store: Rc<Store>) -> Checked {
        let world = Rc::clone(&store.world);
        let mut client = Client { store, leases: Default::default(), loss_count: u64::MAX };
        loop {
            world.sleep(Duration::from_millis(world.below(150))).await;
            client.store.revoke_revived_lease().await;
            if client.store.wants_quiet.get() {
                continue;
            }
            client.store.is_client_busy.set(true);
            match world.below(9) {
                0..3 if client.store.has_ids.get() => client.use_lease().await?,
                3 if client.store.has_ids.get() => client.store.use_range().await?,
                4 if client.store.has_ids.get() => client.store.undo().await?,
                _ => client.use_key().await?,
            }
            client.store.is_client_busy.set(false);
        }
    }

    async fn use_key(&self) -> Checked {
        let (world, condition) = (&self.store.world, Condition::default());
        let Some((key, via)) = self.any_key().zip(self.store.any_entry()) else { return Ok(()) };
        let request = match world.below(8) {
            0 => Request::Delete { key, condition },
            1 => expiring_put(key, world.below(1 << 30)),
            2..4 => Request::Put { key, value: world.below(1 << 30).to_string().into(), condition },
            _ => get(key),
        };
        self.store.compare(&via, request).await.map(drop)
    }

    fn any_key(&self) -> Option<Bytes> {
        Some(key(self.store.world.below(KEY_COUNT)))
            .filter(|it| !self.store.doubtful_keys.borrow().contains(it))
    }

    async fn use_lease(&mut self) -> Checked {
        let (store, world) = (Rc::clone(&self.store), &self.store.world);
        if std::mem::replace(&mut self.loss_count, store.loss_count.get()) != store.loss_count.get()
        {
            let first_id = 1 + self.loss_count * LEASE_COUNT as u64;
            self.leases =
                std::array::from_fn(|it| Lease { id: first_id + it as u64, homes: Vec::new() });
        }
        let (key, lease) =
            (self.any_key(), &mut self.leases[world.below(LEASE_COUNT as u64) as usize]);
        let (id, clusters) = (lease.id, store.clusters.borrow().clone());
        let grant = on_lease(LeaseAction::Grant { id, ttl_ms: 3_600_000 });
        if lease.homes.is_empty() {
            let serves = |it: &&Rc<Cluster>| {
                it.store.ownership().zip(key.as_ref()).is_some_and(|(it, key)| it.serves(key))
            };
            let Some((owner, key)) = clusters.iter().find(serves).zip(key.clone()) else {
                return Ok(());
            };
            if store.compare(owner, grant).await?.is_some() {
                lease.homes.push(Rc::clone(owner));
                // The key may have left by now, and then its owner does not know the lease.
                let put = Operation::Put { key: key.clone(), value: id.to_string().into() };
                let then = vec![put, Operation::Expire { key, expiry: Expiry::WithLease { id } }];
                let attach = Command { then, ..Command::default() }.into_request();
                if owner.serve(attach.clone(), 0).await.is_ok() {
                    store.oracle.serve(attach, 0).await.map_err(|it| format!("{it:?}"))?;
                }
            }
            return Ok(());
        }
        for cluster in clusters {
            if !lease.homes.iter().any(|it| Rc::ptr_eq(it, &cluster))
                && has_lease(&cluster, id).await
            {
                lease.homes.push(cluster);
            }
        }
        let number = world.below(lease.homes.len() as u64) as usize;
        let via = Rc::clone(&lease.homes[number]);
        let has_left = !has_lease(&via, id).await;
        let request = match world.below(40) {
            0 => on_lease(LeaseAction::Revoke { id }),
            1..14 => grant,
            14..27 => on_lease(LeaseAction::Renew { id, with_keys: true }),
            _ => on_lease(LeaseAction::Show { id }),
        };
        match store.compare(&via, request).await? {
            Some(Ok(Answer::LeaseRevoked { .. })) => lease.homes.clear(),
            Some(Err(_)) if has_left => world.hit(CoverageMark::DepartedLeaseIdRefused),
            Some(Ok(_)) if has_left && 0 < number => {
                world.hit(CoverageMark::LeaseFollowedFromSecondHome)
            }
            _ => {}
        }
        Ok(())
    }
}

impl Store {
    /// `None` if the request has failed without an effect.
    pub(super) async fn compare(
        &self,
        via: &Cluster,
        request: Request,
    ) -> Checked<Option<Result<Answer, Reason>>> {
        let result = match via.serve(request.clone(), 0).await {
            Err(Failure {
                reason: reason @ (Reason::NoLease { .. } | Reason::LeaseExists { .. }),
                ..
            }) => Err(reason),
            Err(failure) if failure.outcome != Some(Outcome::Unknown) => return Ok(None),
            result => result.map_err(|it| it.reason),
        };
        let expected = self.oracle.serve(request.clone(), 0).await.map_err(|it| it.reason);
        match essence(&result) == essence(&expected) {
            true => Ok(Some(result)),
            false => Err(format!(
                "cluster {} answers {request:?} with {result:?}, and a store without shards with {expected:?}",
                via.name
            )),
        }
    }

    /// Every key can be read. First deletes those that may have been lost.
    pub(super) async fn check_keys(&self) -> Checked {
        self.quieten().await;
        let (doubtful_keys, mut left) =
            (self.doubtful_keys.take(), BTreeSet::from_iter((0..KEY_COUNT).map(key)));
        let deadline = self.world.now() + Duration::from_secs(30);
        while let Some(key) = left.first().cloned() {
            let via = self.any_member();
            if deadline < self.world.now() {
                return Err(format!(
                    "{key:?} cannot be read: {:?}",
                    via.serve(get(key.clone()), 0).await
                ));
            }
            let delete = Request::Delete { key: key.clone(), condition: Condition::default() };
            if doubtful_keys.contains(&key) {
                drop(self.oracle.serve(delete.clone(), 0).await);
                if via.serve(delete, 0).await.is_err() {
                    continue;
                }
            }
            if self.compare(&via, get(key.clone())).await?.is_some() {
                left.remove(&key);
            }
        }
        self.wants_quiet.set(false);
        Ok(())
    }

    /// A restore brings back leases that have ended or left since the backup. If one meets another with its id, the move
    /// stops, and asks the operator to revoke one.
    async fn revoke_revived_lease(&self) {
        let members = self.members();
        let ids =
            members.iter().filter_map(|it| match it.store.view().import_totals().last_failure {
                Some((_, ImportError::LeaseExists(id))) => Some(id),
                _ => None,
            });
        for id in ids.filter(|id| *id <= self.loss_count.get() * LEASE_COUNT as u64) {
            for cluster in &members {
                let shown = cluster.serve(on_lease(LeaseAction::Show { id }), 0).await;
                if matches!(shown, Ok(Answer::Lease(it)) if it.keys.is_empty()) {
                    drop(cluster.serve(on_lease(LeaseAction::Revoke { id }), 0).await);
                }
            }
        }
    }

    pub(super) async fn quieten(&self) {
        self.wants_quiet.set(true);
        while self.is_client_busy.get() {
            self.world.sleep(Duration::from_millis(5)).await;
        }
    }
}

async fn has_lease(cluster: &Cluster, id: u64) -> bool {
    let listed = cluster.serve(on_lease(LeaseAction::List { after: id - 1 }), 0).await;
    matches!(listed, Ok(Answer::Leases(ids)) if ids.contains(&id))
}

pub(super) fn on_lease(action: LeaseAction) -> Request {
    Request::Lease { action, key: None, idempotency_key: None }
}

pub(super) fn put(key: Bytes, value: Bytes) -> Request {
    Request::Put { key, value, condition: Condition::default() }
}

/// A put with a time to live, which outlasts the drill.
pub(super) fn expiring_put(key: Bytes, number: u64) -> Request {
    let put = Operation::Put { key: key.clone(), value: format!("{EXPIRING}{number}").into() };
    let then = vec![put, Operation::Expire { key, expiry: Expiry::After { ttl_ms: 36_000_000 } }];
    Command { then, ..Command::default() }.into_request()
}

pub(super) fn get(key: Bytes) -> Request {
    Request::Get { key, revision: None, level: ReadLevel::Linearizable }
}

/// An answer without its revisions and times.
fn essence(result: &Result<Answer, Reason>) -> String {
    match result {
        Ok(Answer::Got { record, .. }) => {
            format!("{:?}", record.as_ref().map(|it| (&it.value, it.version, it.lease)))
        }
        Ok(Answer::Put { version, .. }) => format!("version {version}"),
        Ok(Answer::Deleted { deleted, .. } | Answer::LeaseRevoked { deleted, .. }) => {
            format!("{deleted} deleted")
        }
        Ok(Answer::Transaction(result)) => format!("{:?}", result.operations),
        Ok(Answer::Lease(lease)) => format!("{:?}", (lease.id, lease.ttl_ms, &lease.keys)),
        other => format!("{other:?}"),
    }
}
