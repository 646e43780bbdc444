//! Forwards administrative requests that only the leader can carry out. Requests for keys do not
//! pass through this module: `kv_service::call` forwards them.

use std::time::{Duration, Instant};

use bytes::Bytes;
use warp::http::header::{AUTHORIZATION, RETRY_AFTER};
use warp::http::{HeaderMap, HeaderValue, Method, StatusCode};

use super::reply::{self, Problem, Response};
use super::request::HttpError;
use crate::cluster::discovery::{self, NodeAnswer, SendError};
use crate::node::{FORWARD_GRACE, KvNode, RunningRaft};
use kv_client::headers::FORWARDED;
use kv_client::tls::ClientTls;
use kv_service::call::LEADER_WAIT_MAX;
use kv_service::request::{Failure, Outcome, Reason};
use raft_core::consensus::event::ProposalRefusal;
use raft_core::proposals;

/// The error for a proposal that was not applied, or not as expected.
pub fn proposal_error<R>(outcome: &proposals::Outcome<R>) -> HttpError {
    use proposals::Outcome::{Applied, NotApplied, Refused, Unknown};
    match outcome {
        Refused(ProposalRefusal::NoSpace) => not_applied(Reason::NoSpace),
        Refused(ProposalRefusal::Deadline) => not_applied(Reason::Deadline),
        Refused(_) | NotApplied => leader_lost(Outcome::NotApplied),
        Unknown(_) | Applied { .. } => leader_lost(Outcome::Unknown),
    }
}

/// A request that only the leader can carry out.
pub struct LeaderRequest<'a> {
    pub method: Method,
    pub path: &'a str,
    /// A query parameter without a value, to append to the forwarded URL.
    pub query_flag: Option<&'a str>,
    pub body: Bytes,
    /// How many times the request has been forwarded. A request that was already forwarded is not
    /// forwarded again.
    pub hops: u8,
    pub deadline: Instant,
}

impl LeaderRequest<'_> {
    /// Forwards the request to the leader, with the token from the client's `headers`. Returns
    /// `None` if this node leads: the caller then carries out the request itself. If there is no
    /// leader, waits up to [`LEADER_WAIT_MAX`] for one.
    pub async fn forward(
        self,
        node: &KvNode,
        raft: &RunningRaft,
        headers: &HeaderMap,
    ) -> Result<Option<Response>, HttpError> {
        let give_up_at = self.deadline.min(Instant::now() + LEADER_WAIT_MAX);
        loop {
            let status = raft.handle.status();
            if status.is_leader() {
                return Ok(None);
            }
            let leader = status.leader().and_then(|id| status.core.membership.member(id));
            if let Some(leader) = leader.filter(|_| self.hops == 0)
                && let Some(response) = self
                    .send_to(&leader.address, node.tls.between_nodes.as_deref(), headers)
                    .await?
            {
                return Ok(Some(response));
            }
            if status.is_stop_requested {
                return Err(not_applied(Reason::ShuttingDown));
            }
            let time_left = give_up_at.saturating_duration_since(Instant::now());
            if time_left.is_zero() || self.hops != 0 {
                return Err(not_applied(Reason::NoLeader));
            }
            node.wait_for_leader_change(raft, status.leader(), time_left).await;
        }
    }

    /// Sends the request to `address`. Returns `None` if that node is unreachable and nothing was
    /// sent.
    async fn send_to(
        &self,
        address: &str,
        tls: Option<&ClientTls>,
        headers: &HeaderMap,
    ) -> Result<Option<Response>, HttpError> {
        let time_left = self.deadline.saturating_duration_since(Instant::now());
        let flag = self.query_flag.map(|flag| format!("&{flag}")).unwrap_or_default();
        let target = format!("{}?timeout={}ms{flag}", self.path, time_left.as_millis().max(1));
        // Wait a little past the deadline: if the request times out, the leader answers only at the
        // deadline, and that answer might say whether the change was applied.
        let timeout = time_left + FORWARD_GRACE;
        let (method, body) = (self.method.clone(), self.body.clone());
        let mut forward_headers = HeaderMap::from_iter([(FORWARDED.clone(), HeaderValue::from(1))]);
        if let Some(authorization) = headers.get(AUTHORIZATION) {
            forward_headers.insert(AUTHORIZATION, authorization.clone());
        }
        match discovery::send_request(address, tls, method, &target, body, forward_headers, timeout)
            .await
        {
            Ok(answer) => Ok(Some(to_client_response(answer))),
            Err(SendError::NothingSent(_)) => Ok(None),
            Err(SendError::NoAnswer(why)) => {
                log::warn!("the leader at {address} did not answer a forwarded request: {why}");
                Err(leader_lost(Outcome::Unknown))
            }
        }
    }
}

/// Converts the leader's answer to a response for the client.
fn to_client_response(NodeAnswer { status, body }: NodeAnswer) -> Response {
    if body.is_empty() {
        return reply::empty(status);
    }
    let content_type = if status.is_success() { &reply::JSON } else { &reply::PROBLEM_JSON };
    let body_json = serde_json::from_slice::<serde_json::Value>(&body).unwrap_or_default();
    let mut response = reply::with_content_type(status, content_type, body);
    if let Some(ms) = body_json["retry_after_ms"].as_u64() {
        response.headers_mut().insert(RETRY_AFTER, HeaderValue::from(ms.div_ceil(1000)));
    }
    response
}

/// The error for losing the leader during a change of the members or the level.
/// [`Reason::LeaderLost`] does not fit
/// here: its message is about writes to keys, and advises the client to read the key.
pub fn leader_lost(outcome: Outcome) -> HttpError {
    let (title, detail) = match outcome {
        Outcome::NotApplied => ("the leader was lost before the change", "Nothing was changed."),
        Outcome::Unknown => (
            "the leader did not confirm the change",
            "GET /cluster/status shows the members and the level. It is safe to retry.",
        ),
    };
    let problem = Problem::new(StatusCode::SERVICE_UNAVAILABLE, "leader-lost", title, detail);
    let problem = problem.with_retry_after(Duration::from_secs(1));
    Box::new(Problem { outcome: Some(outcome), ..*problem })
}

/// An error with this reason that also tells the client that nothing was changed.
pub fn not_applied(reason: Reason) -> HttpError {
    Failure { reason, outcome: Some(Outcome::NotApplied) }.into()
}

#[cfg(test)]
mod tests {
    use warp::http::header::CONTENT_TYPE;

    use super::*;

    /// Regression: errors relayed from the leader used to have the content type `application/json`
    /// instead of `application/problem+json`.
    #[test]
    fn an_error_relayed_from_the_leader_keeps_its_content_type() {
        for (status, content_type) in
            [(StatusCode::OK, &reply::JSON), (StatusCode::CONFLICT, &reply::PROBLEM_JSON)]
        {
            let response =
                to_client_response(NodeAnswer { status, body: Bytes::from_static(b"{}") });
            assert_eq!(response.headers()[CONTENT_TYPE], content_type);
        }
    }

    #[test]
    fn an_error_relayed_from_the_leader_keeps_its_retry_after() {
        let body = Bytes::from_static(br#"{"retry_after_ms":1500}"#);
        let response =
            to_client_response(NodeAnswer { status: StatusCode::SERVICE_UNAVAILABLE, body });
        assert_eq!(response.headers()[RETRY_AFTER], "2");
    }
}
