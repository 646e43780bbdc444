//! The connection of a merger to one cluster, with the node at its other end. It lags, falls silent and breaks.

use std::collections::VecDeque;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use kv_api::keys::{Event, EventId};
use kv_api::watch::merger::PartId;
use kv_api::watch::notice::{Members, ShardNotice};
use kv_api::watch::position::{end_of_revision, id_before};
use kv_service::call::view::Viewer;
use kv_service::store::shared::SharedStore;
use kv_service::watch::notice::ShardNotices;
use kv_service::watch::subscription::{Subscription, WatchEnd, WatchOptions, WatchStep};
use kv_service::watch::{Interruption, Watch};
use raft_core::types::Time;

use super::reader::{Cursors, Scene, SimulatedMerger, next_id};
use super::{Cluster, watched_range};
use crate::kv::drills::views::OnlyStore;

const PROGRESS_INTERVAL: Duration = Duration::from_secs(1);

pub(super) struct Link {
    part: PartId,
    /// The one that has answered first. The client library knows it by its id.
    cluster: Option<Rc<Cluster>>,
    stream: Option<Stream>,
    is_silent_until: Time,
    /// The answer to a question, and when it arrives.
    answer: Option<(u64, Time)>,
}

struct Stream {
    store: SharedStore,
    subscription: Subscription,
    /// `None` at a node of 0.7.0.
    notices: Option<ShardNotices>,
    in_flight: VecDeque<Message>,
    /// When its node ends it, because the node is behind or the members have changed.
    ends_at: Option<Time>,
    member_count: usize,
}

enum Message {
    Notice(ShardNotice),
    Event(Event, Option<bool>),
    Progress(EventId),
    Compacted,
}

impl Link {
    pub fn new(part: PartId) -> Link {
        Link { part, cluster: None, stream: None, is_silent_until: Time(0), answer: None }
    }

    pub fn disconnect(&mut self) {
        self.stream = None;
    }

    /// Returns false if the link has ended.
    pub fn tick(
        &mut self,
        scene: &Scene,
        merger: &mut SimulatedMerger,
        cursors: &mut Cursors,
    ) -> bool {
        let (world, part) = (&scene.store.world, self.part);
        let name = merger.name_of(part).map_or("a", |it| it.as_str());
        let cluster = world.at(&format!("{}{name}:1", scene.store.domain));
        let Some(cluster) = cluster.filter(|it| !it.is_cut_off.get() && it.speaks()) else {
            self.stream = None;
            if !merger.has_left(part) {
                return true;
            }
            merger.on_failed(part, "a cluster has left with changes that were not read".to_owned());
            return false;
        };
        if !Rc::ptr_eq(self.cluster.get_or_insert_with(|| Rc::clone(&cluster)), &cluster) {
            merger.on_failed(part, "another cluster answers".to_owned());
            return false;
        }
        if merger.has_question(part) && cluster.elects_until.get() <= world.now() {
            merger.on_asking(part);
            let arrives_at = world.now() + Duration::from_millis(world.below(60));
            self.answer = Some((cluster.store.last_move_revision(), arrives_at));
        }
        if let Some((moved_at, _)) = self.answer.take_if(|it| it.1 <= world.now()) {
            merger.on_answer(part, moved_at);
        }
        if scene.strikes(150) {
            self.is_silent_until = world.now() + Duration::from_millis(world.below(2000));
        }
        if world.now() < self.is_silent_until {
            return true;
        }
        let has_ended = |it: &mut Stream| {
            let needs_new_stream = it.notices.is_none() && merger.needs_progress(part);
            it.in_flight.is_empty()
                && (needs_new_stream || it.ends_at.is_some_and(|it| it <= world.now()))
        };
        self.stream.take_if(|it| scene.strikes(50) || has_ended(it));
        let stream =
            self.stream.get_or_insert_with(|| Stream::open(scene, &cluster, merger, part, cursors));
        stream.read(world.now());
        while merger.has_room(part)
            && !scene.strikes(10)
            && let Some(message) = stream.in_flight.pop_front()
        {
            match message {
                Message::Notice(notice) => {
                    if let Err(why) = merger.on_notice(part, notice) {
                        merger.on_failed(part, format!("{why:?}"));
                        return false;
                    }
                }
                Message::Compacted => {
                    merger.on_failed(part, format!("{} lacks changes", cluster.name));
                    return false;
                }
                Message::Event(event, more) => {
                    merger.on_event(part, event, Rc::clone(&cluster), more)
                }
                Message::Progress(id) => merger.on_progress(part, id),
            }
        }
        true
    }
}

impl Stream {
    fn open(
        scene: &Scene,
        cluster: &Cluster,
        merger: &mut SimulatedMerger,
        part: PartId,
        cursors: &mut Cursors,
    ) -> Stream {
        let (world, now) = (&scene.store.world, scene.store.world.now());
        let replica =
            scene.replicas.borrow().get(&cluster.name).filter(|_| scene.strikes(3)).cloned();
        let ends_at = replica.as_ref().map(|_| now + Duration::from_millis(world.below(500)));
        let store = replica.unwrap_or_else(|| cluster.store.clone());
        let after = merger.last_id(part).unwrap_or_else(|| {
            let start = end_of_revision(store.revision());
            cursors.insert(cluster.name.clone(), start);
            merger.on_progress(part, start);
            start
        });
        let is_old = scene.has_old_nodes && world.below(3) != 0;
        if is_old {
            let map =
                store.ownership().map(|it| (it.cluster().clone(), Members::from(it.shard_map())));
            merger.on_map(part, map).expect("the start fits");
        }
        let (progress_interval, reports_moves) = (Some(PROGRESS_INTERVAL), !is_old);
        let options = WatchOptions {
            wants_previous_record: true,
            progress_interval,
            reports_moves,
            ..WatchOptions::default()
        };
        let watch = Watch::starting_at(watched_range(), next_id(after));
        let mut stream = Stream {
            subscription: Subscription::new(
                Viewer::default(),
                Arc::new(OnlyStore),
                watch,
                options,
                now,
            ),
            notices: (!is_old).then(ShardNotices::default),
            in_flight: VecDeque::new(),
            ends_at,
            member_count: member_count(&store),
            store,
        };
        stream.read(now);
        if stream.in_flight.is_empty() {
            stream.send_progress(now);
        }
        stream
    }

    fn read(&mut self, now: Time) {
        if !self.in_flight.is_empty() {
            return;
        }
        match self.subscription.step(now, &self.store, u64::MAX, |_| true) {
            Ok(WatchStep::Send(events)) => {
                for (index, event) in events.iter().enumerate() {
                    let more = self.subscription.more_follows(event.id, &events[index + 1..]);
                    self.send(
                        Message::Event(event.clone(), self.notices.as_ref().and(Some(more))),
                        now,
                    );
                }
            }
            Ok(WatchStep::Progress) => self.send_progress(now),
            Ok(_) if self.member_count != member_count(&self.store) => {
                self.send_progress(now);
                self.ends_at = Some(now);
            }
            Ok(_) => {}
            Err(WatchEnd::Interrupted(Interruption::Compacted(_))) => {
                self.send(Message::Compacted, now)
            }
            Err(end) => panic!("a watch with a whole history ends with {end:?}"),
        }
    }

    fn send_progress(&mut self, now: Time) {
        self.send(Message::Progress(id_before(self.subscription.watch().next_id())), now);
    }

    fn send(&mut self, message: Message, now: Time) {
        let notice =
            self.notices.as_mut().and_then(|it| it.due(&self.store).expect("no snapshot comes"));
        self.in_flight.extend(notice.map(Message::Notice).into_iter().chain([message]));
        self.subscription.on_sent(now);
    }
}

fn member_count(store: &SharedStore) -> usize {
    store.ownership().map_or(0, |it| it.shard_map().members().len())
}
