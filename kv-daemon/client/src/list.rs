//! Lists keys in order, page by page. If there are several clusters, the server that is asked
//! merges their keys, which one of 0.7.0 does only with `?scatter`. If any cluster does not answer, the
//! request fails, so a page is never incomplete.

use std::sync::Arc;

use bytes::Bytes;
use kv_api::headers::SEVERAL_CLUSTERS;
use kv_api::json::ttl::is_ttl_refusal;
use kv_api::json::{ReceivedItem, ReceivedPage, decode_cursor, encode_cursor};
use kv_api::keys::{LIST_ITEMS_MAX, ReadLevel, Record};
use kv_api::url::push_param;

use crate::classify::RequestKind;
use crate::error::Error;
use crate::keys::{parse_json, push_read_level};
use crate::pool::HttpRequest;
use crate::resumable::ResumableTask;
use crate::revision::{Revision, format_position, resolve_whole_position};
use crate::{Client, KeyRange, grpc};

/// Which keys to list, and how.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ListOptions {
    /// Only keys that start with this prefix.
    pub prefix: Bytes,
    /// Only keys at or after this one.
    pub start: Bytes,
    /// Only keys before this key. Empty means no upper bound.
    pub end: Bytes,
    /// List the keys in descending order.
    pub reverse: bool,
    /// Leave out the values.
    pub keys_only: bool,
    /// How fresh each page has to be.
    pub level: ReadLevel,
    /// Read all pages at the revision of the first page. Has no effect if several clusters share a
    /// shard map, because each cluster has its own revisions. If the map appears during the
    /// listing, the later pages are current ones, and have no [`ListPage::revision`].
    pub same_revision: bool,
}

/// A key with its value and revisions. The value is empty if only keys were asked for.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Item {
    /// The key.
    pub key: Bytes,
    /// The value and the revisions.
    pub record: Record,
}

/// One page of a list.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ListPage {
    /// The keys of this page with their records, in the requested order.
    pub items: Vec<Item>,
    /// Whether there are more keys after this page.
    pub has_more: bool,
    /// The revision of the store; `None` if the keys may come from several clusters.
    pub revision: Option<u64>,
}

/// A list that is read page by page.
#[derive(Debug)]
pub struct Listing {
    pager: Pager,
    /// Works on a copy of the pager, which replaces it when the caller gets the page.
    fetch: ResumableTask<(Pager, (ListPage, PageDetails))>,
    fetch_limit: u32,
}

/// What a page says about each of its items, beyond their records.
#[derive(Debug, Default)]
pub struct PageDetails {
    /// The sizes of the values.
    pub sizes: Vec<u64>,
    /// In milliseconds. `None` without [`with_ttls`], or if a server does not show them.
    pub ttls: Option<Vec<Option<u64>>>,
}

/// What is listed, and how far the list has got.
#[derive(Clone, Debug)]
struct Pager {
    /// Not cloned, since a new clone would not report that the cluster was replaced.
    client: Arc<Client>,
    options: ListOptions,
    /// Where the next page begins; `None` if the next page is the first one.
    cursor: Option<String>,
    /// The revision of the first page.
    first_page_revision: Option<u64>,
    /// Empty for the present.
    position: Vec<Revision>,
    wants_sizes: bool,
    wants_ttls: bool,
}

impl Client {
    /// Lists keys. Nothing is sent before the first page is asked for.
    pub fn list(&self, options: ListOptions) -> Listing {
        let (cursor, first_page_revision, position, wants_sizes, wants_ttls) = Default::default();
        let client = Arc::new(self.clone());
        Listing::new(Pager {
            client,
            options,
            cursor,
            first_page_revision,
            position,
            wants_sizes,
            wants_ttls,
        })
    }
}

/// Lets [`next_page_with_details`] report the sizes of the values that [`ListOptions::keys_only`] leaves out.
pub fn with_sizes(listing: Listing) -> Listing {
    Listing::new(Pager { wants_sizes: listing.pager.options.keys_only, ..listing.pager })
}

/// Lets [`next_page_with_details`] report the times to live.
pub fn with_ttls(listing: Listing) -> Listing {
    Listing::new(Pager { wants_ttls: true, ..listing.pager })
}

/// Like [`Listing::next_page`].
pub async fn next_page_with_details(
    listing: &mut Listing,
    limit: u32,
) -> Result<(ListPage, PageDetails), Error> {
    if !listing.fetch.is_pending() || limit < listing.fetch_limit {
        listing.fetch_limit = limit;
        listing.fetch.abort();
    }
    let (pager, page) = listing.fetch.run(|| listing.pager.clone().advance(limit)).await?;
    listing.pager = pager;
    Ok(page)
}

impl Listing {
    fn new(pager: Pager) -> Listing {
        Listing { pager, fetch: ResumableTask::default(), fetch_limit: 0 }
    }

    /// Lists the keys as they were at a revision, or at a position of several clusters. The list fails if the
    /// position leaves out a cluster that may have such keys. It always uses HTTP.
    #[must_use]
    pub fn at(self, position: &[Revision]) -> Listing {
        Listing::new(Pager { position: position.to_vec(), ..self.pager })
    }

    /// The next page, of at most `limit` keys (1 to 10,000). After the last page, the listing
    /// restarts from the first page. Within each cluster a page is a consistent snapshot, but two
    /// pages can have different revisions, unless [`ListOptions::same_revision`] is set.
    ///
    /// This method is cancel safe: the next call gets the page that was requested, unless its `limit` is lower.
    ///
    /// # Errors
    /// The page or the shard map could not be read. Call `next_page` again to retry the same page.
    pub async fn next_page(&mut self, limit: u32) -> Result<ListPage, Error> {
        Ok(next_page_with_details(self, limit).await?.0)
    }
}

impl Pager {
    async fn advance(mut self, limit: u32) -> Result<(Pager, (ListPage, PageDetails)), Error> {
        loop {
            match self.next_page(limit).await {
                Err(Error::InvalidRequest(it)) if self.wants_ttls && is_ttl_refusal(&it.detail) => {
                    self.wants_ttls = false;
                }
                result => return result.map(|page| (self, page)),
            }
        }
    }

    async fn next_page(&mut self, limit: u32) -> Result<(ListPage, PageDetails), Error> {
        let length_of = |item: &Item| item.record.value.len() as u64;
        if self.client.uses_grpc()
            && self.position.is_empty()
            && !self.wants_sizes
            && !self.wants_ttls
        {
            match self.next_page_over_grpc(limit.clamp(1, LIST_ITEMS_MAX)).await {
                // A page of many large values ends earlier over HTTP.
                Err(Error::NotApplied(_) | Error::TooLarge(_)) => {}
                Err(error) if grpc::keys::spans_clusters(&error) => {}
                result => {
                    let page = result?;
                    let sizes = page.items.iter().map(length_of).collect();
                    return Ok((page, PageDetails { sizes, ttls: None }));
                }
            }
        }
        let mut is_sharded = match self.position.is_empty() {
            true => self.client.spans_clusters().await?,
            false => self.client.known_map().await?.is_some(),
        };
        let mut page = match self.fetch_page(limit, is_sharded).await {
            // The cluster has got a shard map since the first page, whose revision is of no use now.
            Err(Error::InvalidRequest(problem))
                if ["compacted", SEVERAL_CLUSTERS].contains(&&*problem.kind)
                    && !is_sharded
                    && self.client.inner.routes.knows_map_exists() =>
            {
                is_sharded = true;
                self.fetch_page(limit, is_sharded).await?
            }
            result => result?,
        };
        let has_missed_map = !is_sharded
            && self.client.settings().use_shard_map
            && self.client.inner.routes.knows_map_exists();
        if page.cluster.is_some() || has_missed_map {
            // A server names its cluster only if the keys are sharded and the page has just that
            // cluster's keys. Any answer also carries the epoch of the map. The client did not know of
            // the sharding, so it asks again, this time for the keys of all clusters.
            is_sharded = true;
            page = self.fetch_page(limit, is_sharded).await?;
        }
        is_sharded |= page.position.as_ref().is_some_and(|it| it.contains('='));
        let ttls = self.wants_ttls.then(|| page.items.iter().map(|it| it.ttl_ms).collect());
        let stated_sizes = Vec::from_iter(page.items.iter().map(|it| it.bytes));
        let decode_item = |it: ReceivedItem| it.decode().map(|(key, record)| Item { key, record });
        let items: Option<Vec<Item>> = page.items.into_iter().map(decode_item).collect();
        let items =
            items.ok_or_else(|| Error::InvalidAnswer("a list item has no key".to_owned()))?;
        let has_more = page.next.is_some();
        if self.cursor.is_none() {
            self.first_page_revision = Some(page.revision);
        }
        self.cursor = page.next;
        let sizes = items.iter().zip(stated_sizes).map(|(it, size)| size.unwrap_or(length_of(it)));
        let (sizes, revision) = (sizes.collect(), (!is_sharded).then_some(page.revision));
        Ok((ListPage { items, has_more, revision }, PageDetails { sizes, ttls }))
    }

    async fn next_page_over_grpc(&mut self, limit: u32) -> Result<ListPage, Error> {
        let after_key = self.cursor.as_deref().and_then(|it| decode_cursor(it.as_bytes()));
        let revision =
            self.first_page_revision.filter(|_| after_key.is_some() && self.options.same_revision);
        let page =
            grpc::keys::list(&self.client, &self.options, after_key, revision, limit).await?;
        self.cursor =
            page.items.last().filter(|_| page.has_more).map(|last| encode_cursor(&last.key));
        self.first_page_revision = page.revision;
        Ok(page)
    }

    /// Fetches the next page: merged from all clusters if `is_sharded`, else from a single cluster.
    async fn fetch_page(&self, limit: u32, is_sharded: bool) -> Result<ReceivedPage, Error> {
        let limit = limit.clamp(1, LIST_ITEMS_MAX);
        let mut target = format!("/kv?limit={limit}");
        let ListOptions { mut prefix, mut start, mut end, .. } = self.options.clone();
        let bounds = KeyRange { start: start.clone(), end: end.clone() };
        let range = bounds.intersection(KeyRange::with_prefix(&prefix));
        let map = match self.position.is_empty() {
            true => None,
            false => self.client.known_map().await?,
        };
        let position = resolve_whole_position(&self.position, map.as_ref(), &range)?;
        // Three long keys would not fit into the head of a request.
        if !start.is_empty() && !end.is_empty() {
            (prefix, KeyRange { start, end }) = (Bytes::new(), range);
        }
        for (name, key) in [("prefix", prefix), ("start", start), ("end", end)] {
            if !key.is_empty() {
                push_param(&mut target, name, &key);
            }
        }
        if self.options.reverse {
            push_param(&mut target, "reverse", b"true");
        }
        if self.options.keys_only {
            push_param(&mut target, if self.wants_sizes { "sizes" } else { "keys" }, b"true");
        }
        if self.wants_ttls {
            push_param(&mut target, "ttl", b"true");
        }
        push_read_level(&mut target, self.options.level);
        if let Some(cursor) = &self.cursor {
            push_param(&mut target, "cursor", cursor.as_bytes());
        }
        if is_sharded {
            push_param(&mut target, "scatter", b"true");
        }
        if !position.is_empty() {
            let name = if map.is_some() { "position" } else { "rev" };
            push_param(&mut target, name, format_position(&position).as_bytes());
        } else if let Some(revision) = self.first_page_revision.filter(|_| !is_sharded)
            && self.cursor.is_some()
            && self.options.same_revision
        {
            push_param(&mut target, "rev", revision.to_string().as_bytes());
        }
        parse_json(&self.client.request(None, RequestKind::Read, HttpRequest::get(target)).await?)
    }
}
