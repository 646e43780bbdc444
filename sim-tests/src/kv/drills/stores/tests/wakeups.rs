//! A registered watch lacks memory for an event. No further change comes, so it has to wake itself.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::Wake;

use kv_api::key_range::KeyRange;
use kv_api::keys::EventId;
use kv_service::call::view::Viewer;
use kv_service::store::level::LEVEL_MAX;
use kv_service::watch::Watch;
use kv_service::watch::batching::Batching;
use kv_service::watch::registry::{WatchDispatcher, WatchRegistration, Watches};
use kv_service::watch::subscription::{Subscription, WatchOptions, WatchStep};

use super::client::{key, put};
use super::cluster::Cluster;
use super::executor::Checked;
use super::in_world;

#[derive(Default)]
struct Flag(AtomicBool);

impl Wake for Flag {
    fn wake(self: Arc<Self>) {
        self.0.store(true, Ordering::Relaxed);
    }
}

#[test]
fn a_watch_without_memory_is_woken_until_it_has_sent_its_event() -> Checked {
    in_world(async |world| {
        let (cluster, now) = (Cluster::alone(world, LEVEL_MAX), world.now());
        let (store, watches, flag) =
            (&cluster.store, Arc::<Watches>::default(), Arc::<Flag>::default());
        let mut dispatcher = WatchDispatcher::new(Arc::clone(&watches), store);
        let source = WatchRegistration::new(watches, KeyRange::default(), Arc::clone(&flag).into());
        let from = EventId { revision: store.revision() + 1, number: 0 };
        let watch = Watch::starting_at(KeyRange::default(), from);
        let options = WatchOptions { batching: Batching::Revisions, ..WatchOptions::default() };
        let mut watch = Subscription::new(Viewer::default(), Arc::new(source), watch, options, now);
        cluster.must(put(key(0), vec![0; 200_000].into())).await?;
        dispatcher.on_changes(now, store);

        let steps = [false, false, true].map(|has_memory| {
            let is_woken = flag.0.swap(false, Ordering::Relaxed);
            is_woken.then(|| watch.step(now, store, u64::MAX, |_| has_memory))
        });
        ensure_matches!(
            "a watch that runs only when woken",
            steps,
            [Some(Ok(WatchStep::Yield)), Some(Ok(WatchStep::WaitForMemory)), Some(Ok(WatchStep::Send(it)))] if it[0].id == from
        );
        Ok(())
    })
}
