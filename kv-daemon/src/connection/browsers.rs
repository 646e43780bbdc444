//! What browsers need, also behind a reverse proxy: protection from other sites, and event streams
//! that reconnect.

use hyper::header::{ACCEPT, CACHE_CONTROL, CONNECTION, CONTENT_TYPE, HeaderValue};
use hyper::{Method, Request, Response, StatusCode};

/// The `Cache-Control` of an answer that is true only now.
pub const NO_CACHE: HeaderValue = HeaderValue::from_static("no-cache");

const EVENT_STREAM: &str = "text/event-stream";
/// The format is always UTF-8, but Python's `requests` reads any text without a charset as Latin-1.
const EVENT_STREAM_IN_UTF8: &str = "text/event-stream; charset=utf-8";

/// Whether a browser sent this write on behalf of a page from another site (cross-site request
/// forgery). Only POST is checked: other write methods need a CORS preflight, which this server
/// never approves.
pub fn is_from_another_site<B>(request: &Request<B>) -> bool {
    if request.method() != Method::POST {
        return false;
    }
    let header = |name| request.headers().get(name).map(|it| it.to_str().unwrap_or_default());
    // Unlike `Host`, this passes through proxies. Browsers send it only to https and localhost.
    if let Some(site) = header("sec-fetch-site") {
        return !matches!(site, "same-origin" | "none");
    }
    let Some(origin) = header("origin") else { return false };
    let origin_host = origin.split_once("://").map_or("", |(_, host)| host);
    let is_origin = |host: &str| !host.is_empty() && host.eq_ignore_ascii_case(origin_host);
    // Another site would need a preflight to set an `X-` header. But Android's web views add an
    // `X-Requested-With` of their own, so the value matters.
    let is_own_page = header("host")
        .or(request.uri().authority().map(|it| it.as_str()))
        .is_some_and(is_origin)
        || header("x-forwarded-host").and_then(|it| it.split(',').next()).is_some_and(is_origin)
        || matches!(header("x-requested-with"), Some("fetch" | "XMLHttpRequest"));
    !is_own_page
}

/// Whether an `EventSource` asks for one of the event streams.
pub fn is_event_source<B>(request: &Request<B>) -> bool {
    let path = request.uri().path();
    matches!(path.strip_prefix("/api/v1").unwrap_or(path), "/watch" | "/events")
        && request.method() == Method::GET
        && request.headers().get(ACCEPT).is_some_and(|it| it == EVENT_STREAM)
}

/// Replaces a temporary refusal, because an `EventSource` gives up after any status but 200.
pub fn reconnect_response<B: From<String>>(refusal: StatusCode) -> Option<Response<B>> {
    matches!(refusal.as_u16(), 429 | 503 | 504).then(|| {
        // An empty line would end an event without an id, and could reset the browser's position.
        let mut response = Response::new(format!("retry: 1000\n: {refusal}\n").into());
        for (name, value) in [
            (CONTENT_TYPE, EVENT_STREAM_IN_UTF8),
            (CACHE_CONTROL, "no-store"),
            (CONNECTION, "close"),
        ] {
            response.headers_mut().insert(name, HeaderValue::from_static(value));
        }
        response
    })
}

/// Sets the headers of a stream of server-sent events.
pub fn event_stream<B>(mut response: Response<B>) -> Response<B> {
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static(EVENT_STREAM_IN_UTF8));
    unbuffered(response)
}

/// Tells nginx to pass each part of a stream on at once.
pub fn unbuffered<B>(mut response: Response<B>) -> Response<B> {
    response.headers_mut().insert("x-accel-buffering", HeaderValue::from_static("no"));
    response
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_post_is_from_another_site_unless_its_origin_is_the_host() {
        let is_foreign = |origin| {
            let request = Request::post("/txn").header("host", "db:1").header("origin", origin);
            is_from_another_site(&request.body(()).unwrap())
        };
        let origins = ["http://other.example", "null", "http://db:1"];
        assert_eq!(origins.map(is_foreign), [true, true, false]);
    }
}
