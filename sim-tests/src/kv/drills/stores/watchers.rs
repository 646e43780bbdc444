//! Watches that are short of memory, meet large revisions, or begin before their keys have arrived.

use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use carp::Change;
use kv_api::key_range::KeyRange;
use kv_api::keys::EventId;
use kv_service::call::view::Viewer;
use kv_service::store::level::LEVEL_MAX;
use kv_service::watch::batching::Batching;
use kv_service::watch::subscription::{Subscription, WatchEnd, WatchOptions, WatchStep};
use kv_service::watch::{Interruption, Watch};

use super::client::put;
use super::cluster::Cluster;
use super::executor::Checked;
use super::operator::members;
use super::ranges::delete_range;
use super::{Store, World};
use crate::kv::drills::views::OnlyStore;
use crate::observers::marks::CoverageMark;

const MEMORY_TIMEOUT: Duration = Duration::from_millis(5);

/// A watcher gets each change once and in order, and a revision whole if it has asked for that.
pub(super) async fn run(world: &Rc<World>) -> Checked {
    let cluster = Cluster::alone(world, LEVEL_MAX);
    let (store, large_value) = (&cluster.store, Bytes::from(vec![0; 200_000]));
    let mut next_id = EventId { revision: store.revision() + 1, number: 0 };
    let keys =
        Vec::from_iter((0..900 + world.below(400)).map(|it| Bytes::from(format!("{it:04}"))));
    for key in &keys {
        let value = if world.below(200) == 0 { large_value.clone() } else { key.clone() };
        cluster.must(put(key.clone(), value)).await?;
    }
    cluster.must(delete_range(KeyRange::default())).await?;
    let batching =
        [Batching::Events, Batching::Revisions, Batching::Fragments][world.below(3) as usize];
    let options = WatchOptions {
        batching,
        skips_puts: world.below(4) == 0,
        skips_deletes: world.below(4) == 0,
        wants_previous_record: world.below(2) == 0,
        progress_interval: Some(4 * MEMORY_TIMEOUT),
        reports_moves: false,
        memory_timeout: MEMORY_TIMEOUT,
    };
    let kinds =
        [(true, options.skips_puts), (false, options.skips_deletes)].into_iter().filter(|it| !it.1);
    let mut due = kinds.flat_map(|(is_put, _)| keys.iter().map(move |key| (key, is_put)));
    let mut watch = subscribe(world, next_id, options);
    for _ in 0..10_000 {
        world.sleep(Duration::from_millis(1)).await;
        let (has_memory, mut reserved_bytes) = (world.below(4) == 0, 0);
        let reserve = |bytes| {
            reserved_bytes = bytes;
            has_memory
        };
        match watch.step(world.now(), store, u64::MAX, reserve) {
            Ok(WatchStep::Send(events)) => {
                let message = &events[..batching.message_length(&events)];
                let bytes: usize = message.iter().map(|it| batching.event_bytes(it)).sum();
                let is_whole = events[0].id.number == 0 && has_memory && bytes <= reserved_bytes;
                ensure!(
                    batching == Batching::Events || is_whole,
                    "a batch splits a revision, or has no memory"
                );
                for event in &events {
                    let is_put = event.record.is_some();
                    let has_previous = options.wants_previous_record && !is_put;
                    let is_due = due.next() == Some((&event.key, is_put))
                        && event.previous.is_some() == has_previous;
                    ensure!(is_due, "a watch with {options:?} sends {} out of turn", event.id);
                    next_id = EventId { number: event.id.number + 1, ..event.id };
                }
                watch.on_sent(world.now());
            }
            Ok(WatchStep::Progress) if watch.is_behind(store, u64::MAX) => {
                watch.on_sent(world.now())
            }
            Ok(WatchStep::Progress) => {
                return due.next().map_or(Ok(()), |it| Err(format!("a watch has skipped {it:?}")));
            }
            Ok(WatchStep::ReadRevision) => {
                watch.read_revision(store).map_err(|it| format!("{it:?}"))?
            }
            Ok(WatchStep::Skip) => watch.skip_other_keys(store),
            Ok(WatchStep::Yield | WatchStep::WaitForChange | WatchStep::WaitForMemory) => {}
            Err(WatchEnd::NoMemory) => watch = subscribe(world, next_id, options),
            Err(end) => return Err(format!("a watch ends with {end:?}")),
        }
    }
    Err(format!("a watch with {options:?} is stuck at {next_id}"))
}

impl Store {
    /// All members but one leave, and take their history along.
    pub(super) async fn watch_at_last_cluster(&self) -> Checked {
        let last = self.any_member();
        let slot_count = || last.store.ownership().map(|it| it.slots_serving());
        let (from, slots_before) =
            (EventId { revision: last.store.revision(), number: 0 }, slot_count());
        self.must(members(Change::Weight(last.name.clone(), 100))).await?;
        for other in self.members().into_iter().filter(|it| it.name != last.name) {
            for change in [Change::Drain, Change::Remove] {
                self.must(members(change(other.name.clone()))).await?;
                self.settle().await?;
            }
        }
        let step = subscribe(&self.world, from, WatchOptions::default()).step(
            self.world.now(),
            &last.store,
            u64::MAX,
            |_| true,
        );
        let is_refused = matches!(step, Err(WatchEnd::Interrupted(Interruption::Compacted(_))));
        ensure!(
            is_refused || slots_before == slot_count(),
            "a watch from before the last move gets {step:?}"
        );
        if is_refused {
            self.world.hit(CoverageMark::WatchBeforeMoveRefused);
        }
        Ok(())
    }
}

fn subscribe(world: &World, from: EventId, options: WatchOptions) -> Subscription {
    let watch = Watch::starting_at(KeyRange::default(), from);
    Subscription::new(Viewer::default(), Arc::new(OnlyStore), watch, options, world.now())
}
