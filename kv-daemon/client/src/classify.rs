//! Decides what to do after one HTTP exchange (one attempt of a request): return the answer, try
//! again, follow a redirect, or fail. The central rule: a write is sent again only if none of its
//! bytes were sent, or if a kv server answered `not_applied`; a read can always be sent again. This
//! module uses no clock, socket or randomness.

use std::time::Duration;

use carp::Moved;
use hyper::header::LOCATION;
use kv_api::headers::ANOTHER_CLUSTER;
use kv_api::json::problem::{ProblemJson, WriteOutcome};

use crate::error::{Error, Problem};
use crate::pool::{ExchangeError, HttpResponse};
use crate::tls_errors::{NEEDS_TLS, asks_for_tls};

/// Whether a request changes something.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum RequestKind {
    Read,
    Write,
}

/// What to do after an exchange.
#[derive(Clone, Debug)]
pub(super) enum NextStep {
    /// Return the answer to the caller. The answer is a success, a 304 (not modified), or a 404
    /// that says that the key does not exist.
    Return(HttpResponse),
    /// Nothing was applied: try the next server. `delay` is the delay that the server asked for, if
    /// any. `error` is reported if the request's deadline leaves no time for another attempt.
    Retry { delay: Option<Duration>, error: Error },
    /// Another cluster owns the key. `moved` is `None` if the answer does not say which cluster.
    Redirect { moved: Option<Moved>, error: Error },
    /// Trying again cannot help, or could apply a write twice.
    Fail(Error),
}

/// Decides what to do after an exchange.
pub(super) fn classify(
    request_kind: RequestKind,
    result: Result<HttpResponse, ExchangeError>,
) -> NextStep {
    let response = match result {
        Ok(reply) => reply,
        Err(ExchangeError::NothingSent(why)) => {
            return NextStep::Retry { delay: None, error: Error::Unavailable(why) };
        }
        Err(ExchangeError::MaybeSent(why)) => {
            return match request_kind {
                RequestKind::Write => NextStep::Fail(Error::OutcomeUnknown(why)),
                RequestKind::Read => NextStep::Retry { delay: None, error: Error::Timeout(why) },
            };
        }
    };
    if response.status.is_success() || response.status.as_u16() == 304 {
        return NextStep::Return(response);
    }
    let Some(parsed) = parse_problem(&response) else {
        return classify_non_kv_error(request_kind, &response);
    };
    let ParsedProblem { problem, outcome, current_revision, retry_after_ms } = parsed;
    if problem.kind == "no-key" {
        return NextStep::Return(response);
    }
    if request_kind == RequestKind::Write && outcome == Some(WriteOutcome::Unknown) {
        return NextStep::Fail(Error::OutcomeUnknown(problem.to_string()));
    }
    let may_send_again =
        request_kind == RequestKind::Read || outcome == Some(WriteOutcome::NotApplied);
    match problem.status {
        409 if may_send_again && problem.kind == ANOTHER_CLUSTER => {
            NextStep::Retry { delay: None, error: Error::Unavailable(problem.to_string()) }
        }
        412 => NextStep::Fail(Error::ConditionFailed { current_revision }),
        413 | 414 => NextStep::Fail(Error::TooLarge(problem)),
        401 | 403 => NextStep::Fail(Error::Denied(problem)),
        421 if may_send_again => {
            let moved = Moved::from_json(&response.body);
            NextStep::Redirect { moved, error: Error::NotApplied(problem) }
        }
        // The server has already asked its peers for a good copy.
        500 if may_send_again && problem.kind == "value-damaged" => {
            NextStep::Fail(Error::NotApplied(problem))
        }
        408 | 429 | 500..=599 if may_send_again => {
            let delay = retry_after_ms.map(Duration::from_millis);
            NextStep::Retry { delay, error: temporary_error(request_kind, problem) }
        }
        408 | 421 | 429 | 500..=599 => NextStep::Fail(Error::OutcomeUnknown(problem.to_string())),
        _ => NextStep::Fail(Error::InvalidRequest(problem)),
    }
}

/// The error to report for a failure that may be retried. Status 503 means that the server cannot
/// serve requests now: it knows no leader, or is starting or stopping. Status 504 for a read means
/// that the read timed out. In the other cases the server refuses only this request, for example
/// because the server is busy or its disk is full.
fn temporary_error(request_kind: RequestKind, problem: Problem) -> Error {
    match (problem.status, request_kind) {
        (503, _) => Error::Unavailable(problem.to_string()),
        (504, RequestKind::Read) => Error::Timeout(problem.to_string()),
        _ => Error::NotApplied(problem),
    }
}

/// Handles an error response that comes from a proxy or another program, not from a kv server.
fn classify_non_kv_error(request_kind: RequestKind, response: &HttpResponse) -> NextStep {
    let status = response.status.as_u16();
    let problem = foreign_problem(response);
    match (status, request_kind) {
        (401 | 403, _) => NextStep::Fail(Error::Denied(problem)),
        (413 | 414, _) => NextStep::Fail(Error::TooLarge(problem)),
        (502..=504, RequestKind::Read) => {
            NextStep::Retry { delay: None, error: Error::Unavailable(problem.to_string()) }
        }
        // A proxy may have forwarded the write.
        (500..=599, RequestKind::Write) => {
            NextStep::Fail(Error::OutcomeUnknown(problem.to_string()))
        }
        _ => NextStep::Fail(Error::InvalidAnswer(problem.to_string())),
    }
}

struct ParsedProblem {
    problem: Problem,
    outcome: Option<WriteOutcome>,
    current_revision: Option<u64>,
    retry_after_ms: Option<u64>,
}

/// Parses the body of an error answer, which a kv server sends as `application/problem+json`.
/// Returns `None` if the answer does not come from a kv server.
fn parse_problem(response: &HttpResponse) -> Option<ParsedProblem> {
    let json = ProblemJson::parse(&response.body);
    let kind = json.kind()?.to_owned();
    let (status, title, detail) = (response.status.as_u16(), json.title, json.detail);
    Some(ParsedProblem {
        problem: Problem { status, kind, title, detail },
        outcome: json.outcome,
        current_revision: json.current_revision,
        retry_after_ms: json.retry_after_ms,
    })
}

/// The problem that an answer reports. If the body is not a kv server's `problem+json`, it has
/// no `kind`.
pub fn problem_from_response(response: &HttpResponse) -> Problem {
    match parse_problem(response) {
        Some(parsed) => parsed.problem,
        None => foreign_problem(response),
    }
}

fn foreign_problem(response: &HttpResponse) -> Problem {
    let status = response.status.as_u16();
    let title = match (status, response.header(&LOCATION)) {
        _ if asks_for_tls(response) => NEEDS_TLS.to_owned(),
        (413, _) => "too large for a proxy: raise its limit (client_max_body_size in nginx)".into(),
        // The words of Go's HTTP server.
        (404, _) if response.body.starts_with(b"404 page not found") => {
            "status 404: this is not raft-kv. If it is etcd, use etcdctl; \
             `etcdctl make-mirror --endpoints ETCD_URL RAFT_KV_URL` copies its keys and changes to \
             raft-kv (docs/move-from-etcd.md)"
                .into()
        }
        (300..=399, Some(url)) => format!("status {status}, a redirect to {url}"),
        _ => String::new(),
    };
    Problem { status, title, ..Problem::default() }
}

#[cfg(test)]
mod tests {
    use hyper::{HeaderMap, StatusCode};

    use super::*;

    fn response(status: u16, body: &str) -> HttpResponse {
        HttpResponse {
            status: StatusCode::from_u16(status).unwrap(),
            headers: HeaderMap::new(),
            body: body.to_owned().into(),
        }
    }

    fn classify_problem(
        request_kind: RequestKind,
        status: u16,
        problem_kind: &str,
        outcome: &str,
    ) -> NextStep {
        let outcome = match outcome {
            "" => String::new(),
            outcome => format!(",\"outcome\":\"{outcome}\""),
        };
        let body = format!("{{\"type\":\"urn:kv:{problem_kind}\",\"title\":\"t\"{outcome}}}");
        classify(request_kind, Ok(response(status, &body)))
    }

    /// Whatever the error status is, resending a write requires the outcome `not_applied`.
    #[test]
    fn a_write_is_sent_again_only_if_it_was_not_applied() {
        for status in 400..=599 {
            for outcome in ["", "something-new"] {
                let next = classify_problem(RequestKind::Write, status, "x", outcome);
                assert!(matches!(next, NextStep::Fail(_)), "{status} {outcome}: {next:?}");
            }
            let next = classify_problem(RequestKind::Write, status, "x", "unknown");
            let is_unknown = matches!(next, NextStep::Fail(Error::OutcomeUnknown(_)));
            assert!(is_unknown, "{status}: {next:?}");
            let next = classify(RequestKind::Write, Ok(response(status, "bad gateway")));
            assert!(matches!(next, NextStep::Fail(_)), "{status} without problem+json: {next:?}");
        }
        let after_maybe_sent =
            classify(RequestKind::Write, Err(ExchangeError::MaybeSent("x".into())));
        assert!(matches!(after_maybe_sent, NextStep::Fail(Error::OutcomeUnknown(_))));
        let after_nothing_sent =
            classify(RequestKind::Write, Err(ExchangeError::NothingSent("x".into())));
        assert!(matches!(after_nothing_sent, NextStep::Retry { .. }));
    }

    #[test]
    fn answers_are_classified() {
        use RequestKind::{Read, Write};
        let is_retry = |next| matches!(next, NextStep::Retry { .. });
        for (status, problem_kind) in
            [(503, "no-leader"), (429, "busy"), (507, "no-space"), (504, "deadline")]
        {
            assert!(
                is_retry(classify_problem(Write, status, problem_kind, "not_applied")),
                "{problem_kind}"
            );
            assert!(is_retry(classify_problem(Read, status, problem_kind, "")), "{problem_kind}");
        }
        let unknown = classify_problem(Write, 503, "leader-lost", "unknown");
        assert!(matches!(unknown, NextStep::Fail(Error::OutcomeUnknown(_))));
        assert!(matches!(classify_problem(Read, 404, "no-key", ""), NextStep::Return(_)));
        assert!(matches!(
            classify_problem(Read, 404, "no-route", ""),
            NextStep::Fail(Error::InvalidRequest(_))
        ));
        assert!(matches!(
            classify_problem(Write, 413, "too-large", ""),
            NextStep::Fail(Error::TooLarge(_))
        ));
        assert!(matches!(
            classify_problem(Write, 403, "denied", ""),
            NextStep::Fail(Error::Denied(_))
        ));
        assert!(matches!(classify(Read, Ok(response(200, "x"))), NextStep::Return(_)));
        assert!(matches!(
            classify(Read, Ok(response(404, "<html>"))),
            NextStep::Fail(Error::InvalidAnswer(_))
        ));
    }

    #[test]
    fn a_failed_condition_names_the_revision() {
        let body = r#"{"type":"urn:kv:precondition","current_revision":7}"#;
        let next = classify(RequestKind::Write, Ok(response(412, body)));
        assert!(matches!(
            next,
            NextStep::Fail(Error::ConditionFailed { current_revision: Some(7) })
        ));
    }

    #[test]
    fn a_busy_server_says_how_long_to_wait() {
        let body = r#"{"type":"urn:kv:busy","outcome":"not_applied","retry_after_ms":500}"#;
        let NextStep::Retry { delay, error } =
            classify(RequestKind::Write, Ok(response(429, body)))
        else {
            panic!("the request is not retried");
        };
        assert_eq!(delay, Some(Duration::from_millis(500)));
        assert!(matches!(error, Error::NotApplied(problem) if problem.kind == "busy"));
    }

    #[test]
    fn a_moved_problem_becomes_a_redirect() {
        let body = r#"{"type":"urn:kv:moved","outcome":"not_applied","slot":7,"owner":"two",
            "slot_epoch":2,"epoch":5,"urls":["http://10.0.0.2:7001"]}"#;
        let NextStep::Redirect { moved: Some(moved), .. } =
            classify(RequestKind::Write, Ok(response(421, body)))
        else {
            panic!("not a redirect");
        };
        assert_eq!((moved.owner.as_str(), moved.epoch.0), ("two", 5));
        let without_owner = classify_problem(RequestKind::Read, 421, "moved", "");
        assert!(matches!(without_owner, NextStep::Redirect { moved: None, .. }));
    }
}
