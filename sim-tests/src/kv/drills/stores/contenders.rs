//! Calls for a lock that name no lease, or whose requests fail.

use std::rc::Rc;

use bytes::Bytes;
use kv_service::internal::lock::{Contender, Input, LockError, Step, Turn, WITHDRAWAL_ATTEMPTS};
use kv_service::request::{KEY_BYTES_MAX, LeaseAction};
use kv_service::store::level::LEVEL_MAX;

use super::World;
use super::client::on_lease;
use super::cluster::Cluster;
use super::executor::Checked;

pub(super) async fn run(world: Rc<World>) -> Checked {
    let cluster = Cluster::alone(&world, LEVEL_MAX);
    let call = |lease| Contender::new("lock".into(), lease, Bytes::new());
    let advance = async |contender: &mut Contender| {
        let mut input = Input::Done;
        loop {
            input = match contender.step(input) {
                Step::Serve(request) => Input::Answered(cluster.serve(request, 0).await),
                Step::Execute(it) => Input::Answered(cluster.serve(it.into_request(), 0).await),
                Step::Watch(_) => Input::Done,
                step => return step,
            };
        }
    };
    let Step::Answer(Ok(won)) = advance(&mut call(0)).await else {
        return Err("a call without a lease does not get a free lock".to_owned());
    };
    let lease = cluster.store.lease_of(&won.place.key);
    ensure!(lease == Some((won.lease, 60_000)), "{won:?} has the lease {lease:?}");
    ensure_matches!("a place outside the queue", won.place.turn(&[]), Turn::Lost);

    // The key ends with `/9`.
    cluster.must(on_lease(LeaseAction::Grant { id: 9, ttl_ms: 60_000 })).await?;
    for length in [KEY_BYTES_MAX - 2, KEY_BYTES_MAX - 1] {
        let step = Contender::new(vec![b'a'; length].into(), 9, Bytes::new()).step(Input::Done);
        let enters = matches!(step, Step::Execute(_));
        ensure!(enters == (length + 2 <= KEY_BYTES_MAX), "a name of {length} bytes gets {step:?}");
    }

    // To withdraw, the first call deletes its key, and the second begins with a query.
    let mut waiters = [call(9), call(9)];
    for waiter in &mut waiters {
        ensure_matches!("a held lock", advance(waiter).await, Step::WaitForChange(_));
    }
    cluster.is_removed.set(true);
    let step = advance(&mut call(0)).await;
    ensure_matches!("a failed grant", step, Step::Answer(Err(LockError::Failed(_))));
    for waiter in &mut waiters {
        let step = advance(waiter).await;
        ensure_matches!("a wait at a removed node", step, Step::Answer(Err(LockError::Failed(_))));
        for _ in 1..WITHDRAWAL_ATTEMPTS {
            ensure_matches!("a failed withdrawal", advance(waiter).await, Step::Sleep(_));
        }
        ensure_matches!("the last failed withdrawal", advance(waiter).await, Step::End);
    }
    Ok(())
}
