//! Two sharded stores with the same names run side by side, each with a client and an operator. They have
//! a world of their own, in which the server's rules decide about every map, move and request.
//!
//! Examples that do not depend on the order of events are in `tests`.

/// Ends the story with this message unless the condition holds.
macro_rules! ensure {
    ($holds:expr, $($message:tt)+) => {
        if !$holds {
            return Err(format!($($message)+));
        }
    };
}

mod attach;
mod client;
mod cluster;
mod copies;
mod executor;
mod limits;
mod merged_watch;
mod mistakes;
mod network;
mod operator;
mod quotas;
mod ranges;
mod replacement;
mod restore;
mod rights;
mod schedule;
mod serving;
#[cfg(test)]
mod tests;
mod undos;
mod watchers;

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::fmt::Debug;
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use carp::ShardMap;
use kv_service::rights::Principal;
use kv_service::sharding::steps::ClientAccess;
use raft_core::types::Time;

use self::cluster::Cluster;
use self::executor::{Checked, Executor};
use crate::kv::Kv;
use crate::observers::marks::CoverageMark;
use crate::rng::Rng;
use crate::world::Testbed;

type Observer = Rc<dyn Fn(&Cluster)>;

const SCHEDULE_COUNT: u64 = 2;

struct World {
    executor: Executor,
    rng: RefCell<Rng>,
    /// All that have been started.
    clusters: RefCell<Vec<Rc<Cluster>>>,
    last_cluster_id: Cell<u64>,
    /// The ids of clusters that do not reach each other, the lower one first.
    cuts: RefCell<BTreeSet<(u64, u64)>>,
    /// Is called with each cluster that has just applied a command.
    on_apply: RefCell<Option<Observer>>,
    marks: RefCell<Vec<CoverageMark>>,
    /// Whether its nodes authenticate each other, so that stores can have rights.
    has_certificates: bool,
    /// Whether a survey of a cluster that cannot be reached lasts until its timeout.
    drops_packets: Cell<bool>,
    /// For the clusters that start from now on.
    history_bytes_max: Cell<u64>,
}

struct Store {
    world: Rc<World>,
    /// The beginning of all its URLs.
    domain: String,
    access: ClientAccess,
    /// That of `--carp`, or the one that the first cluster makes.
    first_map: ShardMap,
    /// Those that run, members or not.
    clusters: RefCell<Vec<Rc<Cluster>>>,
    /// A cluster without a map that gets the same requests.
    oracle: Rc<Cluster>,
    /// Whether all clusters are at the highest level, and have got the id.
    has_ids: Cell<bool>,
    /// Keys that no cluster served after others were lost.
    doubtful_keys: RefCell<BTreeSet<Bytes>>,
    loss_count: Cell<u64>,
    wants_quiet: Cell<bool>,
    is_client_busy: Cell<bool>,
}

pub(super) fn run(bed: &mut Testbed<'_, Kv>) -> Option<()> {
    run_story(bed, false, |world| async move {
        operator::run(Rc::clone(&world)).await?;
        for _ in 0..SCHEDULE_COUNT {
            schedule::run(world.below(u64::MAX))?.into_iter().for_each(|it| world.hit(it));
        }
        quotas::run(world.below(u64::MAX))?;
        merged_watch::run(world.below(u64::MAX))
    })
}

/// One store, whose rights change.
pub(super) fn run_with_rights(bed: &mut Testbed<'_, Kv>) -> Option<()> {
    run_story(bed, true, rights::run)
}

fn run_story<F: Future<Output = Checked> + 'static>(
    bed: &mut Testbed<'_, Kv>,
    has_certificates: bool,
    story: fn(Rc<World>) -> F,
) -> Option<()> {
    let world = World::new(bed.rng.below(u64::MAX), has_certificates);
    let result = world.run(story(Rc::clone(&world)));
    world.marks.take().into_iter().for_each(|it| bed.hit(it));
    bed.require(result.is_ok(), || {
        format!("after {:?} of sharded stores: {}", world.now(), result.clone().unwrap_err())
    })
}

fn text(error: impl Debug) -> String {
    format!("{error:?}")
}

/// The result has to be an error whose `Debug` form contains `why`.
fn expect_failure<T>(result: Result<T, impl Debug>, why: &str) -> Checked {
    let found = result.map_or_else(text, |_| "a success".to_owned());
    ensure!(found.contains(why), "expected a failure with {why:?}, and found {found}");
    Ok(())
}

/// Fails unless the node refuses because it is not the member, or cannot know that yet.
fn expect_no_member<T>(result: Result<T, impl Debug>) -> Checked {
    let found = result.map_or_else(text, |_| "a success".to_owned());
    let causes = ["Map", "MemberIds", "NewestMap", "NotTheMember"];
    let is_about_map = causes.iter().any(|it| found.contains(&format!("Unready({it}(")));
    ensure!(is_about_map, "expected a refusal because of the map, and found {found}");
    Ok(())
}

impl World {
    fn new(seed: u64, has_certificates: bool) -> Rc<World> {
        let rng = RefCell::new(Rng::stream(seed, "stores", 0));
        let (executor, clusters, marks) = Default::default();
        Rc::new(World {
            executor,
            rng,
            clusters,
            last_cluster_id: Cell::new(0),
            cuts: RefCell::default(),
            on_apply: RefCell::default(),
            marks,
            has_certificates,
            drops_packets: Cell::new(false),
            history_bytes_max: Cell::new(20_000),
        })
    }

    fn run(&self, story: impl Future<Output = Checked> + 'static) -> Checked {
        let result = self.executor.run(story);
        // The clusters refer to the world.
        self.clusters.take();
        self.on_apply.take();
        result
    }

    fn now(&self) -> Time {
        self.executor.now()
    }

    fn unix_time(&self) -> Duration {
        Duration::from_secs(1_800_000_000) + self.now().since(Time::default())
    }

    /// As whom operators send their commands.
    fn operator(&self) -> Principal {
        if self.has_certificates { Principal::Trusted } else { Principal::Anonymous }
    }

    async fn sleep(&self, time: Duration) {
        self.executor.sleep(time).await;
    }

    /// The time of a message or a commit.
    async fn delay(&self) {
        let micros_max = if self.below(50) == 0 { 60_000 } else { 3000 };
        self.sleep(Duration::from_micros(self.below(micros_max))).await;
    }

    fn below(&self, end: u64) -> u64 {
        self.rng.borrow_mut().below(end)
    }

    fn pick<T: Clone>(&self, items: &[T]) -> Option<T> {
        items.get(self.below(items.len().max(1) as u64) as usize).cloned()
    }

    fn at(&self, url: &str) -> Option<Rc<Cluster>> {
        self.clusters.borrow().iter().find(|it| it.url.borrow().as_deref() == Some(url)).cloned()
    }

    /// Also loses the answers that are under way.
    fn cut(&self, first: &Cluster, second: &Cluster) {
        if first.id != second.id {
            self.cuts.borrow_mut().insert((first.id.min(second.id), first.id.max(second.id)));
        }
    }

    fn is_cut(&self, first: &Cluster, second: &Cluster) -> bool {
        self.cuts.borrow().contains(&(first.id.min(second.id), first.id.max(second.id)))
    }

    fn hit(&self, mark: CoverageMark) {
        self.marks.borrow_mut().push(mark);
    }
}

impl Store {
    /// A cluster that a client may ask: one that has a map or waits for it, or else the first one.
    fn any_entry(&self) -> Option<Rc<Cluster>> {
        let mut clusters = self.clusters.borrow().clone();
        let first = clusters.first().cloned();
        clusters
            .retain(|it| it.store.ownership().is_some() || it.verdict().awaits_map_as.is_some());
        self.world.pick(&clusters).or(first)
    }

    /// The newest map of any cluster.
    fn map(&self) -> ShardMap {
        let ownerships =
            Vec::from_iter(self.clusters.borrow().iter().filter_map(|it| it.store.ownership()));
        let newest = ownerships.iter().map(|it| it.shard_map()).max_by_key(|it| it.epoch());
        newest.unwrap_or(&self.first_map).clone()
    }

    /// The running clusters that this map lists, and the others.
    fn members_and_spares(&self) -> (Vec<Rc<Cluster>>, Vec<Rc<Cluster>>) {
        let map = self.map();
        self.clusters.borrow().iter().cloned().partition(|it| map.member(&it.name).is_some())
    }

    fn coordinator(&self) -> Rc<Cluster> {
        self.cluster(&self.map().coordinator().id)
    }

    fn members(&self) -> Vec<Rc<Cluster>> {
        self.members_and_spares().0
    }
}
