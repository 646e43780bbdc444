//! Request metrics of the HTTP API. Updating a counter is one relaxed atomic addition.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use warp::http::{Method, StatusCode};

use super::routes::{ROUTES, Route};
use crate::observe::prometheus::{BUCKETS_MICROS, Histogram, Text};

/// The methods that are counted separately. All others are counted as `other`.
const METHODS: [&str; 8] = ["GET", "HEAD", "PUT", "DELETE", "POST", "PATCH", "OPTIONS", "other"];

/// The status codes that are counted separately, in ascending order. All others are counted as 500.
const CODES: [u16; 24] = [
    200, 201, 202, 204, 304, 307, 400, 401, 403, 404, 405, 408, 409, 410, 412, 413, 414, 421, 422,
    429, 500, 503, 504, 507,
];

/// Counts requests by route, method and status code, and records their durations.
#[derive(Debug)]
pub struct HttpMetrics {
    requests: Vec<AtomicU64>,
    durations: Vec<Histogram>,
    inflight: AtomicU64,
}

impl Default for HttpMetrics {
    fn default() -> HttpMetrics {
        // There is one pair for each route and method. An extra route stands for all unknown paths.
        let pair_count = (ROUTES.len() + 1) * METHODS.len();
        HttpMetrics {
            requests: (0..pair_count * CODES.len()).map(|_| AtomicU64::new(0)).collect(),
            durations: (0..pair_count).map(|_| Histogram::default()).collect(),
            inflight: AtomicU64::new(0),
        }
    }
}

impl HttpMetrics {
    /// Counts a request as in progress until the returned value is dropped.
    pub fn begin(&self) -> InFlight<'_> {
        self.inflight.fetch_add(1, Ordering::Relaxed);
        InFlight(&self.inflight)
    }

    pub fn inflight(&self) -> u64 {
        self.inflight.load(Ordering::Relaxed)
    }

    pub fn record(
        &self,
        route: Option<&'static Route>,
        method: &Method,
        status: StatusCode,
        took: Duration,
    ) {
        let pair = pair_index(route, method);
        let code = CODES
            .binary_search(&status.as_u16())
            .unwrap_or_else(|_| CODES.binary_search(&500).expect("500 is in the list"));
        self.requests[pair * CODES.len() + code].fetch_add(1, Ordering::Relaxed);
        self.durations[pair].observe(took);
    }

    /// Writes all metrics. Counts of 0 are left out.
    pub fn write(&self, text: &mut Text) {
        text.family("kv_http_requests_total", "counter", "Requests answered.");
        for (route, method, pair) in pairs() {
            for (at, code) in CODES.iter().enumerate() {
                let count = self.requests[pair * CODES.len() + at].load(Ordering::Relaxed);
                if 0 < count {
                    let labels =
                        [("route", route), ("method", method), ("code", &code.to_string())];
                    text.sample("kv_http_requests_total", &labels, count);
                }
            }
        }
        let name = "kv_http_request_duration_seconds";
        text.family(name, "histogram", "Time from the request headers to the response.");
        for (route, method, pair) in pairs() {
            let (counts, micros) = self.durations[pair].read();
            if counts.iter().any(|count| 0 < *count) {
                let labels = [("route", route), ("method", method)];
                text.histogram(name, &labels, &BUCKETS_MICROS, &counts, micros);
            }
        }
        text.gauge("kv_http_inflight", "Requests being answered.", self.inflight());
    }
}

#[derive(Debug)]
pub struct InFlight<'a>(&'a AtomicU64);

impl Drop for InFlight<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}

/// The index of a route and a method in `durations`. Unknown paths come last.
fn pair_index(route: Option<&'static Route>, method: &Method) -> usize {
    let route = route.and_then(|wanted| ROUTES.iter().position(|it| std::ptr::eq(it, wanted)));
    let method = METHODS[..METHODS.len() - 1].iter().position(|name| *name == method.as_str());
    route.unwrap_or(ROUTES.len()) * METHODS.len() + method.unwrap_or(METHODS.len() - 1)
}

/// Each pair of a route and a method, with its index in `durations`.
fn pairs() -> impl Iterator<Item = (&'static str, &'static str, usize)> {
    let paths = ROUTES.iter().map(|route| route.path).chain(["other"]);
    paths.enumerate().flat_map(|(route, path)| {
        let first = route * METHODS.len();
        METHODS.into_iter().enumerate().map(move |(at, method)| (path, method, first + at))
    })
}

#[cfg(test)]
mod tests {
    use super::super::routes::find;
    use super::*;

    #[test]
    fn requests_are_counted_by_route_method_and_code() {
        let metrics = HttpMetrics::default();
        let micros = Duration::from_micros(300);
        metrics.record(Some(find("/kv/a").unwrap().0), &Method::PUT, StatusCode::CREATED, micros);
        metrics.record(None, &Method::TRACE, StatusCode::NOT_FOUND, micros);
        metrics.record(Some(find("/").unwrap().0), &Method::GET, StatusCode::IM_A_TEAPOT, micros);
        let in_flight = metrics.begin();
        let mut text = Text::default();
        metrics.write(&mut text);
        drop(in_flight);
        let text = text.finish();
        for line in [
            "kv_http_requests_total{route=\"/kv/{key}\",method=\"PUT\",code=\"201\"} 1\n",
            "kv_http_requests_total{route=\"other\",method=\"other\",code=\"404\"} 1\n",
            "kv_http_requests_total{route=\"/\",method=\"GET\",code=\"500\"} 1\n",
            "kv_http_request_duration_seconds_count{route=\"/kv/{key}\",method=\"PUT\"} 1\n",
            "kv_http_inflight 1\n",
        ] {
            assert!(text.contains(line), "{line} is not in {text}");
        }
        assert_eq!(metrics.inflight(), 0);
    }

    /// Regression: requests without a valid token used to be counted as status 500.
    #[test]
    fn all_our_codes_and_methods_have_their_own_counts() {
        assert!(CODES.is_sorted());
        for code in [202, 307, 401, 403] {
            assert!(CODES.contains(&code), "{code}");
        }
        for method in ROUTES.iter().flat_map(Route::methods) {
            assert!(METHODS.contains(&method), "{method}");
        }
    }
}
