//! Lists and deletes ranges across all clusters, as a node does, while slots move and clusters fail.

use std::ops::ControlFlow::{Break, Continue};

use bytes::Bytes;
use carp::Member;
use kv_service::call::ForwardResult;
use kv_service::internal::{
    Fault, ListStep, Listing, RangeDelete, deleted_count_and_revision, judge_page, list_at_owner,
    page_of, page_of_owner, pause_before_restart,
};
use kv_service::key_range::KeyRange;
use kv_service::request::{
    Answer, Failure, ListQuery, ListResult, ListShape, Outcome, ReadLevel, Reason, Request,
};
use kv_service::store::command::{Command, KeyOrRange, Operation};
use raft_core::types::Time;

use super::client::{KEY_COUNT, key};
use super::cluster::{Cluster, REQUEST_TIMEOUT};
use super::executor::Checked;
use super::{Store, text};

const LEVEL: ReadLevel = ReadLevel::Linearizable;

impl Store {
    /// The answer is that of a store without shards.
    pub(super) async fn use_range(&self) -> Checked {
        let is_known = self.doubtful_keys.borrow().is_empty();
        let Some(via) = self.any_entry().filter(|_| is_known) else { return Ok(()) };
        let (world, any_key) = (&self.world, || key(self.world.below(KEY_COUNT)));
        let range = match world.below(6) {
            0 => return self.compare_delete(&via, KeyRange::with_prefix(&any_key())).await,
            1 => KeyRange::of_key(&any_key()),
            _ => KeyRange::default(),
        };
        let query = ListQuery {
            range,
            reverse: world.below(2) == 0,
            after: (world.below(3) == 0).then(any_key),
            limit: 1 + world.below(KEY_COUNT) as u32,
            shape: [ListShape::Items, ListShape::Keys, ListShape::Count][world.below(3) as usize],
        };
        let Ok(found) = self.list(&via, &query).await.map(essence) else { return Ok(()) };
        let expected = essence(self.oracle.store.list(&query));
        ensure!(
            found == expected,
            "{} answers {query:?} with {found:?}, and not {expected:?}",
            via.name
        );
        Ok(())
    }

    /// Once a cluster has deleted keys, no failure says that nothing was applied. `via` has some.
    pub(super) async fn fail_during_delete(&self, via: &Cluster, other: &Cluster) -> Checked {
        let request = delete_range(KeyRange::default());
        let mut delete = RangeDelete::new(request.clone());
        for (fails, due) in
            [(true, Some(Outcome::NotApplied)), (false, None), (true, Some(Outcome::Unknown))]
        {
            via.is_removed.set(fails);
            let answer = via.serve(request.clone(), 0).await.map_err(Fault::from_wire);
            let outcome =
                delete.on_own_answer(answer).err().and_then(|it| Failure::from(it).outcome);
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
        self.delete(via, request).await.map_err(text)?;
        let all = ListQuery { limit: 1, ..ListQuery::default() };
        ensure_matches!("a list after the retry", self.list(via, &all).await, Ok(it) if it.count == 0);
        Ok(())
    }

    /// A list fails with the reason that its client can act on.
    pub(super) async fn fail_during_list(&self, via: &Cluster, other: &Cluster) -> Checked {
        let (member, query) = (other.member(), RangeDelete::survey());
        let early = Request::List { query: query.clone(), revision: Some(1 << 50), level: LEVEL };
        let answer = (via.forward(&member, early, 1).await, other.store.map_epoch());
        let page = judge_page(&member.id, answer, Default::default());
        ensure_matches!(
            "an early list",
            page,
            Break(Err(Failure { reason: Reason::FutureRevision { .. }, .. }))
        );
        let page = page_of_owner(Err(Reason::TooManyKeys.into()), LEVEL);
        ensure_matches!("a list that exceeds a transaction", page, None);

        let emptied = self.outsider(member.id, self.access, None);
        let page = self.fetch_page(via, Some(emptied.member()), query, self.world.now()).await;
        ensure_matches!(
            "a list at an emptied cluster",
            page,
            Err(Failure { reason: Reason::MapMissing { .. }, .. })
        );
        emptied.url.take();
        Ok(())
    }

    async fn compare_delete(&self, via: &Cluster, range: KeyRange) -> Checked {
        let request = delete_range(range.clone());
        match self.delete(via, request.clone()).await.map_err(Failure::from) {
            Ok(count) => {
                let answer = self.oracle.must(request).await?;
                let expected = deleted_count_and_revision(&answer).map(|it| it.0);
                ensure!(
                    Some(count) == expected,
                    "{count} keys of {range:?} are deleted, and not {expected:?}"
                );
            }
            Err(Failure { outcome: Some(Outcome::Unknown), .. }) => {
                self.doubtful_keys
                    .borrow_mut()
                    .extend((0..KEY_COUNT).map(key).filter(|it| range.contains(it)));
                self.loss_count.set(self.loss_count.get() + 1);
            }
            Err(_) => {}
        }
        Ok(())
    }

    async fn delete(&self, via: &Cluster, request: Request) -> Result<u64, Fault> {
        let mut delete = RangeDelete::new(request);
        loop {
            let survey = self.list_everywhere(via, &RangeDelete::survey()).await;
            let request = match delete.on_survey(survey.map(|(_, digests)| digests))? {
                Continue(request) => request,
                Break((count, _)) => return Ok(count),
            };
            delete.on_own_answer(via.serve(request.clone(), 0).await.map_err(Fault::from_wire))?;
            for member in via.store.ownership().iter().flat_map(|it| it.other_clusters()) {
                delete.on_answer(&member.id, via.forward(member, request.clone(), 1).await)?;
            }
        }
    }

    async fn list(&self, via: &Cluster, query: &ListQuery) -> Result<ListResult, Fault> {
        if let Some(request) = list_at_owner(query)
            && let Some(page) =
                page_of_owner(via.serve(request, 0).await.map_err(Fault::from_wire), LEVEL)
        {
            return page;
        }
        Ok(self.list_everywhere(via, query).await?.0)
    }

    async fn list_everywhere(
        &self,
        via: &Cluster,
        query: &ListQuery,
    ) -> Result<(ListResult, Vec<u64>), Fault> {
        let begin = || Listing::new(query.clone(), via.store.ownership().as_deref());
        let (mut listing, mut pages, deadline) =
            (begin(), Vec::new(), self.world.now() + REQUEST_TIMEOUT / 10);
        loop {
            match listing.step(std::mem::take(&mut pages), via.store.ownership().is_some()) {
                ListStep::Fetch(queries) => {
                    for (member, query) in queries {
                        pages.push(self.fetch_page(via, member, query, deadline).await?);
                    }
                }
                ListStep::Done(listed, digests) => return Ok((listed, digests)),
                ListStep::Restart => {
                    let (newest, time_left) =
                        (self.map().epoch().0, deadline.since(self.world.now()));
                    self.world
                        .sleep(pause_before_restart(via.store.map_epoch(), newest, time_left)?.0)
                        .await;
                    listing = begin();
                }
            }
        }
    }

    async fn fetch_page(
        &self,
        via: &Cluster,
        member: Option<Member>,
        query: ListQuery,
        deadline: Time,
    ) -> Result<ListResult, Failure> {
        let (world, request) = (&self.world, Request::List { query, revision: None, level: LEVEL });
        let Some(member) = member else { return page_of(via.serve(request, 0).await?) };
        let began_at = world.now();
        loop {
            let result = via.forward(&member, request.clone(), 1).await;
            let epoch = world.at(&member.urls[0]).and_then(|it| it.store.map_epoch());
            match judge_page(
                &member.id,
                (result, epoch),
                (world.now().since(began_at), deadline.since(world.now())),
            ) {
                Break(page) => return page,
                Continue(pause) => world.sleep(pause).await,
            }
        }
    }
}

pub(super) fn delete_range(range: KeyRange) -> Request {
    Command { then: vec![Operation::Delete(KeyOrRange::Range(range))], ..Command::default() }
        .into_request()
}

/// A page without its revisions.
fn essence(page: ListResult) -> (Vec<(Bytes, Bytes)>, u64, Option<Bytes>) {
    (page.items.into_iter().map(|(key, it)| (key, it.value)).collect(), page.count, page.next)
}
