//! A client of a merged watch, which compares each event with the history of its cluster.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use carp::ClusterName;
use kv_api::keys::{Event, EventId};
use kv_api::watch::merger::{BadStart, Change, Merger, Start};
use kv_api::watch::notice::Members;
use kv_api::watch::position::{end_of_revision, format_id, parse_id};
use kv_service::store::shared::SharedStore;

use super::link::Link;
use super::{Checked, Cluster, Store, watched_range};

const TICK: Duration = Duration::from_millis(10);

/// Each event comes with its cluster.
pub(super) type SimulatedMerger = Merger<Rc<Cluster>, String>;

/// What all readers share.
pub(super) struct Scene {
    pub store: Rc<Store>,
    /// Whether some nodes answer like those of 0.7.0.
    pub has_old_nodes: bool,
    /// For some clusters, the store of a node that has fallen behind.
    pub replicas: RefCell<BTreeMap<ClusterName, SharedStore>>,
    /// Whether the faults of connections and the resumes are over.
    pub is_calm: Cell<bool>,
    /// While a cluster leaves, a position may be refused.
    pub has_leaving_cluster: Cell<bool>,
}

/// For each cluster that a reader has reached, the change after which its next event is due.
pub(super) type Cursors = BTreeMap<ClusterName, EventId>;

pub(super) struct Reader {
    scene: Rc<Scene>,
    merger: SimulatedMerger,
    links: Vec<Link>,
    cursors: Cursors,
    last_changes: BTreeMap<Bytes, EventId>,
    /// The cluster whose last event has promised more of its revision.
    open_cluster: Option<ClusterName>,
    /// The clusters that have joined since the start, or were members then.
    clusters: BTreeMap<ClusterName, Rc<Cluster>>,
    /// Whether it neither reads nor has connections.
    pub is_away: bool,
    /// Whether an error is right.
    pub may_end: bool,
    pub has_ended: bool,
}

impl Scene {
    pub fn new(store: Rc<Store>, has_old_nodes: bool) -> Scene {
        let (replicas, is_calm, has_leaving_cluster) = Default::default();
        Scene { store, has_old_nodes, replicas, is_calm, has_leaving_cluster }
    }

    /// True once in so many times, until it is calm.
    pub fn strikes(&self, count: u64) -> bool {
        !self.is_calm.get() && self.store.world.below(count) == 0
    }

    pub fn members(&self) -> Option<Members> {
        let has_map = self.store.members().iter().any(|it| it.store.map_epoch().is_some());
        has_map.then(|| Members::from(&self.store.map()))
    }
}

impl Reader {
    /// It begins with the next change.
    pub fn spawn(scene: &Rc<Scene>) -> Rc<RefCell<Reader>> {
        let reader = Rc::new(RefCell::new(Reader {
            scene: Rc::clone(scene),
            merger: Merger::new(Start::Now, Some(scene.members())).expect("now fits any map"),
            links: Vec::new(),
            cursors: Cursors::new(),
            last_changes: BTreeMap::new(),
            open_cluster: None,
            clusters: BTreeMap::new(),
            is_away: false,
            may_end: false,
            has_ended: false,
        }));
        let (world, running) = (Rc::clone(&scene.store.world), Rc::clone(&reader));
        scene.store.world.executor.spawn(async move {
            loop {
                running.borrow_mut().tick()?;
                world.sleep(TICK).await;
            }
        });
        reader
    }

    /// Whether its position names the cluster.
    pub fn names(&self, cluster: &str) -> bool {
        let position = self.merger.position().map(|it| it.to_string()).unwrap_or_default();
        position.split(',').any(|it| it.split('=').next() == Some(cluster))
    }

    /// Whether its position is after the last move in each member.
    pub fn has_passed_moves(&self) -> bool {
        let position = self.merger.position().map(|it| it.to_string()).unwrap_or_default();
        self.scene.store.members().iter().all(|it| {
            let id =
                position.split(',').find_map(|part| part.strip_prefix(&format!("{}=", it.name)));
            Some(end_of_revision(it.store.last_move_revision())) <= id.and_then(parse_id)
        })
    }

    pub fn has_all(&self) -> bool {
        self.clusters.values().all(|it| self.due_event(it).is_none())
    }

    fn tick(&mut self) -> Checked {
        let (scene, is_first_tick) = (Rc::clone(&self.scene), self.clusters.is_empty());
        self.clusters.extend(scene.store.members().into_iter().map(|it| (it.name.clone(), it)));
        if self.is_away || self.has_ended {
            self.links.iter_mut().for_each(Link::disconnect);
            return Ok(());
        }
        while let Some(part) = self.merger.take_new_part() {
            // Such a link moves the reader's cursor, so no other check would see what it skips.
            let is_from_present = self.merger.last_id(part).is_none();
            ensure!(
                is_first_tick || !is_from_present,
                "a new cluster is followed from the present"
            );
            self.links.push(Link::new(part));
        }
        self.links.retain_mut(|it| it.tick(&scene, &mut self.merger, &mut self.cursors));
        while !scene.strikes(20)
            && let Some(delivery) = self.merger.deliver()
        {
            if delivery.is_err() && self.may_end {
                self.has_ended = true;
                break;
            }
            self.check(delivery?)?;
            if scene.strikes(100) && !scene.has_leaving_cluster.get() {
                return self.resume();
            }
        }
        Ok(())
    }

    fn check(&mut self, Change { event, extra: cluster, more }: Change<Rc<Cluster>>) -> Checked {
        let (name, id) = (&cluster.name, event.id);
        let due = self.due_event(&cluster);
        ensure!(due.as_ref() == Some(&event), "{name} delivers {id} instead of {due:?}");
        self.cursors.insert(name.clone(), id);
        let has_more = self.due_event(&cluster).is_some_and(|it| it.id.revision == id.revision);
        ensure!(more == has_more, "{id} of {name} comes with more={more}");
        let open = std::mem::replace(&mut self.open_cluster, more.then(|| name.clone()));
        ensure!(
            open.as_ref().is_none_or(|it| it == name),
            "{name} cuts into a revision of {open:?}"
        );
        let last = self.last_changes.insert(event.key.clone(), id);
        ensure!(last < Some(id), "{:?} goes back from {last:?} to {id} of {name}", event.key);
        Ok(())
    }

    fn due_event(&self, cluster: &Cluster) -> Option<Event> {
        let after = self.cursors.get(&cluster.name).copied().unwrap_or(end_of_revision(0));
        let changes = cluster.store.view().changes(&watched_range(), next_id(after), usize::MAX, 0);
        changes.expect("the history is whole").0.into_iter().next()
    }

    /// Begins anew with nothing but the text of the position.
    pub fn resume(&mut self) -> Checked {
        let members = self.scene.members();
        let after = |text: String| text.parse().map(Start::After);
        let start = match (self.merger.position(), self.merger.only_position(), &members) {
            (Some(position), ..) => after(position.to_string())?,
            (None, Some(id), None) => Start::At(next_id(id)),
            // The first map has come, and the watch has not heard of it.
            (None, Some(id), Some(_)) => after(format!("a={}", format_id(id)))?,
            (None, None, _) => return Ok(()),
        };
        match Merger::new(start, Some(members)) {
            Ok(merger) => (self.merger, self.links) = (merger, Vec::new()),
            Err(BadStart::ClusterHasLeft) if self.may_end => self.has_ended = true,
            Err(why) => return Err(format!("a position is refused: {why:?}")),
        }
        Ok(())
    }
}

pub(super) fn next_id(after: EventId) -> EventId {
    match after.number.checked_add(1) {
        Some(number) => EventId { number, ..after },
        None => EventId { revision: after.revision + 1, number: 0 },
    }
}
