//! A random schedule of writes, moves, failures, restores and commands on one small store. Commands overlap, stall and
//! die at any step, and moves stop halfway. `judge` says which writes may be lost.

mod commands;
mod judge;

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use carp::{Change, ClusterName, ShardMap, Slot, SlotBits, SlotState};
use kv_service::admin::map_change::MapChange;
use kv_service::sharding::attach::Wish;
use kv_service::sharding::steps::ClientAccess;
use kv_service::store::level::LEVEL_MAX;
use kv_service::store::shared::SharedStore;

use self::judge::{Judge, ROUND};
use super::attach::attaching;
use super::client::put;
use super::cluster::Cluster;
use super::executor::{Checked, unless};
use super::operator::{members, name};
use super::restore::copy_of;
use super::{World, text};
use crate::observers::marks::CoverageMark;

const STEP_COUNT: u64 = 60;
const SLOT_BITS: SlotBits = SlotBits::new(3).expect("a map may have 8 slots");
/// Beyond this, a cluster outside the store is switched off for each that starts.
const RUNNING_MAX: usize = 6;

#[derive(Clone, Copy, Debug)]
enum Action {
    Write,
    Move,
    Publish,
    Add,
    Return,
    Backup,
    Stop,
    Cut,
    Heal,
    Restore,
    RestoreSet,
    Recover,
    Empty,
    Attach,
    Forget,
}

/// Each with its weight.
const ACTIONS: [(Action, usize); 15] = [
    (Action::Write, 8),
    (Action::Move, 6),
    (Action::Publish, 2),
    (Action::Add, 3),
    (Action::Return, 3),
    (Action::Backup, 2),
    (Action::Stop, 1),
    (Action::Cut, 2),
    (Action::Heal, 3),
    (Action::Restore, 1),
    (Action::RestoreSet, 1),
    (Action::Recover, 1),
    (Action::Empty, 1),
    (Action::Attach, 2),
    (Action::Forget, 2),
];

/// What follows a move that has stopped.
const RESCUES: [Action; 4] = [Action::Recover, Action::Restore, Action::Attach, Action::Forget];

/// Where a move is stopped. `Serving` stands for slots that have arrived, and are not published.
const TRAPS: [SlotState; 5] = {
    use SlotState::*;
    [Importing, Frozen, Ready, Released, Serving]
};

/// What a cluster starts from.
#[derive(Clone)]
struct Backup {
    name: ClusterName,
    url: String,
    data: Option<SharedStore>,
}

struct Schedule {
    world: Rc<World>,
    first_map: ShardMap,
    /// For each slot, a tag that leads to it.
    tags: Vec<u64>,
    judge: RefCell<Judge>,
    sets: RefCell<Vec<Vec<Backup>>>,
    trap: Cell<Option<SlotState>>,
    /// The cluster that has just reached the trap. The next action is often about it.
    trapped: RefCell<Option<Rc<Cluster>>>,
    write_count: Cell<u64>,
    /// Whether the operators have gone home.
    has_ended: Cell<bool>,
}

/// Returns the marks that it has hit.
pub(super) fn run(seed: u64) -> Checked<Vec<CoverageMark>> {
    let world = World::new(seed, false);
    let result = world.run(Schedule::new(&world).play());
    result.map_err(|why| format!("schedule {seed}, after {:?}: {why}", world.now()))?;
    Ok(world.marks.take())
}

impl Schedule {
    fn new(world: &Rc<World>) -> Rc<Schedule> {
        let a = Cluster::new(world, name("a"), (ClientAccess::Open, LEVEL_MAX), None);
        a.start_at("http://a:1".to_owned());
        let first_map =
            ShardMap::with_members("kv", SLOT_BITS, 0, vec![a.member()]).expect("it is valid");
        let tag_of = |slot| (0..1000).find(|it| first_map.slot(&key_of(*it, 0)) == slot);
        let tags = SLOT_BITS.all_slots().map(|it| tag_of(it).expect("some tag leads there"));
        let schedule = Rc::new(Schedule {
            world: Rc::clone(world),
            tags: tags.collect(),
            first_map,
            judge: Judge::new(&a).into(),
            sets: RefCell::default(),
            trap: Cell::new(None),
            trapped: RefCell::default(),
            write_count: Cell::new(0),
            has_ended: Cell::new(false),
        });
        let observer = Rc::clone(&schedule);
        world.on_apply.replace(Some(Rc::new(move |cluster| observer.on_apply(cluster))));
        schedule
    }

    async fn play(self: Rc<Self>) -> Checked {
        let world = &self.world;
        self.grow().await?;
        for _ in 0..STEP_COUNT {
            self.act();
            self.judge.borrow_mut().on_network_change();
            let millis_max = [1, 20, 20, 300, 300, 2500][world.below(6) as usize];
            world.sleep(Duration::from_millis(world.below(millis_max))).await;
            self.judge.borrow().verdict()?;
        }
        self.end().await
    }

    async fn grow(self: &Rc<Self>) -> Checked {
        let a = self.running()[0].clone();
        for new in &["b", "c"][..=self.world.below(2) as usize] {
            let new =
                self.start(&Backup { name: name(new), url: format!("http://{new}:1"), data: None });
            a.change_map(members(Change::Add(new.member())), &self.first_map)
                .await
                .map_err(text)?;
        }
        self.world.sleep(Duration::from_millis(self.world.below(800))).await;
        self.running().iter().for_each(|it| self.write(it));
        self.world.sleep(Duration::from_millis(20)).await;
        self.back_up();
        Ok(())
    }

    /// Once the network is whole, replaced clusters return and take no write. Then one command brings every slot back, with the writes that are owed.
    async fn end(self: &Rc<Self>) -> Checked {
        self.has_ended.set(true);
        self.trap.take();
        self.world.cuts.take();
        self.judge.borrow_mut().on_network_change();
        // What the last commands have sent may still arrive.
        self.world.sleep(Duration::from_millis(200)).await;
        let present = self.judge.borrow().present();
        let present = Vec::from_iter(present.iter().map(|it| self.boot(it)));
        let all = self.judge.borrow().clusters();
        for cluster in all.iter().rev().filter(|it| it.is_member()) {
            if self.running().len() < RUNNING_MAX
                && self.world.at(&cluster.address.borrow()).is_none()
            {
                self.boot(cluster);
            }
        }
        self.world.sleep(ROUND).await;
        self.running().iter().for_each(|it| self.write(it));
        self.world.sleep(Duration::from_millis(100)).await;
        self.running().iter().filter(|it| !self.is_present(it)).for_each(|it| drop(it.url.take()));
        self.judge.borrow_mut().on_network_change();
        let wish = Wish { accepts_data_loss: true, ..attaching(&present) };
        let mut result = self.attach(&present[0], wish.clone(), false).await;
        // A cluster that was just switched off may have called a newcomer. The operator does as the refusal says.
        if result.as_ref().is_err_and(|it| text(it).contains("try again in ten seconds")) {
            self.world.sleep(Duration::from_secs(10)).await;
            result = self.attach(&present[0], wish, false).await;
        }
        self.judge.borrow().verdict()?;
        result.map_err(|it| format!("the last attach fails: {it:?}"))?;
        for _ in 0..100 {
            if self.judge.borrow().is_all_served() {
                return self.judge.borrow().verdict();
            }
            self.world.sleep(Duration::from_millis(50)).await;
        }
        Err("a slot is not served in the end".to_owned())
    }

    fn act(self: &Rc<Self>) {
        let (world, all) = (&self.world, self.judge.borrow().clusters());
        if self.running().is_empty() {
            self.boot(&self.any(&all));
        }
        let running = self.running();
        let mut speakers = running.clone();
        speakers.retain(|it| it.is_member() && (self.is_present(it) || world.below(2) == 0));
        let y = self.any(&running);
        let trapped = self.trapped.take().filter(|_| world.below(3) != 0);
        let x = trapped.clone().or(world.pick(&speakers)).unwrap_or_else(|| self.any(&running));
        let map = x.store.ownership().map(|it| it.shard_map().clone());
        let actions = Vec::from_iter(ACTIONS.iter().flat_map(|(it, weight)| [*it].repeat(*weight)));
        let action = self.any(if trapped.is_some() { &RESCUES } else { &actions[..] });
        self.judge.borrow_mut().note(format!("{action:?} {}{} {}{}", x.name, x.id, y.name, y.id));
        match (action, map) {
            (Action::Write, _) => [x, y].iter().for_each(|it| self.write(it)),
            (Action::Move, Some(map)) => {
                self.trap.set(world.pick(&TRAPS).filter(|_| world.below(2) == 0));
                let (to, tag) = (self.any(map.members()).id, self.any(&self.tags));
                self.begin_change(&x, MapChange::Pin(key_of(tag, 0), to));
            }
            (Action::Publish, _) => {
                let limit = MapChange::LimitCopyRate((1 << 40) + world.below(1 << 40));
                self.begin_change(&x, limit);
            }
            (Action::Add, Some(map)) if map.members().len() < 4 => {
                let mut names = ["a", "b", "c", "d", "e"].map(name).to_vec();
                names.retain(|it| map.member(it).is_none());
                let name = self.any(&names);
                let new = self.start(&Backup { url: self.new_url(&name), name, data: None });
                self.begin_change(&x, members(Change::Add(new.member())));
            }
            (Action::Move | Action::Add, _) => {}
            (Action::Return, _) => {
                let mut stopped =
                    if world.below(2) == 0 { all } else { self.judge.borrow().present() };
                stopped.retain(|it| !it.is_running());
                world.pick(&stopped).map(|it| self.boot(&it));
            }
            (Action::Backup, _) => self.back_up(),
            (Action::Stop, _) => drop(y.url.take()),
            (Action::Cut, _) => world.cut(&x, &y),
            (Action::Heal, _) => drop(world.cuts.take()),
            (Action::Restore, _) => {
                let set = self.any(&self.sets.borrow());
                self.restore(&x, &[self.any(&set)]);
            }
            (Action::RestoreSet, _) => {
                let set = self.any(&self.sets.borrow());
                self.restore(&x, &set);
            }
            (Action::Recover, _) => self.restore(&x, &[Backup::of(&x)]),
            (Action::Empty, _) => self.restore(&x, &[Backup { data: None, ..Backup::of(&x) }]),
            (Action::Attach | Action::Forget, _) if !x.is_running() => {
                self.begin_attach(&y, Vec::new())
            }
            (Action::Attach, _) => {
                let is_named =
                    |it: &Rc<Cluster>| it.id == y.id || !it.is_member() && world.below(2) == 0;
                self.begin_attach(&x, running.into_iter().filter(is_named).collect());
            }
            (Action::Forget, _) => self.begin_attach(&x, Vec::new()),
        }
    }

    /// Writes a new key to each slot that `cluster` takes for its own.
    fn write(self: &Rc<Self>, cluster: &Rc<Cluster>) {
        let Some(own) = cluster.store.ownership() else { return };
        self.write_count.update(|it| it + 1);
        for slot in SLOT_BITS.all_slots().filter(|it| own.slot_state(*it).serves_reads()) {
            let key = key_of(self.tags[index_of(slot)], self.write_count.get());
            let (schedule, via) = (Rc::clone(self), Rc::clone(cluster));
            self.world.executor.spawn(async move {
                schedule.judge.borrow_mut().begin_write(slot, key.clone());
                // A client that is refused gives up soon.
                let ends_at = via.world.now() + Duration::from_millis(300);
                let must_end = || !via.is_running() || ends_at < via.world.now();
                unless(must_end, via.serve(put(key.clone(), Bytes::new()), 0)).await;
                schedule.judge.borrow_mut().end_write(&key);
                Ok(())
            });
        }
    }

    fn back_up(&self) {
        let set = Vec::from_iter(
            self.running().iter().filter(|it| it.is_member()).map(|it| Backup::of(it)),
        );
        self.sets.borrow_mut().extend((!set.is_empty()).then_some(set));
    }

    fn restore(self: &Rc<Self>, x: &Rc<Cluster>, backups: &[Backup]) {
        let start = |it: &Backup| match self.world.below(3) {
            0 => self.start(&Backup { url: self.new_url(&it.name), ..it.clone() }),
            _ => self.start(it),
        };
        let new = Vec::from_iter(backups.iter().map(start));
        if self.world.below(3) != 0 {
            let via = if x.is_running() && self.world.below(2) == 0 { x } else { &new[0] };
            self.begin_attach(via, new.clone());
        }
    }

    /// Cuts off or stops the first cluster whose move reaches the trap.
    fn on_apply(&self, cluster: &Cluster) {
        self.judge.borrow_mut().on_apply(cluster);
        let has_reached = |state: &mut SlotState| {
            cluster.store.ownership().is_some_and(|own| match state {
                SlotState::Serving => !own.unpublished_own_slots().is_empty(),
                _ => 0 < own.slot_count_in(*state),
            })
        };
        let mut trap = self.trap.get();
        let Some(state) = trap.take_if(has_reached) else { return };
        self.trap.take();
        self.judge.borrow_mut().note(format!("trap {state:?} {}{}", cluster.name, cluster.id));
        if self.world.below(2) == 0 {
            self.back_up();
        }
        self.trapped.replace(self.running().into_iter().find(|it| it.id == cluster.id));
        match self.world.below(3) {
            0 => drop(cluster.url.take()),
            _ => self
                .running()
                .iter()
                .filter(|_| self.world.below(2) == 0)
                .for_each(|it| self.world.cut(cluster, it)),
        }
        self.judge.borrow_mut().on_network_change();
    }

    fn start(&self, Backup { name, url, data }: &Backup) -> Rc<Cluster> {
        let cluster =
            Cluster::new(&self.world, name.clone(), (ClientAccess::Open, LEVEL_MAX), None);
        data.iter().for_each(|it| cluster.load(it));
        self.make_room(url);
        cluster.start_at(url.clone());
        self.judge.borrow_mut().on_start(&cluster);
        cluster
    }

    /// Returns its running process.
    fn boot(&self, cluster: &Rc<Cluster>) -> Rc<Cluster> {
        if cluster.is_running() {
            return Rc::clone(cluster);
        }
        self.make_room(&cluster.address.borrow());
        let booted = cluster.boot_again();
        self.judge.borrow_mut().on_start(&booted);
        booted
    }

    fn make_room(&self, url: &str) {
        let running = self.running();
        let outsider =
            running.iter().find(|it| RUNNING_MAX <= running.len() && !self.is_present(it));
        self.world.at(url).or(outsider.cloned()).map(|it| it.url.take());
        self.world.clusters.borrow_mut().retain(|it| it.is_running());
    }

    fn new_url(&self, name: &ClusterName) -> String {
        format!("http://{name}-{}:1", self.world.last_cluster_id.get() + 1)
    }

    fn running(&self) -> Vec<Rc<Cluster>> {
        self.world.clusters.borrow().iter().filter(|it| it.is_running()).cloned().collect()
    }

    fn is_present(&self, cluster: &Cluster) -> bool {
        self.judge.borrow().is_present(cluster.id)
    }

    fn any<T: Clone>(&self, items: &[T]) -> T {
        self.world.pick(items).expect("there is one")
    }
}

impl Backup {
    /// An empty cluster leaves no data.
    fn of(cluster: &Cluster) -> Backup {
        let data = cluster.store.ownership().map(|_| copy_of(&cluster.store));
        Backup { name: cluster.name.clone(), url: cluster.address.borrow().clone(), data }
    }
}

impl Cluster {
    /// Whether it takes itself for a member.
    fn is_member(&self) -> bool {
        self.store.ownership().is_some_and(|it| it.is_member()) && self.speaks()
    }
}

fn key_of(tag: u64, number: u64) -> Bytes {
    format!("{{{tag}}}{number}").into()
}

fn index_of(slot: Slot) -> usize {
    usize::from(slot.0)
}
