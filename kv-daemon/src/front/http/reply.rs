//! Builds responses: values, text, JSON, and errors ("problems") as `problem+json` (RFC 9457).
//! `failures` says which problem each failure becomes.

use std::time::Duration;

use bytes::Bytes;
use kv_api::failure::Outcome;
use kv_api::headers::REVISION;
use kv_api::json::problem::{ProblemFields, ProblemJson, WriteOutcome};
use kv_api::keys::ReadLevel;
use kv_api::text::tokens::mask_tokens;
use kv_service::admin::to_sentence;
use raft_core::internal::Shortage;
use serde::Serialize;
use warp::http::header::{ALLOW, CONTENT_TYPE, RETRY_AFTER, WWW_AUTHENTICATE};
use warp::http::{HeaderValue, StatusCode};

use crate::node::KvNode;

pub(super) const NO_SPACE: &str = "no-space";

pub static JSON: HeaderValue = HeaderValue::from_static("application/json");
pub static PROBLEM_JSON: HeaderValue = HeaderValue::from_static("application/problem+json");
static TEXT: HeaderValue = HeaderValue::from_static("text/plain; charset=utf-8");
/// Raw bytes: values, and messages between clusters.
pub static OCTET_STREAM: HeaderValue = HeaderValue::from_static("application/octet-stream");
pub static PROMETHEUS: HeaderValue =
    HeaderValue::from_static("text/plain; version=0.0.4; charset=utf-8");

/// The response type of warp.
pub type Response = warp::reply::Response;

/// Why a request failed, as `problem+json` (RFC 9457).
#[derive(Debug)]
pub struct Problem {
    pub status: StatusCode,
    /// The machine-readable error code: the part of the JSON field `type` after `urn:kv:`. It does
    /// not change between versions.
    pub kind: &'static str,
    /// A human-readable description of `kind`.
    pub title: &'static str,
    /// Human-readable advice on what to do next.
    pub detail: String,
    /// For writes: whether the store may have changed.
    pub outcome: Option<Outcome>,
    /// How long a client should wait before it tries again.
    pub retry_after: Option<Duration>,
    /// The value of the `Allow` header in a 405 response.
    pub allowed_methods: Option<HeaderValue>,
    /// The revision at which the key was last changed. Set only if a condition on the key failed.
    pub mod_revision: Option<u64>,
    /// The revision of the store at which the request failed, if known.
    pub revision: Option<u64>,
    /// Additional machine-readable fields of the body.
    pub extra_fields: Option<ProblemFields>,
    /// The body with which the leader has refused a forwarded request. It is passed on unchanged.
    pub leader_body: Option<Bytes>,
}

/// Information about this node that is included in every problem response.
#[derive(Clone, Debug, Default)]
pub struct ProblemContext {
    pub node_name: String,
    /// The leader's URL, if this node knows the leader.
    pub leader_url: Option<String>,
    pub term: u64,
    pub revision: u64,
    pub shortage: Option<Shortage>,
    pub missing_id_advice: String,
    /// Why the node serves no keys because of its peers.
    pub restraint: Option<String>,
    /// See [`KvNode::wait_for_members`].
    pub wait_for_members: Option<String>,
}

impl ProblemContext {
    pub fn of(node: &KvNode) -> ProblemContext {
        let (node_name, wait_for_members) = (node.me.name.clone(), node.wait_for_members());
        let Some(raft) = node.raft() else {
            return ProblemContext { node_name, wait_for_members, ..ProblemContext::default() };
        };
        let status = raft.status();
        ProblemContext {
            node_name,
            wait_for_members,
            leader_url: node.tls.leader_url(&status),
            term: status.core.term.0,
            revision: raft.revision(),
            shortage: raft.shortage(),
            restraint: node.explain_restraint(),
            missing_id_advice: if node.is_fenced() {
                node.surroundings().missing_id_advice.clone()
            } else {
                String::new()
            },
        }
    }
}

impl Problem {
    pub fn new(
        status: StatusCode,
        kind: &'static str,
        title: &'static str,
        detail: impl Into<String>,
    ) -> Box<Problem> {
        Box::new(Problem {
            status,
            kind,
            title,
            detail: detail.into(),
            outcome: None,
            retry_after: None,
            allowed_methods: None,
            mod_revision: None,
            revision: None,
            extra_fields: None,
            leader_body: None,
        })
    }

    /// The request breaks a rule; `detail` says which.
    pub fn invalid(detail: impl Into<String>) -> Box<Problem> {
        Problem::new(StatusCode::BAD_REQUEST, "invalid", "the request is not valid", detail)
    }

    pub fn no_route(path: &str) -> Box<Problem> {
        let path: String = mask_tokens(path).chars().take(100).collect();
        let detail = format!("`{path}` does not exist; GET / lists all paths.");
        Problem::new(StatusCode::NOT_FOUND, "no-route", "no such path", detail)
    }

    /// The path exists, but does not accept the method.
    pub fn wrong_method(method: &str, allowed_methods: HeaderValue) -> Box<Problem> {
        let allowed = allowed_methods.to_str().unwrap_or_default();
        let detail = format!("This path accepts {allowed}, not `{method}`.");
        let title = "method not allowed for this path";
        let problem = Problem::new(StatusCode::METHOD_NOT_ALLOWED, "method", title, detail);
        Box::new(Problem { allowed_methods: Some(allowed_methods), ..*problem })
    }

    pub fn no_key(revision: u64, level: ReadLevel) -> Box<Problem> {
        let detail = match level {
            ReadLevel::Linearizable => "Write it first, or check its spelling.",
            ReadLevel::Stale { .. } => {
                "This node may be behind the leader. To be sure, read it without `stale`."
            }
        };
        let title = "the key does not exist";
        let problem = Problem::new(StatusCode::NOT_FOUND, "no-key", title, detail);
        Box::new(Problem { revision: Some(revision), ..*problem })
    }

    /// A condition on a key was not met. `mod_revision` is the revision at which the key was last
    /// changed, or `None` if the key does not exist. `revision` is the store's revision.
    pub fn condition_failed(mod_revision: Option<u64>, revision: u64) -> Box<Problem> {
        let detail = match mod_revision {
            Some(current) => format!("The key is at revision {current}: read it and try again."),
            None => "The key does not exist.".to_owned(),
        };
        let title = "the condition is not met";
        let problem = Problem::new(StatusCode::PRECONDITION_FAILED, "precondition", title, detail);
        Box::new(Problem { mod_revision, revision: Some(revision), ..*problem })
    }

    /// The memory budget for responses is used up by responses that clients have not read yet: 429
    /// for a read, and 503 for a write, which cannot be taken back.
    pub fn no_memory_for_response(is_write: bool) -> Box<Problem> {
        let mut problem = Problem::new(
            StatusCode::TOO_MANY_REQUESTS,
            "busy",
            "too many large responses at the same time",
            "Try again in a moment, lower ?limit=, or request the raw value.",
        );
        if !is_write {
            return problem.with_retry_after(Duration::from_secs(1));
        }
        (problem.status, problem.outcome) =
            (StatusCode::SERVICE_UNAVAILABLE, Some(Outcome::Unknown));
        problem.detail = "The write was executed, but there is no memory for its answer. Read \
                          the keys, or repeat it with the same Idempotency-Key."
            .into();
        problem
    }

    /// Tells the client when to try again.
    pub fn with_retry_after(mut self: Box<Problem>, delay: Duration) -> Box<Problem> {
        self.retry_after = Some(delay);
        self
    }

    /// Adds fields to the body.
    pub(super) fn with_fields(mut self: Box<Problem>, fields: ProblemFields) -> Box<Problem> {
        self.extra_fields = Some(fields);
        self
    }

    pub fn into_response(mut self, context: &ProblemContext, pretty: bool) -> Response {
        if let Some(why) = context.shortage.filter(|_| self.kind == NO_SPACE) {
            self.detail =
                format!("On {}, {why}: {}. Reads still work.", context.node_name, why.advice());
        }
        if self.kind == "expected-elsewhere" && !context.missing_id_advice.is_empty() {
            self.detail =
                to_sentence(&format!("{}GET /health says what to do", context.missing_id_advice));
        }
        if let Some(why) = context.restraint.as_ref().filter(|_| self.kind == "expected-elsewhere")
        {
            (self.title, self.detail) = ("this node may be a second cluster", to_sentence(why));
        }
        if let (Some(why), "restoring" | "no-leader") = (&context.wait_for_members, self.kind) {
            (self.title, self.detail) = ("the data waits for its migration", to_sentence(why));
        }
        let problem = ProblemJson {
            r#type: format!("urn:kv:{}", self.kind),
            title: self.title.to_owned(),
            status: self.status.as_u16(),
            detail: mask_tokens(&self.detail).into_owned(),
            outcome: self.outcome.map(|outcome| match outcome {
                Outcome::NotApplied => WriteOutcome::NotApplied,
                Outcome::Unknown => WriteOutcome::Unknown,
            }),
            current_revision: self.mod_revision,
            leader: context.leader_url.clone(),
            node: context.node_name.clone(),
            term: context.term,
            revision: self.revision.unwrap_or(context.revision),
            retry_after_ms: self.retry_after.map(|after| after.as_millis() as u64),
            more: self.extra_fields,
        };
        let mut response = match self.leader_body {
            Some(body) => with_content_type(self.status, &PROBLEM_JSON, body),
            None => json(self.status, &problem, pretty),
        };
        let headers = response.headers_mut();
        headers.insert(CONTENT_TYPE, PROBLEM_JSON.clone());
        headers.insert(&REVISION, HeaderValue::from(problem.revision));
        if let Some(allow) = self.allowed_methods {
            headers.insert(ALLOW, allow);
        }
        if self.status == StatusCode::UNAUTHORIZED {
            // `Basic` makes a browser ask for a name and a password. The user enters the token as
            // the password.
            headers
                .insert(WWW_AUTHENTICATE, HeaderValue::from_static("Basic realm=\"kv\", Bearer"));
        }
        if let Some(delay) = self.retry_after {
            // The header is rounded up to whole seconds; the body has the time in milliseconds.
            headers.insert(RETRY_AFTER, HeaderValue::from(delay.as_millis().div_ceil(1000) as u64));
        }
        response
    }
}

/// A JSON response, indented if `pretty`, ending in a newline.
pub fn json(status: StatusCode, value: &impl Serialize, pretty: bool) -> Response {
    let text = if pretty { serde_json::to_vec_pretty(value) } else { serde_json::to_vec(value) };
    let mut text = text.expect("our types have string keys, and their serializers never fail");
    text.push(b'\n');
    with_content_type(status, &JSON, text)
}

pub fn text(status: StatusCode, text: impl Into<String>) -> Response {
    with_content_type(status, &TEXT, text.into().into_bytes())
}

pub fn empty(status: StatusCode) -> Response {
    let mut response = Response::default();
    *response.status_mut() = status;
    response
}

pub fn with_content_type(
    status: StatusCode,
    content_type: &HeaderValue,
    body: impl Into<Bytes>,
) -> Response {
    let mut response = Response::new(body.into().into());
    *response.status_mut() = status;
    response.headers_mut().insert(CONTENT_TYPE, content_type.clone());
    response
}
