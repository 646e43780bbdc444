//! Forwards calls that only the leader can carry out, as the HTTP requests that every release
//! understands. Requests for keys do not pass through here: `kv_service::call` forwards them.

use std::time::{Duration, Instant};

use bytes::Bytes;
use hyper::header::AUTHORIZATION;
use hyper::{HeaderMap, Method};
use kv_api::failure::{Outcome, Reason};
use kv_api::headers::FORWARDED;
use kv_api::json::problem::ProblemJson;
use kv_service::admin::{AdminError, LeaderProblem};
use kv_service::call::LEADER_WAIT_MAX;
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::{Admin, Arrival};
use crate::node::FORWARD_GRACE;
use crate::transport::discovery::{NodeAnswer, SendError, send_as};

impl Admin<'_> {
    /// Returns the leader's successful answer to `target`, a path with an optional query. Returns
    /// `None` if this node leads: the caller then carries out the call itself. If there is no
    /// leader, waits up to [`LEADER_WAIT_MAX`] for one.
    pub(super) async fn forward(
        self,
        method: Method,
        target: &str,
        body: Bytes,
    ) -> Result<Option<NodeAnswer>, AdminError> {
        match self.arrival.relay(method, target, body).await? {
            Some(it) if !it.status.is_success() => Err(AdminError::AtLeader(problem_in(it))),
            Some(answer) => Ok(Some(answer)),
            None => Ok(self.confirm().await.map(|()| None)?),
        }
    }
}

impl Arrival<'_> {
    /// Like `Admin::forward`, and returns the leader's answer whatever its status.
    pub async fn relay(
        self,
        method: Method,
        target: &str,
        body: Bytes,
    ) -> Result<Option<NodeAnswer>, AdminError> {
        let raft = self.node.require_serving().map_err(AdminError::not_applied)?;
        let give_up_at = self.deadline.min(Instant::now() + LEADER_WAIT_MAX);
        loop {
            let status = raft.handle.status();
            if status.is_leader() {
                return Ok(None);
            }
            let leader = status.leader().and_then(|id| status.core.membership.member(id));
            if let Some(address) = leader.filter(|_| !self.is_forwarded).map(|it| &it.address) {
                match self.send(address, method.clone(), target, body.clone()).await {
                    Ok(answer) => return Ok(Some(answer)),
                    Err(SendError::NothingSent(_)) => {}
                    Err(SendError::NoAnswer(why)) => {
                        log::warn!(
                            "the leader at {address} did not answer a forwarded request: {why}"
                        );
                        return Err(AdminError::leader_lost(Outcome::Unknown));
                    }
                }
            }
            if status.is_stop_requested {
                return Err(AdminError::not_applied(Reason::ShuttingDown));
            }
            let time_left = give_up_at.saturating_duration_since(Instant::now());
            if time_left.is_zero() || self.is_forwarded {
                return Err(AdminError::not_applied(Reason::NoLeader));
            }
            self.node.wait_for_leader_change(raft, status.leader(), time_left).await;
        }
    }

    async fn send(
        self,
        address: &str,
        method: Method,
        target: &str,
        body: Bytes,
    ) -> Result<NodeAnswer, SendError> {
        let time_left = self.deadline.saturating_duration_since(Instant::now());
        let (path, query) = target.split_at(target.find('?').unwrap_or(target.len()));
        let (ms, query) = (time_left.as_millis().max(1), query.replacen('?', "&", 1));
        let target = format!("{path}?timeout={ms}ms{query}");
        let mut headers = HeaderMap::from_iter([(FORWARDED.clone(), 1.into())]);
        headers.extend(self.token.map(|token| (AUTHORIZATION, token.clone())));
        let tls = self.node.tls.between_nodes.as_deref();
        send_as(
            self.client.principal(),
            address,
            tls,
            (method, &target),
            body,
            headers,
            time_left + FORWARD_GRACE,
        )
        .await
    }
}

pub(super) fn problem_in(NodeAnswer { status, body }: NodeAnswer) -> LeaderProblem {
    let problem = ProblemJson::parse(&body);
    let retry_after = problem.retry_after_ms.map(Duration::from_millis);
    let (detail, json) = match problem.kind() {
        Some(_) => (problem.detail, Some(body)),
        None => ("the leader gave no reason; check that this node has --peer-cert".into(), None),
    };
    LeaderProblem { status: status.as_u16(), detail, retry_after, json }
}

pub fn encode(request: &impl Serialize) -> Bytes {
    serde_json::to_vec(request).expect("our serializers never fail").into()
}

pub fn decode<T: DeserializeOwned>(answer: &NodeAnswer) -> Result<T, AdminError> {
    serde_json::from_slice(&answer.body).map_err(|error| {
        log::warn!("the leader's answer to a forwarded request is malformed: {error}");
        AdminError::leader_lost(Outcome::Unknown)
    })
}
