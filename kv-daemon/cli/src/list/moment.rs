//! Keeps all pages of a list at one revision of each cluster, and says so where that cannot be done.
//!
//! The client does that by itself for one range of one cluster. Several clusters, or several ranges, need a
//! position.

use kv_api::headers::SEVERAL_CLUSTERS;
use kv_client::internal::history::{self, clusters_of, current_position};
use kv_client::internal::{PageDetails, next_page_with_details};
use kv_client::{Error, KeyRange, ListOptions, ListPage, Listing, ReadLevel, Revision};

use crate::session::Session;

const MOVED: &str = "keys are moving between clusters, so the result has each key once, but is not \
    of one moment";
const STALE: &str = "this stale list is read in parts, so it is not of one moment";

pub struct Moment<'a> {
    session: &'a Session,
    range: KeyRange,
    is_stale: bool,
    /// The position of `--at`.
    given: &'a [Revision],
    /// The position that the list has chosen, if none is given.
    pinned: Vec<Revision>,
    /// Whether the last page came from a store without a shard map.
    had_revision: bool,
}

impl<'a> Moment<'a> {
    pub fn new(session: &'a Session, options: &ListOptions, given: &'a [Revision]) -> Self {
        let bounds = KeyRange { start: options.start.clone(), end: options.end.clone() };
        let range = bounds.intersection(KeyRange::with_prefix(&options.prefix));
        let is_stale = options.level != ReadLevel::Linearizable;
        Moment { session, range, is_stale, given, pinned: Vec::new(), had_revision: false }
    }

    pub fn position(&self) -> Vec<Revision> {
        [self.given, &self.pinned[..]].concat()
    }

    /// The first page of a list of up to `wanted` keys. If the list needs a position, it begins again at that.
    pub async fn read_first(
        &mut self,
        listing: &mut Listing,
        (limit, wanted): (u32, u64),
        begin_at: impl FnOnce(&[Revision]) -> Listing,
    ) -> Result<(ListPage, PageDetails), Error> {
        let first = self.read(listing, limit).await?;
        if !self.needs_position(&first.0, wanted).await? || !self.pin().await? {
            return Ok(first);
        }
        *listing = begin_at(&self.position());
        self.read(listing, limit).await
    }

    /// Whether a list of up to `wanted` keys that begins with this page needs a position to be of one moment.
    async fn needs_position(&self, first: &ListPage, wanted: u64) -> Result<bool, Error> {
        if first.revision.is_some() {
            return Ok(false);
        }
        if first.has_more && (first.items.len() as u64) < wanted {
            return Ok(true);
        }
        // To merge a single page, a server may read a cluster several times.
        Ok(!self.is_stale
            && 1 < first.items.len()
            && 1 < clusters_of(&self.session.client, &self.range).await?.len())
    }

    /// Chooses the present position, unless one is given. Returns whether it has.
    pub async fn pin(&mut self) -> Result<bool, Error> {
        if !self.given.is_empty() {
            return Ok(false);
        }
        // Only leaders know the present revisions, and a stale read must work without them.
        if self.is_stale {
            self.session.print_warning(STALE);
            return Ok(false);
        }
        self.pinned = current_position(&self.session.client, &self.range).await?;
        Ok(true)
    }

    /// The next page. No cluster can read a revision from before a move, so the list then goes on in the present.
    pub async fn read(
        &mut self,
        listing: &mut Listing,
        limit: u32,
    ) -> Result<(ListPage, PageDetails), Error> {
        let mut result = next_page_with_details(listing, limit).await;
        let has_moved = match &result {
            // A cluster has joined.
            Err(Error::InvalidRequest(it)) if it.kind == SEVERAL_CLUSTERS => {
                !self.pinned.is_empty()
            }
            Err(Error::InvalidRequest(_)) => self.has_moved().await,
            _ => false,
        };
        if has_moved {
            self.pinned.clear();
            let unused = self.session.client.list(ListOptions::default());
            *listing = std::mem::replace(listing, unused).at(self.given);
            result = next_page_with_details(listing, limit).await;
        }
        let (page, details) = result?;
        let had_revision = std::mem::replace(&mut self.had_revision, page.revision.is_some());
        if has_moved || (had_revision && page.revision.is_none()) {
            self.session.print_warning(MOVED);
        }
        Ok((page, details))
    }

    /// Tells a move from a history that has become too short.
    async fn has_moved(&self) -> bool {
        let client = &self.session.client;
        for Revision { cluster, number } in &self.pinned {
            let page = history::page(client, cluster.as_ref(), &self.range, (Some(0), 1)).await;
            let has_moved = match page {
                // The store has got its first shard map.
                Ok(page) if page.cluster.is_some() && cluster.is_none() => true,
                Ok(page) => Some(*number) < page.moved_at,
                // The cluster has left the store.
                Err(error) => matches!(error, Error::InvalidRequest(_)),
            };
            if has_moved {
                return true;
            }
        }
        false
    }
}
