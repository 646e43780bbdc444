//! The headers that describe a request's body, or the response that the client wants (RFC 9110).

use warp::http::header::{ACCEPT, CONTENT_ENCODING, CONTENT_RANGE, TRANSFER_ENCODING};
use warp::http::{HeaderMap, HeaderName, StatusCode};

use super::reply::Problem;
use super::request::{HttpError, bad_param};

static PREFER: HeaderName = HeaderName::from_static("prefer");
const COMPRESSIONS: [&str; 7] =
    ["gzip", "x-gzip", "deflate", "br", "zstd", "compress", "x-compress"];

/// Refuses a body that is partial or compressed, since it would be taken for the value itself.
pub fn require_plain_body(headers: &HeaderMap) -> Result<(), HttpError> {
    if headers.contains_key(CONTENT_RANGE) {
        let why = "`Content-Range` is not supported; send the whole value";
        return Err(bad_param(why.to_owned()));
    }
    for (name, status) in [
        (CONTENT_ENCODING, StatusCode::UNSUPPORTED_MEDIA_TYPE),
        (TRANSFER_ENCODING, StatusCode::NOT_IMPLEMENTED),
    ] {
        if elements(headers, &name).any(|(it, _)| COMPRESSIONS.contains(&&*it.to_lowercase())) {
            let detail = format!("Leave out `{name}`; the body is then taken byte for byte.");
            return Err(Problem::new(status, "encoding", "the body is compressed", detail));
        }
    }
    Ok(())
}

/// Whether the header `Prefer` (RFC 7240) lists the preference `wanted`. Unknown preferences are
/// ignored, as the RFC says.
pub fn prefers(headers: &HeaderMap, wanted: &str) -> bool {
    elements(headers, &PREFER).any(|(preference, _)| {
        let letters = preference.bytes().filter(|it| !b" \t\"".contains(it));
        letters.map(|it| it.to_ascii_lowercase()).eq(wanted.bytes())
    })
}

/// Whether `Accept` names the media type `wanted`, and weighs it no lower than `default`. Both are
/// of the type `application`.
pub fn accepts(headers: &HeaderMap, wanted: &str, default: &str) -> bool {
    let weight = |media_range: &str| {
        let (_, parameters) =
            elements(headers, &ACCEPT).find(|(it, _)| it.eq_ignore_ascii_case(media_range))?;
        let mut parameters = parameters.split(';').filter_map(|it| it.split_once('='));
        let weight = parameters.find(|(name, _)| name.trim().eq_ignore_ascii_case("q"));
        Some(weight.and_then(|(_, it)| it.trim().parse::<f32>().ok()).unwrap_or(1.0))
    };
    weight(wanted).is_some_and(|wanted| {
        0.0 < wanted
            && [default, "application/*", "*/*"].into_iter().find_map(weight) <= Some(wanted)
    })
}

/// The elements of a list, each with its parameters.
fn elements<'a>(
    headers: &'a HeaderMap,
    name: &HeaderName,
) -> impl Iterator<Item = (&'a str, &'a str)> + use<'a> {
    let lines = headers.get_all(name).into_iter().filter_map(|line| line.to_str().ok());
    lines.flat_map(|line| line.split(',')).map(|element| {
        let (value, parameters) = element.split_once(';').unwrap_or((element, ""));
        (value.trim(), parameters)
    })
}
