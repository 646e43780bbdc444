//! Request metrics of the HTTP API. Updating a counter is one relaxed atomic addition.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use warp::http::{Method, StatusCode};

use super::routes::{ROUTES, Route};
use crate::telemetry::prometheus::{BUCKET_BOUNDS_MICROS, Histogram, MetricsWriter};

/// The methods that are counted separately. All others are counted as `other`.
const METHODS: [&str; 8] = ["GET", "HEAD", "PUT", "DELETE", "POST", "PATCH", "OPTIONS", "other"];

/// The status codes that are counted separately, in ascending order. All others are counted as 500.
const STATUS_CODES: [u16; 24] = [
    200, 201, 202, 204, 304, 307, 400, 401, 403, 404, 405, 408, 409, 410, 412, 413, 414, 421, 422,
    429, 500, 503, 504, 507,
];

/// Counts requests by route, method and status code, and records their durations.
#[derive(Debug)]
pub struct HttpMetrics {
    request_counts: Vec<AtomicU64>,
    durations: Vec<Histogram>,
    inflight: AtomicU64,
}

impl Default for HttpMetrics {
    fn default() -> HttpMetrics {
        // The number of (route, method) pairs. One extra route stands for all unknown paths.
        let pair_count = (ROUTES.len() + 1) * METHODS.len();
        HttpMetrics {
            request_counts: (0..pair_count * STATUS_CODES.len())
                .map(|_| AtomicU64::new(0))
                .collect(),
            durations: (0..pair_count).map(|_| Histogram::default()).collect(),
            inflight: AtomicU64::new(0),
        }
    }
}

impl HttpMetrics {
    /// Counts a request as in progress until the returned value is dropped.
    pub fn begin_request(&self) -> InflightGuard<'_> {
        self.inflight.fetch_add(1, Ordering::Relaxed);
        InflightGuard(&self.inflight)
    }

    pub fn inflight(&self) -> u64 {
        self.inflight.load(Ordering::Relaxed)
    }

    pub fn record(
        &self,
        route: Option<&'static Route>,
        method: &Method,
        status: StatusCode,
        duration: Duration,
    ) {
        let pair_index = route_method_index(route, method);
        let code_index = STATUS_CODES
            .binary_search(&status.as_u16())
            .unwrap_or_else(|_| STATUS_CODES.binary_search(&500).expect("500 is in the list"));
        self.request_counts[pair_index * STATUS_CODES.len() + code_index]
            .fetch_add(1, Ordering::Relaxed);
        self.durations[pair_index].observe(duration);
    }

    /// Writes all metrics in the Prometheus format. Counters and histograms that have recorded no
    /// request are left out.
    pub fn write(&self, text: &mut MetricsWriter) {
        text.start_family("kv_http_requests_total", "counter", "Requests answered.");
        for (route, method, pair_index) in route_method_pairs() {
            for (code_index, code) in STATUS_CODES.iter().enumerate() {
                let count = self.request_counts[pair_index * STATUS_CODES.len() + code_index]
                    .load(Ordering::Relaxed);
                if 0 < count {
                    let labels =
                        [("route", route), ("method", method), ("code", &code.to_string())];
                    text.sample("kv_http_requests_total", &labels, count);
                }
            }
        }
        let name = "kv_http_request_duration_seconds";
        text.start_family(name, "histogram", "Time from the request headers to the response.");
        for (route, method, pair_index) in route_method_pairs() {
            let (counts, sum_micros) = self.durations[pair_index].counts_and_sum();
            if counts.iter().any(|count| 0 < *count) {
                let labels = [("route", route), ("method", method)];
                text.histogram(name, &labels, &BUCKET_BOUNDS_MICROS, &counts, sum_micros);
            }
        }
        text.gauge("kv_http_inflight", "Requests being answered.", self.inflight());
    }
}

#[derive(Debug)]
pub struct InflightGuard<'a>(&'a AtomicU64);

impl Drop for InflightGuard<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}

/// The index of a route and a method in `durations`. Unknown paths come last.
fn route_method_index(route: Option<&'static Route>, method: &Method) -> usize {
    let route_index =
        route.and_then(|wanted| ROUTES.iter().position(|it| std::ptr::eq(it, wanted)));
    let method_index =
        METHODS[..METHODS.len() - 1].iter().position(|name| *name == method.as_str());
    route_index.unwrap_or(ROUTES.len()) * METHODS.len() + method_index.unwrap_or(METHODS.len() - 1)
}

/// Each pair of a route and a method, with its index in `durations`.
fn route_method_pairs() -> impl Iterator<Item = (&'static str, &'static str, usize)> {
    let paths = ROUTES.iter().map(|route| route.path).chain(["other"]);
    paths.enumerate().flat_map(|(route_index, path)| {
        let first_index = route_index * METHODS.len();
        METHODS
            .into_iter()
            .enumerate()
            .map(move |(method_index, method)| (path, method, first_index + method_index))
    })
}

#[cfg(test)]
mod tests {
    use super::super::routes::find;
    use super::*;

    #[test]
    fn requests_are_counted_by_route_method_and_code() {
        let metrics = HttpMetrics::default();
        let duration = Duration::from_micros(300);
        metrics.record(Some(find("/kv/a").unwrap().0), &Method::PUT, StatusCode::CREATED, duration);
        metrics.record(None, &Method::TRACE, StatusCode::NOT_FOUND, duration);
        metrics.record(Some(find("/").unwrap().0), &Method::GET, StatusCode::IM_A_TEAPOT, duration);
        let in_flight = metrics.begin_request();
        let mut text = MetricsWriter::default();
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

    /// Regression: requests without a valid token used to be counted as status 500, because their
    /// status code was missing from `STATUS_CODES`.
    #[test]
    fn all_our_codes_and_methods_have_their_own_counts() {
        assert!(STATUS_CODES.is_sorted());
        for code in [202, 307, 401, 403] {
            assert!(STATUS_CODES.contains(&code), "{code}");
        }
        for method in ROUTES.iter().flat_map(Route::methods) {
            assert!(METHODS.contains(&method), "{method}");
        }
    }
}
