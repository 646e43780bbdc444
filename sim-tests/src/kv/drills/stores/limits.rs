//! Writers race for the last room below a quota.

use std::cell::Cell;
use std::rc::Rc;

use kv_api::failure::{Failure, Outcome, Reason};
use kv_api::key_range::KeyRange;
use kv_service::store::level::LEVEL_MAX;

use super::World;
use super::client::{key, put};
use super::cluster::Cluster;
use super::executor::Checked;
use super::ranges::delete_range;

const WRITER_COUNT: u64 = 12;
/// A write reserves room only for its value.
const KEY_BYTES: u64 = 210;

pub(super) async fn run(world: &Rc<World>) -> Checked {
    let (cluster, limit) = (Cluster::alone(world, LEVEL_MAX), 20_000 + world.below(20_000));
    let (Cluster { store, quota, .. }, done_count) = (&*cluster, Rc::new(Cell::new(0)));
    quota.set_limit(limit);
    for key in (0..WRITER_COUNT).map(key) {
        let (cluster, done_count) = (Rc::clone(&cluster), Rc::clone(&done_count));
        let request = put(key, vec![0; 4000 + world.below(2000) as usize].into());
        world.executor.spawn(async move {
            let result = cluster.serve(request, 0).await;
            done_count.set(done_count.get() + 1);
            match result {
                Ok(_)
                | Err(Failure { reason: Reason::Quota, outcome: Some(Outcome::NotApplied) }) => {
                    Ok(())
                }
                Err(failure) => Err(format!("a write near the quota gets {failure:?}")),
            }
        });
    }
    while done_count.get() < WRITER_COUNT {
        world.delay().await;
    }
    let used = quota.measure(store);
    ensure!(
        (limit / 2..=limit + WRITER_COUNT * KEY_BYTES).contains(&used) && quota.is_full(store),
        "writers have left {used} of {limit} bytes in use"
    );
    cluster.must(delete_range(KeyRange::default())).await.map(drop)
}
