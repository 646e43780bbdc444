//! Decides what to do after one HTTP exchange (one attempt of a request): return the answer, try
//! again, follow a redirect, or fail. The central rule: a write is sent again only if none of its
//! bytes were sent, or if a kv server answered `not_applied`; a read can always be sent again. This
//! module uses no clock, socket or randomness.

use std::time::Duration;

use carp::Moved;
use serde::Deserialize;

use crate::error::{Error, Problem};
use crate::pool::{ExchangeError, Reply};

/// Whether a request changes something.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Access {
    Read,
    Write,
}

/// What to do after an exchange.
#[derive(Clone, Debug)]
pub(super) enum NextStep {
    /// The server carried out the request (or answered 304, or 404 for a key). The caller reads the
    /// answer.
    Return(Reply),
    /// Nothing was applied: try the next server. `after` is the delay that the server asked for, if
    /// any. `error` is reported if there is no time left.
    Retry { after: Option<Duration>, error: Error },
    /// Another cluster owns the key. `moved` is `None` if the answer does not say which cluster.
    Redirect { moved: Option<Moved>, error: Error },
    /// Trying again cannot help, or could apply a write twice.
    Fail(Error),
}

/// Decides what to do after an exchange.
pub(super) fn classify(access: Access, result: Result<Reply, ExchangeError>) -> NextStep {
    let reply = match result {
        Ok(reply) => reply,
        Err(ExchangeError::NothingSent(why)) => {
            return NextStep::Retry { after: None, error: Error::Unavailable(why) };
        }
        Err(ExchangeError::MaybeSent(why)) => {
            return match access {
                Access::Write => NextStep::Fail(Error::OutcomeUnknown(why)),
                Access::Read => NextStep::Retry { after: None, error: Error::Timeout(why) },
            };
        }
    };
    if reply.status.is_success() || reply.status.as_u16() == 304 {
        return NextStep::Return(reply);
    }
    let Some(parsed) = parse_problem(&reply) else {
        return classify_non_kv_error(access, &reply);
    };
    let ParsedProblem { problem, outcome, current_revision, retry_after_ms } = parsed;
    if problem.kind == "no-key" {
        return NextStep::Return(reply);
    }
    if access == Access::Write && outcome == Outcome::Unknown {
        return NextStep::Fail(Error::OutcomeUnknown(problem.to_string()));
    }
    let may_send_again = access == Access::Read || outcome == Outcome::NotApplied;
    match problem.status {
        412 => NextStep::Fail(Error::ConditionFailed { current: current_revision }),
        413 | 414 => NextStep::Fail(Error::TooLarge(problem)),
        401 | 403 => NextStep::Fail(Error::Denied(problem)),
        421 if may_send_again => {
            let moved = Moved::from_json(&reply.body);
            NextStep::Redirect { moved, error: Error::NotApplied(problem) }
        }
        408 | 429 | 500..=599 if may_send_again => {
            let after = retry_after_ms.map(Duration::from_millis);
            NextStep::Retry { after, error: temporary_error(access, problem) }
        }
        408 | 421 | 429 | 500..=599 => NextStep::Fail(Error::OutcomeUnknown(problem.to_string())),
        _ => NextStep::Fail(Error::InvalidRequest(problem)),
    }
}

/// The error to report for a failure that may be retried. 503 means that the server cannot serve
/// requests now: it knows no leader, or is starting or stopping. With other statuses the server
/// refuses only this request, for example because it is busy or its disk is full.
fn temporary_error(access: Access, problem: Problem) -> Error {
    match (problem.status, access) {
        (503, _) => Error::Unavailable(problem.to_string()),
        (504, Access::Read) => Error::Timeout(problem.to_string()),
        _ => Error::NotApplied(problem),
    }
}

/// Handles an error response that comes from a proxy or another program, not from a kv server.
fn classify_non_kv_error(access: Access, reply: &Reply) -> NextStep {
    let status = reply.status.as_u16();
    let problem = Problem { status, ..Problem::default() };
    match (status, access) {
        (401 | 403, _) => NextStep::Fail(Error::Denied(problem)),
        (502..=504, Access::Read) => {
            NextStep::Retry { after: None, error: Error::Unavailable(problem.to_string()) }
        }
        // A proxy may have forwarded the write.
        (500..=599, Access::Write) => NextStep::Fail(Error::OutcomeUnknown(problem.to_string())),
        _ => NextStep::Fail(Error::InvalidAnswer(problem.to_string())),
    }
}

/// Whether a write was applied, as the server reports it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "snake_case")]
enum Outcome {
    NotApplied,
    Unknown,
    #[default]
    #[serde(other)]
    Unspecified,
}

struct ParsedProblem {
    problem: Problem,
    outcome: Outcome,
    current_revision: Option<u64>,
    retry_after_ms: Option<u64>,
}

/// Reads the `problem+json` of an answer; `None` if it does not come from a kv server.
fn parse_problem(reply: &Reply) -> Option<ParsedProblem> {
    #[derive(Deserialize)]
    struct Text {
        r#type: String,
        #[serde(default)]
        title: String,
        #[serde(default)]
        detail: String,
        #[serde(default)]
        outcome: Outcome,
        current_revision: Option<u64>,
        retry_after_ms: Option<u64>,
    }
    let text: Text = serde_json::from_slice(&reply.body).ok()?;
    let kind = text.r#type.strip_prefix("urn:kv:")?.to_owned();
    let (status, title, detail) = (reply.status.as_u16(), text.title, text.detail);
    Some(ParsedProblem {
        problem: Problem { status, kind, title, detail },
        outcome: text.outcome,
        current_revision: text.current_revision,
        retry_after_ms: text.retry_after_ms,
    })
}

/// The problem that an answer reports. If the body is not a kv server's `problem+json`, only the
/// status is set.
pub fn problem(reply: &Reply) -> Problem {
    match parse_problem(reply) {
        Some(parsed) => parsed.problem,
        None => Problem { status: reply.status.as_u16(), ..Problem::default() },
    }
}

#[cfg(test)]
mod tests {
    use hyper::{HeaderMap, StatusCode};

    use super::*;

    fn reply(status: u16, body: &str) -> Reply {
        Reply {
            status: StatusCode::from_u16(status).unwrap(),
            headers: HeaderMap::new(),
            body: body.to_owned().into(),
        }
    }

    fn classify_problem(
        access: Access,
        status: u16,
        problem_kind: &str,
        outcome: &str,
    ) -> NextStep {
        let outcome = match outcome {
            "" => String::new(),
            outcome => format!(",\"outcome\":\"{outcome}\""),
        };
        let body = format!("{{\"type\":\"urn:kv:{problem_kind}\",\"title\":\"t\"{outcome}}}");
        classify(access, Ok(reply(status, &body)))
    }

    /// Checks that no error status causes a write to be resent unless the outcome is `not_applied`.
    #[test]
    fn a_write_is_sent_again_only_if_it_was_not_applied() {
        for status in 400..=599 {
            for outcome in ["", "something-new"] {
                let next = classify_problem(Access::Write, status, "x", outcome);
                assert!(matches!(next, NextStep::Fail(_)), "{status} {outcome}: {next:?}");
            }
            let next = classify_problem(Access::Write, status, "x", "unknown");
            let is_unknown = matches!(next, NextStep::Fail(Error::OutcomeUnknown(_)));
            assert!(is_unknown, "{status}: {next:?}");
            let next = classify(Access::Write, Ok(reply(status, "bad gateway")));
            assert!(matches!(next, NextStep::Fail(_)), "{status} without problem+json: {next:?}");
        }
        let sent = classify(Access::Write, Err(ExchangeError::MaybeSent("x".into())));
        assert!(matches!(sent, NextStep::Fail(Error::OutcomeUnknown(_))));
        let unsent = classify(Access::Write, Err(ExchangeError::NothingSent("x".into())));
        assert!(matches!(unsent, NextStep::Retry { .. }));
    }

    #[test]
    fn answers_are_classified() {
        use Access::{Read, Write};
        let retries = |next| matches!(next, NextStep::Retry { .. });
        for (status, name) in
            [(503, "no-leader"), (429, "busy"), (507, "no-space"), (504, "deadline")]
        {
            assert!(retries(classify_problem(Write, status, name, "not_applied")), "{name}");
            assert!(retries(classify_problem(Read, status, name, "")), "{name}");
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
        assert!(matches!(classify(Read, Ok(reply(200, "x"))), NextStep::Return(_)));
        assert!(matches!(
            classify(Read, Ok(reply(404, "<html>"))),
            NextStep::Fail(Error::InvalidAnswer(_))
        ));
    }

    #[test]
    fn a_failed_condition_names_the_revision() {
        let body = r#"{"type":"urn:kv:precondition","current_revision":7}"#;
        let next = classify(Access::Write, Ok(reply(412, body)));
        assert!(matches!(next, NextStep::Fail(Error::ConditionFailed { current: Some(7) })));
    }

    #[test]
    fn a_busy_server_says_how_long_to_wait() {
        let body = r#"{"type":"urn:kv:busy","outcome":"not_applied","retry_after_ms":500}"#;
        let NextStep::Retry { after, error } = classify(Access::Write, Ok(reply(429, body))) else {
            panic!("the request is not retried");
        };
        assert_eq!(after, Some(Duration::from_millis(500)));
        assert!(matches!(error, Error::NotApplied(problem) if problem.kind == "busy"));
    }

    #[test]
    fn a_redirect_inside_a_problem_is_read() {
        let body = r#"{"type":"urn:kv:moved","outcome":"not_applied","slot":7,"owner":"two",
            "slot_epoch":2,"epoch":5,"urls":["http://10.0.0.2:7001"]}"#;
        let NextStep::Redirect { moved: Some(moved), .. } =
            classify(Access::Write, Ok(reply(421, body)))
        else {
            panic!("not a redirect");
        };
        assert_eq!((moved.owner.as_str(), moved.epoch.0), ("two", 5));
        let bare = classify_problem(Access::Read, 421, "moved", "");
        assert!(matches!(bare, NextStep::Redirect { moved: None, .. }));
    }
}
