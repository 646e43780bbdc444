//! Calls for a lock that name no lease, or whose requests fail.

use bytes::Bytes;
use kv_api::failure::{Failure, Reason};
use kv_api::keys::KEY_BYTES_MAX;
use kv_api::lock::Turn;
use kv_service::lock::{Contender, Input, LockError, Step, WITHDRAWAL_ATTEMPTS};
use kv_service::request::LeaseAction;
use kv_service::store::command::CommandRules;
use kv_service::store::level::LEVEL_MAX;

use super::client::on_lease;
use super::cluster::Cluster;
use super::executor::Checked;
use super::{expect_failure, in_world};

#[test]
fn a_call_gets_its_own_lease_reports_a_lasting_failure_and_tries_to_withdraw() -> Checked {
    in_world(async |world| {
        let cluster = Cluster::alone(world, LEVEL_MAX);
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

        cluster.must(on_lease(LeaseAction::Grant { id: 9, ttl_ms: 60_000 })).await?;

        // To withdraw, the first call deletes its key, and the second begins with a query.
        let mut waiters = [call(9), call(9)];
        for waiter in &mut waiters {
            ensure_matches!("a held lock", advance(waiter).await, Step::WaitForChange(_));
        }
        cluster.is_removed.set(true);
        let is_removal = |it: &LockError| {
            matches!(it, LockError::Failed(Failure { reason: Reason::Removed { .. }, .. }))
        };
        let step = advance(&mut call(0)).await;
        ensure_matches!("a failed grant", step, Step::Answer(Err(it)) if is_removal(it));
        for waiter in &mut waiters {
            let step = advance(waiter).await;
            ensure_matches!("a wait at a removed node", step, Step::Answer(Err(it)) if is_removal(it));
            for _ in 1..WITHDRAWAL_ATTEMPTS {
                ensure_matches!("a failed withdrawal", advance(waiter).await, Step::Sleep(_));
            }
            ensure_matches!("the last failed withdrawal", advance(waiter).await, Step::End);
        }
        Ok(())
    })
}

#[test]
fn the_name_of_a_lock_leaves_room_for_the_lease_in_its_key() -> Checked {
    // The key ends with `/9`.
    let steps = [KEY_BYTES_MAX - 2, KEY_BYTES_MAX - 1]
        .map(|length| Contender::new(vec![b'a'; length].into(), 9, Bytes::new()).step(Input::Done));
    ensure_matches!("the longest name", steps[0], Step::Execute(_));
    let [_, Step::Answer(result)] = steps else { return Err("too long a name enters".into()) };
    expect_failure(result, "a key is at most")
}
