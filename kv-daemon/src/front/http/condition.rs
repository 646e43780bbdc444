//! Conditional requests: `If-Match`, `If-None-Match` and `?cas=`. The ETag of a key is its
//! `mod_revision` in quotes. A write with an unknown conditional header is refused, because ignoring
//! it could overwrite a value that the client wants to keep.

use kv_api::headers::parse_etags;
use kv_api::params::BadParam;
use kv_service::request::{Condition, RevisionMatch};
use warp::http::header::{
    IF_MATCH, IF_MODIFIED_SINCE, IF_NONE_MATCH, IF_RANGE, IF_UNMODIFIED_SINCE,
};
use warp::http::{HeaderMap, HeaderName, HeaderValue};

/// The ETag of a revision: `"7"`.
pub fn etag(revision: u64) -> HeaderValue {
    let mut digits = itoa::Buffer::new();
    let digits = digits.format(revision).as_bytes();
    // Room for the 20 digits of the largest `u64`, and for two quotes.
    let mut text = [b'"'; 22];
    text[1..=digits.len()].copy_from_slice(digits);
    let text = &text[..digits.len() + 2];
    HeaderValue::from_bytes(text).expect("digits and quotes are visible ASCII")
}

/// The condition of a write, from its headers and its query parameter `cas` (compare-and-swap).
/// `cas` is the revision that the key must have; 0 means that the key must not exist.
pub fn from_write_request(headers: &HeaderMap, cas: Option<u64>) -> Result<Condition, BadParam> {
    if let Some(name) =
        conditional_headers(headers).find(|it| *it != IF_MATCH && *it != IF_NONE_MATCH)
    {
        return Err(BadParam(format!("`{name}` is not supported; use If-Match or If-None-Match")));
    }
    let condition = from_headers(headers)?;
    match cas {
        None => Ok(condition),
        Some(_) if condition != Condition::default() => {
            Err(BadParam("give `cas` or a conditional header, not both".to_owned()))
        }
        Some(0) => {
            Ok(Condition { if_none_match: Some(RevisionMatch::Any), ..Condition::default() })
        }
        Some(revision) => Ok(Condition {
            if_match: Some(RevisionMatch::Revisions(vec![revision])),
            ..Condition::default()
        }),
    }
}

pub fn from_headers(headers: &HeaderMap) -> Result<Condition, BadParam> {
    if conditional_headers(headers).next().is_none() {
        return Ok(Condition::default());
    }
    // RFC 9110: a weak ETag such as `W/"7"` never matches in If-Match, but can in If-None-Match.
    Ok(Condition {
        if_match: parse_etag_header(headers, IF_MATCH, false)?,
        if_none_match: parse_etag_header(headers, IF_NONE_MATCH, true)?,
        idempotency_key: None,
    })
}

/// Without those that RFC 9110 (13.1) says to ignore where there are neither dates nor ranges.
fn conditional_headers(headers: &HeaderMap) -> impl Iterator<Item = &HeaderName> {
    let names = headers.keys().filter(|name| name.as_str().starts_with("if-"));
    names.filter(|name| ![IF_MODIFIED_SINCE, IF_UNMODIFIED_SINCE, IF_RANGE].contains(name))
}

/// Refuses conditional headers, for requests that do not support them. A read may have those that
/// hold for anything without an ETag.
pub fn refuse_conditional_headers(headers: &HeaderMap, is_read: bool) -> Result<(), BadParam> {
    let fails =
        |name: &HeaderName| name == if headers[name] == "*" { IF_NONE_MATCH } else { IF_MATCH };
    match conditional_headers(headers).find(|name| !is_read || fails(name)) {
        None => Ok(()),
        Some(name) => {
            Err(BadParam(format!("`{name}` does not apply to this request; leave it out")))
        }
    }
}

/// Whether a key's `revision` matches `wanted`. `revision` is `None` if the key does not exist.
pub fn matches(wanted: &RevisionMatch, revision: Option<u64>) -> bool {
    match (wanted, revision) {
        (_, None) => false,
        (RevisionMatch::Any, Some(_)) => true,
        (RevisionMatch::Revisions(list), Some(revision)) => list.contains(&revision),
    }
}

fn parse_etag_header(
    headers: &HeaderMap,
    name: HeaderName,
    accepts_weak: bool,
) -> Result<Option<RevisionMatch>, BadParam> {
    if !headers.contains_key(&name) {
        return Ok(None);
    }
    let syntax_error =
        || BadParam(format!("`{name}` must be * or a list of revisions in quotes, like \"7\""));
    let mut revisions = Vec::new();
    for value in headers.get_all(&name) {
        let line = String::from_utf8_lossy(value.as_bytes());
        if line.trim() == "*" && headers.get_all(&name).iter().count() == 1 {
            return Ok(Some(RevisionMatch::Any));
        }
        revisions.extend(parse_etags(&line, accepts_weak).ok_or_else(syntax_error)?);
    }
    Ok(Some(RevisionMatch::Revisions(revisions)))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn headers(lines: &[(&'static str, &'static str)]) -> HeaderMap {
        let mut headers = HeaderMap::new();
        for (name, value) in lines {
            headers.append(*name, value.parse().unwrap());
        }
        headers
    }

    fn if_match(value: &'static str) -> Result<Option<RevisionMatch>, BadParam> {
        from_headers(&headers(&[("if-match", value)])).map(|condition| condition.if_match)
    }

    fn revisions(list: &[u64]) -> Result<Option<RevisionMatch>, BadParam> {
        Ok(Some(RevisionMatch::Revisions(list.to_vec())))
    }

    #[test]
    fn etags_are_quoted_revisions() {
        assert_eq!(if_match("\"7\""), revisions(&[7]));
        assert_eq!(if_match("\"7\", \"9\""), revisions(&[7, 9]));
        assert_eq!(if_match("*"), Ok(Some(RevisionMatch::Any)));
        assert_eq!(if_match("\"abc\""), revisions(&[]));
        assert_eq!(if_match("\"07\""), revisions(&[]));
        for malformed in ["7", "\"7", "\"7\" \"8\"", "*, \"7\"", "w/\"7\""] {
            assert!(if_match(malformed).unwrap_err().0.contains("in quotes"), "{malformed}");
        }
    }

    #[test]
    fn weak_etags_match_only_in_if_none_match() {
        assert_eq!(if_match("W/\"7\""), revisions(&[]));
        let condition = from_headers(&headers(&[("if-none-match", "W/\"7\"")])).unwrap();
        assert_eq!(condition.if_none_match, Some(RevisionMatch::Revisions(vec![7])));
    }

    #[test]
    fn repeated_header_lines_form_one_list() {
        let lines = headers(&[("if-match", "\"1\""), ("if-match", "\"2\"")]);
        assert_eq!(
            from_headers(&lines).unwrap().if_match,
            Some(RevisionMatch::Revisions(vec![1, 2]))
        );
    }

    #[test]
    fn cas_is_a_condition_and_zero_means_create() {
        let no_headers = HeaderMap::new();
        assert_eq!(from_write_request(&no_headers, None).unwrap(), Condition::default());
        assert_eq!(
            from_write_request(&no_headers, Some(0)).unwrap().if_none_match,
            Some(RevisionMatch::Any)
        );
        let at_revision_7 = from_write_request(&no_headers, Some(7)).unwrap();
        assert_eq!(at_revision_7.if_match, Some(RevisionMatch::Revisions(vec![7])));
        let if_match_any = headers(&[("if-match", "*")]);
        assert!(from_write_request(&if_match_any, Some(7)).unwrap_err().0.contains("not both"));
    }

    #[test]
    fn unknown_conditions_are_refused_by_name() {
        let unsupported = headers(&[("if-matches", "7")]);
        assert!(from_write_request(&unsupported, None).unwrap_err().0.contains("if-matches"));
        assert!(
            refuse_conditional_headers(&headers(&[("if-match", "*")]), false)
                .unwrap_err()
                .0
                .contains("if-match")
        );
        assert!(refuse_conditional_headers(&headers(&[("accept", "*/*")]), false).is_ok());
    }

    #[test]
    fn etags_match_their_revision_and_never_a_missing_key() {
        assert!(!matches(&RevisionMatch::Any, None));
        assert!(matches(&RevisionMatch::Any, Some(3)));
        assert!(matches(&RevisionMatch::Revisions(vec![1, 3]), Some(3)));
        assert!(!matches(&RevisionMatch::Revisions(vec![]), Some(3)));
        for revision in [0, 3, 10, u64::MAX] {
            assert_eq!(etag(revision), format!("\"{revision}\""));
        }
    }
}
