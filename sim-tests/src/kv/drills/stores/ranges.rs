//! Lists and deletes ranges across all clusters, as a node does, while slots move and clusters fail.

use std::ops::ControlFlow::{Break, Continue};

use bytes::Bytes;
use kv_api::failure::{Failure, Outcome};
use kv_api::key_range::KeyRange;
use kv_api::keys::{ListQuery, ListResult, ListShape, ReadLevel};
use kv_api::transaction::{Command, KeyOrRange, Operation};
use kv_service::request::Request;
use kv_service::sharding::scatter::{
    ListStep, Listing, PageRequest, Position, RangeDelete, deleted_count_and_revision, judge_page,
    list_at_owner, page_of, page_of_owner, pause_before_restart,
};
use kv_service::store::command::CommandRules;
use raft_core::types::Time;

use super::Store;
use super::client::{KEY_COUNT, key};
use super::cluster::{Cluster, REQUEST_TIMEOUT};
use super::executor::Checked;
use crate::observers::marks::CoverageMark;

pub(super) const LEVEL: ReadLevel = ReadLevel::Linearizable;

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
        world.hit(CoverageMark::ShardedListCompared);
        Ok(())
    }

    async fn compare_delete(&self, via: &Cluster, range: KeyRange) -> Checked {
        let request = delete_range(range.clone());
        match self.delete(via, request.clone()).await {
            Ok(count) => {
                let answer = self.oracle.must(request).await?;
                let expected = deleted_count_and_revision(&answer).map(|it| it.0);
                ensure!(
                    Some(count) == expected,
                    "{count} keys of {range:?} are deleted, and not {expected:?}"
                );
                self.world.hit(CoverageMark::ShardedDeleteCompared);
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

    pub(super) async fn delete(&self, via: &Cluster, request: Request) -> Result<u64, Failure> {
        let mut delete = RangeDelete::new(request);
        loop {
            let survey = self.list_everywhere(via, &RangeDelete::survey()).await;
            let request = match delete.on_survey(survey.map(|(_, survey)| survey))? {
                Continue(request) => request,
                Break((count, _)) => return Ok(count),
            };
            let ownership = via.store.ownership();
            for remote in RangeDelete::clusters(ownership.as_deref()) {
                let request = request.clone();
                match remote {
                    None => delete.on_own_answer(via.serve(request, 0).await)?,
                    Some(it) => delete.on_answer(&it.id, via.forward(it, request, 1).await)?,
                }
                if let Some(page) = delete.check_answer(remote, &via.store)? {
                    let page = self.fetch_page(via, page, self.world.now() + REQUEST_TIMEOUT / 10);
                    RangeDelete::on_old_page(page.await)?;
                }
            }
        }
    }

    pub(super) async fn list(
        &self,
        via: &Cluster,
        query: &ListQuery,
    ) -> Result<ListResult, Failure> {
        if let Some(request) = list_at_owner(query)
            && let Some(page) = page_of_owner(via.serve(request, 0).await)
        {
            return page;
        }
        Ok(self.list_everywhere(via, query).await?.0)
    }

    async fn list_everywhere(
        &self,
        via: &Cluster,
        query: &ListQuery,
    ) -> Result<(ListResult, (Vec<u64>, Position)), Failure> {
        let begin = || Listing::new(query.clone(), via.store.ownership().as_deref());
        let (mut listing, mut pages, deadline) =
            (begin(), Vec::new(), self.world.now() + REQUEST_TIMEOUT / 10);
        loop {
            match listing.step(std::mem::take(&mut pages), via.store.ownership().is_some()) {
                ListStep::Fetch(requests) => {
                    let fetching = async {
                        for request in requests {
                            pages.push(self.fetch_page(via, request, deadline).await?);
                        }
                        Ok::<(), Failure>(())
                    };
                    match fetching.await {
                        Ok(()) => continue,
                        Err(fault) if listing.is_overtaken(&fault) => pages.clear(),
                        Err(fault) => return Err(fault),
                    }
                }
                ListStep::Done(listed, digests) => {
                    return Ok((listed, (digests, listing.position())));
                }
                ListStep::Restart => {}
            }
            let (newest, time_left) = (self.map().epoch().0, deadline.since(self.world.now()));
            self.world
                .sleep(pause_before_restart(via.store.map_epoch(), newest, time_left)?.0)
                .await;
            listing = begin();
        }
    }

    pub(super) async fn fetch_page(
        &self,
        via: &Cluster,
        PageRequest { remote, query, revision }: PageRequest,
        deadline: Time,
    ) -> Result<ListResult, Failure> {
        let (world, request) = (&self.world, Request::List { query, revision, level: LEVEL });
        let Some(member) = remote else { return page_of(via.serve(request, 0).await?) };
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
