//! Which cluster is the member. Each test has a store whose keys all have the value `old`.

mod cases;
mod imports;
mod interrupted;
mod restores;
mod upgrades;

use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use carp::Change;
use kv_service::request::Answer;
use kv_service::sharding::attach::Wish;
use kv_service::sharding::steps::ClientAccess;
use kv_service::store::level::LEVEL_MAX;
use kv_service::store::shared::SharedStore;

use super::attach::{attaching, forgetting};
use super::client::{KEY_COUNT, get, key, put};
use super::cluster::Cluster;
use super::executor::Checked;
use super::restore::copy_of;
use super::{
    Store, World, expect_failure, expect_no_member, members, name, run, start_clusters, text,
};
use crate::kv::drills::stores::schedule;

/// Within this time, a cluster has asked all that it reaches.
const ROUND: Duration = Duration::from_millis(1500);
const NEEDS_ALL: &str = "every member has to answer, or be named";
const NEEDS_CONSENT: &str = "none of these clusters has the keys";

#[test]
fn a_random_schedule_loses_no_write_and_repeats() -> Checked {
    let marks = |seed| schedule::run(seed).map(text);
    ensure!(marks(0)? == marks(0)?, "a schedule does not repeat");
    (1..8).try_for_each(|it| marks(it).map(drop))
}

/// The store has grown from its first cluster, and nothing moves.
fn with_members<const N: usize>(
    names: [&'static str; N],
    test: impl AsyncFnOnce(&Store, [Rc<Cluster>; N]) -> Checked + 'static,
) -> Checked {
    run(World::new(0, false), async move |world| {
        let store = Store::with_access(world, 0, false, ClientAccess::Open);
        let clusters = start_clusters(&store, names, false);
        write_all(&clusters[0], "old").await?;
        for new in &clusters[1..] {
            store.must(members(Change::Add(new.member()))).await?;
            store.settle().await?;
        }
        test(&store, clusters).await
    })
}

impl Store {
    fn stop(&self, cluster: &Rc<Cluster>) {
        self.retire([cluster].into_iter());
    }

    fn restart(&self, cluster: &Rc<Cluster>) -> Rc<Cluster> {
        self.stop(cluster);
        let booted = cluster.boot_again();
        self.clusters.borrow_mut().push(Rc::clone(&booted));
        booted
    }

    /// Stops `lost`, and starts a new cluster with this backup at its address, or at another one.
    fn replace(&self, lost: &Rc<Cluster>, backup: &SharedStore, moves: bool) -> Rc<Cluster> {
        self.stop(lost);
        let new = Cluster::new(&self.world, lost.name.clone(), (self.access, LEVEL_MAX), None);
        new.load(backup);
        let elsewhere = format!("{}{}-{}:1", self.domain, new.name, new.id);
        new.start_at(if moves { elsewhere } else { lost.address.borrow().clone() });
        self.clusters.borrow_mut().push(Rc::clone(&new));
        new
    }

    async fn add(&self, name: &str) -> Checked<Rc<Cluster>> {
        let [new] = start_clusters(self, [name], false);
        self.must(members(Change::Add(new.member()))).await?;
        self.settle().await.map(|()| new)
    }
}

/// Returns the number of slots that begin empty.
async fn attach(via: &Cluster, wish: Wish) -> Checked<usize> {
    via.attach(wish).await.map(|it| it.lost_slots).map_err(text)
}

fn with_loss(wish: Wish) -> Wish {
    Wish { accepts_data_loss: true, ..wish }
}

/// The keys that its log gives to it.
fn keys_of(cluster: &Cluster) -> Vec<Bytes> {
    let own = cluster.store.ownership();
    (0..KEY_COUNT).map(key).filter(|key| own.as_ref().is_some_and(|it| it.serves(key))).collect()
}

async fn write_all(via: &Cluster, value: &'static str) -> Checked {
    for key in (0..KEY_COUNT).map(key) {
        via.must(put(key, value.into())).await?;
    }
    Ok(())
}

async fn read(via: &Cluster, key: &Bytes) -> Checked<Option<Bytes>> {
    match via.must(get(key.clone())).await? {
        Answer::Got { record, .. } => Ok(record.map(|it| it.value)),
        other => Err(text(other)),
    }
}

async fn expect_values(via: &Cluster, due: impl Fn(&Bytes) -> Option<&'static str>) -> Checked {
    for key in (0..KEY_COUNT).map(key) {
        let found = read(via, &key).await?;
        ensure!(found == due(&key).map(Bytes::from), "{key:?} is {found:?} at {}", via.name);
    }
    Ok(())
}

/// It neither reads nor writes one of the keys that its log gives to it.
async fn expect_refusal(cluster: &Cluster) -> Checked {
    let key = keys_of(cluster).pop().unwrap_or(key(0));
    let requests = [get(key.clone()), put(key, "lost".into())].map(|it| cluster.serve(it, 0));
    let results = cluster.world.executor.join_all(requests.into_iter()).await;
    results.into_iter().try_for_each(expect_no_member)
}

/// Its disk still has this value for each of `keys`.
fn expect_kept(cluster: &Cluster, keys: &[Bytes], value: &str) -> Checked {
    let is_kept =
        |key: &Bytes| matches!(cluster.store.get(key), Ok((Some(it), _)) if it.value == value);
    ensure!(!keys.is_empty() && keys.iter().all(is_kept), "{} has not kept its keys", cluster.name);
    Ok(())
}
