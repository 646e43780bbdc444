//! Lists and deletes keys across all clusters of the shard map (scatter-gather), without IO.
//!
//! To list keys, a node asks each cluster for its keys, page by page, and merges the pages. Each
//! first page says which slots (groups of keys) it covers, and the further pages of a cluster are read at
//! the revision of its first. If the pages do not cover each slot exactly once, because slots have moved
//! in between, the listing starts over. So a listing that succeeds has every key exactly once, as it was
//! at the listing's *position*: one revision of each cluster. A listing fails if
//!
//! - a cluster cannot be reached within [`LEADER_WAIT_MAX`], or answers with an error;
//! - a cluster still has no shard map after that time, so it cannot say which slots it covers;
//! - at the deadline, there are still slots that no page covers. For example, those slots might be
//!   in a cluster that only a newer shard map lists.
//!
//! A range with a `{tag}` lies in one slot, so only its owner is asked.

use std::collections::VecDeque;
use std::ops::ControlFlow;
use std::time::Duration;

use bytes::Bytes;
use carp::{ClusterName, Member, Ownership};
use kv_api::failure::{Failure, Outcome, Reason};
use kv_api::key_range::KeyRange;
use kv_api::keys::{ListQuery, ListResult, ListShape, OperationResult, Record, TransactionResult};
use kv_api::transaction::{
    Command, Compare, KeyOrRange, Operation, Predicate, RecordField, Relation, routing_key,
};

use crate::call::{ForwardResult, LEADER_WAIT_MAX};
use crate::reference::Reference;
use crate::request::{Answer, Request};
use crate::store::LIST_BYTES_MAX;
use crate::store::answers::retry_after_move;
use crate::store::command::CommandRules;
use crate::store::folders::Folding;
use crate::store::shared::SharedStore;

/// The pause before a failed request to a cluster is repeated.
const RETRY_PAUSE: Duration = Duration::from_millis(50);
/// The pause before a listing starts over because slots have moved.
const RESTART_PAUSE: Duration = Duration::from_millis(5);
/// The smallest page that a cluster is asked for, unless the client wants fewer items.
const PAGE_ITEMS_MIN: u32 = 16;
/// The first page of a folder is small, because all of its keys may be in one subfolder.
const FOLDER_ITEMS_FIRST: u32 = 64;
/// Each large subfolder takes a round of requests. The page of a folder ends after this many.
const FOLDER_ROUNDS_MAX: u32 = 200;

/// A revision of each cluster. A single one needs no name.
pub type Position = Vec<(Option<ClusterName>, u64)>;

/// One attempt to list a page of the keys of several clusters, in order.
pub struct Listing {
    query: ListQuery,
    page_limit: u32,
    digest_of_all_slots: u64,
    /// Whether it asks all clusters, or only one.
    asks_all: bool,
    /// Whether the client has chosen the revisions.
    is_at_position: bool,
    folding: Option<Folding>,
    round_count: u32,
    /// This node's own cluster comes first.
    cursors: Vec<Cursor>,
    listed: Option<ListResult>,
    value_bytes: usize,
}

/// How far the listing has got in the keys of one cluster.
struct Cursor {
    /// The cluster to ask; `None` for this node's own cluster.
    remote: Option<Member>,
    /// `None` without a shard map.
    name: Option<ClusterName>,
    /// False for a cluster that the map does not list. It has no keys, and is no part of a position.
    is_member: bool,
    /// Items that were received but are not in the list yet.
    items: VecDeque<(Bytes, Record)>,
    /// `None` if there are no more pages.
    next_page: Option<ListQuery>,
    /// The revision of all its pages, once that is known.
    revision: Option<u64>,
    /// A hash of the set of slots that the first page covered; see [`ListResult::slots_digest`].
    slots_digest: u64,
}

/// A page that a [`Listing`] needs.
pub struct PageRequest {
    /// `None` stands for this node's own cluster; the answers of the others go through [`judge_page`].
    pub remote: Option<Member>,
    /// Which keys.
    pub query: ListQuery,
    /// `None` for the present.
    pub revision: Option<u64>,
}

/// What the driver of a [`Listing`] does next.
pub enum ListStep {
    /// Fetch these pages at once, and pass them to the next step in this order.
    Fetch(Vec<PageRequest>),
    /// The list, and for each cluster a digest of the set of slots that it served.
    Done(ListResult, Vec<u64>),
    /// The pages do not cover each slot exactly once; see [`pause_before_restart`].
    Restart,
}

impl Listing {
    /// Lists the keys of all clusters. `ownership` is `None` without a shard map. The first step takes no pages.
    pub fn new(query: ListQuery, ownership: Option<&Ownership>) -> Listing {
        let others = ownership.iter().flat_map(|it| it.other_clusters()).cloned().map(Some);
        Listing::of_clusters(query, ownership, [None].into_iter().chain(others).collect(), true)
    }

    /// Lists what one cluster has; `None` stands for this node's own.
    pub fn of_cluster(
        query: ListQuery,
        ownership: Option<&Ownership>,
        remote: Option<Member>,
    ) -> Listing {
        Listing::of_clusters(query, ownership, vec![remote], false)
    }

    fn of_clusters(
        query: ListQuery,
        ownership: Option<&Ownership>,
        remotes: Vec<Option<Member>>,
        asks_all: bool,
    ) -> Listing {
        // Ask each cluster for twice its expected share of the items, so that most lists need only
        // one page per cluster. For a limit of 100 and 4 clusters, each is asked for 50 items.
        let double_share = (2 * query.limit).div_ceil(remotes.len() as u32);
        let page_limit = double_share.max(PAGE_ITEMS_MIN).min(query.limit);
        let cursors = Vec::from_iter(remotes.into_iter().map(|remote| Cursor {
            name: remote.as_ref().map(|it| &it.id).or(ownership.map(Ownership::cluster)).cloned(),
            is_member: !asks_all || remote.is_some() || ownership.is_none_or(Ownership::is_member),
            remote,
            items: VecDeque::new(),
            next_page: Some(ListQuery { limit: page_limit, ..query.clone() }),
            revision: None,
            slots_digest: 0,
        }));
        Listing {
            query,
            page_limit,
            digest_of_all_slots: ownership.map_or(0, Ownership::digest_of_all_slots),
            asks_all,
            is_at_position: false,
            folding: None,
            round_count: 0,
            cursors,
            listed: None,
            value_bytes: 0,
        }
    }

    /// Lists each subfolder as one item; see [`FolderPage::of_list`](crate::store::folders::FolderPageOf::of_list).
    #[must_use]
    pub fn in_folders(mut self, separator: u8) -> Listing {
        let folding = *self.folding.insert(Folding::new(&self.query.range, separator));
        for query in self.cursors.iter_mut().filter_map(|it| it.next_page.as_mut()) {
            query.limit = query.limit.min(FOLDER_ITEMS_FIRST);
            if let Some(after) = query.after.take() {
                folding.continue_after(query, after);
            }
        }
        self
    }

    /// Lists the keys as they were. The position has to name each cluster that is asked, unless it is empty.
    pub fn at(mut self, position: &Position) -> Result<Listing, Reason> {
        let mut members = Vec::from_iter(self.cursors.iter_mut().filter(|it| it.is_member));
        match (&position[..], &mut members[..]) {
            ([], _) => return Ok(self),
            ([(None, revision)], [only]) => only.revision = Some(*revision),
            _ => {
                for (name, revision) in position {
                    let Some(name) = name else {
                        return Err(several_clusters(
                            "and each has its own revisions: give the `position` of a list, such as a=12,b=7",
                        ));
                    };
                    let why = match members.iter_mut().find(|it| it.name.as_ref() == Some(name)) {
                        Some(cursor) => match cursor.revision.replace(*revision) {
                            Some(_) => "is not the only revision of its cluster",
                            None => continue,
                        },
                        None if self.asks_all => "names no cluster of the shard map",
                        None => continue,
                    };
                    return Err(Reason::invalid(format!("`{name}={revision}` {why}")));
                }
            }
        }
        if let Some(missing) = members.iter().find(|it| it.revision.is_none()) {
            let name = missing.name.as_ref().map_or("", ClusterName::as_str);
            return Err(several_clusters(&format!(
                "and the position has no revision of {name}: add one, or list the keys anew"
            )));
        }
        Ok(Listing { is_at_position: true, ..self })
    }

    /// Takes the pages of the last [`ListStep::Fetch`], and whether this cluster has a shard map by now.
    pub fn step(&mut self, pages: Vec<ListResult>, has_map: bool) -> ListStep {
        // The digests would miss a first map that gives this cluster no slots: both have 0.
        let has_got_map = has_map && self.digest_of_all_slots == 0;
        if has_got_map || !pages.is_empty() && !self.add_pages(pages) {
            return ListStep::Restart;
        }
        while self.query.shape != ListShape::Count || self.listed.is_none() {
            // If a cluster's page is used up, fetch its next page before picking a key: the next
            // key in list order may be on that page.
            let used_up = self.cursors.iter().filter(|it| it.items.is_empty());
            let fetches = Vec::from_iter(used_up.filter_map(|cursor| {
                let (query, revision) = (cursor.next_page.clone()?, cursor.revision);
                Some(PageRequest { remote: cursor.remote.clone(), query, revision })
            }));
            if !fetches.is_empty() && !self.end_long_folder() {
                self.round_count += 1;
                return ListStep::Fetch(fetches);
            }
            if !fetches.is_empty() || !self.take_next_item() {
                break;
            }
        }
        let digests = self.cursors.iter().map(|cursor| cursor.slots_digest).collect();
        let mut listed = self.listed.take().expect("every cluster has a first page");
        if let [(_, revision)] = self.position()[..] {
            listed.revision = revision;
        }
        ListStep::Done(listed, digests)
    }

    /// Whether to start over after a page has failed like this. The revision that the listing has chosen may lie
    /// before a move by now, or ahead of the next node that answers.
    pub fn is_overtaken(&self, failure: &Failure) -> bool {
        match &failure.reason {
            Reason::Compacted { .. } | Reason::FutureRevision { .. } => !self.is_at_position,
            reason => *reason == Reason::Moving,
        }
    }

    /// After [`ListStep::Done`]: the revisions at which the keys were as listed.
    pub fn position(&self) -> Position {
        let members = Vec::from_iter(self.cursors.iter().filter(|it| it.is_member));
        let name_of = |cursor: &Cursor| cursor.name.clone().filter(|_| 1 < members.len());
        let mut position =
            Vec::from_iter(members.iter().filter_map(|it| Some((name_of(it), it.revision?))));
        position.sort();
        position
    }

    /// Returns whether the pages so far cover each slot exactly once.
    fn add_pages(&mut self, pages: Vec<ListResult>) -> bool {
        let are_first = self.listed.is_none();
        if are_first {
            let (shape, revision) = (self.query.shape, pages[0].revision);
            let count = pages.iter().filter(|_| shape == ListShape::Count).map(|it| it.count).sum();
            self.listed = Some(ListResult { shape, revision, count, ..ListResult::default() });
        }
        let used_up =
            self.cursors.iter_mut().filter(|it| it.items.is_empty() && it.next_page.is_some());
        for (cursor, page) in used_up.zip(pages) {
            // No cluster reads a revision from before its last move, so further pages have the same slots.
            if are_first {
                (cursor.slots_digest, cursor.revision) = (page.slots_digest, Some(page.revision));
            }
            cursor.add_page(page, self.folding, self.page_limit);
        }
        if !self.asks_all {
            return true;
        }
        // If each slot is covered exactly once, the digests add up to the digest of all slots.
        let digests = self.cursors.iter().map(|cursor| cursor.slots_digest);
        digests.fold(0, u64::wrapping_add) == self.digest_of_all_slots
    }

    /// Moves the next key in list order to the list. Returns `false` if the list is complete.
    fn take_next_item(&mut self) -> bool {
        let listed = self.listed.as_mut().expect("every cluster has a first page");
        let compare_first_keys = |a: &&mut Cursor, b: &&mut Cursor| {
            let order = a.items[0].0.cmp(&b.items[0].0);
            if self.query.reverse { order.reverse() } else { order }
        };
        let with_items = self.cursors.iter_mut().filter(|cursor| !cursor.items.is_empty());
        let Some(cursor) = with_items.min_by(compare_first_keys) else { return false };
        // Several clusters may have keys of one subfolder.
        if cursor
            .items
            .pop_front_if(|it| listed.items.last().is_some_and(|last| last.0 == it.0))
            .is_some()
        {
            return true;
        }
        self.value_bytes += cursor.items[0].1.value_length();
        let is_full =
            listed.items.len() == self.query.limit as usize || LIST_BYTES_MAX < self.value_bytes;
        if is_full && let Some((last_key, _)) = listed.items.last() {
            listed.next = Some(last_key.clone());
            return false;
        }
        listed.items.extend(cursor.items.pop_front());
        listed.count += 1;
        true
    }

    /// Ends the page of a folder before its limit, if it has taken too many rounds.
    fn end_long_folder(&mut self) -> bool {
        let is_long = self.folding.is_some() && FOLDER_ROUNDS_MAX <= self.round_count;
        let Some(listed) = self.listed.as_mut().filter(|_| is_long) else { return false };
        listed.next = listed.items.last().map(|(key, _)| key.clone());
        listed.next.is_some()
    }
}

impl Cursor {
    fn add_page(&mut self, page: ListResult, folding: Option<Folding>, page_limit: u32) {
        let (mut items, query) = (page.items, self.next_page.take());
        self.next_page =
            query.zip(page.next).map(|(query, last)| ListQuery { after: Some(last), ..query });
        if let Some(folding) = folding {
            for (key, record) in &mut items {
                if let Some(subfolder) = folding.subfolder_of(key) {
                    *key = subfolder;
                    record.take_reference();
                    record.value = Bytes::new();
                }
            }
            items.dedup_by(|a, b| a.0 == b.0);
            if let Some((query, (last, _))) = self.next_page.as_mut().zip(items.last()) {
                folding.continue_after(query, last.clone());
                // The keys inside of subfolders are fetched in vain.
                query.limit = (2 * items.len() as u32).max(PAGE_ITEMS_MIN).min(page_limit);
            }
        }
        self.items = items.into();
    }
}

/// Refuses a request that only one cluster could answer. `rest` goes on after a comma, and says what to do.
pub fn several_clusters(rest: &str) -> Reason {
    Reason::PartOfStore { advice: rest.to_owned() }
}

/// Whether a cluster with this ownership has all keys of a range.
pub fn has_whole_range(ownership: Option<&Ownership>, range: &KeyRange) -> bool {
    ownership.is_none_or(|it| {
        !it.has_other_clusters() || routing_key(range).is_some_and(|key| it.serves(key))
    })
}

/// A transaction that fails with [`Reason::RangeNeedsTag`] unless its ranges cover
/// all of their keys, whatever map this node has seen. `ranges` are those of `command`.
///
/// With several clusters, the store limits a lone range to its own keys, but refuses a transaction with
/// two. So a lone range is joined by an empty one, which needs the same right and has no result.
pub fn whole_or_refused(mut command: Command, ranges: &[KeyRange]) -> Request {
    if let [range] = ranges
        && routing_key(range).is_none()
    {
        // An empty end would mean no bound.
        let start = range.start.clone().max(Bytes::from_static(b"\0"));
        let keys = KeyOrRange::Range(KeyRange { end: start.clone(), start });
        if command.only_reads() {
            let predicate = Predicate::Number(RecordField::Version, Relation::Equal, 0);
            command.compares.push(Compare { keys, predicate });
        } else {
            command.otherwise.push(Operation::Delete(keys));
        }
    }
    command.into_request()
}

/// The request that lists a range at its only owner; `None` if the range may span several slots. Unlike
/// a list, a transaction finds that cluster, and checks that it still serves the slot.
pub fn list_at_owner(query: &ListQuery) -> Option<Request> {
    routing_key(&query.range)?;
    let then = vec![Operation::List(Box::new(query.clone()))];
    Some(Command { then, ..Command::default() }.into_request())
}

/// What the result of [`list_at_owner`] means; `None` if a [`Listing`] may still succeed, which is not bound by
/// the limits of a transaction.
pub fn page_of_owner(result: Result<Answer, Failure>) -> Option<Result<ListResult, Failure>> {
    match result {
        Ok(Answer::Transaction(mut result)) => match result.operations.pop()? {
            OperationResult::Listed(page) => Some(Ok(*page)),
            _ => None,
        },
        Ok(_) | Err(Failure { reason: Reason::TooManyKeys | Reason::TooLarge { .. }, .. }) => None,
        Err(failure) => Some(Err(failure)),
    }
}

/// What the answer of another cluster means: the page, or the pause after which to ask again. `epoch` is
/// that of the cluster's shard map, and `time_taken` counts from the first request for this page.
pub fn judge_page(
    cluster: &ClusterName,
    (result, epoch): (ForwardResult, Option<u64>),
    (time_taken, time_left): (Duration, Duration),
) -> ControlFlow<Result<ListResult, Failure>, Duration> {
    let cluster = cluster.clone();
    let reason = match result {
        ForwardResult::Answered(Err(failure)) => match failure.reason {
            Reason::TooStale { .. }
            | Reason::Busy
            | Reason::Deadline
            | Reason::Compacted { .. }
            | Reason::FutureRevision { .. } => {
                return ControlFlow::Break(Err(failure));
            }
            // Other reasons describe the state of that cluster, for example that it has no leader.
            // The client would mistake them for the state of this cluster.
            _ => Reason::Unreachable { cluster },
        },
        ForwardResult::Answered(Ok(answer)) if epoch.is_some() => {
            return ControlFlow::Break(page_of(answer));
        }
        // An answer without an epoch means that the cluster has no shard map. It might be about to
        // receive one.
        _ if time_taken < LEADER_WAIT_MAX && !time_left.is_zero() => {
            return ControlFlow::Continue(RETRY_PAUSE);
        }
        ForwardResult::Answered(Ok(_)) => Reason::MapMissing { cluster },
        ForwardResult::NothingSent | ForwardResult::Unanswered => Reason::Unreachable { cluster },
    };
    ControlFlow::Break(Err(Failure::from(reason)))
}

/// The page in the answer to a list.
pub fn page_of(answer: Answer) -> Result<ListResult, Failure> {
    match answer {
        Answer::Listed(listed) => Ok(listed),
        _ => Err(Failure::from(Reason::invalid("the other node did not answer with a list"))),
    }
}

/// The pause after [`ListStep::Restart`], and the reason to give if the time then runs out.
/// `newest_epoch` is the highest that a cluster has answered with.
pub fn pause_before_restart(
    own_epoch: Option<u64>,
    newest_epoch: u64,
    time_left: Duration,
) -> Result<(Duration, Reason), Failure> {
    let (pause, reason) = match own_epoch < Some(newest_epoch) {
        true => (RETRY_PAUSE, Reason::MapBehind { epoch: newest_epoch }),
        false => (RESTART_PAUSE, Reason::Moving),
    };
    if time_left <= 2 * pause { Err(Failure::from(reason)) } else { Ok((pause, reason)) }
}

/// Deletes the keys of a range in all clusters, one after the other. If one cluster fails, other clusters
/// may have deleted their keys already.
///
/// To notice slots that move during the delete, the driver lists [`RangeDelete::survey`] before and after
/// each round, which reveals the slots that each cluster serves.
///
/// A cluster's saved answer covers only the slots that it had then. So a retry ends at an answer from before a
/// move, or at the void one that a move has brought (`store::answers`).
pub struct RangeDelete {
    request: Request,
    slot_digests: Option<Vec<u64>>,
    /// Of the last survey. An answer with a lower revision is a saved one.
    position: Position,
    /// Of the last answer.
    answered_at: u64,
    is_retry: bool,
    deleted_count: u64,
    /// Of this node's own cluster.
    revision: u64,
}

impl RangeDelete {
    /// `request` is a transaction with a single delete.
    pub fn new(request: Request) -> RangeDelete {
        RangeDelete {
            request,
            slot_digests: None,
            position: Position::new(),
            answered_at: 0,
            is_retry: false,
            deleted_count: 0,
            revision: 0,
        }
    }

    /// The clusters of a round. `None` stands for this node's own.
    ///
    /// Those that receive slots come first, so that a move brings none of them the answer of this very round. The
    /// oldest come next, because the moves of 0.7.0 bring no answer.
    pub fn clusters(ownership: Option<&Ownership>) -> Vec<Option<&Member>> {
        let Some(ownership) = ownership else { return vec![None] };
        let moves = ownership.shard_map().moves();
        let mut members = Vec::from_iter(ownership.shard_map().members());
        members.sort_by_key(|member| moves.iter().all(|it| it.to != member.id));
        let members = members.into_iter().map(|it| (it.id != *ownership.cluster()).then_some(it));
        members.chain((!ownership.is_member()).then_some(None)).collect()
    }

    /// Refuses an answer of this node's own cluster from before its last move.
    pub fn check_own_revision(revision: u64, store: &SharedStore) -> Result<(), Failure> {
        if revision < store.last_move_revision() { Err(retry_after_move()) } else { Ok(()) }
    }

    /// A minimal list; its keys are ignored.
    pub fn survey() -> ListQuery {
        ListQuery { range: KeyRange::of_key(b"\0"), limit: 1, ..ListQuery::default() }
    }

    /// Takes the digests and the position of a survey. Returns the request for a round, to be sent to
    /// each cluster, or else the number of deleted keys and the revision of this cluster.
    pub fn on_survey(
        &mut self,
        result: Result<(Vec<u64>, Position), Failure>,
    ) -> Result<ControlFlow<(u64, u64), Request>, Failure> {
        let is_first = self.slot_digests.is_none();
        let outcome = Some(if is_first { Outcome::NotApplied } else { Outcome::Unknown });
        let digests;
        (digests, self.position) = result.map_err(|failure| failure.with_outcome(outcome))?;
        Ok(match self.slot_digests.replace(digests) {
            None => ControlFlow::Continue(self.request.clone()),
            before if before == self.slot_digests => {
                ControlFlow::Break((self.deleted_count, self.revision))
            }
            Some(_) if self.is_retry => return Err(retry_after_move()),
            // Slots have moved, so some keys may have escaped: they left one cluster before its delete
            // and reached another cluster after its delete. So delete again. Drop the idempotency key
            // (`Idempotency-Key`), or the clusters would only repeat their earlier answers.
            Some(_) => ControlFlow::Continue(self.request.clone().with_idempotency_key(None)),
        })
    }

    /// Takes the answer of this node's own cluster.
    pub fn on_own_answer(&mut self, result: Result<Answer, Failure>) -> Result<(), Failure> {
        let answer = result.map_err(|failure| match self.deleted_count {
            0 => failure,
            _ => failure.with_outcome(Some(Outcome::Unknown)),
        })?;
        self.revision = self.count(&answer)?;
        Ok(())
    }

    /// Takes the answer of another cluster.
    pub fn on_answer(
        &mut self,
        cluster: &ClusterName,
        result: ForwardResult,
    ) -> Result<(), Failure> {
        let unreachable = Reason::Unreachable { cluster: cluster.clone() };
        let (reason, outcome) = match result {
            ForwardResult::Answered(Ok(answer)) => return self.count(&answer).map(drop),
            ForwardResult::Answered(Err(Failure { reason, outcome })) => match reason {
                Reason::TooManyKeys
                | Reason::NoSpace
                | Reason::Invalid { .. }
                | Reason::Denied(_)
                | Reason::DamagedValue { .. }
                | Reason::RangeNeedsTag
                | Reason::PartOfStore { .. }
                | Reason::IdempotencyKeyReused
                | Reason::TooManyIdempotencyKeys => (reason, outcome),
                _ => (unreachable, outcome),
            },
            ForwardResult::NothingSent => (unreachable, Some(Outcome::NotApplied)),
            ForwardResult::Unanswered => (unreachable, None),
        };
        let outcome = outcome.filter(|_| self.deleted_count == 0).or(Some(Outcome::Unknown));
        Err(Failure { reason, outcome })
    }

    /// Follows each answer. If that was a saved one of another cluster, returns the page for
    /// [`RangeDelete::on_old_page`]: no cluster reads a revision from before its last move.
    pub fn check_answer(
        &mut self,
        remote: Option<&Member>,
        store: &SharedStore,
    ) -> Result<Option<PageRequest>, Failure> {
        let ownership = store.ownership();
        let name = remote.map(|it| &it.id).or(ownership.as_deref().map(Ownership::cluster));
        let surveyed = self.position.iter().find(|it| it.0.is_none() || it.0.as_ref() == name);
        if self.request.idempotency_key().is_none()
            || surveyed.is_none_or(|(_, revision)| *revision <= self.answered_at)
        {
            return Ok(None);
        }
        self.is_retry = true;
        if remote.is_none() {
            return RangeDelete::check_own_revision(self.answered_at, store).map(|()| None);
        }
        let query = ListQuery { limit: 1, shape: ListShape::Keys, ..ListQuery::default() };
        Ok(Some(PageRequest { remote: remote.cloned(), query, revision: Some(self.answered_at) }))
    }

    /// Takes the page that [`RangeDelete::check_answer`] has asked for. A history that no longer reaches back
    /// to the answer may hide a move.
    pub fn on_old_page(result: Result<ListResult, Failure>) -> Result<(), Failure> {
        result.map(drop).map_err(|failure| match failure {
            Failure { reason: Reason::Compacted { .. }, .. } => retry_after_move(),
            failure => failure.with_outcome(Some(Outcome::Unknown)),
        })
    }

    /// Returns the revision of the answer.
    fn count(&mut self, answer: &Answer) -> Result<u64, Failure> {
        let (deleted, revision) = deleted_count_and_revision(answer).ok_or_else(|| {
            let why = "the other cluster did not answer with the number of deleted keys";
            Failure { reason: Reason::invalid(why), outcome: Some(Outcome::Unknown) }
        })?;
        self.deleted_count += deleted;
        self.answered_at = revision;
        Ok(revision)
    }
}

/// How many keys a transaction with a single delete has deleted, and the revision after it.
pub fn deleted_count_and_revision(answer: &Answer) -> Option<(u64, u64)> {
    match answer {
        Answer::Transaction(TransactionResult { revision, operations, .. }) => match operations[..]
        {
            [OperationResult::Deleted { deleted }] => Some((deleted, *revision)),
            _ => None,
        },
        _ => None,
    }
}
