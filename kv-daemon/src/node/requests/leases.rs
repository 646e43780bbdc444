//! Finds a lease in whichever cluster has it. Only if all clusters say that they have none has it ended.

use std::sync::Arc;
use std::time::Instant;

use bytes::Bytes;
use carp::{ClusterName, Member, Ownership};
use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use kv_api::failure::{Failure, Outcome, Reason};
use kv_api::keys::ReadLevel;
use kv_service::request::{Answer, LeaseAction, Request};
use kv_service::rights::Principal;
use kv_service::sharding::lease_ids::key_in_lease_id;

use super::clusters::{send_request, send_to_all};
use super::scatter::Scatter;
use crate::node::access::client::Client;
use crate::node::{KvNode, RequestOrigin};

/// The ids that clusters with a shard map generate differ in the bits from here on. A smaller id may stand for
/// unrelated leases in several clusters.
const UNIQUE_ID_MIN: u64 = 1 << 32;

/// Why a request about a lease has failed.
pub enum LeaseError {
    /// The lease lives, but not in the cluster that the request has selected.
    Elsewhere {
        id: u64,
        cluster: Member,
    },
    Failed(Failure),
}

impl KvNode {
    /// Serves a [`Request::Lease`] for the whole store, or for the cluster of its key.
    pub async fn serve_lease(
        &self,
        request: Request,
        deadline: Instant,
        origin: RequestOrigin,
    ) -> Result<Answer, LeaseError> {
        if let Request::Lease { action: LeaseAction::Grant { id: id @ 1.., .. }, key: None, .. } =
            request
            && let Some(ownership) = self.ownership_if_searchable()
        {
            let grant = self.grant_once((id, request), &ownership, deadline, origin);
            return Box::pin(grant).await.map_err(LeaseError::Failed);
        }
        let result = self.serve_request(request.clone(), deadline, origin.clone()).await;
        if self.ownership_if_sharded().is_none() {
            return result.map_err(LeaseError::Failed);
        }
        Box::pin(self.go_on_in_other_clusters(request, result, deadline, origin)).await
    }

    /// Grants a lease with an id that the client has chosen, unless another cluster has that id. Of two such
    /// grants at once, at least one sees the other afterwards, and is taken back.
    async fn grant_once(
        &self,
        (id, request): (u64, Request),
        ownership: &Ownership,
        deadline: Instant,
        origin: RequestOrigin,
    ) -> Result<Answer, Failure> {
        let failure = |reason, outcome| Failure { reason, outcome: Some(outcome) };
        let silence = |cluster, outcome| failure(Reason::Unreachable { cluster }, outcome);
        let exists = |outcome| Err(failure(Reason::LeaseExists { id }, outcome));
        let saved = request.idempotency_key().zip(self.raft());
        if saved.is_some_and(|(key, raft)| raft.store.has_answer(key)) {
            return self.serve_request(request, deadline, origin).await;
        }
        let others = Vec::from_iter(ownership.other_clusters().cloned());
        let search = || self.find_lease(&origin.client, id, &others, deadline);
        if search().await.map_err(|it| silence(it, Outcome::NotApplied))?.is_some() {
            return exists(Outcome::NotApplied);
        }
        let granted = self.serve_request(request, deadline, origin.clone()).await?;
        if search().await.map_err(|it| silence(it, Outcome::Unknown))?.is_none() {
            return Ok(granted);
        }
        // A cluster that an earlier lease with this id has left shows the new one. It lists only its own.
        let about = |action| Request::Lease { action, key: None, idempotency_key: None };
        let list = about(LeaseAction::List { after: id - 1 });
        let mut has_twin = false;
        for page in send_to_all(self, &Principal::Trusted, &others, &list, deadline).await {
            let page = page.map_err(|it| failure(it.reason, Outcome::Unknown))?;
            has_twin |= matches!(page, Answer::Leases(ids) if ids.contains(&id));
        }
        if !has_twin {
            return Ok(granted);
        }
        // The holder of the other lease may have put keys here already, which a revoke would delete.
        let serve = |action| self.serve_request(about(action), deadline, RequestOrigin::of_node());
        let is_taken_back = matches!(serve(LeaseAction::Show { id }).await, Ok(Answer::Lease(it)) if it.key_count == 0)
            && serve(LeaseAction::Revoke { id }).await.is_ok();
        exists(if is_taken_back { Outcome::NotApplied } else { Outcome::Unknown })
    }

    async fn go_on_in_other_clusters(
        &self,
        request: Request,
        mut result: Result<Answer, Failure>,
        deadline: Instant,
        origin: RequestOrigin,
    ) -> Result<Answer, LeaseError> {
        let Request::Lease { action, key, idempotency_key } = request.clone() else {
            return result.map_err(LeaseError::Failed);
        };
        if let (LeaseAction::List { after }, None, Ok(_)) = (&action, &key, &result) {
            let listing =
                async { Scatter::new(self, deadline, origin).await?.lease_ids(*after).await };
            return listing.await.map(Answer::Leases).map_err(LeaseError::Failed);
        }
        let (is_show, names_key) = (matches!(action, LeaseAction::Show { .. }), key.is_some());
        let key_in_id = result.as_ref().err().and_then(missing_lease).and_then(key_in_lease_id);
        if !names_key && key_in_id.is_some() {
            let request = Request::Lease { action, key: key_in_id, idempotency_key };
            let origin = RequestOrigin { map_epoch: None, ..origin.clone() };
            result = self.serve_request(request, deadline, origin).await;
        }
        let Err(failure) = result else { return result.map_err(LeaseError::Failed) };
        match self.explain_missing_lease(&origin.client, failure, deadline).await {
            LeaseError::Elsewhere { id, cluster }
                if !names_key && (is_show || UNIQUE_ID_MIN <= id) =>
            {
                let answer =
                    send_request(self, origin.client.principal(), &cluster, request, deadline);
                answer.await.map_err(LeaseError::Failed)
            }
            error => Err(error),
        }
    }

    /// If `failure` says that one cluster has no such lease, asks all the others.
    pub async fn explain_missing_lease(
        &self,
        client: &Client,
        failure: Failure,
        deadline: Instant,
    ) -> LeaseError {
        let Some((id, ownership)) = missing_lease(&failure).zip(self.ownership_if_searchable())
        else {
            return LeaseError::Failed(failure);
        };
        match self.find_lease(client, id, ownership.shard_map().members(), deadline).await {
            Ok(Some(cluster)) => LeaseError::Elsewhere { id, cluster },
            Ok(None) => LeaseError::Failed(failure),
            Err(cluster) => {
                let outcome = failure.outcome.and(Some(Outcome::NotApplied));
                LeaseError::Failed(Failure { reason: Reason::Unreachable { cluster }, outcome })
            }
        }
    }

    /// A copy must not ask the clusters of the original store.
    fn ownership_if_searchable(&self) -> Option<Arc<Ownership>> {
        self.ownership_if_sharded().filter(|_| self.require_original().is_ok())
    }

    /// One of these clusters that shows the lease. If none does, the error names one that is silent.
    async fn find_lease(
        &self,
        client: &Client,
        id: u64,
        members: &[Member],
        deadline: Instant,
    ) -> Result<Option<Member>, ClusterName> {
        let deadline = deadline.min(Instant::now() + self.deadlines().work);
        let show =
            Request::Lease { action: LeaseAction::Show { id }, key: None, idempotency_key: None };
        let ask = async |member| {
            (member, send_request(self, client.principal(), member, show.clone(), deadline).await)
        };
        let mut answers = FuturesUnordered::new();
        for member in members {
            answers.push(ask(member));
        }
        let mut silent = None;
        while let Some((member, answer)) = answers.next().await {
            match answer {
                Ok(_) => return Ok(Some(member.clone())),
                Err(Failure { reason: Reason::NoLease { .. }, .. }) => {}
                Err(_) => silent = Some(member.id.clone()),
            }
        }
        silent.map_or(Ok(None), Err)
    }

    /// All keys of a lease that the client may read; `None` unless this cluster has the lease.
    pub async fn keys_of_lease(
        &self,
        client: &Client,
        id: u64,
        deadline: Instant,
    ) -> Result<Option<Vec<Bytes>>, Reason> {
        self.barrier(ReadLevel::Linearizable, deadline).await?;
        let (viewer, store) = self.viewer(client)?;
        viewer.keys_of_lease(store, id)
    }
}

fn missing_lease(failure: &Failure) -> Option<u64> {
    match failure {
        Failure { reason: Reason::NoLease { id }, .. } => Some(*id),
        _ => None,
    }
}
