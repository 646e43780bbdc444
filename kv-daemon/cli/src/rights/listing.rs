//! The pages of `kv list`. A client that asks for all keys, but may read only some, gets those.

use kv_api::json::rights::AuthStatus;
use kv_client::internal::rights::read;
use kv_client::internal::{PageDetails, with_sizes, with_ttls};
use kv_client::{Error, KeyRange, ListOptions, ListPage, Listing, Revision};

use super::{describe, range_of};
use crate::args::Format;
use crate::list::moment::Moment;
use crate::session::Session;

/// The maximum number of keys to request at a time.
const PAGE_KEYS_MAX: u64 = 1000;
/// So many ranges are named in the note.
const NAMED_RANGES_MAX: usize = 5;

pub struct ReadableListing<'a> {
    session: &'a Session,
    options: ListOptions,
    moment: Moment<'a>,
    current: Listing,
    /// The ranges after the current one, with the next one last.
    remaining: Vec<KeyRange>,
    has_begun: bool,
}

impl<'a> ReadableListing<'a> {
    pub fn new(session: &'a Session, options: ListOptions, position: &'a [Revision]) -> Self {
        let options = ListOptions { same_revision: true, ..options };
        let moment = Moment::new(session, &options, position);
        let current = begin(session, options.clone(), position);
        let (remaining, has_begun) = (Vec::new(), false);
        ReadableListing { session, options, moment, current, remaining, has_begun }
    }

    /// Some of the `wanted` keys. Also returns their details, if the format shows them.
    pub async fn next_page(&mut self, wanted: u64) -> Result<(ListPage, PageDetails), Error> {
        let (mut page, details) = match std::mem::replace(&mut self.has_begun, true) {
            true => self.moment.read(&mut self.current, page_limit(wanted)).await?,
            false => self.first_page(wanted).await?,
        };
        // Skip the empty ranges, so that `has_more` is exact.
        while !page.has_more
            && let Some(KeyRange { start, end }) = self.remaining.pop()
        {
            let options = ListOptions { start, end, ..self.options.clone() };
            let probe = ListOptions { keys_only: true, ..options.clone() };
            let mut probe = self.session.client.list(probe).at(&self.moment.position());
            page.has_more = !self.moment.read(&mut probe, 1).await?.0.items.is_empty();
            self.current = begin(self.session, options, &self.moment.position());
        }
        Ok((page, details))
    }

    async fn first_page(&mut self, wanted: u64) -> Result<(ListPage, PageDetails), Error> {
        let ListOptions { prefix, start, end, .. } = &self.options;
        let may_narrow = [prefix, start, end].iter().all(|it| it.is_empty());
        let begin_at = |position: &[Revision]| begin(self.session, self.options.clone(), position);
        let limits = (page_limit(wanted), wanted);
        match self.moment.read_first(&mut self.current, limits, begin_at).await {
            // A refusal over gRPC has no status.
            Err(Error::Denied(problem)) if may_narrow && problem.status != 401 => {
                self.narrow().await.ok_or(Error::Denied(problem))?;
                self.moment.pin().await?;
                let empty = ListPage { items: Vec::new(), has_more: false, revision: None };
                Ok((empty, PageDetails::default()))
            }
            result => result,
        }
    }

    async fn narrow(&mut self) -> Option<()> {
        self.remaining = readable_ranges(self.session).await?;
        if !self.options.reverse {
            self.remaining.reverse();
        }
        Some(())
    }
}

/// Also tells the user. `None` if the client may read all keys or none, or the server does not say what it may.
pub async fn readable_ranges(session: &Session) -> Option<Vec<KeyRange>> {
    let status: AuthStatus = read(&session.client, "/auth").await.ok()?;
    let ranges = status.read.iter().map(range_of).collect::<Result<Vec<_>, _>>().ok()?;
    ranges.first().filter(|it| **it != KeyRange::default())?;
    let named = Vec::from_iter(ranges.iter().take(NAMED_RANGES_MAX).map(describe));
    let rest = if named.len() < ranges.len() { ", ...; see kv auth whoami" } else { "" };
    let named = named.join(", ");
    session.print_warning(format!("only what you may read is listed: {named}{rest}"));
    Some(ranges)
}

fn page_limit(wanted: u64) -> u32 {
    wanted.min(PAGE_KEYS_MAX) as u32
}

fn begin(session: &Session, options: ListOptions, position: &[Revision]) -> Listing {
    let listing = session.client.list(options).at(position);
    if session.format == Format::Json { with_ttls(with_sizes(listing)) } else { listing }
}
