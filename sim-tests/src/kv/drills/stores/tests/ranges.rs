//! Lists and range deletes across two clusters meet failures.

use std::ops::ControlFlow::Break;

use carp::Member;
use kv_api::failure::{Failure, Outcome, Reason};
use kv_api::key_range::KeyRange;
use kv_api::keys::ListQuery;
use kv_service::call::ForwardResult;
use kv_service::request::{Answer, Request};
use kv_service::sharding::scatter::{PageRequest, RangeDelete, judge_page, page_of_owner};

use super::{Checked, expect_failure, name, text, with_two_clusters};
use crate::kv::drills::stores::ranges::{LEVEL, delete_range};

#[test]
fn half_a_range_delete_has_an_unknown_outcome() -> Checked {
    with_two_clusters(async |store, via, other| {
        let request = delete_range(KeyRange::default());
        let mut delete = RangeDelete::new(request.clone());
        for (fails, due) in
            [(true, Some(Outcome::NotApplied)), (false, None), (true, Some(Outcome::Unknown))]
        {
            via.is_removed.set(fails);
            let answer = via.serve(request.clone(), 0).await;
            let outcome = delete.on_own_answer(answer).err().and_then(|it| it.outcome);
            ensure!(outcome == due, "a round of a range delete has the outcome {outcome:?}");
        }
        via.is_removed.set(false);
        for fault in [&other.is_cut_off, &other.is_removed] {
            fault.set(true);
            let answer = via.forward(&other.member(), request.clone(), 1).await;
            let outcome = delete.on_answer(&other.name, answer).map_err(|it| it.outcome);
            ensure_matches!("half a range delete", outcome, Err(Some(Outcome::Unknown)));
            fault.set(false);
        }
        let answer = ForwardResult::Answered(Ok(Answer::Leases(Vec::new())));
        let outcome = delete.on_answer(&other.name, answer).map_err(|it| it.outcome);
        ensure_matches!("an answer without a count", outcome, Err(Some(Outcome::Unknown)));
        store.delete(via, request).await.map_err(text)?;
        let all = ListQuery { limit: 1, ..ListQuery::default() };
        ensure_matches!("a list after the retry", store.list(via, &all).await, Ok(it) if it.count == 0);
        Ok(())
    })
}

#[test]
fn a_list_fails_with_a_reason_that_its_client_can_act_on() -> Checked {
    with_two_clusters(async |store, via, other| {
        let (member, query) = (other.member(), RangeDelete::survey());
        let early = Request::List { query: query.clone(), revision: Some(1 << 50), level: LEVEL };
        let answer = (via.forward(&member, early, 1).await, other.store.map_epoch());
        let page = judge_page(&member.id, answer, Default::default());
        ensure_matches!(
            "an early list",
            page,
            Break(Err(Failure { reason: Reason::FutureRevision { .. }, .. }))
        );
        let page = page_of_owner(Err(Reason::TooManyKeys.into()));
        ensure_matches!("a list that exceeds a transaction", page, None);

        // An emptied cluster knows that it is not the member. One with another name has just no map.
        for (name, why) in [(member.id.clone(), "Unreachable"), (name("other"), "MapMissing")] {
            let empty = store.outsider(name, store.access, None);
            let remote = Some(Member::new(member.id.clone(), empty.member().urls));
            let request = PageRequest { remote, query: query.clone(), revision: None };
            expect_failure(store.fetch_page(via, request, store.world.now()).await, why)?;
            empty.url.take();
        }
        Ok(())
    })
}
