//! Reports a request of the HTTP API to [`Load`].

use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::TryStreamExt;
use http_body_util::BodyExt;
use hyper::body::Body as _;
use kv_api::json::top::ClientLoad;
use kv_api::key_range::KeyRange;
use kv_api::params::{Params, decode_key};
use warp::Reply as _;
use warp::http::Method;

use super::lists::key_range_in;
use super::reply::Response;
use super::routes::Route;
use crate::connection::body::declared_length;
use crate::telemetry::load::{Description, Load, OpenStream, Source};

/// A request whose response is ready. A handler that finds its keys in the body adds a [`KeyRange`] to
/// the extensions of the response.
pub struct Answered<'a> {
    pub method: &'a Method,
    pub route_match: Option<(&'static Route, &'a str)>,
    pub query: &'a str,
    pub bytes_in: u64,
    pub received_at: Instant,
    pub time: Duration,
}

/// A response of unknown length. It is counted as it is sent, and logged at its end.
struct Streamed {
    stream: Box<OpenStream>,
    total: ClientLoad,
    received_at: Instant,
    description: Option<Description>,
}

/// Whether the client asks for its response to be held back.
pub fn waits(query: &str) -> bool {
    !query.is_empty() && query.split('&').any(|it| it.starts_with("wait="))
}

impl Answered<'_> {
    pub fn record(&self, load: &Arc<Load>, source: &Source<'_>, response: &mut Response) {
        let Answered { bytes_in, received_at, time, .. } = *self;
        let length = match *self.method {
            Method::HEAD => Some(0),
            _ => {
                response.body().size_hint().exact().or_else(|| declared_length(response.headers()))
            }
        };
        let is_refused = matches!(response.status().as_u16(), 401 | 403 | 413 | 429 | 503 | 507);
        let bytes_out = length.unwrap_or(0);
        let total = ClientLoad { bytes_in, bytes_out, ..ClientLoad::of_request(is_refused) };
        load.count(source, total, received_at + time);
        let logged = self.route_match.filter(|(it, _)| it.accesses_keys && it.path != "/watch");
        if length.is_none() {
            let description = logged.map(|it| self.describe(it, response));
            let mut streamed =
                Streamed { stream: load.open_stream(source), total, received_at, description };
            let chunks = std::mem::take(response.body_mut()).into_data_stream();
            let chunks = chunks.inspect_ok(move |it| streamed.count(it.len() as u64));
            *response.body_mut() = warp::reply::stream(chunks).into_response().into_body();
        } else if let Some(logged) = logged.filter(|_| !waits(self.query)) {
            load.log_if_heavy(source, total, time, || self.describe(logged, response));
        }
    }

    fn describe(&self, (route, path_param): (&Route, &str), response: &Response) -> Description {
        let range = match route.path {
            "/kv/{key}" => decode_key(path_param).ok().map(|it| KeyRange::of_key(&it)),
            "/kv" | "/history" | "/undo" | "/usage" => {
                Params::parse(self.query).ok().and_then(|mut params| match params.take("key") {
                    Some(key) => Some(KeyRange::of_key(&key)),
                    None => key_range_in(&mut params).ok(),
                })
            }
            _ => response.extensions().get::<KeyRange>().cloned(),
        };
        let operation = format!("{:.16} {}", self.method.as_str(), route.path);
        Description { operation, range, status: response.status().as_str().to_owned() }
    }
}

impl Streamed {
    fn count(&mut self, bytes_out: u64) {
        let chunk = ClientLoad { bytes_out, ..ClientLoad::default() };
        self.total.include(chunk);
        self.stream.load.count(&self.stream.source, chunk, Instant::now());
    }
}

impl Drop for Streamed {
    fn drop(&mut self) {
        let OpenStream { load, source, .. } = &*self.stream;
        if let Some(description) = self.description.take() {
            load.log_if_heavy(source, self.total, self.received_at.elapsed(), || description);
        }
    }
}
