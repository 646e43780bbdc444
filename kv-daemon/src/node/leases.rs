//! Finds a lease in whichever cluster has it. Only if all clusters say that they have none has it ended.

use std::time::Instant;

use bytes::Bytes;
use carp::Member;
use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use kv_service::internal::Fault;
use kv_service::internal::sharding::key_in_lease_id;
use kv_service::request::{Answer, Failure, LeaseAction, Outcome, ReadLevel, Reason, Request};

use super::client::Client;
use super::clusters::send_request;
use super::scatter::Scatter;
use super::{KvNode, RequestOrigin};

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
    Fault(Fault),
}

impl KvNode {
    /// Serves a [`Request::Lease`] for the whole store, or for the cluster of its key.
    pub async fn serve_lease(
        &self,
        request: Request,
        deadline: Instant,
        origin: RequestOrigin,
    ) -> Result<Answer, LeaseError> {
        let result = self.serve_request(request.clone(), deadline, origin.clone()).await;
        if self.ownership_if_sharded().is_none() {
            return result.map_err(LeaseError::Fault);
        }
        Box::pin(self.go_on_in_other_clusters(request, result, deadline, origin)).await
    }

    async fn go_on_in_other_clusters(
        &self,
        request: Request,
        mut result: Result<Answer, Fault>,
        deadline: Instant,
        origin: RequestOrigin,
    ) -> Result<Answer, LeaseError> {
        let Request::Lease { action, key, idempotency_key } = request.clone() else {
            return result.map_err(LeaseError::Fault);
        };
        if let (LeaseAction::List { after }, None, Ok(_)) = (&action, &key, &result) {
            let listing =
                async { Scatter::new(self, deadline, origin).await?.lease_ids(*after).await };
            return listing.await.map(Answer::Leases).map_err(LeaseError::Fault);
        }
        let (is_show, names_key) = (matches!(action, LeaseAction::Show { .. }), key.is_some());
        let key_in_id = result.as_ref().err().and_then(missing_lease).and_then(key_in_lease_id);
        if !names_key && key_in_id.is_some() {
            let request = Request::Lease { action, key: key_in_id, idempotency_key };
            let origin = RequestOrigin { map_epoch: None, ..origin.clone() };
            result = self.serve_request(request, deadline, origin).await;
        }
        let Err(fault) = result else { return result.map_err(LeaseError::Fault) };
        match self.explain_missing_lease(&origin.client, fault, deadline).await {
            LeaseError::Elsewhere { id, cluster }
                if !names_key && (is_show || UNIQUE_ID_MIN <= id) =>
            {
                let answer =
                    send_request(self, origin.client.principal(), &cluster, request, deadline);
                answer.await.map_err(|failure| LeaseError::Fault(failure.into()))
            }
            error => Err(error),
        }
    }

    /// If `fault` says that one cluster has no such lease, asks all the others.
    pub async fn explain_missing_lease(
        &self,
        client: &Client,
        fault: Fault,
        deadline: Instant,
    ) -> LeaseError {
        // A copy must not ask the clusters of the original store.
        let ownership = self.ownership_if_sharded().filter(|_| self.require_original().is_ok());
        let Some((id, ownership)) = missing_lease(&fault).zip(ownership) else {
            return LeaseError::Fault(fault);
        };
        let deadline = deadline.min(Instant::now() + self.deadlines().work);
        let show =
            Request::Lease { action: LeaseAction::Show { id }, key: None, idempotency_key: None };
        let ask = async |member| {
            (member, send_request(self, client.principal(), member, show.clone(), deadline).await)
        };
        let mut answers = FuturesUnordered::new();
        for member in ownership.shard_map().members() {
            answers.push(ask(member));
        }
        let mut silent = None;
        while let Some((member, answer)) = answers.next().await {
            match answer {
                Ok(_) => return LeaseError::Elsewhere { id, cluster: member.clone() },
                Err(Failure { reason: Reason::NoLease { .. }, .. }) => {}
                Err(_) => silent = Some(member.id.clone()),
            }
        }
        let outcome = Failure::from(fault.clone()).outcome.and(Some(Outcome::NotApplied));
        LeaseError::Fault(silent.map_or(fault, |cluster| {
            Failure { reason: Reason::Unreachable { cluster }, outcome }.into()
        }))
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

fn missing_lease(fault: &Fault) -> Option<u64> {
    match fault {
        Fault::Failure(Failure { reason: Reason::NoLease { id }, .. }) => Some(*id),
        _ => None,
    }
}
