//! What the operators of the two stores do, and what happens to their clusters.

use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

use carp::{Change, ClusterName, Member, ShardMap, SlotBits};
use kv_api::failure::Failure;
use kv_api::json::upgrade::LEVEL_FLOOR;
use kv_api::store_id::StoreId;
use kv_service::admin::map_change::MapChange;
use kv_service::sharding::attach::Wish;
use kv_service::sharding::map_sync::MapFile;
use kv_service::sharding::steps::ClientAccess;
use kv_service::store::level::{LEVEL_MAX, encode_raise};
use kv_service::store::store_id::StoreIdOf;
use raft_core::state_machine::StateMachine;

use super::attach::{attaching, forgetting};
use super::client::{Client, KEY_COUNT, key};
use super::cluster::Cluster;
use super::executor::Checked;
use super::serving::PAUSE_MAX;
use super::{Store, World, expect_failure};
use crate::observers::marks::CoverageMark;

const NAMES: [&str; 4] = ["a", "b", "c", "d"];
const TURN_COUNT: u64 = 18;

pub(super) async fn run(world: Rc<World>) -> Checked {
    super::watchers::run(&world).await?;
    super::limits::run(&world).await?;
    // At the floor no cluster can be added, so such a store begins with a file.
    let is_old = world.below(4) == 0;
    let has_file = is_old || world.below(2) == 0;
    let level = if is_old { LEVEL_FLOOR } else { LEVEL_MAX };
    let stores = [0, 1].map(|it| Store::new(&world, it, has_file));
    for store in &stores {
        world.executor.spawn(Client::run(Rc::clone(store)));
        store.start(level, has_file).await?;
    }
    if is_old {
        for store in &stores {
            store.upgrade().await?;
        }
    }
    for store in &stores {
        store.await_ids().await?;
    }
    for _ in 0..TURN_COUNT {
        let number = usize::from(world.below(4) == 0);
        let store = &stores[number];
        match world.below(20) {
            0 | 1 => {
                let [ours, theirs] = stores.each_ref().map(|it| it.any_member().name.clone());
                let has_both = stores[1].map().member(&ours).is_some();
                exchange_addresses(&stores, &ours, if has_both { &ours } else { &theirs }).await?;
            }
            2 => store.lose_clusters().await?,
            3 => store.empty_cluster().await?,
            4 => store.relocate().await?,
            5 => store.change_twice().await?,
            6 => store.pin().await?,
            7 => store.add_wrong_cluster(&stores[1 - number]).await?,
            8 => store.start_wrong_cluster().await?,
            9 => store.restart_with_file().await?,
            10 => store.forget_at_two_clusters().await?,
            11 | 12 => store.restore_after_move().await?,
            13 | 14 => store.replace_member().await?,
            15 => store.forget_coordinator().await?,
            _ => store.change_at_random().await,
        }
        store.check_snapshots()?;
        if world.below(6) == 0 {
            store.restore_beside().await?;
        }
        if world.below(3) == 0 {
            let cluster = world.pick(&store.clusters.borrow()).ok_or("no cluster runs")?;
            cluster.elects_until.set(world.now() + Duration::from_millis(world.below(900)));
        }
        world.sleep(Duration::from_millis(world.below(2000))).await;
    }
    for store in &stores {
        store.settle().await?;
        store.check_keys().await?;
        let has_problem = |it: &Rc<Cluster>| !it.problems.borrow().is_empty();
        store.expect("no problem is reported", || !store.members().iter().any(has_problem)).await?;
    }
    stores[1].watch_at_last_cluster().await
}

/// For a while, a cluster of each store runs at the address of the other.
async fn exchange_addresses(
    stores: &[Rc<Store>; 2],
    first: &ClusterName,
    second: &ClusterName,
) -> Checked {
    let world = &stores[0].world;
    let (first, second) = (stores[0].cluster(first), stores[1].cluster(second));
    first.url.swap(&second.url);
    world.sleep(Duration::from_millis(1200 + world.below(3000))).await;
    first.url.swap(&second.url);
    for store in stores {
        store.check_keys().await?;
        let map = store.map();
        if let Some(it) = map.members().iter().find(|it| !it.urls[0].starts_with(&store.domain)) {
            return Err(format!(
                "{} has taken the map of another store, with {it:?}",
                store.domain
            ));
        }
    }
    Ok(())
}

impl Store {
    pub(super) fn new(world: &Rc<World>, number: u8, has_file: bool) -> Rc<Store> {
        let access = [ClientAccess::Tokens, ClientAccess::Open][world.below(2) as usize];
        Store::with_access(world, number, has_file, access)
    }

    pub(super) fn with_access(
        world: &Rc<World>,
        number: u8,
        has_file: bool,
        access: ClientAccess,
    ) -> Rc<Store> {
        let domain = format!("http://store{number}-");
        let member = |it: &&str| Member::new(name(it), vec![format!("{domain}{it}:1")]);
        let members = NAMES[..if has_file { 3 } else { 1 }].iter().map(member).collect();
        let slot_bits = SlotBits::new(5).expect("a map may have 32 slots");
        Rc::new(Store {
            world: Rc::clone(world),
            first_map: ShardMap::with_members("kv", slot_bits, 0, members).expect("they are valid"),
            domain,
            access,
            clusters: Default::default(),
            oracle: Cluster::new(world, name("oracle"), (access, LEVEL_MAX), None),
            has_ids: Cell::new(false),
            doubtful_keys: Default::default(),
            loss_count: Cell::new(0),
            wants_quiet: Cell::new(false),
            is_client_busy: Cell::new(false),
        })
    }

    /// The client is at work already.
    pub(super) async fn start(&self, level: u32, has_file: bool) -> Checked {
        for name in NAMES.map(name) {
            let has_file = has_file && self.first_map.member(&name).is_some();
            let url = format!("{}{name}:1", self.domain);
            let cluster = self.start_cluster(name, url, level, has_file);
            cluster
                .elects_until
                .set(self.world.now() + Duration::from_millis(self.world.below(600)));
            self.world.sleep(Duration::from_millis(self.world.below(1500))).await;
        }
        if !has_file {
            self.must(members(Change::Add(self.cluster(&name("b")).member()))).await?;
        }
        if self.access == ClientAccess::Tokens && level == LEVEL_MAX {
            let open = Cluster::new(&self.world, name("open"), (ClientAccess::Open, level), None);
            open.start_at(format!("{}open:1", self.domain));
            self.settle().await?;
            expect_failure(
                self.change(members(Change::Add(open.member()))).await,
                "requires tokens",
            )?;
            open.url.take();
        }
        self.settle().await
    }

    pub(super) fn start_cluster(
        &self,
        name: ClusterName,
        url: String,
        level: u32,
        has_file: bool,
    ) -> Rc<Cluster> {
        let (cluster, text) = (name.clone(), self.first_map.to_json().into());
        let file = has_file.then(|| MapFile { cluster, path: "map.json".to_owned(), text });
        let cluster = Cluster::new(&self.world, name, (self.access, level), file);
        cluster.start_at(url);
        self.clusters.borrow_mut().push(Rc::clone(&cluster));
        cluster
    }

    /// One cluster after the other, while slots move.
    async fn upgrade(&self) -> Checked {
        let add = members(Change::Add(self.cluster(&name("d")).member()));
        expect_failure(self.change(add).await, "level 11")?;
        self.must(members(Change::Weight(name("b"), 400))).await?;
        let clusters = self.clusters.borrow().clone();
        let first = self.world.below(clusters.len() as u64) as usize;
        for cluster in clusters[first..].iter().chain(&clusters[..first]) {
            cluster.apply(&encode_raise(LEVEL_MAX));
            self.change_at_random().await;
            self.world.sleep(Duration::from_millis(self.world.below(1500))).await;
        }
        Ok(())
    }

    pub(super) async fn await_ids(&self) -> Checked {
        let id_of = |it: &Rc<Cluster>| StoreId::of(&it.store);
        let have_ids = || {
            self.clusters
                .borrow()
                .iter()
                .all(|it| it.store.ownership().is_none() || id_of(it).is_some())
        };
        self.expect("all clusters have an id", have_ids).await?;
        let is_listed = |it: &Rc<Cluster>| {
            let own = it.store.ownership();
            it.store.cluster_level() < LEVEL_MAX
                || own.is_some_and(|own| own.shard_map().cluster_id(&it.name) == Some(it.id))
        };
        self.expect("the map has the ids of all", || self.members().iter().all(is_listed)).await?;
        let (members, spares) = self.members_and_spares();
        if members.iter().any(|it| id_of(it) != id_of(&members[0])) {
            return Err(format!("the members of {} have different ids", self.domain));
        }
        // A coordinator that is removed just as it makes the id is left alone with it.
        self.retire(
            spares.iter().filter(|it| id_of(it).is_some_and(|it| Some(it) != id_of(&members[0]))),
        );
        self.has_ids.set(true);
        Ok(())
    }

    async fn change_at_random(&self) {
        let (world, member) = (&self.world, self.any_member().name.clone());
        let spare = world.pick(&self.members_and_spares().1);
        let intent = match (world.below(8), spare) {
            (0..3, Some(mut spare)) => {
                if spare.store.has_history() {
                    self.retire([&spare].into_iter());
                    let url = spare.address.borrow().clone();
                    spare = self.start_cluster(spare.name.clone(), url, LEVEL_MAX, false);
                }
                spare.elects_until.set(world.now() + Duration::from_millis(world.below(3) * 600));
                members(Change::Add(spare.member()))
            }
            (0..2, None) | (3, _) => members(Change::Drain(member)),
            (4, _) => {
                let is_empty = |it: &Rc<Cluster>| {
                    it.store.ownership().is_some_and(|it| it.slots_serving() == 0)
                };
                members(Change::Remove(
                    self.members().into_iter().find(is_empty).map_or(member, |it| it.name.clone()),
                ))
            }
            (5, _) if world.below(2) == 0 => {
                return drop(self.any_member().attach(Wish::default()).await);
            }
            (5, _) => MapChange::CancelMoves,
            _ => members(Change::Weight(member, 20 + world.below(400) as u32)),
        };
        // Many of these changes are impossible.
        drop(self.change(intent).await);
    }

    /// Two operators at once. Both succeed.
    async fn change_twice(self: &Rc<Self>) -> Checked {
        let reweigh = || {
            members(Change::Weight(
                self.any_member().name.clone(),
                20 + self.world.below(400) as u32,
            ))
        };
        let (store, intent, is_done) = (Rc::clone(self), reweigh(), Rc::new(Cell::new(false)));
        let done_flag = Rc::clone(&is_done);
        self.world
            .executor
            .spawn(async move { store.must(intent).await.map(|()| done_flag.set(true)) });
        self.must(reweigh()).await?;
        self.expect("the other change has ended", || is_done.get()).await
    }

    async fn pin(&self) -> Checked {
        let (key, to) = (key(self.world.below(KEY_COUNT)), self.any_member());
        let intent = MapChange::Pin(key.clone(), to.name.clone());
        if self.change(intent).await.is_err() {
            return Ok(());
        }
        self.must(members(Change::Weight(to.name.clone(), 1))).await?;
        self.settle().await?;
        let has_stayed = to.store.ownership().is_some_and(|it| it.serves(&key));
        ensure!(has_stayed, "{key:?} was moved to {}, and has not stayed there", to.name);
        self.world.hit(CoverageMark::PinnedSlotStayed);
        Ok(())
    }

    /// A cluster gets another address, and changes the map by itself, or its operator attaches it there.
    async fn relocate(&self) -> Checked {
        self.settle().await?;
        let cluster = self.any_member();
        let url = format!("{}{}:{}", self.domain, cluster.name, 2 + self.world.below(60_000));
        cluster.move_to(url);
        if self.world.below(3) == 0 {
            let is_listed = || {
                self.map().member(&cluster.name).is_some_and(|it| it.urls == cluster.member().urls)
            };
            self.expect("the map follows the machine", is_listed).await?;
            return self.settle().await;
        }
        let result = cluster.attach(attaching([&cluster])).await;
        result.map_err(|it| format!("{} cannot be attached: {it:?}", cluster.name))?;
        self.settle().await
    }

    /// Any members but one are lost at once, and forgotten. Empty clusters take their place.
    async fn lose_clusters(&self) -> Checked {
        if self.world.below(2) == 0 {
            self.settle().await?;
        }
        let (survivor, mut lost) = (self.any_member(), self.members());
        lost.retain(|it| it.name != survivor.name && self.world.below(3) != 0);
        let places = self.lose(&lost).await;
        let names = Vec::from_iter(places.iter().map(|it| it.id.clone()));
        if let [_, others @ ..] = &names[..]
            && !others.is_empty()
        {
            expect_failure(
                survivor.attach(forgetting(others)).await,
                "has to answer, or be named",
            )?;
        }
        self.forget(&names).await?;
        if 1 < places.len() {
            self.world.hit(CoverageMark::SeveralClustersForgotten);
        }
        self.retire_stale_spares().await;
        self.check_keys().await?;
        for mut place in places {
            self.start_cluster(place.id, place.urls.remove(0), LEVEL_MAX, false);
        }
        Ok(())
    }

    /// One cluster misses a change. Then a member is lost, and neither side of the cut can forget it alone.
    async fn forget_at_two_clusters(&self) -> Checked {
        self.settle().await?;
        let mut clusters = self.members();
        let turn = self.world.below(clusters.len() as u64) as usize;
        clusters.rotate_left(turn);
        let [lost, away, other, ..] = &clusters[..] else { return Ok(()) };
        away.is_cut_off.set(true);
        let coordinator = self.cluster(&self.map().coordinator().id);
        let weight = Change::Weight(other.name.clone(), 20 + self.world.below(400) as u32);
        drop(coordinator.change_map(members(weight), &self.first_map).await);
        let mut place = self.lose(std::slice::from_ref(lost)).await.remove(0);
        for cluster in [away, other] {
            let forget = forgetting(std::slice::from_ref(&place.id));
            expect_failure(cluster.attach(forget).await, "has to answer, or be named")?;
        }
        self.world.hit(CoverageMark::ForgetRefusedInDoubt);
        self.check_owners()?;
        away.is_cut_off.set(false);
        self.forget(std::slice::from_ref(&place.id)).await?;
        self.retire_stale_spares().await;
        self.check_keys().await?;
        self.start_cluster(place.id, place.urls.remove(0), LEVEL_MAX, false);
        self.settle().await
    }

    /// A member restarts without its data. The others say so, and it serves none of its keys.
    async fn empty_cluster(&self) -> Checked {
        self.settle().await?;
        let (cluster, others) = (self.any_member(), self.members());
        let others = Vec::from_iter(others.into_iter().filter(|it| it.name != cluster.name));
        if others.is_empty() || cluster.store.ownership().is_none_or(|it| it.slots_serving() == 0) {
            return Ok(());
        }
        // Its file helps only while it names another member.
        let is_in_file = |it: &Rc<Cluster>| {
            self.first_map.member(&it.name).is_some_and(|member| member.urls == it.member().urls)
        };
        let has_file = is_in_file(&cluster) && others.iter().any(is_in_file);
        let mut place = self.lose(&[cluster]).await.remove(0);
        let leaderless_until = self.world.now() + Duration::from_millis(self.world.below(2) * 3000);
        others.iter().for_each(|it| it.elects_until.set(leaderless_until));
        let starts_first = self.world.below(2) == 0;
        let emptied =
            self.start_cluster(place.id.clone(), place.urls.remove(0), LEVEL_MAX, has_file);
        if starts_first {
            emptied.is_cut_off.set(true);
            self.world.sleep(Duration::from_secs(3)).await;
            emptied.is_cut_off.set(false);
        }
        if emptied.store.ownership().is_some() {
            return Err(format!("{} serves its slots without their keys", emptied.name));
        }
        let names_remedy =
            |it: &Rc<Cluster>| it.problems.borrow().iter().any(|it| it.contains("kv carp forget"));
        self.expect("an emptied cluster is a problem", || others.iter().all(names_remedy)).await?;
        self.forget(std::slice::from_ref(&place.id)).await?;
        self.retire_stale_spares().await;
        self.check_keys().await?;
        self.world.hit(CoverageMark::EmptiedClusterForgotten);
        self.must(members(Change::Add(emptied.member()))).await
    }

    pub(super) async fn forget(&self, lost: &[ClusterName]) -> Checked {
        self.forget_at(&self.any_member(), lost).await
    }

    pub(super) async fn forget_at(&self, via: &Cluster, lost: &[ClusterName]) -> Checked {
        let forgotten = via.attach(forgetting(lost)).await;
        forgotten.map(drop).map_err(|it| format!("{lost:?} cannot be forgotten: {it:?}"))
    }

    /// Returns their entries in the map.
    pub(super) async fn lose(&self, lost: &[Rc<Cluster>]) -> Vec<Member> {
        self.quieten().await;
        let places = Vec::from_iter(lost.iter().map(|it| it.member()));
        self.retire(lost.iter());
        // What they have sent may still arrive.
        self.world.sleep(Duration::from_millis(1200)).await;
        let ownerships =
            Vec::from_iter(self.clusters.borrow().iter().filter_map(|it| it.store.ownership()));
        let is_doubtful = |key: &_| {
            !ownerships.iter().any(|it| it.state_of_key(bytes::Bytes::as_ref(key)).serves_reads())
        };
        self.doubtful_keys.borrow_mut().extend((0..KEY_COUNT).map(key).filter(is_doubtful));
        self.loss_count.set(self.loss_count.get() + 1);
        self.wants_quiet.set(false);
        places
    }

    /// Stops the former members that know none of the present ones.
    pub(super) async fn retire_stale_spares(&self) {
        self.world.sleep(Duration::from_millis(2500)).await;
        self.quieten().await;
        let (epoch, spares) = (self.map().epoch(), self.members_and_spares().1);
        let is_stale = |it: &&Rc<Cluster>| it.store.map_epoch().is_some_and(|it| it < epoch.0);
        self.retire(spares.iter().filter(is_stale));
    }

    pub(super) fn retire<'a>(&self, clusters: impl Iterator<Item = &'a Rc<Cluster>>) {
        clusters.for_each(|it| drop(it.url.take()));
        self.clusters.borrow_mut().retain(|it| it.is_running());
    }

    pub(super) async fn change(&self, intent: MapChange) -> Result<ShardMap, Failure> {
        let via = self.any_member();
        // A cluster that has just been added notices that with its next step.
        if !via.speaks() {
            self.world.sleep(PAUSE_MAX).await;
        }
        via.change_map(intent, &self.first_map).await
    }

    pub(super) async fn must(&self, intent: MapChange) -> Checked {
        self.change(intent.clone())
            .await
            .map(drop)
            .map_err(|it| format!("{intent:?} fails: {it:?}"))
    }

    pub(super) async fn settle(&self) -> Checked {
        let is_settled = || {
            let map = self.map();
            let has_map = |it: &Rc<Cluster>| {
                it.store.ownership().is_some_and(|it| {
                    it.shard_map().epoch() == map.epoch()
                        && it.unpublished_own_slots().is_empty()
                        && it.import().is_none()
                })
            };
            map.slots_to_move() == 0 && self.members().iter().all(has_map)
        };
        self.expect("all members have the same map, and nothing moves", is_settled).await
    }

    pub(super) async fn expect(&self, goal: &str, is_reached: impl Fn() -> bool) -> Checked {
        let deadline = self.world.now() + Duration::from_secs(60);
        while !is_reached() {
            if deadline < self.world.now() {
                let state =
                    |it: &Rc<Cluster>| (it.name.clone(), it.store.map_epoch(), it.problems.take());
                let states = Vec::from_iter(self.clusters.borrow().iter().map(state));
                return Err(format!("{} waits in vain until {goal}: {states:?}", self.domain));
            }
            self.world.sleep(Duration::from_millis(100)).await;
        }
        Ok(())
    }

    pub(super) fn cluster(&self, name: &ClusterName) -> Rc<Cluster> {
        let clusters = self.clusters.borrow();
        Rc::clone(clusters.iter().find(|it| it.name == *name).expect("the cluster runs"))
    }

    /// One that has a map, if any has.
    pub(super) fn any_member(&self) -> Rc<Cluster> {
        let mut members = self.members();
        let first = members.first().cloned();
        members.retain(|it| it.store.ownership().is_some());
        self.world.pick(&members).or(first).expect("a member runs")
    }
}

pub(super) fn name(text: &str) -> ClusterName {
    ClusterName::new(text).expect("the name is valid")
}

pub(super) fn members(change: Change) -> MapChange {
    MapChange::Members(change)
}
