//! `GET /kv` with `Accept: application/x-ndjson`: streams all keys of a range, as of the start of the request,
//! with one JSON object per line. A stream that cannot be completed breaks off, and never just ends.

use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures_util::stream;
use kv_api::failure::{Failure, Reason};
use kv_api::headers::CLUSTER;
use kv_api::json::ttl::WithTtl;
use kv_api::json::{ItemJson, ValueEncoding};
use kv_api::keys::{ListResult, ListShape};
use kv_service::call::view::View;
use kv_service::reference::Reference;
use kv_service::store::pins::Pinned;
use warp::Reply;
use warp::http::HeaderValue;
use warp::http::header::CONTENT_TYPE;

use super::json_body::{form_of, json_length};
use super::lists::{Provenance, view_if_enough};
use super::reply::Response;
use super::request::{HttpError, RequestContext};
use crate::connection::body::with_reservation;
use crate::front::large_values::{LargeValues, Pieces};
use crate::front::shared::{Shared, cancelled, unreadable};
use crate::node::RequestOrigin;
use crate::node::access::client::Client;
use crate::node::requests::scatter::{Page, Scatter, Selection};
use crate::node::watches::MEMORY_RETRY_INTERVAL;
use crate::spawn;

static NDJSON: HeaderValue = HeaderValue::from_static("application/x-ndjson; charset=utf-8");

/// The maximum number of lines in one chunk of an NDJSON response. Between chunks, other tasks get
/// to run.
const LINES_PER_CHUNK: u32 = 1000;
/// A chunk ends with the line that reaches this size.
const CHUNK_BYTES: usize = 256 << 10;

/// What a response has not sent yet.
struct Lines {
    shared: Arc<Shared>,
    client: Client,
    source: Source,
    selection: Selection,
    lines_left: u64,
    encoding: ValueEncoding,
    /// The rest of the lines that are being sent.
    chunk: Pieces,
}

enum Source {
    View(Pinned<View>),
    /// Pages that are read at the position of the first, each within `timeout`. `page` is the present one.
    Pages {
        page: Page,
        origin: RequestOrigin,
        timeout: Duration,
    },
}

pub async fn respond(
    mut context: RequestContext<'_>,
    mut selection: Selection,
    limit: Option<u64>,
    origin: RequestOrigin,
) -> Result<Response, HttpError> {
    // Limit the number of such streams: each holds a view (a read-only copy) of the store, which
    // keeps deleted values in memory until the last line is sent.
    let permit = context.api.ndjson_permits.take(context.client.principal(), 1);
    let permit = permit.ok_or_else(|| Failure::from(Reason::Busy))?;
    let lines_left = limit.unwrap_or(u64::MAX);
    selection.query.limit = lines_left.clamp(1, LINES_PER_CHUNK.into()) as u32;
    let (provenance, source) = match view_if_enough(&mut context, &selection).await? {
        Some(store) => (
            Provenance::of_view(&context, &selection, &store),
            Source::View(store.without_history().pin(context.require_serving()?.pins(), |it| it)),
        ),
        None => {
            let timeout = context.deadline.saturating_duration_since(Instant::now());
            let scatter = Scatter::new(context.node, context.deadline, origin.clone()).await?;
            let page = scatter.page(&selection).await?;
            selection.position.clone_from(&page.position);
            let origin = RequestOrigin { map_epoch: None, ..origin };
            (
                Provenance::of_page(&context, &selection, &page),
                Source::Pages { page, origin, timeout },
            )
        }
    };
    let lines = Lines {
        shared: Arc::clone(&context.api.shared),
        client: context.client.clone(),
        source,
        selection,
        lines_left,
        encoding: context.encoding,
        chunk: Pieces::default(),
    };
    let chunks = stream::try_unfold((lines, permit), |(mut lines, permit)| async move {
        tokio::task::yield_now().await;
        io::Result::Ok(lines.next_piece().await?.map(|piece| (piece, (lines, permit))))
    });
    let mut response = warp::reply::stream(chunks).into_response();
    response.headers_mut().insert(CONTENT_TYPE, NDJSON.clone());
    let name = provenance.cluster.as_ref().and_then(|it| HeaderValue::from_str(it.as_str()).ok());
    response.headers_mut().extend(name.map(|it| (CLUSTER.clone(), it)));
    Ok(provenance.add_to(context.node, response))
}

impl Lines {
    /// `None` at the end.
    async fn next_piece(&mut self) -> io::Result<Option<Bytes>> {
        loop {
            let piece = self.chunk.next().await.map_err(|fault| unreadable("a list", &fault))?;
            if piece.is_some() || self.lines_left == 0 {
                return Ok(piece);
            }
            self.chunk = self.next_chunk().await?;
        }
    }

    /// Some of the keys that have not been sent, and the time to live of each.
    async fn unsent_keys(&mut self) -> io::Result<(ListResult, Vec<Option<u64>>)> {
        self.selection.query.limit = self.lines_left.min(LINES_PER_CHUNK.into()) as u32;
        let Selection { query, wants_ttls, .. } = &self.selection;
        match &mut self.source {
            Source::View(view) => {
                let view = view.with(|view| view.clone()).ok_or_else(|| cancelled("a list"))?;
                let page = view.list(query);
                let ttl_of = |key| wants_ttls.then(|| view.present_ttl_ms(key)).flatten();
                let ttls = page.items.iter().map(|(key, _)| ttl_of(key)).collect();
                Ok((page, ttls))
            }
            Source::Pages { page, origin, timeout } => {
                let items = &mut page.listed.items;
                let last_sent = items.iter().position(|it| Some(&it.0) == query.after.as_ref());
                let sent_count = last_sent.map_or(0, |it| it + 1);
                items.drain(..sent_count);
                page.ttls.drain(..sent_count.min(page.ttls.len()));
                if items.is_empty() && page.listed.next.is_some() {
                    let (node, selection) = (Arc::clone(&self.shared.node), self.selection.clone());
                    let (origin, deadline) = (origin.clone(), Instant::now() + *timeout);
                    let reading = spawn::task(async move {
                        Scatter::new(&node, deadline, origin).await?.page(&selection).await
                    });
                    *page = reading.await?.map_err(|failure| {
                        let why = format!("a list breaks off: {:?}", failure.reason);
                        log::warn!("{why}");
                        io::Error::other(why)
                    })?;
                }
                page.ttls.resize(page.listed.items.len(), None);
                Ok((page.listed.clone(), page.ttls.clone()))
            }
        }
    }

    /// Waits until there is memory for the next lines, and encodes them.
    async fn next_chunk(&mut self) -> io::Result<Pieces> {
        let (mut page, ttls) = self.unsent_keys().await?;
        // Load only the values that this chunk can take.
        let (item_count, mut value_bytes) = (page.items.len(), 0);
        page.items.retain(|(_, record)| {
            let fits = value_bytes < CHUNK_BYTES;
            value_bytes += record.value_length();
            fits
        });
        let loaded = LargeValues::take(&self.shared.node, page, form_of(self.encoding)).await;
        let (page, large_values) = loaded.map_err(|fault| unreadable("a list", &fault))?;
        let (with_value, encoding) =
            (self.selection.query.shape == ListShape::Items, self.encoding);
        let (mut items, mut bytes) = (Vec::new(), 0);
        for ((key, record), ttl_ms) in page.items.iter().zip(ttls) {
            let item = WithTtl {
                fields: ItemJson { key: Some(key), record, with_value, encoding },
                ttl_ms,
            };
            bytes += json_length(&item) + 1;
            items.push(item);
            self.selection.query.after = Some(key.clone());
            if CHUNK_BYTES <= bytes {
                break;
            }
        }
        let is_last = page.next.is_none() && items.len() == item_count;
        self.lines_left = if is_last { 0 } else { self.lines_left - items.len() as u64 };
        let reserve = async {
            loop {
                match self.shared.response_budget.reserve(self.client.principal(), bytes as u64) {
                    Ok(memory) => return memory,
                    Err(_) => tokio::time::sleep(MEMORY_RETRY_INTERVAL).await,
                }
            }
        };
        // Responses that nobody reads give up their memory after one `write_timeout`.
        let memory = tokio::time::timeout(2 * self.shared.limits.write_timeout, reserve).await?;
        let mut chunk = Vec::with_capacity(bytes);
        for item in items {
            serde_json::to_writer(&mut chunk, &item)?;
            chunk.push(b'\n');
        }
        Ok(large_values.insert_into(with_reservation(chunk.into(), memory)))
    }
}
